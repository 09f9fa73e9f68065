//! Records the events in a cluster: as counters, and as lines for people.

use std::{collections::BTreeMap, fmt::Write as _};

use telegraft_sim::settings::Micros;

/// Counters of the events in a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Simulated time, in microseconds.
    pub simulated_us: u64,
    /// Number of calls and reads.
    pub calls: u64,
    /// Number of retries.
    pub retries: u64,
    /// Number of writes that reached the log more than once.
    pub duplicates: u64,
    /// Number of committed entries.
    pub entries: u64,
    /// Number of leader changes.
    pub leaders: u64,
    /// Number of events, by name.
    pub events: BTreeMap<&'static str, u64>,
}

impl Tally {
    /// Adds the counters of another run.
    pub fn add(&mut self, other: &Tally) {
        self.simulated_us += other.simulated_us;
        self.calls += other.calls;
        self.retries += other.retries;
        self.duplicates += other.duplicates;
        self.entries += other.entries;
        self.leaders += other.leaders;
        for (name, count) in &other.events {
            *self.events.entry(name).or_default() += count;
        }
    }
}

/// The events as lines; `None` if no story was requested.
#[derive(Debug, Default)]
pub(crate) struct Story(pub(crate) Option<Vec<String>>);

impl Story {
    pub fn add_line(&mut self, at: Micros, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.0 {
            let mut text = String::new();
            // Writing to a string does not fail.
            let _ = write!(text, "{:>10.6}  {}", at as f64 / 1e6, line());
            lines.push(text);
        }
    }
}
