//! Files that are read again while the host runs: tokens, keys and certificates. Owns when they are read, and that a
//! failure is logged once. Their owners compare them by content, which also notices a folder or a link that was
//! replaced.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use telegraft_ports::{
    chain,
    overdue::{self, WaitKind},
};
use tokio::task::spawn_blocking;

use super::periodic;

/// Interval at which the files are read.
const INTERVAL: Duration = Duration::from_secs(1);

/// Calls `reload` with `owner` once in each `INTERVAL`, on a thread that may block. Never ends.
pub async fn watch<T: Send + Sync + 'static>(owner: Arc<T>, reload: fn(&T)) {
    loop {
        periodic::wait(INTERVAL).await;
        let owner = owner.clone();
        // The runtime may be stopping.
        let _ = spawn_blocking(move || {
            let _wait = overdue::begin(WaitKind::KeyFiles);
            reload(&owner);
        })
        .await;
    }
}

/// Why files cannot be used as they are now. Their earlier content stays in use.
#[derive(Default)]
pub struct ReloadFailure(Mutex<Option<String>>);

impl ReloadFailure {
    /// Records the outcome of a reload. Returns the failure's message if it is new, and so should be logged. Returns
    /// `None` after a success, or if the last reload failed in the same way.
    pub fn record(&self, reloaded: anyhow::Result<()>) -> Option<String> {
        let failure = reloaded.err().map(|error| chain(&*error));
        let previous = std::mem::replace(&mut *self.0.lock(), failure.clone());
        failure.filter(|why| previous.as_ref() != Some(why))
    }

    /// The failure of the last reload.
    pub fn message(&self) -> Option<String> {
        self.0.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn a_failure_is_new_only_after_another_outcome() {
        let unusable = ReloadFailure::default();
        let outcomes = [Err(anyhow!("a")), Err(anyhow!("a")), Err(anyhow!("b")), Ok(()), Err(anyhow!("b"))];
        let logged = outcomes.map(|outcome| unusable.record(outcome).unwrap_or_default());
        assert_eq!(logged, ["a", "", "b", "", "b"]);
        assert_eq!(unusable.message().as_deref(), Some("b"));
    }
}
