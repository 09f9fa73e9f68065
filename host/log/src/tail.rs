//! The newest entries of one group's log, cached in memory, so that replication and apply seldom read the disk. The
//! writer limits their number for all groups together.

use std::collections::VecDeque;

use telegraft_raft::{Entry, Index};

/// Bytes that an entry uses in addition to its data, for its fields and for the allocation of the data.
const ENTRY_OVERHEAD_BYTES: usize = size_of::<Entry>() + 32;

/// A run of consecutive entries up to the log's end. May be empty.
#[derive(Debug, Default)]
pub(crate) struct Tail {
    entries: VecDeque<Entry>,
    bytes: usize,
}

impl Tail {
    /// Appends consecutive entries, which replace all cached entries from the first one's index on. Returns their size
    /// in bytes.
    pub(crate) fn replace_from(&mut self, entries: Vec<Entry>) -> usize {
        let Some(first) = entries.first().map(|entry| entry.index) else { return 0 };
        while let Some(replaced) = self.entries.pop_back_if(|entry| entry.index >= first) {
            self.bytes -= cached_size(&replaced);
        }
        if self.entries.back().is_some_and(|entry| entry.index + 1 != first) {
            self.clear();
        }
        let bytes = entries.iter().map(cached_size).sum();
        self.bytes += bytes;
        self.entries.extend(entries);
        bytes
    }

    /// Drops the oldest entries, at most up to and including `through`, until `bytes` are freed. Returns the number of
    /// freed bytes.
    pub(crate) fn drop_oldest(&mut self, through: Index, bytes: usize) -> usize {
        let mut freed = 0;
        while freed < bytes
            && let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= through)
        {
            freed += cached_size(&entry);
        }
        self.bytes -= freed;
        // Shrink the buffer, so that an idle group does not keep that of a busy one.
        if self.entries.capacity() > 4 * self.entries.len() {
            self.entries.shrink_to(2 * self.entries.len());
        }
        freed
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// The entry at `index`, if it is cached.
    pub(crate) fn get(&self, index: Index) -> Option<&Entry> {
        let first = self.entries.front()?.index;
        self.entries.get(usize::try_from(index.checked_sub(first)?).ok()?)
    }

    /// The entries from `low` to before `high`, if all of them are cached.
    pub(crate) fn range(&self, low: Index, high: Index) -> Option<impl Iterator<Item = &Entry>> {
        let first = self.entries.front()?.index;
        let from = usize::try_from(low.checked_sub(first)?).ok()?;
        let to = usize::try_from(high.checked_sub(first)?).ok()?;
        (from <= to && to <= self.entries.len()).then(|| self.entries.range(from..to))
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

fn cached_size(entry: &Entry) -> usize {
    entry.data.len() + ENTRY_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use telegraft_raft::EntryKind;

    use super::*;

    fn entry(index: Index, term: u64) -> Entry {
        Entry { term, index, kind: EntryKind::Normal, data: Bytes::from(vec![b'x'; 100]) }
    }

    fn held(tail: &Tail) -> Vec<(Index, u64)> {
        tail.entries.iter().map(|entry| (entry.index, entry.term)).collect()
    }

    #[test]
    fn oldest_entries_are_dropped_until_enough_is_free() {
        let mut tail = Tail::default();
        let size = cached_size(&entry(1, 1));
        assert_eq!(tail.replace_from((1..=5).map(|index| entry(index, 1)).collect()), 5 * size);
        assert_eq!(tail.drop_oldest(5, size + 1), 2 * size);
        assert_eq!(held(&tail), [(3, 1), (4, 1), (5, 1)]);
        assert_eq!(tail.bytes(), 3 * size);
        assert!(tail.range(2, 4).is_none());
        assert_eq!(tail.range(3, 5).map(Iterator::count), Some(2));
        assert!(tail.range(3, 7).is_none());
        assert!(tail.get(2).is_none());
        assert_eq!(tail.get(5).map(|entry| entry.index), Some(5));
        assert!(tail.get(6).is_none());
        assert_eq!(tail.drop_oldest(4, usize::MAX), 2 * size);
        assert_eq!(held(&tail), [(5, 1)]);
    }

    #[test]
    fn a_diverged_end_is_replaced() {
        let mut tail = Tail::default();
        tail.replace_from((1..=5).map(|index| entry(index, 1)).collect());
        tail.replace_from(vec![entry(3, 2)]);
        assert_eq!(held(&tail), [(1, 1), (2, 1), (3, 2)]);
        assert_eq!(tail.bytes(), 3 * cached_size(&entry(1, 1)));
    }

    #[test]
    fn entries_that_do_not_continue_the_tail_replace_it() {
        let mut tail = Tail::default();
        tail.replace_from((1..=5).map(|index| entry(index, 1)).collect());
        tail.replace_from(vec![entry(9, 2)]);
        assert_eq!(held(&tail), [(9, 2)]);
    }

    #[test]
    fn an_emptied_tail_keeps_no_buffer() {
        let mut tail = Tail::default();
        tail.replace_from((1..=5_000).map(|index| entry(index, 1)).collect());
        tail.drop_oldest(4_990, usize::MAX);
        assert!(tail.entries.capacity() < 100, "{}", tail.entries.capacity());
        tail.drop_oldest(5_000, usize::MAX);
        assert_eq!((tail.len(), tail.bytes(), tail.entries.capacity()), (0, 0, 0));
    }
}
