//! The port of the durable log.

use telegraft_raft::{ConfState, Entry, HardState, Index, SnapshotMeta, Storage};

use crate::fault::LogFault;

/// Changes to one group's log that must become durable together, in the order in which writes were passed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogWrite {
    /// The group's number. A node leaves it at 0, because it does not know its group; the code that runs the node sets
    /// it.
    pub group: u64,
    /// Term, vote and commit index, if they have changed.
    pub hard_state: Option<HardState>,
    /// Consecutive entries. They replace all entries in the log from the first one's index on.
    pub entries: Vec<Entry>,
    /// A snapshot that the machine was restored from. The log becomes empty, and begins after the snapshot's index.
    pub snapshot: Option<SnapshotMeta>,
    /// The configuration in force, if it has changed.
    pub conf_state: Option<IndexedConfState>,
    /// Whether an answer depends on this write, so that it must be on stable storage before `write` returns. A write of
    /// only a commit index need not be.
    pub must_sync: bool,
}

/// A configuration, and the index of the entry or snapshot that brought it into force; 0 for the first one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IndexedConfState {
    /// Index of the entry or snapshot. The configuration is in force once that is applied.
    pub index: Index,
    /// The members.
    pub conf_state: ConfState,
}

/// The writing half of the logs of all groups. Owned by one thread. A group's log must be open
/// before anything is written to it.
///
/// # Errors
///
/// After an error of any method the writer is poisoned: every later call fails too, whichever group
/// it is for, nothing is retried (a failed fsync may have discarded the dirty pages), and the host
/// stops.
pub trait LogWriter: Send {
    /// Writes all of `writes`, each group's in order, as one atomic batch, with one sync if any of them requires it.
    fn write(&mut self, writes: &[LogWrite]) -> Result<(), LogFault>;

    /// Drops a group's entries up to and including `through`; `first_index` becomes `through + 1`. The term at
    /// `through` is kept. Does nothing if the group's log is not open, or if its stored commit index, which is written
    /// lazily, is lower.
    fn compact(&mut self, group: u64, through: Index) -> Result<(), LogFault>;

    /// Deletes all data of a group, open or not, durably before it returns. The group is then closed, its readers see
    /// an empty log, and if it is opened again it has a new log.
    fn remove(&mut self, group: u64) -> Result<(), LogFault>;
}

/// The reading half of one group's log, as the consensus core needs it. Cheap to clone; any thread may use it. It sees
/// a write once [`LogWriter::write`] has returned.
pub trait LogReader: Storage + Clone + Send + Sync + 'static {
    /// The index of the stored configuration. Entries at or below it must not change the
    /// configuration again when they are applied once more after a restart.
    fn conf_index(&self) -> Index;

    /// Whether the entries from the given index on can be read without waiting for a disk.
    fn is_cached(&self, _index: Index) -> bool {
        true
    }
}
