//! Chooses the next leader. The current leader does so from what it knows about the other voters.

use std::cmp::Reverse;

use telegraft_raft::{Configuration, Index, NodeId, Raft, Role, Storage};
use telegraft_server_member::{
    host::{condition, state::HostState},
    peers::liveness::Verdict,
};

/// Why leadership cannot be transferred as requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferError {
    /// This host does not lead.
    NotLeader,
    /// The group has no member with this id.
    Unknown(NodeId),
    /// The host is a learner, which has no vote.
    Learner(NodeId),
    /// The host is suspect or down.
    Silent(NodeId),
    /// All other voters are suspect or down.
    Alone,
}

/// The leader's knowledge of another voter.
struct Voter {
    id: NodeId,
    match_index: Index,
    verdict: Verdict,
    /// Whether the voter has this host's engine. One with another engine may be unable to serve the machine.
    same_engine: bool,
    /// Whether its host should lead.
    is_fit: bool,
}

/// Chooses the next leader: `to`, or else the best reachable voter, by the order in `choose_among`.
/// Must run on the current leader.
pub fn choose<S: Storage>(host: &HostState, raft: &Raft<S>, to: Option<NodeId>) -> Result<NodeId, TransferError> {
    if raft.role() != Role::Leader {
        return Err(TransferError::NotLeader);
    }
    let status = raft.status();
    let voters = status.progress.iter().filter(|(id, progress)| **id != raft.id() && !progress.is_learner);
    let voters: Vec<Voter> = voters
        .map(|(id, progress)| {
            let same_engine = host.peer(*id).is_some_and(|peer| peer.has_same_engine());
            let is_fit = host.peer(*id).is_some_and(|peer| condition::is_fit_to_lead(host, &peer));
            Voter { id: *id, match_index: progress.match_index, verdict: host.verdict(*id), same_engine, is_fit }
        })
        .collect();
    choose_among(raft.id(), raft.configuration(), &voters, to)
}

/// Chooses the host to which the leader `me` hands over. A requested host `to` must be a voter, and be reachable or
/// `me` itself. Without a request, the best of the reachable `voters` is chosen.
fn choose_among(
    me: NodeId,
    configuration: &Configuration,
    voters: &[Voter],
    to: Option<NodeId>,
) -> Result<NodeId, TransferError> {
    let reachable = voters.iter().filter(|voter| voter.verdict < Verdict::Suspect);
    match to {
        Some(to) if !configuration.members().contains(&to) => Err(TransferError::Unknown(to)),
        Some(to) if !configuration.is_voter(to) => Err(TransferError::Learner(to)),
        Some(to) if to == me || reachable.clone().any(|voter| voter.id == to) => Ok(to),
        Some(to) => Err(TransferError::Silent(to)),
        None => {
            // The order of preference: this host's engine, a host that should lead, the most complete log, the best
            // verdict, the lowest id.
            let best = reachable.min_by_key(|voter| {
                (!voter.same_engine, !voter.is_fit, Reverse(voter.match_index), voter.verdict, voter.id)
            });
            best.map(|voter| voter.id).ok_or(TransferError::Alone)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    fn voter(id: NodeId, match_index: Index, verdict: Verdict) -> Voter {
        Voter { id, match_index, verdict, same_engine: true, is_fit: true }
    }

    fn chosen(voters: &[Voter], to: Option<NodeId>) -> Result<NodeId, TransferError> {
        let mut configuration = Configuration { voters: [1].into(), learners: [9].into(), ..Configuration::default() };
        configuration.voters.extend(voters.iter().map(|voter| voter.id));
        choose_among(1, &configuration, voters, to)
    }

    #[test]
    fn without_a_name_the_most_complete_log_that_is_heard_from_is_chosen() {
        assert_eq!(chosen(&[voter(2, 5, Up), voter(3, 7, Up)], None), Ok(3));
        assert_eq!(chosen(&[voter(2, 7, Up), voter(3, 7, Up)], None), Ok(2));
        assert_eq!(chosen(&[voter(2, 5, Up), voter(3, 7, Suspect)], None), Ok(2));
        assert_eq!(chosen(&[voter(2, 5, Up), voter(3, 7, Late)], None), Ok(3));
        assert_eq!(chosen(&[voter(2, 7, Late), voter(3, 7, Up)], None), Ok(3));
        assert_eq!(chosen(&[voter(2, 5, Late), voter(3, 7, Down)], None), Ok(2));
        let upgraded = Voter { same_engine: false, ..voter(2, 9, Up) };
        assert_eq!(chosen(&[upgraded, voter(3, 7, Up)], None), Ok(3));
        assert_eq!(chosen(&[voter(2, 5, Suspect)], None), Err(TransferError::Alone));
        assert_eq!(chosen(&[], None), Err(TransferError::Alone));
    }

    #[test]
    fn a_named_host_must_be_a_voter_that_is_heard_from() {
        let voters = [voter(2, 5, Up), voter(3, 7, Suspect)];
        assert_eq!(chosen(&voters, Some(2)), Ok(2));
        assert_eq!(chosen(&voters, Some(1)), Ok(1), "the leader itself");
        assert_eq!(chosen(&voters, Some(3)), Err(TransferError::Silent(3)));
        assert_eq!(chosen(&voters, Some(9)), Err(TransferError::Learner(9)));
        assert_eq!(chosen(&voters, Some(4)), Err(TransferError::Unknown(4)));
    }
}
