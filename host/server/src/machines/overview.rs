//! All machines of this host at a glance, and their status and activity, for monitoring. Owns which of thousands are shown one
//! by one, and what a caller may see of them.

use std::{collections::BTreeSet, sync::Arc};

use telegraft_directory::{GroupMembers, Permission, State};
use telegraft_ports::FaultKind;
use telegraft_proto::{
    internal::HostState as Standing,
    v1::{
        HostActivity, HostInfo, HostState as WireState, HostStatus, MachineActivity, MachineStatus, PeerStatus,
        ReplicaList, Role as WireRole,
    },
};
use telegraft_raft::{Index, NodeId, Role};

use super::{
    Machine, Machines,
    problems::{OfMachine, Problems},
};
use crate::{
    access::who::Who,
    host::troubles::{alarms, troubles},
    membership::group_members::is_joining,
    modules::requests::module_info,
    refusal::Refusal,
    telemetry::{histogram::micros, http::process, meters::METERS},
};

/// Maximum number of machines in a report of activity.
const MACHINES_MAX: usize = 1_000;
/// The part of its limit above which the size of a machine's data counts as a problem.
const USAGE_NOTABLE: f64 = 0.8;

/// The machines of this host, counted.
#[derive(Default)]
pub struct Overview {
    /// Number of machines that run here.
    pub running: u64,
    /// Number of those whose databases are open.
    pub open: u64,
    /// Number of those that this host leads.
    pub leading: u64,
    /// Number of those that are quiescent.
    pub quiescent: u64,
    /// Number of those that know no leader.
    pub without_leader: u64,
    /// Number of those that are halted, except for an upgrade.
    pub halted: u64,
    /// Number of those that fail a check.
    pub not_ready: u64,
    /// Number of groups, with the directory, in which other hosts have contradicted this one.
    pub contradicted: u64,
    /// Number of machines that could not be started.
    pub failed: u64,
    /// The largest number of committed entries that a machine has yet to apply.
    pub apply_lag_max: u64,
    /// The largest part of its limit that a machine's data takes.
    pub database_usage_max: f64,
    /// The machines to show: `main`, then those with a problem, then those that are open or behind.
    pub shown: Vec<Arc<Machine>>,
    /// Number of further machines of these kinds.
    pub not_shown: u64,
}

impl Machine {
    /// Computes the digest of the machine's state. Returns it with the log index at which it holds.
    async fn state_digest(&self) -> Result<(Index, String), Refusal> {
        let reader = self.reader.clone();
        let computed = tokio::task::spawn_blocking(move || reader.state_digest()).await;
        let computed = computed.map_err(|e| {
            Refusal::defect("the digest panicked: this is a bug in Telegraft; please report it").caused_by(e)
        })?;
        computed.map_err(|fault| {
            if fault.kind == FaultKind::Damaged {
                self.group.report_damage(&fault);
            }
            Refusal::unread(fault)
        })
    }
}

impl Machines {
    /// Looks at all machines, and chooses at most `shown_max` of them.
    pub fn overview(&self, problems: &Problems, shown_max: usize) -> Overview {
        let (main, failed) = (self.main_group(), self.all_failed().len() as u64);
        let (mut all, mut ranked) = (Overview { failed, ..Overview::default() }, Vec::new());
        all.contradicted = self.replicas().iter().filter(|replica| replica.group.doubts.count() > 0).count() as u64;

        for machine in self.all() {
            let group = &machine.group;
            let (is_open, lag) = (group.files.are_open(), group.apply_lag());
            let not_ready = group.failed_check(&machine.host).is_some();
            let (bytes, bytes_max) = machine.database_usage();
            let usage = if bytes_max == 0 { 0.0 } else { bytes as f64 / bytes_max as f64 };
            all.running += 1;
            all.open += u64::from(is_open);
            all.leading += u64::from(group.leads());
            all.quiescent += u64::from(group.is_quiescent());
            all.without_leader += u64::from(group.leader() == 0 || group.is_cut_off(&machine.host));
            all.halted += u64::from(group.status.now().needs_repair());
            all.not_ready += u64::from(not_ready);
            all.apply_lag_max = all.apply_lag_max.max(lag);
            all.database_usage_max = all.database_usage_max.max(usage);
            let has_warning = group.doubts.count() > 0 || !machine.reader.alarms().is_empty();
            let has_problem =
                not_ready || usage > USAGE_NOTABLE || has_warning || problems.of_machine(group.id).is_some();
            if let Some(rank) = [Some(group.id) == main, has_problem, is_open || lag > 0].iter().position(|is| *is) {
                ranked.push((rank, machine));
            }
        }
        // The sort is stable, so the same machines are shown each time.
        ranked.sort_by_key(|(rank, _)| *rank);
        all.not_shown = ranked.len().saturating_sub(shown_max) as u64;
        all.shown = ranked.into_iter().take(shown_max).map(|(_, machine)| machine).collect();
        all
    }
}

impl Machines {
    /// The status of this host, of the cluster, and of the machines that `who` may see.
    pub async fn status(&self, who: &Who, with_digests: bool) -> Result<HostStatus, Refusal> {
        let host = &self.shared.host;
        let mut machines = Vec::new();
        let mut all = self.all();
        all.retain(|machine| who.may(host, Permission::Inspect, &host.machine_name(machine.group.id)));
        futures::future::join_all(all.iter().map(|machine| machine.group.refresh())).await;
        let problems = self.problems();
        for machine in all {
            let digest = if with_digests { Some(machine.state_digest().await?) } else { None };
            machines.push(self.machine_status(&machine, &problems, digest));
        }
        let failed = self.all_failed().into_iter().map(|(group, why)| self.failed_status(group, &why));
        let failed: Vec<_> = failed.filter(|failed| who.may(host, Permission::Inspect, &failed.machine)).collect();
        // One may have started just now.
        machines.retain(|machine| failed.iter().all(|failed| failed.machine != machine.machine));
        machines.extend(failed);
        let directory = host.directory.current();
        Ok(HostStatus {
            hosts: self.host_infos(&directory),
            directory_index: directory.index,
            vacancies: directory.vacancies().collect(),
            applicants: host.outsiders.applicants(&directory),
            ..self.host_status(who, &problems, machines)
        })
    }

    /// The status and the activity of those of the named machines that run here, and that `who` may see.
    pub async fn replica_list(&self, who: &Who, names: &[String]) -> ReplicaList {
        let permitted = names.iter().filter(|name| who.may(&self.shared.host, Permission::Inspect, name));
        let machines: Vec<_> = permitted.filter_map(|name| self.running_as(name)).collect();
        futures::future::join_all(machines.iter().map(|machine| machine.group.refresh())).await;
        let problems = self.problems();
        let status = machines.iter().map(|machine| self.machine_status(machine, &problems, None)).collect();
        ReplicaList {
            status: Some(self.host_status(who, &problems, status)),
            activity: machines.iter().map(|machine| of_machine(machine, &problems)).collect(),
        }
    }

    /// The hosts of the cluster, as this one knows them.
    pub fn host_infos(&self, directory: &State) -> Vec<HostInfo> {
        let groups = self.members();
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
                connected: !self.shared.host.is_down(id),
                replicas: count(&|group| group.has_replica(id)),
                votes: count(&|group| group.members.voters.contains(&id)),
            }
        });
        hosts.collect()
    }

    /// The status of this host, as `who` may see it.
    fn host_status(&self, who: &Who, problems: &Problems, machines: Vec<MachineStatus>) -> HostStatus {
        let host = &self.shared.host;
        let lists_failed = machines.iter().any(|machine| machine.role() == WireRole::Unspecified);
        let of_cluster = problems.of_cluster.iter().filter(|_| self.directory().group.leads()).cloned();
        let not_started = self.not_started().filter(|_| !lists_failed);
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
                true => alarms(&self.shared, problems)
                    .into_iter()
                    .chain(not_started)
                    .chain(self.out_of_reach())
                    .chain(of_cluster)
                    .collect(),
                false => Vec::new(),
            },
            ..HostStatus::default()
        }
    }

    /// The status of a machine. `digest` is its state digest with the index at which it holds, if it was asked for.
    fn machine_status(&self, machine: &Machine, problems: &Problems, digest: Option<(Index, String)>) -> MachineStatus {
        let (group, reader) = (&machine.group, &machine.reader);
        let (leadership, reported) = (group.leadership(), reported(machine, problems));
        // The two indexes are equal unless entries were applied between the two reads. A digest means nothing without
        // its index.
        let (effects_index, effects) = reader.effect_digest();
        let (applied_index, digest) = digest.unwrap_or((effects_index, String::new()));
        let effect_digest = if effects_index == applied_index { hexadecimal(&effects) } else { String::new() };
        let members = group.members();
        let role = match leadership.role {
            Role::Leader => WireRole::Leader,
            Role::Follower if members.learners.contains(&self.shared.host.id()) => WireRole::Learner,
            Role::Follower => WireRole::Follower,
            Role::Candidate | Role::PreCandidate => WireRole::Candidate,
        };
        let others = members.voters.iter().chain(&members.learners).filter(|id| **id != self.shared.host.id());
        let match_index = |id| if leadership.role == Role::Leader { group.match_index(id) } else { 0 };
        let voters: BTreeSet<NodeId> = members.voters.iter().chain(&members.voters_outgoing).copied().collect();
        let record = self.shared.host.directory.current().machines.get(&group.id).cloned();
        MachineStatus {
            voters: voters.into_iter().collect(),
            wanted_voters: record.map(|record| record.voters.clone()).unwrap_or_default(),
            machine: self.shared.host.machine_name(group.id),
            role: role.into(),
            leader_id: leadership.leader,
            leader_address: self.shared.host.client_address(leadership.leader),
            term: leadership.term,
            last_index: group.positions.last.get(),
            commit_index: group.positions.commit.get(),
            applied_index,
            module: reader.active().map(|active| module_info(&active.record, true)),
            peers: others.map(|id| self.peer_status(*id, match_index(*id))).collect(),
            digest,
            halted: group.status.halted().map(|why| why.to_string()).unwrap_or_default(),
            changes_engine: group.status.now().waits_for_engine(),
            calls: Some(machine.call_summary()),
            effect_digest,
            verified_index: reader.verified_index(),
            engine: telegraft_machine::engine_name().into(),
            alarms: group.doubts.warning().into_iter().chain(reader.alarms()).chain(reported.warnings).collect(),
            troubles: troubles((&self.shared.host, &self.shared.damage), group, reader, reported.troubles)
                .into_iter()
                .chain(self.directory_trouble(group))
                .collect(),
        }
    }

    /// The status of a machine that cannot be started on this host. Its peers tell a client which other hosts to ask.
    fn failed_status(&self, group: u64, why: &str) -> MachineStatus {
        let directory = self.shared.host.directory.current();
        let voters = directory.machines.get(&group).into_iter().flat_map(|record| &record.voters);
        MachineStatus {
            machine: self.shared.host.machine_name(group),
            halted: format!("it cannot be started, and this host tries again: {why}"),
            engine: telegraft_machine::engine_name().into(),
            peers: voters.filter(|id| **id != self.shared.host.id()).map(|id| self.peer_status(*id, 0)).collect(),
            ..MachineStatus::default()
        }
    }

    fn peer_status(&self, id: NodeId, match_index: Index) -> PeerStatus {
        let peer = self.shared.host.peer(id);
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

/// What this host and its most notable machines have done so far.
pub fn activity(machines: &Machines) -> HostActivity {
    let (host, problems) = (&machines.shared().host, machines.problems());
    let overview = machines.overview(&problems, MACHINES_MAX);
    HostActivity {
        host_id: host.id(),
        uptime_us: micros(host.started.elapsed()),
        cpu_us: process::cpu_us(),
        resident_bytes: process::resident_bytes().unwrap_or_default(),
        disk_free_bytes: host.space.free_bytes(),
        connections: host.ports.client.open(),
        writes: METERS.writes.time.count(),
        reads: METERS.reads.time.count(),
        failed: METERS.calls_failed(),
        log_syncs: METERS.log_sync.count(),
        log_sync_us: METERS.log_sync.sum_us(),
        machines_running: overview.running,
        machines_leading: overview.leading,
        not_ready: machines.not_ready().unwrap_or_default(),
        machines: overview.shown.iter().map(|machine| of_machine(machine, &problems)).collect(),
    }
}

/// What the features report of a machine, if this host leads it.
fn reported(machine: &Machine, problems: &Problems) -> OfMachine {
    problems.of_machine(machine.group.id).filter(|_| machine.group.leads()).cloned().unwrap_or_default()
}

fn of_machine(machine: &Machine, problems: &Problems) -> MachineActivity {
    let OfMachine { troubles, warnings } = reported(machine, problems);
    let (group, positions) = (&machine.group, &machine.group.positions);
    let (database_bytes, database_bytes_max) = machine.database_usage();
    let module = machine.reader.active().map(|active| format!("{} {}", active.record.name, active.record.version));
    MachineActivity {
        name: machine.host.machine_name(group.id),
        leader_id: group.leader(),
        module: module.unwrap_or_default(),
        entries: positions.entries_applied.get(),
        apply_us: positions.apply_us.get(),
        reads: positions.reads.get(),
        apply_lag: group.apply_lag(),
        database_bytes,
        database_bytes_max,
        failed_check: group.failed_check(&machine.host).map(|(name, _)| name.to_owned()).unwrap_or_default(),
        quiescent: group.is_quiescent(),
        notices: [troubles, warnings].concat(),
    }
}
