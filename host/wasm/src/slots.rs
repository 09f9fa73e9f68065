//! The instance slots for reads, and the room for instances that are kept. There are few enough of them that applying
//! entries and inspecting modules always find an instance.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use telegraft_ports::Cancellation;

/// Interval at which a read that waits for a slot checks whether it was canceled.
const CANCELLATION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A counting semaphore for threads.
pub(crate) struct Slots {
    free: Mutex<usize>,
    freed: Condvar,
    /// Number of threads that wait. Notifying is a system call even if there are none.
    waiting: AtomicU32,
}

impl Slots {
    pub(crate) fn new(free: usize) -> Self {
        Slots { free: Mutex::new(free), freed: Condvar::new(), waiting: AtomicU32::new(0) }
    }

    /// Waits for a slot and takes it; `None` if the read is canceled meanwhile.
    pub(crate) fn take(&self, cancellation: &Cancellation) -> Option<SlotGuard<'_>> {
        let mut free = self.free.lock();
        while *free == 0 {
            if cancellation.is_canceled() {
                return None;
            }
            self.waiting.fetch_add(1, SeqCst);
            self.freed.wait_for(&mut free, CANCELLATION_POLL_INTERVAL);
            self.waiting.fetch_sub(1, SeqCst);
        }
        *free -= 1;
        Some(SlotGuard(self))
    }
}

/// A taken slot. It is returned on drop.
pub struct SlotGuard<'a>(&'a Slots);

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        *self.0.free.lock() += 1;
        if self.0.waiting.load(SeqCst) > 0 {
            self.0.freed.notify_one();
        }
    }
}

/// The free part of a bounded amount, such as slots for kept instances, or bytes. Taking from it never waits.
pub(crate) struct Capacity(Arc<AtomicUsize>);

/// A part of a [`Capacity`]. It is returned on drop.
pub(crate) struct CapacityShare(Arc<AtomicUsize>, usize);

impl Capacity {
    pub(crate) fn new(free: usize) -> Self {
        Capacity(Arc::new(AtomicUsize::new(free)))
    }

    pub(crate) fn free(&self) -> usize {
        self.0.load(SeqCst)
    }

    /// Takes an amount; `None` if less than `reserve` would stay free.
    pub(crate) fn take(&self, amount: usize, reserve: usize) -> Option<CapacityShare> {
        self.0
            .try_update(SeqCst, SeqCst, |free| free.checked_sub(amount).filter(|remaining| *remaining >= reserve))
            .ok()
            .map(|_| CapacityShare(Arc::clone(&self.0), amount))
    }
}

impl Drop for CapacityShare {
    fn drop(&mut self) {
        self.0.fetch_add(self.1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_that_is_canceled_gets_no_slot_and_leaves_it_to_the_next() {
        let slots = Slots::new(1);
        let never = Cancellation::default();
        std::thread::scope(|scope| {
            // Returns the slot if this test fails, so that the thread ends.
            let _taken = slots.take(&never).unwrap();
            let cancellation = Cancellation::default();
            let (send, answered) = std::sync::mpsc::channel();
            let slots = &slots;
            let canceled = cancellation.clone();
            scope.spawn(move || send.send(slots.take(&canceled).is_some()).unwrap());
            assert!(answered.recv_timeout(CANCELLATION_POLL_INTERVAL * 5).is_err(), "no slot is free");
            cancellation.cancel();
            assert_eq!(answered.recv_timeout(Duration::from_secs(30)), Ok(false));
        });
        assert!(slots.take(&never).is_some());
    }
}
