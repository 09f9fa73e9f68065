//! Tells the directory which voters the restored machines that this host leads have so far.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use imbl::ordmap::DiffItem;
use parking_lot::Mutex;
use telegraft_directory::{State, command, record_after_voters_report};
use telegraft_proto::internal::{MachineRecord, ReportVoters, directory_command::Body};
use telegraft_server_controllers::{Controller, MachineKey, Next, Progress, Scope, Spec};

use super::{directory_handle::DirectoryHandle, running::RunningMachines};

/// Interval at which the voters are checked while a restored machine holds back its writes until it has them.
const WAITING_INTERVAL: Duration = Duration::from_millis(25);
/// Interval at which the voters are checked while a restored machine takes writes, but still lacks some voters.
const LACKING_INTERVAL: Duration = Duration::from_secs(1);
/// Time without progress after which the missing voters count as down. A host may be connected, and unable to run the
/// replica.
const STALL_TIME_MAX: Duration = Duration::from_secs(10);
/// Maximum number of reports that are under way at once.
const STEPS_MAX: usize = 8;

/// The controller that reports the voters of a restored machine whenever that would change its record. It has no work
/// while no restored machine lacks voters. Each host watches these machines, because it may become their leader.
pub(super) struct RestoredVoters {
    directory: DirectoryHandle,
    running: Arc<RunningMachines>,
    lacking: Mutex<LackingMachines>,
}

/// The restored machines that lack voters in a state of the directory.
#[derive(Default)]
struct LackingMachines {
    state: Arc<State>,
    /// By group, the time of the last progress toward the voters.
    progressed_at: BTreeMap<u64, Instant>,
}

impl LackingMachines {
    /// Moves on to a newer state. Looks only at the records that have changed.
    fn update(&mut self, newest: Arc<State>) {
        for change in self.state.machines.diff(&newest.machines) {
            match change {
                DiffItem::Add(group, record) | DiffItem::Update { new: (group, record), .. }
                    if !record.voters_so_far.is_empty() =>
                {
                    self.progressed_at.insert(*group, Instant::now());
                }
                DiffItem::Add(group, _) | DiffItem::Update { new: (group, _), .. } | DiffItem::Remove(group, _) => {
                    self.progressed_at.remove(group);
                }
            }
        }
        self.state = newest;
    }
}

impl RestoredVoters {
    pub(super) fn new(directory: DirectoryHandle, running: Arc<RunningMachines>) -> Self {
        Self { directory, running, lacking: Mutex::default() }
    }
}

impl Controller for RestoredVoters {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new("restored_voters", Scope::Host)
            .scan_on_change(self.directory.host.directory.subscribe())
            .concurrency(STEPS_MAX)
            .retry_pause_max(LACKING_INTERVAL)
    }

    fn keys(&self) -> Vec<MachineKey> {
        let mut lacking = self.lacking.lock();
        lacking.update(self.directory.host.directory.current());
        lacking.progressed_at.keys().copied().map(MachineKey).collect()
    }

    async fn reconcile(&self, key: &MachineKey, _: &Progress) -> anyhow::Result<Next> {
        let Some(record) = self.lacking.lock().state.machines.get(&key.0).cloned() else { return Ok(Next::AtNextScan) };
        let report = match self.lacking.lock().progressed_at.get_mut(&record.group) {
            Some(progressed_at) => pending_report(&self.running, &record, progressed_at),
            None => return Ok(Next::AtNextScan),
        };
        if let Some(report) = report {
            let writes = &self.directory.replica.writes;
            let submitted = writes.submit(command(Body::ReportVoters(report)), writes.deadline(None)).await;
            submitted.context("the directory cannot be told which hosts have the restored data")?;
        }
        Ok(Next::After(if record.awaits_copies { WAITING_INTERVAL } else { LACKING_INTERVAL }))
    }
}

/// The report about a machine, if this host leads it and the report would change its record. Advances `progressed_at`
/// while a missing voter is sent a snapshot, and while this host cannot tell because it does not lead.
fn pending_report(
    running: &RunningMachines,
    record: &MachineRecord,
    progressed_at: &mut Instant,
) -> Option<ReportVoters> {
    let Some(replica) = running.replica(record.group).filter(|replica| replica.group.leads()) else {
        *progressed_at = Instant::now();
        return None;
    };
    let members = replica.group.members();
    let is_up = |id: &u64| running.host.peer(*id).is_some_and(|peer| peer.connected() && !peer.is_full());
    let awaited = || record.voters.iter().filter(|id| !members.voters.contains(id) && is_up(id));
    *progressed_at =
        awaited().filter_map(|id| replica.group.snapshots.last_sent(*id)).fold(*progressed_at, Instant::max);
    let others_are_down = awaited().next().is_none() || progressed_at.elapsed() > STALL_TIME_MAX;
    let report = ReportVoters { group: record.group, voters: members.voters, others_are_down };
    (members.voters_outgoing.is_empty() && record_after_voters_report(record, &report).is_some()).then_some(report)
}
