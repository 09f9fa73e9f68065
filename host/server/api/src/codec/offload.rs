//! Keeps the conversion and compression of large messages off the I/O threads, which also carry Raft.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use telegraft_server_base::{
    admission::memory::Account,
    refusal::{AppliedStatus, Refusal},
};
use tokio::sync::Semaphore;

/// Maximum size of a message that an I/O thread works on itself, in bytes. Handing it over would cost more than the
/// work.
const INLINE_BYTES_MAX: usize = 4 << 10;
/// Maximum number of larger messages that are worked on at a time, so that machines keep most of the processor.
const CONCURRENT_MAX: usize = 2;

static PERMITS: Semaphore = Semaphore::const_new(CONCURRENT_MAX);

/// Does work on a message of `bytes` bytes, on another thread if it is large.
///
/// # Errors
///
/// Returns the work's refusal, or a defect if it panicked.
pub async fn run<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Refusal> {
    let result = if bytes <= INLINE_BYTES_MAX {
        catch_unwind(AssertUnwindSafe(work)).ok()
    } else {
        let permit = PERMITS.acquire().await;
        let work = move || {
            let _permit = permit;
            work()
        };
        tokio::task::spawn_blocking(work).await.ok()
    };
    result.unwrap_or_else(|| {
        let message = "the conversion of a message panicked: this is a bug in Telegraft; please report it";
        Err(Refusal::defect(message).with_applied(AppliedStatus::Unknown))
    })
}

/// Like [`run`], for a reply. A large reply counts for its connection while it waits, because calls can produce replies
/// faster than they are converted.
///
/// # Errors
///
/// Also fails if there is no room for the reply to wait.
pub async fn run_for_reply<T: Send + 'static>(
    account: &Arc<Account>,
    bytes: usize,
    work: impl FnOnce() -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Refusal> {
    let waiting = (bytes > INLINE_BYTES_MAX).then(|| account.charge(bytes as u64)).transpose();
    let _waiting = waiting.map_err(|refusal| refusal.with_applied(AppliedStatus::Unknown))?;
    run(bytes, work).await
}
