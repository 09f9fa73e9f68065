//! The deadline of a call: a write, a read or an operation.

use std::time::{Duration, Instant};

use telegraft_config::settings::Settings;

/// How long before the client's deadline this host answers, so that the client gets the reason and not only its own
/// timeout.
const ANSWER_EARLY_MAX: Duration = Duration::from_millis(50);

/// The instant at which a call must be answered, from its `grpc-timeout` or the configured default.
pub fn deadline(settings: &Settings, timeout: Option<Duration>) -> Instant {
    let timeout = timeout.unwrap_or(settings.requests.timeout).min(settings.requests.timeout_max);
    Instant::now() + timeout.saturating_sub(ANSWER_EARLY_MAX.min(timeout / 10))
}
