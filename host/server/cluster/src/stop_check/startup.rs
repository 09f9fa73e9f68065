//! Decides when a host that has started becomes ready: first for load balancers, and then for the next step of a
//! rolling restart.
//!
//! Kubernetes has one signal for both purposes, a pod's readiness. If that signal were the answer of the whole check,
//! one dead host or broken machine would take all pods out of the service. So a host waits only once, and only for what
//! it can contribute: for its own replicas of machines that work elsewhere, and for changes of the engine in which it
//! takes part.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_directory::has_replica;
use telegraft_raft::NodeId;
use telegraft_retry::Backoff;

use super::{
    answer,
    assessment::{Assessment, VoterShortcoming},
};
use crate::machines::{Machines, startup::StartupPhase};

/// The first pause between two checks, on a host with few machines. It doubles up to [`PAUSE_MAX`].
const FIRST_PAUSE: Duration = Duration::from_millis(20);
/// The longest pause between two checks, on a host with few machines.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Time without progress after which a host takes requests although some of its replicas lag. One replica that never
/// catches up must not keep the host from serving all other machines.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// What a host waits for.
struct StartupObstacle {
    /// Number of replicas whose calls would wait or fail on this host.
    unable_replicas: usize,
    reason: String,
}

/// Advances the host's [`StartupPhase`] until that is done.
pub async fn advance(machines: Arc<Machines>) {
    let mut backoff = Backoff::new(FIRST_PAUSE, PAUSE_MAX);
    let mut is_serving = false;
    let mut unable_before = usize::MAX;
    let mut progressed_at = Instant::now();
    while let Some(obstacle) = find_obstacle(&machines).await {
        if obstacle.unable_replicas < unable_before {
            progressed_at = Instant::now();
        }
        unable_before = obstacle.unable_replicas;
        is_serving |= obstacle.unable_replicas == 0 || progressed_at.elapsed() > PROGRESS_TIMEOUT;
        let stage = if is_serving {
            StartupPhase::CatchingUp(obstacle.reason)
        } else {
            StartupPhase::Starting(obstacle.reason)
        };
        if *machines.checks.startup.borrow() != stage {
            machines.checks.startup.send_replace(stage);
        }
        tokio::time::sleep(machines.running.scan_interval(backoff.next_pause())).await;
    }
    machines.checks.startup.send_replace(StartupPhase::Done);
}

/// Waits until the host has caught up since its start. The error says what it still waits for at the deadline.
pub async fn until_done(machines: &Machines, deadline: Instant) -> Result<(), String> {
    let mut startup = machines.checks.startup.subscribe();
    let _ = tokio::time::timeout_at(deadline.into(), startup.wait_for(|stage| *stage == StartupPhase::Done)).await;
    let stage = startup.borrow().clone();
    match stage {
        StartupPhase::Starting(reason) | StartupPhase::CatchingUp(reason) => Err(reason),
        StartupPhase::Done => Ok(()),
    }
}

/// What this host still waits for after its start; `None` if it has caught up.
async fn find_obstacle(machines: &Arc<Machines>) -> Option<StartupObstacle> {
    let own_id = machines.host.id();
    let directory = machines.host.directory.current();
    let is_starting =
        |group| machines.running.replica(group).is_none() && machines.running.start_failure(group).is_none();
    let starting =
        directory.machines.values().filter(|record| has_replica(record, own_id) && is_starting(record.group));
    let names: Vec<&str> = starting.map(|record| &*record.name).collect();
    if !names.is_empty() {
        let reason = answer::describe(own_id, VoterShortcoming::Starting, &names);
        return Some(StartupObstacle { unable_replicas: names.len(), reason });
    }
    match super::assess(machines).await {
        Ok(assessment) => obstacle_in_assessment(own_id, &assessment),
        Err(reason) => {
            // If only the directory lacks a majority, the machines can still be served.
            let is_main_ready = machines.running.main().is_some_and(|main| main.group.not_ready(&main.host).is_none());
            Some(StartupObstacle { unable_replicas: usize::from(!is_main_ready), reason })
        }
    }
}

/// What the host `own_id` must wait for according to an assessment: its own replicas of machines that work on other
/// hosts, and changes of the engine in its groups. `None` if there is nothing.
fn obstacle_in_assessment(own_id: NodeId, assessment: &Assessment) -> Option<StartupObstacle> {
    let mut names = BTreeMap::<(NodeId, VoterShortcoming), Vec<&str>>::new();
    let mut unable_replicas = 0;
    for group in assessment.weak_groups.iter().filter(|group| group.voters.contains(&own_id)) {
        for (id, shortcoming) in &group.shortcomings {
            let is_missed_here = *id == own_id && group.is_served;
            let is_awaited = match shortcoming {
                VoterShortcoming::ChangesEngine => true,
                VoterShortcoming::Starting | VoterShortcoming::NoLeader | VoterShortcoming::Behind => {
                    unable_replicas += usize::from(is_missed_here);
                    is_missed_here
                }
                VoterShortcoming::CannotStart | VoterShortcoming::Halted | VoterShortcoming::NoVote => is_missed_here,
                // These are not a matter of the host's start.
                VoterShortcoming::Silent
                | VoterShortcoming::Stopping
                | VoterShortcoming::DiskStalled
                | VoterShortcoming::DiskFull => false,
            };
            if is_awaited {
                names.entry((*id, *shortcoming)).or_default().push(&group.name);
            }
        }
    }
    // After a start of all hosts, each may have another broken replica. One of them must become ready nevertheless.
    // That lets no other host stop, since the others stay unready.
    if unable_replicas == 0 && assessment.settled_hosts.is_empty() {
        return None;
    }
    let reasons: Vec<String> =
        names.into_iter().map(|((id, shortcoming), names)| answer::describe(id, shortcoming, &names)).collect();
    (!reasons.is_empty()).then(|| StartupObstacle { unable_replicas, reason: reasons.join("; ") })
}
