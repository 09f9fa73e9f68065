//! Metrics of rollouts. They come from the directory, so every host has them, whichever one drives.

use telegraft_proto::internal::rollout_record::State as RolloutState;
use telegraft_server_base::telemetry::page::Page;
use telegraft_server_member::host::state::HostState;

/// Renders the metrics of the cluster's open rollouts.
pub fn render(host: &HostState, page: &mut Page) {
    let state = host.directory.current();
    let count = |wanted| state.rollouts.values().filter(|rollout| rollout.state() == wanted).count() as u64;
    let tallies = state.rollouts.values().filter(|rollout| rollout.is_open()).map(|rollout| state.tally(rollout));
    let left = tallies.map(|tally| u64::from(tally.pending + tally.refused + tally.unavailable)).sum();
    page.add_rows([
        (
            "rollouts_running",
            "Rollouts that the cluster is carrying out or rolling back.",
            count(RolloutState::Running),
        ),
        ("rollouts_paused", "Rollouts that are paused.", count(RolloutState::Paused)),
        (
            "rollouts_stopped",
            "Rollouts that have stopped because machines failed; `telegraft rollout list` shows them.",
            count(RolloutState::Stopped),
        ),
        ("rollout_machines_left", "Machines of open rollouts that are pending or have failed.", left),
    ]);
}
