//! `telegraft.v1.Cluster`: the status of this host and its view of the others, changes of the cluster's hosts, and
//! leadership transfers.
//!
//! `access` and `monitor` are the other services for the cluster as a whole.

pub mod access;
mod monitor;

use std::collections::BTreeSet;

use telegraft_directory::{GroupMembers, Permission, State};
use telegraft_proto::{
    internal::HostState as Standing,
    v1::{
        BalanceMachines, BalancedMachines, ChangeHost, ChangedHost, GetStatus, HostInfo, HostList,
        HostState as WireState, HostStatus, InitCluster, InitializedCluster, ListHosts, MachineStatus, PeerStatus,
        Role as WireRole, TransferLeadership, TransferredLeadership, change_host::Change as WireChange,
        cluster_server::Cluster,
    },
};
use telegraft_raft::{Index, NodeId, Role};
use tonic::{Request, Response, Status};

use super::{record::module_info, service::Service};
use crate::{
    access::who::Who,
    host::troubles::{alarms, failing_webhooks, troubles},
    leadership::transfer::Transferred,
    machines::Machine,
    membership::{group_members::is_joining, hosts::Change},
    refusal::{Cause, Refusal},
};

#[tonic::async_trait]
impl Cluster for Service {
    async fn status(&self, request: Request<GetStatus>) -> Result<Response<HostStatus>, Status> {
        let host = &self.host;
        let mut machines = Vec::new();
        let (who, mut all) = (Who::of(request.extensions()), self.machines.all());
        all.retain(|machine| who.may(host, Permission::Inspect, &host.machine_name(machine.group.id)));
        futures::future::join_all(all.iter().map(|machine| machine.group.refresh())).await;
        for machine in all {
            let digest = if request.get_ref().digest { Some(machine.state_digest().await?) } else { None };
            machines.push(self.machine_status(&machine, digest));
        }
        let failed = self.machines.all_failed().into_iter().map(|(group, why)| self.failed_status(group, &why));
        let failed: Vec<_> = failed.filter(|failed| who.may(host, Permission::Inspect, &failed.machine)).collect();
        // One may have started just now.
        machines.retain(|machine| failed.iter().all(|failed| failed.machine != machine.machine));
        machines.extend(failed);
        let directory = host.directory.current();
        Ok(Response::new(HostStatus {
            hosts: self.host_infos(&directory),
            directory_index: directory.index,
            vacancies: directory.vacancies().collect(),
            applicants: host.outsiders.applicants(&directory),
            ..self.host_status(&who, machines)
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeadership>,
    ) -> Result<Response<TransferredLeadership>, Status> {
        let (by, TransferLeadership { machine, to }) = self.open(request);
        let deadline = by.deadline();
        let machine = self.named(&by, Permission::Machines, &machine).await?;
        let Transferred { leader, term, previous } =
            machine.replica.transfers.transfer((to != 0).then_some(to), deadline).await?;
        Ok(Response::new(TransferredLeadership {
            leader_id: leader,
            leader_address: self.host.client_address(leader),
            term,
            previous_leader_id: previous,
        }))
    }

    async fn init(&self, _: Request<InitCluster>) -> Result<Response<InitializedCluster>, Status> {
        let member = &self.host.member;
        let message = format!("this host already is host {} of the cluster `{}`", member.host_id, member.cluster);
        Err(Refusal::new(Cause::NotChanged, message).into())
    }

    async fn hosts(&self, _: Request<ListHosts>) -> Result<Response<HostList>, Status> {
        Ok(Response::new(HostList { hosts: self.host_infos(&self.host.directory.current()) }))
    }

    async fn change_host(&self, request: Request<ChangeHost>) -> Result<Response<ChangedHost>, Status> {
        let (by, ChangeHost { host_id, change, continues }) = self.open(request);
        let (hosts, deadline) = (self.hosts.by(by.who.actor()), by.deadline());
        let change = match WireChange::try_from(change) {
            Ok(WireChange::Drain) => Change::Drain,
            Ok(WireChange::Resume) => Change::Resume,
            Ok(WireChange::Remove) => Change::Remove,
            Ok(WireChange::Replace) => Change::Replace,
            Ok(WireChange::Unspecified) | Err(_) => {
                return Err(Refusal::bad_call(
                    "`change` is missing or unknown: set it to drain, resume, remove or replace",
                )
                .into());
            }
        };
        let left = hosts.change(host_id, change, continues, deadline).await?;
        let [votes_left, groups_short] = [left.votes, left.short].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
        let (waits_for, awaits_host) = (left.down.into_iter().collect(), left.awaits_host);
        Ok(Response::new(ChangedHost { votes_left, waits_for, groups_short, awaits_host }))
    }

    async fn balance(&self, request: Request<BalanceMachines>) -> Result<Response<BalancedMachines>, Status> {
        let (by, _) = self.open(request);
        let moving = self.hosts.by(by.who.actor()).balance(by.deadline()).await?;
        Ok(Response::new(BalancedMachines { moving }))
    }
}

impl Service {
    /// The hosts of the cluster, as this one knows them.
    fn host_infos(&self, directory: &State) -> Vec<HostInfo> {
        let groups = self.machines.members();
        let count = |is: &dyn Fn(&GroupMembers) -> bool| {
            u32::try_from(groups.iter().filter(|group| is(group)).count()).unwrap_or(u32::MAX)
        };
        let hosts = directory.present().map(|host| {
            let id = host.id;
            HostInfo {
                host_id: id,
                client_address: host.client_address.clone(),
                peer_address: host.peer_address.clone(),
                state: match host.state() {
                    Standing::Invited => WireState::Invited,
                    Standing::Draining => WireState::Draining,
                    _ if is_joining(directory, &groups, id) => WireState::Joining,
                    _ => WireState::Active,
                }
                .into(),
                zone: host.zone.clone(),
                certificate_name: host.certificate_name.clone(),
                version: host.version.clone(),
                connected: !self.host.is_down(id),
                replicas: count(&|group| group.has_replica(id)),
                votes: count(&|group| group.members.voters.contains(&id)),
            }
        });
        hosts.collect()
    }

    /// The status of this host, as `who` may see it.
    pub fn host_status(&self, who: &Who, machines: Vec<MachineStatus>) -> HostStatus {
        let host = &self.host;
        let lists_failed = machines.iter().any(|machine| machine.role() == WireRole::Unspecified);
        let not_started = self.machines.not_started().filter(|_| !lists_failed);
        HostStatus {
            cluster: host.member.cluster.clone(),
            cluster_id: host.member.cluster_id.to_string(),
            host_id: host.id(),
            client_address: host.address.client.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_ms: u64::try_from(host.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            machines,
            waiting: String::new(),
            draining: host.directory.current().host(host.id()).is_some_and(|own| own.state() == Standing::Draining),
            disk_free_bytes: host.space.free_bytes(),
            // They may name any machine.
            alarms: match who.may_everywhere(host, Permission::Inspect) {
                true => alarms(host).into_iter().chain(not_started).chain(self.machines.out_of_reach()).collect(),
                false => Vec::new(),
            },
            ..HostStatus::default()
        }
    }

    /// The status of a machine. `digest` is its state digest with the index at which it holds, if it was asked for.
    pub fn machine_status(&self, machine: &Machine, digest: Option<(Index, String)>) -> MachineStatus {
        let (group, reader) = (&machine.group, &machine.reader);
        let leadership = group.leadership();
        // The two indexes are equal unless entries were applied between the two reads. A digest means nothing without
        // its index.
        let (effects_index, effects) = reader.effect_digest();
        let (applied_index, digest) = digest.unwrap_or((effects_index, String::new()));
        let effect_digest = if effects_index == applied_index { hexadecimal(&effects) } else { String::new() };
        let members = group.members();
        let role = match leadership.role {
            Role::Leader => WireRole::Leader,
            Role::Follower if members.learners.contains(&self.host.id()) => WireRole::Learner,
            Role::Follower => WireRole::Follower,
            Role::Candidate | Role::PreCandidate => WireRole::Candidate,
        };
        let others = members.voters.iter().chain(&members.learners).filter(|id| **id != self.host.id());
        let match_index = |id| if leadership.role == Role::Leader { group.match_index(id) } else { 0 };
        let voters: BTreeSet<NodeId> = members.voters.iter().chain(&members.voters_outgoing).copied().collect();
        let record = self.host.directory.current().machines.get(&group.id).cloned();
        MachineStatus {
            voters: voters.into_iter().collect(),
            wanted_voters: record.map(|record| record.voters.clone()).unwrap_or_default(),
            machine: self.host.machine_name(group.id),
            role: role.into(),
            leader_id: leadership.leader,
            leader_address: self.host.client_address(leadership.leader),
            term: leadership.term,
            last_index: group.positions.last.get(),
            commit_index: group.positions.commit.get(),
            applied_index,
            module: reader.active().map(|active| module_info(&active.record, true)),
            peers: others.map(|id| self.peer_status(*id, match_index(*id))).collect(),
            digest,
            halted: group.status.halted().map(|why| why.to_string()).unwrap_or_default(),
            changes_engine: group.status.now().waits_for_engine(),
            effect_digest,
            verified_index: reader.verified_index(),
            engine: telegraft_machine::engine_name().into(),
            alarms: group
                .doubts
                .warning()
                .into_iter()
                .chain(reader.alarms())
                .chain(failing_webhooks(&self.host, group))
                .collect(),
            troubles: troubles(&self.host, group, reader)
                .into_iter()
                .chain(self.machines.directory_trouble(group))
                .collect(),
        }
    }

    /// The status of a machine that cannot be started on this host. Its peers tell a client which other hosts to ask.
    fn failed_status(&self, group: u64, why: &str) -> MachineStatus {
        let directory = self.host.directory.current();
        let voters = directory.machines.get(&group).into_iter().flat_map(|record| &record.voters);
        MachineStatus {
            machine: self.host.machine_name(group),
            halted: format!("it cannot be started, and this host tries again: {why}"),
            engine: telegraft_machine::engine_name().into(),
            peers: voters.filter(|id| **id != self.host.id()).map(|id| self.peer_status(*id, 0)).collect(),
            ..MachineStatus::default()
        }
    }

    fn peer_status(&self, id: NodeId, match_index: Index) -> PeerStatus {
        let peer = self.host.peer(id);
        PeerStatus {
            host_id: id,
            client_address: peer.as_ref().map(|peer| peer.address.client.clone()).unwrap_or_default(),
            peer_address: peer.as_ref().map(|peer| peer.address.peer.clone()).unwrap_or_default(),
            connected: peer.is_some_and(|peer| peer.connected()),
            match_index,
        }
    }
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
