//! The random bytes of WASI, which follow from the entry's entropy.
//!
//! Block *n* of a call's stream is SHA-256 over the stream's purpose, the entropy (high half, then low) and *n*, each
//! number as eight little-endian bytes. Each request begins with a new block. SQL's `random()` has a stream of its own.

use sha2::{Digest as _, Sha256};

/// The purpose of a write's stream.
const WRITE_PURPOSE: &[u8] = b"telegraft wasi write";

/// The purpose of a read's stream, which differs from a write's even for the same entropy.
const READ_PURPOSE: &[u8] = b"telegraft wasi read";

/// Bytes of a SHA-256 digest.
const BLOCK_BYTES: usize = 32;

/// The random bytes of one call.
#[derive(Default)]
pub(crate) struct RandomStream {
    entropy: (u64, u64),
    is_read: bool,
    next_block: u64,
}

impl RandomStream {
    pub(crate) fn new(entropy: (u64, u64), is_read: bool) -> Self {
        Self { entropy, is_read, next_block: 0 }
    }

    pub(crate) fn fill(&mut self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(BLOCK_BYTES) {
            let mut hasher = Sha256::new();
            hasher.update(if self.is_read { READ_PURPOSE } else { WRITE_PURPOSE });
            hasher.update(self.entropy.0.to_le_bytes());
            hasher.update(self.entropy.1.to_le_bytes());
            hasher.update(self.next_block.to_le_bytes());
            chunk.copy_from_slice(&hasher.finalize()[..chunk.len()]);
            self.next_block += 1;
        }
    }

    pub(crate) fn next_number(&mut self) -> u64 {
        let mut bytes = [0; 8];
        self.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }
}
