//! The one policy for repeating what a machine sends: its HTTP calls, its calls of other machines, and its webhooks.

/// Each pause is twice as long as the one before, up to a maximum. A server may ask for a longer one.
#[derive(Clone, Copy, Debug)]
pub struct Pauses {
    /// The pause after the first failure, in milliseconds.
    pub first_ms: u32,
    /// The longest one.
    pub max_ms: u32,
}

impl Pauses {
    /// The pause after a failure that follows so many `earlier` ones, in microseconds.
    #[must_use]
    pub fn after_us(self, earlier: u32, asked_us: u64) -> u64 {
        let pause_ms = (u64::from(self.first_ms) << earlier.min(31)).min(self.max_ms.into());
        (pause_ms * 1_000).max(asked_us)
    }
}
