//! The memory of requests and replies that wait, counted by connection. Owns how connections share it.
//!
//! A connection that holds little is *light*, and may use all of `overload.memory_max`. The *heavy* connections share
//! three quarters of it, and each one gets more only while it holds less than what is still free of those three
//! quarters. So `n` connections that take all they can settle at `1 / (n + 1)` each, and no list of connections is
//! needed (Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches", 1998).

use std::{
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    task::Context,
};

use futures::task::AtomicWaker;
use telegraft_config::settings::format_size;
use telegraft_ports::memory::{HOST, Holder, Pressure};

use super::{
    bounds::{Bound, Bounds},
    own_writes::OwnWrites,
};
use crate::refusal::{Cause, Refusal};

/// Bytes with which a call counts in addition to its messages: its task, its timers and its HTTP/2 stream.
pub const CALL_BYTES: u64 = 4 << 10;
/// Size of a request or a reply that [`CALL_BYTES`] covers, in bytes.
pub const COVERED_BYTES: u64 = 1 << 10;
/// Bytes up to which a connection is light: about 30 small calls.
const LIGHT_BYTES_MAX: u64 = 128 << 10;

/// The class of a client's connection, by the memory that its waiting calls hold. An overloaded queue refuses the calls
/// of heavy connections first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionClass {
    /// A few small calls. They are the last to be refused.
    Light,
    /// More than that.
    Heavy,
}

/// The memory that the waiting requests and replies of one connection hold.
pub struct Account {
    bounds: Arc<Bounds>,
    is_peer: bool,
    /// Sum of the connection's charges, in bytes.
    held_bytes: AtomicU64,
    /// Number of calls under way.
    calls: AtomicU64,
    is_closed: AtomicBool,
    /// The task that reads and writes the socket.
    socket_task: AtomicWaker,
    own_writes: OwnWrites,
}

impl Account {
    /// Creates the account of a new connection. A peer's connection carries the calls of many clients, so only the
    /// host's limit applies to it, and it is never closed for overload.
    pub fn new(bounds: Arc<Bounds>, is_peer: bool) -> Arc<Self> {
        Arc::new(Self {
            bounds,
            is_peer,
            held_bytes: AtomicU64::new(0),
            calls: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
            socket_task: AtomicWaker::new(),
            own_writes: OwnWrites::default(),
        })
    }

    /// An empty account of the same kind, for a call that is not to count with the others of this connection.
    pub fn separate_account(&self) -> Arc<Self> {
        Self::new(self.bounds.clone(), self.is_peer)
    }

    /// The bounds of the host.
    pub fn bounds(&self) -> &Bounds {
        &self.bounds
    }

    /// The connection's newest writes.
    pub fn own_writes(&self) -> &OwnWrites {
        &self.own_writes
    }

    /// Whether the connection comes from another host.
    pub fn is_peer(&self) -> bool {
        self.is_peer
    }

    /// The class of the connection, by the memory that it holds now.
    pub fn connection_class(&self) -> ConnectionClass {
        if self.held_bytes.load(Relaxed) <= LIGHT_BYTES_MAX { ConnectionClass::Light } else { ConnectionClass::Heavy }
    }

    /// Counts `bytes` until the charge is dropped.
    ///
    /// # Errors
    ///
    /// Returns the refusal to send to the client if there is no room.
    pub fn charge(self: &Arc<Self>, bytes: u64) -> Result<Charge, Refusal> {
        self.try_reserve(bytes)?;
        Ok(Charge {
            account: self.clone(),
            bytes: AtomicU64::new(bytes),
            is_call: false,
            is_stream: AtomicBool::new(false),
        })
    }

    /// Like [`Self::charge`], for a call that has a stream of the connection.
    ///
    /// # Errors
    ///
    /// Returns the refusal to send to the client if there is no room.
    pub fn charge_call(self: &Arc<Self>, bytes: u64) -> Result<Charge, Refusal> {
        let mut charge = self.charge(bytes)?;
        charge.is_call = true;
        if self.calls.fetch_add(1, Relaxed) + 1 >= self.bounds.settings.streams_max && !self.is_peer {
            self.bounds.streams_full.fetch_add(1, Relaxed);
        }
        Ok(charge)
    }

    /// A charge of no bytes, which can grow.
    pub fn empty_charge(self: &Arc<Self>) -> Charge {
        Charge { account: self.clone(), bytes: AtomicU64::new(0), is_call: false, is_stream: AtomicBool::new(false) }
    }

    /// Closes a client's connection, and counts that as a refusal by `bound`. Replies that were handed to the transport
    /// can be freed in no other way. Does nothing for a peer's connection.
    pub fn close(&self, bound: Bound, why: &str) {
        if !self.is_peer && !self.is_closed.swap(true, Release) {
            self.bounds.count_refusal(bound, why);
            self.socket_task.wake();
        }
    }

    /// Whether [`Self::close`] was called. If not, the task of `context` is woken when it is called.
    pub fn poll_closed(&self, context: &Context<'_>) -> bool {
        self.socket_task.register(context.waker());
        self.is_closed.load(Acquire)
    }

    /// Counts more bytes without checking any limit.
    fn add(&self, bytes: u64) -> MemoryUsage {
        HOST.count(Holder::Waiting, bytes);
        let connection_after = self.held_bytes.fetch_add(bytes, Relaxed) + bytes;
        let host_before = self.bounds.waiting_bytes.fetch_add(bytes, Relaxed);
        MemoryUsage { connection_after, host_before }
    }

    fn release(&self, bytes: u64) {
        if bytes > 0 {
            self.held_bytes.fetch_sub(bytes, Relaxed);
            self.bounds.waiting_bytes.fetch_sub(bytes, Relaxed);
            HOST.release(Holder::Waiting, bytes);
        }
    }

    /// Counts more bytes if they fit within the limits, by the rule at the top of this file.
    fn try_reserve(&self, bytes: u64) -> Result<(), Refusal> {
        // Adding first, and releasing after a refusal, lets concurrent calls see each other's bytes without a lock.
        let MemoryUsage { connection_after, host_before } = self.add(bytes);
        let host_max = self.bounds.settings.memory_max;
        let connection_max = self.bounds.settings.connection_memory_max;
        let is_light = connection_after <= LIGHT_BYTES_MAX;
        let exceeds_connection_max = connection_after > connection_max && !self.is_peer;
        let has_room = if is_light {
            host_before + bytes <= host_max
        } else {
            // The connection may hold at most as much as is still free of the heavy connections' three quarters.
            !exceeds_connection_max && host_before + connection_after <= host_max / 4 * 3
        };
        let is_process_short_of_memory = !is_light && HOST.pressure() == Pressure::Refuse;
        if has_room && !is_process_short_of_memory {
            return Ok(());
        }
        self.release(bytes);
        if is_process_short_of_memory {
            let message = "this host is short of memory (memory_max): send fewer calls at once, and try again later";
            return Err(self.bounds.refuse(Bound::Memory, Cause::Overloaded, message.to_owned()));
        }
        let (bound, scope, key, max) = if exceeds_connection_max {
            (Bound::ConnectionMemory, "connection", "connection_memory_max", connection_max)
        } else {
            (Bound::Memory, "host", "memory_max", host_max)
        };
        let message = format!(
            "too many requests and replies wait on this {scope} (overload.{key}, {}): read the replies, send fewer calls at \
             once, and try again later",
            format_size(max)
        );
        Err(self.bounds.refuse(bound, Cause::Overloaded, message))
    }
}

/// The counters that [`Account::add`] saw while it added bytes.
struct MemoryUsage {
    /// Bytes that the connection holds, including the added ones.
    connection_after: u64,
    /// Bytes that all connections of the host held, without the added ones.
    host_before: u64,
}

/// Bytes that count for a connection until this is dropped.
pub struct Charge {
    account: Arc<Account>,
    bytes: AtomicU64,
    /// Whether it also counts as one of the connection's calls.
    is_call: bool,
    /// Whether its call has turned out to be a stream.
    is_stream: AtomicBool,
}

impl Charge {
    /// Notes that the call is a stream, whose request may take any time to arrive.
    pub fn mark_as_stream(&self) {
        self.is_stream.store(true, Relaxed);
    }

    /// Whether [`Self::mark_as_stream`] was called.
    pub fn is_stream(&self) -> bool {
        self.is_stream.load(Relaxed)
    }

    /// The connection's account.
    pub fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Number of bytes that are counted.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Counts more bytes.
    ///
    /// # Errors
    ///
    /// Returns the refusal to send to the client if there is no room.
    pub fn grow(&self, bytes: u64) -> Result<(), Refusal> {
        self.account.try_reserve(bytes)?;
        self.bytes.fetch_add(bytes, Relaxed);
        Ok(())
    }

    /// Counts more bytes that cannot be refused, such as those of a refusal.
    ///
    /// A client that never reads its replies could use unlimited memory in this way. So the connection is closed if it
    /// exceeds its own limit by a quarter, or if it is heavy while the host is above its limit.
    pub fn force_grow(&self, bytes: u64) {
        let MemoryUsage { connection_after, host_before } = self.account.add(bytes);
        self.bytes.fetch_add(bytes, Relaxed);
        let settings = &self.account.bounds.settings;
        let is_far_above_connection_max = connection_after > settings.connection_memory_max / 4 * 5;
        let is_heavy_on_full_host = connection_after > LIGHT_BYTES_MAX && host_before > settings.memory_max;
        if is_far_above_connection_max || is_heavy_on_full_host {
            let why = "a connection was closed: its client sends calls, and lets too many of their replies wait";
            self.account.close(Bound::UnreadReply, why);
        }
    }

    /// Releases `bytes` of this charge, or all of it if it is smaller.
    pub fn shrink(&self, bytes: u64) {
        let (Ok(previous) | Err(previous)) =
            self.bytes.try_update(Relaxed, Relaxed, |previous| Some(previous.saturating_sub(bytes)));
        self.account.release(previous.min(bytes));
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.account.release(*self.bytes.get_mut());
        if self.is_call {
            self.account.calls.fetch_sub(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use telegraft_config::settings::OverloadSettings;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn bounds() -> Arc<Bounds> {
        Bounds::new(OverloadSettings { memory_max: 128 * MIB, connection_memory_max: 40 * MIB, ..Default::default() })
    }

    #[test]
    fn connections_that_take_all_they_can_get_equal_shares() {
        for (connections, share) in [(1, 40), (3, 24), (7, 12)] {
            let bounds = bounds();
            let charges: Vec<_> =
                (0..connections).map(|_| Account::new(bounds.clone(), false).empty_charge()).collect();
            while charges.iter().filter(|charge| charge.grow(MIB).is_ok()).count() > 0 {}
            assert!(charges.iter().all(|charge| charge.bytes() == share * MIB), "{connections}");
            drop(charges);
            assert_eq!(bounds.waiting_bytes(), 0);
        }
    }

    #[test]
    fn light_connections_have_room_after_any_number_of_heavy_ones() {
        let bounds = bounds();
        let fill = |bytes| {
            let charge = Account::new(bounds.clone(), false).charge(bytes).ok()?;
            while bytes > LIGHT_BYTES_MAX && charge.grow(bytes).is_ok() {}
            Some(charge)
        };
        let _heavy: Vec<_> = std::iter::from_fn(|| fill(2 * LIGHT_BYTES_MAX)).collect();
        let light: Vec<_> = std::iter::from_fn(|| fill(LIGHT_BYTES_MAX)).collect();
        assert!(light.len() as u64 >= 32 * MIB / LIGHT_BYTES_MAX);
        assert_eq!(bounds.waiting_bytes(), 128 * MIB);
    }

    #[test]
    fn a_client_is_disconnected_far_above_its_bound_and_a_peer_never() {
        for is_peer in [false, true] {
            let charge = Account::new(bounds(), is_peer).empty_charge();
            let is_closed = || charge.account().poll_closed(&Context::from_waker(Waker::noop()));
            charge.force_grow(50 * MIB);
            assert!(!is_closed());
            charge.force_grow(1);
            assert_eq!(is_closed(), !is_peer);
            charge.shrink(u64::MAX);
            assert_eq!(charge.account().bounds().waiting_bytes(), 0);
        }
    }
}
