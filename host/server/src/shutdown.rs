//! The steps of a planned stop, which let a host leave a cluster that serves without failing a request:
//!
//! 1. The health checks fail, other hosts take over the leaderships, and the host keeps serving for `shutdown.delay`.
//! 2. The host transfers the leaderships that are left.
//! 3. The host closes its ports, and the calls under way may end within `shutdown.grace`.

use std::time::{Duration, Instant};

use telegraft_config::settings::format_duration;
use telegraft_server_api::Services;
use telegraft_server_base::process::signals::StopSignal;
use telegraft_server_cluster::machines::Machines;
use telegraft_server_member::host::state::HostState;

/// Interval at which a host looks whether its calls have ended.
const INTERVAL: Duration = Duration::from_millis(5);
/// Maximum time for which a host waits until the others stop forwarding writes to it.
const FORWARDING_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps serving while load balancers and the other hosts learn that this host stops. A further signal ends the delay.
pub async fn delay(host: &HostState, stop: &StopSignal) {
    let delay = host.settings.shutdown.delay;
    // Without another host, a load balancer has nowhere else to send requests.
    if delay.is_zero() || host.peer_ids().into_iter().all(|id| host.is_down(id)) {
        return;
    }
    let further_signal = stop.further_signal();
    host.leading.begin_delay();
    host.ports.client.end_keep_alive();
    tracing::info!(
        delay = format_duration(delay),
        "this host fails /readyz, and keeps serving for shutdown.delay; a second signal ends the delay"
    );
    let _ = tokio::time::timeout(delay, further_signal).await;
}

/// Transfers the leadership of all groups that this host leads. Returns whether there were any.
pub async fn hand_over(machines: &Machines) -> bool {
    let replicas = machines.running.replicas();
    let handed = replicas.iter().map(|replica| replica.transfers.transfer_before_stop());
    futures::future::join_all(handed).await.into_iter().any(|led| led)
}

/// Waits until the calls that other hosts have forwarded to this one are answered. If this host `has_led` until a
/// moment ago, more may be on their way.
pub async fn answer_forwarded(services: &Services, has_led: bool) {
    let machines = &services.machines;
    if has_led {
        let _ = tokio::time::timeout(FORWARDING_TIMEOUT, until_no_writes_arrive(machines)).await;
    }
    while has_unanswered_writes(machines) || !services.relayed_calls.is_idle() {
        tokio::time::sleep(INTERVAL).await;
    }
}

fn has_unanswered_writes(machines: &Machines) -> bool {
    machines.running.replicas().iter().any(|replica| replica.group.positions.has_unanswered_writes())
}

/// Waits until no write has been forwarded here for as long as the other hosts need to learn of a new leader.
async fn until_no_writes_arrive(machines: &Machines) {
    let count_arrivals =
        || machines.running.replicas().iter().map(|replica| replica.group.positions.all_forwarded.get()).sum::<u64>();
    let mut arrivals = count_arrivals();
    let mut quiet_since = Instant::now();
    while quiet_since.elapsed() < machines.host.settings.raft.heartbeat {
        // A host that does not lead answers at once, so such a write is hardly ever seen under way.
        let arrivals_before = std::mem::replace(&mut arrivals, count_arrivals());
        if has_unanswered_writes(machines) || arrivals != arrivals_before {
            quiet_since = Instant::now();
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
