//! The task of a hub, which runs while the machine has subscribers. It has them report their progress, and ends their
//! subscriptions if this host no longer gets the machine's entries, so that they move to another one.

use std::sync::Arc;

use telegraft_server_base::refusal::Refusal;

use super::{
    hub::Hub,
    staleness::{TICK, until_stale},
};

/// Number of ticks between two reports of a subscriber's progress. Each tick has its share of the subscribers.
const PROGRESS_TICKS: usize = 8;

/// Runs until the hub is closed.
pub async fn run(hub: Arc<Hub>) {
    tokio::select! {
        why = hub.stored.group.status.until_halted() => hub.close(Refusal::halted(&why)),
        why = until_stale(&hub.stored) => hub.close(why),
        () = tick(&hub) => {}
    }
}

/// Once per tick, looks for gaps, and wakes a part of the subscribers. After an activation it wakes all, because
/// subscriptions whose topics the old module has selected must end. Returns when the hub is closed.
async fn tick(hub: &Hub) {
    let reader = &hub.stored.reader;
    let mut generation = reader.generation();
    let mut phase = 0;
    loop {
        tokio::time::sleep(TICK).await;
        if hub.close_if_unused() {
            return;
        }
        hub.look_for_gap();
        let is_other_module = std::mem::replace(&mut generation, reader.generation()) != generation;
        phase = (phase + 1) % PROGRESS_TICKS;
        hub.sweep(|id| is_other_module || id % PROGRESS_TICKS == phase);
    }
}
