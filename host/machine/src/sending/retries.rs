//! The one policy for repeating what a machine sends. [`RetryState`] decides after each attempt of a module's HTTP call
//! or of a webhook's request. Calls of other machines never end by a failure, so they need only its [`RetryPauses`].

use telegraft_proto::v1::OutgoingRequest;

use super::attempt::Attempt;

/// The statuses that are always retried.
const RETRIED_STATUSES: [u32; 6] = [408, 429, 500, 502, 503, 504];
/// The status of a repetition whose first request is still running (draft-ietf-httpapi-idempotency-key-header).
const CONFLICT: u32 = 409;
/// For how long after the first such status it is taken to mean that, in microseconds. Later, it counts as a conflict
/// that the application itself reports, and is not retried.
const CONFLICT_US: u64 = 600_000_000;
/// The pause after this host could not make an attempt, in microseconds.
const POSTPONED_US: u64 = 1_000_000;

/// Each pause is twice as long as the one before, up to a maximum. A server may ask for a longer one.
#[derive(Clone, Copy, Debug)]
pub struct RetryPauses {
    /// The pause after the first failure, in milliseconds.
    pub first_ms: u32,
    /// The longest one.
    pub max_ms: u32,
}

impl RetryPauses {
    /// The pause after a failure that follows `earlier_failures` others, in microseconds. It is at least
    /// `retry_after_us`, for which the server has asked.
    #[must_use]
    pub fn after_us(self, earlier_failures: u32, retry_after_us: u64) -> u64 {
        let pause_ms = (u64::from(self.first_ms) << earlier_failures.min(31)).min(self.max_ms.into());
        (pause_ms * 1_000).max(retry_after_us)
    }
}

/// The attempts of one request so far, and the rules for further ones. Times are in microseconds since the Unix epoch.
#[derive(Clone, Debug)]
pub struct RetryState {
    pauses: RetryPauses,
    /// 0 if there is no maximum.
    attempts_max: u32,
    /// The time from which no attempt begins.
    pub(super) give_up_us: u64,
    /// Further statuses that are retried; `None` if everything but a success is.
    statuses: Option<Box<[u32]>>,
    /// Number of failed attempts.
    pub(super) failures: u32,
    /// How many of the failed attempts were conflicts with an earlier attempt.
    conflicts: u32,
    /// The time of the first of those conflicts.
    first_conflict_us: u64,
    /// Whether an attempt may have reached the server.
    pub(super) may_have_arrived: bool,
    /// Whether one may still be running there.
    may_be_running: bool,
}

impl RetryState {
    /// Those of a module's request that was made at `time_us`. With `is_foreign`, another leader may have sent it.
    pub(super) fn of_call(request: &OutgoingRequest, time_us: u64, is_foreign: bool) -> Self {
        Self {
            attempts_max: request.attempts,
            give_up_us: time_us.saturating_add(request.give_up_after_ms.saturating_mul(1_000)),
            statuses: Some(request.statuses.as_slice().into()),
            may_have_arrived: is_foreign,
            may_be_running: is_foreign,
            ..Self::until_accepted(RetryPauses { first_ms: request.first_pause_ms, max_ms: request.pause_max_ms })
        }
    }

    /// Those of a request that is repeated until it gets a status from 200 to 299.
    #[must_use]
    pub fn until_accepted(pauses: RetryPauses) -> Self {
        Self {
            pauses,
            attempts_max: 0,
            give_up_us: u64::MAX,
            statuses: None,
            failures: 0,
            conflicts: 0,
            first_conflict_us: 0,
            may_have_arrived: false,
            may_be_running: false,
        }
    }

    /// Counts an attempt that has ended at `now_us`. Returns when the next one is due; `None` if there is no further
    /// one, because the response or the failure is final, or the attempts or the time are used up.
    pub fn record_attempt(&mut self, attempt: &Attempt, now_us: u64) -> Option<u64> {
        let is_repeated = self.may_have_arrived;
        self.may_have_arrived |=
            !matches!(attempt, Attempt::Refused(_) | Attempt::Postponed(_) | Attempt::NotConnected(_));
        self.may_be_running |= match attempt {
            // A gateway has given up, while the server behind it may still be working.
            Attempt::Responded(response, _) => matches!(response.status, 502 | 504),
            other => matches!(other, Attempt::Broken(_) | Attempt::TimedOut(_)),
        };
        let retry_after_us = match attempt {
            // This host could not make the attempt, so it does not count.
            Attempt::Postponed(_) => return Some(now_us.saturating_add(POSTPONED_US)),
            // These failures are final for a module's call. A request that is repeated until it is accepted goes on.
            Attempt::Refused(_) | Attempt::TooLarge(_) if self.statuses.is_some() => return None,
            Attempt::Responded(response, retry_after_us) => {
                let is_retried = self.is_retried_status(response.status)
                    || (response.status == CONFLICT && is_repeated && self.count_conflict(now_us));
                is_retried.then_some(*retry_after_us)?
            }
            _ => 0,
        };
        let due_us = now_us.saturating_add(self.pauses.after_us(self.failures, retry_after_us));
        self.failures = self.failures.saturating_add(1);
        (self.has_attempts() && due_us <= self.give_up_us).then_some(due_us)
    }

    /// Whether the limit allows another attempt.
    pub(super) fn has_attempts(&self) -> bool {
        self.next_limited_attempt().is_none_or(|number| number <= self.attempts_max)
    }

    /// The number with which the next attempt counts toward the limit, from 1; `None` if there is no limit.
    pub(super) fn next_limited_attempt(&self) -> Option<u32> {
        // If the host's own repetition has caused the conflicts, they use up none of the module's attempts.
        let uncounted = if self.may_be_running { self.conflicts } else { 0 };
        (self.attempts_max != 0).then(|| self.failures.saturating_sub(uncounted).saturating_add(1))
    }

    /// Counts the attempts up to this number as failed, because another sender has begun them.
    pub(super) fn count_foreign_attempts(&mut self, number: u32) {
        self.failures = self.failures.max(number.saturating_add(self.conflicts));
        self.may_have_arrived = true;
        self.may_be_running = true;
    }

    /// Whether a response with this status is always followed by another attempt.
    fn is_retried_status(&self, status: u32) -> bool {
        match &self.statuses {
            Some(further) => RETRIED_STATUSES.contains(&status) || further.contains(&status),
            None => !(200..300).contains(&status),
        }
    }

    /// Counts a conflict. Returns whether it can still be due to an earlier attempt that is running on the server.
    fn count_conflict(&mut self, now_us: u64) -> bool {
        if self.conflicts == 0 {
            self.first_conflict_us = now_us;
        }
        self.conflicts = self.conflicts.saturating_add(1);
        now_us.saturating_sub(self.first_conflict_us) < CONFLICT_US
    }
}
