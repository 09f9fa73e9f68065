//! The status of this host, of the cluster and of its machines. Owns what a caller may see of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use telegraft_conditions::kinds::replicas::MACHINE_NOT_STARTED;
use telegraft_directory::{GroupMembers, Permission, State, is_on_all_hosts};
use telegraft_ports::FaultKind;
use telegraft_proto::{
    internal::HostState as Standing,
    v1::{
        ControllerStatus, GetReplicas, GetStatus, HostInfo, HostState as WireState, HostStatus, MachineStatus,
        PeerStatus, ReplicaList, Role as WireRole,
    },
};
use telegraft_raft::{Index, NodeId, Role};
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::{
    activations::requests::module_info,
    machines::{Machine, Machines, group_members::is_joining},
    switches,
};

use crate::{
    conditions::{Conditions, Source},
    listing,
    overview::machine_activities,
};

/// Describes a host and its machines for `telegraft status`.
pub struct Report<'m> {
    machines: &'m Arc<Machines>,
}

impl<'m> Report<'m> {
    /// The report of a host.
    pub fn new(machines: &'m Arc<Machines>) -> Self {
        Self { machines }
    }

    /// The status of this host, of the cluster, and of the machines that `who` may see.
    pub async fn status(&self, who: &Who, request: &GetStatus) -> Result<HostStatus, Refusal> {
        let host = &self.machines.host;
        let mut machines = BTreeMap::new();
        let mut all = self.machines.running.all();
        all.retain(|machine| who.may(host, Permission::Inspect, &host.machine_name(machine.group.id)));
        futures::future::join_all(all.iter().map(|machine| machine.group.refresh())).await;
        for machine in &all {
            let wants_this_digest =
                || request.digest_of.is_empty() || request.digest_of == host.machine_name(machine.group.id);
            let digest = if request.digest && wants_this_digest() { Some(state_digest(machine).await?) } else { None };
            machines.insert(machine.group.id, self.machine_status(machine, digest));
        }
        let conditions = Conditions::collect(self.machines, &all);
        let not_started = conditions.list.iter().filter(|reported| *reported.condition.kind == MACHINE_NOT_STARTED);
        for group in not_started.filter_map(|reported| reported.group) {
            if who.may(host, Permission::Inspect, &host.machine_name(group)) {
                machines.insert(group, self.failed_status(group));
            }
        }
        let directory = host.directory.current();
        Ok(HostStatus {
            hosts: host_infos(self.machines, &directory),
            directory_index: directory.index,
            vacancies: directory.vacancies().collect(),
            applicants: host.outsiders.applicants(&directory),
            controllers: self.controllers(who),
            ..self.host_status(who, machines, conditions)
        })
    }

    /// The status and the activity of those of the named machines that run here, and that `who` may see. For an
    /// overview, the status also has the other machines' conditions, and the controllers.
    pub async fn replica_list(&self, who: &Who, request: &GetReplicas) -> Result<ReplicaList, Refusal> {
        let permitted = request.machines.iter().filter(|name| who.may(&self.machines.host, Permission::Inspect, name));
        let mut machines: Vec<_> = permitted.filter_map(|name| self.machines.running.by_name(name)).collect();
        // The status lists machines in the order of their groups, and the activity must match it.
        machines.sort_by_key(|machine| machine.group.id);
        machines.dedup_by_key(|machine| machine.group.id);
        futures::future::join_all(machines.iter().map(|machine| machine.group.refresh())).await;
        let conditions =
            if request.overview { self.all_conditions().await? } else { Conditions::collect(self.machines, &machines) };
        let activity = machine_activities(&machines, &conditions);
        let replicas = machines.iter().map(|machine| (machine.group.id, self.machine_status(machine, None))).collect();
        let mut status = self.host_status(who, replicas, conditions);
        // This list has no machine that could not be started, so the host's own texts must tell of them.
        if who.may_everywhere(&self.machines.host, Permission::Inspect) {
            status.alarms.extend(self.machines.running.start_failures_summary());
        }
        if request.overview {
            status.controllers = self.controllers(who);
        }
        Ok(ReplicaList { status: Some(status), activity })
    }

    /// Looks at all machines. The console asks for that every few seconds, so it must not delay Raft's messages.
    async fn all_conditions(&self) -> Result<Conditions, Refusal> {
        let machines = self.machines.clone();
        let collected = tokio::task::spawn_blocking(move || Conditions::collect(&machines, &machines.running.all()));
        collected.await.map_err(|error| {
            Refusal::defect("listing the conditions panicked: this is a bug in Telegraft; please report it")
                .caused_by(error)
        })
    }

    /// This host's controllers. Their errors may name any machine, so `who` must be allowed to inspect all.
    fn controllers(&self, who: &Who) -> Vec<ControllerStatus> {
        if !who.may_everywhere(&self.machines.host, Permission::Inspect) {
            return Vec::new();
        }
        self.machines.controllers.statuses().into_iter().map(listing::controller).collect()
    }

    /// The status of this host, as `who` may see it. `machines` has those that `who` may see, by their groups.
    fn host_status(&self, who: &Who, machines: BTreeMap<u64, MachineStatus>, conditions: Conditions) -> HostStatus {
        let host = &self.machines.host;
        let Conditions { mut list, margin, checked_backups } = conditions;
        let sees_all = who.may_everywhere(host, Permission::Inspect);
        // A caller who may inspect some machine here learns what keeps the host from serving it, such as a stalled
        // disk. The host's other conditions, and the margin, may name any machine.
        let sees_problems = sees_all || !machines.is_empty();
        list.retain(|reported| match reported.group {
            _ if sees_all => true,
            Some(group) => who.may(host, Permission::Inspect, &host.machine_name(group)),
            None => sees_problems && reported.source == Source::Check && reported.fails_status(),
        });
        let mut status = HostStatus {
            cluster: host.member.cluster.clone(),
            cluster_id: host.member.cluster_id.to_string(),
            host_id: host.id(),
            client_address: host.address.client.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_ms: u64::try_from(host.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            waiting: String::new(),
            draining: host.directory.current().host(host.id()).is_some_and(|own| own.state() == Standing::Draining),
            disk_free_bytes: host.space.free_bytes(),
            disk_stalled: Some(sees_problems && host.delays.is_stalled()),
            memory: Some(crate::process::memory()),
            test_switches: switches::in_use(),
            margin: if sees_all { margin.map(Into::into) } else { None },
            checked_backups: if sees_all { checked_backups } else { None },
            ..HostStatus::default()
        };
        listing::fill(&mut status, machines, &list, |group| host.machine_name(group), sees_all);
        status
    }

    /// The status of a machine, without what follows from its conditions. `digest` is its state digest with the index at
    /// which it holds, if it was asked for.
    fn machine_status(&self, machine: &Machine, digest: Option<(Index, String)>) -> MachineStatus {
        let group = &machine.group;
        let reader = &machine.reader;
        let leadership = group.leadership();
        // The two indexes are equal unless entries were applied between the two reads. A digest means nothing without
        // its index.
        let (effects_index, effects) = reader.effect_digest();
        let (applied_index, digest) = digest.unwrap_or((effects_index, String::new()));
        let effect_digest = if effects_index == applied_index { hexadecimal(&effects) } else { String::new() };
        let members = group.members();
        let role = match leadership.role {
            Role::Leader => WireRole::Leader,
            Role::Follower if members.learners.contains(&self.machines.host.id()) => WireRole::Learner,
            Role::Follower => WireRole::Follower,
            Role::Candidate | Role::PreCandidate => WireRole::Candidate,
        };
        let others = members.voters.iter().chain(&members.learners).filter(|id| **id != self.machines.host.id());
        let match_index = |id| if leadership.role == Role::Leader { group.match_index(id) } else { 0 };
        let voters: BTreeSet<NodeId> = members.voters.iter().chain(&members.voters_outgoing).copied().collect();
        let record = self.machines.host.directory.current().machines.get(&group.id).cloned();
        MachineStatus {
            voters: voters.into_iter().collect(),
            wanted_voters: record.map(|record| record.voters.clone()).unwrap_or_default(),
            cannot_lead_yet: group.newest_applied_index() < group.positions.members.get()
                || group.positions.lacks_due_entries(group.newest_applied_index()),
            machine: self.machines.host.machine_name(group.id),
            role: role.into(),
            leader_id: leadership.leader,
            leader_address: self.machines.host.client_address(leadership.leader),
            term: leadership.term,
            last_index: group.positions.last.get(),
            commit_index: group.positions.commit.get(),
            applied_index,
            module: reader.active().map(|active| module_info(&active.record, true)),
            peers: others.map(|id| self.peer_status(*id, match_index(*id))).collect(),
            digest,
            unsettled: group.status.unsettled().is_some(),
            calls: Some(machine.call_summary()),
            effect_digest,
            verified_index: group.digests.verified_index(reader),
            engine: telegraft_machine::engine_name().into(),
            ..MachineStatus::default()
        }
    }

    /// The status of a machine that cannot be started on this host. Its peers tell a client which other hosts to ask.
    fn failed_status(&self, group: u64) -> MachineStatus {
        let directory = self.machines.host.directory.current();
        let voters = directory.machines.get(&group).into_iter().flat_map(|record| &record.voters);
        MachineStatus {
            machine: self.machines.host.machine_name(group),
            engine: telegraft_machine::engine_name().into(),
            peers: voters.filter(|id| **id != self.machines.host.id()).map(|id| self.peer_status(*id, 0)).collect(),
            ..MachineStatus::default()
        }
    }

    /// Describes the peer `id` for a machine's status. If this host does not know the peer, its addresses are empty and
    /// it counts as not connected.
    fn peer_status(&self, id: NodeId, match_index: Index) -> PeerStatus {
        let peer = self.machines.host.peer(id);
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
    let mut groups = machines.members.known();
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
            connected: !machines.host.is_down(id),
            replicas,
            votes,
        }
    });
    hosts.collect()
}
