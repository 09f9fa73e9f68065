//! What a host concludes from its copy of the directory: whose connections it accepts, which replicas it starts and
//! removes, and whether it carries out an operator's request to drain or replace a host.

use telegraft_proto::internal::{HostRecord, HostState, MachineRecord};
use telegraft_raft::{ConfState, NodeId};

use crate::{
    audit::actor_name,
    placement::place_all,
    state::{DIRECTORY_GROUP, State, has_replica, is_on_all_hosts},
};

/// Why a host cannot be drained or replaced now. `id` is that host, and `name` describes a group. Of the group's
/// `voters`, `needed` are a majority, and `up` are connected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the type's comment describes the fields")]
pub enum HostChangeRefusal {
    /// The host to replace is up.
    #[error(
        "host {id} is up: use `telegraft cluster remove {id}`, which first moves its replicas to other hosts. If its log \
         has forked or has lost entries, stop it, move its data folder away and keep it, start the host with an empty \
         one, and repeat this command"
    )]
    HostIsUp { id: NodeId },
    /// Too many other voters are down.
    #[error(
        "to replace host {id}, {needed} of the {voters} voters of {name} must be up (now {up}): start the others first"
    )]
    VotersDown { id: NodeId, name: String, voters: usize, needed: usize, up: usize },
    /// The other voters are no majority. `may_recover` is whether the group is a machine that can be recovered alone.
    #[error(
        "{name} has no majority without host {id}, so no other host is certain to have all of its data: start host {id} \
         with its data folder{}",
        if *.may_recover { ". If that is permanently lost, continue from the best replica that is left with `telegraft machine recover NAME`" } else { "" }
    )]
    NoMajorityWithout { id: NodeId, name: String, may_recover: bool },
    /// After the drain, too few voters would be up. Host `down` is one that is not.
    #[error(
        "without host {id}, {name} would have {voters} voter{}, of which {needed} must be up (now {up}): start host {down} \
         first, or replace it if its data is lost",
        if *.voters == 1 { "" } else { "s" }
    )]
    LeavesNoMajority { id: NodeId, name: String, voters: usize, needed: usize, up: usize, down: NodeId },
}

/// Why a caller is not the member that it claims to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipError {
    /// The host was removed from the cluster.
    Removed,
    /// The member with this id has another data folder.
    OtherFolder,
}

/// What a host must do with its replica of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaAction {
    /// Start it.
    Start,
    /// Remove it as soon as the group's other members do not count on it.
    Leave,
    /// Stop it, and remove its data: the machine was dropped.
    Drop,
}

/// What a host's data folder has of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredReplica {
    /// Nothing: the host has never had a replica.
    Nothing,
    /// A replica.
    Data,
    /// The promises of a replica that it has given up.
    Promises,
}

/// The members of one group.
#[derive(Clone, Debug)]
pub struct GroupMembers {
    /// The group's number.
    pub group: u64,
    /// Its members.
    pub members: ConfState,
}

impl GroupMembers {
    /// The members that the group should have.
    #[must_use]
    pub fn wanted(record: &MachineRecord) -> Self {
        let voters = record.voters.clone();
        let learners = record.learners.clone();
        Self { group: record.group, members: ConfState { voters, learners, ..ConfState::default() } }
    }

    /// Whether a host is a member in any way.
    #[must_use]
    pub fn has_replica(&self, id: NodeId) -> bool {
        let ConfState { learners, learners_next, .. } = &self.members;
        self.has_vote(id) || learners.contains(&id) || learners_next.contains(&id)
    }

    /// Whether a host votes.
    #[must_use]
    pub fn has_vote(&self, id: NodeId) -> bool {
        self.members.voters.contains(&id) || self.members.voters_outgoing.contains(&id)
    }

    /// Whether the group lacks a member that its `record` wants. A replica that only moves between two hosts does not
    /// count, unless all hosts have the machine.
    #[must_use]
    pub fn lacks_members(&self, record: &MachineRecord) -> bool {
        let ConfState { voters, voters_outgoing, .. } = &self.members;
        let has_all = || {
            record.voters.iter().all(|id| voters.contains(id)) && record.learners.iter().all(|id| self.has_replica(*id))
        };
        !voters_outgoing.is_empty() || voters.len() < record.voters.len() || is_on_all_hosts(record) && !has_all()
    }
}

impl State {
    /// Checks a caller of this cluster. One with an unknown id is accepted: it may have joined since this state.
    ///
    /// # Errors
    ///
    /// Returns why the caller must be refused.
    pub fn check_caller(&self, id: NodeId, folder_id: &str) -> Result<(), MembershipError> {
        let Some(known) = self.hosts.get(&id) else { return Ok(()) };
        if known.state() == HostState::Removed {
            return Err(MembershipError::Removed);
        }
        let is_its_folder = known.folder_id.is_empty() || known.folder_id == folder_id;
        if is_its_folder { Ok(()) } else { Err(MembershipError::OtherFolder) }
    }

    /// What host `own` must do with its replica of a group; `None` if nothing. `runs` is whether that replica is
    /// running. `stored` tells what the host's data folder has of the group, and is called only if that matters.
    pub fn replica_action(
        &self,
        own: NodeId,
        group: u64,
        runs: bool,
        stored: impl FnOnce() -> StoredReplica,
    ) -> Option<ReplicaAction> {
        match self.machines.get(&group) {
            _ if group == DIRECTORY_GROUP => None,
            None => Some(ReplicaAction::Drop),
            Some(record) if has_replica(record, own) => (!runs).then_some(ReplicaAction::Start),
            Some(_) if runs => Some(ReplicaAction::Leave),
            // The host should have no replica, but the group's other members may still count on one that it has. A new
            // group needs its first voters even to replace them.
            Some(record) => match stored() {
                StoredReplica::Data => Some(ReplicaAction::Start),
                StoredReplica::Nothing => record.first_voters.contains(&own).then_some(ReplicaAction::Start),
                StoredReplica::Promises => None,
            },
        }
    }

    /// Whether host `own` must keep its replica of a group. `now` are the group's members according to another host;
    /// `None` if none has answered.
    #[must_use]
    pub fn needs_replica(&self, own: NodeId, group: u64, now: Option<&GroupMembers>) -> bool {
        now.is_none_or(|members| members.has_replica(own))
            || self.machines.get(&group).is_none_or(|record| has_replica(record, own))
    }

    /// Refuses to replace a host that is up, and a host without which one of the `groups` has no majority.
    ///
    /// # Errors
    ///
    /// Returns why the change is refused.
    pub fn check_replace(
        &self,
        id: NodeId,
        groups: &[GroupMembers],
        is_up: impl Fn(NodeId) -> bool,
    ) -> Result<(), HostChangeRefusal> {
        if is_up(id) {
            return Err(HostChangeRefusal::HostIsUp { id });
        }
        for GroupMembers { group, members } in groups {
            let voters = &members.voters;
            let needed = voters.len() / 2 + 1;
            let up = voters.iter().filter(|voter| is_up(**voter)).count();
            if !voters.contains(&id) || up >= needed {
                continue;
            }
            let record = self.machines.get(group);
            let name = record.map_or_else(|| "a machine".to_owned(), |record| describe_group(record));
            if voters.len() > needed {
                return Err(HostChangeRefusal::VotersDown { id, name, voters: voters.len(), needed, up });
            }
            let may_recover = record.is_some_and(|record| !is_on_all_hosts(record));
            return Err(HostChangeRefusal::NoMajorityWithout { id, name, may_recover });
        }
        Ok(())
    }

    /// Refuses to drain a host if a group in which it votes would then have no majority that is up.
    ///
    /// # Errors
    ///
    /// Returns why the change is refused.
    pub fn check_drain(&self, id: NodeId, is_up: impl Fn(NodeId) -> bool) -> Result<(), HostChangeRefusal> {
        // The directory itself refuses an unknown host and the last one, and says why.
        let Some(host) = self.active_hosts().find(|host| host.id == id) else { return Ok(()) };
        let mut after = self.clone();
        after.put_host(HostRecord { state: HostState::Draining.into(), ..HostRecord::clone(host) });
        place_all(&mut after);
        let changed = after.machines.values().filter(|record| self.machines.get(&record.group) != Some(record));
        for record in changed {
            let (up, down): (Vec<NodeId>, Vec<NodeId>) = record.voters.iter().partition(|voter| is_up(**voter));
            let voters = record.voters.len();
            let needed = record.voters.len() / 2 + 1;
            if up.len() < needed
                && let Some(&down) = down.first()
            {
                let name = describe_group(record);
                let up = up.len();
                return Err(HostChangeRefusal::LeavesNoMajority { id, name, voters, needed, up, down });
            }
        }
        Ok(())
    }

    /// The ids of the active hosts.
    #[must_use]
    pub fn active_ids(&self) -> Vec<NodeId> {
        self.active_hosts().map(|host| host.id).collect()
    }

    /// Detects a concurrent change of the hosts. A change of host `id` was checked when the hosts `active` were active.
    /// Returns `id` if that host was resumed since, or else one of `active` that was drained or removed since. Returns
    /// `None` if there is no conflict, or if `active` is empty.
    pub(crate) fn concurrently_changed_host(&self, id: NodeId, active: &[NodeId]) -> Option<NodeId> {
        let now = self.active_ids();
        let was_resumed = !active.is_empty() && now.contains(&id) && !active.contains(&id);
        if was_resumed { Some(id) } else { active.iter().copied().find(|one| !now.contains(one)) }
    }

    /// Who has last changed a host, if the audit log says so.
    pub(crate) fn last_actor_of_host(&self, id: NodeId) -> Option<String> {
        self.audit
            .find_recent(|record| record.action.starts_with("host.") && record.target == id.to_string())
            .and_then(actor_name)
    }

    /// The message for an operator whose command conflicts with another one's change of host `id`.
    #[must_use]
    pub fn concurrent_change_message(&self, id: NodeId) -> String {
        let who = self.last_actor_of_host(id).unwrap_or_else(|| "another operator".to_owned());
        let what = match self.hosts.get(&id).map(|host| host.state()) {
            Some(HostState::Draining) => "drained",
            Some(HostState::Active) => "resumed",
            _ => "removed",
        };
        format!(
            "{who} has {what} host {id} while this command was running: check `telegraft cluster hosts`, and repeat the \
             command if you still want the change"
        )
    }
}

/// A group in words.
fn describe_group(record: &MachineRecord) -> String {
    if record.group == DIRECTORY_GROUP { "the directory".to_owned() } else { format!("the machine {}", record.name) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_host_and_another_folder_with_a_members_id_are_refused() {
        let mut state = State::default();
        for (id, folder, now) in
            [(1, "f1", HostState::Active), (2, "f2", HostState::Removed), (3, "", HostState::Active)]
        {
            state.put_host(HostRecord { id, folder_id: folder.to_owned(), state: now.into(), ..HostRecord::default() });
        }
        assert_eq!(state.check_caller(1, "f1"), Ok(()));
        assert_eq!(state.check_caller(1, "new"), Err(MembershipError::OtherFolder));
        assert_eq!(state.check_caller(2, "f2"), Err(MembershipError::Removed));
        assert_eq!(state.check_caller(3, "f3"), Ok(()), "it was invited");
        assert_eq!(state.check_caller(4, "f4"), Ok(()), "it may have joined since");
    }

    #[test]
    fn a_first_voter_starts_its_replica_also_if_that_has_moved_meanwhile() {
        let mut state = State::default();
        let moved = MachineRecord { group: 5, voters: vec![2], first_voters: vec![1], ..MachineRecord::default() };
        state.put_machine(moved);
        assert_eq!(state.replica_action(1, 5, false, || StoredReplica::Nothing), Some(ReplicaAction::Start));
        assert_eq!(state.replica_action(1, 5, false, || StoredReplica::Data), Some(ReplicaAction::Start));
        assert_eq!(state.replica_action(1, 5, true, || StoredReplica::Data), Some(ReplicaAction::Leave));
        assert_eq!(state.replica_action(1, 5, false, || StoredReplica::Promises), None, "it has left");
        assert_eq!(state.replica_action(3, 5, false, || StoredReplica::Nothing), None);
    }
}
