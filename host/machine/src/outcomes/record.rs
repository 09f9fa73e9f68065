//! [`OutcomeRecord`]: what a replica has found for one entry. Segments and a host's own files encode it alike:
//!
//! | bytes | what |
//! |---|---|
//! | 1 | 0: there is no record, and nothing follows; 1: the digest follows; 2: the digest and a rejection follow |
//! | 8 | the beginning of the [effect digest](crate::agree::chain) after the entry |
//! | 4 | the length of the rejection, big-endian |
//! | that many | the rejection's cause ([`Cause::encode`]) |

use bytes::{Buf as _, BufMut as _, Bytes};
use telegraft_ports::{Cause, Outcome, Rejection};

use crate::state::schema::EffectDigest;

/// The values of a record's first byte.
const NO_RECORD: u8 = 0;
const DIGEST: u8 = 1;
const DIGEST_AND_REJECTION: u8 = 2;

/// The number of bytes that are kept of an effect digest. One equal digest confirms all entries before it, so a replay
/// that differs must not meet one by chance, even among billions of entries.
const DIGEST_BYTES: usize = 8;

/// What a replica has found for one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutcomeRecord {
    digest: [u8; DIGEST_BYTES],
    /// The encoded cause for which the host has rejected the entry's run. Empty if it has not.
    rejection: Bytes,
}

/// Why bytes are not a record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MalformedRecord;

impl OutcomeRecord {
    /// `rejection` is from [`host_rejection`].
    pub(crate) fn new(effects: &EffectDigest, rejection: Bytes) -> Self {
        Self { digest: effects.first_chunk().copied().unwrap_or_default(), rejection }
    }

    /// Whether the two have the same effects, of their entry and of all before it.
    pub(crate) fn has_same_effects(&self, other: &Self) -> bool {
        self.digest == other.digest
    }

    /// The host's rejection of the entry. `None` if there is none, or if only a later version knows its cause. In that
    /// case the entry runs, and the digest shows the difference.
    pub(crate) fn rejection(&self) -> Option<Rejection> {
        Cause::decode(&self.rejection).map(Rejection::from)
    }

    /// The size of the rejection, which is the only part that can be large.
    pub(crate) fn rejection_bytes(&self) -> usize {
        self.rejection.len()
    }

    /// Appends the encoding of a record, or of its absence.
    pub(crate) fn encode(record: Option<&Self>, to: &mut Vec<u8>) {
        let Some(Self { digest, rejection }) = record else { return to.put_u8(NO_RECORD) };
        to.put_u8(if rejection.is_empty() { DIGEST } else { DIGEST_AND_REJECTION });
        to.put_slice(digest);
        if !rejection.is_empty() {
            to.put_u32(rejection.len() as u32);
            to.put_slice(rejection);
        }
    }

    /// Takes a record, or its absence, from the front of `rest`.
    pub(crate) fn decode(rest: &mut Bytes) -> Result<Option<Self>, MalformedRecord> {
        let has_rejection = match rest.try_get_u8() {
            Ok(NO_RECORD) => return Ok(None),
            Ok(DIGEST) => false,
            Ok(DIGEST_AND_REJECTION) => true,
            _ => return Err(MalformedRecord),
        };
        let mut digest = [0; DIGEST_BYTES];
        rest.try_copy_to_slice(&mut digest).map_err(|_| MalformedRecord)?;
        if !has_rejection {
            return Ok(Some(Self { digest, rejection: Bytes::new() }));
        }
        let length = rest.try_get_u32().map_err(|_| MalformedRecord)? as usize;
        if length > rest.len() {
            return Err(MalformedRecord);
        }
        Ok(Some(Self { digest, rejection: rest.split_to(length) }))
    }
}

/// The encoded cause for which the host has rejected a run with this outcome. Empty for an answer of the module itself.
///
/// All of the host's causes count, and not only [`Cause::LimitReached`]. A limit also appears as a trap, within a
/// failed migration, as a refused module, or as the text of a refused row, and a list of those would miss the next one.
/// A rejected run has no effects, so it is always right to repeat its rejection.
pub(crate) fn host_rejection(outcome: &Outcome) -> Bytes {
    match outcome {
        Ok(_) | Err(Rejection { cause: Cause::Module { .. } | Cause::ModuleStatus { .. } }) => Bytes::new(),
        // Such a write is applied, so it must run.
        Err(Rejection { cause }) if cause.defers_answer() => Bytes::new(),
        Err(Rejection { cause }) => cause.encode().into(),
    }
}
