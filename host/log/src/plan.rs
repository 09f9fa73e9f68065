//! Decides how a batch of writes changes each group's log. Both implementations follow these rules; this file stores
//! nothing.
//!
//! A log is a sequence of entries with consecutive indices and non-decreasing terms. It begins after a *start* (the
//! position up to which it was compacted, or that of an installed snapshot; index 0, term 0 for a new log) and ends at
//! its *last* position. Always start <= commit <= last; in a log in which nothing was ever committed, all three are 0.
//!
//! Rules in addition to those of the port, each against a class of bugs found in real systems: a write never replaces
//! an entry at or below the commit index, never leaves a gap, never decreases the term or the commit index or changes a
//! vote within its term, and never leaves an entry of a newer term than the hard state's.

use bytes::Bytes;
use telegraft_ports::{ErrorWithAdvice, IndexedConfState, LogFault, LogWrite};
use telegraft_raft::{Entry, HardState, Index, Snapshot, SnapshotMeta, StorageError, Term};

/// Index and term of an entry, which may no longer be in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) index: Index,
    pub(crate) term: Term,
}

/// The state of a log without its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogMeta {
    pub(crate) hard_state: HardState,
    pub(crate) conf: IndexedConfState,
    /// The position after which the entries begin.
    pub(crate) start: Position,
    /// The newest entry, or `start` if there is none.
    pub(crate) last: Position,
    /// The snapshot that was installed last.
    pub(crate) snapshot: Option<SnapshotMeta>,
}

/// The changes of a batch of writes to one group's log.
#[derive(Debug)]
pub(crate) struct WritePlan {
    /// The log's state after the batch.
    pub(crate) meta: LogMeta,
    /// Whether all stored entries are removed.
    pub(crate) clears_entries: bool,
    /// Consecutive entries to store. They replace all entries from the first one's index on.
    pub(crate) entries: Vec<Entry>,
    /// Whether the batch must be synced, because a response waits for it.
    pub(crate) must_sync: bool,
}

impl WritePlan {
    /// Validates one group's `writes` in order, against its log in state `old`, and merges them into one plan.
    /// `stored_term` returns the term of a stored entry.
    pub(crate) fn build(
        old: &LogMeta,
        writes: &[&LogWrite],
        stored_term: impl Fn(Index) -> Result<Term, LogFault>,
    ) -> Result<Self, LogFault> {
        let mut plan = Self { meta: old.clone(), clears_entries: false, entries: Vec::new(), must_sync: false };
        for write in writes {
            if let Some(snapshot) = &write.snapshot {
                plan.install_snapshot(snapshot)?;
            }
            if !write.entries.is_empty() {
                plan.append(&write.entries, &stored_term)?;
            }
            if let Some(hard_state) = &write.hard_state {
                plan.set_hard_state(hard_state)?;
            }
            if let Some(conf) = &write.conf_state {
                plan.set_configuration(conf)?;
            }
            plan.check_consistency()?;
            plan.must_sync |= write.must_sync;
        }
        Ok(plan)
    }

    /// Whether anything must be stored.
    pub(crate) fn has_changes(&self, old: &LogMeta) -> bool {
        self.clears_entries || !self.entries.is_empty() || self.meta != *old
    }

    /// Whether stored entries are removed or replaced.
    pub(crate) fn rewrites_entries(&self, old: &LogMeta) -> bool {
        self.clears_entries || self.entries.first().is_some_and(|first| first.index <= old.last.index)
    }

    /// Plans to replace the whole log by a snapshot.
    fn install_snapshot(&mut self, meta: &SnapshotMeta) -> Result<(), LogFault> {
        let commit = self.meta.hard_state.commit;
        if meta.index == 0 {
            return Err(LogFault::new("a snapshot with index 0 was passed in: there is nothing to install"));
        }
        if meta.index < commit {
            return Err(LogFault::new(format!(
                "a snapshot at index {} would drop committed entries (commit index {commit})",
                meta.index
            )));
        }
        self.meta.start = Position { index: meta.index, term: meta.term };
        self.meta.last = self.meta.start;
        self.meta.conf = IndexedConfState { index: meta.index, conf_state: meta.conf_state.clone() };
        self.meta.snapshot = Some(meta.clone());
        // A snapshot contains only committed entries. The hard state with this commit index may come with a later
        // write.
        self.meta.hard_state.commit = meta.index;
        self.clears_entries = true;
        self.entries.clear();
        Ok(())
    }

    /// Plans to append entries, which replace all entries from the first one's index on. Refuses entries that would
    /// replace committed ones or leave a gap, and those whose terms decrease.
    fn append(
        &mut self,
        entries: &[Entry],
        stored_term: &impl Fn(Index) -> Result<Term, LogFault>,
    ) -> Result<(), LogFault> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(()) };
        let LogMeta { start, last: end, hard_state, .. } = &self.meta;
        if first.index <= start.index {
            return Err(LogFault::new(format!(
                "entry {} was passed in, but the log is compacted up to {}",
                first.index, start.index
            )));
        }
        if first.index <= hard_state.commit {
            return Err(LogFault::new(format!(
                "entry {} would replace a committed entry (commit index {})",
                first.index, hard_state.commit
            )));
        }
        if first.index > end.index.saturating_add(1) {
            return Err(LogFault::new(format!(
                "entry {} would leave a gap: the log ends at {}",
                first.index, end.index
            )));
        }
        // The new entries are checked against the entry before them. That may be the log's last one, its start, an
        // entry of an earlier write in this batch, or a stored one.
        let previous_index = first.index - 1;
        let first_planned_index = self.entries.first().map(|entry| entry.index);
        let mut previous = Position {
            index: previous_index,
            term: if previous_index == end.index {
                end.term
            } else if previous_index == start.index {
                start.term
            } else if let Some(entry) =
                first_planned_index.and_then(|from| self.planned_entry(previous_index.checked_sub(from)?))
            {
                entry.term
            } else {
                stored_term(previous_index)?
            },
        };
        for entry in entries {
            if previous.index.checked_add(1) != Some(entry.index) {
                return Err(LogFault::new(format!(
                    "entries are not consecutive: {} is followed by {}",
                    previous.index, entry.index
                )));
            }
            if entry.term < previous.term {
                return Err(LogFault::new(format!(
                    "entry {} has term {}, but the entry before it has term {}: terms never decrease",
                    entry.index, entry.term, previous.term
                )));
            }
            previous = Position { index: entry.index, term: entry.term };
        }
        // Entries of earlier writes in this batch stay only as far as they precede the new ones.
        match first_planned_index {
            Some(from) if from < first.index => {
                let keep = usize::try_from(first.index - from).unwrap_or(usize::MAX);
                self.entries.truncate(keep);
            }
            _ => self.entries.clear(),
        }
        self.entries.extend_from_slice(entries);
        self.meta.last = Position { index: last.index, term: last.term };
        Ok(())
    }

    fn set_configuration(&mut self, conf: &IndexedConfState) -> Result<(), LogFault> {
        let before = self.meta.conf.index;
        if conf.index < before {
            return Err(LogFault::new(format!("the configuration would revert from entry {before} to {}", conf.index)));
        }
        self.meta.conf = conf.clone();
        Ok(())
    }

    /// The entry at this offset among those that the plan stores so far.
    fn planned_entry(&self, offset: u64) -> Option<&Entry> {
        self.entries.get(usize::try_from(offset).ok()?)
    }

    /// Puts a new hard state into the plan. Fails if that would break a rule of Raft: the term and the commit index
    /// never decrease, and a vote (0 is none) never changes within its term.
    fn set_hard_state(&mut self, new: &HardState) -> Result<(), LogFault> {
        let old = &self.meta.hard_state;
        if new.term < old.term {
            return Err(LogFault::new(format!("the term would decrease from {} to {}", old.term, new.term)));
        }
        if new.term == old.term && old.vote != 0 && new.vote != old.vote {
            return Err(LogFault::new(format!(
                "the vote of term {} would change from {} to {}: only one vote per term is allowed",
                old.term, old.vote, new.vote
            )));
        }
        // A snapshot in this batch has raised the commit index to its own index. The core may have created the hard
        // state before it knew that snapshot, so a lower commit index is no error then.
        let is_raised_by_snapshot = self.clears_entries && old.commit == self.meta.start.index;
        if new.commit < old.commit && !is_raised_by_snapshot {
            return Err(LogFault::new(format!(
                "the commit index would decrease from {} to {}",
                old.commit, new.commit
            )));
        }
        self.meta.hard_state = HardState { commit: new.commit.max(old.commit), ..*new };
        Ok(())
    }

    /// Checks that the hard state and the last entry are consistent. That must hold after each write.
    fn check_consistency(&self) -> Result<(), LogFault> {
        let LogMeta { hard_state, last, .. } = &self.meta;
        if hard_state.commit > last.index {
            return Err(LogFault::new(format!(
                "commit index {} is beyond the log's last entry {}",
                hard_state.commit, last.index
            )));
        }
        if last.term > hard_state.term {
            return Err(LogFault::new(format!(
                "entry {} has term {}, newer than the hard state's term {}: the term must be written with or before it",
                last.index, last.term, hard_state.term
            )));
        }
        Ok(())
    }
}

/// Calls `visit` once for each group in a batch, with that group's writes in their original order. A fault names the
/// group that it concerns.
pub(crate) fn for_each_group(
    writes: &[LogWrite],
    mut visit: impl FnMut(u64, &[&LogWrite]) -> Result<(), LogFault>,
) -> Result<(), LogFault> {
    let mut sorted: Vec<&LogWrite> = writes.iter().collect();
    sorted.sort_by_key(|write| write.group);
    for group_writes in sorted.chunk_by(|write, next| write.group == next.group) {
        let group = group_writes[0].group;
        visit(group, group_writes).map_err(|fault| with_group(group, fault))?;
    }
    Ok(())
}

/// Adds the group's number to a fault.
pub(crate) fn with_group(group: u64, mut fault: LogFault) -> LogFault {
    fault.message.insert_str(0, &format!("group {group}: "));
    fault
}

/// The fault for a write to a group that is not open.
pub(crate) fn not_open_fault() -> LogFault {
    LogFault::new("its log is not open: it must be opened before anything is written to it")
}

/// Whether the log can be compacted up to `through`: not if that is done already, nor if the log does not know yet that
/// these entries are committed.
pub(crate) fn can_compact(meta: &LogMeta, through: Index) -> bool {
    meta.start.index < through && through <= meta.hard_state.commit
}

/// Validates a read of the entries from `low` to before `high`.
pub(crate) fn check_range(meta: &LogMeta, low: Index, high: Index) -> Result<(), StorageError> {
    if low <= meta.start.index {
        return Err(StorageError::Compacted);
    }
    if high > meta.last.index.saturating_add(1) || low > high {
        return Err(StorageError::Unavailable);
    }
    Ok(())
}

/// Limits the bytes of one read. The first entry always fits, because a large one must not block the log.
pub(crate) struct ByteLimit {
    remaining_bytes: u64,
    is_first_entry: bool,
}

impl ByteLimit {
    pub(crate) fn new(max_bytes: u64) -> Self {
        Self { remaining_bytes: max_bytes, is_first_entry: true }
    }

    /// Counts an entry against the limit, and returns whether it fits.
    pub(crate) fn admits(&mut self, entry: &Entry) -> bool {
        let remaining = self.remaining_bytes.checked_sub(entry.size());
        let fits = remaining.is_some() || self.is_first_entry;
        self.remaining_bytes = remaining.unwrap_or(0);
        self.is_first_entry = false;
        fits
    }
}

/// The longest prefix of `entries` that fits.
pub(crate) fn take_within_bytes(entries: impl Iterator<Item = Entry>, max_bytes: u64) -> Vec<Entry> {
    let mut limit = ByteLimit::new(max_bytes);
    entries.take_while(|entry| limit.admits(entry)).collect()
}

/// The snapshot that a log can offer: the last installed one, as long as the log begins right after it. It has only
/// metadata; the sender takes the data from the machine.
pub(crate) fn snapshot_of(meta: &LogMeta) -> Result<Snapshot, StorageError> {
    match &meta.snapshot {
        Some(snapshot) if snapshot.index == meta.start.index => {
            Ok(Snapshot { meta: snapshot.clone(), data: Bytes::new() })
        }
        _ => Err(StorageError::SnapshotTemporarilyUnavailable),
    }
}

/// Refuses a write if the log is poisoned.
pub(crate) fn refuse_if_poisoned(poison: Option<&LogFault>) -> Result<(), LogFault> {
    match poison {
        None => Ok(()),
        Some(first) => {
            let first = ErrorWithAdvice::new(first.clone(), "Fix the cause and restart the host");
            Err(LogFault::new("it failed before and accepts no more writes").caused_by(first))
        }
    }
}

/// The fault for a write that needs a term which cannot be read.
pub(crate) fn unreadable_term(index: Index, error: StorageError) -> LogFault {
    LogFault::new(format!("the term at {index} cannot be read")).caused_by(error)
}
