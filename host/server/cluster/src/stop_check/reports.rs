//! What each host says of its replicas, and how the hosts are asked. A report comes from memory, and wakes no group.

use std::{collections::BTreeMap, sync::Arc};

use telegraft_directory::State;
use telegraft_ports::WaitReason;
use telegraft_proto::internal::{
    LogEndsRequest, ReplicaReport, ReplicasReply, ReplicasRequest, replica_report::Activity,
};
use telegraft_raft::NodeId;
use telegraft_server_base::disk::space::Level;
use telegraft_server_member::{
    calling::client::{Call, Failure},
    host::state::HostState,
};
use telegraft_server_replica::group::{state::GroupState, status::ReplicaStatus};
use tokio::task::spawn_blocking;
use tonic::Code;

use super::assessment::{Detail, HostReport, Reports, VoterShortcoming};
use crate::machines::{Machines, startup::StartupPhase};

/// This host's report. `None` if the process is ending.
pub async fn own_report(machines: &Arc<Machines>) -> Option<ReplicasReply> {
    let machines = machines.clone();
    let reply = spawn_blocking(move || {
        let host = &machines.host;
        let mut replicas: Vec<_> =
            machines.running.replicas().iter().map(|replica| describe(host, &replica.group)).collect();
        let failed = machines.running.start_failures().into_keys();
        let activity = Activity::CannotStart.into();
        replicas.extend(failed.map(|group| ReplicaReport { group, activity, ..ReplicaReport::default() }));
        let is_catching_up = *machines.checks.startup.borrow() != StartupPhase::Done;
        let unreachable_hosts = host.peer_ids().into_iter().filter(|id| host.is_down(*id)).collect();
        ReplicasReply { replicas, is_catching_up, unreachable_hosts }
    });
    reply.await.ok()
}

/// The report about one running replica on this host.
fn describe(host: &HostState, group: &GroupState) -> ReplicaReport {
    let activity = match group.status.current() {
        ReplicaStatus::Runs => Activity::Runs,
        ReplicaStatus::Waits(WaitReason::Data | WaitReason::FailedEntry(_), _) => Activity::Halted,
        ReplicaStatus::Waits(..) if group.pending_engine_change(host).is_some() => Activity::ChangesEngine,
        ReplicaStatus::Waits(..) => Activity::WaitsForUpgrade,
        ReplicaStatus::Unsettled(_)
        | ReplicaStatus::Halted(_)
        | ReplicaStatus::Unusable(_)
        | ReplicaStatus::Forked(_) => Activity::Halted,
    };
    // A replica that applies nothing may have missed changes of members.
    let members = if activity == Activity::Runs { group.members() } else { Default::default() };
    let leadership = group.leadership();
    ReplicaReport {
        group: group.id,
        activity: activity.into(),
        term: leadership.term,
        leader: if group.is_cut_off(host) { 0 } else { leadership.leader },
        last_index: group.positions.last.get(),
        commit_index: group.positions.commit.get(),
        applied_index: group.newest_applied_index(),
        voters: members.voters,
        voters_outgoing: members.voters_outgoing,
    }
}

/// Asks all hosts at once. The result lacks those that do not answer.
pub(super) async fn collect(machines: &Arc<Machines>, directory: &State) -> Reports {
    let host = &machines.host;
    let ask = |id: NodeId| async move {
        let mut report = if id == host.id() {
            complete_report(own_report(machines).await?)
        } else {
            ask_peer(host, id, directory).await?
        };
        report.shortcoming = shortcoming_of(host, id);
        Some((id, report))
    };
    let connected = directory.present_hosts().map(|record| record.id).filter(|id| !host.is_down(*id));
    let calls: Vec<_> = connected.map(ask).collect();
    futures::future::join_all(calls).await.into_iter().flatten().collect()
}

/// Why none of a host's replicas can be relied on.
pub(crate) fn shortcoming_of(host: &HostState, id: NodeId) -> Option<VoterShortcoming> {
    if host.is_stopping(id) {
        Some(VoterShortcoming::Stopping)
    } else if host.is_stalled(id) {
        Some(VoterShortcoming::DiskStalled)
    } else if host.disk_level(id) >= Level::Full {
        Some(VoterShortcoming::DiskFull)
    } else {
        None
    }
}

fn complete_report(reply: ReplicasReply) -> HostReport {
    HostReport {
        detail: Detail::Complete,
        replicas: reply.replicas.into_iter().map(|replica| (replica.group, replica)).collect(),
        is_catching_up: reply.is_catching_up,
        unreachable_hosts: reply.unreachable_hosts,
        shortcoming: None,
    }
}

/// Asks another host. An upgrade is when the check matters most, so older hosts are asked what they can answer.
async fn ask_peer(host: &HostState, id: NodeId, directory: &State) -> Option<HostReport> {
    match Call::to(host, id).replicas(ReplicasRequest {}).await {
        Ok(reply) => return Some(complete_report(reply)),
        Err(failure) if is_unknown_method(&failure) => {}
        Err(_) => return None,
    }
    let groups: Vec<u64> = directory.machines.keys().copied().collect();
    let mut report = HostReport {
        detail: Detail::LogEnds,
        replicas: BTreeMap::new(),
        is_catching_up: false,
        unreachable_hosts: Vec::new(),
        shortcoming: None,
    };
    match Call::to(host, id).log_ends(LogEndsRequest { groups: groups.clone() }).await {
        Ok(reply) => {
            for (group, last_index) in groups.into_iter().zip(reply.last_indexes) {
                if last_index > 0 {
                    report.replicas.insert(group, ReplicaReport { group, last_index, ..ReplicaReport::default() });
                }
            }
        }
        Err(failure) if is_unknown_method(&failure) => report.detail = Detail::Nothing,
        Err(_) => return None,
    }
    Some(report)
}

fn is_unknown_method(failure: &Failure) -> bool {
    matches!(failure, Failure::Status(status) if status.code() == Code::Unimplemented)
}
