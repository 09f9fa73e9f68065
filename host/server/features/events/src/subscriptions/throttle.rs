//! Throttles live reads on the threads for reads: they get all time that is free, and little while writes and plain
//! reads want it.
//!
//! A turn that has waited for a thread or a core has competed with other calls. It then incurs a *debt*: that wait,
//! multiplied by the square of the host's *load* of other calls. Passing time pays the debt, and turns pause while any
//! is unpaid. So they never pause on a host with idle cores, where they do not wait, nor on one with few other calls,
//! where the load is 0. The square protects writes on a slow computer too, which is saturated at a low load.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use telegraft_server_base::{
    process::simulated::SimulatedConditions,
    telemetry::{histogram::micros, meters::METERS},
};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The reciprocal of the share of the threads' time that live reads keep under any load.
const MIN_SHARE_DIVISOR: u32 = 32;
/// The wait that even an idle thread causes.
const HANDOVER_TIME: Duration = Duration::from_micros(250);
/// Time without debts that makes up for later ones.
const CREDIT_MAX: Duration = Duration::from_millis(200);
/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Minimum time over which the load is measured.
const LOAD_WINDOW: Duration = Duration::from_millis(100);
/// The longest time that a load puts between the beginnings of a machine's turns.
const INTERVAL_MAX: Duration = Duration::from_millis(10);

/// The share of one lane of all machines of a host.
pub struct LiveThrottle {
    permits: Semaphore,
    account: Mutex<Account>,
}

struct Account {
    threads: u32,
    /// The time at which all debts are paid.
    paid_off_at: Instant,
    /// The growth of [`demand_us`] in a microsecond.
    load: u32,
    /// When that was last read, and its value.
    sample: (Instant, u64),
}

/// What other calls have asked of this host since its start. A thousand calls a second are a load of 1, and so are
/// entries that take a quarter of a thread.
fn demand_us() -> u64 {
    1_000 * (METERS.entries_applied.get() + METERS.reads.time.count()) + 4 * METERS.apply_us.get()
}

impl Account {
    /// Charges a turn that has ended `now`, `elapsed` after it asked for a thread. `demand_us` is the current value of
    /// [`demand_us`].
    fn spend(&mut self, now: Instant, demand_us: u64, elapsed: Duration, cpu_time: Duration) {
        let (sampled, before_us) = self.sample;
        if now >= sampled + LOAD_WINDOW {
            let load = u32::try_from(demand_us.saturating_sub(before_us) / micros(now - sampled)).unwrap_or(u32::MAX);
            self.load = load.max(SimulatedConditions::at_start().live_load);
            self.sample = (now, demand_us);
        }
        let waited = elapsed.saturating_sub(cpu_time + HANDOVER_TIME);
        // The cap leaves live reads their minimum share under any load.
        let debt = waited.saturating_mul(self.load.saturating_pow(2)).min(cpu_time * MIN_SHARE_DIVISOR / self.threads);
        let earliest = now.checked_sub(elapsed + CREDIT_MAX).unwrap_or(now);
        self.paid_off_at = (self.paid_off_at.max(earliest) + debt).min(now + PAUSE_MAX);
    }
}

impl LiveThrottle {
    pub fn new(threads: usize) -> Self {
        let threads = threads.max(1);
        let now = Instant::now();
        let account = Account { threads: threads as u32, paid_off_at: now, load: 0, sample: (now, demand_us()) };
        Self { permits: Semaphore::new(threads), account: Mutex::new(account) }
    }

    /// Waits until the debts are paid, and at least until `earliest`.
    pub async fn until_paid(&self, earliest: Instant) {
        let end = self.account.lock().paid_off_at.max(earliest);
        if end > Instant::now() {
            tokio::time::sleep_until(end.into()).await;
        }
    }

    /// Waits until a machine may take a turn.
    pub async fn acquire_permit(&self) -> Option<SemaphorePermit<'_>> {
        let permit = self.permits.acquire().await.ok();
        self.until_paid(Instant::now()).await;
        permit
    }

    /// Counts a turn that has asked for a thread at `requested_at`, and has just ended. Returns the earliest time for
    /// the machine's next one: each turn makes the writer commit, which under load should be for many entries at once.
    pub fn spend(&self, requested_at: Instant, cpu_time: Duration) -> Instant {
        let mut account = self.account.lock();
        let now = Instant::now();
        account.spend(now, demand_us(), now - requested_at, cpu_time);
        requested_at + Duration::from_millis(account.load.into()).min(INTERVAL_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes turns of 5 ms on one of two threads, for 100 s in each phase. A phase has a load, and the milliseconds
    /// that each turn waits. Returns the percentages of the time in which turns ran.
    fn percentages<const N: usize>(phases: [(u64, u64); N]) -> [u64; N] {
        let mut now = Instant::now();
        let mut demand = 0;
        let cpu_time = Duration::from_millis(5);
        let mut account = Account { threads: 2, paid_off_at: now, load: 0, sample: (now, 0) };
        phases.map(|(load, waited_ms)| {
            let end = now + Duration::from_secs(100);
            let elapsed = cpu_time + Duration::from_millis(waited_ms);
            let mut ran = Duration::ZERO;
            while now < end {
                let ended = now.max(account.paid_off_at) + elapsed;
                demand += load * micros(ended - now);
                now = ended;
                ran += cpu_time;
                account.spend(now, demand, elapsed, cpu_time);
            }
            ran.as_secs()
        })
    }

    #[test]
    fn turns_take_all_time_that_other_calls_do_not_want() {
        assert_eq!(percentages([(0, 0), (0, 5), (1, 5), (50, 0)]), [100, 50, 50, 100]);
    }

    #[test]
    fn turns_give_way_by_degrees_never_starve_and_recover() {
        assert_eq!(percentages([(2, 5), (3, 5), (4, 5), (1_000, 5), (0, 0)]), [26, 11, 6, 6, 99]);
    }
}
