//! Decides when a host that keeps failing at a duty passes it on.
//!
//! The cause may be the same on all hosts, as when a bucket is down. Each handover is an election of the directory, so
//! a host keeps a failing duty longer each time. A handover also moves the host's other duties, and cancels their
//! steps, so it waits for those. Otherwise a long step, such as the dry run of a rollout, might never end.

use std::time::Duration;

use telegraft_retry::Backoff;
use tokio::time::Instant;

/// How long a host keeps a duty that fails.
const HOLDING_TIMES: Backoff = Backoff::new(Duration::from_secs(6), Duration::from_mins(10));
/// Time after a handover from which the holding times begin again with the shortest.
const CALM_TIME: Duration = Duration::from_hours(1);
/// Interval at which a handover that is due looks whether the other duties' steps have ended.
const WAITING_INTERVAL: Duration = Duration::from_millis(700);

/// The handovers of one duty by this host.
pub(crate) struct Handover {
    holding_times: Backoff,
    last_at: Option<Instant>,
    due_at: Option<Instant>,
}

impl Default for Handover {
    fn default() -> Self {
        Self { holding_times: HOLDING_TIMES, last_at: None, due_at: None }
    }
}

impl Handover {
    /// Takes in whether this host has the duty and fails at it. Returns whether it should pass the duty on now.
    pub(crate) fn update(
        &mut self,
        is_failing: bool,
        is_other_duty_working: impl FnOnce() -> bool,
        now: Instant,
    ) -> bool {
        if !is_failing {
            self.due_at = None;
            return false;
        }
        let is_due = self.due_at.is_some_and(|due_at| due_at <= now);
        if is_due && is_other_duty_working() {
            self.due_at = Some(now + WAITING_INTERVAL);
            return false;
        }
        if is_due {
            self.last_at = Some(now);
        }
        // If no other host takes the duty, this one offers it again later.
        if is_due || self.due_at.is_none() {
            if self.last_at.is_none_or(|last_at| now - last_at > CALM_TIME) {
                self.holding_times.reset();
            }
            self.due_at = Some(now + self.holding_times.next_pause());
        }
        is_due
    }

    /// When the duty is passed on if it still fails.
    pub(crate) fn due_at(&self) -> Option<Instant> {
        self.due_at
    }
}
