//! Finds the calls between machines about which a restore would leave them in disagreement, such as a transfer that the
//! receiver has applied but the sender has not made. [`telegraft_restore`] decides that from each machine's *ledger* of
//! calls. This file fetches the ledgers of running machines, and prints the warnings.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::Connection,
    failure::Failure,
    machines,
    operation::Operation,
    output::{counted, format_count},
    streams::stderr_line,
};
use telegraft_directory::MAIN_NAME;
use telegraft_machine::{Exchanges, Ledger, inspect_backup, origin_id};
use telegraft_object_store::Content;
use telegraft_proto::v1::{ListCalls, calls_client::CallsClient};
use telegraft_restore::{
    alignment::{self, Alignment, Progress, ShortenedMachine, timeline_of_backup},
    arrival::{ArrivingMachine, RunningMachineCalls, disagreements, have_calls},
    consistent_cut::{ConsistentCut, Disagreement, DisagreementKind},
    plan::Plan,
    points::format_time,
};
use telegraft_wasm::Compiler;

use super::failures::{escape_line, restore_failure, warn};
use crate::cli::many::{self, Selection, abbreviate_names};

/// Maximum number of lines about single machines or pairs. `--json` has all pairs.
const LINES_MAX: usize = 20;

/// How long to wait for a running machine's ledger. It may be replaced because it no longer answers.
const LEDGER_TIMEOUT: Duration = Duration::from_secs(3);

/// The origin of the cluster's `main`.
///
/// # Errors
///
/// If it does not answer.
pub async fn origin_of_main(connection: &Connection) -> Result<String, Failure> {
    let ledger = fetch_ledgers(connection, vec![MAIN_NAME.to_owned()]).await.0.pop();
    ledger
        .map(|(.., exchanges)| exchanges.origin)
        .ok_or_else(|| Failure::refused("main does not answer: see `telegraft status`, and repeat this command"))
}

/// The ledgers of the machines that an earlier attempt has restored from the plan's archives: those whose groups are
/// newer than `last_group`, and that are still held. The archives may have grown since that attempt, but the remaining
/// machines must be restored to a moment that fits these machines.
pub async fn restored_before(
    connection: &Connection,
    plan: &Plan,
    last_group: Option<u64>,
) -> BTreeMap<String, Ledger> {
    // A file always gives the same moment.
    if plan.file.is_some() {
        return BTreeMap::new();
    }
    let Some(last_group) = last_group else { return BTreeMap::new() };
    let origins: BTreeMap<&str, &str> = plan.machines.iter().map(|one| (&*one.name, &*one.origin)).collect();
    let running = machines::freshest_list(connection, "").await.unwrap_or_default().into_iter();
    let names = running.filter(|one| one.group > last_group && origins.contains_key(&*one.name)).map(|one| one.name);
    let ledgers = fetch_ledgers(connection, names.collect()).await.0.into_iter();
    ledgers
        .filter(|(name, is_held, exchanges)| *is_held && exchanges.source == origins[&**name])
        .map(|(name, _, exchanges)| (name, exchanges.ledger))
        .collect()
}

/// [Aligns](alignment::align) a plan, so that its machines agree about the calls between them. Prints which entries
/// that leaves out, and warns of the disagreements that remain.
pub async fn align(plan: &mut Plan, compiler: &Compiler, restored: BTreeMap<String, Ledger>) {
    let bar = many::machines_bar("comparing the calls between machines", plan.machines.len() as u64);
    let show = |progress: Progress| match progress {
        Progress::ReadOne => bar.inc(1),
        Progress::ReadAll => bar.finish_and_clear(),
        Progress::Unreadable(name, why) => {
            warn(&format!("the calls of {} cannot be compared: {}", escape_line(name), restore_failure(why)))
        }
        Progress::Unusable(name, why) => {
            warn(&format!("an earlier backup of {} cannot be used: {}", escape_line(name), restore_failure(why)))
        }
    };
    let Alignment { cut: moment, remaining: left, shortened } = alignment::align(plan, compiler, restored, &show).await;
    let line = |ShortenedMachine { name, entries, from_us }| {
        let entries = if entries == 1 { "1 entry".to_owned() } else { format!("{} entries", format_count(entries)) };
        format!("{name}: {entries}, from {} on", format_time(from_us))
    };
    let shortened: Vec<String> = shortened.into_iter().map(line).collect();
    if !shortened.is_empty() {
        stderr_line(format_args!(
            "note: so that all machines agree about the calls between them, these leave out their last entries:{}\n  To look at \
             those, restore such a machine under another name, with --machine, --at and --into",
            indented_lines(&shortened)
        ));
    }
    plan.disagreements = report_disagreements(&moment, &left, "no moment in the backups fits all machines");
}

/// Compares machines that are about to be restored with those that the cluster keeps. Warns of the calls about which
/// they disagree, and returns these as JSON.
pub async fn compare(connection: &Connection, arriving: &[ArrivingMachine<'_>]) -> Vec<Value> {
    let replaced: BTreeSet<&str> = arriving.iter().map(|one| one.replaces).collect();
    // The running machines of a prefix that the restore replaces, or those that it does not.
    let running = async |prefix: &str, is_replaced: bool| {
        let names =
            machines::local_list(connection, prefix).await.unwrap_or_default().into_iter().map(|machine| machine.name);
        names.filter(|name| replaced.contains(name.as_str()) == is_replaced).collect::<Vec<_>>()
    };
    // The machines that are replaced are asked first. If neither they nor the arriving ones have exchanged calls, the
    // other machines, of which there may be thousands, need not be asked.
    let leaving = running(if let [only] = arriving { only.replaces } else { "" }, true).await;
    let leaving: BTreeMap<_, _> =
        fetch_ledgers(connection, leaving).await.0.into_iter().map(|(name, _, exchanges)| (name, exchanges)).collect();
    if !have_calls(arriving, &leaving) {
        return Vec::new();
    }

    let (staying, silent) = fetch_ledgers(connection, running("", false).await).await;
    if !silent.is_empty() {
        let names = abbreviate_names(silent.iter().map(String::as_str));
        stderr_line(format_args!(
            "warning: these machines do not say which calls they have exchanged, and may disagree: {names}"
        ));
    }
    let (moment, conflicts) = disagreements(arriving, &leaving, staying);
    let cause = match arriving {
        [copy] if copy.name != copy.replaces => {
            format!("in the place of {}, the backup would not fit the other machines", escape_line(copy.replaces))
        }
        _ => "the backup does not fit the machines that the cluster keeps".to_owned(),
    };
    report_disagreements(&moment, &conflicts, &cause)
}

/// Asks running machines for their ledgers, and whether they are held. Also returns the names of those that do not
/// answer.
async fn fetch_ledgers(connection: &Connection, names: Vec<String>) -> (Vec<RunningMachineCalls>, Vec<String>) {
    let fetch_one = async |machine: Connection| {
        // No call has this id, so the reply has only the totals and the exchanges.
        let request = ListCalls {
            machine: machine.machine.clone(),
            limit: 1,
            id: u64::MAX,
            with_exchanges: true,
            ..ListCalls::default()
        };
        let mut calls = CallsClient::new(machine.channel.clone()).max_decoding_message_size(usize::MAX);
        let list =
            tokio::time::timeout(LEDGER_TIMEOUT, calls.list(machine.request(request))).await.ok().and_then(Result::ok);
        let ledger = list.and_then(|list| Some((list.get_ref().held, Exchanges::decode(&list.get_ref().exchanges)?)));
        ledger.ok_or_else(|| Failure::refused("it does not tell"))
    };
    let selection = Selection::from_names(connection.to_machine(""), "*", names);
    let outcomes = selection.run_each("comparing the calls between machines", fetch_one).await;
    let ledgers = outcomes.done.into_iter().map(|(name, (is_held, exchanges))| (name, is_held, exchanges));
    (ledgers.collect(), outcomes.failed.into_iter().map(|(name, _)| name).collect())
}

/// Prints a warning that begins with `cause` and lists the disagreements, if there are any. Returns them as JSON.
fn report_disagreements(moment: &ConsistentCut, conflicts: &[Disagreement], cause: &str) -> Vec<Value> {
    let mut texts = Vec::new();
    let mut values = Vec::new();
    for Disagreement { sender, receiver, kind, calls, .. } in conflicts {
        let [sender, receiver] = [sender, receiver].map(|at| &moment.parties[*at].name);
        let (kind, text) = match kind {
            DisagreementKind::NotMade => {
                ("not-made", format!("{receiver} has applied calls that {sender} has not made"))
            }
            DisagreementKind::NotGiven => ("not-given", format!("{sender} has results that {receiver} has not given")),
            DisagreementKind::MaybeNotGiven => {
                ("maybe-not-given", format!("{sender} may have results that {receiver} has not given"))
            }
            DisagreementKind::NotKept => {
                ("not-kept", format!("{sender} waits for results that {receiver} no longer has"))
            }
        };
        let first = *calls.start();
        let last = *calls.end();
        texts.push(if first == last {
            format!("{text}: the call {first} of {sender}")
        } else {
            format!("{text}, among the calls {first} to {last} of {sender}")
        });
        values.push(
            json!({ "sender": sender, "receiver": receiver, "kind": kind, "first_call": first, "last_call": last }),
        );
    }
    if !conflicts.is_empty() {
        stderr_line(format_args!(
            "warning: {cause}:{}\n  Only one side has the effects of such a call, such as half of a transfer. Correct the data before \
             you release the machines, or restore all that call each other with --all, from one backup or time before \
             these calls",
            indented_lines(&texts)
        ));
    }
    values
}

/// Puts each of the first [`LINES_MAX`] texts on an indented line, and counts the others.
fn indented_lines(texts: &[String]) -> String {
    let more = texts
        .len()
        .checked_sub(LINES_MAX)
        .filter(|more| *more > 0)
        .map(|more| format!("and {}", counted(more as u64, "other")));
    texts.iter().take(LINES_MAX).cloned().chain(more).map(|text| format!("\n  {}", escape_line(text))).collect()
}

/// Like [`compare`], for the backup of one machine.
pub async fn compare_backup(
    connection: &Connection,
    backup: Content,
    name: &str,
    replaces: Option<&str>,
    origin: &str,
) -> Vec<Value> {
    let info = backup.clone().read_blocking(inspect_backup).await.ok().and_then(Result::ok);
    // The host refuses a backup that cannot be read, and says why.
    let Some(info) = info else { return Vec::new() };
    let origin = origin_id(if info.origin.is_empty() { origin } else { &info.origin });
    match Operation::repeatable("reading the calls in the backup").wait(timeline_of_backup(backup)).await {
        Ok(timeline) => {
            compare(
                connection,
                &[ArrivingMachine { name, replaces: replaces.unwrap_or(&info.machine), origin, timeline: &timeline }],
            )
            .await
        }
        Err(why) => {
            stderr_line(format_args!("warning: the calls of {name} cannot be compared: {}", restore_failure(why)));
            Vec::new()
        }
    }
}
