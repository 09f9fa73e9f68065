//! How large a webhook's requests may be. An endpoint does not say what it takes, so the size halves when it may have
//! been the reason for a failure, and doubles again while the endpoint keeps up.

/// Number of full requests that an endpoint must accept in a row before larger ones are tried. So an endpoint with a
/// lower limit refuses at most one request in so many.
const ACCEPTED_BEFORE_GROWTH: u32 = 16;

/// The current maximum of a body with several events.
pub struct RequestSize {
    bytes: usize,
    bytes_max: usize,
    accepted: u32,
}

impl RequestSize {
    /// Begins with the webhook's own maximum, and never exceeds it.
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes: bytes_max, bytes_max, accepted: 0 }
    }

    /// The maximum, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Notes that a body with several events may have been too large.
    pub fn shrink(&mut self, body_bytes: usize) {
        self.bytes = body_bytes / 2;
        self.accepted = 0;
    }

    /// Notes that the endpoint has accepted a request for which more events were ready.
    pub fn accept_full(&mut self) {
        self.accepted += 1;
        if self.accepted == ACCEPTED_BEFORE_GROWTH {
            self.bytes = (self.bytes * 2).min(self.bytes_max);
            self.accepted = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_halves_at_once_and_grows_slowly_up_to_its_maximum() {
        let mut size = RequestSize::new(1000);
        let after = |size: &mut RequestSize, requests| {
            (0..requests).for_each(|_| size.accept_full());
            size.bytes()
        };
        assert_eq!(after(&mut size, 15), 1000);
        size.shrink(600);
        assert_eq!([0, 15, 1, 16, 16].map(|requests| after(&mut size, requests)), [300, 300, 600, 1000, 1000]);
    }
}
