//! The leader's information about one member, which decides whether it may send to it.
//!
//! A member is in one of three states. *Probe*: its matching index is not known; one message with entries at a time.
//! *Replicate*: the matching index is known; messages are sent before earlier ones are acknowledged, within the
//! in-flight window. *Snapshot*: the entries it needs are compacted away; nothing is sent until the outcome of the
//! snapshot is known.
//!
//! Fields change only through methods, each of which keeps `match_index < next_index`.

use crate::defects::{self, Defect};
use crate::inflights::{InflightLimits, Inflights};
use crate::types::Index;

/// Number of election timeouts after which a snapshot without response or report is considered lost.
const SNAPSHOT_ELECTION_TIMEOUTS_MAX: u32 = 10;

/// The way in which the leader sends to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgressState {
    /// The last matching index is unknown; the leader searches for it.
    Probe,
    /// The leader streams entries.
    Replicate,
    /// The leader waits until the member has installed a snapshot.
    Snapshot,
}

/// A member's replication state as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    match_index: Index,
    next_index: Index,
    /// The highest commit index sent to the member that it could use.
    sent_commit: Index,
    state: ProgressState,
    pending_snapshot: Index,
    /// Number of election timeouts since the snapshot was sent.
    snapshot_age: u32,
    /// Whether to send no further append until the member is heard from.
    held_back: bool,
    recent_active: bool,
    /// What `recent_active` was at the last check-quorum.
    active_before: bool,
    is_learner: bool,
    inflights: Inflights,
}

impl Progress {
    /// A member without known state, to be probed from `next_index`. It counts as active for now.
    pub fn new(next_index: Index, is_learner: bool) -> Self {
        Progress {
            match_index: 0,
            next_index: next_index.max(1),
            sent_commit: 0,
            state: ProgressState::Probe,
            pending_snapshot: 0,
            snapshot_age: 0,
            held_back: false,
            recent_active: true,
            active_before: false,
            is_learner,
            inflights: Inflights::default(),
        }
    }

    /// A member at the start of a term, when no member has been heard from. `match_index` is known only for the node
    /// itself.
    pub(crate) fn at_new_term(match_index: Index, next_index: Index, is_learner: bool) -> Self {
        Progress { match_index, recent_active: false, ..Progress::new(next_index, is_learner) }
    }

    /// Highest index known to match the leader's log.
    pub fn match_index(&self) -> Index {
        self.match_index
    }

    /// The next index to send.
    pub fn next_index(&self) -> Index {
        self.next_index
    }

    /// The way in which the leader sends to this member.
    pub fn state(&self) -> ProgressState {
        self.state
    }

    /// Index of the snapshot in progress, or 0.
    pub fn pending_snapshot(&self) -> Index {
        self.pending_snapshot
    }

    /// Whether the member was heard from since the last check-quorum.
    pub fn is_recently_active(&self) -> bool {
        self.recent_active
    }

    /// Whether the member was heard from between the last two check-quorums.
    pub fn was_active_before(&self) -> bool {
        self.active_before
    }

    /// Whether the member is a learner.
    pub fn is_learner(&self) -> bool {
        self.is_learner
    }

    /// The window of unacknowledged appends.
    pub fn inflights(&self) -> &Inflights {
        &self.inflights
    }

    /// Whether nothing may be sent to the member.
    pub fn is_paused(&self) -> bool {
        self.state == ProgressState::Snapshot || self.held_back
    }

    /// Whether the next append may have entries. If the window is full, an empty append is still allowed, so that lost
    /// messages are noticed.
    pub fn may_carry_entries(&self, limits: &InflightLimits) -> bool {
        self.state != ProgressState::Replicate || !self.inflights.is_full(limits)
    }

    /// Whether a message with `commit` could advance the member's commit index.
    pub fn lacks_commit(&self, commit: Index) -> bool {
        commit > self.sent_commit && self.sent_commit + 1 < self.next_index
    }

    pub(crate) fn set_learner(&mut self, is_learner: bool) {
        self.is_learner = is_learner;
    }

    pub(crate) fn set_recently_active(&mut self, active: bool) {
        self.recent_active = active;
    }

    /// Begins a check-quorum interval, in which the member has not been heard from yet.
    pub(crate) fn begin_interval(&mut self) {
        self.active_before = std::mem::take(&mut self.recent_active);
    }

    /// Allows one more message.
    pub(crate) fn resume(&mut self) {
        self.held_back = false;
    }

    /// Holds back messages until the member is heard from.
    pub(crate) fn hold_back(&mut self) {
        self.held_back = true;
    }

    /// Records an append with `count` entries of `bytes` payload.
    pub(crate) fn record_sent_entries(&mut self, count: u64, bytes: u64, limits: &InflightLimits) {
        match self.state {
            ProgressState::Replicate => {
                if count > 0 {
                    self.next_index = self.next_index.saturating_add(count);
                    self.inflights.add(self.next_index - 1, bytes);
                }
                // A message that fills the window, or finds it full, is a probe: the next message waits for its
                // response.
                self.held_back = self.inflights.is_full(limits);
            }
            ProgressState::Probe => self.held_back |= count > 0,
            ProgressState::Snapshot => {}
        }
    }

    /// Records the commit index that was sent in a message.
    pub(crate) fn sent_commit(&mut self, commit: Index) {
        self.sent_commit = commit;
    }

    /// Records that the member has everything up to `index`. Returns whether that is new information.
    pub(crate) fn acknowledge(&mut self, index: Index) -> bool {
        if index <= self.match_index {
            return false;
        }
        self.match_index = index;
        self.next_index = self.next_index.max(index.saturating_add(1));
        self.held_back = false;
        true
    }

    /// Removes the messages up to `index` from the window.
    pub(crate) fn free_inflights(&mut self, index: Index) {
        self.inflights.free_to(index);
    }

    /// Records that the member refused the append that followed `rejected`. `hint` is the last index that may match.
    /// Returns whether that is new information, and not a late response about an older state.
    pub(crate) fn reject(&mut self, rejected: Index, hint: Index) -> bool {
        // A late refusal must be ignored, or the next index could fall below what the member has acknowledged since.
        // Class 21 accepts any refusal.
        if defects::active(Defect::NextBelowMatch) {
            self.next_index = rejected.min(hint.saturating_add(1)).max(1);
            self.held_back = false;
            return true;
        }
        if self.state == ProgressState::Replicate {
            if rejected <= self.match_index {
                return false;
            }
            self.next_index = self.match_index + 1;
        } else {
            // Only one probe is in flight at a time, and only its refusal counts.
            if self.next_index - 1 != rejected {
                return false;
            }
            self.next_index = rejected.min(hint.saturating_add(1)).max(self.match_index + 1);
            self.held_back = false;
        }
        self.sent_commit = self.sent_commit.min(self.next_index - 1);
        true
    }

    /// Enters the state `Probe`, in which the leader searches for the last matching entry.
    pub(crate) fn become_probe(&mut self) {
        // After a snapshot was installed, continue after it.
        let after_snapshot = if self.state == ProgressState::Snapshot { self.pending_snapshot + 1 } else { 0 };
        self.enter(ProgressState::Probe);
        // Probing starts right after the last entry that the member is known to have. Class 21 keeps the next index
        // that a refusal has set.
        if !defects::active(Defect::NextBelowMatch) || after_snapshot > 0 {
            self.next_index = (self.match_index + 1).max(after_snapshot);
        }
        self.sent_commit = self.sent_commit.min(self.next_index - 1);
    }

    pub(crate) fn become_replicate(&mut self) {
        self.enter(ProgressState::Replicate);
        self.next_index = self.match_index + 1;
    }

    /// Enters the state `Snapshot`, because the snapshot at `index` is being sent.
    pub(crate) fn become_snapshot(&mut self, index: Index) {
        self.enter(ProgressState::Snapshot);
        self.pending_snapshot = index;
        self.snapshot_age = 0;
        self.next_index = self.match_index.max(index) + 1;
        self.sent_commit = index;
    }

    /// Records that the snapshot did not arrive. The member is probed from its last known index.
    pub(crate) fn snapshot_failed(&mut self) {
        self.pending_snapshot = 0;
        self.become_probe();
    }

    /// Counts an election timeout. A snapshot without a reported outcome is then considered lost after a while, because
    /// the snapshot, the response or the report may have been lost.
    pub(crate) fn age_snapshot(&mut self) {
        if self.state == ProgressState::Snapshot {
            self.snapshot_age += 1;
            if self.snapshot_age >= SNAPSHOT_ELECTION_TIMEOUTS_MAX {
                self.snapshot_failed();
            }
        }
    }

    fn enter(&mut self, state: ProgressState) {
        self.state = state;
        self.held_back = false;
        self.pending_snapshot = 0;
        self.inflights.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: InflightLimits = InflightLimits { messages: 2, bytes: 0 };

    fn replicating(match_index: Index) -> Progress {
        let mut progress = Progress::new(match_index + 1, false);
        progress.acknowledge(match_index);
        progress.become_replicate();
        progress
    }

    #[test]
    fn a_probe_sends_one_message_until_it_is_answered() {
        let mut progress = Progress::new(5, false);
        progress.record_sent_entries(1, 10, &LIMITS);
        assert!(progress.is_paused());
        assert!(!progress.reject(3, 1), "a response to another probe");
        assert!(progress.reject(4, 1));
        assert_eq!(progress.next_index(), 2);
        assert!(!progress.is_paused());
    }

    #[test]
    fn a_full_window_pauses_and_an_acknowledgement_resumes() {
        let mut progress = replicating(4);
        progress.record_sent_entries(1, 10, &LIMITS);
        assert!(!progress.is_paused());
        progress.record_sent_entries(2, 10, &LIMITS);
        assert!(progress.is_paused() && progress.next_index() == 8);
        assert!(progress.acknowledge(5));
        progress.free_inflights(5);
        assert!(!progress.is_paused() && progress.may_carry_entries(&LIMITS));
        assert!(!progress.acknowledge(5), "nothing new");
    }

    #[test]
    fn next_stays_above_match_after_any_refusal() {
        let mut progress = replicating(7);
        assert!(!progress.reject(7, 0), "already matched");
        assert!(progress.reject(9, 0));
        assert_eq!(progress.next_index(), 8);
        progress.become_probe();
        assert!(progress.reject(7, 2));
        assert_eq!(progress.next_index(), 8);
    }

    #[test]
    fn probing_continues_after_an_installed_snapshot() {
        let mut progress = replicating(3);
        progress.become_snapshot(10);
        assert!(progress.is_paused());
        progress.become_probe();
        assert_eq!(progress.next_index(), 11);
        progress.become_snapshot(10);
        progress.snapshot_failed();
        assert_eq!(progress.next_index(), 4);
        progress.become_snapshot(10);
        (1..SNAPSHOT_ELECTION_TIMEOUTS_MAX).for_each(|_| progress.age_snapshot());
        assert!(progress.is_paused());
        progress.age_snapshot();
        assert!(!progress.is_paused() && progress.next_index() == 4);
    }
}
