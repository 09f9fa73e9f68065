//! The troubles of this host as a whole. `telegraft status` prints this list, and the planner gets its worst entry, so
//! both know the same. Owns what each trouble means for new replicas.

use telegraft_ports::overdue::WaitKind;
use telegraft_proto::internal::HostHealth;
use telegraft_server_base::admission::pressure;
use telegraft_server_member::{
    calling::certificate_names,
    host::{condition, state::HostState},
};
use telegraft_server_replica::{ReplicaServices, group::damage::DamageTracker, integrity::damaged_log};

use super::failures::MEMORY_FACTOR;
use crate::machines::Machines;

/// One trouble of a host.
pub struct HostTrouble {
    /// What is wrong, and what to do.
    pub text: String,
    /// The host's health because of it.
    health: HostHealth,
}

/// The present troubles of this host.
pub fn troubles(host: &HostState, damage: &DamageTracker) -> Vec<HostTrouble> {
    let unfit = |text: String| HostTrouble { text, health: HostHealth::Unfit };
    let mut troubles = Vec::new();
    troubles.extend(damaged_log::describe_table_damage(damage).map(unfit));
    for port in host.ports.all().into_iter().filter(|port| port.open_connections() >= port.max) {
        let text = format!(
            "the {} port has {} connections and refuses more: {}; see docs/operating/cluster.md",
            port.name,
            port.max,
            port.advice()
        );
        troubles.push(HostTrouble { text, health: HostHealth::Doubtful });
    }
    if host.space.is_full() {
        troubles.extend(host.space.describe(&host.settings.disk).map(unfit));
    }
    troubles.extend(condition::clock_problem(host, host.clock.now_us()).map(unfit));
    for (label, text) in host.delays.problems() {
        // A bucket or a name server that hangs does so for all hosts, and replicas need neither.
        let spares_replicas = WaitKind::ALL.iter().any(|work| work.label() == label && !work.needs_data_disk());
        troubles
            .push(HostTrouble { text, health: if spares_replicas { HostHealth::Sound } else { HostHealth::Unfit } });
    }
    troubles
}

/// This host's health for the planner: the worst of its [`troubles`], and of the problems that `telegraft status` lists
/// elsewhere, such as a refusal by its peers, a quarantined replica, recent damage, or a shortage of memory.
pub(super) fn own_health(machines: &Machines) -> HostHealth {
    let ReplicaServices { host, damage, .. } = machines.shared();
    let is_refused = host.peers.shut_out_message().is_some() || certificate_names::trouble(host).is_some();
    let has_quarantine = machines.running.replicas().iter().any(|replica| replica.group.status.has_forked());
    let retention = host.settings.heal.after.saturating_mul(MEMORY_FACTOR);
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
