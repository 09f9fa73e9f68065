//! Invariants: rules that must hold for a node at any time, and between two points in time.
//!
//! A simulator calls [`check`] after every step, and [`check_across`] with the states before and after; each returns
//! the rule that is violated, as text.

use crate::progress::ProgressState;
use crate::raft::Raft;
use crate::storage::Storage;
use crate::types::{Index, NodeId, Role, Term};

/// A violated rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("node {node}: {rule} ({detail})")]
pub struct Violation {
    /// The node that violates the rule.
    pub node: NodeId,
    /// The rule.
    pub rule: &'static str,
    /// The values that violate the rule.
    pub detail: String,
}

/// The state that [`check_across`] compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// The node's term.
    pub term: Term,
    /// The node's vote in this term.
    pub vote: NodeId,
    /// The commit index.
    pub commit: Index,
    /// The applied index.
    pub applied: Index,
    /// The leader, or 0.
    pub leader: NodeId,
    /// The role.
    pub role: Role,
    /// The last index.
    pub last_index: Index,
}

/// Takes the state of a node that [`check_across`] compares.
pub fn observe<S: Storage>(raft: &Raft<S>) -> Observation {
    Observation {
        term: raft.term(),
        vote: raft.vote(),
        commit: raft.commit_index(),
        applied: raft.applied_index(),
        leader: raft.leader(),
        role: raft.role(),
        last_index: raft.last_index(),
    }
}

fn ensure(holds: bool, node: NodeId, rule: &'static str, detail: impl FnOnce() -> String) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation { node, rule, detail: detail() }) }
}

/// Checks the rules that must hold at any time.
///
/// # Errors
/// The first rule that is violated.
pub fn check<S: Storage>(raft: &Raft<S>) -> Result<(), Violation> {
    let now = observe(raft);
    let id = raft.id();
    let detail = || format!("{now:?}");
    ensure(now.applied <= now.commit, id, "applied entries are committed", detail)?;
    ensure(now.commit <= now.last_index, id, "committed entries are in the log", detail)?;
    ensure(now.role != Role::Leader || now.leader == id, id, "a leader knows that it leads", detail)?;
    ensure(now.leader != id || now.role == Role::Leader, id, "only a leader considers itself the leader", detail)?;
    let campaigns = matches!(now.role, Role::Candidate | Role::PreCandidate);
    ensure(!campaigns || now.leader == 0, id, "a campaigning node knows no leader", detail)?;
    ensure(now.role != Role::Candidate || now.vote == id, id, "a candidate votes for itself", detail)?;
    check_configuration(raft)?;
    if now.role == Role::Leader {
        check_progress(raft, &now)?;
    }
    Ok(())
}

/// Checks that a node's configuration is well formed, and that the node tracks the progress of exactly its members.
fn check_configuration<S: Storage>(raft: &Raft<S>) -> Result<(), Violation> {
    let id = raft.id();
    let configuration = raft.configuration();
    let detail = || format!("{configuration:?}");
    let no_learner_votes = configuration.learners.iter().all(|learner| !configuration.is_voter(*learner));
    ensure(no_learner_votes, id, "no learner votes", detail)?;
    let next_are_outgoing = configuration.learners_next.iter().all(|next| configuration.voters_outgoing.contains(next));
    ensure(next_are_outgoing, id, "a voter that becomes a learner on leaving is an outgoing voter", detail)?;
    ensure(
        configuration.is_joint() || !configuration.auto_leave,
        id,
        "only a joint configuration is left automatically",
        detail,
    )?;
    let tracked: Vec<NodeId> = raft.tracker.ids();
    let members: Vec<NodeId> = configuration.members().into_iter().collect();
    ensure(tracked == members, id, "there is progress for exactly the members", || format!("{tracked:?} {members:?}"))
}

/// Checks that what a node records about each member's log agrees with that member's state and with the node's own log.
fn check_progress<S: Storage>(raft: &Raft<S>, now: &Observation) -> Result<(), Violation> {
    for (peer, progress) in &raft.tracker.progress {
        let detail = || format!("{peer}: {progress:?}, {now:?}");
        ensure(progress.match_index() < progress.next_index(), raft.id(), "next is above match", detail)?;
        ensure(progress.match_index() <= now.last_index, raft.id(), "no member matches beyond the log", detail)?;
        let awaits_snapshot = progress.state() == ProgressState::Snapshot;
        ensure(
            awaits_snapshot == (progress.pending_snapshot() != 0),
            raft.id(),
            "a member that waits for a snapshot has one pending",
            detail,
        )?;
        let has_valid_window = progress.state() == ProgressState::Replicate || progress.inflights().count() == 0;
        ensure(has_valid_window, raft.id(), "only a replicating member has messages in flight", detail)?;
    }
    Ok(())
}

/// Checks the rules that must hold between two points in time without a crash.
///
/// # Errors
/// The first rule that is violated.
pub fn check_across(node: NodeId, before: &Observation, after: &Observation) -> Result<(), Violation> {
    let detail = || format!("{before:?} -> {after:?}");
    ensure(after.term >= before.term, node, "the term never decreases", detail)?;
    ensure(after.commit >= before.commit, node, "the commit index never decreases", detail)?;
    ensure(after.applied >= before.applied, node, "the applied index never decreases", detail)?;
    if after.term == before.term {
        let keeps_vote = before.vote == 0 || after.vote == before.vote;
        ensure(keeps_vote, node, "a vote is never changed within a term", detail)?;
        let keeps_leader = before.leader == 0 || after.leader == 0 || after.leader == before.leader;
        ensure(keeps_leader, node, "a term has one leader", detail)?;
        let only_appends =
            before.role != Role::Leader || after.role != Role::Leader || after.last_index >= before.last_index;
        ensure(only_appends, node, "a leader only appends", detail)?;
    }
    Ok(())
}
