//! `telegraft machine alarms`: lists the alarms that a machine's module has set, retries parked ones, and cancels them.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::{Args, Subcommand, builder::NonEmptyStringValueParser};
use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    operation::Operation,
    output::{Output, counted, format_count, format_time, number_cell},
};
use telegraft_directory::MAIN_NAME;
use telegraft_ports::truncate_text;
use telegraft_proto::v1::{Alarm, AlarmList, ChangeAlarm, ListAlarms, alarms_client::AlarmsClient};

use crate::cli::{
    lifecycle::ask_to_confirm,
    many::{self, MachineReport},
};

/// Maximum number of alarms that one call lists, or changes.
const PAGE_SIZE: u32 = 1_000;
/// Maximum length of a failure in the table, in bytes. `--json` has all of it.
const FAILURE_BYTES_MAX: usize = 100;

/// `telegraft machine alarms`
#[derive(Args, Debug)]
pub struct AlarmsArgs {
    #[command(subcommand)]
    change: Option<Change>,
    /// List only the alarms that have failed too often
    #[arg(long)]
    parked: bool,
    /// List at most N alarms
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

#[derive(Subcommand, Debug)]
enum Change {
    /// Let a parked alarm fire again, now
    Retry(Which),
    /// Remove an alarm, so that it never fires. The module is not told
    Cancel {
        #[command(flatten)]
        which: Which,
        /// Do not ask for confirmation of --parked, or of a prefix
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
struct Which {
    /// Name of the alarm
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// All parked alarms
    #[arg(long)]
    parked: bool,
}

/// Runs `machine alarms`.
pub async fn run(target: &Target, args: &AlarmsArgs, output: Output) -> Result<(), Failure> {
    match &args.change {
        None if many::is_prefix(&target.machine) => many::run(target, "counting alarms", output, totals).await,
        None => print(&list(&target.connect().await?, args.limit, args.parked).await?, &target.machine, args, output),
        Some(Change::Retry(which)) => change(target, which, false, output).await,
        Some(Change::Cancel { which, yes }) => {
            let is_prefix = many::is_prefix(&target.machine);
            let machines =
                if is_prefix { format!("all machines of {}", target.machine) } else { "the machine".to_owned() };
            let alarms = if which.parked { "all parked alarms" } else { "this alarm" };
            let question = format!("This permanently removes {alarms} of {machines}.\nType `cancel`");
            if (which.parked || is_prefix) && !yes && !ask_to_confirm(&question, "cancel") {
                return Err(Failure::refused("no alarm was canceled: type `cancel`, or give --yes"));
            }
            change(target, which, true, output).await
        }
    }
}

/// Counts the alarms of one of many machines. The text has a number only for parked alarms, so that all machines which
/// need no operator are reported together.
async fn totals(connection: Connection) -> Result<MachineReport, Failure> {
    let AlarmList { index, count, parked, held, .. } = list(&connection, 1, false).await?;
    let text = match parked {
        0 if count == 0 => "no alarms".to_owned(),
        0 => "has alarms, and none is parked".to_owned(),
        _ => counted(parked, "parked alarm"),
    };
    let text = if held { format!("{text}; held until `telegraft machine calls release --machine NAME`") } else { text };
    Ok(MachineReport::new(text, json!({ "index": index, "count": count, "parked": parked, "held": held })))
}

/// Fetches pages until the list has `limit` alarms.
async fn list(connection: &Connection, limit: u32, only_parked: bool) -> Result<AlarmList, Failure> {
    let mut list = AlarmList::default();
    loop {
        let missing = limit.saturating_sub(u32::try_from(list.alarms.len()).unwrap_or(u32::MAX));
        let request = connection.request(ListAlarms {
            machine: connection.machine.clone(),
            limit: missing.min(PAGE_SIZE),
            page_token: list.next_page_token,
            only_parked,
        });
        let page = AlarmsClient::new(connection.channel.clone()).list(request).await;
        let mut page = page.map_err(|status| Failure::from_read_status("listing the alarms", &status))?.into_inner();
        list.alarms.append(&mut page.alarms);
        list = AlarmList { alarms: list.alarms, ..page };
        if list.next_page_token.is_empty() || list.alarms.len() >= limit as usize {
            return Ok(list);
        }
    }
}

async fn change(target: &Target, which: &Which, cancel: bool, output: Output) -> Result<(), Failure> {
    let is_one = !many::is_prefix(&target.machine);
    many::run_or_one(target, "changing alarms", output, async |connection| {
        change_in_machine(connection, which, cancel, is_one).await
    })
    .await
}

/// Cancels or retries the alarms of one machine. `is_one` says that the command is about this machine alone. Only then
/// is a missing alarm a failure, because among many machines some may well lack it.
async fn change_in_machine(
    connection: Connection,
    which: &Which,
    cancel: bool,
    is_one: bool,
) -> Result<MachineReport, Failure> {
    let name = which.name.clone().unwrap_or_default();
    let mut changed = 0;
    let doing = if cancel { "canceling alarms" } else { "retrying alarms" };
    let operation = Operation::in_machine(&connection.machine, doing, "machine alarms");
    let index = loop {
        let request =
            connection.request(ChangeAlarm { machine: connection.machine.clone(), name: name.clone(), cancel });
        let reply = match operation.run(AlarmsClient::new(connection.channel.clone()).change(request)).await {
            Err(failure) if changed > 0 => {
                return Err(failure.with_note(&format!("{} were changed before", counted(changed, "alarm"))));
            }
            reply => reply?,
        };
        changed += reply.changed;
        // One request changes at most a page of alarms.
        if reply.changed < u64::from(PAGE_SIZE) {
            break reply.index;
        }
    };
    let at = if is_one { format!(" at log index {index}") } else { String::new() };
    let kind = if cancel { "alarm" } else { "parked alarm" };
    let text = match (changed, cancel) {
        (0, _) if which.parked => "no alarm is parked".to_owned(),
        (0, _) if is_one => {
            return Err(Failure::refused(format!(
                "the machine has no {kind} {name:?}: see `telegraft machine alarms`"
            )));
        }
        (0, _) => format!("has no {kind} {name:?}"),
        (_, true) => format!("canceled {}{at}", counted(changed, "alarm")),
        (_, false) => format!("made {} due again{at}", counted(changed, "alarm")),
    };
    Ok(MachineReport::new(text, json!({ "changed": changed, "index": index })))
}

/// Prints one page of a machine's alarms as a table or as JSON. An empty `machine` means `main`.
fn print(list: &AlarmList, machine: &str, args: &AlarmsArgs, output: Output) -> Result<(), Failure> {
    let has_more = !list.next_page_token.is_empty();
    if output.json {
        let alarms: Vec<Value> = list.alarms.iter().map(alarm_json).collect();
        return output.json(&json!({
            "index": list.index, "count": list.count, "parked": list.parked, "alarms": alarms, "truncated": has_more,
            "held": list.held,
        }));
    }
    if list.held {
        let machine = if machine.is_empty() { MAIN_NAME } else { machine };
        output.line(&format!(
            "note: the alarms of {machine} are held: none fires until you run\n  telegraft machine calls release --machine {machine}\n"
        ));
    }
    if list.alarms.is_empty() {
        output.line(if args.parked { "no alarm is parked" } else { "the machine has no alarms" });
        return Ok(());
    }
    let mut table = output.table(&["name", "set for", "next attempt", "failures", "last failure"]);
    for alarm in &list.alarms {
        let next = match alarm.due_us {
            0 => output.bad("parked"),
            _ if list.held => output.bad("held"),
            due_us => Cell::new(format_time(due_us)),
        };
        let shown = truncate_text(&alarm.failure, FAILURE_BYTES_MAX);
        let failure = if shown.len() < alarm.failure.len() { format!("{shown}…") } else { shown.to_owned() };
        table.add_row([
            Cell::new(&alarm.name),
            Cell::new(format_time(alarm.at_us)),
            next,
            number_cell(alarm.failures),
            Cell::new(failure),
        ]);
    }
    output.print_table(&table);
    let more = if has_more {
        format!("; --limit shows more than these {}", format_count(args.limit.into()))
    } else {
        String::new()
    };
    output.line(&format!("\n{}, {} parked{more}", counted(list.count, "alarm"), format_count(list.parked)));
    Ok(())
}

fn alarm_json(alarm: &Alarm) -> Value {
    let due_us = Some(alarm.due_us).filter(|due_us| *due_us > 0);
    json!({
        "name": alarm.name, "at_us": alarm.at_us, "at": format_time(alarm.at_us), "due_us": due_us, "due": due_us.map(format_time),
        "parked": due_us.is_none(), "failures": alarm.failures, "failure": alarm.failure,
        "payload": STANDARD.encode(&alarm.payload),
    })
}
