//! All machines of this host at a glance, and their status and activity, for monitoring. Owns which of thousands are shown one
//! by one, and what a caller may see of them.

use std::{collections::BTreeSet, sync::Arc};

use telegraft_directory::{DIRECTORY_GROUP, GroupMembers, MAIN_NAME, Permission, State, has_replica};
use telegraft_ports::FaultKind;
use telegraft_proto::{
    internal::{HostState as Standing, WebhookProgress},
    v1::{
        HostActivity, HostInfo, HostState as WireState, HostStatus, MachineActivity, MachineStatus, PeerStatus,
        ReplicaList, Role as WireRole,
    },
};
use telegraft_raft::{Index, NodeId, Role};

use super::{Logs, Machine, Machines};
use crate::{
    access::{expiry::Due, who::Who},
    events::webhooks::requests::held_warnings,
    host::{
        checks::Check,
        troubles::{alarms, failing_webhooks, stopped, troubles},
    },
    membership::group_members::is_joining,
    modules::requests::module_info,
    outgoing::backlog::{Backlog, Backlogs},
    refusal::Refusal,
    rollouts,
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
    /// Number of those that have parked alarms.
    pub with_parked_alarms: u64,
    /// Number of those that have alarms which wait for a release.
    pub with_held_alarms: u64,
    /// Their calls.
    pub calls: Backlogs,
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
                self.group.report_damage(&self.host, &fault);
            }
            Refusal::unread(fault)
        })
    }

    /// The machine's calls if this host leads it. All replicas have them, so only the leader describes them.
    fn led_calls(&self) -> Option<Backlog> {
        self.group.leads().then(|| self.outgoing.backlog(self.host.clock.now_us()))
    }

    /// Describes the machine's parked results.
    fn parked_results(&self) -> Option<String> {
        self.led_calls()?.trouble(|| self.host.machine_name(self.group.id))
    }

    /// The number of the machine's alarms that wait for a release.
    pub fn held_alarms(&self) -> u64 {
        if self.outgoing.summary().alarms_held { self.reader.alarm_summary().count } else { 0 }
    }

    /// Describes them, if this host leads the machine.
    fn alarm_hold(&self) -> Option<String> {
        let held = self.held_alarms();
        (held > 0 && self.group.leads()).then(|| {
            format!(
                "the module's alarms ({held} set) are held since the restore: `telegraft machine calls release --machine {}` \
                 lets them fire",
                self.host.machine_name(self.group.id)
            )
        })
    }

    /// Describes the webhooks, the calls and the alarms that wait.
    fn delays(&self) -> impl Iterator<Item = String> + use<> {
        let calls = self.led_calls().and_then(|calls| calls.warning(|| self.host.machine_name(self.group.id)));
        failing_webhooks(&self.host, &self.group).into_iter().chain(calls).chain(self.alarm_hold())
    }

    /// The logical size of the machine's data and its limit, in bytes. The limit is 0 while no module is active.
    pub fn database_usage(&self) -> (u64, u64) {
        (self.reader.data_bytes(), self.reader.active().map_or(0, |active| active.limits.database_bytes))
    }
}

impl Machines {
    /// Looks at all machines, and chooses at most `shown_max` of them.
    pub fn overview(&self, shown_max: usize) -> Overview {
        let (main, failed) = (self.main_group(), self.failed.lock().len() as u64);
        let (mut all, mut ranked) = (Overview { failed, ..Overview::default() }, Vec::new());
        all.contradicted = self.replicas().iter().filter(|replica| replica.group.doubts.count() > 0).count() as u64;
        let directory = self.shared.host.directory.current();
        let fails = |progress: &WebhookProgress| progress.stopped || !progress.failure.is_empty();
        let failing = directory.webhooks.values().flat_map(|webhook| directory.webhook_progress(webhook));
        let (failing, now_us): (BTreeSet<u64>, _) = (
            failing.filter(|(_, progress)| fails(progress)).map(|(machine, _)| machine.group).collect(),
            self.shared.host.clock.now_us(),
        );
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
            let has_parked = machine.reader.alarm_summary().parked > 0;
            all.with_parked_alarms += u64::from(has_parked);
            let has_held = machine.held_alarms() > 0;
            all.with_held_alarms += u64::from(has_held);
            let has_warning = has_held || group.doubts.count() > 0 || !machine.reader.alarms().is_empty();
            let is_delayed = all.calls.add(&machine.outgoing.backlog(now_us)) || failing.contains(&group.id);
            let has_problem = not_ready || has_parked || is_delayed || usage > USAGE_NOTABLE || has_warning;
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

    /// The checks of a machine on this host; `None` if no machine has this name.
    pub fn checks(&self, name: &str) -> Option<Vec<Check>> {
        let checks = self.checks_of_machine(name);
        let Some(why) = self.directory_quarantine() else { return checks };
        // Such a directory does not know which machines exist.
        Some(checks.into_iter().flatten().chain([("directory", Some(why))]).collect())
    }

    /// If a machine's replicas are on other hosts, this one forwards its calls, and only knows whether it reaches them.
    fn checks_of_machine(&self, name: &str) -> Option<Vec<Check>> {
        let host = &self.shared.host;
        let Some(record) = host.directory.current().machine(name).cloned() else {
            return (name == MAIN_NAME).then(|| vec![("started", self.not_ready())]);
        };
        if let Some(machine) = self.of_group(record.group) {
            return Some([("started", None)].into_iter().chain(machine.group.checks(host)).collect());
        }
        if has_replica(&record, host.id()) {
            let why =
                self.failed(record.group).unwrap_or_else(|| format!("the machine {} is being started", record.name));
            return Some(vec![("started", Some(why))]);
        }
        let reached = record.voters.iter().filter(|id| !host.is_down(**id)).count();
        let all = record.voters.len();
        let why =
            (reached <= all / 2).then(|| format!("{reached} of the machine's {all} hosts are connected to this one"));
        Some(vec![("forwarding", why)])
    }

    /// Waits until a table of the log turns out to be damaged, and then has the logs checked: RocksDB does not say whose entries
    /// the damaged block has.
    pub async fn check_logs_after_damage(self: Arc<Self>) {
        let host = &self.shared.host;
        host.damage.until_in_log_table().await;
        let directory = host.directory.current();
        let replicas = directory.machines.values().filter_map(|record| self.replica(record.group));
        replicas.for_each(|replica| replica.check_log(&self.shared));
    }

    /// The size of the logs of all groups, in bytes; 0 if they are in memory.
    pub fn log_bytes(&self) -> u64 {
        match &self.logs {
            Logs::Durable(logs) => logs.group(DIRECTORY_GROUP).map_or(0, |log| log.stats().stored_bytes),
            Logs::Memory(_) => 0,
        }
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
        for machine in all {
            let digest = if with_digests { Some(machine.state_digest().await?) } else { None };
            machines.push(self.machine_status(&machine, digest));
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
            ..self.host_status(who, machines)
        })
    }

    /// The status and the activity of those of the named machines that run here, and that `who` may see.
    pub async fn replica_list(&self, who: &Who, names: &[String]) -> ReplicaList {
        let permitted = names.iter().filter(|name| who.may(&self.shared.host, Permission::Inspect, name));
        let machines: Vec<_> = permitted.filter_map(|name| self.running_as(name)).collect();
        futures::future::join_all(machines.iter().map(|machine| machine.group.refresh())).await;
        let status = machines.iter().map(|machine| self.machine_status(machine, None)).collect();
        ReplicaList {
            status: Some(self.host_status(who, status)),
            activity: machines.iter().map(|machine| of_machine(machine)).collect(),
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

    /// Describes the tokens that expire soon or have expired, the rollouts that have stopped, and the webhooks that are held. All
    /// hosts know them, so only the directory's leader does.
    fn of_directory(&self) -> Vec<String> {
        let host = &self.shared.host;
        if !self.replica(DIRECTORY_GROUP).is_some_and(|directory| directory.group.leads()) {
            return Vec::new();
        }
        let state = host.directory.current();
        let tokens = Due::of(&state.access, host.settings.access.expiry_alarm).alarms();
        [tokens, rollouts::shown::warnings(&state), held_warnings(self, &state)].concat()
    }

    /// The status of this host, as `who` may see it.
    fn host_status(&self, who: &Who, machines: Vec<MachineStatus>) -> HostStatus {
        let host = &self.shared.host;
        let lists_failed = machines.iter().any(|machine| machine.role() == WireRole::Unspecified);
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
                true => alarms(host)
                    .into_iter()
                    .chain(not_started)
                    .chain(self.out_of_reach())
                    .chain(self.of_directory())
                    .collect(),
                false => Vec::new(),
            },
            ..HostStatus::default()
        }
    }

    /// The status of a machine. `digest` is its state digest with the index at which it holds, if it was asked for.
    fn machine_status(&self, machine: &Machine, digest: Option<(Index, String)>) -> MachineStatus {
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
            calls: Some(machine.outgoing.summary()),
            effect_digest,
            verified_index: reader.verified_index(),
            engine: telegraft_machine::engine_name().into(),
            alarms: group.doubts.warning().into_iter().chain(reader.alarms()).chain(machine.delays()).collect(),
            troubles: troubles(&self.shared.host, group, reader)
                .into_iter()
                .chain(machine.parked_results())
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
    let (host, overview) = (&machines.shared().host, machines.overview(MACHINES_MAX));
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
        machines: overview.shown.iter().map(|machine| of_machine(machine)).collect(),
    }
}

fn of_machine(machine: &Machine) -> MachineActivity {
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
        notices: stopped(&machine.host, group, &machine.reader)
            .into_iter()
            .chain(machine.parked_results())
            .chain(machine.delays())
            .collect(),
    }
}
