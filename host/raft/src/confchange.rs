//! Configuration changes: their types, their encoding, and the computation of the next configuration (thesis §4.1,
//! §4.3).

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::defects::{self, Defect};
use crate::progress::Progress;
use crate::tracker::{Configuration, ProgressMap};
use crate::types::{ConfState, Entry, EntryKind, Index, NodeId};

/// Size of one encoded [`ConfChangeSingle`]: one byte for the kind, and the node's id as a little-endian `u64`.
const SINGLE_CHANGE_BYTES: usize = 9;

/// The kind of change for one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfChangeKind {
    /// The node becomes a voter, whether it is new or a learner.
    AddNode,
    /// The node leaves the group.
    RemoveNode,
    /// The membership does not change. The host may read the context, for example a new address.
    UpdateNode,
    /// The node becomes a learner, whether it is new or a voter.
    AddLearnerNode,
}

impl ConfChangeKind {
    fn to_byte(self) -> u8 {
        match self {
            ConfChangeKind::AddNode => 0,
            ConfChangeKind::RemoveNode => 1,
            ConfChangeKind::UpdateNode => 2,
            ConfChangeKind::AddLearnerNode => 3,
        }
    }

    fn from_byte(byte: u8) -> Result<Self, ConfChangeDecodeError> {
        match byte {
            0 => Ok(ConfChangeKind::AddNode),
            1 => Ok(ConfChangeKind::RemoveNode),
            2 => Ok(ConfChangeKind::UpdateNode),
            3 => Ok(ConfChangeKind::AddLearnerNode),
            other => Err(ConfChangeDecodeError::Kind(other)),
        }
    }
}

/// One change of one member. A change of node 0 is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfChangeSingle {
    /// The kind of the change.
    pub kind: ConfChangeKind,
    /// The member that is changed.
    pub node: NodeId,
}

/// How a change uses joint consensus.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConfChangeTransition {
    /// Change directly if at most one voter changes; otherwise like `Implicit`.
    #[default]
    Auto,
    /// Enter a joint configuration. The leader proposes to leave it as soon as the change is applied.
    Implicit,
    /// Enter a joint configuration. The zero change must be proposed to leave it.
    Explicit,
}

/// A change of any number of members at once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfChangeV2 {
    /// How the change uses joint consensus.
    pub transition: ConfChangeTransition,
    /// The changes, in order.
    pub changes: Vec<ConfChangeSingle>,
    /// Data for the host, which the core ignores.
    pub context: Bytes,
}

/// A proposed change: of a single member, or of many.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfChange {
    /// One change, in an entry of kind `ConfChange`.
    V1 {
        /// The change.
        change: ConfChangeSingle,
        /// Data for the host, which the core ignores.
        context: Bytes,
    },
    /// Any number of changes, in an entry of kind `ConfChangeV2`.
    V2(ConfChangeV2),
}

impl From<ConfChangeV2> for ConfChange {
    fn from(change: ConfChangeV2) -> Self {
        ConfChange::V2(change)
    }
}

impl ConfChange {
    /// The entry kind and the payload for this change.
    pub fn encode(&self) -> (EntryKind, Bytes) {
        match self {
            ConfChange::V1 { change, context } => {
                let mut bytes = Vec::with_capacity(SINGLE_CHANGE_BYTES + context.len());
                encode_single_change(&mut bytes, change);
                bytes.extend_from_slice(context);
                (EntryKind::ConfChange, bytes.into())
            }
            ConfChange::V2(change) => (EntryKind::ConfChangeV2, change.encode()),
        }
    }

    /// The change in its V2 form.
    pub fn as_v2(&self) -> ConfChangeV2 {
        match self {
            ConfChange::V1 { change, context } => ConfChangeV2 {
                transition: ConfChangeTransition::Auto,
                changes: vec![*change],
                context: context.clone(),
            },
            ConfChange::V2(change) => change.clone(),
        }
    }
}

/// Why a payload cannot be decoded as a configuration change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfChangeDecodeError {
    /// The entry is of another kind.
    #[error("the entry is not a configuration change")]
    NotAConfChange,
    /// Bytes are missing.
    #[error("the configuration change has {have} bytes, needs {need}")]
    Truncated {
        /// Number of bytes present.
        have: usize,
        /// Number of bytes required.
        need: usize,
    },
    /// An unknown kind of change.
    #[error("unknown kind of configuration change {0}")]
    Kind(u8),
    /// An unknown transition.
    #[error("unknown transition of a configuration change {0}")]
    Transition(u8),
}

fn encode_single_change(bytes: &mut Vec<u8>, change: &ConfChangeSingle) {
    bytes.push(change.kind.to_byte());
    bytes.extend_from_slice(&change.node.to_le_bytes());
}

fn decode_single_change(bytes: &[u8]) -> Result<ConfChangeSingle, ConfChangeDecodeError> {
    let truncated = ConfChangeDecodeError::Truncated { have: bytes.len(), need: SINGLE_CHANGE_BYTES };
    let (kind, rest) = bytes.split_first().ok_or(truncated.clone())?;
    let node = rest.first_chunk::<8>().ok_or(truncated)?;
    Ok(ConfChangeSingle { kind: ConfChangeKind::from_byte(*kind)?, node: u64::from_le_bytes(*node) })
}

impl ConfChangeV2 {
    /// A direct change of one member.
    pub fn single(kind: ConfChangeKind, node: NodeId) -> Self {
        ConfChangeV2 { changes: vec![ConfChangeSingle { kind, node }], ..Default::default() }
    }

    /// Encodes the change as the payload of a `ConfChangeV2` entry: one byte for the transition, the number of changes
    /// as a little-endian `u32`, the changes, and the context. The zero change has an empty payload.
    pub fn encode(&self) -> Bytes {
        if *self == ConfChangeV2::default() {
            return Bytes::new();
        }
        let mut bytes = Vec::with_capacity(5 + SINGLE_CHANGE_BYTES * self.changes.len() + self.context.len());
        bytes.push(match self.transition {
            ConfChangeTransition::Auto => 0,
            ConfChangeTransition::Implicit => 1,
            ConfChangeTransition::Explicit => 2,
        });
        let count = u32::try_from(self.changes.len()).unwrap_or(u32::MAX);
        bytes.extend_from_slice(&count.to_le_bytes());
        self.changes.iter().take(count as usize).for_each(|change| encode_single_change(&mut bytes, change));
        bytes.extend_from_slice(&self.context);
        bytes.into()
    }

    /// Decodes the change in an entry of either kind.
    ///
    /// # Errors
    /// If the entry is of another kind, or its payload is invalid.
    pub fn decode(entry: &Entry) -> Result<Self, ConfChangeDecodeError> {
        let data = &entry.data;
        match entry.kind {
            EntryKind::Normal => Err(ConfChangeDecodeError::NotAConfChange),
            EntryKind::ConfChange => {
                let change = decode_single_change(data)?;
                let context = data.slice(SINGLE_CHANGE_BYTES..);
                Ok(ConfChangeV2 { transition: ConfChangeTransition::Auto, changes: vec![change], context })
            }
            EntryKind::ConfChangeV2 if data.is_empty() => Ok(ConfChangeV2::default()),
            EntryKind::ConfChangeV2 => {
                let Some(head) = data.first_chunk::<5>() else {
                    return Err(ConfChangeDecodeError::Truncated { have: data.len(), need: 5 });
                };
                let transition = match head[0] {
                    0 => ConfChangeTransition::Auto,
                    1 => ConfChangeTransition::Implicit,
                    2 => ConfChangeTransition::Explicit,
                    other => return Err(ConfChangeDecodeError::Transition(other)),
                };
                let count = u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize;
                let need = count.saturating_mul(SINGLE_CHANGE_BYTES).saturating_add(5);
                if data.len() < need {
                    return Err(ConfChangeDecodeError::Truncated { have: data.len(), need });
                }
                let changes =
                    data[5..need].chunks(SINGLE_CHANGE_BYTES).map(decode_single_change).collect::<Result<_, _>>()?;
                Ok(ConfChangeV2 { transition, changes, context: data.slice(need..) })
            }
        }
    }

    /// Whether this is the zero change: it leaves a joint configuration.
    pub fn leaves_joint(&self) -> bool {
        self.changes.is_empty() && self.transition == ConfChangeTransition::Auto
    }

    /// Whether the change enters a joint configuration, and if so, whether the leader leaves that automatically. `None`
    /// for a direct change.
    pub fn enters_joint(&self) -> Option<bool> {
        match self.transition {
            ConfChangeTransition::Implicit => Some(true),
            ConfChangeTransition::Explicit => Some(false),
            ConfChangeTransition::Auto => (self.changes.len() > 1).then_some(true),
        }
    }
}

/// Why a change cannot be applied to the current configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfChangeError {
    /// A joint configuration must be left before another one is entered.
    #[error("config is already joint")]
    AlreadyJoint,
    /// There is no joint configuration to leave.
    #[error("can't leave a non-joint config")]
    NotJoint,
    /// A group without voters cannot decide on a joint configuration.
    #[error("can't make a zero-voter config joint")]
    NoVoters,
    /// Direct changes have no meaning inside a joint configuration.
    #[error("can't apply simple config change in joint config")]
    SimpleInJoint,
    /// The quorums of two consecutive configurations must overlap, which is guaranteed only if at most one voter
    /// changes.
    #[error("more than one voter changed without entering joint config")]
    TooManyVoters,
    /// No voter would be left.
    #[error("removed all voters")]
    RemovedAllVoters,
}

/// Computes the next configuration; the current one is not modified.
#[derive(Clone, Copy, Debug)]
pub struct Changer<'a> {
    /// The configuration in effect.
    pub configuration: &'a Configuration,
    /// Its members' progress.
    pub progress: &'a ProgressMap,
    /// Last index of the log: new members are probed from there.
    pub last_index: Index,
}

/// The next configuration and its members' progress.
pub type NextConfiguration = (Configuration, ProgressMap);

impl Changer<'_> {
    /// Applies `change` with its transition.
    ///
    /// # Errors
    /// See [`ConfChangeError`].
    pub fn apply(&self, change: &ConfChangeV2) -> Result<NextConfiguration, ConfChangeError> {
        if change.leaves_joint() {
            return self.leave_joint();
        }
        match change.enters_joint() {
            Some(auto_leave) => self.enter_joint(auto_leave, &change.changes),
            None => self.simple(&change.changes),
        }
    }

    /// Enters a joint configuration, which requires majorities of both the current and the changed voters.
    ///
    /// # Errors
    /// If the configuration is joint already, or has or would have no voters.
    pub fn enter_joint(
        &self,
        auto_leave: bool,
        changes: &[ConfChangeSingle],
    ) -> Result<NextConfiguration, ConfChangeError> {
        if self.configuration.is_joint() {
            return Err(ConfChangeError::AlreadyJoint);
        }
        if self.configuration.voters.is_empty() {
            return Err(ConfChangeError::NoVoters);
        }
        let mut next = self.configuration.clone();
        let mut progress = self.progress.clone();
        next.voters_outgoing = next.voters.clone();
        next.auto_leave = auto_leave;
        self.change_members(&mut next, &mut progress, changes)?;
        Ok((next, progress))
    }

    /// Leaves a joint configuration for its incoming half.
    ///
    /// # Errors
    /// If the configuration is not joint.
    pub fn leave_joint(&self) -> Result<NextConfiguration, ConfChangeError> {
        if !self.configuration.is_joint() {
            return Err(ConfChangeError::NotJoint);
        }
        let mut next = self.configuration.clone();
        let mut progress = self.progress.clone();
        for id in std::mem::take(&mut next.learners_next) {
            next.learners.insert(id);
            if let Some(member) = progress.get_mut(&id) {
                member.set_learner(true);
            }
        }
        for id in std::mem::take(&mut next.voters_outgoing) {
            if !next.voters.contains(&id) && !next.learners.contains(&id) {
                progress.remove(&id);
            }
        }
        next.auto_leave = false;
        Ok((next, progress))
    }

    /// Applies changes directly, which is sound for at most one voter.
    ///
    /// # Errors
    /// If the configuration is joint, more than one voter would change, or none would be left.
    pub fn simple(&self, changes: &[ConfChangeSingle]) -> Result<NextConfiguration, ConfChangeError> {
        if self.configuration.is_joint() {
            return Err(ConfChangeError::SimpleInJoint);
        }
        let mut next = self.configuration.clone();
        let mut progress = self.progress.clone();
        self.change_members(&mut next, &mut progress, changes)?;
        if next.voters.symmetric_difference(&self.configuration.voters).count() > 1 {
            return Err(ConfChangeError::TooManyVoters);
        }
        Ok((next, progress))
    }

    /// Applies `changes` in order to the configuration `next` and to `progress`. A change of node 0 is skipped. Fails
    /// if no voter is left; both have been changed by then.
    fn change_members(
        &self,
        next: &mut Configuration,
        progress: &mut ProgressMap,
        changes: &[ConfChangeSingle],
    ) -> Result<(), ConfChangeError> {
        for change in changes.iter().filter(|change| change.node != 0) {
            match change.kind {
                ConfChangeKind::AddNode => self.make_voter(next, progress, change.node),
                ConfChangeKind::AddLearnerNode => self.make_learner(next, progress, change.node),
                ConfChangeKind::RemoveNode => remove_member(next, progress, change.node),
                ConfChangeKind::UpdateNode => {}
            }
        }
        if next.voters.is_empty() { Err(ConfChangeError::RemovedAllVoters) } else { Ok(()) }
    }

    fn make_voter(&self, next: &mut Configuration, progress: &mut ProgressMap, id: NodeId) {
        next.voters.insert(id);
        next.learners.remove(&id);
        next.learners_next.remove(&id);
        match progress.get_mut(&id) {
            Some(member) => member.set_learner(false),
            None => drop(progress.insert(id, self.new_member(false))),
        }
    }

    /// A voter of the outgoing half keeps voting there, so it cannot be a learner yet: it becomes one when the joint
    /// configuration is left.
    fn make_learner(&self, next: &mut Configuration, progress: &mut ProgressMap, id: NodeId) {
        if next.learners.contains(&id) {
            return;
        }
        next.voters.remove(&id);
        if next.voters_outgoing.contains(&id) {
            next.learners_next.insert(id);
            return;
        }
        next.learners.insert(id);
        match progress.get_mut(&id) {
            Some(member) => member.set_learner(true),
            None => drop(progress.insert(id, self.new_member(true))),
        }
    }

    /// A new member counts as active, so that check-quorum does not depose the leader before the member could be heard
    /// from.
    fn new_member(&self, is_learner: bool) -> Progress {
        Progress::new(self.last_index.max(1), is_learner)
    }
}

/// Removes a node from the incoming half and from the learners. A voter of the outgoing half keeps its progress,
/// because it still votes until the joint configuration is left.
fn remove_member(next: &mut Configuration, progress: &mut ProgressMap, id: NodeId) {
    next.voters.remove(&id);
    next.learners.remove(&id);
    next.learners_next.remove(&id);
    if !next.voters_outgoing.contains(&id) {
        progress.remove(&id);
    }
}

/// The configuration that a stored [`ConfState`] describes; every member is probed from `last_index`.
///
/// Ids of 0 are dropped. A learner that is also a voter remains a voter, because losing a vote would be worse.
pub(crate) fn restore(state: &ConfState, last_index: Index) -> NextConfiguration {
    let id_set = |ids: &[NodeId]| ids.iter().copied().filter(|id| *id != 0).collect::<BTreeSet<_>>();
    let voters = id_set(&state.voters);
    let mut voters_outgoing = id_set(&state.voters_outgoing);
    // A node that restarts in a joint configuration must restore both halves. Class 12 forgets the outgoing half.
    if defects::active(Defect::JointLeftOnRestart) {
        voters_outgoing.clear();
    }
    let mut learners = id_set(&state.learners);
    learners.retain(|id| !voters.contains(id) && !voters_outgoing.contains(id));
    let mut learners_next = id_set(&state.learners_next);
    learners_next.retain(|id| voters_outgoing.contains(id) && !voters.contains(id));
    let auto_leave = state.auto_leave && !voters_outgoing.is_empty();
    let configuration = Configuration { voters, voters_outgoing, learners, learners_next, auto_leave };
    let new_member = |id| (id, Progress::new(last_index.max(1), configuration.learners.contains(&id)));
    let progress = configuration.members().into_iter().map(new_member).collect();
    (configuration, progress)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changer<'a>(of: &'a NextConfiguration) -> Changer<'a> {
        Changer { configuration: &of.0, progress: &of.1, last_index: 5 }
    }

    fn change(kind: ConfChangeKind, node: NodeId) -> ConfChangeSingle {
        ConfChangeSingle { kind, node }
    }

    #[test]
    fn both_forms_decode_to_what_was_encoded() {
        let one = ConfChange::V1 { change: change(ConfChangeKind::AddNode, 7), context: Bytes::from_static(b"addr") };
        let many = ConfChange::V2(ConfChangeV2 {
            transition: ConfChangeTransition::Explicit,
            changes: vec![change(ConfChangeKind::RemoveNode, 1), change(ConfChangeKind::AddLearnerNode, u64::MAX)],
            context: Bytes::from_static(b"why"),
        });
        for proposed in [one, many, ConfChange::V2(ConfChangeV2::default())] {
            let (kind, data) = proposed.encode();
            assert_eq!(ConfChangeV2::decode(&Entry { term: 1, index: 1, kind, data }), Ok(proposed.as_v2()));
        }
    }

    #[test]
    fn an_outgoing_voter_becomes_a_learner_only_on_leaving() {
        let start = restore(&ConfState { voters: vec![1, 2, 3], ..Default::default() }, 5);
        let demote = [change(ConfChangeKind::AddLearnerNode, 1), change(ConfChangeKind::RemoveNode, 2)];
        let joint = changer(&start).enter_joint(true, &demote).unwrap();
        assert!(joint.0.is_voter(1) && joint.0.is_voter(2) && joint.0.learners_next.contains(&1));
        assert!(!joint.1[&1].is_learner());
        let left = changer(&joint).leave_joint().unwrap();
        assert_eq!(left.0.members().into_iter().collect::<Vec<_>>(), [1, 3]);
        assert!(left.1[&1].is_learner() && !left.0.is_voter(1));
    }

    #[test]
    fn a_stored_configuration_is_restored_unchanged() {
        let state = ConfState {
            voters: vec![2, 3],
            learners: vec![5],
            voters_outgoing: vec![1, 2],
            learners_next: vec![1],
            auto_leave: true,
        };
        let (configuration, progress) = restore(&state, 5);
        assert_eq!(configuration.to_conf_state(), state);
        assert_eq!(progress.keys().copied().collect::<Vec<_>>(), [1, 2, 3, 5]);
        assert!(progress[&5].is_learner() && !progress[&1].is_learner());
    }

    #[test]
    fn changes_that_break_quorum_overlap_are_refused() {
        let start = restore(&ConfState { voters: vec![1, 2], ..Default::default() }, 5);
        let add = |node| change(ConfChangeKind::AddNode, node);
        assert_eq!(changer(&start).simple(&[add(3), add(4)]).unwrap_err(), ConfChangeError::TooManyVoters);
        let remove = [change(ConfChangeKind::RemoveNode, 1), change(ConfChangeKind::RemoveNode, 2)];
        assert_eq!(changer(&start).enter_joint(false, &remove).unwrap_err(), ConfChangeError::RemovedAllVoters);
        assert_eq!(changer(&start).leave_joint().unwrap_err(), ConfChangeError::NotJoint);
        let joint = changer(&start).enter_joint(false, &[add(3)]).unwrap();
        assert_eq!(changer(&joint).simple(&[add(4)]).unwrap_err(), ConfChangeError::SimpleInJoint);
        assert_eq!(changer(&joint).enter_joint(false, &[add(4)]).unwrap_err(), ConfChangeError::AlreadyJoint);
    }
}
