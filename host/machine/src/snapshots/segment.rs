//! Segments: consecutive committed entries of a machine's log in one file, with the modules that they add. They lead
//! from a backup to later states. Numbers are big-endian; a *part* is a length in 4 bytes, and that many bytes.
//!
//! | bytes | what |
//! |---|---|
//! | 8 | `TGLOGSEG` |
//! | 4 | the version of the format |
//! | a part | the origin, which names the log |
//! | 8 | index of the first entry |
//! | a part | SHA-256 of the previous entry's command; empty if the log no longer had it |
//! | 4 | number of entries |
//! | a part for each | the entry's command; empty if it has none for the machine |
//! | 4 | number of modules |
//! | a part for each | the module |
//! | 4 | from format 2 on: number of further modules, which are files of their own in `backups.folder` |
//! | a part for each | the module's SHA-256 |
//! | a record for each entry | only in format 3: its [outcome](crate::outcomes::record), or that the host had none |
//! | 32 | SHA-256 of everything before |
//!
//! A segment has the lowest format that can hold it. Hosts write format 3 from feature level 14 on.

use std::{
    io::{self, Read},
    ops::RangeInclusive,
};

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message as _;
use telegraft_ports::{Digest, MachineFault};
use telegraft_proto::internal::{Command, ModuleChunk, command::Body};
use telegraft_raft::{Entry, EntryKind, Index, Storage, StorageError};

use crate::{
    outcomes::{files::OutcomeFolder, record::OutcomeRecord},
    read::reader::MachineReader,
    state::limits::MODULE_BYTES_MAX,
};

const MAGIC: &[u8; 8] = b"TGLOGSEG";
/// The versions of this format.
const FORMAT: u32 = 1;
const SHARED_FORMAT: u32 = 2;
const RECORDED_FORMAT: u32 = 3;
/// Size at which a segment gets no further entry, in bytes. It is held in memory.
const FULL_BYTES: u64 = 8 << 20;
/// Maximum size of a file, in bytes: the last entry may bring the largest module, and no write is as large.
const BYTES_MAX: u64 = 2 * FULL_BYTES + MODULE_BYTES_MAX;
/// Maximum number of entries. Empty ones take more memory than bytes of the file.
const ENTRIES_MAX: u32 = 100_000;

/// Consecutive entries of a log, at least one.
#[derive(Debug, PartialEq, Eq)]
pub struct Segment {
    first: Index,
    previous: Option<Digest>,
    commands: Vec<Bytes>,
    /// One for each command; `None` where the archiving host had no record.
    records: Vec<Option<OutcomeRecord>>,
    modules: Vec<Bytes>,
    /// The modules that it only names.
    shared: Vec<Digest>,
}

/// Why a file is not a segment that can be used.
#[derive(Debug, thiserror::Error)]
pub enum BadSegment {
    /// It cannot be read.
    #[error("it cannot be read")]
    Unreadable(#[from] io::Error),
    /// It is something else, or was changed.
    #[error("it is damaged or incomplete")]
    Damaged,
    /// It was made by a later version.
    #[error("it has format {0}, and this version reads formats up to {RECORDED_FORMAT}: use the version that made it")]
    Later(u32),
    /// It has entries of another log.
    #[error("it belongs to another machine")]
    Foreign,
}

impl MachineReader {
    /// The folder in which this host records the outcomes of the machine's entries, for their segments.
    #[must_use]
    pub fn outcomes(&self) -> OutcomeFolder {
        OutcomeFolder::new(self.connections().keeper().dir())
    }
}

impl Segment {
    /// The first of the `wanted` entries of a log, which must be committed: as many as fit. `module` returns the bytes
    /// of a module that an entry adds from the cluster's directory, or `None` if they are not needed. With `outcomes`,
    /// the entries get their records from there.
    ///
    /// # Errors
    ///
    /// If the log does not have the entries, or `module` fails.
    pub fn of_log(
        log: &dyn Storage,
        wanted: RangeInclusive<Index>,
        outcomes: Option<&OutcomeFolder>,
        module: impl Fn(&Digest) -> Result<Option<Vec<u8>>, MachineFault>,
    ) -> Result<Self, MachineFault> {
        let (first, last) = wanted.into_inner();
        let entries = log
            .entries(first, (last + 1).min(first + u64::from(ENTRIES_MAX)), FULL_BYTES)
            .and_then(|entries| if entries.is_empty() { Err(StorageError::Unavailable) } else { Ok(entries) })
            .map_err(|e| MachineFault::new(format!("the log cannot be read from entry {first} on")).caused_by(e))?;
        let previous = if first > log.first_index() {
            log.entries(first - 1, first, FULL_BYTES).ok().and_then(|mut entries| entries.pop())
        } else {
            None
        };
        let previous = previous.map(|entry| Digest::of(&command_of(entry)));
        let mut segment = Self {
            first,
            previous,
            commands: Vec::new(),
            records: Vec::new(),
            modules: Vec::new(),
            shared: Vec::new(),
        };
        let last = first + entries.len() as u64 - 1;
        let mut records = outcomes.map(|folder| folder.read(first..=last)).unwrap_or_default().into_iter();
        let mut bytes = 0;
        for entry in entries {
            let command = command_of(entry);
            if let Some(Body::ModuleChunk(ModuleChunk { digest, stored: true, .. })) = decode_command(&command).body
                && let Ok(digest) = Digest::try_from(&*digest)
                && let Some(module) = module(&digest)?
            {
                bytes += module.len();
                segment.modules.push(module.into());
            }
            let record = records.next().flatten();
            bytes += command.len() + record.as_ref().map_or(0, OutcomeRecord::rejection_bytes);
            segment.commands.push(command);
            segment.records.push(record);
            if bytes as u64 >= FULL_BYTES {
                break;
            }
        }
        Ok(segment)
    }

    /// Reads and checks the file of a segment of the log `origin`.
    ///
    /// # Errors
    ///
    /// The first problem that was found.
    pub fn read(file: impl Read, origin: &str) -> Result<Self, BadSegment> {
        let mut bytes = Vec::new();
        file.take(BYTES_MAX).read_to_end(&mut bytes)?;
        let bytes = Bytes::from(bytes);
        let (content, digest) = bytes.split_last_chunk::<32>().ok_or(BadSegment::Damaged)?;
        let after_magic = content.strip_prefix(MAGIC).ok_or(BadSegment::Damaged)?;
        if Digest::of(content).0 != *digest {
            return Err(BadSegment::Damaged);
        }
        let mut rest = bytes.slice_ref(after_magic);
        let format = match rest.try_get_u32() {
            Ok(format @ FORMAT..=RECORDED_FORMAT) => format,
            Ok(later) => return Err(BadSegment::Later(later)),
            Err(_) => return Err(BadSegment::Damaged),
        };
        if take_part(&mut rest).ok_or(BadSegment::Damaged)? != origin.as_bytes() {
            return Err(BadSegment::Foreign);
        }
        Self::parse(rest, format).ok_or(BadSegment::Damaged)
    }

    /// Parses the part of a file after the origin; `None` if it is malformed.
    fn parse(mut rest: Bytes, format: u32) -> Option<Self> {
        let first = rest.try_get_i64().ok().filter(|first| *first > 0)?.unsigned_abs();
        let previous = take_part(&mut rest)?;
        let previous = if previous.is_empty() { None } else { Some(Digest::try_from(&*previous).ok()?) };
        let commands = take_parts(&mut rest)?;
        let modules = take_parts(&mut rest)?;
        let shared = if format >= SHARED_FORMAT { take_parts(&mut rest)? } else { Vec::new() };
        let shared = shared.iter().map(|digest| Digest::try_from(&**digest).ok()).collect::<Option<_>>()?;
        let mut records = vec![None; commands.len()];
        if format == RECORDED_FORMAT {
            for record in &mut records {
                *record = OutcomeRecord::decode(&mut rest).ok()?;
            }
        }
        let is_complete = !commands.is_empty() && rest.is_empty();
        is_complete.then_some(Self { first, previous, commands, records, modules, shared })
    }

    /// The segment's file. `origin` names the log.
    #[must_use]
    pub fn encode(&self, origin: &str) -> Vec<u8> {
        let format = self.format();
        let mut file = MAGIC.to_vec();
        file.put_u32(format);
        put_part(&mut file, origin.as_bytes());
        file.put_u64(self.first);
        put_part(&mut file, self.previous.as_ref().map_or(&[], |digest| &digest.0));
        for parts in [&self.commands, &self.modules] {
            file.put_u32(parts.len() as u32);
            parts.iter().for_each(|part| put_part(&mut file, part));
        }
        if format >= SHARED_FORMAT {
            file.put_u32(self.shared.len() as u32);
            self.shared.iter().for_each(|digest| put_part(&mut file, &digest.0));
        }
        if format == RECORDED_FORMAT {
            self.records.iter().for_each(|record| OutcomeRecord::encode(record.as_ref(), &mut file));
        }
        file.extend(Digest::of(&file).0);
        file
    }

    /// The lowest format that can hold it, so that as many releases as possible can read it.
    fn format(&self) -> u32 {
        if self.records.iter().any(Option::is_some) {
            RECORDED_FORMAT
        } else if self.shared.is_empty() {
            FORMAT
        } else {
            SHARED_FORMAT
        }
    }

    /// Adds the entries and modules of the `next` segment. Returns that one instead if it does not continue this one, or
    /// if the two together would be too large.
    pub fn append(&mut self, mut next: Self) -> Option<Self> {
        let last = *self.indexes().end();
        let continues =
            next.first == last + 1 && next.previous.is_none_or(|digest| Some(digest) == self.digest_at(last));
        let fits = self.content_bytes() + next.content_bytes() <= FULL_BYTES
            && self.commands.len() + next.commands.len() <= ENTRIES_MAX as usize;
        if !continues || !fits {
            return Some(next);
        }
        self.commands.append(&mut next.commands);
        self.records.append(&mut next.records);
        self.modules.append(&mut next.modules);
        self.shared.append(&mut next.shared);
        None
    }

    /// The size of its commands, modules and recorded rejections.
    fn content_bytes(&self) -> u64 {
        let parts = self.commands.iter().chain(&self.modules).map(Bytes::len);
        let rejections = self.records.iter().flatten().map(OutcomeRecord::rejection_bytes);
        parts.chain(rejections).sum::<usize>() as u64
    }

    /// Takes out the modules for which `is_shared` is true, and only names them from now on.
    pub fn share_modules(&mut self, is_shared: impl Fn(&Digest) -> bool) -> Vec<(Digest, Bytes)> {
        let all = self.modules.drain(..).map(|module| (Digest::of(&module), module));
        let (shared, own): (Vec<_>, Vec<_>) = all.partition(|(digest, _)| is_shared(digest));
        self.modules.extend(own.into_iter().map(|(_, module)| module));
        self.shared.extend(shared.iter().map(|(digest, _)| *digest));
        shared
    }

    /// Takes out the names of the modules that it lacks. They must be [added](Self::add_module) before it is applied.
    pub fn take_shared(&mut self) -> Vec<Digest> {
        std::mem::take(&mut self.shared)
    }

    /// Adds a module.
    pub fn add_module(&mut self, module: Bytes) {
        self.modules.push(module);
    }

    /// The indexes of the entries.
    #[must_use]
    pub fn indexes(&self) -> RangeInclusive<Index> {
        self.first..=self.first + self.commands.len() as u64 - 1
    }

    /// The newest time of an entry, in microseconds since the Unix epoch; 0 if none has a time.
    #[must_use]
    pub fn time_us(&self) -> u64 {
        self.commands().map(|(_, command)| command.time_us).max().unwrap_or(0)
    }

    /// The first entry with a later time than this one.
    #[must_use]
    pub fn first_after(&self, time_us: u64) -> Option<Index> {
        self.commands().find(|(_, command)| command.time_us > time_us).map(|(index, _)| index)
    }

    /// Whether it shows that the machine has sent a call to another one, or got one.
    #[must_use]
    pub fn exchanges_calls(&self) -> bool {
        self.commands().any(|(_, command)| matches!(command.body, Some(Body::SetRoute(_) | Body::Delivery(_))))
    }

    /// The digest of the command of an entry, or of the one before the first. Commands have a time and random bytes, so
    /// it tells apart two logs that continue from the same state.
    #[must_use]
    pub fn digest_at(&self, index: Index) -> Option<Digest> {
        match index.checked_sub(self.first) {
            Some(at) => self.commands.get(at as usize).map(|command| Digest::of(command)),
            None if index + 1 == self.first => self.previous,
            None => None,
        }
    }

    /// Whether it has this entry, and the entry may change the effect digest.
    #[must_use]
    pub fn has_effects_at(&self, index: Index) -> bool {
        !matches!(self.body_at(index), None | Some(Body::Checkpoint(_) | Body::DigestReport(_)))
    }

    /// The checkpoint whose digest this entry reports; `None` if it is no report.
    #[must_use]
    pub fn checkpoint_reported_at(&self, index: Index) -> Option<Index> {
        match self.body_at(index)? {
            Body::DigestReport(report) => Some(report.index),
            _ => None,
        }
    }

    /// What the archiving host has found for an entry; `None` if it had no record of it.
    #[must_use]
    pub fn record_at(&self, index: Index) -> Option<&OutcomeRecord> {
        self.records.get(index.checked_sub(self.first)? as usize)?.as_ref()
    }

    fn body_at(&self, index: Index) -> Option<Body> {
        decode_command(self.commands.get(index.checked_sub(self.first)? as usize)?).body
    }

    /// The entries, for a machine, to which terms mean nothing.
    pub fn entries(&self) -> impl Iterator<Item = Entry> {
        let entry = |(index, data)| Entry { term: 1, index, kind: EntryKind::Normal, data };
        self.indexes().zip(self.commands.iter().cloned()).map(entry)
    }

    /// The modules that the entries add.
    #[must_use]
    pub fn modules(&self) -> &[Bytes] {
        &self.modules
    }

    fn commands(&self) -> impl Iterator<Item = (Index, Command)> {
        self.indexes().zip(self.commands.iter().map(decode_command))
    }
}

fn command_of(entry: Entry) -> Bytes {
    if entry.kind == EntryKind::Normal { entry.data } else { Bytes::new() }
}

/// The command in an entry. A malformed one has no effect and no time.
fn decode_command(command: &Bytes) -> Command {
    Command::decode(command.clone()).unwrap_or_default()
}

fn put_part(file: &mut Vec<u8>, part: &[u8]) {
    file.put_u32(part.len() as u32);
    file.put_slice(part);
}

/// Takes a length and that many bytes from the front of `rest`; `None` if it has too few.
fn take_part(rest: &mut Bytes) -> Option<Bytes> {
    let length = rest.try_get_u32().ok()? as usize;
    (length <= rest.len()).then(|| rest.split_to(length))
}

fn take_parts(rest: &mut Bytes) -> Option<Vec<Bytes>> {
    let count = rest.try_get_u32().ok().filter(|count| *count <= ENTRIES_MAX)?;
    (0..count).map(|_| take_part(rest)).collect()
}

#[cfg(test)]
mod tests {
    use telegraft_proto::internal::Caller;
    use telegraft_raft::MemStorage;

    use super::*;

    fn segment() -> Segment {
        let command = |time_us| Command { time_us, ..Command::default() }.encode_to_vec().into();
        Segment {
            first: 7,
            previous: Some(Digest::of(b"six")),
            commands: [10, 0, 30, 20].map(command).into(),
            records: vec![
                None,
                Some(OutcomeRecord::new(&[8; 32], Bytes::new())),
                Some(OutcomeRecord::new(&[9; 32], Bytes::from_static(b"cause"))),
                None,
            ],
            modules: vec![Bytes::from_static(b"wasm")],
            shared: vec![Digest::of(b"another")],
        }
    }

    #[test]
    fn every_byte_of_a_segment_is_checked() {
        let file = segment().encode("a.2");
        assert_eq!(Segment::read(&*file, "a.2").unwrap(), segment());
        assert!(matches!(Segment::read(&*file, "a.3"), Err(BadSegment::Foreign)));
        let sealed = |content: &[u8]| [content, &Digest::of(content).0].concat();
        for at in 0..file.len() {
            let mut flipped = file.clone();
            flipped[at] ^= 1;
            for damaged in [flipped, file[..at].to_vec(), sealed(&file[..at.min(file.len() - 33)])] {
                assert!(matches!(Segment::read(&*damaged, "a.2"), Err(BadSegment::Damaged)), "{at}");
            }
        }
        assert!(matches!(Segment::read(&*sealed(b"TGLOGSEG\0\0\0\x04"), "a.2"), Err(BadSegment::Later(4))));
    }

    #[test]
    fn a_segment_takes_only_the_one_that_continues_it() {
        let mut joined = segment();
        let previous = joined.digest_at(10);
        assert!(joined.append(Segment { first: 12, previous, ..segment() }).is_some(), "a gap");
        assert!(joined.append(Segment { first: 11, ..segment() }).is_some(), "another log");
        let large = vec![vec![0; FULL_BYTES as usize].into()];
        assert!(joined.append(Segment { first: 11, previous, commands: large, ..segment() }).is_some());
        assert_eq!(joined, segment());
        assert!(joined.append(Segment { first: 11, previous, ..segment() }).is_none());
        let joined = Segment::read(&*joined.encode("a.2"), "a.2").unwrap();
        assert_eq!(joined.indexes(), 7..=14);
        assert_eq!(
            joined.indexes().filter(|index| joined.record_at(*index).is_some()).collect::<Vec<_>>(),
            [8, 9, 12, 13]
        );
    }

    #[test]
    fn an_entry_keeps_its_caller() {
        let caller = Some(Caller { principal: "ada".to_owned(), ..Caller::default() });
        let data = Command { caller, ..Command::default() }.encode_to_vec().into();
        let entries = [Entry { term: 1, index: 1, kind: EntryKind::Normal, data }];
        let mut log = MemStorage::new();
        log.append(&entries).unwrap();
        let file = Segment::of_log(&log, 1..=1, None, |_| Ok(None)).unwrap().encode("a.2");
        assert_eq!(Segment::read(&*file, "a.2").unwrap().entries().collect::<Vec<_>>(), entries);
    }

    #[test]
    fn a_time_ends_before_the_first_later_entry_even_if_a_clock_went_back() {
        let found = [9, 10, 25, 30].map(|time_us| segment().first_after(time_us));
        assert_eq!((found, segment().time_us()), ([Some(7), Some(9), Some(9), None], 30));
    }
}
