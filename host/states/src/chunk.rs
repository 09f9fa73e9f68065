//! The hash of a chunk, and its stored form: one Zstandard frame.

use std::cell::RefCell;

use telegraft_ports::MachineFault;
use telegraft_sqlite::CHUNK_BYTES;
use zstd::bulk::{Compressor, Decompressor};

/// The first 160 bits of the BLAKE3 of a chunk.
pub type Hash = [u8; 20];

/// Identifies the content of a chunk, on any host. Equal chunks have equal numbers, because a page's checksum covers
/// its page number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkId {
    /// Its place in the database, from 0.
    pub number: usize,
    /// Its size. Only a database's last chunk is shorter than [`CHUNK_BYTES`].
    pub bytes: usize,
    /// The hash of its content.
    pub hash: Hash,
}

/// What another host or a backup has for a chunk. Some or all of its pages may differ from the wanted ones.
pub struct ChunkCopy {
    /// The chunk that is wanted.
    pub id: ChunkId,
    /// The bytes that the source has, uncompressed.
    pub content: Vec<u8>,
}

/// Maximum size of a chunk's stored form.
pub const STORED_BYTES_MAX: usize = CHUNK_BYTES + 256;

/// The fastest level that still codes single bytes by their frequency.
const LEVEL: i32 = 1;

thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::default();
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// The hash of a chunk.
#[must_use]
pub fn hash(chunk: &[u8]) -> Hash {
    blake3::hash(chunk).as_bytes().first_chunk().copied().unwrap_or_default()
}

/// The stored form of a chunk.
///
/// # Errors
///
/// If there is no memory for it.
pub fn pack(chunk: &[u8]) -> Result<Vec<u8>, MachineFault> {
    let packed =
        COMPRESSOR.with_borrow_mut(|zstd| zstd.set_compression_level(LEVEL).and_then(|()| zstd.compress(chunk)));
    packed.map_err(|error| MachineFault::new("a chunk cannot be compressed").caused_by(error))
}

/// The chunk with this stored form and this hash; `None` if it is damaged.
#[must_use]
pub fn unpack(stored: &[u8], expected: &Hash) -> Option<Vec<u8>> {
    unpack_unchecked(stored).filter(|chunk| hash(chunk) == *expected)
}

/// What a stored form decompresses to, which may be wrong if it is damaged.
pub(crate) fn unpack_unchecked(stored: &[u8]) -> Option<Vec<u8>> {
    DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress(stored, CHUNK_BYTES)).ok()
}
