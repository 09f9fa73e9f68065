//! The conditions of this host that bear on its replicas. `telegraft status` prints them, and the planner gets the worst
//! of them, so both know the same. Owns what each of them means for new replicas.

use telegraft_conditions::{
    Condition, Kind, Subject,
    kinds::hosts::{CLOCK_OFF, DISK_FULL, DISK_STALLED, HOST_DELAYED, LOG_DAMAGED, PORT_FULL},
};
use telegraft_ports::overdue::WaitKind;
use telegraft_proto::internal::HostHealth;
use telegraft_server_base::admission::pressure;
use telegraft_server_member::{
    calling::certificate_names,
    host::{condition, state::HostState},
};
use telegraft_server_replica::{group::damage::DamageTracker, integrity::damaged_log};

use super::failures::MEMORY_FACTOR;
use crate::machines::RunningMachines;

/// One trouble of a host.
pub struct HostTrouble {
    /// What is wrong.
    pub condition: Condition,
    /// The host's health because of it.
    health: HostHealth,
}

impl HostTrouble {
    fn new(kind: &'static Kind, message: String, health: HostHealth) -> Self {
        Self { condition: Condition::new(kind, Subject::Host, message), health }
    }
}

/// The present troubles of this host.
pub fn troubles(host: &HostState, damage: &DamageTracker) -> Vec<HostTrouble> {
    let unfit = |kind, message| HostTrouble::new(kind, message, HostHealth::Unfit);
    let mut troubles = Vec::new();
    troubles.extend(damaged_log::describe_table_damage(damage).map(|message| unfit(&LOG_DAMAGED, message)));
    for port in host.ports.all().into_iter().filter(|port| port.open_connections() >= port.max) {
        let message = format!(
            "the {} port has {} connections and refuses more: {}; see docs/operating/resources.md",
            port.name,
            port.max,
            port.advice()
        );
        troubles.push(HostTrouble::new(&PORT_FULL, message, HostHealth::Doubtful));
    }
    if host.space.is_full() {
        troubles.extend(host.space.describe(&host.settings.disk).map(|message| unfit(&DISK_FULL, message)));
    }
    troubles.extend(condition::clock_problem(host, host.clock.now_us()).map(|message| unfit(&CLOCK_OFF, message)));
    troubles.extend(delays(host));
    troubles
}

/// The troubles of waits that are overdue or far too slow. Never waits for the disk.
pub fn delays(host: &HostState) -> Vec<HostTrouble> {
    let trouble = |(label, message): (&str, String)| match WaitKind::ALL.iter().find(|work| work.label() == label) {
        Some(work) if work.needs_data_disk() => HostTrouble::new(&DISK_STALLED, message, HostHealth::Unfit),
        // A bucket or a name server that hangs does so for all hosts, and replicas need neither.
        Some(_) => HostTrouble::new(&HOST_DELAYED, message, HostHealth::Sound),
        None => HostTrouble::new(&HOST_DELAYED, message, HostHealth::Unfit),
    };
    host.delays.problems().into_iter().map(trouble).collect()
}

/// This host's health for the planner: the worst of its [`troubles`], and of the problems that `telegraft status` lists
/// elsewhere, such as a refusal by its peers, a quarantined replica, recent damage, or a shortage of memory.
pub(super) fn own_health(host: &HostState, damage: &DamageTracker, running: &RunningMachines) -> HostHealth {
    let is_refused = host.peers.shut_out_message().is_some() || certificate_names::trouble(host).is_some();
    let has_quarantine = running.replicas().iter().any(|replica| replica.group.status.has_forked());
    let retention = host.live_settings().heal.after.saturating_mul(MEMORY_FACTOR);
    let had_damage = damage.last_found().is_some_and(|found_at| found_at.elapsed() < retention);
    let health = if is_refused || has_quarantine || host.leading.is_stopping() {
        HostHealth::Unfit
    } else if had_damage || pressure::warning().is_some() {
        HostHealth::Doubtful
    } else {
        HostHealth::Sound
    };
    troubles(host, damage).iter().map(|trouble| trouble.health).fold(health, HostHealth::max)
}
