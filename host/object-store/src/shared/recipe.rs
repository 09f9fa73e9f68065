//! Format 2 of a machine's backup. It is a tar archive, so that earlier releases can name its format:
//!
//! | entry | what |
//! |---|---|
//! | `backup.json` | [`DESCRIPTION`] |
//! | `recipe.bin` | the protobuf message [`Recipe`], and then its hash |
//!
//! A pack has chunks one after the other, and nothing else. Each is a Zstandard frame, encrypted by AES-128-GCM with a
//! nonce of zeros, and followed by the tag. Hashes are the first 20 bytes of BLAKE3.

use std::{
    fmt::Write as _,
    io::{self, Write},
    ops::Range,
};

use anyhow::Context as _;
use bytes::Bytes;
use prost::Message;
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use telegraft_ports::Digest;
use telegraft_states::{CHUNK_BYTES, chunk};
use tokio::task::spawn_blocking;

use crate::{Content, FailureKind, errors::RequestError, names::PACK_SUFFIX};

/// The unit of a tar archive, in bytes.
pub(super) const TAR_BLOCK_BYTES: usize = 512;
/// The first entry, by which the format is recognized.
const DESCRIPTION: &[u8] =
    br#"{"format": 2, "note": "This file needs its folder. `telegraft backup NEW --from THIS` writes a complete one."}"#;
/// Size at which a pack gets no further chunk. It is uploaded by one request.
pub(super) const PACK_BYTES: usize = 4 << 20;
/// Maximum size of the file: that for about 300 GB of different chunks.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// What a backup consists of.
#[derive(Clone, PartialEq, Message)]
pub struct Recipe {
    /// The machine's origin, which names the folder of the packs and the files of the modules.
    #[prost(string, tag = "1")]
    pub origin: String,
    /// The host whose replica was read. Others may have the same rows in other pages.
    #[prost(uint64, tag = "2")]
    pub source: u64,
    /// The packs that it needs.
    #[prost(message, repeated, tag = "3")]
    pub packs: Vec<Pack>,
    #[prost(message, repeated, tag = "4")]
    pub(super) chunks: Vec<Chunk>,
    /// One after the other, these are a backup of format 1.
    #[prost(message, repeated, tag = "5")]
    pub(super) parts: Vec<Part>,
    /// The content of the only pack, if that is too small for a file. Then `packs` is empty.
    #[prost(bytes = "bytes", tag = "6")]
    pub(super) inline: Bytes,
    /// An entry that leads to this state. Hosts before 0.6.0 leave it out, and so do those without a replica.
    #[prost(message, optional, tag = "7")]
    pub last_entry: Option<EntryMark>,
}

/// Identifies an entry of a log. It tells apart two logs that continue from the same state.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EntryMark {
    /// Its index.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The SHA-256 of its content.
    #[prost(bytes = "vec", tag = "2")]
    pub digest: Vec<u8>,
}

/// A file of chunks.
#[derive(Clone, PartialEq, Message)]
pub struct Pack {
    #[prost(bytes = "vec", tag = "1")]
    hash: Vec<u8>,
    /// Its size.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

/// 16 KiB of an entry, or its rest.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Chunk {
    /// The hash of the plain bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub hash: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
    /// The position of its pack in [`Recipe::packs`].
    #[prost(uint32, tag = "3")]
    pub pack: u32,
    /// Its offset in that pack.
    #[prost(uint32, tag = "4")]
    offset: u32,
    /// Its size in that pack, compressed and encrypted.
    #[prost(uint32, tag = "5")]
    pub bytes: u32,
}

/// A stretch of the complete backup. It has its size, and exactly one of the other fields.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Part {
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The bytes themselves: headers, padding, and the description.
    #[prost(bytes = "bytes", tag = "2")]
    pub literal: Bytes,
    /// Positions in `chunks`.
    #[prost(uint32, repeated, tag = "3")]
    pub chunks: Vec<u32>,
    /// The SHA-256 of a module.
    #[prost(bytes = "vec", tag = "4")]
    pub module: Vec<u8>,
}

/// What the file of a backup has.
#[derive(Debug)]
pub enum BackupContent {
    /// No recipe. The content is still to be read.
    Other(Box<Content>),
    /// A recipe that cannot be used.
    Damaged,
    /// A recipe whose positions and sizes fit each other.
    Recipe(Recipe),
}

impl Recipe {
    /// Reads a file if it has a recipe.
    ///
    /// # Errors
    ///
    /// If it cannot be read.
    pub async fn read_if_present(content: Content) -> anyhow::Result<BackupContent> {
        if !has_recipe(&content).await? {
            return Ok(BackupContent::Other(Box::new(content)));
        }
        let file = content.read_to_end(FILE_BYTES_MAX).await?;
        Ok(spawn_blocking(move || Self::parse(&file)).await?.map_or(BackupContent::Damaged, BackupContent::Recipe))
    }

    fn parse(file: &[u8]) -> Option<Self> {
        Self::decode(verified_message(file)?).ok().filter(Self::is_consistent)
    }

    /// Whether all positions and sizes are within bounds, so that readers may index by them. A recipe is not trusted:
    /// whoever can write to the location chooses all its fields.
    fn is_consistent(&self) -> bool {
        let is_in_pack = |chunk: &Chunk| match self.packs.get(chunk.pack as usize) {
            Some(pack) => chunk.range().end <= pack.bytes,
            None => self.packs.is_empty() && chunk.range().end <= self.inline.len() as u64,
        };
        let has_its_size = |part: &Part| match (part.literal.len(), part.chunks.len(), part.module.len()) {
            (bytes @ 1.., 0, 0) => part.bytes == bytes as u64,
            (0, chunks @ 1.., 0) => part.bytes.div_ceil(CHUNK_BYTES as u64) == chunks as u64,
            (0, 0, 32) => (1..FILE_BYTES_MAX).contains(&part.bytes),
            _ => false,
        };
        self.origin.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'.')
            && self.packs.iter().all(|pack| (1..2 * PACK_BYTES as u64).contains(&pack.bytes))
            && self.chunks.iter().all(|chunk| chunk.bytes > 0 && is_in_pack(chunk))
            && self.parts.iter().all(has_its_size)
            && self.parts.iter().flat_map(|part| &part.chunks).all(|at| (*at as usize) < self.chunks.len())
    }

    /// Writes its file.
    ///
    /// # Errors
    ///
    /// Those of `to`.
    pub fn write(&self, to: impl Write) -> io::Result<()> {
        let mut archive = tar::Builder::new(to);
        let mut message = self.encode_to_vec();
        message.extend(chunk::hash(&message));
        for (name, content) in [("backup.json", DESCRIPTION), ("recipe.bin", &message[..])] {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o600);
            archive.append_data(&mut header, name, content)?;
        }
        archive.into_inner()?.flush()
    }

    /// Checks the `file` to which this recipe was written: the recipe is consistent, and the file has a message of its
    /// length with a correct hash.
    #[must_use]
    pub fn is_intact_in(&self, file: &[u8]) -> bool {
        self.is_consistent() && verified_message(file).is_some_and(|message| message.len() == self.encoded_len())
    }

    /// The beginning of the complete backup, which has its description.
    #[must_use]
    pub fn description(&self) -> Vec<u8> {
        self.parts.iter().take(2).flat_map(|part| part.literal.iter().copied()).collect()
    }

    /// Whether the `content` of the pack at this position has all chunks that the recipe needs of it. Blocks.
    #[must_use]
    pub fn has_chunks_in(&self, position: usize, content: &[u8]) -> bool {
        self.chunks.iter().filter(|chunk| chunk.pack as usize == position).all(|chunk| chunk.load(content, 0).is_some())
    }

    /// The modules that it needs.
    pub fn modules(&self) -> impl Iterator<Item = Digest> {
        self.parts.iter().filter_map(|part| Digest::try_from(&*part.module).ok())
    }
}

/// The fields of a [`Recipe`] that name other files. They take far less memory.
#[derive(Clone, PartialEq, Message)]
pub struct Dependencies {
    /// See [`Recipe::packs`].
    #[prost(message, repeated, tag = "3")]
    pub packs: Vec<Pack>,
    #[prost(message, repeated, tag = "5")]
    parts: Vec<Part>,
    /// See [`Recipe::last_entry`].
    #[prost(message, optional, tag = "7")]
    pub last_entry: Option<EntryMark>,
}

impl Dependencies {
    /// What the file of a backup needs: nothing if it is complete.
    ///
    /// # Errors
    ///
    /// If it cannot be read. A damaged recipe is [`FailureKind::Unreadable`], because it may need any file.
    pub async fn read(content: Content) -> anyhow::Result<Self> {
        if !has_recipe(&content).await? {
            return Ok(Self::default());
        }
        let file = content.read_to_end(FILE_BYTES_MAX).await?;
        let decoded = spawn_blocking(move || Self::decode(verified_message(&file)?).ok()).await?;
        let damage = || RequestError { kind: FailureKind::Unreadable, message: "the backup is damaged".to_owned() };
        Ok(decoded.ok_or_else(damage)?)
    }

    /// See [`Recipe::modules`].
    pub fn modules(&self) -> impl Iterator<Item = Digest> {
        self.parts.iter().filter_map(|part| Digest::try_from(&*part.module).ok())
    }
}

/// Whether a file begins like that of a recipe.
///
/// # Errors
///
/// If it cannot be read.
pub async fn has_recipe(content: &Content) -> anyhow::Result<bool> {
    let head = content.clone().next(2 * TAR_BLOCK_BYTES).await?;
    Ok(head.get(TAR_BLOCK_BYTES..).is_some_and(|entry| entry.starts_with(DESCRIPTION)))
}

/// The encoded recipe in a file. `None` if the file is truncated, or the hash after the recipe does not match.
fn verified_message(file: &[u8]) -> Option<&[u8]> {
    let bytes = tar::Header::from_byte_slice(file.get(2 * TAR_BLOCK_BYTES..3 * TAR_BLOCK_BYTES)?).entry_size().ok()?;
    let (message, hash) =
        file.get(3 * TAR_BLOCK_BYTES..)?.get(..usize::try_from(bytes).ok()?)?.split_last_chunk::<20>()?;
    (chunk::hash(message) == *hash).then_some(message)
}

impl Pack {
    /// The pack with this content.
    #[must_use]
    pub fn from_content(content: &[u8]) -> Self {
        Self { hash: chunk::hash(content).into(), bytes: content.len() as u64 }
    }

    /// The name of its file. Keys are random, so no other pack has it.
    #[must_use]
    pub fn name(&self) -> String {
        let mut name = String::new();
        for byte in &self.hash {
            let _ = write!(name, "{byte:02x}");
        }
        name + PACK_SUFFIX
    }
}

impl Chunk {
    /// Compresses and encrypts a chunk, and appends it to the `content` of the pack at the position `pack`.
    pub fn store(plain: &[u8], hash: &chunk::Hash, pack: u32, content: &mut Vec<u8>) -> anyhow::Result<Self> {
        let key = rand::random::<u128>().to_le_bytes();
        let mut stored = chunk::pack(plain)?;
        cipher(&key)
            .and_then(|(key, nonce)| key.seal_in_place_append_tag(nonce, Aad::empty(), &mut stored).ok())
            .context("a chunk cannot be encrypted")?;
        let offset = content.len() as u32;
        let bytes = stored.len() as u32;
        content.extend_from_slice(&stored);
        Ok(Self { hash: hash.into(), key: key.into(), pack, offset, bytes })
    }

    /// The bytes that its pack had at its place, computed from the `plain` ones. `None` if they have another size, as they
    /// may with another version of the compressor.
    pub fn stored_form(&self, plain: &[u8]) -> Option<Vec<u8>> {
        let mut stored = chunk::pack(plain).ok()?;
        let (key, nonce) = cipher(&self.key)?;
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut stored).ok()?;
        (stored.len() == self.bytes as usize).then_some(stored)
    }

    /// Its place in its pack.
    pub fn range(&self) -> Range<u64> {
        u64::from(self.offset)..u64::from(self.offset) + u64::from(self.bytes)
    }

    /// Decrypts and decompresses the chunk. `content` has the bytes of its pack from the offset `start` on. Returns
    /// `None` if the chunk is damaged.
    pub fn load(&self, content: &[u8], start: u64) -> Option<Vec<u8>> {
        let within = u64::from(self.offset).checked_sub(start)? as usize;
        let mut stored = content.get(within..within + self.bytes as usize)?.to_vec();
        let (key, nonce) = cipher(&self.key)?;
        chunk::unpack(key.open_in_place(nonce, Aad::empty(), &mut stored).ok()?, self.hash.first_chunk()?)
    }
}

/// Each key encrypts only the content of one chunk, so the nonce need not vary.
fn cipher(key: &[u8]) -> Option<(LessSafeKey, Nonce)> {
    Some((LessSafeKey::new(UnboundKey::new(&AES_128_GCM, key).ok()?), Nonce::assume_unique_for_key([0; 12])))
}
