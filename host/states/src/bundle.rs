//! [`Bundle`]: several states as one file for another host, in which each chunk occurs once and is compressed. The
//! sender produces the bytes on demand, and never writes the file. The receiver keeps it as a file of chunks.
//!
//! | bytes | what |
//! |---|---|
//! | 32 | its id |
//! | 1 | the number of states |
//! | for each state | its [list](crate::list), with its label in place of a file's number, and offsets in the bundle |
//! | the rest | the chunks |

use std::{
    fs::File,
    io::{self, Read as _},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use telegraft_ports::MachineFault;
use telegraft_sqlite::Image;

use crate::{
    list::{ChunkList, ChunkLocation, ListId, damaged_file, none_if_damaged, read_fault},
    state::State,
    store::Store,
};

/// Bytes before the first list.
const HEAD_BYTES: u64 = size_of::<ListId>() as u64 + 1;

/// States, each with a number that tells the receiver what it is.
type LabeledStates = [(u64, Arc<State>)];

/// The file that has several states.
pub struct Bundle {
    /// Everything before the chunks: the id, the number of states, and their lists.
    head: Vec<u8>,
    runs: Vec<ChunkRun>,
    bytes: u64,
}

/// Chunks that follow each other both in a bundle and on the sender's disk.
struct ChunkRun {
    /// The offset in the bundle.
    start: u64,
    state: Arc<State>,
    /// The bytes in the state's file of chunks.
    stored: Range<u64>,
}

impl Bundle {
    /// The id and the size of the bundle of these states. Bundles with equal ids have equal bytes.
    #[must_use]
    pub fn describe(states: &LabeledStates) -> ([u8; 32], u64) {
        let mut id = blake3::Hasher::new();
        let mut bytes = HEAD_BYTES;
        for (at, (label, state)) in states.iter().enumerate() {
            id.update(&label.to_le_bytes()).update(&state.id);
            let earlier_lists = || states[..at].iter().map(|(_, state)| &state.list);
            let new_chunks = state
                .list
                .places
                .iter()
                .enumerate()
                .filter(|(number, place)| find_equal_chunk(earlier_lists(), *number, place).is_none());
            bytes += state.list.encoded_bytes() + new_chunks.map(|(_, place)| u64::from(place.bytes)).sum::<u64>();
        }
        (*id.finalize().as_bytes(), bytes)
    }

    /// The bundle of at most 255 states.
    #[must_use]
    pub fn new(states: &LabeledStates) -> Bundle {
        let mut head = [&Bundle::describe(states).0[..], &[states.len() as u8]].concat();
        let mut bytes = HEAD_BYTES + states.iter().map(|(_, state)| state.list.encoded_bytes()).sum::<u64>();
        let mut lists = Vec::<ChunkList>::new();
        let mut runs = Vec::<ChunkRun>::new();
        for (label, state) in states {
            // Returns a chunk's place in the bundle: that of an equal chunk of an earlier state, or else the end.
            let place_in_bundle = |(number, place): (usize, &ChunkLocation)| {
                find_equal_chunk(lists.iter(), number, place).unwrap_or_else(|| {
                    let start = bytes;
                    match runs.last_mut() {
                        Some(run) if Arc::ptr_eq(&run.state, state) && run.stored.end == place.offset => {
                            run.stored.end = place.range().end
                        }
                        _ => runs.push(ChunkRun { start, state: state.clone(), stored: place.range() }),
                    }
                    bytes += u64::from(place.bytes);
                    ChunkLocation { offset: start, ..*place }
                })
            };
            let places = state.list.places.iter().enumerate().map(place_in_bundle).collect();
            lists.push(ChunkList { file: *label, bytes: state.list.bytes, places });
        }
        for list in lists {
            // Writing to a vector cannot fail.
            let _ = list.encode(&mut head);
        }
        Bundle { head, runs, bytes }
    }

    /// Reads all of a file, and returns whether it is the bundle with this id.
    ///
    /// # Errors
    ///
    /// If it cannot be read.
    pub fn is_intact(path: &Path, id: &[u8]) -> Result<bool, MachineFault> {
        let check = || {
            let (stored_id, lists) = read_head(path)?;
            let states = lists.into_iter().map(|(list, id)| State::new(list, id, path.to_owned(), Arc::new(())));
            let states = states.collect::<Result<Vec<_>, _>>()?;
            for (at, state) in states.iter().enumerate() {
                // Reading a chunk verifies its hash. One that an earlier state shares has been verified already.
                let is_unverified =
                    |number: &usize| !states[..at].iter().any(|earlier| earlier.shares_chunk(state, *number));
                (0..state.chunks()).filter(is_unverified).try_for_each(|number| state.chunk(number).map(drop))?;
            }
            Ok(stored_id == id)
        };
        Ok(none_if_damaged(check())? == Some(true))
    }

    /// Moves a synced bundle into a store. Each state gets its list at the path for its label.
    ///
    /// # Errors
    ///
    /// If the file is no bundle, or a file cannot be written.
    pub fn unpack(path: &Path, store: &Store, path_of: impl Fn(u64) -> PathBuf) -> Result<(), MachineFault> {
        let with_path = |(list, _): (ChunkList, ListId)| {
            let path = path_of(list.file);
            (list, path)
        };
        store.adopt(path, read_head(path)?.1.into_iter().map(with_path).collect())
    }
}

/// The place of an equal chunk in one of these lists.
fn find_equal_chunk<'a>(
    lists: impl Iterator<Item = &'a ChunkList>,
    number: usize,
    place: &ChunkLocation,
) -> Option<ChunkLocation> {
    lists.filter_map(|list| list.places.get(number)).find(|other| other.hash == place.hash).copied()
}

/// Reads the id of a bundle, and the list of each of its states with that list's checksum.
fn read_head(path: &Path) -> Result<(ListId, Vec<(ChunkList, ListId)>), MachineFault> {
    let read = || {
        let mut file = File::open(path)?;
        let mut id = ListId::default();
        let mut count = [0];
        file.read_exact(&mut id)?;
        file.read_exact(&mut count)?;
        io::Result::Ok((id, (0..count[0]).map(|_| ChunkList::decode(&mut file)).collect::<io::Result<Vec<_>>>()?))
    };
    let (id, lists) = read().map_err(|e| read_fault(path, e))?;
    // No checksum covers the number of lists, but the first chunk follows the last of them.
    let end = HEAD_BYTES + lists.iter().map(|(list, _)| list.encoded_bytes()).sum::<u64>();
    match lists.first().and_then(|(list, _)| list.places.first()) {
        Some(place) if place.offset == end => Ok((id, lists)),
        _ => Err(damaged_file(path, "a state is missing")),
    }
}

impl Image for Bundle {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read(&self, mut offset: u64, mut to: &mut [u8]) -> Result<(), MachineFault> {
        if offset.saturating_add(to.len() as u64) > self.bytes {
            return Err(MachineFault::new("a snapshot was read beyond its end"));
        }
        while !to.is_empty() {
            let next = self.runs.partition_point(|run| run.start <= offset);
            let bytes_in_run = self.runs.get(next).map_or(self.bytes, |run| run.start) - offset;
            let part;
            (part, to) = to.split_at_mut(bytes_in_run.min(to.len() as u64) as usize);
            match self.runs[..next].last() {
                Some(run) => run.state.read_stored(run.stored.start + offset - run.start, part)?,
                None => part.copy_from_slice(&self.head[offset as usize..][..part.len()]),
            }
            offset += part.len() as u64;
        }
        Ok(())
    }
}
