//! The members of groups, including those that have no replica on this host. Other hosts are asked about these.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use telegraft_directory::{GroupMembers, State, has_replica, is_on_all_hosts};
use telegraft_ports::conf_state;
use telegraft_proto::internal::{MachineRecord, MembersRequest};
use telegraft_raft::NodeId;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::{
    calling::client::{Call, SHORT_TIMEOUT},
    host::state::HostState,
};
use telegraft_server_replica::Replica;

use super::{directory_handle::DirectoryHandle, running::RunningMachines};

/// Finds the members of the cluster's groups. Cheap to clone.
#[derive(Clone)]
pub struct MemberLookup {
    directory: DirectoryHandle,
    running: Arc<RunningMachines>,
}

impl MemberLookup {
    pub(super) fn new(directory: DirectoryHandle, running: Arc<RunningMachines>) -> Self {
        Self { directory, running }
    }

    /// The members of all groups of the cluster, as far as this host knows. Of those that do not run here, it only
    /// knows who should be one.
    pub fn known(&self) -> Vec<GroupMembers> {
        let directory = self.directory.host.directory.current();
        let members_of_record = |record: &Arc<MachineRecord>| match self.running.replica(record.group) {
            Some(replica) => GroupMembers { group: record.group, members: replica.group.members() },
            None => GroupMembers::wanted(record),
        };
        directory.machines.values().map(members_of_record).collect()
    }

    /// The members of all groups of the cluster, with all changes that were committed before this call. With a `voter`,
    /// only of the groups in which that host should vote.
    ///
    /// # Errors
    ///
    /// Fails if the directory or one of these groups has no majority.
    pub async fn confirmed(&self, voter: Option<u64>, deadline: Instant) -> Result<Vec<GroupMembers>, Refusal> {
        self.confirmed_where(&|record| voter.is_none_or(|id| record.voters.contains(&id)), deadline).await
    }

    /// Like [`Self::confirmed`], for any choice of groups. The others are not woken.
    pub(crate) async fn confirmed_where(
        &self,
        is_selected: &(dyn Fn(&MachineRecord) -> bool + Sync),
        deadline: Instant,
    ) -> Result<Vec<GroupMembers>, Refusal> {
        let host = &self.directory.host;
        let state = self.directory.current_state(deadline).await?;
        let mut replicas = Vec::new();
        let mut elsewhere = Vec::new();
        for record in state.machines.values().filter(|record| is_selected(record)) {
            // Only a replica that keeps up with its group can confirm the members here. One that is still catching up,
            // or that was replaced, would not learn them in time.
            let is_informed = |one: &Arc<Replica>| {
                is_on_all_hosts(record)
                    || one.group.leads()
                    || has_replica(record, host.id()) && one.is_voter(host.id())
            };
            // A replica that has halted before the end of its log, as during an upgrade, would not learn them either.
            let is_stuck = |one: &Replica| {
                one.group.status.halted().is_some() && one.group.applied_index() < one.group.positions.commit.get()
            };
            match self.running.replica(record.group).filter(|one| is_informed(one) && !is_stuck(one)) {
                Some(replica) => replicas.push(replica),
                None => elsewhere.push(record),
            }
        }
        futures::future::try_join_all(replicas.iter().map(|replica| replica.until_current(host, deadline))).await?;
        let local_members =
            replicas.iter().map(|one| GroupMembers { group: one.group.id, members: one.group.members() });
        let mut all: Vec<GroupMembers> = local_members.collect();
        let groups: Vec<u64> = elsewhere.iter().map(|record| record.group).collect();
        let others = ask_peers_for_members(host, &groups, deadline).await;
        let is_found = |group| others.binary_search_by_key(&group, |one| one.group).is_ok();
        if let Some(record) = elsewhere.iter().find(|record| !is_found(record.group)) {
            let message = format!(
                "no host knows for certain who has the machine {0}: see `telegraft status --machine {0}`. If most of its \
                 voters are permanently lost, run `telegraft machine recover {0}`",
                record.name
            );
            return Err(Refusal::new(Cause::NoLeader, message));
        }
        all.extend(others);
        Ok(all)
    }
}

/// Asks the other hosts for the current members of `groups`. The result is sorted by group, and lacks those of which no
/// host knows them for certain.
pub async fn ask_peers_for_members(host: &HostState, groups: &[u64], deadline: Instant) -> Vec<GroupMembers> {
    let directory = host.directory.current();
    let mut members_by_group = BTreeMap::new();
    let connected: Vec<_> = host.peer_ids().into_iter().filter(|id| !host.is_down_or_stalled(*id)).collect();
    // First the hosts that should vote, and then the others: a machine may still be on those.
    let attempts: Vec<_> = [true, false].iter().flat_map(|which| connected.iter().map(|id| (*which, *id))).collect();
    for (should_vote, id) in attempts {
        let votes = |group: &u64| directory.machines.get(group).map(|record| record.voters.contains(&id));
        let is_asked = |group: &u64| votes(group) == Some(should_vote);
        let groups: Vec<u64> =
            groups.iter().copied().filter(|one| !members_by_group.contains_key(one) && is_asked(one)).collect();
        if groups.is_empty() {
            continue;
        }
        // There must be time left to ask another host.
        let timeout = deadline.saturating_duration_since(Instant::now()).min(host.majority_timeout(SHORT_TIMEOUT));
        // The host answers before this one stops waiting, also if it does not learn the members of some groups.
        let timeout_ms = u64::try_from((timeout * 3 / 4).as_millis()).unwrap_or(u64::MAX);
        if let Ok(reply) = Call::to(host, id).with_timeout(timeout).members(MembersRequest { groups, timeout_ms }).await
        {
            let members = reply.groups.into_iter();
            members_by_group
                .extend(members.map(|one| (one.group, conf_state::from_proto(one.members.unwrap_or_default()))));
        }
    }
    members_by_group.into_iter().map(|(group, members)| GroupMembers { group, members }).collect()
}

/// Whether a host still lacks its replica, or its vote, in one of the `groups` that all hosts have.
pub fn is_joining(directory: &State, groups: &[GroupMembers], id: NodeId) -> bool {
    groups.iter().any(|group| {
        let record = directory.machines.get(&group.group).filter(|record| is_on_all_hosts(record));
        record.is_some_and(|record| !group.has_replica(id) || record.voters.contains(&id) && !group.has_vote(id))
    })
}
