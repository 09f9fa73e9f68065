//! The encoding of a plain machine's state.
//!
//! `TGPLAIN1`, then integers as little-endian u64 and byte strings preceded by their length: applied index; number of
//! pairs, and each as key, version, value; number of stored replies, and each as index, client, request, hash of the
//! call, status code (0 for a reply), reply or message; finally the state's digest.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use telegraft_ports::{Code, Outcome, Rejection};

use super::{State, StoredReply, StoredValue, code_and_text};

const MAGIC: &[u8] = b"TGPLAIN1";

impl State {
    /// Encodes the whole state for a snapshot, in the format that the head of this file describes.
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(64 * (1 + self.pairs.len() + self.stored_replies.len()));
        out.put_slice(MAGIC);
        out.put_u64_le(self.applied);
        out.put_u64_le(self.pairs.len() as u64);
        for (key, pair) in &self.pairs {
            put_bytes(&mut out, key.as_bytes());
            out.put_u64_le(pair.version);
            put_bytes(&mut out, &pair.value);
        }
        out.put_u64_le(self.stored_replies.len() as u64);
        for reply in &self.stored_replies {
            out.put_u64_le(reply.index);
            put_bytes(&mut out, reply.client.as_bytes());
            out.put_u64_le(reply.request);
            out.put_u64_le(reply.call_hash);
            let (code, text) = code_and_text(&reply.outcome);
            out.put_u64_le(code);
            put_bytes(&mut out, &text);
        }
        out.put_u64_le(self.digest);
        out.into()
    }

    /// Decodes a state. Returns `None` if the bytes are not one, or do not match the digest that they contain.
    pub(super) fn decode(data: &Bytes) -> Option<State> {
        let mut data = data.clone();
        let mut state = State::default();
        if data.try_get_u64().ok()?.to_be_bytes() != MAGIC {
            return None;
        }
        state.applied = data.try_get_u64_le().ok()?;
        for _ in 0..data.try_get_u64_le().ok()? {
            let key = get_text(&mut data)?;
            let version = data.try_get_u64_le().ok()?;
            let pair = StoredValue::new(&key, version, get_bytes(&mut data)?);
            state.digest = state.digest.wrapping_add(pair.hash);
            state.pairs.insert(key, pair);
        }
        for _ in 0..data.try_get_u64_le().ok()? {
            let at = data.try_get_u64_le().ok()?;
            let client: Arc<str> = Arc::from(get_text(&mut data)?);
            let request = data.try_get_u64_le().ok()?;
            let call = data.try_get_u64_le().ok()?;
            let remembered = StoredReply::new(at, Arc::clone(&client), request, call, get_outcome(&mut data)?);
            state.digest = state.digest.wrapping_add(remembered.hash);
            state.stored_replies.push_back(remembered);
            state.by_request.insert((client, request), at);
        }
        let digest = data.try_get_u64_le().ok()?;
        (data.is_empty() && digest == state.digest).then_some(state)
    }
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u64_le(bytes.len() as u64);
    out.put_slice(bytes);
}

fn get_bytes(data: &mut Bytes) -> Option<Bytes> {
    let len = usize::try_from(data.try_get_u64_le().ok()?).ok()?;
    // Copy the bytes, so that one small value does not keep a whole snapshot in memory.
    (len <= data.len()).then(|| Bytes::copy_from_slice(&data.split_to(len)))
}

fn get_text(data: &mut Bytes) -> Option<String> {
    String::from_utf8(get_bytes(data)?.into()).ok()
}

/// Reads the outcome of a stored reply: the code 0 and the reply, or the code and the message of a rejection. Returns
/// `None` if `data` is malformed.
fn get_outcome(data: &mut Bytes) -> Option<Outcome> {
    let code = data.try_get_u64_le().ok()?;
    let text = get_bytes(data)?;
    if code == 0 {
        return Some(Ok(text));
    }
    // The codes that a plain machine can return.
    let codes = [Code::InvalidArgument, Code::NotFound, Code::FailedPrecondition, Code::Unimplemented];
    let code = codes.into_iter().find(|known| *known as u64 == code)?;
    Some(Err(Rejection::module(code, String::from_utf8(text.into()).ok()?)))
}
