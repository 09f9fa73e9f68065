//! The parts of a file of chunks that no state uses. They are erased, so that no deleted row outlives its last state,
//! and new chunks fill them. So no chunk is ever moved.

use std::{collections::BTreeSet, fs::File, io, ops::Range, os::unix::fs::FileExt as _};

use crate::list::ChunkList;

/// Bytes that are erased at a time. The file system's journal waits meanwhile, and with it the syncs of the log.
const STEP_BYTES: u64 = 4 << 20;

/// The parts of a file that states use.
#[derive(Default)]
pub(crate) struct UsedRanges(Vec<Range<u64>>);

impl UsedRanges {
    /// Adds the places of a state's chunks.
    pub(crate) fn add(&mut self, list: &ChunkList) {
        for range in list.places.iter().map(|place| place.range()) {
            match self.0.last_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                _ => self.0.push(range),
            }
        }
    }

    /// Finds the unused ranges between the used ones, which may overlap and be in any order. The result's `end` is the
    /// end of the last used range.
    pub(crate) fn into_gaps(mut self) -> Gaps {
        self.0.sort_unstable_by_key(|range| range.start);
        let mut gaps = Gaps::default();
        for range in self.0 {
            if range.start > gaps.end {
                gaps.by_size.insert((range.start - gaps.end, gaps.end));
            }
            gaps.end = gaps.end.max(range.end);
        }
        gaps
    }
}

/// The free space of a file of chunks.
#[derive(Default)]
pub(crate) struct Gaps {
    /// The size and the offset of each gap before `end`.
    by_size: BTreeSet<(u64, u64)>,
    /// Nothing is used from here on.
    pub end: u64,
}

impl Gaps {
    /// The gaps of a file that may be used up to `end`.
    pub(crate) fn none_before(end: u64) -> Self {
        Gaps { by_size: BTreeSet::new(), end }
    }

    /// Allocates `bytes` in the smallest gap that has room, or else at the end. Returns the offset.
    pub(crate) fn allocate(&mut self, bytes: u64) -> u64 {
        let Some(&(size, offset)) = self.by_size.range((bytes, 0)..).next() else {
            self.end += bytes;
            return self.end - bytes;
        };
        self.by_size.remove(&(size, offset));
        if size > bytes {
            self.by_size.insert((size - bytes, offset + bytes));
        }
        offset
    }

    /// The unused ranges of a file of `bytes` that are not among the gaps already `erased`, by ascending offset. The
    /// last range is the file's unused tail, if it has one.
    pub(crate) fn ranges_to_erase(&self, erased: &Gaps, bytes: u64) -> Vec<Range<u64>> {
        let new = self.by_size.difference(&erased.by_size).map(|(size, offset)| *offset..bytes.min(offset + size));
        let mut new: Vec<_> = new.chain(Some(self.end..bytes)).filter(|range| !range.is_empty()).collect();
        new.sort_unstable_by_key(|range| range.start);
        new
    }
}

/// Gives a part of a file back to the file system, or overwrites it if that has no holes.
pub(crate) fn erase(file: &File, range: &Range<u64>) -> io::Result<()> {
    for offset in range.clone().step_by(STEP_BYTES as usize) {
        let bytes = STEP_BYTES.min(range.end - offset);
        if !punch(file, offset, bytes) {
            file.write_all_at(&vec![0; bytes as usize], offset)?;
        }
    }
    Ok(())
}

/// Punches a hole into the file. Returns false if that fails, as on a file system without holes.
#[cfg(target_os = "linux")]
fn punch(file: &File, offset: u64, bytes: u64) -> bool {
    use nix::fcntl::{FallocateFlags, fallocate};
    let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    fallocate(file, hole, offset as i64, bytes as i64).is_ok()
}

#[cfg(not(target_os = "linux"))]
fn punch(_: &File, _: u64, _: u64) -> bool {
    false
}
