//! Tells the directory which voters the restored machines that this host leads have so far.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use imbl::ordmap::DiffItem;
use telegraft_directory::{State, command, record_after_voters_report};
use telegraft_ports::chain;
use telegraft_proto::internal::{MachineRecord, ReportVoters, directory_command::Body};

use super::Machines;

/// Interval at which the voters are checked while a restored machine holds back its writes until it has them.
const WAITING_INTERVAL: Duration = Duration::from_millis(25);
/// Interval at which the voters are checked while a restored machine takes writes, but still lacks some voters.
const LACKING_INTERVAL: Duration = Duration::from_secs(1);
/// Time without progress after which the missing voters count as down. A host may be connected, and unable to run the
/// replica.
const STALL_TIME_MAX: Duration = Duration::from_secs(10);

/// Reports the voters of the restored machines that this host leads, whenever that would change their records. Runs as
/// long as the host, and sleeps while no restored machine lacks voters.
pub async fn report_voters(machines: Arc<Machines>) {
    let directory = &machines.directory.replica.writes;
    let mut states = machines.shared.host.directory.subscribe();
    let mut known = Arc::<State>::default();
    // The restored machines that lack voters, by group, each with the time of its last progress toward them.
    let mut lacking = BTreeMap::new();
    loop {
        let newest = states.borrow_and_update().clone();
        for change in known.machines.diff(&newest.machines) {
            if let DiffItem::Add(group, _) | DiffItem::Update { new: (group, _), .. } = change {
                lacking.insert(*group, Instant::now());
            }
        }
        known = newest;
        lacking.retain(|group, _| known.machines.get(group).is_some_and(|record| !record.voters_so_far.is_empty()));
        let records: Vec<_> = lacking.keys().filter_map(|group| known.machines.get(group)).collect();
        for record in &records {
            if let Some(progressed_at) = lacking.get_mut(&record.group)
                && let Some(report) = pending_report(&machines, record, progressed_at)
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

/// The report about a machine, if this host leads it and the report would change its record. Advances `progressed_at`
/// while a missing voter is sent a snapshot, and while this host cannot tell because it does not lead.
fn pending_report(machines: &Machines, record: &MachineRecord, progressed_at: &mut Instant) -> Option<ReportVoters> {
    let Some(replica) = machines.running.replica(record.group).filter(|replica| replica.group.leads()) else {
        *progressed_at = Instant::now();
        return None;
    };
    let members = replica.group.members();
    let is_up = |id: &u64| machines.shared.host.peer(*id).is_some_and(|peer| peer.connected() && !peer.is_full());
    let awaited = || record.voters.iter().filter(|id| !members.voters.contains(id) && is_up(id));
    *progressed_at =
        awaited().filter_map(|id| replica.group.snapshots.last_sent(*id)).fold(*progressed_at, Instant::max);
    let others_are_down = awaited().next().is_none() || progressed_at.elapsed() > STALL_TIME_MAX;
    let report = ReportVoters { group: record.group, voters: members.voters, others_are_down };
    (members.voters_outgoing.is_empty() && record_after_voters_report(record, &report).is_some()).then_some(report)
}
