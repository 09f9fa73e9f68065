//! The clock of all groups: one task that starts a turn of each awake node when a tick may be due. The turn itself
//! finds out how many ticks have passed. A quiescent node costs nothing here.
//!
//! Owns how long a tick is while hundreds of nodes are awake. At the usual length, their heartbeats would delay
//! messages beyond the election timeout, the elections would keep them awake, and that would never end. So ticks are
//! *stretched* in proportion to the number of these nodes, which bounds the heartbeats and elections of a second.
//! Longer ticks are safe for leases.

use std::{
    collections::BTreeMap,
    num::NonZero,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use telegraft_config::settings::RaftSettings;
use telegraft_server_base::process::{
    faults::{Faults, spawn_task},
    simulated::SimulatedConditions,
};
use telegraft_server_member::{host::state::HostState, peers::list::STRETCH_MAX};
use tokio::sync::mpsc;

use crate::{
    blocked_leaders::{self, BlockedLeaderDetector},
    group::{inbox::Bell, state::GroupState},
};

/// Number of awake nodes above which each gets two ticks in one turn, which halves the cost of ticks.
const FEW_NODES: usize = 32;
/// Number of awake nodes for each step by which ticks are stretched.
const NODES_PER_STRETCH: usize = 100;
/// Time for which a stretch stays before it falls by one.
const STRETCH_HOLD: Duration = Duration::from_millis(250);
/// The share of its I/O threads' time above which a host is busy, and the time over which that is measured.
const BUSY_PERCENT: u32 = 40;
const BUSY_WINDOW: Duration = Duration::from_millis(100);

/// Number of heartbeats without any request after which a group becomes quiescent.
const QUIESCE_AFTER_HEARTBEATS: u32 = 3;
/// Number of ticks after which it does so while more than [`FEW_NODES`] are awake. For a group with a write now and
/// then, the ticks and heartbeats that follow would cost more than the write.
const QUIESCE_AFTER_TICKS_IF_MANY: u32 = 2;

/// Number of idle ticks after which a group becomes quiescent on a host with few awake nodes.
pub fn quiesce_after_ticks(raft: &RaftSettings) -> u32 {
    QUIESCE_AFTER_HEARTBEATS * raft.heartbeat_ticks()
}

/// A node for which time passes.
struct AwakeNode {
    group: Arc<GroupState>,
    bell: Bell,
}

/// Registers the nodes for which time passes. Cheap to clone.
#[derive(Clone)]
pub struct TickClock {
    // Has at most one message for each change of a node from quiescent to awake.
    woken: mpsc::UnboundedSender<AwakeNode>,
    /// Whether more than [`FEW_NODES`] are awake.
    has_many: Arc<AtomicBool>,
    /// Whether the I/O threads have had little time to spare lately.
    is_busy: Arc<AtomicBool>,
}

impl TickClock {
    /// Starts the task. Must be called within the runtime.
    pub fn start(host: Arc<HostState>, faults: &Faults) -> Self {
        let (woken, newly_awake) = mpsc::unbounded_channel();
        let has_many = Arc::<AtomicBool>::default();
        let is_busy = Arc::<AtomicBool>::default();
        spawn_task("tick", faults.clone(), run(host, newly_awake, has_many.clone(), is_busy.clone()));
        Self { woken, has_many, is_busy }
    }

    /// Whether this host is so busy that calls should wait for each other, to share their work.
    pub fn is_busy(&self) -> bool {
        self.is_busy.load(Relaxed)
    }

    /// Number of idle ticks after which a group is to become quiescent now.
    pub fn quiesce_after_ticks(&self, raft: &RaftSettings) -> u32 {
        if self.has_many.load(Relaxed) { QUIESCE_AFTER_TICKS_IF_MANY } else { quiesce_after_ticks(raft) }
    }

    /// Lets time pass for a node until it is quiescent.
    pub fn wake(&self, group: &Arc<GroupState>, bell: &Bell) {
        let _ = self.woken.send(AwakeNode { group: group.clone(), bell: bell.clone() });
    }
}

/// The factor by which this host wants ticks to be longer. It rises at once, and falls slowly.
struct Stretch {
    factor: u32,
    /// When it has last changed, or been needed.
    since: Instant,
}

impl Stretch {
    /// Returns the factor for this number of awake nodes. It falls by at most one per [`STRETCH_HOLD`].
    fn update(&mut self, awake: usize, now: Instant) -> u32 {
        let step = SimulatedConditions::at_start().nodes_per_stretch.map_or(NODES_PER_STRETCH, NonZero::get);
        let needed = u32::try_from(awake / step).unwrap_or(u32::MAX).clamp(1, STRETCH_MAX);
        if needed >= self.factor || now - self.since >= STRETCH_HOLD {
            *self = Self { factor: needed.max(self.factor - 1), since: now };
        }
        self.factor
    }
}

/// The total time that the I/O threads have worked, including their waits for a core, and the number of those threads.
fn io_busy_time() -> (Duration, u32) {
    let metrics = tokio::runtime::Handle::current().metrics();
    let threads = metrics.num_workers();
    ((0..threads).map(|thread| metrics.worker_total_busy_duration(thread)).sum(), u32::try_from(threads).unwrap_or(1))
}

/// The clock's task. While any node is awake, it rings the nodes' bells once per tick, measures how busy the host is,
/// and checks for blocked leaders. Otherwise it sleeps until a node wakes.
async fn run(
    host: Arc<HostState>,
    mut newly_awake: mpsc::UnboundedReceiver<AwakeNode>,
    has_many: Arc<AtomicBool>,
    is_busy: Arc<AtomicBool>,
) {
    let mut window_start = Instant::now();
    let mut busy_time_at_start = io_busy_time().0;
    let tick = host.settings.raft.tick;
    let mut own_stretch = Stretch { factor: 1, since: Instant::now() };
    let mut round = 0_u64;
    let mut blocked = BlockedLeaderDetector::default();
    let mut blocked_checked_at = Instant::now();
    while let Some(first) = newly_awake.recv().await {
        let mut awake = BTreeMap::from([(first.group.id, first)]);
        while !awake.is_empty() || own_stretch.factor > 1 || blocked.is_stepping_down() {
            tokio::time::sleep(if awake.len() > FEW_NODES { tick * 2 } else { tick }).await;
            awake.extend(std::iter::from_fn(|| newly_awake.try_recv().ok()).map(|node| (node.group.id, node)));
            awake.retain(|_, node| !node.group.is_quiescent() && node.bell.has_listener());
            has_many.store(awake.len() > FEW_NODES, Relaxed);
            host.peers.set_own_stretch(own_stretch.update(awake.len(), Instant::now()));
            let stretch = u64::from(host.peers.stretch());
            if window_start.elapsed() >= BUSY_WINDOW {
                let (busy_time, threads) = io_busy_time();
                is_busy.store(
                    stretch > 1
                        || (busy_time - busy_time_at_start) * 100 > window_start.elapsed() * threads * BUSY_PERCENT,
                    Relaxed,
                );
                window_start = Instant::now();
                busy_time_at_start = busy_time;
            }
            if blocked_checked_at.elapsed() >= blocked_leaders::CHECK_INTERVAL * host.peers.stretch() {
                blocked_checked_at = Instant::now();
                blocked.check(&host, awake.values().map(|node| &node.group));
            }
            round += 1;
            // With a stretch of `n`, each node is rung in every `n`th round, and the nodes are spread over the rounds.
            let is_due =
                |node: &&AwakeNode| node.group.id % stretch == round % stretch || node.group.is_electing.load(Relaxed);
            awake.values().filter(is_due).for_each(|node| node.bell.ring());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stretch_rises_at_once_and_falls_one_step_at_a_time() {
        let begun = Instant::now();
        let mut stretch = Stretch { factor: 1, since: begun };
        let mut after = |holds: u32, awake| stretch.update(awake, begun + STRETCH_HOLD * holds);
        assert_eq!(
            [after(0, 199), after(0, 450), after(0, 0), after(1, 0), after(1, 0), after(2, 0)],
            [1, 4, 4, 3, 3, 2]
        );
        assert_eq!([after(3, 200), after(4, 0), after(5, 0), after(5, 10_000)], [2, 1, 1, STRETCH_MAX]);
    }
}
