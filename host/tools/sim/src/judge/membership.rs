//! The configurations that result from the committed log, computed by the checkers' own rules (Raft §6, thesis §4),
//! because the core's computation is what is being tested. A quorum is a majority of the voters, and, while the
//! configuration is joint, of the outgoing ones too.

use std::collections::BTreeSet;

use telegraft_raft::{ConfChangeKind, ConfChangeTransition, ConfChangeV2, Entry, Index, NodeId};

/// The members of the group as of some index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// The configuration is in effect once the entry at this index is applied.
    pub index: Index,
    /// The voters; in a joint configuration, the incoming ones.
    pub voters: BTreeSet<NodeId>,
    /// The outgoing voters of a joint configuration, otherwise empty.
    pub outgoing: BTreeSet<NodeId>,
    /// Members without a vote.
    pub learners: BTreeSet<NodeId>,
    /// The outgoing voters that become learners when the joint configuration is left.
    pub demoted: BTreeSet<NodeId>,
}

impl Members {
    /// The first configuration of a group.
    pub fn first(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Members { voters: voters.into_iter().collect(), ..Members::default() }
    }

    /// Whether the configuration is joint.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// All voters and learners.
    pub fn all(&self) -> BTreeSet<NodeId> {
        self.voters.iter().chain(&self.outgoing).chain(&self.learners).copied().collect()
    }

    /// Whether the nodes for which `has` is true form a quorum.
    pub fn is_quorum(&self, has: impl Fn(NodeId) -> bool) -> bool {
        let majority =
            |half: &BTreeSet<NodeId>| half.is_empty() || half.iter().filter(|id| has(**id)).count() * 2 > half.len();
        majority(&self.voters) && majority(&self.outgoing)
    }

    /// A quorum of this configuration that has no node in common with some quorum of `other`. `None` if all quorums
    /// overlap.
    pub fn quorum_disjoint_from(&self, other: &Members) -> Option<BTreeSet<NodeId>> {
        let voters: Vec<NodeId> = self.voters.union(&self.outgoing).copied().collect();
        // Tries all subsets of the voters: each bit of a number selects one voter.
        let subset = |bits: u32| (0..voters.len()).filter(|at| bits >> at & 1 == 1).map(|at| voters[at]).collect();
        let is_apart =
            |ids: &BTreeSet<NodeId>| self.is_quorum(|id| ids.contains(&id)) && other.is_quorum(|id| !ids.contains(&id));
        (0..1 << voters.len()).map(subset).find(is_apart)
    }

    /// The configuration after `entry`. `None` if the entry does not change it.
    pub fn after(&self, entry: &Entry) -> Option<Self> {
        let change = ConfChangeV2::decode(entry).ok()?;
        let mut next = Members { index: entry.index, ..self.clone() };
        // The zero change leaves a joint configuration, and no other change is possible in one.
        if change.changes.is_empty() && change.transition == ConfChangeTransition::Auto {
            if !self.is_joint() {
                return None;
            }
            next.outgoing.clear();
            next.learners.append(&mut next.demoted);
            return Some(next);
        }
        if self.is_joint() {
            return None;
        }
        let joint = change.transition != ConfChangeTransition::Auto || change.changes.len() > 1;
        if joint {
            next.outgoing = next.voters.clone();
        }
        for single in &change.changes {
            let id = single.node;
            match single.kind {
                ConfChangeKind::AddNode => {
                    next.voters.insert(id);
                    next.learners.remove(&id);
                    next.demoted.remove(&id);
                }
                ConfChangeKind::AddLearnerNode => {
                    next.voters.remove(&id);
                    if next.outgoing.contains(&id) {
                        next.demoted.insert(id);
                    } else {
                        next.learners.insert(id);
                    }
                }
                ConfChangeKind::RemoveNode => {
                    next.voters.remove(&id);
                    next.learners.remove(&id);
                    next.demoted.remove(&id);
                }
                ConfChangeKind::UpdateNode => {}
            }
        }
        (!next.voters.is_empty()).then_some(next)
    }
}

#[cfg(test)]
mod tests {
    use telegraft_raft::{ConfChangeSingle, EntryKind};

    use super::*;

    fn entry(index: Index, transition: ConfChangeTransition, changes: &[(ConfChangeKind, NodeId)]) -> Entry {
        let changes = changes.iter().map(|(kind, node)| ConfChangeSingle { kind: *kind, node: *node }).collect();
        let change = ConfChangeV2 { transition, changes, ..ConfChangeV2::default() };
        Entry { term: 1, index, kind: EntryKind::ConfChangeV2, data: change.encode() }
    }

    #[test]
    fn a_joint_configuration_needs_both_majorities() {
        use ConfChangeKind::{AddNode, RemoveNode};
        let first = Members::first([1, 2, 3]);
        assert!(first.is_quorum(|id| id < 3) && !first.is_quorum(|id| id == 3));
        let replace = entry(5, ConfChangeTransition::Auto, &[(AddNode, 4), (RemoveNode, 1)]);
        let joint = first.after(&replace).unwrap();
        assert!(joint.is_joint() && joint.index == 5);
        assert!(joint.is_quorum(|id| id == 2 || id == 3));
        assert!(!joint.is_quorum(|id| id == 4 || id == 3), "no majority of the outgoing");
        let left = joint.after(&entry(6, ConfChangeTransition::Auto, &[])).unwrap();
        assert_eq!(left.voters, BTreeSet::from([2, 3, 4]));
        assert_eq!((first.quorum_disjoint_from(&joint), joint.quorum_disjoint_from(&left)), (None, None));
        assert_eq!(first.quorum_disjoint_from(&left), Some(BTreeSet::from([1, 2])));
        assert_eq!(left.after(&entry(7, ConfChangeTransition::Auto, &[])), None);
    }

    #[test]
    fn a_demoted_voter_becomes_a_learner_when_the_joint_configuration_is_left() {
        let demote = entry(5, ConfChangeTransition::Explicit, &[(ConfChangeKind::AddLearnerNode, 3)]);
        let joint = Members::first([1, 2, 3]).after(&demote).unwrap();
        assert!(joint.learners.is_empty() && joint.outgoing.contains(&3) && !joint.voters.contains(&3));
        let left = joint.after(&entry(6, ConfChangeTransition::Auto, &[])).unwrap();
        assert_eq!(left.learners, BTreeSet::from([3]));
    }
}
