//! Tracks the background work in the folder of one replica. When the replica stops, no new work begins, and running
//! work ends before the folder is removed or passes to a new replica. Otherwise that work would mistake missing files
//! for damage, or create them again.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use telegraft_ports::MachineFault;
use tokio::sync::watch;

/// Counts the work in a replica's folder.
#[derive(Debug, Default)]
pub struct FolderUsers {
    closed: watch::Sender<bool>,
    users: Mutex<usize>,
    user_left: Condvar,
}

/// Work in a folder, until this is dropped.
pub(crate) struct FolderGuard<'a>(&'a FolderUsers);

impl Drop for FolderGuard<'_> {
    fn drop(&mut self) {
        *self.0.users.lock() -= 1;
        self.0.user_left.notify_all();
    }
}

impl FolderUsers {
    /// Begins work, unless the folder is closed. The work must wait for other hosts only through
    /// [`Self::unless_closed`], so that it cannot hold up the replica's stop.
    pub(crate) fn enter(&self) -> Result<FolderGuard<'_>, MachineFault> {
        // Count first, and check then, so that work cannot begin unseen while the folder is being closed.
        *self.users.lock() += 1;
        let entered = FolderGuard(self);
        if self.is_closed() { Err(stopped()) } else { Ok(entered) }
    }

    /// Runs work that waits only for the disk.
    ///
    /// # Errors
    ///
    /// If the folder is closed, or the work fails.
    pub fn run<T>(&self, work: impl FnOnce() -> Result<T, MachineFault>) -> Result<T, MachineFault> {
        let _entered = self.enter()?;
        work().map_err(|fault| self.explain(fault))
    }

    /// Replaces a fault by one that says that the replica has stopped, if it has. Files may be missing then without any
    /// damage.
    pub fn explain(&self, fault: MachineFault) -> MachineFault {
        if self.is_closed() { stopped() } else { fault }
    }

    /// Waits for something, but fails as soon as the folder is closed.
    pub(crate) async fn unless_closed<F: Future>(&self, awaited: F) -> Result<F::Output, MachineFault> {
        let mut closed = self.closed.subscribe();
        if self.is_closed() {
            return Err(stopped());
        }
        tokio::select! {
            biased;
            _ = closed.changed() => Err(stopped()),
            output = awaited => Ok(output),
        }
    }

    /// Lets no more work begin, and tells the rest to end.
    pub fn close(&self) {
        self.closed.send_replace(true);
    }

    /// Whether the replica is stopping, or has stopped.
    pub fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }

    /// Whether work is running.
    pub fn is_used(&self) -> bool {
        *self.users.lock() > 0
    }

    /// Blocks until all work has ended, but at most for `timeout`.
    pub fn wait_until_unused(&self, timeout: Duration) {
        let _ = self.user_left.wait_while_for(&mut self.users.lock(), |users| *users > 0, timeout);
    }
}

fn stopped() -> MachineFault {
    MachineFault::new("the machine's replica on this host has stopped")
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use telegraft_ports::FaultKind;

    use super::*;

    #[test]
    fn only_a_running_replica_has_damage() {
        let folder = FolderUsers::default();
        let miss = || Err::<(), _>(MachineFault::new("a file is missing").with_kind(FaultKind::Damaged));
        assert_eq!(folder.run(miss).unwrap_err().kind, FaultKind::Damaged);
        let overtaken = folder.run(|| {
            folder.close();
            miss()
        });
        assert_ne!(overtaken.unwrap_err().kind, FaultKind::Damaged);
        assert!(folder.run(|| Ok(())).is_err() && !folder.is_used());
    }

    #[test]
    fn a_stop_ends_waits_and_outlasts_work() {
        let folder = FolderUsers::default();
        let entered = folder.enter().unwrap();
        let mut waiting = Box::pin(folder.unless_closed(std::future::pending::<()>()));
        assert!((&mut waiting).now_or_never().is_none());
        folder.close();
        assert!(waiting.now_or_never().unwrap().is_err());
        folder.wait_until_unused(Duration::ZERO);
        assert!(folder.is_used(), "work that hangs is left behind");
        std::thread::scope(|scope| {
            scope.spawn(move || drop(entered));
            folder.wait_until_unused(Duration::from_secs(600));
            assert!(!folder.is_used());
        });
    }
}
