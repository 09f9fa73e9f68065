//! Waits for conditions, with a deadline. Tests do not use fixed sleeps.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

/// Time limit for operations that should take well under a second. It is long, because a busy two-core computer is slow
/// at times. Tests of speed have their own limits.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// Pause between two attempts.
pub const INTERVAL: Duration = Duration::from_millis(20);

/// Environment variable with the factor by which hosts are slower than usual, as under an emulator.
const SLOWDOWN_VARIABLE: &str = "TESTS_SLOWDOWN";

/// A time limit for hosts that are as slow as `TESTS_SLOWDOWN` says.
pub fn stretched(limit: Duration) -> Duration {
    limit * std::env::var(SLOWDOWN_VARIABLE).ok().and_then(|factor| factor.parse().ok()).unwrap_or(1)
}

/// Repeats `attempt` until it succeeds or `within` has passed. An attempt's error says what is
/// missing.
///
/// # Errors
///
/// The last attempt's error, with `what` as context.
pub async fn until<T>(what: &str, within: Duration, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    let within = stretched(within);
    loop {
        let missing = match attempt().await {
            Ok(value) => return Ok(value),
            Err(missing) => missing,
        };
        if begun.elapsed() >= within {
            return Err(anyhow!("{what}: not within {within:?}: {missing:#}"));
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
