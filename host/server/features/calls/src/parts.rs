//! The pace at which the parts of responses enter a machine's log. A server may send hundreds of events a second, and
//! each part costs an entry on all replicas.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use telegraft_server_outside::parts::PartSink;
use tokio::time::{Instant, sleep, sleep_until};

use crate::state::MachineCalls;

/// Minimum time between two parts of one call, and between any two parts of one machine.
const CALL_INTERVAL: Duration = Duration::from_millis(100);
const MACHINE_INTERVAL: Duration = Duration::from_millis(20);

/// Passes the parts of one attempt to the machine's sender.
pub struct PacedParts<'a> {
    outgoing: &'a MachineCalls,
    call_id: u64,
    next_part_at: Mutex<Instant>,
}

impl<'a> PacedParts<'a> {
    pub fn new(outgoing: &'a MachineCalls, call_id: u64) -> Self {
        Self { outgoing, call_id, next_part_at: Mutex::new(Instant::now()) }
    }

    fn has_room(&self) -> bool {
        self.outgoing.sender.lock().as_ref().is_none_or(|sender| sender.has_room_for_parts())
    }
}

impl PartSink for PacedParts<'_> {
    fn ready(&self) -> BoxFuture<'_, ()> {
        let next_part_at = *self.next_part_at.lock();
        Box::pin(async move {
            sleep_until(next_part_at).await;
            // The lock is fair, so the machine's responses take turns.
            let mut last_turn_at = self.outgoing.last_part_turn.lock().await;
            if let Some(turn_at) = *last_turn_at {
                sleep_until(turn_at + MACHINE_INTERVAL).await;
            }
            while !self.has_room() {
                sleep(CALL_INTERVAL).await;
            }
            *last_turn_at = Some(Instant::now());
            *self.next_part_at.lock() = Instant::now() + CALL_INTERVAL;
        })
    }

    fn take(&self, part: Bytes) -> bool {
        let is_wanted = self.outgoing.sender.lock().as_mut().is_some_and(|sender| sender.add_part(self.call_id, part));
        self.outgoing.part_added.notify_one();
        is_wanted
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    /// How long so many calls of one machine wait for three turns each.
    async fn time_for_turns(calls: u64) -> Duration {
        let outgoing = MachineCalls::default();
        let started_at = Instant::now();
        let take_turns = async |call_id: u64| {
            let parts = PacedParts::new(&outgoing, call_id);
            for _ in 0..3 {
                parts.ready().await;
            }
        };
        join_all((0..calls).map(take_turns)).await;
        started_at.elapsed()
    }

    #[tokio::test]
    async fn each_call_and_each_machine_has_a_bounded_rate_of_parts() {
        assert!(time_for_turns(1).await >= 2 * CALL_INTERVAL);
        assert!(time_for_turns(10).await >= 29 * MACHINE_INTERVAL);
    }
}
