//! Counts what the runs have met, to show what a passed run has tested.

use std::{collections::BTreeMap, fmt};

/// How often each event has occurred.
#[derive(Default)]
pub struct Tally(BTreeMap<String, u64>);

impl Tally {
    pub fn count(&mut self, event: impl Into<String>) {
        *self.0.entry(event.into()).or_default() += 1;
    }

    pub fn has(&self, event: &str) -> bool {
        self.0.contains_key(event)
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(event, count)| writeln!(f, "{count:>9}  {event}"))
    }
}
