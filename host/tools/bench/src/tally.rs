//! Counts the clients' answers, latencies and failures.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;

/// Number of significant digits with which latencies are recorded.
const DIGITS: u8 = 3;
/// Longer latencies count as this one, in microseconds.
const LATENCY_US_MAX: u64 = 3_600_000_000;

/// Number of different messages of failures that are kept.
const REASONS_MAX: usize = 16;

/// The clients' results since the measurement began. Latencies are in microseconds, and include retries.
pub struct Tally {
    pub writes: Histogram<u64>,
    pub reads: Histogram<u64>,
    /// Writes and reads since the last sample.
    pub recent: Histogram<u64>,
    /// Number of answers that came while calls were still being sent.
    pub under_load: u64,
    /// Number of failed attempts by gRPC code.
    pub errors: BTreeMap<&'static str, u64>,
    /// The same by their messages, of which only the first different ones are kept.
    pub reasons: BTreeMap<String, u64>,
    /// The latest time at which a write began that has been answered.
    pub newest_answered_start: Instant,
    last_write: Instant,
    gap: Duration,
}

impl Tally {
    /// Begins to count.
    pub fn new(now: Instant) -> Self {
        let empty = Histogram::new_with_bounds(1, LATENCY_US_MAX, DIGITS)
            .unwrap_or_else(|_| unreachable!("bounds and digits are valid constants"));
        let writes = empty.clone();
        let reads = empty.clone();
        let errors = BTreeMap::new();
        Self {
            writes,
            reads,
            recent: empty,
            under_load: 0,
            errors,
            reasons: BTreeMap::new(),
            newest_answered_start: now,
            last_write: now,
            gap: Duration::ZERO,
        }
    }

    /// Counts an answer.
    pub fn record_answer(&mut self, is_read: bool, started_at: Instant, now: Instant) {
        let latency_us = (now - started_at).as_micros() as u64;
        self.recent.saturating_record(latency_us);
        if is_read {
            self.reads.saturating_record(latency_us);
        } else {
            self.writes.saturating_record(latency_us);
            self.gap = self.gap(now);
            self.last_write = self.last_write.max(now);
            self.newest_answered_start = self.newest_answered_start.max(started_at);
        }
    }

    /// Counts a failed attempt.
    pub fn record_failure(&mut self, code: &'static str) {
        *self.errors.entry(code).or_default() += 1;
    }

    /// Notes why an attempt has failed.
    pub fn record_failure_reason(&mut self, why: &str) {
        let why =
            if self.reasons.len() < REASONS_MAX || self.reasons.contains_key(why) { why } else { "other reasons" };
        *self.reasons.entry(why.to_owned()).or_default() += 1;
    }

    /// Number of failed attempts.
    pub fn failures(&self) -> u64 {
        self.errors.values().sum()
    }

    /// Latencies of writes and reads together.
    pub fn all(&self) -> Histogram<u64> {
        self.writes.clone() + &self.reads
    }

    /// The longest time without an answered write. The time until `now` counts, so that a cluster that never recovered
    /// has a long gap.
    pub fn gap(&self, now: Instant) -> Duration {
        self.gap.max(now - self.last_write)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gap_is_the_longest_time_without_an_answered_write() {
        let origin = Instant::now();
        let at = |ms| origin + Duration::from_millis(ms);
        let mut tally = Tally::new(origin);
        for (is_read, ms) in [(false, 10), (false, 30), (false, 20), (true, 300), (false, 530), (false, 540)] {
            tally.record_answer(is_read, origin, at(ms));
        }
        assert_eq!(tally.gap(at(600)).as_millis(), 500);
        assert_eq!(tally.gap(at(2_000)).as_millis(), 1_460, "the time until the end counts");
    }
}
