//! Followers: accept the leader's entries, snapshots and heartbeats, and start an election when these stop.

use crate::confchange;
use crate::defects::{self, Defect};
use crate::message::{Message, MessageKind};
use crate::raft::Raft;
use crate::storage::Storage;
use crate::timeouts::ElectionBackoff;
use crate::types::{Entry, Index, NodeId, ReadState, Role, Snapshot, Term};

impl<S: Storage> Raft<S> {
    /// Makes this node a follower of `leader` in `term`, and resets its timers. `leader` is 0 if no leader is known.
    /// The node's vote is forgotten only if the term changes.
    pub(crate) fn become_follower(&mut self, term: Term, leader: NodeId) {
        self.reset(term);
        self.leader = leader;
        self.role = Role::Follower;
    }

    /// Handles a message of the current term as a follower.
    pub(crate) fn step_follower(&mut self, message: Message) {
        match message.kind {
            MessageKind::Append | MessageKind::Heartbeat | MessageKind::Snapshot => {
                self.election_elapsed = 0;
                self.leader = message.from;
                self.handle_leader_message(message);
            }
            // The leader has chosen this node as its successor: skip the pre-vote, and ignore leases (thesis §3.10).
            MessageKind::TimeoutNow => self.campaign_for_transfer(),
            MessageKind::ReadIndexResponse => {
                // A read index says nothing about this node's log, whose entries up to it may differ from the leader's.
                // So it must not advance the commit index. Class 8 commits up to the read index.
                if defects::active(Defect::ReadCommitsUnmatched) {
                    self.log.commit_to(message.index);
                }
                self.read_states.push(ReadState { index: message.index, context: message.context });
            }
            _ => {}
        }
    }

    /// Handles a message from the leader of this term, which this node follows.
    pub(crate) fn handle_leader_message(&mut self, message: Message) {
        self.backoff = ElectionBackoff::default();
        match message.kind {
            MessageKind::Append => self.handle_append(&message),
            MessageKind::Heartbeat => {
                self.log.commit_to(message.commit);
                let response = self.message(MessageKind::HeartbeatResponse, message.from);
                self.send(Message { context: message.context, ..response });
            }
            MessageKind::Snapshot => {
                if let Some(snapshot) = message.snapshot {
                    self.handle_snapshot(message.from, *snapshot);
                }
            }
            _ => {}
        }
    }

    /// Appends the leader's entries if this log has the entry that precedes them, and refuses them otherwise.
    fn handle_append(&mut self, append: &Message) {
        let response = self.message(MessageKind::AppendResponse, append.from);
        let committed = self.log.committed();
        if append.index < committed {
            // Everything up to the commit index matches, so the leader can continue from there.
            self.send(Message { index: committed, ..response });
            return;
        }
        if self.log.matches(append.index, append.log_term) {
            let last_new_index = append.index + append.entries.len() as Index;
            self.append_missing(&append.entries);
            self.log.commit_to(append.commit.min(last_new_index));
            self.send(Message { index: last_new_index, ..response });
            return;
        }
        // After a mismatch, this log's uncommitted entries may differ from the leader's, so they must not be committed.
        // Class 38 adopts the leader's commit index all the same.
        if defects::active(Defect::RejectionAdvancesCommit) {
            self.log.commit_to(append.commit);
        }
        // Help the leader skip entries that cannot match: nothing can match after the last entry here whose term is at
        // most that of the leader's entry (Raft §5.3, the optimization at its end).
        let hint = append.index.min(self.log.last_index());
        let (reject_hint, log_term) = self.log.last_index_within_term(hint, append.log_term);
        self.send(Message { index: append.index, reject: true, reject_hint, log_term, ..response });
    }

    /// Appends the entries from the first one that differs. Matching entries stay: an old message must not truncate
    /// newer entries.
    fn append_missing(&mut self, entries: &[Entry]) {
        if let Some(from) = self.log.first_difference(entries) {
            let skip = entries.iter().take_while(|entry| entry.index < from).count();
            self.log.append(&entries[skip..]);
        }
    }

    fn handle_snapshot(&mut self, from: NodeId, snapshot: Snapshot) {
        let index = if self.restore_snapshot(snapshot) { self.log.last_index() } else { self.log.committed() };
        let answer = self.message(MessageKind::AppendResponse, from);
        self.send(Message { index, ..answer });
    }

    /// Replaces the log and the configuration by those of the snapshot. Returns false if the log already has everything
    /// in the snapshot.
    fn restore_snapshot(&mut self, snapshot: Snapshot) -> bool {
        let meta = &snapshot.meta;
        if meta.index <= self.log.committed() || self.role != Role::Follower {
            return false;
        }
        // The snapshot may be older than this node's membership, so its configuration may not contain the node. That is
        // a valid starting point: until it has applied its own addition, the node is not a voter and does not campaign.
        if self.log.matches(meta.index, meta.term) {
            self.log.commit_to(meta.index);
            return false;
        }
        // A node's term never decreases, and a snapshot's term may be an old one. Class 26 adopts the snapshot's term.
        if defects::active(Defect::TermResetByRestore) {
            self.term = meta.term;
            self.vote = 0;
        }
        let (configuration, progress) = confchange::restore(&meta.conf_state, meta.index);
        self.log.restore(snapshot);
        self.tracker.progress = progress;
        self.switch_to_configuration(configuration);
        true
    }

    /// Forgets the current leader without waiting for the timeout, so that this node may vote for another one. If it
    /// hears from the leader again, it follows it as before.
    pub fn forget_leader(&mut self) {
        // With lease-based reads, no node may vote before the lease ends.
        if self.role == Role::Follower && !self.reads_by_lease() {
            self.leader = 0;
        }
    }
}
