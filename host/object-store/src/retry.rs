//! The retry policy for requests to a bucket: exponential backoff with jitter. Each attempt is signed again, with
//! current credentials.

use std::{
    io::{self, Write as _},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use telegraft_retry::Backoff;
use tracing::subscriber::NoSubscriber;

use super::errors::{error_response, root_cause};

/// How long a request is retried. Other hosts consider a draft abandoned after twice this time.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a request is retried while a user waits for it.
const SHORT_RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// The pauses between the attempts.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(15));
/// Shorter pauses are not reported.
const PAUSE_REPORTED_MIN: Duration = Duration::from_millis(1_600);

/// Which failures of a request are retried. Every policy retries the store's transient errors, and none retries its
/// permanent ones. They differ in what happens if the store does not answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryPolicy {
    /// Fails at once if the store cannot be reached: its address may be wrong, and people want to know that
    /// immediately.
    Throttling,
    /// Also retries if the store cannot be reached: it has answered before, and giving up would lose a transfer.
    AnyOutage,
    /// Like [`Self::AnyOutage`], but only for a few seconds, because a user waits.
    ShortOutage,
}

/// Makes a request until it succeeds, fails in a way that `policy` does not retry, or the policy's time is up.
pub async fn with_retries<T, F>(policy: RetryPolicy, request: impl Fn() -> F) -> object_store::Result<T>
where
    F: Future<Output = object_store::Result<T>>,
{
    let started_at = Instant::now();
    let mut pauses = PAUSES;
    let timeout = if policy == RetryPolicy::ShortOutage { SHORT_RETRY_TIMEOUT } else { RETRY_TIMEOUT };
    loop {
        let error = match request().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        let is_retryable = match error_response(&error) {
            Some(response) => response.is_transient,
            None => policy != RetryPolicy::Throttling,
        };
        let Some(remaining) = timeout.checked_sub(started_at.elapsed()) else { return Err(error) };
        if !is_retryable {
            return Err(error);
        }
        let pause = pauses.next_pause();
        if pause >= PAUSE_REPORTED_MIN {
            report_retry(&root_cause(&error).to_string(), remaining);
        }
        tokio::time::sleep(pause).await;
    }
}

/// Whether this process is a command that shows no progress.
static IS_QUIET: AtomicBool = AtomicBool::new(false);

/// Stops reporting retries on stderr, for the rest of the process.
pub fn silence_retry_reports() {
    IS_QUIET.store(true, Relaxed);
}

/// Reports that a request is being retried: in a host's log, or on the stderr of a command, which has no log.
fn report_retry(why: &str, left: Duration) {
    let why = why.replace(char::is_control, " ");
    let left = left.as_secs();
    let line = format!("waiting for the object store, at most {left} s more: {why}");
    if tracing::dispatcher::get_default(|log| log.is::<NoSubscriber>()) {
        if !IS_QUIET.load(Relaxed) {
            let _ = writeln!(io::stderr(), "{line}");
        }
    } else {
        tracing::warn!("{line}");
    }
}
