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

/// Percentage of the writes between two readings that may fail.
const FAILED_PERCENT_MAX: u64 = 5;
/// Time for which more must fail without a break. That is far longer than a failover.
const FAILING_TIME: Duration = Duration::from_mins(2);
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
    /// The last reading before the writes began to fail.
    before_failures: Option<Reading>,
}

impl Trends {
    const fn new() -> Self {
        Self { readings: VecDeque::new(), before_failures: None }
    }

    /// Adds the newest reading.
    pub fn record(&mut self, reading: Reading) {
        if let Some(previous) = self.readings.back() {
            let writes = reading.writes.saturating_sub(previous.writes);
            let failed = reading.failed_writes.saturating_sub(previous.failed_writes);
            let is_failing = failed * 100 > writes * FAILED_PERCENT_MAX;
            self.before_failures = if is_failing { self.before_failures.or(Some(*previous)) } else { None };
        }
        self.readings.retain(|old| reading.at.duration_since(old.at) <= ELECTION_WINDOW);
        self.readings.push_back(reading);
    }

    /// The conditions as of the newest reading.
    pub fn conditions(&self) -> Vec<Condition> {
        self.failing_writes().into_iter().chain(self.frequent_elections()).collect()
    }

    fn failing_writes(&self) -> Option<Condition> {
        let newest = self.readings.back()?;
        let before = self.before_failures?;
        let time = newest.at.duration_since(before.at);
        (time >= FAILING_TIME).then(|| {
            let failed = newest.failed_writes.saturating_sub(before.failed_writes);
            let writes = newest.writes.saturating_sub(before.writes);
            let minutes = time.as_secs() / 60;
            let message = format!("{failed} of {writes} writes through this host have failed in {minutes} minutes");
            Condition::new(&WRITES_FAILING, Subject::Host, message)
        })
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

    /// Records a reading each minute, with 100 writes in between. Returns the kinds that hold after the last.
    fn kinds_after(failures: &[u64], elections: &[u64]) -> Vec<&'static str> {
        let mut trends = Trends::new();
        let mut reading = Reading { at: Instant::now(), writes: 0, failed_writes: 0, term_changes: 0 };
        trends.record(reading);
        for minute in 0..failures.len().max(elections.len()) {
            reading.at += Duration::from_mins(1);
            reading.writes += 100;
            reading.failed_writes += failures.get(minute).unwrap_or(&0);
            reading.term_changes += elections.get(minute).unwrap_or(&0);
            trends.record(reading);
        }
        trends.conditions().iter().map(|condition| condition.kind.name).collect()
    }

    #[test]
    fn writes_fail_only_while_they_have_done_so_for_two_minutes() {
        assert_eq!(kinds_after(&[6, 6], &[]), ["writes_failing"]);
        for failures in [&[100][..], &[5, 5, 5], &[50, 0, 50], &[50, 50, 0]] {
            assert_eq!(kinds_after(failures, &[]), [""; 0], "{failures:?}");
        }
    }

    #[test]
    fn elections_count_for_a_quarter_of_an_hour() {
        assert_eq!(kinds_after(&[0; 15], &[3, 3]), ["elections_frequent"]);
        assert_eq!(kinds_after(&[0; 16], &[3, 3]), [""; 0]);
        assert_eq!(kinds_after(&[], &[3, 2]), [""; 0]);
    }
}
