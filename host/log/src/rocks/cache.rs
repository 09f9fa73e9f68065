//! Limits the number of entries that are cached in memory, for all groups together.
//!
//! The oldest writes are dropped first, whatever their group. So a single group may use the whole limit, an idle
//! group's entries are dropped in time, and a write only accesses the groups whose entries it drops. Entries may also
//! leave the cache for another reason: they are replaced or compacted, or their log is closed. Those still count until
//! they are the oldest, so the cache may hold less than the limit.

use std::{collections::VecDeque, sync::Weak};

use parking_lot::RwLock;
use telegraft_raft::Index;

use super::reader::LogView;

/// Keeps the tails of all logs within one limit of bytes. It lists the writes to those tails, the oldest first.
pub(super) struct TailCacheBudget {
    runs: VecDeque<CachedRun>,
    bytes: usize,
    bytes_max: usize,
}

/// The entries that one batch wrote to one log, without those that were dropped.
struct CachedRun {
    view: Weak<RwLock<LogView>>,
    last: Index,
    bytes: usize,
}

impl TailCacheBudget {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { runs: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Counts entries, up to `last`, that were just added to a log's tail. Drops the oldest entries of all logs if the
    /// limit is exceeded.
    pub(super) fn add(&mut self, view: Weak<RwLock<LogView>>, last: Index, bytes: usize) {
        self.runs.push_back(CachedRun { view, last, bytes });
        self.bytes += bytes;
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.runs.front_mut()
        {
            let excess = self.bytes - self.bytes_max;
            let dropped = oldest.view.upgrade().map_or(0, |view| view.write().tail.drop_oldest(oldest.last, excess));
            if dropped < excess || dropped >= oldest.bytes {
                // All entries of this run are gone: now, or earlier if the tail had less to drop than was asked for.
                self.bytes -= oldest.bytes;
                self.runs.pop_front();
            } else {
                oldest.bytes -= dropped;
                self.bytes -= dropped;
            }
        }
    }
}
