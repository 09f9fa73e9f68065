//! Tasks that serve one request, stream or connection. Clippy rejects Tokio's own ways to start a task, so each task of
//! a host is of one of three sorts:
//!
//! | the task | is started by | if it panics |
//! |---|---|---|
//! | does background work | a controller | the step is reported and tried again |
//! | is one that the host cannot serve without | [`spawn_task`](super::faults::spawn_task) | the host stops |
//! | serves one request, stream or connection | this module | that ends, and the host [reports it](super::panics) |

use tokio::task::{AbortHandle, JoinHandle, JoinSet};

/// Starts a task that ends with the request, stream or connection that it serves. Never use it for a loop that lasts as
/// long as the host or a replica: nothing would start that again.
#[expect(clippy::disallowed_methods, reason = "the hook of `panics` supervises these tasks")]
pub fn spawn_request_task<T: Send + 'static>(body: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(body)
}

/// Like [`spawn_request_task`], for a task that is aborted when `set` is dropped.
#[expect(clippy::disallowed_methods, reason = "the hook of `panics` supervises these tasks")]
pub fn spawn_in<T: Send + 'static>(
    set: &mut JoinSet<T>,
    body: impl Future<Output = T> + Send + 'static,
) -> AbortHandle {
    set.spawn(body)
}
