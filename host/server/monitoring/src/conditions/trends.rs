//! The conditions that no single moment shows: writes that keep failing, and elections that keep coming. The sampler
//! feeds the counters.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_conditions::{
    Condition, Subject,
    kinds::hosts::{ELECTIONS_FREQUENT, WRITES_FAILING},
};

/// Percentage of the writes in one period that may fail.
const FAILED_PERCENT_MAX: u64 = 5;
/// Length of a period. It spans several readings, so that it also has writes on a quiet host.
const PERIOD: Duration = Duration::from_secs(30);
/// Number of periods in a row in which more must fail. That is far longer than a failover.
const FAILING_PERIODS: usize = 4;
/// Number of elections within [`ELECTION_WINDOW`] that restarts and upgrades explain.
const ELECTIONS_MAX: u64 = 5;
/// Time over which elections are counted.
const ELECTION_WINDOW: Duration = Duration::from_mins(15);

/// The trends of this host.
pub static TRENDS: Mutex<Trends> = Mutex::new(Trends::new());

/// The counters at one moment.
#[derive(Clone, Copy)]
pub struct Reading {
    /// When they were read.
    pub at: Instant,
    /// Clients' writes that have ended on this host.
    pub writes: u64,
    /// Those of them that have failed through no fault of the caller.
    pub failed_writes: u64,
    /// Changes of the term of the machine `main`.
    pub term_changes: u64,
}

/// What the recent readings show.
pub struct Trends {
    /// The readings within [`ELECTION_WINDOW`], the oldest first.
    readings: VecDeque<Reading>,
}

impl Trends {
    const fn new() -> Self {
        Self { readings: VecDeque::new() }
    }

    /// Adds the newest reading.
    pub fn record(&mut self, reading: Reading) {
        self.readings.retain(|old| reading.at.duration_since(old.at) <= ELECTION_WINDOW);
        self.readings.push_back(reading);
    }

    /// The conditions as of the newest reading.
    pub fn conditions(&self) -> Vec<Condition> {
        self.failing_writes().into_iter().chain(self.frequent_elections()).collect()
    }

    fn failing_writes(&self) -> Option<Condition> {
        let newest = self.readings.back()?;
        let mut end = newest;
        for _ in 0..FAILING_PERIODS {
            let start = self.readings.iter().rev().find(|old| old.at + PERIOD <= end.at)?;
            let writes = end.writes.saturating_sub(start.writes);
            if end.failed_writes.saturating_sub(start.failed_writes) * 100 <= writes * FAILED_PERCENT_MAX {
                return None;
            }
            end = start;
        }
        let failed = newest.failed_writes.saturating_sub(end.failed_writes);
        let writes = newest.writes.saturating_sub(end.writes);
        let minutes = newest.at.duration_since(end.at).as_secs() / 60;
        let message = format!("{failed} of {writes} writes through this host have failed in {minutes} minutes");
        Some(Condition::new(&WRITES_FAILING, Subject::Host, message))
    }

    fn frequent_elections(&self) -> Option<Condition> {
        let elections = self.readings.back()?.term_changes.saturating_sub(self.readings.front()?.term_changes);
        (elections > ELECTIONS_MAX).then(|| {
            let minutes = ELECTION_WINDOW.as_secs() / 60;
            let message = format!("the machine main has had {elections} elections within {minutes} minutes");
            Condition::new(&ELECTIONS_FREQUENT, Subject::Host, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a reading for each period, with 100 writes in between. Returns the kinds that hold after the last.
    fn kinds_after(failures: &[u64], elections: &[u64]) -> Vec<&'static str> {
        let mut trends = Trends::new();
        let mut reading = Reading { at: Instant::now(), writes: 0, failed_writes: 0, term_changes: 0 };
        trends.record(reading);
        for period in 0..failures.len().max(elections.len()) {
            reading.at += PERIOD;
            reading.writes += 100;
            reading.failed_writes += failures.get(period).unwrap_or(&0);
            reading.term_changes += elections.get(period).unwrap_or(&0);
            trends.record(reading);
        }
        trends.conditions().iter().map(|condition| condition.kind.name).collect()
    }

    #[test]
    fn writes_fail_only_while_they_have_done_so_for_two_minutes() {
        assert_eq!(kinds_after(&[6; 4], &[]), ["writes_failing"]);
        for failures in [&[100; 3][..], &[5; 5], &[50, 50, 0, 50, 50], &[50, 50, 50, 50, 0]] {
            assert_eq!(kinds_after(failures, &[]), [""; 0], "{failures:?}");
        }
    }

    #[test]
    fn writes_that_are_rarer_than_the_readings_count_too() {
        let mut trends = Trends::new();
        let started_at = Instant::now();
        for second in (0..=125).step_by(5) {
            let writes = second / 10;
            let at = started_at + Duration::from_secs(second);
            trends.record(Reading { at, writes, failed_writes: writes, term_changes: 0 });
        }
        assert_eq!(trends.conditions()[0].message, "12 of 12 writes through this host have failed in 2 minutes");
    }

    #[test]
    fn elections_count_for_a_quarter_of_an_hour() {
        assert_eq!(kinds_after(&[0; 30], &[3, 3]), ["elections_frequent"]);
        assert_eq!(kinds_after(&[0; 31], &[3, 3]), [""; 0]);
        assert_eq!(kinds_after(&[], &[3, 2]), [""; 0]);
    }
}
