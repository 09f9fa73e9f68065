//! The secret tokens of the import `tokens`, which follow from the entry's entropy.
//!
//! A module may reveal the entropy that it gets, as the generators and ids of the libraries before 0.7.0 do. So a module
//! with this import gets only a [hash](public_entropy) of it. SQL's and WASI's random values are hashes already.
//!
//! Each value is the first 16 bytes of SHA-256 over its purpose, the entropy (high half, then low) and its number
//! within the call, each number as eight little-endian bytes. That is a contract: replicas of all releases must agree.

use sha2::{Digest as _, Sha256};

const TOKEN_PURPOSE: &[u8] = b"telegraft secret token";
const ENTROPY_PURPOSE: &[u8] = b"telegraft public entropy";

fn derive(purpose: &[u8], entropy: (u64, u64), number: u64) -> u128 {
    let mut hasher = Sha256::new();
    hasher.update(purpose);
    for part in [entropy.0, entropy.1, number] {
        hasher.update(part.to_le_bytes());
    }
    let mut first_bytes = [0; 16];
    first_bytes.copy_from_slice(&hasher.finalize()[..16]);
    u128::from_be_bytes(first_bytes)
}

/// The entropy in the context of a module that imports `tokens`.
pub(crate) fn public_entropy(entropy: (u64, u64)) -> (u64, u64) {
    let hash = derive(ENTROPY_PURPOSE, entropy, 0);
    ((hash >> 64) as u64, hash as u64)
}

/// The tokens of one write or migration.
pub(crate) struct SecretTokens {
    entropy: (u64, u64),
    issued: u64,
}

impl SecretTokens {
    pub(crate) fn new(entropy: (u64, u64)) -> Self {
        Self { entropy, issued: 0 }
    }

    pub(crate) fn issue(&mut self) -> String {
        let token = derive(TOKEN_PURPOSE, self.entropy, self.issued);
        self.issued += 1;
        format!("{token:032x}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tokens_and_the_public_entropy_of_an_entry_never_change() {
        let mut tokens = SecretTokens::new((1, 2));
        assert_eq!(tokens.issue(), "0d026221d18be9441983812ea55f50d9");
        assert_eq!(tokens.issue(), "3b728c1a304451ea2b607a7037897906");
        let public = public_entropy((1, 2));
        assert_eq!(format!("{:016x}{:016x}", public.0, public.1), "9f6844789d7f3c54650553097d2807b6");
    }
}
