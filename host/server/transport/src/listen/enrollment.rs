//! The limits of the connections on which new hosts enroll. Anybody can open one, so they are few, short and small, and
//! are the first to be closed when the peer port is full.

use std::{io, pin::Pin, task::Context, time::Duration};

use tokio::time::Sleep;

use crate::connections::Port;

/// Maximum number of connections. A further one replaces the oldest, so idle ones cannot keep a new host out.
const CONNECTIONS_MAX: u64 = 16;
/// Maximum duration of a connection after its handshake.
const DURATION_MAX: Duration = Duration::from_secs(60);
/// Maximum number of bytes that a caller may send. This also bounds the number of its calls.
const RECEIVED_BYTES_MAX: usize = 16 << 10;

/// Maximum number of a port's connections for enrollment: at most an eighth of its slots.
pub fn connections_max(port: &Port) -> u64 {
    (port.max / 8).clamp(1, CONNECTIONS_MAX)
}

/// What is left of one connection's time and bytes.
pub struct EnrollmentLimits {
    deadline: Pin<Box<Sleep>>,
    received_bytes: usize,
}

impl EnrollmentLimits {
    /// Starts the connection's time.
    pub fn start() -> Self {
        Self { deadline: Box::pin(tokio::time::sleep(DURATION_MAX)), received_bytes: 0 }
    }

    /// Counts bytes that have arrived.
    pub fn record_received(&mut self, bytes: usize) {
        self.received_bytes = self.received_bytes.saturating_add(bytes);
    }

    /// Fails if the connection must close. If not, the task of `context` is woken when its time is over.
    pub fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.received_bytes > RECEIVED_BYTES_MAX {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        if self.deadline.as_mut().poll(context).is_ready() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}
