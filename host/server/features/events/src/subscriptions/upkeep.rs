//! The task of a hub, which runs while the machine has subscribers. It has them report their progress, and ends their
//! subscriptions if this host no longer gets the machine's entries, so that they move to another one.

use std::sync::Arc;

use telegraft_server_base::refusal::Refusal;

use super::{
    hub::Hub,
    vigil::{TICK, until_stale},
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

async fn tick(hub: &Hub) {
    let reader = &hub.stored.reader;
    let mut generation = reader.generation();
    let mut turn = 0;
    loop {
        tokio::time::sleep(TICK).await;
        if hub.close_if_unused() {
            return;
        }
        hub.look_for_gap();
        let is_other_module = std::mem::replace(&mut generation, reader.generation()) != generation;
        turn = (turn + 1) % PROGRESS_TICKS;
        hub.sweep(|id| is_other_module || id % PROGRESS_TICKS == turn);
    }
}
