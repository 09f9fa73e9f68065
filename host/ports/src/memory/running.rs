//! The memory of the call or statement that a thread is running. Such work cannot give memory back, so it waits before
//! it takes more. Calls grow within the share of [`Holder::Running`]. If all of them waited for that share,
//! none would ever finish. So one call at a time may *overdraw* the share. That call waits only once, for the caches to
//! shrink.

use std::{
    cell::Cell,
    marker::PhantomData,
    sync::PoisonError,
    time::{Duration, Instant},
};

use super::budget::{Budget, Holder, LargeEntryEvent, MIB, Pressure};

/// Bytes up to which a call never waits.
const SMALL_CALL_BYTES: u64 = 8 * MIB;
/// Bytes from which an entry is suspected if the process is killed, unless the budget is small.
const LARGE_ENTRY_BYTES: u64 = 128 * MIB;
/// How long a read waits for memory before it fails, and how long an overdrawing call waits for caches to shrink. A
/// read that waits keeps its thread from other reads.
const MEMORY_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a call that waits looks for memory. Nothing tells it when the process shrinks.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What a thread runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskKind {
    /// An entry, which waits as long as it must.
    Entry,
    /// A read, which may fail.
    Read,
}

/// The memory accounting of the call that a thread is running.
#[derive(Clone, Copy)]
struct Call {
    budget: &'static Budget,
    task: TaskKind,
    bytes: u64,
    /// Whether this is the one call that may overdraw the share.
    is_overdrawing: bool,
    /// Whether the call has grown enough to count as large. For an entry, the watcher has then been told.
    is_large: bool,
    /// Whether the call has already waited its full time for the caches to shrink.
    has_waited_for_caches: bool,
}

thread_local! {
    static CALL: Cell<Option<Call>> = const { Cell::new(None) };
}

/// While this guard exists, [`grow`] on this thread counts for one call. Dropping it releases the call's bytes.
pub struct CallMemoryGuard {
    /// False if the guard is nested in another one. All bytes then count for the outer call.
    is_outermost: bool,
    /// Keeps the guard on its thread, because the call's state is thread-local.
    not_send: PhantomData<*const ()>,
}

impl Budget {
    /// Begins a call on this thread, unless it is in one.
    pub fn begin_call(&'static self, task: TaskKind) -> CallMemoryGuard {
        let is_outermost = CALL.get().is_none();
        if is_outermost {
            CALL.set(Some(Call {
                budget: self,
                task,
                bytes: 0,
                is_overdrawing: false,
                is_large: false,
                has_waited_for_caches: false,
            }));
        }
        CallMemoryGuard { is_outermost, not_send: PhantomData }
    }

    /// The most that one call gets, in bytes.
    pub fn call_bytes_max(&self) -> u64 {
        self.total() / 8 * 5
    }

    /// Registers the function that is told about large entries. It is called on the entry's thread. Only the first
    /// registration counts.
    pub fn watch_entries(&self, watcher: fn(LargeEntryEvent)) {
        self.calls.watcher.get_or_init(|| watcher);
    }
}

impl Call {
    /// Passes an event to the budget's watcher, if this call is an entry.
    fn notify_watcher(self, growth: LargeEntryEvent) {
        if let (TaskKind::Entry, Some(watcher)) = (self.task, self.budget.calls.watcher.get()) {
            watcher(growth);
        }
    }

    /// Takes `more` bytes without waiting, and returns whether it could. That succeeds if they fit into the share, or
    /// if this call may overdraw the share, because it does already or no other call does.
    fn try_take(&mut self, more: u64) -> bool {
        let budget = self.budget;
        let mut overdraft_bytes = budget.calls.overdraft_bytes.lock().unwrap_or_else(PoisonError::into_inner);
        // The bytes of the overdrawing call do not count against the share of the others.
        let bytes_in_share = budget.held(Holder::Running).saturating_sub(overdraft_bytes.unwrap_or(0));
        let fits = bytes_in_share + more <= budget.share(Holder::Running) && budget.pressure() < Pressure::Wait;
        self.is_overdrawing |= !fits && overdraft_bytes.is_none();
        if self.is_overdrawing {
            *overdraft_bytes = Some(self.bytes + more);
        } else if !fits {
            return false;
        }
        budget.count(Holder::Running, more);
        true
    }

    /// Takes `more` bytes, and waits for them if necessary. Returns false if the call would exceed the maximum for one
    /// call, or if it is a read and has waited too long. An entry waits as long as it must.
    fn take(&mut self, more: u64) -> bool {
        if self.bytes + more <= SMALL_CALL_BYTES {
            self.budget.count(Holder::Running, more);
            return true;
        }
        if self.bytes + more > self.budget.call_bytes_max() {
            self.notify_watcher(LargeEntryEvent::Refused);
            return false;
        }
        let started_at = Instant::now();
        // Nothing else holds back the overdrawing call, so under the highest pressure it gives the caches time to
        // shrink. When that time is up, an entry continues, and a read fails.
        while self.is_overdrawing && !self.has_waited_for_caches && self.budget.pressure() == Pressure::Refuse {
            self.has_waited_for_caches = started_at.elapsed() >= MEMORY_WAIT_TIMEOUT;
            if self.has_waited_for_caches && self.task == TaskKind::Read {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        while !self.try_take(more) {
            if self.task == TaskKind::Read && started_at.elapsed() >= MEMORY_WAIT_TIMEOUT {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    }
}

/// Takes more bytes for this thread's call, and waits for them if it must. Returns false if the host cannot give them:
/// the call must then end with a fault. Outside of a call, nothing is counted.
#[must_use]
pub fn grow(more: u64) -> bool {
    let Some(mut call) = CALL.get() else { return true };
    if !call.take(more) {
        return false;
    }
    call.bytes += more;
    if !call.is_large && call.bytes >= LARGE_ENTRY_BYTES.min(call.budget.total() / 4) {
        call.is_large = true;
        call.notify_watcher(LargeEntryEvent::Large);
    }
    CALL.set(Some(call));
    true
}

/// Returns bytes that [`grow`] has taken.
pub fn shrink(less: u64) {
    let Some(mut call) = CALL.get() else { return };
    let less = less.min(call.bytes);
    call.bytes -= less;
    call.budget.release(Holder::Running, less);
    if call.is_overdrawing {
        call.is_overdrawing = call.bytes > SMALL_CALL_BYTES;
        *call.budget.calls.overdraft_bytes.lock().unwrap_or_else(PoisonError::into_inner) =
            call.is_overdrawing.then_some(call.bytes);
    }
    CALL.set(Some(call));
}

impl Drop for CallMemoryGuard {
    fn drop(&mut self) {
        if self.is_outermost {
            shrink(u64::MAX);
            if let Some(call) = CALL.take()
                && call.is_large
            {
                call.notify_watcher(LargeEntryEvent::Ended);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use super::*;

    #[test]
    fn one_call_at_a_time_grows_beyond_the_share_while_an_entry_waits_and_a_read_gives_up() {
        static BUDGET: Budget = Budget::new();
        BUDGET.set_total(512 * MIB);
        let other = |task, bytes| {
            let (tell, told) = mpsc::channel();
            thread::spawn(move || {
                let running = BUDGET.begin_call(task);
                let has_grown = grow(bytes);
                drop(running);
                tell.send(has_grown)
            });
            told
        };
        let first = BUDGET.begin_call(TaskKind::Entry);
        assert!(grow(300 * MIB) && !grow(21 * MIB));
        assert!(other(TaskKind::Read, 64 * MIB).recv().unwrap());
        let entry = other(TaskKind::Entry, 65 * MIB);
        assert!(!other(TaskKind::Read, 65 * MIB).recv().unwrap() && entry.try_recv().is_err());
        drop(first);
        assert!(entry.recv().unwrap());
        assert_eq!(BUDGET.held(Holder::Running), 0);
    }
}
