//! What a replica knows of its own effect digests, and of those that other hosts have told it. Owns up to which entry
//! all replicas agree. A digest covers all entries before it, so each member may match the leader at another index.

use std::collections::VecDeque;

use parking_lot::Mutex;
use telegraft_machine::MachineReader;
use telegraft_raft::{Index, NodeId};
use tokio::sync::Notify;

/// Number of its own digests that a replica remembers, for those of others that arrive late.
const OWN_MAX: usize = 8;

/// An applied index, and a replica's effect digest at it.
pub type DigestPoint = (Index, [u8; 32]);

/// What the leader knows of another member.
#[derive(Default)]
struct MemberDigests {
    id: NodeId,
    /// Its newest digest, until this replica has one at the same index.
    uncompared: Option<DigestPoint>,
    /// The last digest that was compared, if it was equal.
    matched: Option<DigestPoint>,
    /// The index of the last digest that was compared, if it was different.
    differs_at: Option<Index>,
    /// The agreed index that was last sent to this member.
    announced_index: Index,
}

#[derive(Default)]
struct DigestState {
    /// This replica's digests, the newest first.
    own: VecDeque<DigestPoint>,
    /// The newest own digest, until a leader says that all agree with it.
    unconfirmed: Option<DigestPoint>,
    others: Vec<MemberDigests>,
    /// The index up to which all replicas are known to agree.
    agreed: Index,
}

/// The digests of one group. They only decide whether a checkpoint is needed, and never halt a replica.
#[derive(Default)]
pub struct Digests {
    state: Mutex<DigestState>,
    /// Told when a member differs at another index than before.
    pub(crate) difference: Notify,
}

impl Digests {
    /// The newest index at which this replica is known to have had the effects of a majority, with or without a
    /// checkpoint.
    pub fn verified_index(&self, machine: &MachineReader) -> Index {
        self.agreed().max(machine.verified_index())
    }

    /// The index up to which all replicas have had the same effects; 0 if that is not known.
    pub(crate) fn agreed(&self) -> Index {
        self.state.lock().agreed
    }

    /// The highest index at which the last comparison with a member found a difference.
    pub(crate) fn differs_at(&self) -> Option<Index> {
        self.state.lock().others.iter().filter_map(|other| other.differs_at).max()
    }

    /// This replica's newest digest, unless an agreement has covered it since it was recorded.
    pub(crate) fn unconfirmed(&self) -> Option<DigestPoint> {
        self.state.lock().unconfirmed
    }

    /// Records this replica's newest digest. An earlier agreement does not confirm it: a new leader may have been
    /// rebuilt.
    pub(crate) fn note_own(&self, point: DigestPoint) {
        let mut state = self.state.lock();
        state.own.retain(|(index, _)| *index < point.0);
        state.own.truncate(OWN_MAX - 1);
        state.own.push_front(point);
        state.unconfirmed = Some(point);
    }

    /// Records another host's newest digest.
    pub(crate) fn note_other(&self, id: NodeId, point: DigestPoint) {
        let mut state = self.state.lock();
        match state.others.iter().position(|other| other.id == id) {
            Some(at) => state.others[at].uncompared = Some(point),
            None => state.others.push(MemberDigests { id, uncompared: Some(point), ..MemberDigests::default() }),
        }
    }

    /// Records the leader's report that all replicas agree up to `agreed`. `point` is the digest of this replica that
    /// the leader has compared. If this replica does not have that digest, as after a rebuild, the report is ignored.
    pub(crate) fn note_agreement(&self, point: DigestPoint, agreed: Index) {
        let mut state = self.state.lock();
        if state.own.contains(&point) {
            state.agreed = state.agreed.max(agreed.min(point.0));
            state.unconfirmed = state.unconfirmed.filter(|newest| newest.0 > agreed.min(point.0));
        }
    }

    /// Compares this replica's digests with those of the other `members`. Returns whom to tell of an agreement: the
    /// member, its digest, and the index up to which all agree.
    pub(crate) fn compare(&self, members: &[NodeId]) -> Vec<(NodeId, DigestPoint, Index)> {
        let mut state = self.state.lock();
        let DigestState { own, others, agreed, .. } = &mut *state;
        others.retain(|other| members.contains(&other.id));
        for other in others.iter_mut() {
            // Digests can be compared only at the same index. One that this replica has no counterpart for stays
            // waiting.
            let Some(heard) = other.uncompared.take_if(|heard| own.iter().any(|point| point.0 == heard.0)) else {
                continue;
            };
            let differs = !own.contains(&heard);
            if differs && other.differs_at != Some(heard.0) {
                self.difference.notify_one();
            }
            if differs {
                other.matched = None;
                other.differs_at = Some(heard.0);
            } else {
                other.matched = Some(heard);
                other.differs_at = None;
            }
            // A member that sends a digest may have restarted, so it gets the agreed index again.
            other.announced_index = 0;
        }
        let matched = |id: &NodeId| others.iter().find(|other| other.id == *id).and_then(|other| other.matched);
        // A digest covers all entries before it, so all agree up to the lowest index at which each has matched.
        let common = members.iter().map(|id| matched(id).map_or(0, |point| point.0)).min().unwrap_or(0);
        *agreed = common.max(*agreed);
        let mut announcements = Vec::new();
        for other in others.iter_mut().filter(|other| other.announced_index < common) {
            other.announced_index = common;
            announcements.extend(other.matched.map(|point| (other.id, point, common)));
        }
        announcements
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn right(index: u8) -> DigestPoint {
        (index.into(), [index; 32])
    }

    fn hear(leader: &Digests, id: NodeId, point: DigestPoint) -> Vec<(NodeId, DigestPoint, Index)> {
        leader.note_other(id, point);
        leader.compare(&[2, 3])
    }

    #[test]
    fn replicas_agree_as_far_as_the_slowest_has_matched() {
        let leader = Digests::default();
        leader.note_own(right(5));
        assert!(hear(&leader, 2, right(5)).is_empty() && hear(&leader, 9, right(5)).is_empty());
        assert!(hear(&leader, 3, right(6)).is_empty(), "it is ahead of the leader");
        assert_eq!(leader.agreed(), 0);
        leader.note_own(right(6));
        assert_eq!(leader.compare(&[2, 3]), [(2, right(5), 5), (3, right(6), 5)]);
        assert!(leader.compare(&[2, 3]).is_empty());
        assert_eq!(hear(&leader, 3, right(6)), [(3, right(6), 5)], "it has restarted, and is told again");
        assert_eq!((leader.agreed(), leader.differs_at()), (5, None));
    }

    #[test]
    fn digests_of_different_indexes_neither_agree_nor_differ() {
        let leader = Digests::default();
        (1..=20).for_each(|number| leader.note_own(right(2 * number)));
        hear(&leader, 2, right(39));
        hear(&leader, 3, (2, [0; 32]));
        assert_eq!((leader.agreed(), leader.differs_at(), leader.state.lock().own.len()), (0, None, OWN_MAX));
    }

    #[test]
    fn a_member_that_differs_prevents_agreement_until_it_is_rebuilt_or_removed() {
        for is_removed in [false, true] {
            let leader = Digests::default();
            leader.note_own(right(5));
            hear(&leader, 2, right(5));
            assert!(hear(&leader, 3, (5, [0; 32])).is_empty());
            assert_eq!((leader.agreed(), leader.differs_at()), (0, Some(5)));
            assert!(leader.difference.notified().now_or_never().is_some());
            let news = if is_removed { leader.compare(&[2]) } else { hear(&leader, 3, right(5)) };
            assert_eq!((news[0], leader.agreed(), leader.differs_at()), ((2, right(5), 5), 5, None));
        }
    }

    #[test]
    fn a_follower_takes_only_an_agreement_about_its_own_digest() {
        let follower = Digests::default();
        follower.note_own(right(5));
        follower.note_agreement((5, [0; 32]), 5);
        assert_eq!(follower.agreed(), 0);
        follower.note_agreement(right(5), Index::MAX);
        assert_eq!(follower.agreed(), 5);
    }
}
