//! When a module gets an alarm or a result again after it has failed with it, and when that is parked. The column
//! `due_us` of their tables orders them; a parked one has the largest value there.

use telegraft_ports::{Cause, Rejection, truncate_text};

/// Number of failed attempts after which an alarm or a result is parked.
pub const ALARM_ATTEMPTS_MAX: u32 = 10;
/// `due_us` of what is parked.
pub(crate) const PARKED: i64 = i64::MAX;
/// The pause after the first failed attempt, in microseconds of the machine's time. It doubles with each further one.
const FIRST_PAUSE_US: u64 = 1_000_000;
/// Maximum size of the text that says why an attempt failed, in bytes.
const FAILURE_BYTES_MAX: usize = 512;

/// A time as the column `due_us` stores it. The value is never [`PARKED`], and never 0, which stands for "parked" in
/// lists.
pub(crate) fn to_due_column(time_us: u64) -> i64 {
    i64::try_from(time_us).unwrap_or(PARKED).clamp(1, PARKED - 1)
}

/// The attempts so far, and the next one.
pub(crate) struct Attempts {
    pub failures: u32,
    /// Why the last one has failed. It is not a result.
    pub failure: String,
    pub due_us: i64,
}

impl Attempts {
    /// The first attempt is due at this time.
    pub(crate) fn first_due_at(now_us: u64) -> Self {
        Self { failures: 0, failure: String::new(), due_us: to_due_column(now_us) }
    }

    /// An attempt has failed at this time, after so many `earlier` ones.
    pub(crate) fn after_failure(earlier: u32, now_us: u64, rejection: &Rejection) -> Self {
        // An entry is skipped because it has crashed the hosts. Each further attempt would do so again, so it is parked
        // at once.
        let failures = if rejection.cause == Cause::Skipped { ALARM_ATTEMPTS_MAX } else { earlier.saturating_add(1) };
        let is_parked = failures >= ALARM_ATTEMPTS_MAX;
        let due_us = if is_parked { PARKED } else { to_due_column(now_us.saturating_add(FIRST_PAUSE_US << earlier)) };
        Self { failures, failure: truncate_text(&rejection.message(), FAILURE_BYTES_MAX).to_owned(), due_us }
    }

    pub(crate) fn is_parked(&self) -> bool {
        self.due_us == PARKED
    }
}
