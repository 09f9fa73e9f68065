//! How to undo the changes of one file since its last sync. A record is written before its change, and counts only when
//! the head includes it, so the host may be killed at any moment. All numbers are u64, little-endian:
//!
//! ```text
//! head     first | synced | end
//! record   is_truncation | the file's length before | offset | end of the change | the old bytes between the two
//! ```
//!
//! The head has positions in the sequence of all records that the file ever had: of the record that follows the head,
//! of the first unsynced one, and of the next one. The old bytes end where the file did.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read},
    os::{fd::AsRawFd as _, unix::fs::FileExt as _},
    path::Path,
};

use fastrand::Rng;

/// The most that a disk writes completely or not at all.
const SECTOR_BYTES: usize = 512;
const HEAD_BYTES: u64 = 24;

/// A change of a file's content.
#[derive(Clone, Copy, Debug)]
pub enum Change {
    /// At most `bytes` bytes are written.
    Write {
        offset: u64,
        bytes: u64,
    },
    Truncate {
        length: u64,
    },
}

/// What a file loses of its unsynced changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    All,
    /// The file has a length that it had since its last sync, or ends with any sector of a write. Each sector that was
    /// overwritten has any of the contents that it had since then, regardless of the others.
    Part,
    /// The file has its newest length. Each sector has any of the contents that it had since the last sync, regardless
    /// of the others, with zeros in place of what was not appended yet.
    Sectors,
}

/// How to undo a truncation, or the part of a write in one sector.
struct Undo<'a> {
    is_truncation: bool,
    /// The file's length before.
    length: usize,
    offset: usize,
    end: usize,
    old: &'a [u8],
}

/// The unsynced changes of a file. Only one value at a time may exist for a file.
#[derive(Debug)]
pub struct Unsynced {
    records: File,
    first: u64,
    synced: u64,
    end: u64,
}

impl Unsynced {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let mut records = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        let [first, synced, end] = if records.metadata()?.len() == 0 { [0; 3] } else { numbers(&mut records)? };
        Ok(Self { records, first, synced, end })
    }

    /// Records how to undo a change that is about to be made.
    pub fn record(mut self, file: &File, change: Change) -> io::Result<()> {
        let before = file.metadata()?.len();
        let (is_truncation, offset, end) = match change {
            Change::Write { offset, bytes } => (false, offset, offset.saturating_add(bytes)),
            Change::Truncate { length } if length == before => return Ok(()),
            Change::Truncate { length } => (true, length.min(before), before),
        };
        let mut old = vec![0; end.min(before).saturating_sub(offset) as usize];
        // Open the file again only if it is not open for reading: closing it would release SQLite's locks.
        file.read_exact_at(&mut old, offset)
            .or_else(|_| File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))?.read_exact_at(&mut old, offset))?;
        let record = [[is_truncation.into(), before, offset, end].map(u64::to_le_bytes).concat(), old].concat();
        self.records.write_all_at(&record, HEAD_BYTES + self.end - self.first)?;
        self.end += record.len() as u64;
        self.write_head()
    }

    /// The position after the changes so far. A sync covers only the changes from before it began.
    pub fn position(self) -> u64 {
        self.end
    }

    /// Forgets the changes before a position, because they are durable.
    pub fn synced(mut self, position: u64) -> io::Result<()> {
        self.synced = self.synced.max(position);
        if self.synced == self.end {
            self.first = self.end;
        }
        self.write_head()
    }

    fn write_head(&self) -> io::Result<()> {
        self.records.write_all_at([self.first, self.synced, self.end].map(u64::to_le_bytes).as_flattened(), 0)
    }

    /// Undoes changes of the file, which is at `path` now. The others become durable.
    pub(crate) fn lose(self, path: &Path, loss: Loss, rng: &mut Rng) -> io::Result<()> {
        let end = self.end;
        if self.synced == end {
            return Ok(());
        }
        let mut records = vec![0; (end - self.synced) as usize];
        self.records.read_exact_at(&mut records, HEAD_BYTES + self.synced - self.first)?;
        let mut content = fs::read(path)?;
        let undos = undos(&records, content.len())?;
        let (kept, lost) = undos.split_at(match loss {
            Loss::All => 0,
            Loss::Part => rng.usize(..=undos.len()),
            Loss::Sectors => undos.len(),
        });
        for undo in lost.iter().rev() {
            // A write may have failed, so that the file never had this length.
            content.resize(if undo.is_truncation { undo.length } else { undo.length.min(content.len()) }, 0);
            undo.restore(&mut content);
        }
        let mut first_lost = BTreeMap::new();
        for (number, undo) in kept.iter().enumerate().rev().take_while(|(_, undo)| !undo.is_truncation) {
            if number >= *first_lost.entry(undo.offset / SECTOR_BYTES).or_insert_with(|| rng.usize(..=kept.len())) {
                if loss == Loss::Sectors {
                    content.iter_mut().take(undo.end).skip(undo.offset).for_each(|byte| *byte = 0);
                }
                undo.restore(&mut content);
            }
        }
        fs::write(path, content)?;
        self.synced(end)
    }
}

impl Undo<'_> {
    fn restore(&self, content: &mut [u8]) {
        if let Some(place) = content.get_mut(self.offset..self.offset + self.old.len()) {
            place.copy_from_slice(self.old);
        }
    }
}

/// Splits records by sectors, the oldest first. `length_now` is that of their file.
fn undos(mut records: &[u8], length_now: usize) -> io::Result<Vec<Undo<'_>>> {
    let mut undos = Vec::new();
    while !records.is_empty() {
        let [is_truncation, mut length, mut offset, end] = numbers(&mut records)?.map(|number| number as usize);
        let old_bytes = end.min(length).saturating_sub(offset);
        let mut old = records.split_off(..old_bytes).ok_or(io::ErrorKind::UnexpectedEof)?;
        let is_truncation = is_truncation == 1;
        // A copy between files asks for far more bytes than there are.
        let end = end.min(length.max(length_now));
        loop {
            let next = if is_truncation { end } else { (offset + 1).next_multiple_of(SECTOR_BYTES) };
            let (part, rest) = old.split_at(old.len().min(next - offset));
            undos.push(Undo { is_truncation, length, offset, end: next.min(end), old: part });
            if next >= end {
                break;
            }
            (length, offset, old) = (length.max(next), next, rest);
        }
    }
    Ok(undos)
}

fn numbers<const N: usize>(from: &mut impl Read) -> io::Result<[u64; N]> {
    let mut bytes = [[0; 8]; N];
    from.read_exact(bytes.as_flattened_mut())?;
    Ok(bytes.map(u64::from_le_bytes))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// In these steps and their outcomes, a letter stands for a sector.
    enum Step {
        Write(usize, &'static str),
        /// The host is killed between the record and its write.
        Announce(usize, &'static str),
        Truncate(usize),
        BeginSync,
        EndSync,
    }
    use Step::{Announce, BeginSync, EndSync, Truncate, Write};

    fn sectors(letters: &str) -> Vec<u8> {
        letters.bytes().flat_map(|letter| [letter; SECTOR_BYTES]).collect()
    }

    /// All that power losses leave of the synced file `ab` after these steps.
    fn outcomes(steps: &[Step], loss: Loss) -> io::Result<Vec<String>> {
        let folder = tempfile::tempdir()?;
        let mut found = BTreeSet::new();
        let path = folder.path().join("file");
        let unsynced = || Unsynced::open(&folder.path().join("records"));
        for seed in 0..if loss == Loss::All { 1 } else { 100 } {
            let file = File::create(&path)?;
            let mut position = 0;
            file.write_all_at(&sectors("ab"), 0)?;
            for step in steps {
                match *step {
                    Write(sector, letters) | Announce(sector, letters) => {
                        let offset = (sector * SECTOR_BYTES) as u64;
                        let bytes = sectors(letters);
                        unsynced()?.record(&file, Change::Write { offset, bytes: bytes.len() as u64 })?;
                        file.write_all_at(if matches!(step, Write(..)) { &bytes } else { &[] }, offset)?;
                    }
                    Truncate(sectors) => {
                        let length = (sectors * SECTOR_BYTES) as u64;
                        unsynced()?.record(&file, Change::Truncate { length })?;
                        file.set_len(length)?;
                    }
                    BeginSync => position = unsynced()?.position(),
                    EndSync => unsynced()?.synced(position)?,
                }
            }
            unsynced()?.lose(&path, loss, &mut Rng::with_seed(seed))?;
            let content = fs::read(&path)?;
            let letters: String = content.iter().step_by(SECTOR_BYTES).map(|letter| char::from(*letter)).collect();
            assert_eq!(content, sectors(&letters), "a sector is torn");
            found.insert(letters);
        }
        Ok(found.into_iter().collect())
    }

    #[test]
    fn a_sync_covers_exactly_the_changes_from_before_it_began() -> io::Result<()> {
        let steps = [Write(1, "cd"), BeginSync, Write(0, "e"), EndSync, Truncate(1), Write(3, "fg"), Truncate(2)];
        assert_eq!(outcomes(&steps, Loss::All)?, ["acd"]);
        assert_eq!(outcomes(&[Write(1, "cd"), BeginSync, EndSync], Loss::Part)?, ["acd"]);
        Ok(())
    }

    #[test]
    fn any_prefix_of_appended_sectors_survives() -> io::Result<()> {
        let steps = [Write(2, "cd"), Write(4, "e"), Announce(5, "fg")];
        assert_eq!(outcomes(&steps, Loss::Part)?, ["ab", "abc", "abcd", "abcde"]);
        Ok(())
    }

    #[test]
    fn appended_sectors_survive_in_any_combination() -> io::Result<()> {
        let found = outcomes(&[Write(2, "cd")], Loss::Sectors)?;
        assert_eq!(found, ["ab\0\0", "ab\0d", "abc\0", "abcd"]);
        Ok(())
    }

    #[test]
    fn overwritten_sectors_survive_in_any_combination() -> io::Result<()> {
        assert_eq!(outcomes(&[Write(0, "cd"), Write(0, "e")], Loss::Part)?, ["ab", "ad", "cb", "cd", "eb", "ed"]);
        Ok(())
    }

    #[test]
    fn what_a_surviving_truncation_has_removed_does_not_return() -> io::Result<()> {
        assert_eq!(outcomes(&[Truncate(0), Write(0, "c")], Loss::Part)?, ["", "ab", "c"]);
        Ok(())
    }
}
