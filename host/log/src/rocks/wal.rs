//! Checks RocksDB's write-ahead files before RocksDB reads them. It decides whether the bytes after the last intact
//! record are the torn end of a write that was never acknowledged, or damage to acknowledged records. It never writes.
//!
//! RocksDB (11.8, in the mode that tolerates a torn tail) detects most damage by checksum and refuses to open. But it
//! mistakes for a torn tail, and silently drops everything after it, a record in the file's last block whose *length*
//! field is damaged so that it reaches beyond the file's end, and a record whose *type* is damaged into one of a
//! recycled log. One flipped bit is enough for either. (The second kind even makes it read in an endless loop in its
//! default mode.) It also skips the rest of a block that reads as zeros. This check detects these cases.
//!
//! Layout of the file (RocksDB wiki, "Write Ahead Log File Format"): blocks of 32 KiB; in each, records of
//!
//! ```text
//! crc u32 | length u16 | type u8 | payload                  little-endian; crc is CRC-32C of type and payload, masked
//! ```
//!
//! and fewer than 7 bytes left in a block are padding. The records end where the file does, or where a write was torn:
//! a record that is truncated by the end of the file, or zeros up to it. Anything else is damage, and so is a torn
//! record followed by intact ones: a disk that lost an *acknowledged* record must never look like a clean restart. The
//! drawback: a record of full length with a bad checksum at the very end is refused too, although a power loss may have
//! torn it.

use std::{
    collections::BTreeMap,
    fmt, fs, io,
    path::{Path, PathBuf},
};

use telegraft_raft::Index;

use crate::codec;

const BLOCK_BYTES: usize = 32 * 1024;
const HEADER_BYTES: usize = 7;
/// Added to the rotated checksum (RocksDB stores checksums masked, since data may itself contain them).
const CRC_MASK_DELTA: u32 = 0xa282_ead8;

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

/// Checks all write-ahead files in a database's folder, oldest first.
pub(super) fn find_damage(folder: &Path) -> io::Result<Option<Damage>> {
    let mut files = Vec::new();
    for item in fs::read_dir(folder)? {
        let path = item?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            files.push(path);
        }
    }
    files.sort();
    for file in files {
        // The size is limited by `Options::wal_bytes_max`, in practice to a few memtables.
        let bytes = fs::read(&file)?;
        if let Err((offset, reason)) = check(&bytes) {
            let lost = lost_entries(&bytes, offset);
            return Ok(Some(Damage { file, offset, reason, lost }));
        }
    }
    Ok(None)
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

/// The result of parsing a physical record.
enum Parsed {
    /// An intact record with this length, including its header.
    Record(usize),
    /// The rest of the block is padding of this many bytes.
    Padding(usize),
    /// The record reaches beyond the end of the file.
    CutShort,
    Bad(&'static str),
}

fn check(bytes: &[u8]) -> Result<(), (usize, &'static str)> {
    let mut offset = 0;
    while offset < bytes.len() {
        let rest = &bytes[offset..];
        match parse(bytes, offset) {
            Parsed::Record(len) | Parsed::Padding(len) => offset += len,
            // Zeros are preallocated space, or pages that never reached the disk.
            _ if rest.iter().all(|byte| *byte == 0) => return Ok(()),
            Parsed::Bad(reason) => return Err((offset, reason)),
            Parsed::CutShort => {
                if has_intact_record(bytes, offset + 1) {
                    return Err((offset, "a record reaches beyond the end of the file, but intact records follow it"));
                }
                if let Some(header) = rest.first_chunk::<HEADER_BYTES>()
                    && crc_fits(header, &rest[HEADER_BYTES..])
                {
                    return Err((offset, "a record's length is wrong: its bytes are complete"));
                }
                return Ok(());
            }
        }
    }
    Ok(())
}

fn parse(bytes: &[u8], offset: usize) -> Parsed {
    let block_left = BLOCK_BYTES - offset % BLOCK_BYTES;
    let rest = &bytes[offset..];
    if block_left < HEADER_BYTES {
        return Parsed::Padding(block_left.min(rest.len()));
    }
    let Some(header) = rest.first_chunk::<HEADER_BYTES>() else { return Parsed::CutShort };
    let len = HEADER_BYTES + usize::from(u16::from_le_bytes([header[4], header[5]]));
    if len > block_left && rest.len() >= block_left {
        return Parsed::Bad("a record's length reaches beyond its block");
    }
    let Some(payload) = rest.get(HEADER_BYTES..len) else { return Parsed::CutShort };
    if !crc_fits(header, payload) {
        return Parsed::Bad("a record's checksum does not fit its bytes");
    }
    if !is_written_by_us(header[6]) {
        return Parsed::Bad("a record has an unknown type");
    }
    Parsed::Record(len)
}

/// Whether RocksDB writes records of this type with our options: whole records, their first, middle and last fragments,
/// settings of compression and timestamps, and predecessor information. Records of recycled files have other types.
fn is_written_by_us(kind: u8) -> bool {
    matches!(kind, 1..=4 | 9 | 10 | 130)
}

fn crc_fits(header: &[u8; HEADER_BYTES], payload: &[u8]) -> bool {
    let stored = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header[6..]), payload);
    stored == crc.rotate_right(15).wrapping_add(CRC_MASK_DELTA)
}

/// Whether an intact record begins at or after `from`. After a truncated record at most one block is left, so the
/// search is short. A match by chance needs 32 equal bits of checksum.
fn has_intact_record(bytes: &[u8], from: usize) -> bool {
    (from..bytes.len()).any(|offset| {
        bytes.get(offset + 6).is_some_and(|kind| is_written_by_us(*kind))
            && matches!(parse(bytes, offset), Parsed::Record(_))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Payloads in RocksDB's file format, split at block ends. Also returns their offsets.
    fn file(payloads: &[Vec<u8>]) -> (Vec<u8>, Vec<usize>) {
        let (mut bytes, mut starts) = (Vec::new(), Vec::new());
        for payload in payloads {
            let mut left = payload.as_slice();
            let mut begun = false;
            loop {
                let room = BLOCK_BYTES - bytes.len() % BLOCK_BYTES;
                if room < HEADER_BYTES {
                    bytes.resize(bytes.len() + room, 0);
                    continue;
                }
                let take = left.len().min(room - HEADER_BYTES);
                let ends = take == left.len();
                let kind: u8 = match (begun, ends) {
                    (false, true) => 1,
                    (false, false) => 2,
                    (true, false) => 3,
                    (true, true) => 4,
                };
                starts.push(bytes.len());
                let crc = crc32c::crc32c_append(crc32c::crc32c(&[kind]), &left[..take]);
                bytes.extend(crc.rotate_right(15).wrapping_add(CRC_MASK_DELTA).to_le_bytes());
                bytes.extend(u16::try_from(take).unwrap().to_le_bytes());
                bytes.push(kind);
                bytes.extend(&left[..take]);
                left = &left[take..];
                begun = true;
                if ends {
                    break;
                }
            }
        }
        (bytes, starts)
    }

    fn sample() -> (Vec<u8>, Vec<usize>) {
        file(&[vec![1; 100], vec![2; 70_000], vec![3; 40], vec![4; 90]])
    }

    #[test]
    fn an_intact_file_is_accepted_with_or_without_preallocated_space() {
        let (mut bytes, _) = sample();
        assert_eq!(check(&bytes), Ok(()));
        bytes.resize(bytes.len() + 100_000, 0);
        assert_eq!(check(&bytes), Ok(()));
        assert_eq!(check(&[]), Ok(()));
    }

    #[test]
    fn a_file_truncated_anywhere_is_a_torn_write() {
        let (bytes, _) = sample();
        for cut in (0..bytes.len()).rev().step_by(97).chain(bytes.len() - 200..bytes.len()) {
            assert_eq!(check(&bytes[..cut]), Ok(()), "truncated at {cut}");
        }
    }

    #[test]
    fn every_flipped_bit_in_the_records_is_damage() {
        let (bytes, starts) = sample();
        let headers = starts.iter().flat_map(|start| *start..*start + HEADER_BYTES + 3);
        for position in headers {
            for bit in 0..8 {
                let mut damaged = bytes.clone();
                damaged[position] ^= 1 << bit;
                assert!(check(&damaged).is_err(), "bit {bit} of byte {position} was overlooked");
            }
        }
    }

    #[test]
    fn zeros_before_intact_records_are_damage() {
        let (mut bytes, starts) = sample();
        bytes[starts[0]..starts[1]].fill(0);
        assert_eq!(check(&bytes), Err((0, "a record's checksum does not fit its bytes")));
    }

    #[test]
    fn the_message_names_what_groups_have_lost() {
        let entry = |group, index| [&ENTRY_MARK[..], &codec::entry_key(group, index), b"its value"].concat();
        let (bytes, starts) = file(&[entry(1, 4), entry(2, 9), entry(1, 5), entry(3, 1), entry(1, 6)]);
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
