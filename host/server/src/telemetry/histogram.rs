//! A histogram of durations that takes no lock and allocates nothing. Owns the buckets, which all histograms share.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// Upper bounds of the buckets, in microseconds: from the sync of a fast disk to beyond the default deadline of a call.
pub const BOUNDS_US: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
];

/// Counts durations by their size.
#[derive(Debug, Default)]
pub struct Histogram {
    /// The last bucket has the durations above all bounds.
    buckets: [AtomicU64; BOUNDS_US.len() + 1],
    sum_us: AtomicU64,
}

/// A duration in microseconds.
pub fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// A duration in milliseconds, with three decimals, for the log.
pub fn millis(time: Duration) -> f64 {
    micros(time) as f64 / 1e3
}

impl Histogram {
    /// Counts a duration.
    pub fn record(&self, time: Duration) {
        let time_us = micros(time);
        self.buckets[BOUNDS_US.partition_point(|bound| *bound < time_us)].fetch_add(1, Relaxed);
        self.sum_us.fetch_add(time_us, Relaxed);
    }

    /// For each bound, the number of durations up to it; then the number of all.
    pub fn cumulative(&self) -> impl Iterator<Item = u64> {
        self.buckets.iter().scan(0, |below, bucket| {
            *below += bucket.load(Relaxed);
            Some(*below)
        })
    }

    /// The number of durations.
    pub fn count(&self) -> u64 {
        self.cumulative().last().unwrap_or_default()
    }

    /// The sum of the durations, in microseconds.
    pub fn sum_us(&self) -> u64 {
        self.sum_us.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_includes_its_bound() {
        let histogram = Histogram::default();
        [0, 100, 101, 60_000_000].into_iter().for_each(|time_us| histogram.record(Duration::from_micros(time_us)));
        let counts: Vec<u64> = histogram.cumulative().collect();
        assert_eq!((counts[0], counts[1], counts[15], counts[16]), (2, 3, 3, 4));
        assert_eq!((histogram.count(), histogram.sum_us()), (4, 60_000_201));
    }
}
