//! The loop of healing. Owns when the directory's leader runs the [`Planner`], and which hosts it declares lost or
//! returned.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_config::settings::{format_duration, format_roughly};
use telegraft_directory::{
    ClusterFeature, State,
    planner::{HostHistory, Planner, Survey, goal},
};
use telegraft_ports::chain;
use telegraft_proto::internal::{HostFinding, Plan};
use telegraft_raft::NodeId;
use telegraft_server_base::{disk::space::Level, process::periodic, refusal::Refusal};
use telegraft_server_member::host::state::HostState;
use tokio::task::block_in_place;

use super::{
    presence::{Absence, HostObservation, PresenceTracker},
    progress, requests, survey,
};
use crate::machines::Machines;

/// Interval at which hosts are looked at, and at which plans are made while replicas move.
const INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause after a plan that has found nothing to do. It is also the interval at which the placement is
/// compared with its goal, unless there are thousands of machines.
const IDLE_PAUSE: Duration = Duration::from_secs(10);
/// Time limit for one plan.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Watches the hosts as long as this one runs, and heals while it leads the directory.
pub(super) async fn run(machines: Arc<Machines>) {
    let host = &machines.shared().host;
    let idle_pause = IDLE_PAUSE.min(host.settings.heal.after / 10);
    let mut presence = PresenceTracker::new(host.settings.heal.after);
    let mut next_plan = Instant::now();
    let mut next_comparison = Instant::now();
    loop {
        periodic::wait(INTERVAL).await;
        let state = host.directory.current();
        // Time in which this host was paused, or without the others, says nothing about them.
        let time = if progress::is_isolated(&machines) { Duration::ZERO } else { INTERVAL };
        presence.advance(time, state.active_hosts().map(|record| observe_host(host, record.id)));
        host.findings.set_long_absent_hosts(presence.long_absent_hosts());

        let may_heal = state.supports(ClusterFeature::Healing)
            && !state.is_healing_paused
            && machines.directory.replica.group.leads();
        if !may_heal || Instant::now() < next_plan {
            continue;
        }
        let is_upgrading = host.peers.all().values().any(|peer| peer.connected() && !peer.has_same_engine());
        let history = presence.history(&state.owed_hosts, is_upgrading);
        // A survey asks all hosts. Without an incident, it is taken only if an occasional comparison finds that the
        // placement differs from its goal.
        if !has_incident(host, &state, &history) {
            if Instant::now() < next_comparison {
                continue;
            }
            next_comparison = Instant::now() + machines.running.scan_interval(idle_pause);
            if !block_in_place(|| goal::is_goal_missed(&state, &history.steady)) {
                continue;
            }
        }
        match Box::pin(heal(&machines, &presence, &history)).await {
            Ok(true) => next_comparison = Instant::now(),
            Ok(false) => next_plan = Instant::now() + idle_pause,
            Err(refusal) => tracing::info!(refusal = %chain(&refusal), "a plan for healing was not recorded"),
        }
    }
}

fn observe_host(host: &HostState, id: NodeId) -> HostObservation {
    HostObservation {
        id,
        is_down_or_stalled: host.is_down_or_stalled(id),
        is_low_on_space: host.disk_level(id) >= Level::Low,
        return_count: host.peer(id).map_or(0, |peer| peer.reconnection_count()),
    }
}

/// Whether a host is lost, owed its share or filling up, or whether any host has seen something fail.
fn has_incident(host: &HostState, state: &State, history: &HostHistory) -> bool {
    !state.lost_hosts.is_empty()
        || !history.owed.is_empty()
        || !history.filling.is_empty()
        || host.findings.need_healing()
        || host.peers.all().values().any(|peer| peer.condition().has_unstarted)
}

/// Makes one plan, and has the directory follow it. Returns whether anything is changing.
async fn heal(machines: &Machines, presence: &PresenceTracker, history: &HostHistory) -> Result<bool, Refusal> {
    let host = &machines.shared().host;
    let survey = survey::take(machines).await;
    let state = host.directory.current();
    // A host is lost only if most hosts miss it, so that one failed link cannot make it lost. But a host that only this
    // leader misses cannot follow the directory, so the leadership is then offered to a better connected host.
    let is_missed_by_most =
        |id: NodeId| survey.missed.values().filter(|missed| missed.contains(id)).count() > survey.missed.len() / 2;
    let (lost, cut_off): (Vec<_>, Vec<_>) =
        presence.newly_lost_hosts(&state.lost_hosts).into_iter().partition(|(id, _)| is_missed_by_most(*id));
    if !cut_off.is_empty() {
        pass_on_leadership(machines, &survey).await;
    }
    let lost: Vec<HostFinding> = lost.iter().map(|(id, absence)| describe_absence(host, *id, absence)).collect();
    let reason = format!("it has been back for {}", format_duration(host.settings.heal.after));
    let returned: Vec<HostFinding> = state
        .lost_hosts
        .intersection(&history.steady)
        .map(|id| HostFinding { host_id: *id, reason: reason.clone() })
        .collect();
    let plan = Plan { lost, returned, ..block_in_place(|| Planner::new(&state, &survey).heal(history)) };
    let Plan { lost, returned, served, moves, .. } = &plan;
    if lost.is_empty() && returned.is_empty() && served.is_empty() && moves.is_empty() {
        return Ok(state.machines.values().any(|machine| survey.is_move_progressing(machine)));
    }
    for HostFinding { host_id, reason } in lost {
        tracing::warn!(host = host_id, "a host is lost, and its replicas go to others: {reason}");
    }
    tracing::info!(returned = returned.len(), moves = moves.len(), "healing; `telegraft audit` has the reasons");
    requests::submit_plan(machines, None, plan, Instant::now() + host.majority_timeout(TIMEOUT)).await.map(|_| true)
}

/// Offers the directory's leadership to the voter that misses the fewest hosts. Does nothing if no voter misses fewer
/// than this one.
async fn pass_on_leadership(machines: &Machines, survey: &Survey) {
    let own_id = machines.shared().host.id();
    let voters = machines.directory.replica.group.members().voters;
    let candidates = survey.missed.iter().filter(|(id, _)| voters.contains(*id));
    let best = candidates.min_by_key(|(id, missed)| (missed.now.len(), **id != own_id)).map(|(id, _)| *id);
    if let Some(id) = best.filter(|id| *id != own_id) {
        machines.directory.replica.transfers.offer_to(id).await;
    }
}

fn describe_absence(host: &HostState, host_id: NodeId, absence: &Absence) -> HostFinding {
    let reason = match absence {
        Absence::Flapping => "it keeps stopping or stalling".to_owned(),
        Absence::Missed(time) if host.is_down(host_id) => format!("it has been down for {}", format_roughly(*time)),
        Absence::Missed(time) => format!("its disk has been stalled for {}", format_roughly(*time)),
    };
    HostFinding { host_id, reason }
}
