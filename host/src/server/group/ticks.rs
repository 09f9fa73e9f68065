//! The clock of all groups: one task that starts a turn of each awake node when a tick may be due. The turn itself
//! finds out how many ticks have passed. A quiescent node costs nothing here.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::sync::mpsc;

use super::inbox::Bell;
use crate::{
    server::state::{
        faults::{Faults, spawn_task},
        group::GroupState,
    },
    settings::RaftSettings,
};

/// Number of awake nodes above which each gets two ticks in one turn, which halves the cost of ticks.
const FEW_NODES: usize = 32;
/// Number of heartbeats without any request after which a group becomes quiescent.
const QUIESCE_AFTER_HEARTBEATS: u32 = 3;
/// Number of ticks after which it does so while more than [`FEW_NODES`] are awake. For a group with a write now and then,
/// the ticks and heartbeats that follow would cost more than the write.
const QUIESCE_AFTER_TICKS_IF_MANY: u32 = 2;

/// Number of idle ticks after which a group becomes quiescent on a host with few awake nodes.
pub fn quiesce_after_ticks(raft: &RaftSettings) -> u32 {
    QUIESCE_AFTER_HEARTBEATS * raft.heartbeat_ticks()
}

/// A node for which time passes.
struct Awake {
    group: Arc<GroupState>,
    bell: Bell,
}

/// Registers the nodes for which time passes. Cheap to clone.
#[derive(Clone)]
pub struct Clock {
    // Has at most one message for each change of a node from quiescent to awake.
    woken: mpsc::UnboundedSender<Awake>,
    /// Whether more than [`FEW_NODES`] are awake.
    has_many: Arc<AtomicBool>,
}

impl Clock {
    /// Starts the task. Must be called within the runtime.
    pub fn start(tick: Duration, faults: &Faults) -> Self {
        let (woken, newly_awake) = mpsc::unbounded_channel();
        let has_many = Arc::<AtomicBool>::default();
        spawn_task("tick", faults.clone(), run(tick, newly_awake, has_many.clone()));
        Self { woken, has_many }
    }

    /// Number of idle ticks after which a group is to become quiescent now.
    pub fn quiesce_after_ticks(&self, raft: &RaftSettings) -> u32 {
        if self.has_many.load(Relaxed) { QUIESCE_AFTER_TICKS_IF_MANY } else { quiesce_after_ticks(raft) }
    }

    /// Lets time pass for a node until it is quiescent.
    pub fn wake(&self, group: &Arc<GroupState>, bell: &Bell) {
        let _ = self.woken.send(Awake { group: group.clone(), bell: bell.clone() });
    }
}

async fn run(tick: Duration, mut newly_awake: mpsc::UnboundedReceiver<Awake>, has_many: Arc<AtomicBool>) {
    while let Some(first) = newly_awake.recv().await {
        let mut awake = BTreeMap::from([(first.group.id, first)]);
        while !awake.is_empty() {
            tokio::time::sleep(if awake.len() > FEW_NODES { tick * 2 } else { tick }).await;
            awake.extend(std::iter::from_fn(|| newly_awake.try_recv().ok()).map(|node| (node.group.id, node)));
            awake.retain(|_, node| !node.group.is_quiescent() && node.bell.is_heard());
            has_many.store(awake.len() > FEW_NODES, Relaxed);
            awake.values().for_each(|node| node.bell.ring());
        }
    }
}
