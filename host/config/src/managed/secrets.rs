//! The secret of a token and the keys of secrets, as checked values whose `Debug` shows nothing.

use std::fmt;

use anyhow::ensure;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use telegraft_ports::Digest;

/// The beginning of every token that a cluster creates, by which people and scanners for secrets recognize it.
pub const TOKEN_PREFIX: &str = "tgt_";
/// Minimum length of a token, in bytes. Nothing but its length keeps it from being guessed.
const TOKEN_BYTES_MIN: usize = 24;
/// Maximum length of a token, in bytes.
const TOKEN_BYTES_MAX: usize = 1024;

/// The text with which a caller proves that it has a token.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenSecret(String);

impl TokenSecret {
    /// Creates a secret with 256 random bits.
    pub fn random() -> Self {
        Self(format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())))
    }

    /// Checks a secret. It need not begin with [`TOKEN_PREFIX`].
    ///
    /// # Errors
    ///
    /// Fails unless it is one long word of ASCII characters.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let text = text.trim();
        ensure!(
            (TOKEN_BYTES_MIN..=TOKEN_BYTES_MAX).contains(&text.len())
                && text.bytes().all(|byte| byte.is_ascii_graphic()),
            "a token is one word of {TOKEN_BYTES_MIN} to {TOKEN_BYTES_MAX} ASCII characters"
        );
        Ok(Self(text.to_owned()))
    }

    /// The text itself, which must not get into a log or an error.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// The SHA-256 of the text, which is all that the directory stores.
    pub fn sha256(&self) -> Digest {
        Digest::of(self.0.as_bytes())
    }
}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSecret(..)")
    }
}

/// The keys of secrets, at least one. The first encrypts.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretKeys(Vec<String>);

impl SecretKeys {
    /// Creates one key.
    pub fn random() -> Self {
        Self(vec![Digest(rand::random()).to_string()])
    }

    /// Parses the text of a file such as `secrets.key_file`.
    ///
    /// # Errors
    ///
    /// Fails if it has no key, or a line that is neither a key nor a comment.
    pub fn from_key_file(text: &str) -> anyhow::Result<Self> {
        Self::from_list(text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')))
    }

    pub(super) fn from_list<'a>(keys: impl Iterator<Item = &'a str>) -> anyhow::Result<Self> {
        let keys: Vec<String> = keys.map(|key| key.trim().to_owned()).collect();
        ensure!(!keys.is_empty(), "there is no key of secrets");
        for (index, key) in keys.iter().enumerate() {
            ensure!(key.parse::<Digest>().is_ok(), "key {} does not have 64 hexadecimal digits", index + 1);
        }
        Ok(Self(keys))
    }

    /// The text of a file such as `secrets.key_file`.
    pub fn to_key_file(&self) -> String {
        self.0.join("\n") + "\n"
    }

    pub(super) fn as_list(&self) -> &[String] {
        &self.0
    }
}

impl fmt::Debug for SecretKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKeys(..)")
    }
}
