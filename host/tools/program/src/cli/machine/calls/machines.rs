//! The calls of one machine or of all machines of a prefix: their totals, and their release.

use std::{collections::BTreeSet, time::Duration};

use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    machines,
    operation::Operation,
    output::{Output, counted, format_count, format_time, number_cell},
};
use telegraft_directory::MAIN_NAME;
use telegraft_proto::{
    Selector,
    v1::{CallList, ChangedCalls, ListCalls, ReleaseCalls, calls_client::CallsClient},
};

use super::display::totals_json;
use crate::cli::{
    held_machines::{BEFORE_RELEASE, GroupRanges},
    lifecycle::ask_to_confirm,
    many::{MachineReport, Outcomes, Selection, abbreviate_names, is_prefix},
};

/// Default time limit of a release, which reads all pending calls.
const RELEASE_TIMEOUT: Duration = Duration::from_mins(1);
/// The result for a machine that the release of a prefix leaves out.
const STAYS_HELD: &str = "stays held, as it was when it was saved: release it by name, or add --held-before";

/// Asks each machine for its totals.
async fn fetch_totals(selection: &Selection) -> Outcomes<CallList> {
    let ask = async |connection: Connection| {
        let request =
            connection.request(ListCalls { machine: connection.machine.clone(), limit: 1, ..ListCalls::default() });
        let list = CallsClient::new(connection.channel.clone()).list(request).await;
        Ok(list.map_err(|status| Failure::from_read_status("listing the calls", &status))?.into_inner())
    };
    selection.run_each("listing the calls", ask).await
}

/// Lists the machines of a prefix that have calls, or are held.
pub async fn list(target: &Target, pattern: &str, output: Output) -> Result<(), Failure> {
    let outcomes = fetch_totals(&Selection::resolve(target, pattern).await?).await;
    let notable: Vec<_> =
        outcomes.done.iter().filter(|(_, list)| list.held || list.pending + list.handling + list.parked > 0).collect();
    if output.json {
        let machines: Vec<Value> = notable.iter().map(|(name, list)| totals_json(name, list)).collect();
        output.json(&json!({ "machines": machines }))?;
    } else if notable.is_empty() {
        output.line("no machine that has answered has calls, or is held");
    } else {
        let mut table = output.table(&["machine", "pending", "since", "handling", "parked", "state"]);
        for (name, list) in &notable {
            table.add_row([
                Cell::new(name),
                number_cell(format_count(list.pending)),
                Cell::new(if list.pending == 0 { String::new() } else { format_time(list.oldest_us) }),
                number_cell(format_count(list.handling)),
                number_cell(format_count(list.parked)),
                if list.held {
                    output.bad(if list.held_before { "held before" } else { "held" })
                } else {
                    Cell::new("sends")
                },
            ]);
        }
        output.print_table(&table);
    }
    outcomes.into_result()
}

/// Which machines a release is for.
pub struct ReleaseScope<'a> {
    /// The name of a machine, or a prefix.
    pub pattern: &'a str,
    /// If given, only the machines with these groups are released.
    pub groups: Option<&'a GroupRanges>,
    /// Whether a prefix also releases the machines that were already held when they were saved, such as clones.
    pub includes_held_before: bool,
}

impl ReleaseScope<'_> {
    /// Whether a machine with these totals is left out. A machine that is named is always released.
    fn leaves_held(&self, totals: &CallList) -> bool {
        totals.held_before && !self.includes_held_before && is_prefix(self.pattern)
    }
}

/// Releases the held machines of a scope. A machine that fails does not stop the others.
pub async fn release(target: &Target, scope: ReleaseScope<'_>, yes: bool, output: Output) -> Result<(), Failure> {
    let ReleaseScope { pattern, groups, .. } = scope;
    let mut selection = Selection::resolve(target, pattern).await?;
    // This linearizable list also makes the host catch up. Otherwise the host might look at the machine that a restore
    // has just replaced, which is not held.
    let listed = machines::freshest_list(&selection.connection, Selector(pattern).stem()).await?;
    if let Some(groups) = groups {
        let in_groups = listed.into_iter().filter(|machine| groups.contains(machine.group));
        let names: BTreeSet<_> = in_groups.map(|machine| machine.name).collect();
        selection.names.retain(|name| names.contains(name));
    }
    // The release of `main` also ends the cluster's hold on new machines, so it is needed even if `main` itself is not
    // held.
    let ends_cluster_hold = selection.names.iter().any(|name| name == MAIN_NAME)
        && machines::cluster_facts(&selection.connection).await?.holds_new_machines;
    let mut totals = fetch_totals(&selection).await;
    let held = totals.done.iter().filter(|(name, list)| list.held || (ends_cluster_hold && name == MAIN_NAME));
    let held: Vec<_> = held.filter(|(_, list)| !scope.leaves_held(list)).collect();
    selection.names = held.iter().map(|(name, _)| name.clone()).collect();
    if is_prefix(pattern) && !yes && !held.is_empty() {
        confirm(&selection.names, held.iter().map(|(_, list)| list.pending).sum())?;
    }

    let release_one = async |connection: Connection| {
        let request = connection.request_within(ReleaseCalls { machine: connection.machine.clone() }, RELEASE_TIMEOUT);
        let mut client = CallsClient::new(connection.channel.clone());
        Operation::repeatable("releasing the machine").run(client.release(request)).await
    };
    let mut answers = selection.run_each("releasing", &release_one).await.by_name();
    if ends_cluster_hold && is_prefix(pattern) && groups.is_none() {
        // Machines that were created while this command ran are held too.
        let late = created_since(target, pattern, &totals).await?;
        let late_held = late.done.iter().filter(|(_, list)| list.held && !scope.leaves_held(list));
        selection.names = late_held.map(|(name, _)| name.clone()).collect();
        answers.extend(selection.run_each("releasing", &release_one).await.by_name());
        totals.done.extend(late.done);
        totals.failed.extend(late.failed);
    }

    let still_held = totals.done.iter().filter(|(_, list)| scope.leaves_held(list));
    let still_held: BTreeSet<_> = still_held.map(|(name, _)| name.clone()).collect();
    let outcomes = totals.and_then(|name, _| answers.remove(name).transpose());
    report_release(pattern, outcomes, &still_held, output)
}

/// Prints the result of a release. A machine's outcome is `None` if it was not released: it was not held, or is among
/// those that are `still_held`.
fn report_release(
    pattern: &str,
    mut outcomes: Outcomes<Option<ChangedCalls>>,
    still_held: &BTreeSet<String>,
    output: Output,
) -> Result<(), Failure> {
    let released = outcomes.done.iter().filter_map(|(name, reply)| Some((name, reply.as_ref()?)));
    let released: Vec<Value> = released
        .map(|(name, reply)| json!({ "machine": name, "pending": reply.changed, "index": reply.index }))
        .collect();
    let summary = json!({ "released": released, "held_before": still_held });
    if is_prefix(pattern) {
        let reports = outcomes.and_then(|name, reply| {
            let text = match reply {
                Some(_) => "released",
                None if still_held.contains(name) => STAYS_HELD,
                None => "not held",
            };
            Ok(MachineReport::new(text, json!({ "released": reply.is_some() })))
        });
        return reports.report_with(summary, output);
    }
    if let Some((_, failure)) = outcomes.failed.pop() {
        return Err(failure);
    }
    if output.json {
        return output.json(&summary);
    }
    match outcomes.done.pop().and_then(|(_, reply)| reply) {
        Some(reply) => {
            let pending = counted(reply.changed, "pending call");
            output.line(&format!("released {pattern} at log index {}, with {pending}", reply.index));
        }
        None => output.line(&format!("nothing is held in {pattern}")),
    }
    Ok(())
}

/// The totals of the machines that are not among those `surveyed`, and so were created since. The cluster has held such
/// machines until `main` was released.
async fn created_since(
    target: &Target,
    pattern: &str,
    surveyed: &Outcomes<CallList>,
) -> Result<Outcomes<CallList>, Failure> {
    let known = surveyed.done.iter().map(|(name, _)| name).chain(surveyed.failed.iter().map(|(name, _)| name));
    let known = known.collect::<BTreeSet<_>>();
    let mut selection = Selection::resolve(target, pattern).await?;
    selection.names.retain(|name| !known.contains(name));
    Ok(fetch_totals(&selection).await)
}

/// Has the user confirm the release of these machines, which have this many pending calls.
fn confirm(held: &[String], pending: u64) -> Result<(), Failure> {
    let names = abbreviate_names(held.iter().map(String::as_str));
    let pending = counted(pending, "pending call");
    let question = format!(
        "This lets these machines fire their held alarms, and send their webhooks and their {pending}: {names}.\nFirst {BEFORE_RELEASE}.\nType `release`"
    );
    if ask_to_confirm(&question, "release") {
        Ok(())
    } else {
        Err(Failure::refused(format!("nothing was released: type `release`, or give --yes. Held are: {names}")))
    }
}
