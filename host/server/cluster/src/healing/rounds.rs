//! The controller of healing. Owns when the directory's leader runs the [`Planner`], and which hosts it declares lost
//! or returned.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use parking_lot::Mutex;
use telegraft_config::settings::{format_duration, format_roughly};
use telegraft_directory::{
    ClusterFeature, State,
    planner::{HostHistory, Planner, Survey, goal},
};
use telegraft_proto::internal::{HostFinding, Plan};
use telegraft_raft::NodeId;
use telegraft_server_base::refusal::Refusal;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;
use tokio::task::block_in_place;

use super::{
    presence::{Absence, PresenceTracker},
    requests,
    survey::Surveyor,
};
use crate::machines::{DirectoryHandle, Machines, RunningMachines};

/// Interval at which incidents are looked for, and at which plans are made while replicas move.
const INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause after a plan that has found nothing to do. It is also the interval at which the placement is
/// compared with its goal, unless there are thousands of machines.
const IDLE_PAUSE: Duration = Duration::from_secs(10);
/// Time limit for one plan.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Number of plans in a row that may be refused without a condition. An operator's change outdates a plan.
const TOLERATED_FAILURES: u32 = 3;

/// Plans the moves of replicas.
pub(super) struct Healer {
    directory: DirectoryHandle,
    running: Arc<RunningMachines>,
    surveyor: Surveyor,
    presence: Arc<Mutex<PresenceTracker>>,
    /// When the placement is next compared with its goal.
    next_comparison_at: Mutex<Instant>,
}

impl Controller for Healer {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("healing", Scope::Cluster)
            .scan_every(INTERVAL)
            .retry_pause_max(2 * INTERVAL)
            .tolerated_failures(TOLERATED_FAILURES)
    }

    fn keys(&self) -> Vec<()> {
        let state = self.directory.host.directory.current();
        if state.supports(ClusterFeature::Healing) && !state.is_healing_paused { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, _key: &(), _progress: &Progress) -> anyhow::Result<Next> {
        let host = &self.directory.host;
        let state = host.directory.current();
        let is_upgrading = host.peers.all().values().any(|peer| peer.connected() && !peer.has_same_engine());
        let history = self.presence.lock().history(&state.owed_hosts, is_upgrading);
        // A survey asks all hosts, so it is taken only for a reason.
        if !has_incident(host, &state, &history) && !self.finds_goal_missed(&state, &history) {
            return Ok(Next::AtNextScan);
        }
        let healed = Box::pin(self.heal(&history)).await;
        if matches!(healed, Ok(false)) {
            return Ok(Next::After(self.idle_pause()));
        }
        // Replicas are moving, or should be.
        *self.next_comparison_at.lock() = Instant::now();
        healed.context("a plan for healing was not recorded")?;
        Ok(Next::AtNextScan)
    }
}

impl Healer {
    pub fn new(machines: &Machines, presence: Arc<Mutex<PresenceTracker>>) -> Self {
        Self {
            directory: machines.directory.clone(),
            running: machines.running.clone(),
            surveyor: Surveyor::new(machines),
            presence,
            next_comparison_at: Mutex::new(Instant::now()),
        }
    }

    fn idle_pause(&self) -> Duration {
        IDLE_PAUSE.min(self.directory.host.live_settings().heal.after / 10)
    }

    /// Compares the placement with its goal, if that is due. Returns whether it has found a difference.
    fn finds_goal_missed(&self, state: &State, history: &HostHistory) -> bool {
        let now = Instant::now();
        if now < *self.next_comparison_at.lock() {
            return false;
        }
        *self.next_comparison_at.lock() = now + self.running.scan_interval(self.idle_pause());
        block_in_place(|| goal::is_goal_missed(state, &history.steady))
    }

    /// Makes one plan, and has the directory follow it. Returns whether anything is changing.
    async fn heal(&self, history: &HostHistory) -> Result<bool, Refusal> {
        let host = &self.directory.host;
        let survey = self.surveyor.take().await;
        let state = host.directory.current();
        // A host is lost only if most hosts miss it, so that one failed link cannot make it lost. But a host that only
        // this leader misses cannot follow the directory, so the leadership is then offered to a better connected host.
        let is_missed_by_most =
            |id: NodeId| survey.missed.values().filter(|missed| missed.contains(id)).count() > survey.missed.len() / 2;
        let newly_lost = self.presence.lock().newly_lost_hosts(&state.lost_hosts);
        let (lost, cut_off): (Vec<_>, Vec<_>) = newly_lost.into_iter().partition(|(id, _)| is_missed_by_most(*id));
        if !cut_off.is_empty() {
            self.pass_on_leadership(&survey).await;
        }
        let lost: Vec<HostFinding> = lost.iter().map(|(id, absence)| describe_absence(host, *id, absence)).collect();
        let reason = format!("it has been back for {}", format_duration(host.live_settings().heal.after));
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
        requests::submit_plan(&self.directory, None, plan, Instant::now() + host.majority_timeout(TIMEOUT))
            .await
            .map(|_| true)
    }

    /// Offers the directory's leadership to the voter that misses the fewest hosts. Does nothing if no voter misses
    /// fewer than this one.
    async fn pass_on_leadership(&self, survey: &Survey) {
        let own_id = self.directory.host.id();
        let voters = self.directory.replica.group.members().voters;
        let candidates = survey.missed.iter().filter(|(id, _)| voters.contains(*id));
        let best = candidates.min_by_key(|(id, missed)| (missed.now.len(), **id != own_id)).map(|(id, _)| *id);
        if let Some(id) = best.filter(|id| *id != own_id) {
            self.directory.replica.transfers.offer_to(id).await;
        }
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

fn describe_absence(host: &HostState, host_id: NodeId, absence: &Absence) -> HostFinding {
    let reason = match absence {
        Absence::Flapping => "it keeps stopping or stalling".to_owned(),
        Absence::Missed(time) if host.is_down(host_id) => format!("it has been down for {}", format_roughly(*time)),
        Absence::Missed(time) => format!("its disk has been stalled for {}", format_roughly(*time)),
    };
    HostFinding { host_id, reason }
}
