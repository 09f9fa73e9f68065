//! The replication of entries from the leader to its followers: appends, snapshots, and the handling of their
//! responses.

use crate::config::CatchUpLimit;
use crate::defects::{self, Defect};
use crate::message::{Message, MessageKind};
use crate::progress::ProgressState;
use crate::raft::Raft;
use crate::storage::Storage;
use crate::types::{NodeId, Role, payloads_size};

impl<S: Storage> Raft<S> {
    /// Limits what learners that are catching up get until the next call; `None` for no limit. Returns the bytes that
    /// have counted against the previous limit.
    pub fn limit_catch_up(&mut self, limit: Option<CatchUpLimit>) -> u64 {
        self.catch_up = limit;
        std::mem::take(&mut self.catch_up_bytes)
    }

    /// The ids of all members except this node, in order.
    pub(crate) fn peers(&self) -> Vec<NodeId> {
        let mut ids = self.tracker.ids();
        ids.retain(|id| *id != self.config.id);
        ids
    }

    pub(crate) fn broadcast_append(&mut self) {
        for id in self.peers() {
            let even_empty = true;
            self.maybe_send_append(id, even_empty);
        }
    }

    /// Sends a heartbeat to every other member. It tells the member how far it may commit, and carries the context by
    /// which the responses confirm waiting reads.
    pub(crate) fn broadcast_heartbeat(&mut self) {
        let context = self.read_rounds.heartbeat_context();
        let committed = self.log.committed();
        for id in self.peers() {
            let Some(progress) = self.tracker.progress.get_mut(&id) else { continue };
            // Send at most the member's matching index: its later entries may be different ones.
            let mut commit = progress.match_index().min(committed);
            // Class 10 omits that bound, and sends the leader's commit index to every member.
            if defects::active(Defect::HeartbeatCommitUnbounded) {
                commit = committed;
            }
            progress.sent_commit(commit);
            let message = self.message(MessageKind::Heartbeat, id);
            self.send(Message { commit, context: context.clone(), ..message });
        }
    }

    /// Sends the next message to `to`, unless sending is paused. Without `even_empty`, sends only a message with
    /// entries or a snapshot. Returns whether a message was sent.
    pub(crate) fn maybe_send_append(&mut self, to: NodeId, even_empty: bool) -> bool {
        let Some(progress) = self.tracker.progress.get(&to) else { return false };
        if progress.is_paused() {
            return false;
        }
        let next_index = progress.next_index();
        let is_catching_up = progress.is_learner() && next_index <= self.log.committed();
        let limit = if is_catching_up { self.catch_up } else { None };
        if limit.is_some_and(|limit| limit.is_paused) {
            return false;
        }
        if next_index == 1 && limit.is_some_and(|limit| limit.by_snapshot) {
            return self.maybe_send_snapshot(to);
        }
        let room_bytes = limit.map_or(u64::MAX, |limit| limit.bytes_max.saturating_sub(self.catch_up_bytes));
        let may_carry_entries = progress.may_carry_entries(&self.inflight_limits) && room_bytes > 0;
        // An append names the term of the entry before it. If that entry is compacted, the member needs a snapshot.
        let Ok(log_term) = self.log.term(next_index - 1) else { return self.maybe_send_snapshot(to) };
        let mut entries = Vec::new();
        if may_carry_entries {
            match self.log.entries_from(next_index, self.config.message_bytes_max.min(room_bytes)) {
                Ok(stored) => entries = stored,
                Err(_) => return self.maybe_send_snapshot(to),
            }
        }
        if entries.is_empty() && !even_empty {
            return false;
        }
        let count = entries.len() as u64;
        let bytes = payloads_size(&entries);
        if limit.is_some() {
            self.catch_up_bytes += bytes;
        }
        let commit = self.log.committed();
        let message = self.message(MessageKind::Append, to);
        self.send(Message { index: next_index - 1, log_term, entries, commit, ..message });
        if let Some(progress) = self.tracker.progress.get_mut(&to) {
            progress.record_sent_entries(count, bytes, &self.inflight_limits);
            progress.sent_commit(commit);
        }
        true
    }

    /// Sends a snapshot to `to`, instead of its next entries. A member that is not heard from gets none, because the
    /// snapshot would be lost. Returns whether a snapshot was sent.
    fn maybe_send_snapshot(&mut self, to: NodeId) -> bool {
        let Some(progress) = self.tracker.progress.get(&to) else { return false };
        if !progress.is_recently_active() || self.log.fault().is_some() {
            return false;
        }
        let Ok(snapshot) = self.log.snapshot() else { return false };
        if snapshot.meta.index == 0 {
            return false;
        }
        if let Some(progress) = self.tracker.progress.get_mut(&to) {
            progress.become_snapshot(snapshot.meta.index);
        }
        let message = self.message(MessageKind::Snapshot, to);
        self.send(Message { snapshot: Some(Box::new(snapshot)), ..message });
        true
    }

    pub(crate) fn handle_append_response(&mut self, response: &Message) {
        let Some(progress) = self.tracker.progress.get_mut(&response.from) else { return };
        progress.set_recently_active(true);
        if response.reject {
            self.handle_rejection(response);
        } else {
            self.handle_acknowledgement(response);
        }
    }

    /// Handles a follower's refusal of an append: moves its next index back, and probes from there.
    fn handle_rejection(&mut self, response: &Message) {
        // The follower has sent the index and the term of its last entry that can match. Only entries of at most that
        // term can match, so go back to the last of them, one term at a time instead of one entry at a time.
        let hint = match response.log_term {
            0 => response.reject_hint,
            term => self.log.last_index_within_term(response.reject_hint, term).0,
        };
        let Some(progress) = self.tracker.progress.get_mut(&response.from) else { return };
        if progress.reject(response.index, hint) {
            if progress.state() == ProgressState::Replicate {
                progress.become_probe();
            }
            let even_empty = true;
            self.maybe_send_append(response.from, even_empty);
        }
    }

    /// Handles the acknowledgement of an append or a snapshot, also the leader's own: records the member's progress,
    /// commits what a quorum now has, and sends the member whatever may follow.
    fn handle_acknowledgement(&mut self, response: &Message) {
        let first_index = self.log.first_index();
        let Some(progress) = self.tracker.progress.get_mut(&response.from) else { return };
        let has_advanced = progress.acknowledge(response.index);
        // An acknowledgement of the known match index is no news, but it still ends a probe: the match is found.
        let ends_probe = progress.match_index() == response.index && progress.state() == ProgressState::Probe;
        if !has_advanced && !ends_probe {
            return;
        }
        match progress.state() {
            ProgressState::Probe => progress.become_replicate(),
            // The member has reached an entry that is still in the log, through the snapshot or otherwise.
            ProgressState::Snapshot if progress.match_index() + 1 >= first_index => {
                progress.become_probe();
                progress.become_replicate();
            }
            ProgressState::Snapshot => {}
            ProgressState::Replicate => progress.free_inflights(response.index),
        }
        let lacks_commit = progress.lacks_commit(self.log.committed());
        let me = self.config.id;
        if self.maybe_commit() {
            self.release_postponed_reads();
            self.broadcast_append();
        } else if response.from != me && lacks_commit {
            let even_empty = true;
            self.maybe_send_append(response.from, even_empty);
        }
        if response.from == me {
            return;
        }
        // The acknowledgement may allow several messages.
        let even_empty = false;
        while self.maybe_send_append(response.from, even_empty) {}
        let is_caught_up = self.tracker.progress.get(&response.from).map(|progress| progress.match_index())
            == Some(self.log.last_index());
        if response.from == self.lead_transferee && is_caught_up {
            self.send_timeout_now(response.from);
        }
    }

    /// Handles the response to a heartbeat. It shows that the member is reachable, so the leader resumes sending to a
    /// member that is behind. It may also confirm a round of reads.
    pub(crate) fn handle_heartbeat_response(&mut self, response: &Message) {
        let first_index = self.log.first_index();
        let last_index = self.log.last_index();
        let Some(progress) = self.tracker.progress.get_mut(&response.from) else { return };
        progress.set_recently_active(true);
        let is_probing = progress.state() == ProgressState::Probe;
        // After a partition, hundreds of responses may come at once. A probe for each would read the same entries that
        // often, so no probe is added while one is still queued.
        let is_probe = |queued: &Message| queued.to == response.from && !queued.entries.is_empty();
        let has_queued_probe = is_probing && self.messages.iter().rev().any(is_probe);
        // Otherwise sending must resume, because the response that the leader waits for may have been lost. Class 20
        // keeps waiting for the acknowledgements of a full window, and class 19 for the response to a snapshot.
        let is_stuck_in_window =
            progress.state() == ProgressState::Replicate && defects::active(Defect::WindowNeverFreed);
        let is_stuck_after_snapshot = is_probing
            && progress.match_index() + 1 < first_index
            && defects::active(Defect::StuckInProbeAfterSnapshot);
        // One empty append may be sent even if the window is full. Its response shows whether the messages in the
        // window were lost.
        if !has_queued_probe && !is_stuck_in_window && !is_stuck_after_snapshot {
            progress.resume();
        }
        if progress.match_index() < last_index || progress.state() == ProgressState::Probe {
            let even_empty = true;
            self.maybe_send_append(response.from, even_empty);
        }
        if self.read_rounds.record_response(response.from, &response.context) {
            self.answer_confirmed_reads();
        }
    }

    /// Reports that a message to `id` could not be delivered. The leader then waits for acknowledgements before it
    /// sends more.
    pub fn report_unreachable(&mut self, id: NodeId) {
        if self.role != Role::Leader {
            return;
        }
        if let Some(progress) =
            self.tracker.progress.get_mut(&id).filter(|progress| progress.state() == ProgressState::Replicate)
        {
            progress.become_probe();
        }
    }

    /// Reports the outcome of the snapshot that was sent to `id`. Sending resumes when the member answers, or when a
    /// heartbeat is due.
    pub fn report_snapshot(&mut self, id: NodeId, ok: bool) {
        if self.role != Role::Leader {
            return;
        }
        let Some(progress) = self.tracker.progress.get_mut(&id) else { return };
        if progress.state() != ProgressState::Snapshot {
            return;
        }
        if ok {
            progress.become_probe();
        } else {
            progress.snapshot_failed();
        }
        progress.hold_back();
    }
}
