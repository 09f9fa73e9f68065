//! The calls of one machine or of all machines of a prefix: their totals, and their release.

use std::{collections::BTreeSet, time::Duration};

use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    machines,
    operation::Operation,
    output::{Output, counted, grouped, number, time},
};
use telegraft_directory::MAIN_NAME;
use telegraft_proto::{
    Selector,
    v1::{CallList, ListCalls, ReleaseCalls, calls_client::CallsClient},
};

use super::shown::totals_json;
use crate::cli::{
    held::{BEFORE_RELEASE, Groups},
    lifecycle::confirmed,
    many::{Done, Outcomes, Selection, is_prefix, some_of},
};

/// Default time limit of a release, which reads all pending calls.
const RELEASE_TIMEOUT: Duration = Duration::from_mins(1);
/// The result for a machine that the release of a prefix leaves out.
const STAYS_HELD: &str = "stays held, as it was when it was saved: release it by name, or add --held-before";

/// Asks each machine for its totals.
async fn survey(selection: &Selection) -> Outcomes<CallList> {
    let ask = async |own: Connection| {
        let request = own.request(ListCalls { machine: own.machine.clone(), limit: 1, ..ListCalls::default() });
        let list = CallsClient::new(own.channel.clone()).list(request).await;
        Ok(list.map_err(|status| Failure::of_read("listing the calls", &status))?.into_inner())
    };
    selection.each("listing the calls", ask).await
}

/// Lists the machines of a prefix that have calls, or are held.
pub async fn list(target: &Target, pattern: &str, output: Output) -> Result<(), Failure> {
    let all = survey(&Selection::of(target, pattern).await?).await;
    let found: Vec<_> =
        all.done.iter().filter(|(_, list)| list.held || list.pending + list.handling + list.parked > 0).collect();
    if output.json {
        let machines: Vec<Value> = found.iter().map(|(name, list)| totals_json(name, list)).collect();
        output.json(&json!({ "machines": machines }))?;
    } else if found.is_empty() {
        output.line("no machine that has answered has calls, or is held");
    } else {
        let mut table = output.table(&["machine", "pending", "since", "handling", "parked", "state"]);
        for (name, list) in &found {
            table.add_row([
                Cell::new(name),
                number(grouped(list.pending)),
                Cell::new(if list.pending == 0 { String::new() } else { time(list.oldest_us) }),
                number(grouped(list.handling)),
                number(grouped(list.parked)),
                if list.held {
                    output.bad(if list.held_before { "held before" } else { "held" })
                } else {
                    Cell::new("sends")
                },
            ]);
        }
        output.print_table(&table);
    }
    all.conclude()
}

/// Releases the machine with this name, or those of a prefix, if they are held. One that fails does not stop the others. A prefix
/// leaves out those that were `held_before`, unless that is set.
pub async fn release(
    target: &Target,
    (pattern, groups, held_before): (&str, Option<&Groups>, bool),
    yes: bool,
    output: Output,
) -> Result<(), Failure> {
    let mut selection = Selection::of(target, pattern).await?;
    // This also has the host catch up. Otherwise it may look at the machine that a restore has just replaced, which is not held.
    let all = machines::selected(&selection.connection, Selector(pattern).stem()).await?;
    if let Some(groups) = groups {
        let names: BTreeSet<_> = all.into_iter().filter(|one| groups.contains(one.group)).map(|one| one.name).collect();
        selection.names.retain(|name| names.contains(name));
    }
    let ends_hold = selection.names.iter().any(|name| name == MAIN_NAME)
        && machines::standing(&selection.connection).await?.holds_new_machines;
    let mut surveyed = survey(&selection).await;
    let stays = |list: &CallList| list.held_before && !held_before && is_prefix(pattern);
    let held = surveyed.done.iter().filter(|(name, list)| list.held || (ends_hold && name == MAIN_NAME));
    let held: Vec<_> = held.filter(|(_, list)| !stays(list)).collect();
    selection.names = held.iter().map(|(name, _)| name.clone()).collect();
    if is_prefix(pattern) && !yes && !held.is_empty() {
        confirm(&selection.names, held.iter().map(|(_, list)| list.pending).sum())?;
    }
    let release = async |own: Connection| {
        let request = own.request_within(ReleaseCalls { machine: own.machine.clone() }, RELEASE_TIMEOUT);
        Operation::repeatable("releasing the machine").run(CallsClient::new(own.channel.clone()).release(request)).await
    };
    let mut answers = selection.each("releasing", &release).await.by_name();
    if ends_hold && is_prefix(pattern) && groups.is_none() {
        let late = created_since(target, pattern, &surveyed).await?;
        selection.names =
            late.done.iter().filter(|(_, list)| list.held && !stays(list)).map(|(name, _)| name.clone()).collect();
        answers.extend(selection.each("releasing", &release).await.by_name());
        surveyed.done.extend(late.done);
        surveyed.failed.extend(late.failed);
    }
    let kept: BTreeSet<_> =
        surveyed.done.iter().filter(|(_, list)| stays(list)).map(|(name, _)| name.clone()).collect();
    let mut all = surveyed.and_then(|name, _| answers.remove(name).transpose());
    let released = all.done.iter().filter_map(|(name, done)| Some((name, done.as_ref()?)));
    let released: Vec<Value> =
        released.map(|(name, done)| json!({ "machine": name, "pending": done.changed, "index": done.index })).collect();
    let released = json!({ "released": released, "held_before": kept });
    if is_prefix(pattern) {
        let told = all.and_then(|name, done| {
            let otherwise = if kept.contains(name) { STAYS_HELD } else { "not held" };
            let text = if done.is_some() { "released" } else { otherwise };
            Ok(Done::new(text, json!({ "released": done.is_some() })))
        });
        return told.report_with(released, output);
    }
    match (all.failed.pop(), all.done.pop().and_then(|(_, done)| done)) {
        (Some((_, failure)), _) => return Err(failure),
        _ if output.json => output.json(&released)?,
        (_, Some(done)) => {
            let pending = counted(done.changed, "pending call");
            output.line(&format!("released {pattern} at log index {}, with {pending}", done.index));
        }
        (_, None) => output.line(&format!("nothing is held in {pattern}")),
    }
    Ok(())
}

/// The totals of the machines that were created after a survey. The cluster has held them until `main` was released.
async fn created_since(
    target: &Target,
    pattern: &str,
    surveyed: &Outcomes<CallList>,
) -> Result<Outcomes<CallList>, Failure> {
    let known = surveyed.done.iter().map(|(name, _)| name).chain(surveyed.failed.iter().map(|(name, _)| name));
    let known = known.collect::<BTreeSet<_>>();
    let mut selection = Selection::of(target, pattern).await?;
    selection.names.retain(|name| !known.contains(name));
    Ok(survey(&selection).await)
}

/// Has the user confirm the release of these machines, which have this many pending calls.
fn confirm(held: &[String], pending: u64) -> Result<(), Failure> {
    let names = some_of(held.iter().map(String::as_str));
    let pending = counted(pending, "pending call");
    let question = format!(
        "This lets these machines fire their held alarms, and send their webhooks and their {pending}: {names}.\nFirst {BEFORE_RELEASE}.\nType `release`"
    );
    if confirmed(&question, "release") {
        Ok(())
    } else {
        Err(Failure::refused(format!("nothing was released: type `release`, or give --yes. Held are: {names}")))
    }
}
