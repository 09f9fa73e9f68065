//! The members of groups, including those that have no replica on this host. Other hosts are asked about these.

use std::{collections::BTreeMap, time::Instant};

use telegraft_directory::{GroupMembers, State, is_on_all_hosts};
use telegraft_ports::conf_state;
use telegraft_proto::internal::MembersRequest;
use telegraft_raft::NodeId;
use telegraft_server_member::{
    calling::client::{Call, SHORT_TIMEOUT},
    host::state::HostState,
};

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
