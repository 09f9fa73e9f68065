//! The deadline of a call: a write, a read or an operation.

use std::time::{Duration, Instant};

use telegraft_config::settings::Settings;

/// How long before the client's deadline this host answers, so that the client gets the reason and not only its own
/// timeout.
const ANSWER_MARGIN_MAX: Duration = Duration::from_millis(50);

/// The instant at which a call must be answered, from its `grpc-timeout` or the configured default.
pub fn deadline(settings: &Settings, timeout: Option<Duration>) -> Instant {
    let timeout = timeout.unwrap_or(settings.requests.timeout).min(settings.requests.timeout_max);
    Instant::now() + timeout.saturating_sub(ANSWER_MARGIN_MAX.min(timeout / 10))
}

/// The deadline of another host's request with this time limit.
pub fn deadline_in(timeout_ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(timeout_ms.min(u32::MAX.into()))
}
