//! `telegraft machine calls`: lists the calls that a machine's module has made, and retries or cancels them. `display`
//! prints them, and `machines` sums up and releases those of many machines.

mod display;
mod machines;

use clap::{Args, Subcommand, builder::NonEmptyStringValueParser};
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    operation::Operation,
    output::{Output, counted},
};
use telegraft_directory::MAIN_NAME;
use telegraft_proto::v1::{CallList, CallState, ChangeCalls, ListCalls, calls_client::CallsClient};

use crate::cli::{
    held_machines::{GroupRanges, HeldMachines},
    lifecycle::ask_to_confirm,
    many::{self, MachineReport, is_prefix},
};

/// Maximum number of calls that one request changes.
const CHANGED_MAX: u64 = 1_000;
/// Maximum number of calls that one request lists.
const PAGE_SIZE: u32 = 1_000;
/// Maximum size of such a page, in bytes. A call may have more than 100 KiB in it.
const PAGE_BYTES_MAX: usize = 256 << 20;

/// `telegraft machine calls`
#[derive(Args, Debug)]
pub struct CallsArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// List only the calls that have no result yet
    #[arg(long, conflicts_with = "parked")]
    pending: bool,
    /// List only the results whose handlers have failed too often
    #[arg(long)]
    parked: bool,
    /// List only the calls of this machine or server, as the list names it
    #[arg(long, value_name = "NAME|URL", value_parser = NonEmptyStringValueParser::new())]
    destination: Option<String>,
    /// List at most N calls
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Show one call with its request, its attempts and its result
    Show {
        /// Number of the call
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
    },
    /// End the pause of a pending call, or give a result to its handler again, now
    Retry(Selection),
    /// End a pending call, whose handler gets CANCELLED; or remove a result, without telling the module
    Cancel {
        #[command(flatten)]
        selection: Selection,
        /// Do not ask for confirmation of --pending or --parked
        #[arg(long)]
        yes: bool,
    },
    /// Let a restored, cloned or recovered machine send its calls and webhooks, and fire its held alarms; many with
    /// --machine 'PREFIX*' or '*'. Releasing `main` also lets a copy of a cluster stop holding new machines
    Release {
        /// Do not ask for confirmation of a prefix
        #[arg(long)]
        yes: bool,
        /// Only the machines with these Raft groups, such as 4-9,12. A restore prints those that it has created
        #[arg(long, value_name = "N-N,…")]
        groups: Option<GroupRanges>,
        /// Also those machines of a prefix that were already held when they were saved, such as clones
        #[arg(long)]
        held_before: bool,
    },
}

#[derive(Args, Debug)]
struct Selection {
    #[command(flatten)]
    which: Which,
    /// Only the calls of this machine or server, as the list names it
    #[arg(long, value_name = "NAME|URL", conflicts_with = "id", value_parser = NonEmptyStringValueParser::new())]
    destination: Option<String>,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
struct Which {
    /// Number of the call
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    /// All calls that have no result yet
    #[arg(long)]
    pending: bool,
    /// All parked results
    #[arg(long)]
    parked: bool,
}

fn state_filter(pending: bool, parked: bool) -> CallState {
    match (pending, parked) {
        (true, _) => CallState::Pending,
        (_, true) => CallState::Parked,
        _ => CallState::Unspecified,
    }
}

/// Runs `machine calls`.
pub async fn run(target: &Target, args: &CallsArgs, output: Output) -> Result<(), Failure> {
    let name = if target.machine.is_empty() { MAIN_NAME } else { &target.machine };
    let is_filtered = args.pending || args.parked || args.destination.is_some();
    match &args.action {
        // These flags filter only the list. Before a subcommand they would be ignored, and more calls would be changed
        // than the user has meant.
        Some(_) if is_filtered => {
            Err(Failure::usage("write --pending, --parked and --destination after the subcommand"))
        }
        Some(Action::Release { yes, groups, held_before }) => {
            let scope =
                machines::ReleaseScope { pattern: name, groups: groups.as_ref(), includes_held_before: *held_before };
            machines::release(target, scope, *yes, output).await
        }
        None if is_prefix(name) && !is_filtered => machines::list(target, name, output).await,
        Some(Action::Retry(selection)) if is_prefix(name) && selection.which.id.is_none() => {
            many::run(target, "retrying calls", output, async |connection| {
                retry_among_many(&connection, selection).await
            })
            .await
        }
        _ if is_prefix(name) => Err(Failure::usage(format!(
            "this needs the name of one machine: `telegraft machine calls --machine '{name}'` lists those that have calls"
        ))),
        None => {
            let destination = args.destination.clone().unwrap_or_default();
            let filter = ListCalls {
                state: state_filter(args.pending, args.parked).into(),
                destination,
                ..ListCalls::default()
            };
            display::print_list(&list(&target.connect().await?, filter, args.limit).await?, name, output)
        }
        Some(Action::Show { id }) => {
            let list = list(&target.connect().await?, ListCalls { id: *id, ..ListCalls::default() }, 1).await?;
            display::print_call(list.calls.first().ok_or_else(|| no_such_call_failure(name, *id))?, &list, name, output)
        }
        Some(Action::Retry(selection)) => change(target, name, selection, false, output).await,
        Some(Action::Cancel { selection, yes }) => {
            let of = selection.destination.as_ref().map(|destination| format!(" of {destination}")).unwrap_or_default();
            let question = if selection.which.pending {
                format!("This ends all pending calls{of} in {name}. They may have arrived.\nType `cancel`")
            } else {
                format!("This permanently removes all parked results{of} in {name}.\nType `cancel`")
            };
            if selection.which.id.is_none() && !yes && !ask_to_confirm(&question, "cancel") {
                return Err(Failure::refused("no call was canceled: type `cancel`, or give --yes"));
            }
            change(target, name, selection, true, output).await
        }
    }
}

fn no_such_call_failure(machine: &str, id: u64) -> Failure {
    Failure::refused(format!(
        "{machine} has no call {id}, or that call is done: see `telegraft machine calls --machine {machine}`"
    ))
}

/// Fetches pages until the list has `limit` calls.
async fn list(connection: &Connection, filter: ListCalls, limit: u32) -> Result<CallList, Failure> {
    let mut client = CallsClient::new(connection.channel.clone()).max_decoding_message_size(PAGE_BYTES_MAX);
    let mut list = CallList::default();
    loop {
        let missing = limit.saturating_sub(u32::try_from(list.calls.len()).unwrap_or(u32::MAX));
        let machine = connection.machine.clone();
        let page_token = list.next_page_token;
        let request =
            connection.request(ListCalls { machine, limit: missing.min(PAGE_SIZE), page_token, ..filter.clone() });
        let page = client.list(request).await;
        let mut page = page.map_err(|status| Failure::from_read_status("listing the calls", &status))?.into_inner();
        list.calls.append(&mut page.calls);
        list = CallList { calls: list.calls, lacks_attempts: list.lacks_attempts || page.lacks_attempts, ..page };
        if list.next_page_token.is_empty() || list.calls.len() >= limit as usize {
            return Ok(list);
        }
    }
}

/// What has become of the calls of one machine.
struct ChangeSummary {
    /// The number of calls that were retried or canceled.
    changed: u64,
    /// The log index of the last change.
    index: u64,
    /// Whether the machine is held, so that retried calls are not sent yet.
    held: bool,
    /// Whether the one call that was named was being sent.
    in_flight: bool,
}

impl ChangeSummary {
    fn to_json(&self) -> Value {
        json!({ "changed": self.changed, "index": self.index, "held": self.held, "in_flight": self.in_flight })
    }
}

impl Which {
    fn noun(&self) -> &'static str {
        if self.parked { "result" } else { "call" }
    }

    /// What to say if there is no such call.
    fn none_text(&self) -> String {
        format!("no such {} is {}", self.noun(), if self.parked { "parked" } else { "pending" })
    }
}

/// Cancels or retries the selected calls of one machine, with as many requests as that takes.
async fn change_in_machine(
    connection: &Connection,
    selection: &Selection,
    cancel: bool,
) -> Result<ChangeSummary, Failure> {
    let Which { id, pending, parked } = &selection.which;
    let change = ChangeCalls {
        machine: connection.machine.clone(),
        id: id.unwrap_or(0),
        state: state_filter(*pending, *parked).into(),
        destination: selection.destination.clone().unwrap_or_default(),
    };
    let before = list(connection, ListCalls { id: change.id, ..ListCalls::default() }, 1).await?;
    let in_flight = id.is_some() && before.calls.iter().any(|listed| listed.in_flight);
    let doing = if cancel { "canceling calls" } else { "retrying calls" };
    let noun = selection.which.noun();
    let operation = Operation::in_machine(&connection.machine, doing, "machine calls");
    let mut client = CallsClient::new(connection.channel.clone());
    let mut changed = 0;
    let index = loop {
        let request = connection.request(change.clone());
        let reply = if cancel {
            operation.run(client.cancel(request)).await
        } else {
            operation.run(client.retry(request)).await
        };
        let reply = match reply {
            Err(failure) if changed > 0 => {
                return Err(failure.with_note(&format!("{} were changed before", counted(changed, noun))));
            }
            reply => reply?,
        };
        changed += reply.changed;
        // A single request retries all pending calls. Canceling them stops after as many as there were at the
        // beginning, because the handlers of canceled calls may make new calls without end.
        let is_done = *pending && (!cancel || changed >= before.pending);
        if is_done || reply.changed < CHANGED_MAX {
            break reply.index;
        }
    };
    Ok(ChangeSummary { changed, index, held: before.held, in_flight })
}

async fn retry_among_many(connection: &Connection, selection: &Selection) -> Result<MachineReport, Failure> {
    let done = change_in_machine(connection, selection, false).await?;
    let text = match done.changed {
        0 => selection.which.none_text(),
        changed => format!("made {} due now", counted(changed, selection.which.noun())),
    };
    Ok(MachineReport::new(if done.held { format!("{text}; held until it is released") } else { text }, done.to_json()))
}

/// Cancels the selected outgoing calls of the machine `name` if `cancel` is set, and otherwise makes them due now.
/// Prints what has changed. Fails if the selection is one id that matches no call.
async fn change(
    target: &Target,
    name: &str,
    selection: &Selection,
    cancel: bool,
    output: Output,
) -> Result<(), Failure> {
    let done = change_in_machine(&target.connect().await?, selection, cancel).await?;
    let ChangeSummary { changed, index, held, in_flight } = &done;
    let which = &selection.which;
    if let (0, Some(id)) = (changed, which.id) {
        return Err(no_such_call_failure(name, id));
    }
    if output.json {
        return output.json(&done.to_json());
    }
    let calls = counted(*changed, which.noun());
    output.line(&match (changed, cancel, which.id) {
        (0, ..) => which.none_text(),
        (_, true, _) => format!("canceled {calls} at log index {index}"),
        (.., Some(id)) if *in_flight => {
            format!("call {id} is in flight, so it has no pause to end: that attempt goes on")
        }
        _ if which.pending => format!("made {calls} due now at log index {index}, except any in flight"),
        _ => format!("made {calls} due now at log index {index}"),
    });
    if *held && !cancel {
        HeldMachines::One(name).print(output);
    }
    Ok(())
}
