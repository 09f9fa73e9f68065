//! The status of this host, of the cluster and of its machines. Owns what a caller may see of them.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_directory::{GroupMembers, Permission, State, is_on_all_hosts};
use telegraft_ports::FaultKind;
use telegraft_proto::{
    internal::HostState as Standing,
    v1::{
        GetStatus, HostInfo, HostState as WireState, HostStatus, MachineStatus, PeerStatus, ReplicaList,
        Role as WireRole,
    },
};
use telegraft_raft::{Index, NodeId, Role};
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::{
    activations::requests::module_info,
    machines::{Machine, Machines, group_members::is_joining, problems::ReportScope},
    switches,
};

use crate::{
    overview::{feature_problems, machine_activity},
    troubles::{alarms, troubles},
};

/// Describes a host and its machines for `telegraft status`.
pub struct Report<'m> {
    machines: &'m Machines,
}

impl<'m> Report<'m> {
    /// The report of a host.
    pub fn new(machines: &'m Machines) -> Self {
        Self { machines }
    }

    /// The status of this host, of the cluster, and of the machines that `who` may see.
    pub async fn status(&self, who: &Who, request: &GetStatus) -> Result<HostStatus, Refusal> {
        let host = &self.machines.shared().host;
        let mut machines = Vec::new();
        let mut all = self.machines.running.all();
        all.retain(|machine| who.may(host, Permission::Inspect, &host.machine_name(machine.group.id)));
        futures::future::join_all(all.iter().map(|machine| machine.group.refresh())).await;
        for machine in all {
            let wants_this_digest =
                || request.digest_of.is_empty() || request.digest_of == host.machine_name(machine.group.id);
            let digest = if request.digest && wants_this_digest() { Some(state_digest(&machine).await?) } else { None };
            machines.push(self.machine_status(&machine, digest));
        }
        let failed =
            self.machines.running.start_failures().into_iter().map(|(group, why)| self.failed_status(group, &why));
        let failed: Vec<_> = failed.filter(|failed| who.may(host, Permission::Inspect, &failed.machine)).collect();
        // A machine may have started between the two looks, and must not be listed twice.
        machines.retain(|machine| failed.iter().all(|failed| failed.machine != machine.machine));
        machines.extend(failed);
        let directory = host.directory.current();
        Ok(HostStatus {
            hosts: host_infos(self.machines, &directory),
            directory_index: directory.index,
            vacancies: directory.vacancies().collect(),
            applicants: host.outsiders.applicants(&directory),
            ..self.host_status(who, machines)
        })
    }

    /// The status and the activity of those of the named machines that run here, and that `who` may see.
    pub async fn replica_list(&self, who: &Who, names: &[String]) -> ReplicaList {
        let permitted = names.iter().filter(|name| who.may(&self.machines.shared().host, Permission::Inspect, name));
        let machines: Vec<_> = permitted.filter_map(|name| self.machines.running.by_name(name)).collect();
        futures::future::join_all(machines.iter().map(|machine| machine.group.refresh())).await;
        let status = machines.iter().map(|machine| self.machine_status(machine, None)).collect();
        ReplicaList {
            status: Some(self.host_status(who, status)),
            activity: machines.iter().map(|machine| machine_activity(self.machines, machine)).collect(),
        }
    }

    /// The status of this host, as `who` may see it.
    fn host_status(&self, who: &Who, machines: Vec<MachineStatus>) -> HostStatus {
        let host = &self.machines.shared().host;
        let lists_failed = machines.iter().any(|machine| machine.role() == WireRole::Unspecified);
        let of_cluster = self.machines.directory.replica.group.leads().then_some(ReportScope::Cluster).into_iter();
        // The summary of failed starts would only repeat the machines that are listed as failed.
        let failed_starts = self.machines.running.start_failures_summary();
        let not_started = if lists_failed { None } else { failed_starts };
        // Only a caller who gets the host's alarms, or the troubles of some machine, learns of a stalled disk.
        let sees_problems = !machines.is_empty() || who.may_everywhere(host, Permission::Inspect);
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
            disk_stalled: Some(sees_problems && host.delays.is_stalled()),
            memory: Some(crate::process::memory()),
            test_switches: switches::in_use(),
            // They may name any machine.
            alarms: if who.may_everywhere(host, Permission::Inspect) {
                alarms(self.machines.shared(), self.machines.problems(ReportScope::Host).all())
                    .into_iter()
                    .chain(not_started)
                    .chain(self.machines.unreachable_machines_warning())
                    .chain(of_cluster.flat_map(|cluster| self.machines.problems(cluster).all()))
                    .collect()
            } else {
                Vec::new()
            },
            ..HostStatus::default()
        }
    }

    /// The status of a machine. `digest` is its state digest with the index at which it holds, if it was asked for.
    fn machine_status(&self, machine: &Machine, digest: Option<(Index, String)>) -> MachineStatus {
        let shared = self.machines.shared();
        let group = &machine.group;
        let reader = &machine.reader;
        let leadership = group.leadership();
        let reported = feature_problems(self.machines, machine);
        // The two indexes are equal unless entries were applied between the two reads. A digest means nothing without
        // its index.
        let (effects_index, effects) = reader.effect_digest();
        let (applied_index, digest) = digest.unwrap_or((effects_index, String::new()));
        let effect_digest = if effects_index == applied_index { hexadecimal(&effects) } else { String::new() };
        let members = group.members();
        let role = match leadership.role {
            Role::Leader => WireRole::Leader,
            Role::Follower if members.learners.contains(&self.machines.shared().host.id()) => WireRole::Learner,
            Role::Follower => WireRole::Follower,
            Role::Candidate | Role::PreCandidate => WireRole::Candidate,
        };
        let others =
            members.voters.iter().chain(&members.learners).filter(|id| **id != self.machines.shared().host.id());
        let match_index = |id| if leadership.role == Role::Leader { group.match_index(id) } else { 0 };
        let voters: BTreeSet<NodeId> = members.voters.iter().chain(&members.voters_outgoing).copied().collect();
        let record = self.machines.shared().host.directory.current().machines.get(&group.id).cloned();
        MachineStatus {
            voters: voters.into_iter().collect(),
            wanted_voters: record.map(|record| record.voters.clone()).unwrap_or_default(),
            cannot_lead_yet: group.newest_applied_index() < group.positions.members.get()
                || group.positions.lacks_due_entries(group.newest_applied_index()),
            machine: self.machines.shared().host.machine_name(group.id),
            role: role.into(),
            leader_id: leadership.leader,
            leader_address: self.machines.shared().host.client_address(leadership.leader),
            term: leadership.term,
            last_index: group.positions.last.get(),
            commit_index: group.positions.commit.get(),
            applied_index,
            module: reader.active().map(|active| module_info(&active.record, true)),
            peers: others.map(|id| self.peer_status(*id, match_index(*id))).collect(),
            digest,
            halted: group.status.halted().map(|why| why.to_string()).unwrap_or_default(),
            changes_engine: group.status.current().waits_for_engine(),
            unsettled: group.status.unsettled().is_some(),
            calls: Some(machine.call_summary()),
            effect_digest,
            verified_index: group.digests.verified_index(reader),
            engine: telegraft_machine::engine_name().into(),
            alarms: group.doubts.warning().into_iter().chain(reader.warnings()).chain(reported.warnings).collect(),
            troubles: troubles(&shared.host, &shared.damage, group, reader, reported.troubles)
                .into_iter()
                .chain(self.machines.directory_trouble(group))
                .collect(),
        }
    }

    /// The status of a machine that cannot be started on this host. Its peers tell a client which other hosts to ask.
    fn failed_status(&self, group: u64, why: &str) -> MachineStatus {
        let directory = self.machines.shared().host.directory.current();
        let voters = directory.machines.get(&group).into_iter().flat_map(|record| &record.voters);
        MachineStatus {
            machine: self.machines.shared().host.machine_name(group),
            halted: format!("it cannot be started, and this host tries again: {why}"),
            engine: telegraft_machine::engine_name().into(),
            peers: voters
                .filter(|id| **id != self.machines.shared().host.id())
                .map(|id| self.peer_status(*id, 0))
                .collect(),
            ..MachineStatus::default()
        }
    }

    /// Describes the peer `id` for a machine's status. If this host does not know the peer, its addresses are empty and
    /// it counts as not connected.
    fn peer_status(&self, id: NodeId, match_index: Index) -> PeerStatus {
        let peer = self.machines.shared().host.peer(id);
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

/// Computes the digest of the machine's state. Returns it with the log index at which it holds.
async fn state_digest(machine: &Machine) -> Result<(Index, String), Refusal> {
    let reader = machine.reader.clone();
    let computed = tokio::task::spawn_blocking(move || reader.state_digest()).await;
    let computed = computed.map_err(|e| {
        Refusal::defect("the digest panicked: this is a bug in Telegraft; please report it").caused_by(e)
    })?;
    computed.map_err(|fault| {
        if fault.kind == FaultKind::Damaged {
            machine.group.report_damage(&fault);
        }
        Refusal::read_failed(fault)
    })
}

/// The hosts of the cluster, as this one knows them.
pub fn host_infos(machines: &Machines, directory: &State) -> Vec<HostInfo> {
    let mut groups = machines.members();
    // By host: the numbers of its replicas and of its votes.
    let mut counts = BTreeMap::<NodeId, (u32, u32)>::new();
    for GroupMembers { members, .. } in &groups {
        let all = [&members.voters, &members.voters_outgoing, &members.learners, &members.learners_next];
        for id in all.into_iter().flatten().collect::<BTreeSet<_>>() {
            let (replicas, votes) = counts.entry(*id).or_default();
            *replicas += 1;
            *votes += u32::from(members.voters.contains(id));
        }
    }
    groups.retain(|one| directory.machines.get(&one.group).is_some_and(|record| is_on_all_hosts(record)));
    let hosts = directory.present_hosts().map(|host| {
        let id = host.id;
        let (replicas, votes) = counts.get(&host.id).copied().unwrap_or_default();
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
            connected: !machines.shared().host.is_down(id),
            replicas,
            votes,
        }
    });
    hosts.collect()
}
