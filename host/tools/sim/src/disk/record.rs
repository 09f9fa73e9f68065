//! The format of the simulated disk's journal: one record for each write of the log.
//!
//! ```text
//! record  magic u32 | length u32 | head crc u32 | body crc u32 | body        all integers little-endian
//! body    flags u8 | hard state 3 x u64? | base? | snapshot? | configuration? | count u32 | entries | a5
//! ```
//!
//! `head crc` covers magic and length.

use bytes::{Buf, BufMut, Bytes};
use telegraft_ports::{IndexedConfState, LogWrite};
use telegraft_raft::{ConfState, Entry, EntryKind, HardState, Index, SnapshotMeta, Term};

const MAGIC: u32 = 0x5447_4a31;
const HEAD_BYTES: usize = 16;
const LAST_BYTE: u8 = 0xa5;

/// The content of one record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// Where a compacted log begins: the index before the first entry, and its term.
    pub base: Option<(Index, Term)>,
    /// The write to the log.
    pub write: LogWrite,
}

/// Appends a record to a file.
pub fn append(file: &mut Vec<u8>, record: &Record) {
    let start = file.len();
    file.extend_from_slice(&[0; HEAD_BYTES]);
    put_body(file, record);
    let body_crc = crc32c::crc32c(&file[start + HEAD_BYTES..]);
    let length = (file.len() - start - HEAD_BYTES) as u32;
    let mut head = Vec::with_capacity(HEAD_BYTES);
    head.put_u32_le(MAGIC);
    head.put_u32_le(length);
    head.put_u32_le(crc32c::crc32c(&head));
    head.put_u32_le(body_crc);
    file[start..start + HEAD_BYTES].copy_from_slice(&head);
}

/// Reads records from the beginning, up to the first that is not intact. Returns the number of their bytes.
pub fn read(file: &[u8], mut take: impl FnMut(Record)) -> usize {
    let mut at = 0;
    while let Some((record, length)) = read_one(&file[at..]) {
        take(record);
        at += length;
    }
    at
}

/// Reads the record at the beginning of `rest`. Returns it with its length in bytes; `None` if it is not intact.
fn read_one(rest: &[u8]) -> Option<(Record, usize)> {
    let mut head = rest.get(..HEAD_BYTES)?;
    let magic = head.get_u32_le();
    let length = head.get_u32_le();
    let head_crc = head.get_u32_le();
    let body_crc = head.get_u32_le();
    if magic != MAGIC || crc32c::crc32c(&rest[..8]) != head_crc {
        return None;
    }
    let end = HEAD_BYTES + length as usize;
    let body = rest.get(HEAD_BYTES..end).filter(|body| crc32c::crc32c(body) == body_crc)?;
    Some((get_body(body)?, end))
}

/// Reads a torn record as a reader that ignores checksums does: the entries whose heads are there, with truncated data
/// or zeros. Only the defect that does this uses it.
pub fn read_leniently(rest: &[u8]) -> Option<Record> {
    let mut padded = rest.to_vec();
    let length = rest.get(4..8).map(|mut length| length.get_u32_le() as usize)?;
    padded.resize(padded.len().max(HEAD_BYTES + length), 0);
    let body = padded.get_mut(HEAD_BYTES..HEAD_BYTES + length)?;
    *body.last_mut()? = LAST_BYTE;
    get_body(body)
}

const HAS_HARD_STATE: u8 = 1;
const HAS_BASE: u8 = 2;
const HAS_SNAPSHOT: u8 = 4;
const HAS_CONF: u8 = 8;

/// Appends a record's body to `out`, without the record's head. Its first byte says which of the optional parts follow.
fn put_body(out: &mut Vec<u8>, record: &Record) {
    // The disk has only one group's log.
    let LogWrite { group: _, hard_state, entries, snapshot, conf_state, must_sync: _ } = &record.write;
    let flag = |present: bool, flag: u8| if present { flag } else { 0 };
    out.put_u8(
        flag(hard_state.is_some(), HAS_HARD_STATE)
            | flag(record.base.is_some(), HAS_BASE)
            | flag(snapshot.is_some(), HAS_SNAPSHOT)
            | flag(conf_state.is_some(), HAS_CONF),
    );
    if let Some(HardState { term, vote, commit }) = hard_state {
        [*term, *vote, *commit].into_iter().for_each(|n| out.put_u64_le(n));
    }
    if let Some((index, term)) = record.base {
        [index, term].into_iter().for_each(|n| out.put_u64_le(n));
    }
    if let Some(meta) = snapshot {
        [meta.index, meta.term].into_iter().for_each(|n| out.put_u64_le(n));
        put_conf(out, &meta.conf_state);
    }
    if let Some(conf) = conf_state {
        out.put_u64_le(conf.index);
        put_conf(out, &conf.conf_state);
    }
    out.put_u32_le(entries.len() as u32);
    for entry in entries {
        [entry.term, entry.index].into_iter().for_each(|n| out.put_u64_le(n));
        out.put_u8(match entry.kind {
            EntryKind::Normal => 0,
            EntryKind::ConfChange => 1,
            EntryKind::ConfChangeV2 => 2,
        });
        out.put_u32_le(entry.data.len() as u32);
        out.extend_from_slice(&entry.data);
    }
    out.put_u8(LAST_BYTE);
}

fn put_conf(out: &mut Vec<u8>, conf: &ConfState) {
    for ids in [&conf.voters, &conf.learners, &conf.voters_outgoing, &conf.learners_next] {
        out.put_u32_le(ids.len() as u32);
        ids.iter().for_each(|id| out.put_u64_le(*id));
    }
    out.put_u8(u8::from(conf.auto_leave));
}

/// Decodes what [`put_body`] wrote. Returns `None` if `body` is malformed, is cut short, or has bytes left over.
fn get_body(mut body: &[u8]) -> Option<Record> {
    let body = &mut body;
    let flags = body.try_get_u8().ok()?;
    let has = |flag| flags & flag != 0;
    let mut record = Record::default();
    if has(HAS_HARD_STATE) {
        record.write.hard_state =
            Some(HardState { term: get_u64(body)?, vote: get_u64(body)?, commit: get_u64(body)? });
    }
    if has(HAS_BASE) {
        record.base = Some((get_u64(body)?, get_u64(body)?));
    }
    if has(HAS_SNAPSHOT) {
        let index = get_u64(body)?;
        let term = get_u64(body)?;
        record.write.snapshot = Some(SnapshotMeta { index, term, conf_state: get_conf(body)? });
    }
    if has(HAS_CONF) {
        record.write.conf_state = Some(IndexedConfState { index: get_u64(body)?, conf_state: get_conf(body)? });
    }
    for _ in 0..body.try_get_u32_le().ok()? {
        let term = get_u64(body)?;
        let index = get_u64(body)?;
        let kind = match body.try_get_u8().ok()? {
            0 => EntryKind::Normal,
            1 => EntryKind::ConfChange,
            2 => EntryKind::ConfChangeV2,
            _ => return None,
        };
        let length = body.try_get_u32_le().ok()? as usize;
        let data = Bytes::copy_from_slice(body.get(..length)?);
        body.advance(length);
        record.write.entries.push(Entry { term, index, kind, data });
    }
    (*body == [LAST_BYTE]).then_some(record)
}

/// Decodes a configuration, and advances `body` past it. Returns `None` if `body` ends too early.
fn get_conf(body: &mut &[u8]) -> Option<ConfState> {
    let mut lists: [Vec<u64>; 4] = Default::default();
    for ids in &mut lists {
        for _ in 0..body.try_get_u32_le().ok()? {
            ids.push(get_u64(body)?);
        }
    }
    let auto_leave = body.try_get_u8().ok()? != 0;
    let [voters, learners, voters_outgoing, learners_next] = lists;
    Some(ConfState { voters, learners, voters_outgoing, learners_next, auto_leave })
}

fn get_u64(body: &mut &[u8]) -> Option<u64> {
    body.try_get_u64_le().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(index: Index) -> Record {
        let conf_state = ConfState { voters: vec![1, 2], auto_leave: true, ..ConfState::default() };
        Record {
            base: index.is_multiple_of(2).then_some((index, 7)),
            write: LogWrite {
                group: 0,
                hard_state: Some(HardState { term: 3, vote: 2, commit: index }),
                entries: vec![Entry {
                    term: 3,
                    index,
                    kind: EntryKind::ConfChangeV2,
                    data: Bytes::from_static(b"dat\0"),
                }],
                snapshot: Some(SnapshotMeta { index, term: 2, conf_state: conf_state.clone() }),
                conf_state: Some(IndexedConfState { index, conf_state }),
                must_sync: false,
            },
        }
    }

    fn file() -> (Vec<u8>, usize) {
        let mut file = Vec::new();
        append(&mut file, &record(1));
        let second = file.len();
        append(&mut file, &record(2));
        (file, second)
    }

    #[test]
    fn what_was_appended_is_read() {
        let mut records = Vec::new();
        let (file, _) = file();
        assert_eq!(read(&file, |record| records.push(record)), file.len());
        assert_eq!(records, [record(1), record(2)]);
    }

    #[test]
    fn the_records_end_before_one_that_lacks_bytes() {
        let (file, second) = file();
        for cut in second..file.len() {
            let mut torn = file[..cut].to_vec();
            assert_eq!(read(&torn, drop), second, "truncated at {cut}");
            torn.resize(file.len(), 0);
            assert_eq!(read(&torn, drop), second, "zeros from {cut}");
        }
    }

    #[test]
    fn the_records_end_before_a_flipped_bit() {
        let (file, second) = file();
        for bit in 0..file.len() * 8 {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read(&damaged, drop), if bit / 8 < second { 0 } else { second }, "bit {bit}");
        }
    }
}
