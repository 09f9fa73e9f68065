//! The monotonic clock of WASI. It follows from the entry's time and from what the guest does, so it is equal on all
//! replicas.

/// Nanoseconds that pass with each reading. So a loop that waits for the clock ends, and no reading is 0, at which Go's
/// runtime would not start.
pub(crate) const TICK_NS: u64 = 1_000;

/// The monotonic clock of one call.
#[derive(Clone, Copy, Default)]
pub(crate) struct MonotonicClock {
    now_ns: u64,
}

impl MonotonicClock {
    /// Advances the clock by a tick, and returns its time.
    pub(crate) fn read(&mut self) -> u64 {
        self.now_ns = self.after(TICK_NS);
        self.now_ns
    }

    /// The time at which a duration that begins now ends.
    pub(crate) fn after(self, duration_ns: u64) -> u64 {
        self.now_ns.saturating_add(duration_ns)
    }

    /// Whether this time has come.
    pub(crate) fn has_reached(self, time_ns: u64) -> bool {
        time_ns <= self.now_ns
    }

    /// Jumps to this time, instead of waiting for it. The clock never goes back.
    pub(crate) fn skip_to(&mut self, time_ns: u64) {
        self.now_ns = self.now_ns.max(time_ns);
    }
}
