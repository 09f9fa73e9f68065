//! Tells the directory which voters the restored machines that this host leads have so far.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use imbl::ordmap::DiffItem;
use telegraft_directory::{State, after_report, command};
use telegraft_ports::chain;
use telegraft_proto::internal::{MachineRecord, ReportVoters, directory_command::Body};

use super::Machines;
use crate::routing::writes::Writes;

/// Interval at which the voters are looked at while a machine waits for them with its writes, and while it only lacks some.
const WAITING_INTERVAL: Duration = Duration::from_millis(25);
const LACKING_INTERVAL: Duration = Duration::from_secs(1);

/// Runs as long as the host, and sleeps while no restored machine lacks voters.
pub async fn report_voters(machines: Arc<Machines>, directory: Writes) {
    let (mut states, mut known) = (machines.shared.host.directory.subscribe(), Arc::<State>::default());
    let mut lacking = BTreeSet::new();
    loop {
        let now = states.borrow_and_update().clone();
        for change in known.machines.diff(&now.machines) {
            if let DiffItem::Add(group, _) | DiffItem::Update { new: (group, _), .. } = change {
                lacking.insert(*group);
            }
        }
        known = now;
        lacking.retain(|group| known.machines.get(group).is_some_and(|record| !record.voters_so_far.is_empty()));
        let records: Vec<_> = lacking.iter().filter_map(|group| known.machines.get(group)).collect();
        for record in &records {
            if let Some(report) = news(&machines, record)
                && let Err(refusal) =
                    directory.submit(command(Body::ReportVoters(report)), directory.deadline(None)).await
            {
                tracing::debug!(group = record.group, refusal = %chain(&refusal), "the voters were not reported");
            }
        }
        let pause = if records.iter().any(|one| one.awaits_copies) { WAITING_INTERVAL } else { LACKING_INTERVAL };
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause), if !records.is_empty() => {}
        }
    }
}

/// The report about a machine, if this host leads it and the report would change its record.
fn news(machines: &Machines, record: &MachineRecord) -> Option<ReportVoters> {
    let members = machines.replica(record.group).filter(|replica| replica.group.leads())?.group.members();
    let is_up = |id: &u64| machines.shared.host.peer(*id).is_some_and(|peer| peer.connected() && !peer.is_full());
    let others_are_down = !record.voters.iter().any(|id| !members.voters.contains(id) && is_up(id));
    let report = ReportVoters { group: record.group, voters: members.voters, others_are_down };
    (members.voters_outgoing.is_empty() && after_report(record, &report).is_some()).then_some(report)
}
