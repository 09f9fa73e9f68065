//! The size of a budget, the shares of its holders, and what they hold.

use std::sync::{
    Mutex, OnceLock,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

/// The budget of this process. It is unlimited unless a host [sets](Budget::set_total) it.
pub static HOST: Budget = Budget::new();

pub(super) const MIB: u64 = 1 << 20;

/// A part of the host that holds memory, and has its own share of the budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// The pages and compiled statements of the connections that write.
    Writers,
    /// The pages and compiled statements of the idle connections that read.
    Readers,
    /// The instances of modules that wait for a call.
    Instances,
    /// The calls of modules and the statements that are running.
    Running,
    /// The bodies of HTTP requests, and the responses that wait for the log.
    Http,
    /// Clients' requests and replies that wait.
    Waiting,
    /// The queues of subscribers.
    Subscribers,
}

impl Holder {
    /// All holders, each with its name in the status and in metrics.
    pub const ALL: [(Self, &str); 7] = [
        (Self::Writers, "writers"),
        (Self::Readers, "readers"),
        (Self::Instances, "instances"),
        (Self::Running, "running"),
        (Self::Http, "http"),
        (Self::Waiting, "waiting"),
        (Self::Subscribers, "subscribers"),
    ];

    /// The holder's share of a budget of `total` bytes. Some shares have a maximum, beyond which more gains nothing.
    #[must_use]
    pub fn share_of(self, total: u64) -> u64 {
        match self {
            Self::Writers | Self::Instances => total / 16,
            Self::Readers => (total / 32).min(128 * MIB),
            Self::Running => total / 8,
            Self::Http => (total / 16).min(256 * MIB),
            Self::Waiting => (total / 8).clamp(64 * MIB, 512 * MIB),
            Self::Subscribers => (total / 16).min(256 * MIB),
        }
    }
}

/// How short of memory a host is. Each level includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// The host uses less than half of its budget.
    None,
    /// The host uses half of its budget: caches shrink.
    Shrink,
    /// The host uses three quarters of its budget: work that needs memory waits.
    Wait,
    /// The host uses seven eighths of its budget: the calls of busy connections are refused.
    Refuse,
}

/// An event in the life of an entry that takes much memory. See [`Budget::watch_entries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LargeEntryEvent {
    /// The entry has taken so much memory that the system may kill the process for it.
    Large,
    /// The call of an entry that was reported as `Large` has ended.
    Ended,
    /// The entry needs more memory than this host gives to one call.
    Refused,
}

/// The state that all running calls of a budget share.
pub(super) struct SharedCallState {
    /// The bytes of the one call that may grow beyond the share of [`Holder::Running`]; `None` if no call does.
    pub(super) overdraft_bytes: Mutex<Option<u64>>,
    /// The function that is told about large entries.
    pub(super) watcher: OnceLock<fn(LargeEntryEvent)>,
}

impl SharedCallState {
    const fn new() -> Self {
        Self { overdraft_bytes: Mutex::new(None), watcher: OnceLock::new() }
    }
}

/// A memory budget: its size, and the bytes that each [`Holder`] has taken from it.
pub struct Budget {
    total: AtomicU64,
    /// The size of the process when it was last measured.
    used: AtomicU64,
    held: [AtomicU64; Holder::ALL.len()],
    /// Whether a cache has found no room since the last call of [`Budget::wants_room`].
    is_room_wanted: AtomicBool,
    pub(super) calls: SharedCallState,
}

impl Budget {
    pub(super) const fn new() -> Self {
        Self {
            total: AtomicU64::new(1 << 50),
            used: AtomicU64::new(0),
            held: [const { AtomicU64::new(0) }; Holder::ALL.len()],
            is_room_wanted: AtomicBool::new(false),
            calls: SharedCallState::new(),
        }
    }

    /// Sets the budget's size, in bytes.
    pub fn set_total(&self, bytes: u64) {
        self.total.store(bytes, Relaxed);
    }

    /// The budget's size, in bytes.
    pub fn total(&self) -> u64 {
        self.total.load(Relaxed)
    }

    /// Records a measurement of the process's size, in bytes.
    pub fn set_used(&self, bytes: u64) {
        self.used.store(bytes, Relaxed);
    }

    /// The newest measurement of the process, in bytes.
    pub fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }

    /// How short of memory the host was at the newest measurement.
    pub fn pressure(&self) -> Pressure {
        let eighths_used = self.used() / (self.total() / 8).max(1);
        match eighths_used {
            ..4 => Pressure::None,
            4..6 => Pressure::Shrink,
            6 => Pressure::Wait,
            7.. => Pressure::Refuse,
        }
    }

    /// The share of a holder, in bytes.
    pub fn share(&self, holder: Holder) -> u64 {
        holder.share_of(self.total())
    }

    /// What a holder has now, in bytes.
    pub fn held(&self, holder: Holder) -> u64 {
        self.held[holder as usize].load(Relaxed)
    }

    /// Counts bytes of a holder that keeps to its share by itself, until it [releases](Self::release) them.
    pub fn count(&self, holder: Holder, bytes: u64) {
        self.held[holder as usize].fetch_add(bytes, Relaxed);
    }

    /// Stops counting bytes.
    pub fn release(&self, holder: Holder, bytes: u64) {
        self.held[holder as usize].fetch_sub(bytes, Relaxed);
    }

    /// Returns a reservation of 0 bytes in a holder's share, which can be resized later.
    pub fn empty_reservation(&'static self, holder: Holder) -> MemoryReservation {
        MemoryReservation { budget: self, holder, bytes: 0 }
    }

    /// Reserves bytes for a cache; `None` if the holder has no room for them.
    pub fn reserve_for_cache(&'static self, holder: Holder, bytes: u64) -> Option<MemoryReservation> {
        let mut held = self.empty_reservation(holder);
        held.try_set(bytes).then_some(held)
    }

    /// Whether idle caches should free their memory: because another cache has found no room since the last call, or
    /// because the host is short of memory.
    pub fn wants_room(&self) -> bool {
        self.is_room_wanted.swap(false, Relaxed) || self.pressure() >= Pressure::Shrink
    }
}

/// Bytes that count for a holder until this is dropped.
pub struct MemoryReservation {
    budget: &'static Budget,
    holder: Holder,
    bytes: u64,
}

impl MemoryReservation {
    /// Resizes the reservation to `bytes`, whether or not they fit into the holder's share.
    pub fn set(&mut self, bytes: u64) {
        self.budget.count(self.holder, bytes);
        self.budget.release(self.holder, std::mem::replace(&mut self.bytes, bytes));
    }

    /// Resizes a cache's reservation to `bytes` if its holder has room for them, and returns whether it had. The room
    /// shrinks as the pressure rises. A failure is recorded, so that [`Budget::wants_room`] asks idle caches for room.
    #[must_use]
    pub fn try_set(&mut self, bytes: u64) -> bool {
        let Self { budget, holder, .. } = *self;
        let room = match budget.pressure() {
            Pressure::None => budget.share(holder),
            Pressure::Shrink => budget.share(holder) / 4,
            Pressure::Wait | Pressure::Refuse => 0,
        };
        let fits = budget.held(holder).saturating_sub(self.bytes) + bytes <= room;
        if fits {
            self.set(bytes)
        } else {
            budget.is_room_wanted.store(true, Relaxed)
        }
        fits
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.budget.release(self.holder, self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_keeps_to_its_share_and_shrinks_before_anything_waits() {
        static BUDGET: Budget = Budget::new();
        BUDGET.set_total(512 * MIB);
        let mut first = BUDGET.reserve_for_cache(Holder::Writers, 30 * MIB).unwrap();
        assert!(
            !BUDGET.wants_room() && BUDGET.reserve_for_cache(Holder::Writers, 3 * MIB).is_none() && BUDGET.wants_room()
        );
        assert!(first.try_set(32 * MIB) && BUDGET.reserve_for_cache(Holder::Readers, MIB).is_some());
        BUDGET.set_used(256 * MIB);
        assert!(BUDGET.pressure() == Pressure::Shrink && !first.try_set(32 * MIB) && first.try_set(8 * MIB));
        BUDGET.set_used(384 * MIB);
        assert!(BUDGET.pressure() == Pressure::Wait && !first.try_set(MIB));
        drop(first);
        assert_eq!(Holder::ALL.map(|(holder, _)| BUDGET.held(holder)), [0; 7]);
    }
}
