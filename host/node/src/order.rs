//! The order between the log and the machine. Each of the two ports processes its work in order; this module keeps the
//! order between them, by delaying work:
//!
//! - A configuration change is durable before the machine applies its entry, or any entry after it. If a machine
//!   survived a crash with an entry applied whose change the log had lost, it would never learn of that change again.
//! - A snapshot is in the machine, durably, before the log begins after it. A log that begins beyond its machine's
//!   state could not bring the machine up to date.

use std::collections::VecDeque;

use telegraft_ports::{IndexedConfState, LogWrite, Ports};
use telegraft_raft::{
    AppendTicket, Entry, Index, Message, Snapshot,
    defects::{self, Defect},
};

/// What waits for a write to become durable: the tickets to return to the core, and the votes, vote requests and
/// acknowledgements to send to peers.
#[derive(Default)]
pub(crate) struct DeferredMessages {
    pub tickets: Vec<AppendTicket>,
    pub messages: Vec<Message>,
}

enum MachineWork {
    Apply(Vec<Entry>),
    Restore(Snapshot),
}

/// Passes writes to the log and work to the machine, and delays either where the rules above require it.
#[derive(Default)]
pub(crate) struct WorkSequencer {
    /// The promises of all writes that are not durable yet. Those of delayed writes are last.
    promises: VecDeque<DeferredMessages>,
    /// Writes that wait for the end of the restoration in progress.
    held_writes: VecDeque<LogWrite>,
    /// Number of snapshots that the machine has not restored yet. One may arrive while another is in progress.
    restorations: usize,
    /// Number of writes accepted so far.
    writes_accepted: u64,
    writes_durable: u64,
    /// Work for the machine, with the number of writes that must be durable first.
    held_work: VecDeque<(u64, MachineWork)>,
    /// The number of writes that must be durable before new work goes to the machine.
    barrier: u64,
}

impl WorkSequencer {
    /// Accepts a write, with the promises that may be sent once it is durable.
    pub(crate) fn persist(&mut self, write: LogWrite, promises: DeferredMessages, ports: &mut impl Ports) {
        self.promises.push_back(promises);
        self.writes_accepted += 1;
        // The log must wait until the machine is restored, or a crash could leave it beginning beyond the machine's
        // state. In class 23, it does not wait.
        if self.restorations > 0 && !defects::active(Defect::InstallationAborted) {
            self.held_writes.push_back(write);
        } else {
            ports.persist(write);
        }
    }

    /// Adds promises without a write of their own to those of the newest write, so that they do not overtake earlier
    /// ones. Returns them if no write is in progress.
    pub(crate) fn attach_to_newest_write(&mut self, promises: DeferredMessages) -> Option<DeferredMessages> {
        let Some(last) = self.promises.back_mut() else { return Some(promises) };
        last.tickets.extend(promises.tickets);
        last.messages.extend(promises.messages);
        None
    }

    /// Delays all further work for the machine until the writes accepted so far are durable.
    pub(crate) fn raise_barrier(&mut self) {
        self.barrier = self.writes_accepted;
    }

    pub(crate) fn apply(&mut self, entries: Vec<Entry>, ports: &mut impl Ports) {
        self.dispatch_or_hold(MachineWork::Apply(entries), ports);
    }

    /// Begins a restoration. Further writes to the log wait for its end.
    pub(crate) fn restore(&mut self, snapshot: Snapshot, ports: &mut impl Ports) {
        self.restorations += 1;
        self.dispatch_or_hold(MachineWork::Restore(snapshot), ports);
    }

    /// Records that the machine has restored the oldest outstanding snapshot. Passes this snapshot to the log, and then
    /// the writes that were accepted before the next one.
    pub(crate) fn on_restored(&mut self, ports: &mut impl Ports) {
        self.restorations = self.restorations.saturating_sub(1);
        // The first held write records the snapshot that is now restored. The next write with a snapshot must wait for
        // its own restoration. The defect releases all writes.
        let next_snapshot = self.held_writes.iter().skip(1).position(|write| write.snapshot.is_some());
        let released_count = match next_snapshot {
            Some(position) if !defects::active(Defect::SnapshotsOvertakeEachOther) => position + 1,
            _ => self.held_writes.len(),
        };
        self.held_writes.drain(..released_count).for_each(|write| ports.persist(write));
    }

    /// Records that the oldest write is durable. Returns the promises that may be sent now, or `None` if no write was
    /// in progress.
    pub(crate) fn on_write_durable(&mut self, ports: &mut impl Ports) -> Option<DeferredMessages> {
        let promises = self.promises.pop_front()?;
        self.writes_durable += 1;
        while self.held_work.front().is_some_and(|(barrier, _)| *barrier <= self.writes_durable) {
            if let Some((_, work)) = self.held_work.pop_front() {
                dispatch(work, ports);
            }
        }
        Some(promises)
    }

    /// Passes work to the machine now, or queues it if it must wait for a write or behind earlier work.
    fn dispatch_or_hold(&mut self, work: MachineWork, ports: &mut impl Ports) {
        if self.held_work.is_empty() && self.barrier <= self.writes_durable {
            dispatch(work, ports);
        } else {
            self.held_work.push_back((self.barrier, work));
        }
    }
}

fn dispatch(work: MachineWork, ports: &mut impl Ports) {
    match work {
        MachineWork::Apply(entries) => ports.apply(entries),
        MachineWork::Restore(snapshot) => ports.restore(snapshot),
    }
}

/// The configurations since the applied index. A snapshot needs the one at its own index, while the core may be ahead.
pub(crate) struct ConfigurationHistory {
    /// The configurations in ascending order of their indexes; never empty.
    known: VecDeque<IndexedConfState>,
}

impl ConfigurationHistory {
    pub(crate) fn new(first: IndexedConfState) -> Self {
        ConfigurationHistory { known: VecDeque::from([first]) }
    }

    /// The index of the newest configuration.
    pub(crate) fn newest_index(&self) -> Index {
        self.known.back().map_or(0, |conf| conf.index)
    }

    pub(crate) fn add(&mut self, conf: IndexedConfState) {
        self.known.push_back(conf);
    }

    /// The configuration in effect at `index`, if it is still known.
    pub(crate) fn at(&self, index: Index) -> Option<&IndexedConfState> {
        // A snapshot must have the configuration of its own index. Class 13 uses the newest one for any index.
        let uses_newest = defects::active(Defect::ConfigurationNotRolledBack);
        self.known.iter().rev().find(|conf| conf.index <= index || uses_newest)
    }

    /// Removes the configurations that were replaced at or before `index`, which has been applied.
    pub(crate) fn forget_before(&mut self, index: Index) {
        while self.known.get(1).is_some_and(|second| second.index <= index) {
            self.known.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use telegraft_raft::{EntryKind, SnapshotMeta};

    use super::*;

    /// Records the work that the ports get, in order.
    #[derive(Default)]
    struct RecordingPorts(Vec<String>);

    impl Ports for RecordingPorts {
        fn send(&mut self, message: Message) {
            unreachable!("nothing is sent from here: {message:?}");
        }
        fn persist(&mut self, write: LogWrite) {
            let what = if write.snapshot.is_some() { "snapshot" } else { "write" };
            self.0.push(what.to_owned());
        }
        fn apply(&mut self, entries: Vec<Entry>) {
            self.0.push(format!("apply {}", entries[0].index));
        }
        fn restore(&mut self, snapshot: Snapshot) {
            self.0.push(format!("restore {}", snapshot.meta.index));
        }
    }

    fn entries(index: Index) -> Vec<Entry> {
        vec![Entry { term: 1, index, kind: EntryKind::Normal, data: Default::default() }]
    }

    #[test]
    fn the_machine_waits_for_the_writes_before_a_barrier_and_no_others() {
        let mut order = WorkSequencer::default();
        let mut ports = RecordingPorts::default();
        order.persist(LogWrite::default(), DeferredMessages::default(), &mut ports);
        order.apply(entries(1), &mut ports);
        order.persist(LogWrite::default(), DeferredMessages::default(), &mut ports);
        order.raise_barrier();
        order.apply(entries(2), &mut ports);
        order.persist(LogWrite::default(), DeferredMessages::default(), &mut ports);
        order.apply(entries(3), &mut ports);
        assert_eq!(ports.0, ["write", "apply 1", "write", "write"]);
        assert!(order.on_write_durable(&mut ports).is_some());
        assert_eq!(ports.0.len(), 4);
        assert!(order.on_write_durable(&mut ports).is_some());
        assert_eq!(ports.0[4..], ["apply 2", "apply 3"]);
        assert!(order.on_write_durable(&mut ports).is_some() && order.on_write_durable(&mut ports).is_none());
    }

    #[test]
    fn the_log_waits_for_a_restoration() {
        let mut order = WorkSequencer::default();
        let mut ports = RecordingPorts::default();
        let meta = SnapshotMeta { index: 9, ..SnapshotMeta::default() };
        order.persist(LogWrite::default(), DeferredMessages::default(), &mut ports);
        order.raise_barrier();
        order.restore(Snapshot { meta: meta.clone(), ..Snapshot::default() }, &mut ports);
        let write = LogWrite { snapshot: Some(meta), ..LogWrite::default() };
        order.persist(write, DeferredMessages::default(), &mut ports);
        order.persist(LogWrite::default(), DeferredMessages::default(), &mut ports);
        assert_eq!(ports.0, ["write"]);
        order.on_write_durable(&mut ports);
        assert_eq!(ports.0, ["write", "restore 9"]);
        order.on_restored(&mut ports);
        assert_eq!(ports.0, ["write", "restore 9", "snapshot", "write"]);
    }

    #[test]
    fn the_log_is_given_a_snapshot_only_after_its_restoration() {
        let mut order = WorkSequencer::default();
        let mut ports = RecordingPorts::default();
        for index in [5, 9] {
            let meta = SnapshotMeta { index, ..SnapshotMeta::default() };
            order.restore(Snapshot { meta: meta.clone(), ..Snapshot::default() }, &mut ports);
            let write = LogWrite { snapshot: Some(meta), ..LogWrite::default() };
            order.persist(write, DeferredMessages::default(), &mut ports);
            order.persist(LogWrite::default(), DeferredMessages::default(), &mut ports);
        }
        assert_eq!(ports.0, ["restore 5", "restore 9"]);
        order.on_restored(&mut ports);
        assert_eq!(ports.0[2..], ["snapshot", "write"]);
        order.on_restored(&mut ports);
        assert_eq!(ports.0[4..], ["snapshot", "write"]);
    }

    #[test]
    fn a_snapshot_finds_the_configuration_of_its_index() {
        let conf = |index, id| IndexedConfState {
            index,
            conf_state: telegraft_raft::ConfState { voters: vec![id], ..Default::default() },
        };
        let mut known = ConfigurationHistory::new(conf(3, 1));
        known.add(conf(5, 2));
        known.add(conf(9, 3));
        let at = |known: &ConfigurationHistory, index| known.at(index).map(|conf| conf.index);
        assert_eq!(
            [2, 3, 4, 5, 8, 9, 10].map(|i| at(&known, i)),
            [None, Some(3), Some(3), Some(5), Some(5), Some(9), Some(9)]
        );
        known.forget_before(7);
        assert_eq!([4, 5, 9].map(|i| at(&known, i)), [None, Some(5), Some(9)]);
        assert_eq!(known.newest_index(), 9);
    }
}
