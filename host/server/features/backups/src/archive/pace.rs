//! [`Pace`]: the intervals of the archive, which follow from `backups.log_interval` and `backups.interval`.

use std::time::Duration;

use telegraft_config::settings::BackupSettings;

/// Number of ticks in `backups.log_interval`, and the bounds of a tick.
const TICKS_PER_LOG_INTERVAL: u32 = 8;
const TICK_MIN: Duration = Duration::from_millis(250);
const TICK_MAX: Duration = Duration::from_secs(10);
/// Number of periods in `backups.interval`. Each costs a busy machine two writes. Fewer periods would have a restore
/// read more bundles.
const PERIODS_PER_INTERVAL: u32 = 6;
/// Number of log intervals that a period must have for bundles to save requests.
const LOG_INTERVALS_PER_PERIOD_MIN: u32 = 4;
/// Maximum pause after a failure, or between two looks for a missing backup.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The intervals of the archive.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    log_interval: Duration,
    /// The interval at which a host looks at its replicas. It sees a new entry up to one tick late.
    pub tick: Duration,
    /// The longest time for which an owner leaves entries only in bundles, and for which a key is used.
    pub period: Duration,
}

impl Pace {
    /// The intervals of a host with this configuration.
    pub fn new(settings: &BackupSettings) -> Self {
        Self {
            log_interval: settings.log_interval,
            tick: (settings.log_interval / TICKS_PER_LOG_INTERVAL).clamp(TICK_MIN, TICK_MAX),
            period: settings.interval / PERIODS_PER_INTERVAL,
        }
    }

    /// Whether bundles would save requests.
    pub fn suits_bundles(&self) -> bool {
        self.period / LOG_INTERVALS_PER_PERIOD_MIN >= self.log_interval
    }

    /// How long after it has seen an entry a host saves it.
    ///
    /// The owner does so after three quarters of `backups.log_interval`. That leaves the other replicas the time to
    /// step in within the interval. Of the tick and a half that is taken off, the half is for timers that are early.
    pub fn save_after(&self, is_owner: bool) -> Duration {
        let allowance = self.tick * 3 / 2;
        let of_owner = (self.log_interval / 4 * 3).saturating_sub(allowance);
        if is_owner { of_owner } else { self.log_interval.saturating_sub(allowance).max(of_owner + self.tick * 2) }
    }

    /// How long a host leaves a machine's entries only in bundles. The owner's time differs by the `group`, so that
    /// the segments of thousands of machines are not due together.
    pub fn segments_after(&self, is_owner: bool, group: u64) -> Duration {
        let shortening = (group % 64) as u32;
        if is_owner { self.period / 256 * (256 - shortening) } else { self.period / 2 * 3 }
    }

    /// The longest pause after a failure, and the pause between two looks for a missing backup.
    pub fn retry_pause(&self) -> Duration {
        self.log_interval.min(RETRY_PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_replica_steps_in_after_the_owner_and_within_the_interval() {
        for seconds in [2, 4, 60, 600, 86_400] {
            let log_interval = Duration::from_secs(seconds);
            let tick = (log_interval / TICKS_PER_LOG_INTERVAL).clamp(TICK_MIN, TICK_MAX);
            let pace = Pace { log_interval, tick, period: Duration::ZERO };
            // An entry is seen up to a tick late, and saved at the first tick after its time.
            let oldest = |is_owner| tick * (1 + pace.save_after(is_owner).div_duration_f64(tick).ceil() as u32);
            assert!(oldest(true) + tick * 2 <= oldest(false), "{pace:?}");
            assert!(oldest(false) <= log_interval, "{pace:?}");
        }
    }
}
