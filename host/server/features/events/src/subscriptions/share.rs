//! The time that live reads get on the threads for reads: an eighth of it. They may use more for a moment.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The reciprocal of the share.
const PARTS: u32 = 8;
/// Time without reads that makes up for later ones.
const SAVED_MAX: Duration = Duration::from_millis(200);
/// The longest pause that the reads of one machine cause for others.
const SHARED_PAUSE_MAX: Duration = Duration::from_millis(200);

/// The share of all machines of a host.
pub struct Share {
    threads: u32,
    turns: Semaphore,
    all: Mutex<Debt>,
}

/// The time from which on some reads have had no more than their share.
#[derive(Clone, Copy, Default)]
pub struct Debt(Option<Instant>);

impl Debt {
    fn add(&mut self, begun: Instant, time: Duration) {
        self.0 = self.0.max(Some(begun.checked_sub(SAVED_MAX).unwrap_or(begun))).map(|even| even + time);
    }

    pub async fn until_paid(self) {
        if let Some(even) = self.0.filter(|even| *even > Instant::now()) {
            tokio::time::sleep_until(even.into()).await;
        }
    }
}

impl Share {
    pub fn new(threads: usize) -> Self {
        let threads = threads.max(1);
        Self { threads: threads as u32, turns: Semaphore::new(threads), all: Mutex::default() }
    }

    /// Waits until a machine may take a turn.
    pub async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        let turn = self.turns.acquire().await.ok();
        let all = *self.all.lock();
        all.until_paid().await;
        turn
    }

    /// Counts a turn that has run from `begun` until now.
    pub fn spend(&self, own: &mut Debt, begun: Instant) {
        let (time, mut all) = (begun.elapsed() * PARTS / self.threads, self.all.lock());
        own.add(begun, time);
        all.add(begun, time);
        all.0 = all.0.min(Some(Instant::now() + SHARED_PAUSE_MAX));
    }
}
