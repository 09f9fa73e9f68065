//! [`Packer`]: takes a complete backup apart while it is written, into a recipe, new packs and modules. It does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    mem::take,
};

use anyhow::ensure;
use bytes::Bytes;
use telegraft_ports::Digest;
use telegraft_states::{CHUNK_BYTES, chunk};

use super::recipe::{Chunk, PACK_BYTES, Pack, Part, Recipe, TAR_BLOCK_BYTES};

/// Maximum size of the chunks of a backup that has them in its own file. Sharing so few is not worth the requests.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// A backup may upload one in this many stored bytes again, to empty the packs of which less than half is still needed.
const REPACKED_ONE_IN: u64 = 50;
/// The rest of that allowance merges packs with at most `TINY_BYTES_MAX` needed bytes, once there are `TINY_PACKS_MIN`
/// of them. Each pack costs a restore further requests.
const TINY_BYTES_MAX: u64 = 1 << 20;
const TINY_PACKS_MIN: usize = 8;

/// A file that the location must have before it gets the recipe.
#[derive(Debug)]
pub enum SharedFile {
    /// A new pack, with its name.
    Pack(String, Bytes),
    /// A module, which may be there already.
    Module(Digest, Bytes),
}

/// The kind of the part of the tar archive that is being received.
#[derive(Clone, Copy)]
enum PartKind {
    Header,
    Literal,
    Chunks,
    Module(Digest),
}

/// Receives a backup of format 1, which is a tar archive, through [`Write`].
pub struct Packer<'a> {
    recipe: Recipe,
    /// The chunks of the last backup that may be used again, sorted by their hashes, with their packs' new positions.
    reusable_chunks: Vec<(&'a Chunk, u32)>,
    /// The positions of the recipe's chunks.
    positions: BTreeMap<chunk::Hash, u32>,
    /// The pack that is being filled.
    pack: Vec<u8>,
    part_kind: PartKind,
    /// What has arrived of the current piece. A piece is one chunk of a chunked part, or else the whole part.
    piece: Vec<u8>,
    /// The bytes from the beginning of the current piece to the end of its part.
    remaining_bytes: u64,
    /// The part that is being received.
    part: Part,
    is_shared: &'a dyn Fn(&Digest) -> bool,
    upload: &'a dyn Fn(SharedFile) -> anyhow::Result<()>,
}

impl<'a> Packer<'a> {
    /// Begins a backup that may reuse chunks of the `last` one. `usable` has the positions of the packs in `last` that
    /// may be reused, in the order that they get in the new recipe. A module for which `is_shared` is false is stored
    /// in chunks, like a database. `upload` gets each file that the recipe needs.
    pub fn new(
        last: &'a Recipe,
        usable: &[usize],
        is_shared: &'a dyn Fn(&Digest) -> bool,
        upload: &'a dyn Fn(SharedFile) -> anyhow::Result<()>,
    ) -> Self {
        let packs: Vec<Pack> = usable.iter().map(|at| last.packs[*at].clone()).collect();
        let new_positions: BTreeMap<usize, u32> = usable.iter().copied().zip(0..).collect();
        let usable = |chunk: &'a Chunk| Some((chunk, *new_positions.get(&(chunk.pack as usize))?));
        Self {
            reusable_chunks: chunks_to_reuse(last.chunks.iter().filter_map(usable).collect(), &packs),
            recipe: Recipe { packs, ..Recipe::default() },
            positions: BTreeMap::new(),
            pack: Vec::new(),
            part_kind: PartKind::Header,
            piece: Vec::new(),
            remaining_bytes: TAR_BLOCK_BYTES as u64,
            part: Part::default(),
            is_shared,
            upload,
        }
    }

    /// Ends the backup, which has this [origin](Recipe::origin) and [source](Recipe::source).
    ///
    /// # Errors
    ///
    /// If it is incomplete, or its last pack is refused.
    pub fn finish(mut self, origin: String, source: u64) -> anyhow::Result<Recipe> {
        ensure!(matches!(self.part_kind, PartKind::Header) && self.piece.is_empty(), "the backup ends within an entry");
        let used: BTreeSet<u32> = self.recipe.chunks.iter().map(|chunk| chunk.pack).collect();
        if used.len() == 1 && self.pack.len() <= INLINE_BYTES_MAX {
            self.recipe.inline = take(&mut self.pack).into();
        }
        self.end_pack()?;
        // The recipe keeps only the packs that its chunks use, so their positions change.
        let mut recipe = Recipe { origin, source, ..self.recipe };
        recipe.packs = used.iter().filter_map(|at| recipe.packs.get(*at as usize).cloned()).collect();
        let new_positions: BTreeMap<u32, u32> = used.into_iter().zip(0..).collect();
        recipe.chunks.iter_mut().for_each(|chunk| chunk.pack = new_positions[&chunk.pack]);
        Ok(recipe)
    }

    /// Stores the piece that has just become complete. If it ends its part, prepares for the next part.
    fn end_piece(&mut self) -> anyhow::Result<()> {
        let piece = Bytes::from(take(&mut self.piece));
        self.remaining_bytes -= piece.len() as u64;
        self.part.bytes += piece.len() as u64;
        match self.part_kind {
            PartKind::Header | PartKind::Literal => self.part.literal = piece,
            PartKind::Chunks => self.add_chunk(&piece)?,
            PartKind::Module(digest) => {
                self.part.module = digest.0.into();
                (self.upload)(SharedFile::Module(digest, piece))?;
            }
        }
        if self.remaining_bytes == 0 {
            let part = take(&mut self.part);
            let (next_kind, next_bytes) = match self.part_kind {
                PartKind::Header => self.part_after_header(&part.literal)?,
                PartKind::Literal => (PartKind::Header, 0),
                // An entry's content is followed by padding, up to a whole block.
                PartKind::Chunks | PartKind::Module(_) => {
                    (PartKind::Literal, part.bytes.next_multiple_of(TAR_BLOCK_BYTES as u64) - part.bytes)
                }
            };
            if next_bytes == 0 {
                self.part_kind = PartKind::Header;
                self.remaining_bytes = TAR_BLOCK_BYTES as u64;
            } else {
                self.part_kind = next_kind;
                self.remaining_bytes = next_bytes;
            }
            self.recipe.parts.push(part);
        }
        Ok(())
    }

    /// The kind and the size of the part that follows a tar header. The size is 0 if no content follows.
    fn part_after_header(&self, header: &[u8]) -> anyhow::Result<(PartKind, u64)> {
        if header == [0; TAR_BLOCK_BYTES] {
            return Ok((PartKind::Header, 0));
        }
        let header = tar::Header::from_byte_slice(header);
        let name = String::from_utf8_lossy(&header.path_bytes()).into_owned();
        let bytes = header.entry_size()?;
        // The first entry describes the backup. It stays in the recipe, so that it can be read without any other file.
        if self.recipe.parts.is_empty() {
            return Ok((PartKind::Literal, u64::from(u32::try_from(bytes)?).next_multiple_of(TAR_BLOCK_BYTES as u64)));
        }
        let module = name.strip_prefix("modules/").and_then(|name| name.strip_suffix(".wasm")?.parse::<Digest>().ok());
        Ok((module.filter(self.is_shared).map_or(PartKind::Chunks, PartKind::Module), bytes))
    }

    /// Adds a chunk to the current part. It is stored only if neither this backup nor a reusable pack has it already.
    fn add_chunk(&mut self, plain: &[u8]) -> anyhow::Result<()> {
        let hash = chunk::hash(plain);
        let next_position = self.recipe.chunks.len() as u32;
        let position = *self.positions.entry(hash).or_insert(next_position);
        self.part.chunks.push(position);
        if position == next_position {
            let chunk = match self.reusable_chunks.binary_search_by(|(chunk, _)| chunk.hash[..].cmp(&hash[..])) {
                Ok(at) => {
                    let mut chunk = self.reusable_chunks[at].0.clone();
                    chunk.pack = self.reusable_chunks[at].1;
                    chunk
                }
                Err(_) => Chunk::store(plain, &hash, self.recipe.packs.len() as u32, &mut self.pack)?,
            };
            self.recipe.chunks.push(chunk);
        }
        if self.pack.len() >= PACK_BYTES { self.end_pack() } else { Ok(()) }
    }

    fn end_pack(&mut self) -> anyhow::Result<()> {
        if !self.pack.is_empty() {
            let pack = Pack::from_content(&self.pack);
            (self.upload)(SharedFile::Pack(pack.name(), take(&mut self.pack).into()))?;
            self.recipe.packs.push(pack);
        }
        Ok(())
    }
}

impl Write for Packer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece_bytes = if matches!(self.part_kind, PartKind::Chunks) {
            self.remaining_bytes.min(CHUNK_BYTES as u64)
        } else {
            self.remaining_bytes
        };
        let taken = bytes.len().min(piece_bytes as usize - self.piece.len());
        self.piece.extend_from_slice(&bytes[..taken]);
        if self.piece.len() as u64 == piece_bytes {
            self.end_piece().map_err(io::Error::other)?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Chooses which chunks of the last backup are reused, and sorts them by their hashes. Each chunk comes with the
/// position of its pack in `packs`.
///
/// This is the compaction of packs. A chunk that is left out is stored again in a new pack, so that its old pack can be
/// removed eventually. Within the allowance of [`REPACKED_ONE_IN`], the chunks of the emptiest packs are left out
/// first, and then those of the smallest.
fn chunks_to_reuse<'a>(mut chunks: Vec<(&'a Chunk, u32)>, packs: &[Pack]) -> Vec<(&'a Chunk, u32)> {
    let mut needed_bytes = vec![0_u64; packs.len()];
    for (chunk, pack) in &chunks {
        needed_bytes[*pack as usize] += u64::from(chunk.bytes);
    }
    let mut allowance = needed_bytes.iter().sum::<u64>().div_ceil(REPACKED_ONE_IN);
    // The allowance must cover at least two tiny packs, because repacking only one would gain nothing.
    let tiny_bytes = TINY_BYTES_MAX.min(allowance / 2);
    let merges_tiny_packs = needed_bytes.iter().filter(|bytes| **bytes <= tiny_bytes).count() >= TINY_PACKS_MIN;
    let needed_percent = |pack: u32| needed_bytes[pack as usize] * 100 / packs[pack as usize].bytes;
    chunks.sort_unstable_by_key(|(_, pack)| (needed_percent(*pack).min(50), needed_bytes[*pack as usize], *pack));
    chunks.retain(|(chunk, pack)| {
        let is_tiny = merges_tiny_packs && needed_bytes[*pack as usize] <= tiny_bytes;
        let is_repacked = allowance > 0 && (needed_percent(*pack) < 50 || is_tiny);
        allowance = allowance.saturating_sub(chunk.bytes.into());
        !is_repacked
    });
    chunks.sort_unstable_by(|one, other| one.0.hash.cmp(&other.0.hash));
    chunks
}
