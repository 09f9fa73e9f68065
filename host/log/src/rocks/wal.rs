//! Decides whether the bytes after the last intact record of RocksDB's write-ahead files are the torn end of writes
//! that were never synced, or damage to acknowledged ones.
//!
//! RocksDB (11.8, in the mode that tolerates a torn tail) gets both wrong. It refuses a torn record of full length. And
//! it silently drops everything after a record in the last block whose *length* is damaged, or whose *type* is damaged
//! into one of a recycled log; one flipped bit is enough for either. It also skips the rest of a block that reads as
//! zeros.
//!
//! A flawed record is damage if something shows that it was synced:
//!
//! * the file of `synced.rs`;
//! * a later intact write. The writer begins one only when all earlier ones are synced, unless it says
//!   [`AFTER_UNSYNCED`];
//! * its bytes: all have arrived. If the log's last writer did not record its syncs, wrong bytes suffice. Otherwise one
//!   flipped bit in its last record, which is nearly always synced, would lose that record.

use std::{collections::BTreeMap, fmt, path::PathBuf};

use telegraft_raft::Index;

use super::{
    records::{self, Flaw, FlawAppearance},
    synced::SyncPosition,
};
use crate::codec;

/// The first item of a batch that is written before the previous one is synced. It is log data, which RocksDB passes
/// over.
pub(super) const AFTER_UNSYNCED: &[u8] = b"after unsynced";
/// The byte that RocksDB writes before the length of log data.
const LOG_DATA: u8 = 3;

/// The bytes that RocksDB writes before the key of an entry. They mean that a value follows, with a key of 17 bytes.
const ENTRY_MARK: [u8; 2] = [1, 17];
const ENTRY_KEY_BYTES: usize = 17;
/// An index above any that a log can reach. In other data that looks like a key, the number is mostly higher.
const INDEX_MAX: Index = 1 << 48;
/// Maximum number of groups that a message names.
const GROUPS_NAMED_MAX: usize = 3;

/// Damage in a write-ahead file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Damage {
    file: PathBuf,
    offset: usize,
    reason: &'static str,
    /// The groups that have lost entries, each with the first lost index, as far as the file shows it.
    lost: BTreeMap<u64, Index>,
}

impl std::error::Error for Damage {}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, offset, reason, lost } = self;
        let file = file.file_name().unwrap_or_default().to_string_lossy();
        write!(f, "write-ahead file {file} at byte {offset}: {reason}; ")?;
        if lost.is_empty() {
            return f.write_str("no entry can be recognized in it");
        }
        f.write_str("damaged or missing are the entries")?;
        for (count, (group, from)) in lost.iter().take(GROUPS_NAMED_MAX).enumerate() {
            let comma = if count > 0 { "," } else { "" };
            write!(f, "{comma} of group {group} from index {from} on")?;
        }
        match lost.len().saturating_sub(GROUPS_NAMED_MAX) {
            0 => Ok(()),
            more => write!(f, ", and some of {more} more groups"),
        }
    }
}

/// A write-ahead file.
pub(super) struct WalFile {
    pub(super) number: u64,
    pub(super) path: PathBuf,
    pub(super) bytes: Vec<u8>,
}

impl WalFile {
    fn damage(&self, offset: usize, reason: &'static str) -> Damage {
        Damage { file: self.path.clone(), offset, reason, lost: lost_entries(&self.bytes, offset) }
    }
}

/// The beginning of a write: `sequence u64 | count u32 | items`, little-endian.
struct BatchHeader<'a> {
    /// The number of its first item. RocksDB numbers the items of all batches consecutively.
    sequence: u64,
    count: u32,
    items: &'a [u8],
}

impl<'a> BatchHeader<'a> {
    /// Parses the payload of a write's first record; `None` if it is too short.
    fn parse(payload: &'a [u8]) -> Option<Self> {
        let (sequence, rest) = payload.split_first_chunk()?;
        let (count, items) = rest.split_first_chunk()?;
        Some(Self { sequence: u64::from_le_bytes(*sequence), count: u32::from_le_bytes(*count), items })
    }

    /// Whether all earlier writes were synced when this one began, because it does not begin with [`AFTER_UNSYNCED`].
    fn follows_a_sync(&self) -> bool {
        self.items.first().is_some_and(|kind| *kind != LOG_DATA)
    }
}

/// For each write-ahead file, the oldest first, the length that remains when the torn end is cut off. All files after a
/// torn one get length 0. Fails if a flaw is damage to synced writes, by the rules at the head of this file.
///
/// `records_syncs` says whether the files' last writer has kept `synced` up to date.
pub(super) fn lengths_to_keep(
    files: &[WalFile],
    synced: SyncPosition,
    records_syncs: bool,
) -> Result<Vec<usize>, Damage> {
    // RocksDB removes a file only when there is a newer one.
    if synced.length > 0 && files.last().is_none_or(|newest| newest.number < synced.file) {
        let file = format!("{:06}.log", synced.file).into();
        return Err(Damage { file, offset: 0, reason: "the file is missing", lost: BTreeMap::new() });
    }
    let mut lengths = vec![0; files.len()];
    let mut next_sequence = None;
    for (position, file) in files.iter().enumerate() {
        let intact = records::read(&file.bytes);
        lengths[position] = intact.end;
        let last_batch = intact.writes.iter().rev().find_map(|payload| BatchHeader::parse(payload));
        next_sequence =
            last_batch.map(|last_batch| last_batch.sequence.saturating_add(last_batch.count.into())).or(next_sequence);
        let lacks_synced_bytes = file.number == synced.file && (intact.end as u64) < synced.length;
        let Some(Flaw { offset, reason, appearance }) = intact.flaw else {
            if lacks_synced_bytes {
                return Err(file.damage(intact.end, "the file ends before the records that were synced"));
            }
            continue;
        };
        let looks_torn =
            appearance == FlawAppearance::Incomplete || (appearance == FlawAppearance::Wrong && records_syncs);
        let is_known_synced = lacks_synced_bytes || file.number < synced.file;
        if is_known_synced || !looks_torn || has_later_write(&files[position..], offset, next_sequence) {
            return Err(file.damage(offset, reason));
        }
        break;
    }
    Ok(lengths)
}

/// Whether an intact write proves that the flawed record at `offset` of the first file had been synced, because it was
/// begun after a sync. `next_sequence` is the sequence number after the last write before that record; `None` if there
/// is no such write.
fn has_later_write(files: &[WalFile], offset: usize, next_sequence: Option<u64>) -> bool {
    // The data of a torn entry may itself contain records, but hardly with the numbers that come next.
    let items_max: u64 = files.iter().map(|file| file.bytes.len() as u64).sum();
    let plausible_sequences = next_sequence.map_or(1..=u64::MAX, |next| next..=next.saturating_add(items_max));
    let starts = std::iter::once(offset + 1).chain(std::iter::repeat(0));
    let write_starts = files.iter().zip(starts).flat_map(|(file, from)| records::find_write_starts(&file.bytes, from));
    write_starts
        .filter_map(BatchHeader::parse)
        .any(|batch| batch.follows_a_sync() && plausible_sequences.contains(&batch.sequence))
}

/// The groups that have lost entries because of damage at `offset`, each with the first lost index. Only for an error
/// message: a key that is damaged, or split between two blocks, is not found.
fn lost_entries(bytes: &[u8], offset: usize) -> BTreeMap<u64, Index> {
    let (before, after) = bytes.split_at(offset);
    let newest: BTreeMap<u64, Index> = entries_in(before).collect();
    let mut lost = BTreeMap::new();
    for (group, index) in entries_in(after) {
        // If the next entry was not found either, the log may have lost more.
        let next = newest.get(&group).map_or(index, |last| last + 1);
        lost.entry(group).or_insert(index.min(next));
    }
    if lost.is_empty() {
        lost.extend(entries_in(before).last().map(|(group, last)| (group, last + 1)));
    }
    lost
}

/// Group and index of the entries whose keys are in these bytes, in the order of writing.
fn entries_in(bytes: &[u8]) -> impl Iterator<Item = (u64, Index)> {
    let marked = bytes.windows(ENTRY_MARK.len() + ENTRY_KEY_BYTES).filter_map(|item| item.strip_prefix(&ENTRY_MARK));
    marked.filter_map(codec::parse_entry_key).filter(|(_, index)| *index < INDEX_MAX)
}

#[cfg(test)]
mod tests {
    use super::{
        records::{HEADER_BYTES, encode_file},
        *,
    };

    /// A batch of one item, which begins with `kind`.
    fn batch(sequence: u64, kind: u8, data: &[u8]) -> Vec<u8> {
        [&sequence.to_le_bytes()[..], &1_u32.to_le_bytes(), &[kind], data].concat()
    }

    /// What is kept of files with the numbers 1, 2 and so on.
    fn kept(contents: &[&[u8]], synced: SyncPosition, records_syncs: bool) -> Option<Vec<usize>> {
        let file = |(number, bytes): (u64, &&[u8])| WalFile { number, path: PathBuf::new(), bytes: bytes.to_vec() };
        lengths_to_keep(&(1..).zip(contents).map(file).collect::<Vec<_>>(), synced, records_syncs).ok()
    }

    #[test]
    fn every_flipped_bit_is_damage_although_no_sync_was_recorded() {
        let (bytes, starts) =
            encode_file(&[(7, 100), (8, 70_000), (9, 40), (10, 90)].map(|(at, bytes)| batch(at, 1, &vec![9; bytes])));
        assert_eq!(kept(&[&bytes], SyncPosition::default(), false), Some(vec![bytes.len()]));
        for position in starts.iter().flat_map(|start| *start..*start + HEADER_BYTES + 3) {
            for bit in 0..8 {
                let mut damaged = bytes.clone();
                damaged[position] ^= 1 << bit;
                assert_eq!(kept(&[&damaged], SyncPosition::default(), false), None, "bit {bit} of byte {position}");
            }
        }
    }

    #[test]
    fn a_torn_end_takes_the_unsynced_writes_of_later_files_with_it() {
        let (mut first, starts) = encode_file(&[batch(1, 1, &[9; 100]), batch(2, 1, &[9; 2_000])]);
        first[512..1_024].fill(0);
        let [unsynced, after_sync] = [LOG_DATA, 1].map(|kind| encode_file(&[batch(3, kind, &[9; 100])]).0);
        let synced = SyncPosition { manifest: 1, file: 1, length: starts[1] as u64 };
        assert_eq!(kept(&[&first, &unsynced], synced, true), Some(vec![starts[1], 0]));
        assert_eq!(kept(&[&first, &after_sync], synced, true), None);
        assert_eq!(kept(&[&first, &[]], SyncPosition { file: 2, length: 0, ..synced }, true), None);
    }

    #[test]
    fn records_in_the_data_of_a_torn_write_are_no_later_writes() {
        let copied = encode_file(&[batch(5, 1, &[9; 100]), batch(1 << 40, 1, &[9; 100])]).0;
        let (mut bytes, starts) =
            encode_file(&[batch(5, 1, &[9; 100]), batch(6, 1, &[&[9; 600][..], &copied].concat())]);
        bytes[starts[1]..512].fill(0);
        assert_eq!(kept(&[&bytes], SyncPosition::default(), false), Some(vec![starts[1]]));
    }

    #[test]
    fn the_message_names_what_groups_have_lost() {
        let entry = |group, index| [&ENTRY_MARK[..], &codec::entry_key(group, index), b"its value"].concat();
        let (bytes, starts) = encode_file(&[entry(1, 4), entry(2, 9), entry(1, 5), entry(3, 1), entry(1, 6)]);
        assert_eq!(lost_entries(&bytes, starts[2]), BTreeMap::from([(1, 5), (3, 1)]));
        // The damage is in the key of the first entry, or in that of the last.
        let mut damaged = bytes.clone();
        damaged[starts[2] + HEADER_BYTES] ^= 1;
        assert_eq!(lost_entries(&damaged, starts[2]), BTreeMap::from([(1, 5), (3, 1)]));
        damaged[starts[4] + HEADER_BYTES] ^= 1;
        assert_eq!(lost_entries(&damaged, starts[4]), BTreeMap::from([(3, 2)]));
        assert_eq!(lost_entries(&damaged[..20], 0), BTreeMap::new());

        let said = |lost| Damage { file: "log/7.log".into(), offset: 9, reason: "why", lost }.to_string();
        let start = "write-ahead file 7.log at byte 9: why; ";
        assert_eq!(said(BTreeMap::new()), format!("{start}no entry can be recognized in it"));
        assert_eq!(
            said((1..=5).map(|group| (group, group * 10)).collect()),
            format!(
                "{start}damaged or missing are the entries of group 1 from index 10 on, of group 2 from index 20 on, \
                 of group 3 from index 30 on, and some of 2 more groups"
            )
        );
    }
}
