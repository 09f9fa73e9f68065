//! The pauses between the attempts of something that keeps failing.

use std::time::Duration;

/// Pauses that double, up to a maximum.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Pauses from `first` to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, next: first }
    }

    /// The longest pause.
    pub const fn max(&self) -> Duration {
        self.max
    }

    /// Returns the pause before the next attempt, and doubles the one after it. Does not sleep.
    pub fn next_pause(&mut self) -> Duration {
        let doubled = self.next.saturating_mul(2).min(self.max);
        std::mem::replace(&mut self.next, doubled)
    }

    /// Begins again with the first pause.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_maximum_and_begin_again_after_a_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([(); 5].map(|()| backoff.next_pause().as_secs()), [1, 2, 4, 5, 5]);
        backoff.reset();
        assert_eq!(backoff.next_pause().as_secs(), 1);
    }
}
