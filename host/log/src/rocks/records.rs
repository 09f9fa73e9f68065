//! Reads the records of RocksDB's write-ahead files and of its manifest, and finds where the intact ones end.
//!
//! Layout of both (RocksDB wiki, "Write Ahead Log File Format"): blocks of 32 KiB; in each, records of
//!
//! ```text
//! crc u32 | length u16 | type u8 | payload                  little-endian; crc is CRC-32C of type and payload, masked
//! ```
//!
//! and fewer than 7 bytes left in a block are padding. A write is one whole record, or its fragments in several blocks.

const BLOCK_BYTES: usize = 32 * 1024;
pub(super) const HEADER_BYTES: usize = 7;
/// Added to the rotated checksum (RocksDB stores checksums masked, since data may itself contain them).
const CRC_MASK_DELTA: u32 = 0xa282_ead8;
/// The most that a disk writes completely or not at all.
const SECTOR_BYTES: usize = 512;
/// Minimum number of zeros at the end of a file that count as bytes which never reached the disk. Fewer may be part of
/// the checksum with which most writes end, which has this size.
const ZEROS_AT_END_MIN: usize = 4;

/// The types of the records of a write.
const WHOLE: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;

/// The intact beginning of a file.
pub(super) struct IntactPrefix<'a> {
    /// The payload of the first record of each complete write.
    pub(super) writes: Vec<&'a [u8]>,
    /// Where the last complete write ends.
    pub(super) end: usize,
    /// What is wrong with the rest; `None` if there is none.
    pub(super) flaw: Option<Flaw>,
}

/// The first record that is not intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Flaw {
    pub(super) offset: usize,
    pub(super) reason: &'static str,
    pub(super) appearance: FlawAppearance,
}

/// What the bytes of a flawed record suggest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlawAppearance {
    /// Some bytes never reached the disk: the file ends before them, or they are zeros.
    Incomplete,
    /// Some bytes are wrong. A power loss leaves that only on a file system that shows old data in new blocks.
    Wrong,
    /// All bytes have reached the disk, and the record was changed later.
    Changed,
}

/// The result of parsing a record.
enum ParseResult<'a> {
    /// An intact record: its type and its payload.
    Record(u8, &'a [u8]),
    /// The rest of the block is padding of this many bytes.
    Padding(usize),
    /// The record reaches beyond the end of the file.
    CutShort,
    /// The record is invalid, for this reason.
    Bad(&'static str),
}

/// Reads a file up to its first flaw.
pub(super) fn read(bytes: &[u8]) -> IntactPrefix<'_> {
    let mut writes = Vec::new();
    let mut first_payload = None;
    let mut end = 0;
    let mut offset = 0;
    while end < bytes.len() {
        let (reason, appearance) = match parse_record(bytes, offset) {
            ParseResult::Padding(len) => {
                offset += len;
                continue;
            }
            ParseResult::Record(kind, payload) => {
                offset += HEADER_BYTES + payload.len();
                if matches!(kind, WHOLE | FIRST) {
                    first_payload = Some(payload);
                }
                // Any other type ends a write, or is a record of RocksDB's own between two writes.
                if !matches!(kind, FIRST | MIDDLE) {
                    writes.extend(first_payload.take());
                    end = offset;
                }
                continue;
            }
            ParseResult::CutShort if is_complete(&bytes[offset..]) => {
                ("a record's length is wrong: its bytes are complete", FlawAppearance::Changed)
            }
            ParseResult::CutShort => ("a record reaches beyond the end of the file", FlawAppearance::Incomplete),
            ParseResult::Bad(reason) if has_hole(bytes, offset) => (reason, FlawAppearance::Incomplete),
            ParseResult::Bad(reason) => (reason, FlawAppearance::Wrong),
        };
        return IntactPrefix { writes, end, flaw: Some(Flaw { offset, reason, appearance }) };
    }
    IntactPrefix { writes, end, flaw: None }
}

/// The payloads of the intact records that begin a write, at any offset from `from` on. A match by chance needs 32
/// equal bits of checksum.
pub(super) fn find_write_starts(bytes: &[u8], from: usize) -> impl Iterator<Item = &[u8]> {
    let candidates = (from..bytes.len()).filter(|offset| matches!(bytes.get(offset + 6), Some(&(WHOLE | FIRST))));
    candidates.filter_map(|offset| match parse_record(bytes, offset) {
        ParseResult::Record(_, payload) => Some(payload),
        _ => None,
    })
}

/// Parses the record or the padding that begins at `offset`.
fn parse_record(bytes: &[u8], offset: usize) -> ParseResult<'_> {
    let block_left = BLOCK_BYTES - offset % BLOCK_BYTES;
    let rest = &bytes[offset..];
    if block_left < HEADER_BYTES && rest.len() >= block_left {
        return ParseResult::Padding(block_left);
    }
    let Some(header) = rest.first_chunk::<HEADER_BYTES>() else { return ParseResult::CutShort };
    let len = record_length(header);
    if len > block_left && rest.len() >= block_left {
        return ParseResult::Bad("a record's length reaches beyond its block");
    }
    let Some(payload) = rest.get(HEADER_BYTES..len) else { return ParseResult::CutShort };
    if !crc_matches(header, payload) {
        return ParseResult::Bad("a record's checksum does not fit its bytes");
    }
    // Besides writes, our options give settings of compression and timestamps, and predecessor information. Records of
    // recycled files have other types.
    if !matches!(header[6], WHOLE..=LAST | 9 | 10 | 130) {
        return ParseResult::Bad("a record has an unknown type");
    }
    ParseResult::Record(header[6], payload)
}

/// The length of a record, with its header.
fn record_length(header: &[u8; HEADER_BYTES]) -> usize {
    HEADER_BYTES + usize::from(u16::from_le_bytes([header[4], header[5]]))
}

fn crc_matches(header: &[u8; HEADER_BYTES], payload: &[u8]) -> bool {
    let stored = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header[6..]), payload);
    stored == crc.rotate_right(15).wrapping_add(CRC_MASK_DELTA)
}

/// Whether these bytes are one intact record, apart from its length.
fn is_complete(record: &[u8]) -> bool {
    record.split_first_chunk().is_some_and(|(header, payload)| crc_matches(header, payload))
}

/// Whether a part of the record at `offset` seems never to have reached the disk. That is so if zeros reach from within
/// the record to the end of the file, or if one of the record's sectors has only zeros from `offset` on.
fn has_hole(bytes: &[u8], offset: usize) -> bool {
    let len = bytes[offset..].first_chunk().map_or(HEADER_BYTES, record_length);
    let record_end = (offset + len).min((offset + 1).next_multiple_of(BLOCK_BYTES)).min(bytes.len());
    let zeros_at_end = bytes.iter().rev().take_while(|byte| **byte == 0).count();
    let is_zero_sector = |sector: usize| {
        let from = offset.max(sector * SECTOR_BYTES);
        let to = bytes.len().min((sector + 1) * SECTOR_BYTES);
        bytes[from..to].iter().all(|byte| *byte == 0)
    };
    (zeros_at_end >= ZEROS_AT_END_MIN && bytes.len() - zeros_at_end < record_end)
        || (offset / SECTOR_BYTES..record_end.div_ceil(SECTOR_BYTES)).any(is_zero_sector)
}

/// A file with these writes, and the offsets of its records.
#[cfg(test)]
pub(super) fn encode_file(writes: &[Vec<u8>]) -> (Vec<u8>, Vec<usize>) {
    let mut bytes = Vec::new();
    let mut starts = Vec::new();
    for write in writes {
        let mut rest = write.as_slice();
        let mut has_begun = false;
        while !rest.is_empty() {
            let room = BLOCK_BYTES - bytes.len() % BLOCK_BYTES;
            if room < HEADER_BYTES {
                bytes.resize(bytes.len() + room, 0);
                continue;
            }
            let payload = rest.split_off(..rest.len().min(room - HEADER_BYTES)).unwrap();
            let kind = match (has_begun, rest.is_empty()) {
                (false, true) => WHOLE,
                (false, false) => FIRST,
                (true, false) => MIDDLE,
                (true, true) => LAST,
            };
            starts.push(bytes.len());
            let crc = crc32c::crc32c_append(crc32c::crc32c(&[kind]), payload);
            bytes.extend(crc.rotate_right(15).wrapping_add(CRC_MASK_DELTA).to_le_bytes());
            bytes.extend(u16::try_from(payload.len()).unwrap().to_le_bytes());
            bytes.push(kind);
            bytes.extend(payload);
            has_begun = true;
        }
    }
    (bytes, starts)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first write leaves padding in its block, and the second has three fragments.
    fn sample() -> (Vec<u8>, Vec<usize>) {
        encode_file(&[vec![1; BLOCK_BYTES - 10], vec![2; 70_000], vec![3; 40], vec![4; 90]])
    }

    fn look(bytes: &[u8]) -> Option<FlawAppearance> {
        read(bytes).flaw.map(|flaw| flaw.appearance)
    }

    #[test]
    fn a_truncated_file_is_intact_up_to_its_last_complete_write() {
        let (bytes, starts) = sample();
        let ends = [0, BLOCK_BYTES - 3, starts[4], starts[5], bytes.len()];
        let near_starts = starts.iter().flat_map(|start| start.saturating_sub(5)..start + 10);
        for cut in (0..bytes.len()).step_by(997).chain(near_starts).chain([bytes.len()]) {
            let intact = read(&bytes[..cut]);
            let writes = ends.iter().rposition(|end| *end <= cut).unwrap();
            assert_eq!((intact.writes.len(), intact.end), (writes, ends[writes]), "truncated at {cut}");
            assert_eq!(
                look(&bytes[..cut]),
                (cut > intact.end).then_some(FlawAppearance::Incomplete),
                "truncated at {cut}"
            );
        }
    }

    #[test]
    fn a_missing_sector_looks_incomplete_and_a_flipped_bit_does_not() {
        let (bytes, starts) = sample();
        for sector in 0..bytes.len().div_ceil(SECTOR_BYTES) {
            let mut torn = bytes.clone();
            torn.chunks_mut(SECTOR_BYTES).nth(sector).unwrap().fill(0);
            assert_eq!(look(&torn), Some(FlawAppearance::Incomplete), "sector {sector}");
        }
        for bit in starts[5] * 8..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(look(&damaged), Some(FlawAppearance::Wrong | FlawAppearance::Changed)), "bit {bit}");
        }
    }
}
