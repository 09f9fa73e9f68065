//! The times at which the host's periodic tasks run: the multiples of their intervals. Tasks that are due together
//! share one wake-up of their thread, which costs an idle host more than their work.
//!
//! The multiples are those of the wall clock at the start of the process. So the heartbeats of hosts whose clocks agree
//! also arrive together.

use std::{
    sync::LazyLock,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio::time::{Instant, Sleep, sleep_until};

/// One moment, by the clock of timers and as the time since the Unix epoch.
static ORIGIN: LazyLock<(Instant, Duration)> =
    LazyLock::new(|| (Instant::now(), SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()));

/// The next point in time that is a multiple of `interval`. It is at most `interval` away.
pub fn next(interval: Duration) -> Instant {
    let (origin, since_epoch) = *ORIGIN;
    let now = Instant::now();
    now + until_multiple(since_epoch + now.saturating_duration_since(origin), interval)
}

/// Waits for the next multiple of `interval`, which may be at once. Not for a task that needs a pause, or that must not
/// run on all hosts at the same time.
pub fn wait(interval: Duration) -> Sleep {
    sleep_until(next(interval))
}

fn until_multiple(time: Duration, interval: Duration) -> Duration {
    interval - Duration::from_nanos_u128(time.as_nanos().checked_rem(interval.as_nanos()).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_that_began_at_different_times_are_due_together() {
        let ms = Duration::from_millis;
        for (now, interval) in [(1_951, 50), (1_999, 50), (1_760, 250), (1_003, 1_000)] {
            assert_eq!(ms(now) + until_multiple(ms(now), ms(interval)), ms(2_000));
        }
        // A task that has just run does not run again at once.
        assert_eq!(until_multiple(ms(2_000), ms(50)), ms(50));
    }
}
