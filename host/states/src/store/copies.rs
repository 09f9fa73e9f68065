//! [`ChunkSources`]: finds the content of a damaged chunk in whatever else a machine has on this disk. No source is trusted,
//! or has to be whole: a candidate counts only if it has the hash that the state's list names.
//!
//! A chunk has four pages, and each may come from another source. So a database and a state that are damaged in the
//! same chunk can still give one sound copy.

use std::{
    cell::OnceCell,
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use telegraft_sqlite::{CHUNK_BYTES, Image, PinnedCommit, checksums::seal_page, files::with_suffix};

use super::{EXTENSION, Store, sorted_entries};
use crate::{
    chunk::{self, ChunkId},
    images::FileImage,
    state::State,
};

const PAGE_BYTES: usize = 4_096;
const PAGES_PER_CHUNK: usize = CHUNK_BYTES / PAGE_BYTES;
/// Bytes of a WAL before its first frame, and before the page in each frame
/// (<https://www.sqlite.org/fileformat2.html#walformat>).
const WAL_HEAD_BYTES: usize = 32;
const FRAME_HEAD_BYTES: usize = 24;
/// Maximum number of mixtures of pages that are tried for one chunk, which takes some milliseconds.
const MIXTURES_MAX: usize = 4_096;

/// The sources for the chunks of one store. They are opened when the first chunk is damaged.
pub(super) struct ChunkSources<'c> {
    store: &'c Arc<Store>,
    live: Option<&'c PinnedCommit>,
    database_paths: &'c [PathBuf],
    opened: OnceCell<OpenSources>,
}

struct OpenSources {
    states: Vec<Arc<State>>,
    databases: Vec<ClosedDatabase>,
}

/// A database that no connection has open. Either of its files may be missing.
struct ClosedDatabase {
    file: Option<FileImage>,
    wal: Option<Wal>,
}

/// A write-ahead log with all its frames, whether they were committed or not.
struct Wal {
    file: FileImage,
    /// By the number of a chunk: the frames with its pages, the oldest first.
    frames: BTreeMap<usize, Vec<WalFrame>>,
}

struct WalFrame {
    /// Counted from 1.
    page_number: u32,
    page_offset: u64,
}

/// What a source has for one page of a chunk.
struct Page {
    /// Its place in the chunk, from 0.
    place: usize,
    content: Vec<u8>,
}

impl<'c> ChunkSources<'c> {
    pub(super) fn new(store: &'c Arc<Store>, live: Option<&'c PinnedCommit>, database_paths: &'c [PathBuf]) -> Self {
        Self { store, live, database_paths, opened: OnceCell::new() }
    }

    /// The content that a chunk of this state should have; `None` if the sources lack a part of it.
    pub(super) fn find(&self, state: &State, number: usize) -> Option<Vec<u8>> {
        // A changed byte often leaves the other pages of a compressed chunk as they were.
        let damaged_content = state.unchecked_chunk(number).unwrap_or_default();
        self.assemble(&state.chunk_id(number)?, &damaged_content, |other| !other.shares_chunk(state, number))
    }

    /// Assembles a chunk from the pages of a `candidate`, which may be empty, and those of the sources. Of the states,
    /// reads only those for which `is_source` is true.
    pub(super) fn assemble(
        &self,
        id: &ChunkId,
        candidate: &[u8],
        is_source: impl Fn(&State) -> bool,
    ) -> Option<Vec<u8>> {
        let sources = self.opened.get_or_init(|| self.open());
        let number = id.number;
        let length = id.bytes.min(CHUNK_BYTES);
        let mut pages = Vec::new();
        if let Some(live) = self.live {
            pages.extend(pages_of(live, number));
        }
        pages.extend(split_into_pages(candidate));
        for other in sources.states.iter().filter(|other| is_source(other)) {
            pages.extend(split_into_pages(&other.unchecked_chunk(number).unwrap_or_default()));
        }
        let is_wanted = |content: &[u8]| chunk::hash(content) == id.hash;
        // A page gets its checksum only when it leaves the WAL, and the databases of the first release have none.
        [true, false].into_iter().find_map(|has_checksums| {
            let of_databases: Vec<Page> =
                sources.databases.iter().flat_map(|database| database.pages(number, has_checksums)).collect();
            let pages: Vec<&Page> = pages.iter().chain(&of_databases).collect();
            try_pages_in_order(&pages, length, is_wanted).or_else(|| try_page_mixtures(&pages, length, is_wanted))
        })
    }

    fn open(&self) -> OpenSources {
        let mut states = Vec::new();
        self.open_states_in(&self.store.machine_folder, &mut states);
        let open_database = |path: &PathBuf| ClosedDatabase {
            file: FileImage::open(path).ok(),
            wal: FileImage::open(&with_suffix(path, "-wal")).ok().map(Wal::new),
        };
        OpenSources { states, databases: self.database_paths.iter().map(open_database).collect() }
    }

    /// Opens the states in `folder` and all folders below it, and adds those that `states` does not have yet. Folders
    /// and states that cannot be read are skipped.
    fn open_states_in(&self, folder: &Path, states: &mut Vec<Arc<State>>) {
        for path in sorted_entries(folder).unwrap_or_default().iter().map(std::fs::DirEntry::path) {
            if path.is_dir() {
                self.open_states_in(&path, states);
            } else if path.extension().is_some_and(|extension| extension == EXTENSION)
                && let Ok(state) = self.store.open(&path)
                && !states.iter().any(|known| Arc::ptr_eq(known, &state))
            {
                states.push(state);
            }
        }
    }
}

impl ClosedDatabase {
    /// The pages of a chunk in its file, followed by their later versions in its WAL.
    fn pages(&self, number: usize, has_checksums: bool) -> Vec<Page> {
        let mut pages = self.file.as_ref().map(|file| pages_of(file, number)).unwrap_or_default();
        let Some(wal) = &self.wal else { return pages };
        for frame in wal.frames.get(&number).into_iter().flatten() {
            let mut content = vec![0; PAGE_BYTES];
            if wal.file.read(frame.page_offset, &mut content).is_ok() {
                if has_checksums {
                    seal_page(frame.page_number.into(), &mut content);
                }
                pages.push(Page { place: (frame.page_number as usize - 1) % PAGES_PER_CHUNK, content });
            }
        }
        pages
    }
}

impl Wal {
    fn new(file: FileImage) -> Self {
        let mut frames = BTreeMap::<usize, Vec<WalFrame>>::new();
        for offset in (WAL_HEAD_BYTES as u64..file.bytes()).step_by(FRAME_HEAD_BYTES + PAGE_BYTES) {
            let mut head = [0; 4];
            let page_number = file.read(offset, &mut head).map_or(0, |()| u32::from_be_bytes(head));
            if let Some(pages_before) = page_number.checked_sub(1) {
                let frame = WalFrame { page_number, page_offset: offset + FRAME_HEAD_BYTES as u64 };
                frames.entry(pages_before as usize / PAGES_PER_CHUNK).or_default().push(frame);
            }
        }
        Self { file, frames }
    }
}

fn offset_of(number: usize) -> u64 {
    number as u64 * CHUNK_BYTES as u64
}

/// The pages of a chunk that can be read from an image.
fn pages_of(image: &dyn Image, number: usize) -> Vec<Page> {
    let read = |place: usize| {
        let offset = offset_of(number) + (place * PAGE_BYTES) as u64;
        let mut content = vec![0; image.bytes().saturating_sub(offset).min(PAGE_BYTES as u64) as usize];
        (!content.is_empty() && image.read(offset, &mut content).is_ok()).then_some(Page { place, content })
    };
    (0..PAGES_PER_CHUNK).filter_map(read).collect()
}

fn split_into_pages(chunk: &[u8]) -> Vec<Page> {
    chunk.chunks(PAGE_BYTES).enumerate().map(|(place, content)| Page { place, content: content.to_vec() }).collect()
}

impl Page {
    /// Writes it into a chunk, as far as that reaches.
    fn write_to(&self, chunk: &mut [u8]) {
        let Some(rest) = chunk.get_mut(self.place * PAGE_BYTES..) else { return };
        let length = rest.len().min(self.content.len());
        rest[..length].copy_from_slice(&self.content[..length]);
    }
}

/// Writes the pages over each other in their order, until the chunk is the wanted one. That tries the whole chunk of
/// each source, and each version that a WAL has had.
fn try_pages_in_order(pages: &[&Page], length: usize, is_wanted: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let mut chunk = vec![0; length];
    for page in pages {
        page.write_to(&mut chunk);
        if is_wanted(&chunk) {
            return Some(chunk);
        }
    }
    None
}

/// Tries the mixtures of the different versions of each page.
fn try_page_mixtures(pages: &[&Page], length: usize, is_wanted: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let mut versions: Vec<Vec<&Page>> = vec![Vec::new(); length.div_ceil(PAGE_BYTES)];
    for &page in pages {
        if let Some(page_versions) = versions.get_mut(page.place)
            && !page_versions.iter().any(|version| version.content == page.content)
        {
            page_versions.push(page);
        }
    }
    let mixtures = versions.iter().map(Vec::len).fold(1, usize::saturating_mul);
    let mut chunk = vec![0; length];
    for mixture in 0..mixtures.min(MIXTURES_MAX) {
        // The number of the mixture has one digit for each page.
        let mut digits = mixture;
        for of_page in &versions {
            of_page[digits % of_page.len()].write_to(&mut chunk);
            digits /= of_page.len();
        }
        if is_wanted(&chunk) {
            return Some(chunk);
        }
    }
    None
}
