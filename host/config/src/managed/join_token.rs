//! The join token: all that a new host needs to find its cluster, to recognize it, and to be admitted.
//!
//! Its text is `tgj_` and these bytes in base64url without padding. Numbers are big-endian, and a text is its length in
//! two bytes followed by its ASCII characters.
//!
//! | bytes | content |
//! |---|---|
//! | 1 | the version, which is 1 |
//! | 2 | the number of all bytes, by which a truncated token is recognized |
//! | 32 | the pin of the client CA |
//! | a text | the cluster's id |
//! | a text | the secret of the invitation |
//! | 1 to 5 texts | the peer addresses of members |
//! | 4 | the beginning of the SHA-256 of all earlier bytes |

use std::{path::Path, str::FromStr};

use anyhow::{Context as _, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use http::uri::Authority;
use telegraft_ports::{Digest, input};

use super::{
    pin::CaPin,
    secrets::{TOKEN_PREFIX, TokenSecret},
};

const PREFIX: &str = "tgj_";
const VERSION: u8 = 1;
/// The version and the length.
const HEADER_BYTES: usize = 3;
const HEADER_CHARACTERS: usize = 4;
const CHECKSUM_BYTES: usize = 4;
const ADDRESSES_MAX: usize = 5;
/// Maximum length of an address or a cluster's id, in bytes: that of a DNS name with a port.
const WORD_BYTES_MAX: usize = 260;
/// Maximum length of a token with its whitespace, in bytes. No token has a quarter of it.
const TEXT_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a file with a token, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// An invitation to one cluster. It has no `Display`, and its `Debug` hides the secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    cluster_id: String,
    pin: CaPin,
    secret: TokenSecret,
    addresses: Vec<String>,
}

/// Why a text is not a join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenError {
    /// There is only whitespace.
    #[error("the join token is empty: `telegraft cluster invite` prints one")]
    Empty,
    /// The text is a token for calls.
    #[error("this is an access token, but a join token begins with `tgj_`: `telegraft cluster invite` prints one")]
    AccessToken,
    /// The text is something else.
    #[error("this is not a join token, which begins with `tgj_`: `telegraft cluster invite` prints one")]
    NotAToken,
    /// The end is missing.
    #[error("the join token is incomplete: copy it again, up to its last character")]
    Truncated,
    /// Characters were changed or added.
    #[error("the join token is damaged: copy it again, with nothing after it")]
    Damaged,
    /// The format is unknown.
    #[error("the join token is from a later version of Telegraft: give this host the version that the cluster runs")]
    LaterVersion,
}

impl JoinToken {
    /// Creates a token with the first five of the `addresses`, each of which is `name:port`.
    ///
    /// # Errors
    ///
    /// Fails if there is no address, or if an address or the id is malformed.
    pub fn new(cluster_id: &str, pin: CaPin, secret: TokenSecret, addresses: &[String]) -> anyhow::Result<Self> {
        let is_word =
            |text: &str| (1..=WORD_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
        ensure!(is_word(cluster_id), "the cluster's id is malformed");
        let addresses: Vec<String> = addresses.iter().take(ADDRESSES_MAX).cloned().collect();
        ensure!(!addresses.is_empty(), "a join token needs the peer address of a member");
        for address in &addresses {
            let has_port = Authority::from_str(address).is_ok_and(|parsed| parsed.port_u16().is_some());
            ensure!(is_word(address) && has_port, "the peer address {address:?} is not of the form name:port");
        }
        Ok(Self { cluster_id: cluster_id.to_owned(), pin, secret, addresses })
    }

    /// Reads the token in a file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or has no token. The error does not name the file, because the path may be a
    /// token that was given in its place.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let text = input::bytes(path, FILE_BYTES_MAX).and_then(|bytes| input::decode(&bytes));
        Ok(Self::parse(&text.context("the file with the join token cannot be read")?)?)
    }

    /// Parses a token. Ignores quotes around it, byte order marks, and all whitespace, so it may be wrapped into lines.
    ///
    /// # Errors
    ///
    /// Says what is wrong, without quoting the text.
    pub fn parse(text: &str) -> Result<Self, JoinTokenError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(JoinTokenError::NotAToken);
        }
        let text = text.replace(|character: char| character.is_whitespace() || character == '\u{feff}', "");
        let text = text.trim_matches(['"', '\'']);
        let Some(encoded) = text.strip_prefix(PREFIX) else {
            return Err(if text.is_empty() {
                JoinTokenError::Empty
            } else if text.starts_with(TOKEN_PREFIX) {
                JoinTokenError::AccessToken
            } else {
                JoinTokenError::NotAToken
            });
        };
        let length = announced_length(encoded)?;
        if encoded.len() < (length * 4).div_ceil(3) {
            return Err(JoinTokenError::Truncated);
        }
        let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| JoinTokenError::Damaged)?;
        if bytes.len() != length {
            return Err(JoinTokenError::Damaged);
        }
        Self::from_bytes(&bytes).ok_or(JoinTokenError::Damaged)
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (content, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        if !Digest::of(content).0.starts_with(checksum) {
            return None;
        }
        let (pin, mut rest) = content.get(HEADER_BYTES..)?.split_first_chunk::<32>()?;
        let mut texts = Vec::new();
        while !rest.is_empty() {
            let (length, after_length) = rest.split_first_chunk::<2>()?;
            let (text, after_text) = after_length.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
            texts.push(str::from_utf8(text).ok()?.to_owned());
            rest = after_text;
        }
        let [cluster_id, secret, addresses @ ..] = texts.as_slice() else { return None };
        Self::new(cluster_id, CaPin(Digest(*pin)), TokenSecret::parse(secret).ok()?, addresses).ok()
    }

    /// The token's text, which must not get into a log or an error.
    pub fn encode(&self) -> String {
        // The constructors limit all lengths to far less than the maximum.
        let length_bytes = |length: usize| u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes();
        let CaPin(Digest(pin)) = self.pin;
        let mut fields = pin.to_vec();
        let addresses = self.addresses.iter().map(String::as_str);
        for text in [self.cluster_id.as_str(), self.secret.expose()].into_iter().chain(addresses) {
            fields.extend(length_bytes(text.len()));
            fields.extend(text.bytes());
        }
        let mut bytes = vec![VERSION];
        bytes.extend(length_bytes(HEADER_BYTES + fields.len() + CHECKSUM_BYTES));
        bytes.extend(fields);
        let Digest(checksum) = Digest::of(&bytes);
        bytes.extend(checksum.into_iter().take(CHECKSUM_BYTES));
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// The id of the cluster that has invited.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// The pin of the cluster's client CA at the time of the invitation.
    pub fn pin(&self) -> CaPin {
        self.pin
    }

    /// The secret of the invitation.
    pub fn secret(&self) -> &TokenSecret {
        &self.secret
    }

    /// The peer addresses of some members, at least one.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }
}

/// Checks the version in a token's header, and returns the number of bytes that the token should have.
fn announced_length(encoded: &str) -> Result<usize, JoinTokenError> {
    let header = encoded.as_bytes().get(..HEADER_CHARACTERS).ok_or(JoinTokenError::Truncated)?;
    match URL_SAFE_NO_PAD.decode(header).as_deref() {
        Ok(&[VERSION, high, low]) => Ok(usize::from(u16::from_be_bytes([high, low]))),
        Ok(&[version, ..]) if version > VERSION => Err(JoinTokenError::LaterVersion),
        _ => Err(JoinTokenError::Damaged),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> JoinToken {
        let addresses = ["10.0.0.1:7401", "[fd00::2]:7401", "three.example:7401"].map(str::to_owned);
        JoinToken::new(&"c".repeat(32), CaPin(Digest::of(b"key")), TokenSecret::random(), &addresses).unwrap()
    }

    #[test]
    fn a_token_survives_pasting_and_saving() {
        let token = example();
        let text = token.encode();
        let (start, end) = text.split_at(70);
        for form in [text.clone(), format!("\u{feff} {start}\r\n  {end}\r\n"), format!("\"{text}\"\n")] {
            assert_eq!(JoinToken::parse(&form).as_ref(), Ok(&token));
        }
        assert!(!format!("{token:?}").contains(token.secret().expose()));
    }

    #[test]
    fn every_truncation_is_named_and_every_changed_character_is_noticed() {
        let text = example().encode();
        for position in PREFIX.len()..text.len() {
            let (start, end) = text.split_at(position);
            assert_eq!(JoinToken::parse(start), Err(JoinTokenError::Truncated), "{position}");
            let other = if end.starts_with('A') { 'B' } else { 'A' };
            assert!(JoinToken::parse(&format!("{start}{other}{}", &end[1..])).is_err(), "{position}");
        }
        assert_eq!(JoinToken::parse(&format!("{text}AAAA")), Err(JoinTokenError::Damaged));
    }

    #[test]
    fn other_texts_are_told_apart() {
        assert_eq!(JoinToken::parse(" \n"), Err(JoinTokenError::Empty));
        assert_eq!(JoinToken::parse(TokenSecret::random().expose()), Err(JoinTokenError::AccessToken));
        assert_eq!(JoinToken::parse("10.0.0.1:7401"), Err(JoinTokenError::NotAToken));
        assert_eq!(JoinToken::parse("tgj_äöü"), Err(JoinTokenError::Damaged));
        let later = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode([VERSION + 1, 0, 0]));
        assert_eq!(JoinToken::parse(&later), Err(JoinTokenError::LaterVersion));
    }
}
