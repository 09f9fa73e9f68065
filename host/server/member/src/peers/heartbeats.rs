//! When a host tells another one that it is up. After a while without Raft messages for that host, it does so less often, because
//! heartbeats are most of what an idle host does. Each of them then announces the pause that follows.

use std::time::Duration;

use telegraft_server_base::process::beat;
use tokio::time::{Interval, MissedTickBehavior, interval_at};

use super::liveness::IDLE_HEARTBEAT;

/// Number of heartbeats without a Raft message between them, after which they pause.
const IDLE_AFTER: u32 = 20;

/// The heartbeats of one stream.
pub struct Heartbeats {
    timer: Interval,
    since_messages: u32,
}

impl Heartbeats {
    /// Begins with one heartbeat every `interval`.
    pub fn new(interval: Duration) -> Self {
        let mut timer = interval_at(beat::next(interval), interval);
        timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Self { timer, since_messages: 0 }
    }

    /// Waits until a heartbeat is due. Returns by how much the next one will be later than usual. May be canceled.
    pub async fn next(&mut self, allows_pauses: impl FnOnce() -> bool) -> Duration {
        self.timer.tick().await;
        self.since_messages = self.since_messages.saturating_add(1);
        let pause = IDLE_HEARTBEAT.saturating_sub(self.timer.period());
        if self.since_messages < IDLE_AFTER || pause.is_zero() || !allows_pauses() {
            return Duration::ZERO;
        }
        self.timer.reset_at(beat::next(IDLE_HEARTBEAT));
        pause
    }

    /// Notes that Raft messages are sent. A pause that was announced is the last one.
    pub fn note_messages(&mut self) {
        self.since_messages = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    /// Waits for so many heartbeats, and returns their pauses in milliseconds.
    async fn pauses(heartbeats: &mut Heartbeats, allows_pauses: bool, count: u32) -> Vec<u128> {
        let mut pauses = Vec::new();
        for _ in 0..count {
            pauses.push(heartbeats.next(|| allows_pauses).await.as_millis());
        }
        pauses
    }

    #[tokio::test]
    async fn heartbeats_pause_only_without_messages_and_for_a_host_that_knows_of_pauses() {
        let mut heartbeats = Heartbeats::new(Duration::from_millis(5));
        assert_eq!(pauses(&mut heartbeats, true, IDLE_AFTER - 1).await, [0; IDLE_AFTER as usize - 1]);
        let begun = Instant::now();
        assert_eq!(pauses(&mut heartbeats, true, 4).await, [495; 4]);
        assert!(begun.elapsed() > IDLE_HEARTBEAT);
        assert_eq!(pauses(&mut heartbeats, false, 3).await, [0; 3]);
        heartbeats.note_messages();
        assert_eq!(pauses(&mut heartbeats, true, 3).await, [0; 3]);
    }
}
