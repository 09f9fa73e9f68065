//! A gate for the writes of one group. The leader closes it before it proposes an entry after which it cannot learn the
//! outcomes of writes any more.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    time::{Duration, Instant},
};

/// Interval at which to look whether the last write has left.
const INTERVAL: Duration = Duration::from_millis(2);

/// The gate, which is open at first.
#[derive(Debug, Default)]
pub struct Gate {
    closed: AtomicBool,
    /// Number of writes that are under way.
    inside: AtomicU64,
}

/// A write that is under way, until this is dropped.
pub struct Inside<'g>(&'g Gate);

impl Drop for Inside<'_> {
    fn drop(&mut self) {
        self.0.inside.fetch_sub(1, SeqCst);
    }
}

/// A closed gate. It opens when this is dropped.
pub struct Closed<'g>(&'g Gate);

impl Drop for Closed<'_> {
    fn drop(&mut self) {
        self.0.closed.store(false, SeqCst);
    }
}

impl Gate {
    /// Lets a write in; `None` if the gate is closed.
    pub fn enter(&self) -> Option<Inside<'_>> {
        // Counted before the check: whoever closes the gate then sees this write, or it sees the closed gate.
        self.inside.fetch_add(1, SeqCst);
        let inside = Inside(self);
        (!self.closed.load(SeqCst)).then_some(inside)
    }

    /// Closes the gate, and waits until all writes have left. `None` if that takes longer than `patience`, or if someone
    /// else has closed it.
    pub async fn close(&self, patience: Duration) -> Option<Closed<'_>> {
        if self.closed.swap(true, SeqCst) {
            return None;
        }
        let (closed, begun) = (Closed(self), Instant::now());
        while self.inside.load(SeqCst) > 0 {
            if begun.elapsed() > patience {
                return None;
            }
            tokio::time::sleep(INTERVAL).await;
        }
        Some(closed)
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
