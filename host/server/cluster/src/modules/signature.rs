//! Signatures of modules. A signed module is the component followed by one custom section, so it is still a component,
//! and stays signed wherever it is copied:
//!
//! ```text
//! 1 byte     0, the id of a custom section
//! 1 byte     116, the length of what follows
//! 1 byte     19, the length of the name
//! 19 bytes   "telegraft-signature"
//! 32 bytes   the signer's Ed25519 public key
//! 64 bytes   its signature of all bytes before this section (RFC 8032)
//! ```

use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};

/// The beginning of the section, up to the key.
const HEAD: &[u8] = b"\x00\x74\x13telegraft-signature";
/// Length of a public key, in bytes.
pub const KEY_BYTES: usize = 32;
/// Length of a signature, in bytes.
const SIGNATURE_BYTES: usize = 64;

/// A module that ends with a signature, which may be wrong.
pub struct SignedModule<'a> {
    module: &'a [u8],
    /// The public key of whoever claims to have signed the module.
    pub key: &'a [u8],
    signature: &'a [u8],
}

impl<'a> SignedModule<'a> {
    /// Finds the signature of a file. `None` if it has none.
    pub fn parse(file: &'a [u8]) -> Option<Self> {
        let (module, section) = file.split_at(file.len().checked_sub(HEAD.len() + KEY_BYTES + SIGNATURE_BYTES)?);
        let (key, signature) = section.strip_prefix(HEAD)?.split_at(KEY_BYTES);
        Some(Self { module, key, signature })
    }

    /// Whether the key has signed exactly this module.
    pub fn is_valid(&self) -> bool {
        UnparsedPublicKey::new(&ED25519, self.key).verify(self.module, self.signature).is_ok()
    }
}

/// Signs a module. An earlier signature is replaced.
pub fn sign(file: &[u8], key: &Ed25519KeyPair) -> Vec<u8> {
    let module = SignedModule::parse(file).map_or(file, |signed| signed.module);
    [module, HEAD, key.public_key().as_ref(), key.sign(module).as_ref()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_changed_byte_of_a_signed_module_is_valid() {
        let key = |seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
        let is_valid = |file: &[u8]| SignedModule::parse(file).is_some_and(|signed| signed.is_valid());
        let signed = sign(b"a module", &key(1));
        assert!(is_valid(&signed) && !is_valid(b"a module"));
        assert_eq!(usize::from(HEAD[1]), signed.len() - b"a module".len() - 2);
        for position in 0..signed.len() {
            let mut changed = signed.clone();
            changed[position] ^= 1;
            assert!(!is_valid(&changed), "{position}");
        }
        assert_eq!(sign(&signed, &key(2)), sign(b"a module", &key(2)));
    }
}
