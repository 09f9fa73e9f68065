//! Histograms of durations. Owns their buckets, which all of them share.

use std::time::Duration;

use prometheus::{HistogramOpts, core::Metric as _, proto::Metric};

/// Upper bounds of the buckets, in microseconds: from the sync of a fast disk to beyond the default deadline of a call.
pub const BOUNDS_US: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
];

/// Counts durations by their size, without a lock or an allocation. The page of metrics gives it its name and its
/// labels.
#[derive(Debug)]
pub struct Histogram(prometheus::Histogram);

/// Microseconds as seconds.
pub fn seconds(time_us: u64) -> f64 {
    time_us as f64 / 1e6
}

/// A duration in microseconds.
pub fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// A duration in milliseconds, with three decimals, for the log.
pub fn millis(time: Duration) -> f64 {
    micros(time) as f64 / 1e3
}

impl Default for Histogram {
    fn default() -> Self {
        let options = HistogramOpts::new("seconds", "Durations.").buckets(BOUNDS_US.map(seconds).into());
        Self(prometheus::Histogram::with_opts(options).expect("the name is valid, and the bounds increase"))
    }
}

impl Histogram {
    /// Counts a duration.
    pub fn record(&self, time: Duration) {
        self.0.observe(time.as_secs_f64());
    }

    /// The buckets and the sum at one moment. Spins until concurrent records have ended, so keep it off the runtime's
    /// threads.
    pub fn metric(&self) -> Metric {
        self.0.metric()
    }

    /// The number of durations.
    pub fn count(&self) -> u64 {
        self.0.get_sample_count()
    }

    /// The sum of the durations, in microseconds.
    pub fn sum_us(&self) -> u64 {
        (self.0.get_sample_sum() * 1e6) as u64
    }
}
