//! The clock of all groups: one task that starts a turn of each awake node when a tick may be due. The turn itself
//! finds out how many ticks have passed. A quiescent node costs nothing here.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::sync::mpsc;

use super::inbox::Bell;
use crate::server::state::{
    faults::{Faults, spawn_task},
    group::GroupState,
};

/// Number of awake nodes above which each gets two ticks in one turn, which halves the cost of ticks.
const FEW_NODES: usize = 32;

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
}

impl Clock {
    /// Starts the task. Must be called within the runtime.
    pub fn start(tick: Duration, faults: &Faults) -> Self {
        let (woken, newly_awake) = mpsc::unbounded_channel();
        spawn_task("tick", faults.clone(), run(tick, newly_awake));
        Self { woken }
    }

    /// Lets time pass for a node until it is quiescent.
    pub fn wake(&self, group: &Arc<GroupState>, bell: &Bell) {
        let _ = self.woken.send(Awake { group: group.clone(), bell: bell.clone() });
    }
}

async fn run(tick: Duration, mut newly_awake: mpsc::UnboundedReceiver<Awake>) {
    while let Some(first) = newly_awake.recv().await {
        let mut awake = BTreeMap::from([(first.group.id, first)]);
        while !awake.is_empty() {
            tokio::time::sleep(if awake.len() > FEW_NODES { tick * 2 } else { tick }).await;
            awake.extend(std::iter::from_fn(|| newly_awake.try_recv().ok()).map(|node| (node.group.id, node)));
            awake.retain(|_, node| !node.group.is_quiescent() && node.bell.is_heard());
            awake.values().for_each(|node| node.bell.ring());
        }
    }
}
