//! Changes a group from its current members to the wanted ones. The group's leader asks for the next step repeatedly;
//! each step is one configuration change.
//!
//! New members join as learners, and vote once they have the log. Members that leave do so in the same step in which
//! their replacements are promoted, so the number of voters never drops in between. While a voter is down, no other one
//! leaves if the group would then survive fewer failures.

use std::{cmp::Reverse, collections::BTreeSet};

use telegraft_proto::internal::MachineRecord;
use telegraft_raft::{ConfChangeKind, ConfChangeSingle, ConfChangeV2, ConfState, Index, NodeId};

/// Number of entries by which a learner's log may be behind the leader's when the learner becomes a voter. The learner
/// gets that many within a heartbeat or two.
const LAG_MAX: Index = 1_000;

/// The members that a group should have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// Hosts that vote.
    pub voters: BTreeSet<NodeId>,
    /// Hosts that get the log but do not vote.
    pub learners: BTreeSet<NodeId>,
}

impl From<&MachineRecord> for Members {
    fn from(machine: &MachineRecord) -> Self {
        Self { voters: machine.voters.iter().copied().collect(), learners: machine.learners.iter().copied().collect() }
    }
}

/// The host that begins the first election of a new group. It depends on the group's number, so that leaders are
/// spread.
#[must_use]
pub fn first_leader(first_voters: &[NodeId], group: u64) -> Option<NodeId> {
    let position = usize::try_from(group).unwrap_or_default().checked_rem(first_voters.len())?;
    first_voters.get(position).copied()
}

/// What a group's leader does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipStep {
    /// It proposes this change.
    Change(ConfChangeV2),
    /// It is to lose its vote, and first transfers leadership to this host, so that no election is needed.
    Transfer(NodeId),
}

/// What a group's leader knows.
pub struct LeaderView<'a> {
    /// Its own id.
    pub id: NodeId,
    /// The group's members.
    pub members: &'a ConfState,
    /// Index of the last entry in its log.
    pub last_index: Index,
    /// The newest index that is known to be in another host's log; `None` if that host is not connected.
    pub match_index: &'a dyn Fn(NodeId) -> Option<Index>,
    /// The newest index that another voter's machine has applied; `None` if it does not run.
    pub applied: &'a dyn Fn(NodeId) -> Option<Index>,
}

impl LeaderView<'_> {
    /// The next step toward the `wanted` members. `None` if nothing is left to do, or if the group must wait for a
    /// host.
    #[must_use]
    pub fn next_step(&self, wanted: &Members) -> Option<MembershipStep> {
        let is_close = |has: Index| has > 0 && self.last_index.saturating_sub(has) <= LAG_MAX;
        let mut change = next_change(self.members, wanted, |id| (self.match_index)(id).is_some_and(is_close))?;
        let promotes = |one: &ConfChangeSingle| one.kind == ConfChangeKind::AddNode;
        if !self.keeps_fault_tolerance(&change) {
            // Promotions do no harm. Demotions and removals wait until more voters are up.
            change.changes.retain(promotes);
        } else if change.changes.iter().any(|one| one.node == self.id && !promotes(one)) {
            // This leader is to lose its vote. Its successor is the remaining voter that has applied the most.
            let staying = self.members.voters.iter().filter(|id| wanted.voters.contains(id));
            match staying.filter_map(|id| Some(((self.applied)(*id)?, (self.match_index)(*id)?, Reverse(*id)))).max() {
                Some((.., Reverse(to))) => return Some(MembershipStep::Transfer(to)),
                // None of the hosts that stay can lead yet.
                None => change.changes.retain(promotes),
            }
        }
        (!change.changes.is_empty()).then_some(MembershipStep::Change(change))
    }

    /// Whether all voters are up after a change, or else a majority is up and the group tolerates as many further
    /// failures as before.
    fn keeps_fault_tolerance(&self, change: &ConfChangeV2) -> bool {
        let before: BTreeSet<NodeId> = self.members.voters.iter().copied().collect();
        let mut after = before.clone();
        for ConfChangeSingle { kind, node } in &change.changes {
            if *kind == ConfChangeKind::AddNode {
                after.insert(*node)
            } else {
                after.remove(node)
            };
        }
        let is_up = |id: &&NodeId| **id == self.id || (self.match_index)(**id).is_some();
        // Number of further voters that may fail; `None` if too many have.
        let margin = |voters: &BTreeSet<NodeId>| voters.iter().filter(is_up).count().checked_sub(voters.len() / 2 + 1);
        after.iter().all(|id| is_up(&id)) || margin(&after) >= margin(&before).or(Some(0))
    }
}

/// The next configuration change of a group whose members are `now`. `has_log` says whether a learner has caught up
/// with the log. Returns `None` if nothing is left to do, or if a learner must catch up first.
fn next_change(now: &ConfState, wanted: &Members, has_log: impl Fn(NodeId) -> bool) -> Option<ConfChangeV2> {
    // The group leaves a joint configuration by itself.
    if !now.voters_outgoing.is_empty() || wanted.voters.is_empty() {
        return None;
    }
    let voters: BTreeSet<NodeId> = now.voters.iter().copied().collect();
    let learners: BTreeSet<NodeId> = now.learners.iter().copied().collect();
    let change = |kind| move |id: &NodeId| ConfChangeSingle { kind, node: *id };
    let all = wanted.voters.union(&wanted.learners);
    let new = all.filter(|id| !voters.contains(id) && !learners.contains(id));
    let mut changes: Vec<_> = new.map(change(ConfChangeKind::AddLearnerNode)).collect();
    // New hosts join as learners in a step of their own. Only later steps promote and remove.
    if changes.is_empty() {
        let missing = || wanted.voters.difference(&voters);
        changes.extend(missing().filter(|id| has_log(**id)).map(change(ConfChangeKind::AddNode)));
        // Voters leave only in the step that promotes the last missing voter.
        if changes.len() == missing().count() {
            let leaving = voters.difference(&wanted.voters);
            changes.extend(leaving.map(|id| {
                let stays = wanted.learners.contains(id);
                change(if stays { ConfChangeKind::AddLearnerNode } else { ConfChangeKind::RemoveNode })(id)
            }));
        }
        let gone = learners.iter().filter(|id| !wanted.learners.contains(id) && !wanted.voters.contains(id));
        changes.extend(gone.map(change(ConfChangeKind::RemoveNode)));
    }
    (!changes.is_empty()).then(|| ConfChangeV2 { changes, ..ConfChangeV2::default() })
}

#[cfg(test)]
mod tests {
    use proptest::{collection::btree_set, prelude::*};

    use super::*;

    fn members(voters: &[NodeId], learners: &[NodeId]) -> Members {
        Members { voters: voters.iter().copied().collect(), learners: learners.iter().copied().collect() }
    }

    fn conf(voters: &[NodeId], learners: &[NodeId]) -> ConfState {
        ConfState { voters: voters.to_vec(), learners: learners.to_vec(), ..ConfState::default() }
    }

    /// The configuration after a change.
    fn after(now: &ConfState, change: &ConfChangeV2) -> ConfState {
        let mut next = members(&now.voters, &now.learners);
        for ConfChangeSingle { kind, node } in &change.changes {
            next.voters.remove(node);
            next.learners.remove(node);
            match kind {
                ConfChangeKind::AddNode => next.voters.insert(*node),
                ConfChangeKind::AddLearnerNode => next.learners.insert(*node),
                ConfChangeKind::RemoveNode | ConfChangeKind::UpdateNode => true,
            };
        }
        conf(&next.voters.into_iter().collect::<Vec<_>>(), &next.learners.into_iter().collect::<Vec<_>>())
    }

    #[test]
    fn a_host_is_replaced_in_two_steps_with_three_voters_throughout() {
        let now = conf(&[1, 2, 3], &[]);
        let wanted = members(&[1, 3, 4], &[]);
        let learning = after(&now, &next_change(&now, &wanted, |_| false).unwrap());
        assert_eq!(learning, conf(&[1, 2, 3], &[4]));
        assert_eq!(next_change(&learning, &wanted, |_| false), None);
        let done = after(&learning, &next_change(&learning, &wanted, |_| true).unwrap());
        assert_eq!(done, conf(&[1, 3, 4], &[]));
        assert_eq!(next_change(&done, &wanted, |_| true), None);
    }

    #[test]
    fn a_host_that_nobody_replaces_leaves_at_once() {
        let now = conf(&[1, 2, 3], &[]);
        assert_eq!(after(&now, &next_change(&now, &members(&[1, 3], &[]), |_| true).unwrap()), conf(&[1, 3], &[]));
    }

    #[test]
    fn a_voter_stays_while_the_others_have_no_majority_that_is_up() {
        let now = conf(&[1, 2, 3], &[]);
        let wanted = members(&[1, 3], &[2]);
        let step = |id, down| {
            let match_index = |other| (other != down).then_some(7);
            LeaderView { id, members: &now, last_index: 7, match_index: &match_index, applied: &|_| Some(7) }
                .next_step(&wanted)
        };
        assert_eq!((step(1, 3), step(2, 3)), (None, None));
        assert!(
            matches!(step(1, 2), Some(MembershipStep::Change(change)) if after(&now, &change) == conf(&[1, 3], &[2]))
        );
        assert_eq!(step(2, 0), Some(MembershipStep::Transfer(1)));
    }

    #[test]
    fn no_voter_that_is_up_leaves_if_that_takes_the_margin_while_another_is_down() {
        let now = conf(&[1, 2, 3, 4, 5], &[]);
        let match_index = |id| (id != 4).then_some(7);
        let leader =
            LeaderView { id: 1, members: &now, last_index: 7, match_index: &match_index, applied: &|_| Some(7) };
        assert_eq!(leader.next_step(&members(&[1, 2, 4], &[3, 5])), None);
        assert!(leader.next_step(&members(&[1, 2, 3], &[4, 5])).is_some());
    }

    #[test]
    fn a_leader_that_leaves_prefers_the_machine_that_is_furthest_and_promotes_first_if_nobody_can_lead() {
        let now = conf(&[1, 2, 3], &[4]);
        let wanted = members(&[1, 2, 4], &[]);
        let step = |one, two| {
            let applied = |id| if id == 1 { one } else { two };
            LeaderView { id: 3, members: &now, last_index: 7, match_index: &|_| Some(7), applied: &applied }
                .next_step(&wanted)
        };
        assert_eq!(step(Some(5), Some(7)), Some(MembershipStep::Transfer(2)));
        assert_eq!(step(None, Some(5)), Some(MembershipStep::Transfer(2)));
        assert!(
            matches!(step(None, None), Some(MembershipStep::Change(change)) if after(&now, &change).voters == [1, 2, 3, 4])
        );
    }

    #[test]
    fn a_joint_configuration_is_waited_for() {
        let joint = ConfState { voters_outgoing: vec![1], ..conf(&[1, 2], &[]) };
        assert_eq!(next_change(&joint, &members(&[3], &[]), |_| true), None);
    }

    proptest! {
        #[test]
        fn every_group_gets_to_its_members_and_never_has_fewer_voters_than_both(
            now in btree_set(1..8_u64, 1..5), wanted in btree_set(1..8_u64, 1..5), rest in btree_set(1..8_u64, 0..5),
        ) {
            let least = now.len().min(wanted.len());
            let mut now = conf(&now.into_iter().collect::<Vec<_>>(), &[]);
            let wanted = Members { learners: rest.difference(&wanted).copied().collect(), voters: wanted };
            let mut steps = 0;
            while let Some(change) = next_change(&now, &wanted, |_| true) {
                now = after(&now, &change);
                prop_assert!(now.voters.len() >= least);
                steps += 1;
                prop_assert!(steps <= 2);
            }
            prop_assert_eq!(members(&now.voters, &now.learners), wanted);
        }
    }
}
