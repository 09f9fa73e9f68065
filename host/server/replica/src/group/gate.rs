//! A gate for the writes of one group. The leader closes it before it proposes an entry after which it cannot learn the
//! outcomes of writes any more.

use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// The gate, which is open at first.
#[derive(Debug, Default)]
pub struct Gate {
    /// Shared by the writes that are under way. The lock is fair: no write gets it while another task waits to have it
    /// alone.
    inside: RwLock<()>,
    closing: Mutex<()>,
}

/// A closed gate. It opens when this is dropped.
type ClosedGateGuard<'g> = (RwLockWriteGuard<'g, ()>, MutexGuard<'g, ()>);

impl Gate {
    /// Lets a write in, until the result is dropped; `None` if the gate is closed.
    pub fn enter(&self) -> Option<RwLockReadGuard<'_, ()>> {
        self.inside.try_read().ok()
    }

    /// Closes the gate, and waits until all writes have left. `None` if that takes longer than `timeout`, or if someone
    /// else has closed it.
    pub async fn close(&self, timeout: Duration) -> Option<ClosedGateGuard<'_>> {
        let closing = self.closing.try_lock().ok()?;
        let empty = tokio::time::timeout(timeout, self.inside.write()).await.ok()?;
        Some((empty, closing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_closed_gate_has_no_writes_inside_and_lets_none_in() {
        let gate = Gate::default();
        let write = gate.enter().unwrap();
        assert!(gate.close(Duration::ZERO).await.is_none(), "a write is under way");
        let (closed, ()) = tokio::join!(gate.close(Duration::from_secs(20)), async {
            assert!(gate.enter().is_none());
            drop(write);
        });
        assert!(closed.is_some() && gate.enter().is_none());
        assert!(gate.close(Duration::from_secs(20)).await.is_none(), "it is closed already");
        assert!(gate.enter().is_none(), "the second attempt did not open it");
        drop(closed);
        assert!(gate.enter().is_some());
    }
}
