//! Repeats the requests to an object store that may succeed later. Each attempt is signed again, with current credentials.

use std::{
    io::{self, Write as _},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use tracing::subscriber::NoSubscriber;

use super::refused::{innermost, refusal};

/// How long a request is repeated. Other hosts take a draft for abandoned after twice this time.
const PATIENCE: Duration = Duration::from_secs(300);
const SHORT_PATIENCE: Duration = Duration::from_secs(3);
/// The first pause, which doubles up to the longest. Each is shortened at random, so that hosts do not try at the same moment.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// Shorter pauses are not reported.
const PAUSE_REPORTED_MIN: Duration = Duration::from_secs(3);

/// The failures after which a request is repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited {
    /// The store asks for patience. If it cannot be reached, its address may be wrong, and people want to know at once.
    Throttling,
    /// Also if it cannot be reached: it has answered before, and giving up would lose a transfer.
    AnyOutage,
    /// The same, for a few seconds: a user waits.
    ShortOutage,
}

/// Makes a request until it succeeds, fails for another reason than `awaited`, or has taken minutes.
pub async fn patiently<T, F>(awaited: Awaited, request: impl Fn() -> F) -> object_store::Result<T>
where
    F: Future<Output = object_store::Result<T>>,
{
    let begun = Instant::now();
    let mut pause = PAUSE_FIRST;
    let patience = if awaited == Awaited::ShortOutage { SHORT_PATIENCE } else { PATIENCE };
    loop {
        let error = match request().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        let may_pass = refusal(&error).map_or(awaited != Awaited::Throttling, |refused| refused.may_pass);
        let Some(left) = patience.checked_sub(begun.elapsed()).filter(|_| may_pass) else { return Err(error) };
        if pause >= PAUSE_REPORTED_MIN {
            report(&innermost(&error).to_string(), left);
        }
        tokio::time::sleep(rand::random_range(pause / 2..=pause)).await;
        pause = PAUSE_MAX.min(pause * 2);
    }
}

/// Whether this process is a command that shows no progress.
static IS_QUIET: AtomicBool = AtomicBool::new(false);

/// Keeps a command's waiting off its stderr from now on.
pub fn wait_quietly() {
    IS_QUIET.store(true, Relaxed);
}

/// Says why nothing happens: in a host's log, or on the stderr of a command, which has none.
fn report(why: &str, left: Duration) {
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
