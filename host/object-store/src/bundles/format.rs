//! The content of a bundle, and of a key. Numbers are big-endian.
//!
//! | bytes of a bundle | what |
//! |---|---|
//! | 8 | `TGBUNDLE` |
//! | 4 | the version of the format, 1 |
//! | up to the digest | the table: a Protobuf message whose field 1 is a [`TableRow`] for each part, sorted by group |
//! | 32 | SHA-256 of everything before. This ends the *head*, whose size is in the file's name |
//! | the rest | the parts |
//!
//! A part is the file of a segment that has all its modules, encrypted by AES-128-GCM. The nonce is 4 zero bytes and the
//! bundle's number in 8 bytes. A key encrypts at most one part of each bundle, so no nonce is repeated.
//!
//! | bytes of a key | what |
//! |---|---|
//! | 16 | the key |
//! | 32 | SHA-256 of those bytes |

use std::{fmt, ops::Range, time::SystemTime};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use prost::Message;
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use telegraft_ports::Digest;
use telegraft_raft::Index;

use super::names::{BundleFile, KEY_BUNDLES_MAX, KeyFile, WriterId};
use crate::names::SegmentFile;

const MAGIC: &[u8; 8] = b"TGBUNDLE";
const FORMAT: u32 = 1;
/// Maximum size of a head or a part that is read, in bytes. Hosts write far smaller ones.
pub(super) const SECTION_BYTES_MAX: u32 = 16 << 20;

/// The key of one machine's parts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct BundleKey([u8; 16]);

impl BundleKey {
    /// The size of a key's file, in bytes.
    pub(super) const FILE_BYTES: u64 = 48;

    /// A new key.
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// The content of its file.
    pub fn encode(&self) -> Bytes {
        [&self.0[..], &Digest::of(&self.0).0].concat().into()
    }

    /// The key in a file; `None` if that is damaged.
    pub(super) fn decode(file: &[u8]) -> Option<Self> {
        let key = Self(*file.first_chunk()?);
        (key.encode() == file).then_some(key)
    }

    /// The segment's file that is in a part of the bundle with this number; `None` if the part is damaged.
    pub(super) fn decrypt(&self, number: u64, mut part: Vec<u8>) -> Option<Bytes> {
        let plain_bytes = self.cipher()?.open_in_place(nonce(number), Aad::empty(), &mut part).ok()?.len();
        part.truncate(plain_bytes);
        Some(part.into())
    }

    fn cipher(&self) -> Option<LessSafeKey> {
        UnboundKey::new(&AES_128_GCM, &self.0).ok().map(LessSafeKey::new)
    }
}

/// Does not show the key.
impl fmt::Debug for BundleKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BundleKey")
    }
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[4..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// What a bundle says of one part.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TableRow {
    /// The machine's group.
    #[prost(uint64, tag = "1")]
    pub group: u64,
    /// The machine's name, which leads to the folder with the key.
    #[prost(string, tag = "2")]
    pub machine: String,
    /// [`KeyFile::first`] of the part's key.
    #[prost(uint64, tag = "3")]
    key_first: Index,
    /// [`KeyFile::number`] of the part's key.
    #[prost(uint64, tag = "4")]
    key_number: u64,
    /// The part's first entry.
    #[prost(uint64, tag = "5")]
    first: Index,
    /// The part's last entry.
    #[prost(uint64, tag = "6")]
    last: Index,
    /// The newest time of its entries, in microseconds since the Unix epoch.
    #[prost(uint64, tag = "7")]
    time_us: u64,
    /// Where the part begins, counted from the end of the head.
    #[prost(uint32, tag = "8")]
    offset: u32,
    /// The size of the encrypted part.
    #[prost(uint32, tag = "9")]
    bytes: u32,
}

impl TableRow {
    /// The part's key, in a bundle of this writer.
    pub fn key(&self, writer: WriterId) -> KeyFile {
        KeyFile { first: self.key_first, writer, number: self.key_number }
    }

    /// The entries in the part.
    pub fn segment(&self) -> SegmentFile {
        SegmentFile { first: self.first, last: self.last, time_us: self.time_us }
    }

    /// The part's place in its bundle.
    pub(super) fn range(&self, bundle: &BundleFile) -> Range<u64> {
        let start = u64::from(bundle.head_bytes) + u64::from(self.offset);
        start..start + u64::from(self.bytes)
    }

    fn is_plausible(&self) -> bool {
        SegmentFile::from_name(&self.segment().name()).is_some() && (1..=SECTION_BYTES_MAX).contains(&self.bytes)
    }
}

#[derive(Message)]
struct Table {
    #[prost(message, repeated, tag = "1")]
    rows: Vec<TableRow>,
}

/// The rows in the head of a bundle, sorted by group. Fails if the head is damaged, or of a later format.
pub(super) fn decode_head(head: &[u8]) -> anyhow::Result<Vec<TableRow>> {
    const DAMAGED: &str = "it is damaged or incomplete";
    let (content, digest) = head.split_last_chunk::<32>().context(DAMAGED)?;
    ensure!(Digest::of(content).0 == *digest, DAMAGED);
    let (format, table) = content.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk).context(DAMAGED)?;
    let format = u32::from_be_bytes(*format);
    ensure!(
        format == FORMAT,
        "it has format {format}, and this version reads format {FORMAT}: use the version that made it"
    );
    let rows = Table::decode(table).context(DAMAGED)?.rows;
    ensure!(rows.is_sorted_by(|a, b| a.group < b.group) && rows.iter().all(TableRow::is_plausible), DAMAGED);
    Ok(rows)
}

/// A bundle that is being filled.
pub struct BundleBuilder {
    writer: WriterId,
    number: u64,
    rows: Vec<TableRow>,
    parts: Vec<u8>,
}

impl BundleBuilder {
    /// An empty bundle. The writer must never use its number again.
    pub fn new(writer: WriterId, number: u64) -> Self {
        Self { writer, number, rows: Vec::new(), parts: Vec::new() }
    }

    /// Adds the part of a machine. `file` is the encoded `segment`.
    ///
    /// # Errors
    ///
    /// If the group is not higher than those that were added before, the key is used up, or the file cannot be
    /// encrypted.
    pub fn add(
        &mut self,
        group: u64,
        machine: &str,
        key_file: KeyFile,
        key: &BundleKey,
        segment: SegmentFile,
        mut file: Vec<u8>,
    ) -> anyhow::Result<()> {
        ensure!(self.rows.last().is_none_or(|row| row.group < group), "the parts of a bundle are out of order");
        ensure!(self.number.saturating_sub(key_file.number) < KEY_BUNDLES_MAX, "the key of a part is used up");
        key.cipher()
            .and_then(|cipher| cipher.seal_in_place_append_tag(nonce(self.number), Aad::empty(), &mut file).ok())
            .context("a part of a bundle cannot be encrypted")?;
        self.rows.push(TableRow {
            group,
            machine: machine.to_owned(),
            key_first: key_file.first,
            key_number: key_file.number,
            first: segment.first,
            last: segment.last,
            time_us: segment.time_us,
            offset: u32::try_from(self.parts.len())?,
            bytes: u32::try_from(file.len())?,
        });
        self.parts.append(&mut file);
        Ok(())
    }

    /// The bundle's name and content. See [`BundleFile::keys_end`] for the time.
    ///
    /// # Errors
    ///
    /// If the table is too large.
    pub fn finish(mut self, keys_end: SystemTime) -> anyhow::Result<(BundleFile, Bytes)> {
        let mut content = [&MAGIC[..], &FORMAT.to_be_bytes(), &Table { rows: self.rows }.encode_to_vec()].concat();
        content.extend(Digest::of(&content).0);
        let head_bytes = u32::try_from(content.len())?;
        ensure!(head_bytes <= SECTION_BYTES_MAX, "a bundle has too many parts");
        content.append(&mut self.parts);
        let seconds = keys_end.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs() + 1;
        let keys_end_seconds = u32::try_from(seconds).unwrap_or(u32::MAX);
        Ok((BundleFile { writer: self.writer, number: self.number, keys_end_seconds, head_bytes }, content.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_of_a_bundle_and_of_its_key_is_checked() {
        let key = BundleKey::random();
        let key_file = KeyFile { first: 5, writer: 1, number: 2 };
        let segment = SegmentFile { first: 5, last: 8, time_us: 9 };
        let mut builder = BundleBuilder::new(1, 3);
        builder.add(7, "orders", key_file, &key, segment, b"entries".to_vec()).unwrap();
        assert!(builder.add(7, "orders", key_file, &key, segment, Vec::new()).is_err(), "a nonce would be repeated");
        let (bundle, content) = builder.finish(SystemTime::now()).unwrap();
        let read = |content: &[u8], key_content: &[u8]| {
            let row = decode_head(&content[..bundle.head_bytes as usize]).ok()?.pop()?;
            assert_eq!((row.key(1), row.segment()), (key_file, segment));
            let range = row.range(&bundle);
            let part = content[range.start as usize..range.end as usize].to_vec();
            BundleKey::decode(key_content)?.decrypt(bundle.number, part)
        };
        let flipped = |content: &[u8], at: usize| {
            let mut flipped = content.to_vec();
            flipped[at] ^= 1;
            flipped
        };
        let key_content = key.encode();
        assert_eq!(read(&content, &key_content).unwrap(), "entries");
        assert!(!content.windows(7).any(|window| window == b"entries"));
        assert!((0..content.len()).all(|at| read(&flipped(&content, at), &key_content).is_none()));
        assert!((0..key_content.len()).all(|at| read(&content, &flipped(&key_content, at)).is_none()));
        assert_eq!(read(&content, &BundleKey::random().encode()), None);
    }
}
