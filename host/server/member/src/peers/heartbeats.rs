//! When a host tells another one that it is up. After a while without Raft messages for that host, it does so less
//! often, because heartbeats are most of what an idle host does. Each of them then announces the pause that follows.
//!
//! A *partner* is a host to which this one has ever sent a Raft message, so each leader and its followers are partners.
//! No group depends on a quick verdict between other hosts, which are *strangers*. Their pauses grow with the cluster.

use std::time::Duration;

use telegraft_server_base::process::periodic;
use tokio::time::{Interval, MissedTickBehavior, interval_at};

use super::liveness::{IDLE_HEARTBEAT, PAUSE_MAX};

/// Number of heartbeats without a Raft message between them, after which they pause.
const IDLE_AFTER: u32 = 20;

/// Number of peers for each [`IDLE_HEARTBEAT`] of a stranger's interval.
const PEERS_PER_IDLE_HEARTBEAT: usize = 3;

/// The interval of the heartbeats to a stranger, on a host with so many `peers`. All its strangers together get about
/// as many as three idle partners.
pub fn interval_for_strangers(peers: usize) -> Duration {
    let factor = u32::try_from(peers / PEERS_PER_IDLE_HEARTBEAT).unwrap_or(u32::MAX);
    (IDLE_HEARTBEAT * factor).clamp(IDLE_HEARTBEAT, PAUSE_MAX)
}

/// The heartbeats of one stream.
pub struct Heartbeats {
    timer: Interval,
    /// Number of ticks of the timer since Raft messages were last sent.
    ticks_since_messages: u32,
    /// What will be left of the announced interval at the timer's next tick.
    announced_remaining: Duration,
}

impl Heartbeats {
    /// Begins with one heartbeat every `interval`.
    pub fn new(interval: Duration) -> Self {
        let mut timer = interval_at(periodic::next(interval), interval);
        timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Self { timer, ticks_since_messages: 0, announced_remaining: Duration::ZERO }
    }

    /// Waits until a heartbeat is due. Returns by how much the next one may be later than usual. May be canceled.
    ///
    /// `idle` is the longest interval that the peer allows now. It is asked again after each [`IDLE_HEARTBEAT`].
    pub async fn next(&mut self, idle: impl Fn() -> Duration) -> Duration {
        loop {
            self.timer.tick().await;
            self.ticks_since_messages = self.ticks_since_messages.saturating_add(1);
            // Zero means that the stream is not idle, and sends a heartbeat at each tick.
            let allowed = if self.ticks_since_messages >= IDLE_AFTER { idle() } else { Duration::ZERO };
            let idle = if allowed > self.timer.period() { allowed } else { Duration::ZERO };
            if !idle.is_zero() {
                self.timer.reset_at(periodic::next(IDLE_HEARTBEAT));
            }
            if self.is_due(idle) {
                return idle.saturating_sub(self.timer.period());
            }
        }
    }

    /// Advances by one tick of the timer, and returns whether a heartbeat is sent at this tick. That is so if the
    /// announced interval is over, or if the interval `idle` that the peer allows now is no longer than what is left of
    /// it.
    fn is_due(&mut self, idle: Duration) -> bool {
        let is_due = self.announced_remaining.is_zero() || self.announced_remaining >= idle;
        let remaining = if is_due { idle } else { self.announced_remaining };
        self.announced_remaining = remaining.saturating_sub(IDLE_HEARTBEAT);
        is_due
    }

    /// Notes that Raft messages are sent. That ends a pause, because the next heartbeats carry the digests of a write.
    pub fn note_messages(&mut self) {
        if std::mem::take(&mut self.ticks_since_messages) >= IDLE_AFTER {
            self.timer.reset_at(periodic::next(self.timer.period()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    /// Waits for so many heartbeats, and returns their pauses in milliseconds.
    async fn pauses(heartbeats: &mut Heartbeats, idle: Duration, count: u32) -> Vec<u128> {
        let mut pauses = Vec::new();
        for _ in 0..count {
            pauses.push(heartbeats.next(|| idle).await.as_millis());
        }
        pauses
    }

    #[tokio::test]
    async fn heartbeats_pause_only_without_messages_and_for_a_host_that_knows_of_pauses() {
        let mut heartbeats = Heartbeats::new(Duration::from_millis(5));
        assert_eq!(pauses(&mut heartbeats, IDLE_HEARTBEAT, IDLE_AFTER - 1).await, [0; IDLE_AFTER as usize - 1]);
        let begun = Instant::now();
        assert_eq!(pauses(&mut heartbeats, IDLE_HEARTBEAT, 4).await, [495; 4]);
        assert!(begun.elapsed() > IDLE_HEARTBEAT);
        assert_eq!(pauses(&mut heartbeats, Duration::ZERO, 3).await, [0; 3]);
        heartbeats.note_messages();
        assert_eq!(pauses(&mut heartbeats, IDLE_HEARTBEAT, 3).await, [0; 3]);
    }

    #[tokio::test]
    async fn a_message_ends_a_pause() {
        let mut heartbeats = Heartbeats::new(Duration::from_millis(5));
        assert_eq!(pauses(&mut heartbeats, IDLE_HEARTBEAT, IDLE_AFTER + 1).await.pop(), Some(495));
        heartbeats.note_messages();
        // However late this thread runs, the earlier timer wins.
        let next = tokio::time::timeout(IDLE_HEARTBEAT / 5, heartbeats.next(|| IDLE_HEARTBEAT)).await;
        assert_eq!(next.ok(), Some(Duration::ZERO));
    }

    #[tokio::test]
    async fn a_stranger_gets_few_heartbeats_and_each_within_its_announced_pause() {
        assert_eq!(
            [2, 5, 6, 29, 63].map(|peers| interval_for_strangers(peers).as_millis()),
            [500, 500, 1_000, 3_500, 3_500]
        );
        let mut heartbeats = Heartbeats::new(Duration::from_millis(50));
        // The numbers of the ticks at which a heartbeat is sent.
        let mut sent = |idle, ticks| {
            let mut due_ticks = Vec::new();
            for tick in 0..ticks {
                if heartbeats.is_due(idle) {
                    due_ticks.push(tick);
                }
            }
            due_ticks
        };
        assert_eq!(sent(PAUSE_MAX, 16), [0, 7, 14]);
        // It has become a partner, or must hear of a stretch.
        assert_eq!(sent(IDLE_HEARTBEAT, 3), [0, 1, 2]);
    }
}
