//! Measures the cost of calls, for trials and benchmarks.

use std::time::{Duration, Instant};

use telegraft_raft::Index;
use telegraft_wasm::Cost;

/// The measured cost of calls.
#[derive(Debug, Default)]
pub(crate) struct Costs {
    /// Costs by the index of the entry; `None` if calls are not measured.
    calls: Option<Vec<(Index, Cost)>>,
}

impl Costs {
    /// Starts or stops measuring.
    pub(crate) fn set_enabled(&mut self, on: bool) {
        self.calls = on.then(Vec::new);
    }

    /// Takes the costs measured since the last time this was called.
    pub(crate) fn take(&mut self) -> Vec<(Index, Cost)> {
        self.calls.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// The current time if calls are measured; otherwise `None`.
    pub(crate) fn begin(&self) -> Option<Instant> {
        self.calls.is_some().then(Instant::now)
    }

    /// Adds a call for the entry at `index`.
    pub(crate) fn add(&mut self, index: Index, cost: Cost) {
        if let Some(calls) = &mut self.calls {
            calls.push((index, cost));
        }
    }

    /// Sets how long the newest call took.
    pub(crate) fn set_time(&mut self, time: Duration) {
        if let Some((_, cost)) = self.calls.as_mut().and_then(|calls| calls.last_mut()) {
            cost.time = time;
        }
    }
}
