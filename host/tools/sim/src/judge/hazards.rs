//! Checks for states in which nothing is lost yet, but one more election or cut would suffice. No correct group reaches
//! them. The loss itself needs several faults at exact moments, and would take far more seeds to find.

use std::collections::BTreeMap;

use prost::Message as _;
use telegraft_proto::internal::{Command, command::Body};
use telegraft_raft::{Entry, EntryKind, Index, Message, MessageKind, NodeId, Role, Storage as _, Term};

use super::{Judge, Violation, membership::Members, violation};
use crate::{disk::LogDisk, process::Process};

impl Judge {
    /// Checks the newest committed entry: no node that lacks it may be able to win an election (Raft §5.4.2, figure 8).
    ///
    /// # Errors
    /// Violation of **C**, if a quorum would vote for such a node.
    pub fn check_commit_cannot_be_lost(&mut self, disks: &BTreeMap<NodeId, LogDisk>) -> Result<(), Violation> {
        let Some(Entry { index, term, .. }) = self.committed.last().map(|committed| &committed.entry) else {
            return Ok(());
        };
        self.checks += 1;
        // The term and the index of a log's last entry, by which voters compare logs.
        let log_end = |disk: &LogDisk| (disk.term(disk.last_index()).unwrap_or(0), disk.last_index());
        // The nodes that have the entry refuse a log that ends in its term or an earlier one.
        for (id, rival) in disks.iter().filter(|(_, disk)| log_end(disk).0 > *term && !disk.holds(*index, *term)) {
            if self
                .newest_members()
                .is_quorum(|voter| disks.get(&voter).is_some_and(|disk| log_end(disk) <= log_end(rival)))
            {
                let newer = log_end(rival).0;
                let what = format!(
                    "entry {index} of term {term} is committed, but node {id} lacks it, and can win an election with its \
                     entries of term {newer}"
                );
                return violation('C', what);
            }
        }
        Ok(())
    }

    /// Checks the configuration that a node uses after a turn in which it has passed `written` to its log. Each of its
    /// quorums must overlap with each quorum of the configuration that others may use: for a candidate, the newest one
    /// that it knows to be committed; for a leader, the one that it has just proposed (thesis §4.1).
    ///
    /// # Errors
    /// Violation of **Q**, if two quorums have no node in common.
    pub fn check_quorums_overlap<'a>(
        &mut self,
        process: &Process,
        mut written: impl Iterator<Item = &'a Entry>,
    ) -> Result<(), Violation> {
        let Some(running) = &process.running else { return Ok(()) };
        let raft = running.node.raft();
        let members_at = |index: Index| self.members.iter().rev().find(|members| members.index <= index);
        let is_own_change = |entry: &Entry| entry.kind != EntryKind::Normal && entry.term == raft.term();
        // The entries beyond the commit index whose changes count too. Only a leader that has just proposed a change,
        // and a node that campaigns, are checked at all.
        let uncommitted = match raft.role() {
            Role::Leader if written.any(is_own_change) => raft.commit_index() + 1..raft.last_index() + 1,
            Role::Leader | Role::Follower => return Ok(()),
            Role::PreCandidate | Role::Candidate => 0..0,
        };
        let (Some(used), Some(committed)) = (members_at(running.node.conf_index()), members_at(raft.commit_index()))
        else {
            return Ok(());
        };
        let entries = uncommitted.filter_map(|index| self.entries.get(&(index, raft.term_at(index).ok()?)));
        let changes = entries.filter(|entry| entry.kind != EntryKind::Normal);
        let newest = changes.fold(committed.clone(), |members, entry| members.after(entry).unwrap_or(members));
        let disjoint_quorum = if used.index == newest.index { None } else { used.quorum_disjoint_from(&newest) };
        if let Some(quorum) = disjoint_quorum {
            let id = process.id;
            let role = raft.role();
            let voters = |members: &Members| format!("{:?} of entry {}", members.voters, members.index);
            let used = voters(used);
            let newest = voters(&newest);
            let what = format!(
                "node {id} is {role:?} with the voters {used}, and its log has the voters {newest}: these have a quorum \
                 without any node of its quorum {quorum:?}"
            );
            return violation('Q', what);
        }
        self.checks += 1;
        Ok(())
    }

    /// Checks that a voter does not refuse the candidate for which it has voted in this term: the first response may
    /// have been lost (Raft, figure 2). It may refuse once a leader of this term has made its log longer than the
    /// request says.
    pub(super) fn check_vote_is_repeated(&mut self, message: &Message) -> Result<(), Violation> {
        let voter: NodeId = message.from;
        let candidate: NodeId = message.to;
        let term: Term = message.term;
        match message.kind {
            MessageKind::Append | MessageKind::Snapshot => drop(self.replicating_terms.insert(term)),
            MessageKind::VoteResponse if message.reject && !self.replicating_terms.contains(&term) => {
                self.checks += 1;
                if self.votes.get(&(voter, term)) == Some(&candidate) {
                    return violation(
                        'E',
                        format!("node {voter} voted for {candidate} in term {term}, and then refused it"),
                    );
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Records the engine with which a node has applied an entry.
    ///
    /// # Errors
    /// Violation of **S**, if another engine has computed the same write: their results could differ.
    pub fn check_engine(&mut self, id: NodeId, index: Index, engine: &str) -> Result<(), Violation> {
        self.checks += 1;
        let (first_node, first_engine) = self.engines.entry(index).or_insert_with(|| (id, engine.to_owned())).clone();
        if first_engine == engine {
            return Ok(());
        }
        let command_at = |index| {
            let entry = &self.committed_at(index).filter(|committed| committed.entry.kind == EntryKind::Normal)?.entry;
            Command::decode(entry.data.clone()).ok()
        };
        let Some(write) = command_at(index) else { return Ok(()) };
        // Any engine may answer a retry from its session.
        let is_same_request =
            |earlier: Command| (&earlier.client_id, earlier.request_id) == (&write.client_id, write.request_id);
        let is_retry = !write.client_id.is_empty() && (1..index).filter_map(command_at).any(is_same_request);
        let runs_module =
            matches!(write.body, Some(Body::Call(_) | Body::FireAlarm(_) | Body::Activate(_) | Body::Rollback(_)));
        if is_retry || !runs_module {
            return Ok(());
        }
        violation(
            'S',
            format!(
                "node {first_node} has computed entry {index} with [{first_engine}], and node {id} with [{engine}]"
            ),
        )
    }
}
