//! The durable logs of a host, one for each Raft group: two implementations of one port
//! (`telegraft_ports::{LogReader, LogWriter}`).
//!
//! * [`open`] keeps them in RocksDB, with one atomic, synced write per batch for all groups. They survive `kill -9` at
//!   any moment. A damaged entry is reported by its index, and never silently missing.
//! * [`memory()`] keeps them in memory, for tests and for clusters that may lose everything (`log = "memory"`).
//!
//! Each returns a store, which opens the log of one group for reading, and a single writer for all groups.
//!
//! Both follow the rules in `plan.rs`, which decides how a batch of writes changes a log; each implementation only
//! stores the result. After any error the writer is poisoned: it refuses every later write, because a failed fsync may
//! have discarded dirty pages, and a caller that broke a rule cannot be trusted to know the logs' state. A damaged
//! table is not such an error: only the reads that need it fail ([`RocksWriter::on_damaged_table`]).

#![forbid(unsafe_code)]

mod codec;
mod error;
mod memory;
mod plan;
mod rocks;
mod tail;

pub use error::{KEEP_DATA_ADVICE, OpenError};
pub use memory::{MemoryReader, MemoryStore, MemoryWriter, memory};
pub use rocks::{Options, RocksReader, RocksWriter, Store, format_2, open};

/// The size of a group's log, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Number of entries in the log.
    pub entries: u64,
    /// Number of newest entries that are cached in memory.
    pub cached_entries: u64,
    /// Bytes of the cached entries, including overhead.
    pub cached_bytes: u64,
    /// Approximate bytes of the logs of all groups together, in table files and in memtables that are not yet flushed.
    /// 0 for logs in memory.
    pub stored_bytes: u64,
}
