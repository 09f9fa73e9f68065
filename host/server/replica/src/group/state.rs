//! The state of one Raft group on this host: who leads, the positions of the log and the machine, and whether the
//! machine has halted. The group's tasks write it, and the rest of the host reads it.
//!
//! `HostState` has the state of the host as a whole.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_ports::MachineFault;
use telegraft_proto::{internal::Resumption, v1::log_line::Source};
use telegraft_raft::{ConfState, Entry, Index, NodeId, Role, Term};
use telegraft_server_base::{admission::queue_time::QueueTime, process::thread_safe::thread_safe};
use telegraft_server_member::host::state::HostState;
use tokio::sync::watch;

use super::{
    damage::DamageTracker,
    digests::Digests,
    doubts::Doubts,
    engines,
    files::MachineFiles,
    folder::FolderUsers,
    gate::Gate,
    moves::MemberChange,
    newest::{ReplacementSlot, Snapshots},
    positions::Positions,
    status::StatusWatch,
    visible::UncommittedEntries,
};
use crate::{
    process::{blame::Blame, crashes::Work},
    records::guests::{self, Logger},
};

/// How long a read that may be stale waits for the machine's open transaction.
pub const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);

/// The group's leadership, as this host sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// This host's role.
    pub role: Role,
    /// The leader's id, or 0 while none is known.
    pub leader: NodeId,
    /// The current term.
    pub term: Term,
}

/// The state of one Raft group on this host.
pub struct GroupState {
    /// The group's number in messages between hosts.
    pub id: u64,
    /// The orders to resume with which this replica has started.
    pub resumption: Resumption,
    /// The group's leadership.
    pub(crate) leadership: watch::Sender<Leadership>,
    /// When this host last stopped knowing a leader.
    pub(crate) leader_lost_at: Mutex<Option<Instant>>,
    /// Index of the newest applied entry that the read threads can see, because SQLite has committed it.
    pub(crate) applied: watch::Sender<Index>,
    /// The newer entries, which the machine has applied in its open SQLite transaction. Raft has committed them too.
    pub uncommitted: UncommittedEntries,
    /// Whether the machine runs, and why not.
    pub status: StatusWatch,
    /// Another host's state with which the machine is to continue.
    pub replacement: ReplacementSlot,
    /// Lets writes be proposed on this host.
    pub gate: Gate,
    /// Admits the writes of this host's clients.
    pub write_queue: QueueTime,
    /// Admits the reads of this host's clients.
    pub read_queue: QueueTime,
    /// Whether the node is quiescent.
    quiescent: AtomicBool,
    /// The group's voters and learners, as this host knows them.
    members: Mutex<ConfState>,
    /// Contradictions between peers' messages and this host's log.
    pub doubts: Doubts,
    /// How far the replicas agree.
    pub digests: Digests,
    /// Counters and log positions.
    pub positions: Positions,
    /// Whether the machine's files are open.
    pub files: MachineFiles,
    /// The background work in the machine's folder.
    pub folder: FolderUsers,
    /// The machine's newest snapshot.
    pub snapshots: Snapshots,
    /// The change of the group's members that is under way.
    pub change: MemberChange,
    /// Whether the node's ticks are not stretched, because it must replace a leader whose host is gone.
    pub(crate) is_electing: AtomicBool,
    /// Whether the node neither leads nor campaigns, as its peers see it ([`crate::blocked_leaders`]).
    pub(crate) is_stepping_down: AtomicBool,
    /// On the leader: the newest index known to be in each peer's log.
    match_indexes: Mutex<BTreeMap<NodeId, Index>>,
    logger: Logger,
    damage: Arc<DamageTracker>,
}

thread_safe!(
    GroupState: id, resumption, leadership, applied, uncommitted, status, replacement, gate, write_queue, read_queue,
    quiescent, members, doubts, positions, files, folder, snapshots, change, is_electing, is_stepping_down, match_indexes,
    logger, damage, digests, leader_lost_at
);

impl GroupState {
    /// Creates the state of a group whose machine has applied `applied`, for tests.
    #[doc(hidden)]
    pub fn new(id: u64, applied: Index) -> Arc<Self> {
        Self::with_resumption(id, applied, Resumption::default(), Arc::default())
    }

    /// Creates the state of a group whose machine has applied `applied`, and may have orders to resume. Its damage is
    /// reported to `damage`.
    pub fn with_resumption(id: u64, applied: Index, resumption: Resumption, damage: Arc<DamageTracker>) -> Arc<Self> {
        Arc::new(Self {
            id,
            resumption,
            leadership: watch::Sender::new(Leadership { role: Role::Follower, leader: 0, term: 0 }),
            leader_lost_at: Mutex::default(),
            applied: watch::Sender::new(applied),
            uncommitted: UncommittedEntries::default(),
            status: StatusWatch::new(id),
            replacement: ReplacementSlot::default(),
            gate: Gate::default(),
            write_queue: QueueTime::for_writes(),
            read_queue: QueueTime::for_reads(),
            quiescent: AtomicBool::new(false),
            members: Mutex::default(),
            doubts: Doubts::default(),
            digests: Digests::default(),
            positions: Positions::default(),
            files: MachineFiles::default(),
            folder: FolderUsers::default(),
            snapshots: Snapshots::default(),
            change: MemberChange::default(),
            is_electing: AtomicBool::new(false),
            is_stepping_down: AtomicBool::new(false),
            match_indexes: Mutex::default(),
            logger: Logger::new(id),
            damage,
        })
    }

    /// The group's leadership.
    pub fn leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    /// A receiver that is notified when the leadership changes.
    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    /// The leader's id, or 0 while none is known.
    pub fn leader(&self) -> NodeId {
        self.leadership().leader
    }

    /// Whether this host leads.
    pub fn leads(&self) -> bool {
        self.leadership().role == Role::Leader
    }

    /// Whether the group is idle and its nodes exchange no heartbeats.
    pub fn is_quiescent(&self) -> bool {
        self.quiescent.load(Relaxed)
    }

    /// Records whether the node is quiescent. Returns whether that has changed.
    pub(crate) fn set_quiescent(&self, quiescent: bool) -> bool {
        self.quiescent.swap(quiescent, Relaxed) != quiescent
    }

    /// The group's voters and learners.
    pub fn members(&self) -> ConfState {
        self.members.lock().clone()
    }

    /// Publishes the group's members.
    pub fn set_members(&self, members: ConfState) {
        *self.members.lock() = members;
        // A new leader may only now apply a change that the leader before it made, and that the directory no longer
        // wants.
        self.change.may_be_due.notify_one();
    }

    /// Records how far the peers' logs match, as the leader knows.
    pub(crate) fn set_match_indexes(&self, indexes: BTreeMap<NodeId, Index>) {
        *self.match_indexes.lock() = indexes;
    }

    /// The newest index that the leader, if that is this host, knows to be in a peer's log.
    pub fn match_index(&self, peer: NodeId) -> Index {
        self.progress(peer).unwrap_or(0)
    }

    /// Like [`Self::match_index`]; `None` if the host is no member.
    pub fn progress(&self, peer: NodeId) -> Option<Index> {
        self.match_indexes.lock().get(&peer).copied()
    }

    /// Index of the newest applied entry that reads can see.
    pub fn applied_index(&self) -> Index {
        *self.applied.borrow()
    }

    /// A receiver of [`Self::applied_index`].
    pub fn watch_applied(&self) -> watch::Receiver<Index> {
        self.applied.subscribe()
    }

    /// Index of the newest applied entry, even if reads cannot see it yet. A busy machine commits thousands of entries
    /// at once, each replica at another time, so only this index says how far it is.
    pub fn newest_applied_index(&self) -> Index {
        self.uncommitted.index().max(self.applied_index())
    }

    /// Waits until reads see the entry at `index`. Returns whether they do at the deadline.
    pub async fn until_visible(&self, index: Index, deadline: Instant) -> bool {
        self.uncommitted.until_visible(index, &self.applied, deadline).await
    }

    /// Waits until reads see all entries that are applied now, unless the machine is busy with a long write.
    pub async fn refresh(&self) {
        self.until_visible(self.uncommitted.index(), Instant::now() + REFRESH_TIMEOUT).await;
    }

    /// Number of committed entries that are not applied yet.
    pub fn apply_lag(&self) -> u64 {
        self.positions.commit.get().saturating_sub(self.newest_applied_index())
    }

    /// Whether the machine is applying an entry that takes long.
    pub fn is_migrating(&self) -> bool {
        self.write_queue.is_stalled()
    }

    /// Records whether the machine is applying an entry that takes long.
    pub(crate) fn set_migrating(&self, migrates: bool) {
        self.write_queue.set_stalled(migrates);
        self.read_queue.set_stalled(migrates);
    }

    /// Halts the machine because its data is damaged, and has it rebuilt.
    pub fn report_damage(&self, fault: &MachineFault) {
        self.status.halt_for_data(|| self.damage.report(self.id, fault));
    }

    /// Like [`Self::report_damage`], for the fault of a read. If no checksum has shown the damage, the usual cause is an
    /// index that differs from its table. All replicas and snapshots may have that index, so each replica that a client
    /// tries would set its data aside in vain. Therefore the machine is only checked.
    pub fn report_damage_in_read(&self, fault: &MachineFault) {
        if fault.is_inconsistency {
            self.damage.add_suspect(self.id);
        } else {
            self.report_damage(fault);
        }
    }

    /// Why no other host should be stopped now: the machine waits here, and is about to move to this host's engine.
    pub fn pending_engine_change(&self, host: &HostState) -> Option<String> {
        // A replica that waits may not have applied the newest changes of members.
        let voters = || self.wanted_voters(host).unwrap_or_else(|| self.members().voters);
        if self.status.current().waits_for_engine() { engines::pending_engine_change(host, &voters()) } else { None }
    }

    /// The voters that the directory wants for this group. `None` if it does not know the group.
    pub fn wanted_voters(&self, host: &HostState) -> Option<Vec<NodeId>> {
        host.directory.current().machines.get(&self.id).map(|machine| machine.voters.clone())
    }

    /// Marks those of these entries that an operator has told the hosts to skip, so that they are recorded as failed.
    pub fn mark_skipped(&self, entries: &mut [Entry]) {
        for skipped in &self.resumption.skipped {
            if let Ok(at) = entries.binary_search_by_key(skipped, |entry| entry.index) {
                telegraft_machine::mark_skipped(&mut entries[at]);
            }
        }
    }

    /// Runs a read of the machine on this thread, and records it. `query` returns `None` if it was canceled.
    pub fn run_read<T>(
        &self,
        query: impl FnOnce() -> Result<Option<T>, MachineFault>,
    ) -> Result<Option<T>, MachineFault> {
        self.files.record_use();
        self.positions.reads.add(1);
        let _running = self.positions.reads_running.begin_one();
        let _blame = self.blame(Work::Read);
        let answer = guests::capture(self.logger(), Source::Read, query);
        match answer {
            Ok(Some(_)) => {}
            Ok(None) => self.positions.reads_canceled.add(1),
            Err(_) => self.positions.reads_failed.add(1),
        }
        answer
    }

    /// Counts a read that the machine's task has answered.
    pub fn count_short_read(&self) {
        self.positions.reads.add(1);
    }

    /// Has a crash of this thread count against the machine, until the result is dropped.
    pub(crate) fn blame(&self, work: Work) -> Blame {
        Blame::begin(self.id, self.resumption.count, work)
    }

    /// The machine as the source of its guests' lines.
    pub fn logger(&self) -> &Logger {
        &self.logger
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_in_the_open_transaction_are_no_lag() {
        let group = GroupState::new(1, 100);
        group.positions.commit.set(6_000);
        assert_eq!(group.apply_lag(), 5_900);
        group.uncommitted.record_applied(5_990);
        assert_eq!((group.apply_lag(), group.applied_index()), (10, 100));
    }

    #[test]
    fn other_members_are_compared_with_the_directory_again() {
        let group = GroupState::new(1, 0);
        let is_woken = || futures::FutureExt::now_or_never(group.change.may_be_due.notified()).is_some();
        assert!(!is_woken());
        group.set_members(ConfState { voters: vec![1, 2], learners: vec![3], ..ConfState::default() });
        assert!(is_woken());
    }
}
