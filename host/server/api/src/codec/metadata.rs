//! The metadata of writes and reads, and of their replies, whichever service they come by. It stands for the fields of
//! `WriteCall`, `ReadCall` and `CallReply`.

use std::num::ParseIntError;

use bytes::Bytes;
use telegraft_proto::{
    ORIGIN_METADATA,
    v1::{CallReply, Consistency, ReadCall, WriteCall},
};
use telegraft_server_base::refusal::Refusal;
use tonic::{
    Response,
    metadata::{MetadataMap, MetadataValue},
};

/// Metadata of a write: the client's id, a part of the write's session.
pub const CLIENT_ID: &str = "telegraft-client-id";
/// Metadata of a write: the client's number for this request, a part of the write's session.
pub const REQUEST_ID: &str = "telegraft-request-id";
/// Metadata of a write: the log index from which it is refused, as `INDEX` or `INDEX@ORIGIN`.
const EXPIRES_INDEX: &str = "telegraft-expires-index";
/// Metadata of a write: the time of its first attempt, in milliseconds since the Unix epoch.
pub const FIRST_ATTEMPT: &str = "telegraft-first-attempt-ms";
/// The earliest plausible first attempt, in 2001. Times in seconds are far smaller.
const FIRST_ATTEMPT_MS_MIN: u64 = 1_000_000_000_000;
/// All metadata of a write.
const WRITE_OPTIONS: [&str; 4] = [CLIENT_ID, REQUEST_ID, EXPIRES_INDEX, FIRST_ATTEMPT];
/// Metadata of a read: `local`, `linearizable` or `at-least:INDEX`.
pub const CONSISTENCY: &str = "telegraft-consistency";
/// Metadata of a reply: the log index at which a write was first applied, or whose state a read has seen.
pub const INDEX: &str = "telegraft-index";
/// Metadata of the response to a subscription: the position after which it begins. Other streams have it too, because
/// hosts recognize a stream by it.
pub const POSITION_METADATA: &str = "telegraft-position";
/// Metadata of the response to a module's stream that writes. However such a stream ends, its steps may be applied.
pub const STREAM_WRITES: &str = "telegraft-stream-writes";
/// Metadata of an answer for which the call has waited. The host that the client has called removes it, and checks the
/// client's credentials again.
pub const WAITED: &str = "telegraft-waited";

/// Adds the options in a call's metadata to its write.
///
/// # Errors
///
/// Fails if one is malformed, or if the write's own field has another value.
pub fn add_to_write(metadata: &MetadataMap, write: &mut WriteCall) -> Result<(), Refusal> {
    let (client_id, request_id) = session(metadata)?;
    let (expires_index, origin) = expires_index(metadata)?;
    merge(CLIENT_ID, client_id, &mut write.client_id)?;
    merge(REQUEST_ID, request_id, &mut write.request_id)?;
    merge(EXPIRES_INDEX, expires_index, &mut write.expires_index)?;
    merge(EXPIRES_INDEX, origin.to_owned(), &mut write.origin)?;
    merge(FIRST_ATTEMPT, first_attempt_ms(metadata)?, &mut write.first_attempt_ms)?;
    // The machine would take such a time until it first forgets a session, so the mistake would pass a client's tests.
    if (1..FIRST_ATTEMPT_MS_MIN).contains(&write.first_attempt_ms) {
        let time = write.first_attempt_ms;
        return Err(Refusal::bad_call(format!(
            "the time of the first attempt, {time}, must be in milliseconds, not seconds"
        )));
    }
    Ok(())
}

/// Like [`add_to_write`], for a read.
pub fn add_to_read(metadata: &MetadataMap, read: &mut ReadCall) -> Result<(), Refusal> {
    let ReadConsistency { consistency, min_index, origin } = consistency(metadata)?;
    merge(CONSISTENCY, consistency.into(), &mut read.consistency)?;
    merge(CONSISTENCY, min_index, &mut read.min_index)?;
    merge(CONSISTENCY, origin.to_owned(), &mut read.origin)
}

/// Sets a field of a call's message to the value of the metadata `key`. Either may be unset.
fn merge<T: Default + PartialEq>(key: &str, value: T, field: &mut T) -> Result<(), Refusal> {
    if *field == T::default() {
        *field = value;
    } else if value != T::default() && value != *field {
        let message = format!("the metadata `{key}` and the call's message say different things: set only one of them");
        return Err(Refusal::bad_call(message));
    }
    Ok(())
}

/// Refuses the options that belong to a single call, in the metadata of a `ClientStream`.
pub fn refuse_call_options(metadata: &MetadataMap) -> Result<(), Refusal> {
    let Some(key) = WRITE_OPTIONS.into_iter().chain([CONSISTENCY]).find(|key| metadata.contains_key(*key)) else {
        return Ok(());
    };
    Err(Refusal::bad_call(format!(
        "the metadata `{key}` cannot hold for all calls of a ClientStream: set the fields of each call instead"
    )))
}

/// Refuses the options of a single write, in the metadata of a module's stream that writes.
pub fn refuse_write_options(metadata: &MetadataMap) -> Result<(), Refusal> {
    let Some(key) = WRITE_OPTIONS.into_iter().find(|key| metadata.contains_key(*key)) else { return Ok(()) };
    Err(Refusal::bad_call(format!(
        "the metadata `{key}` is for unary writes: a stream that is sent again is applied again, so leave it out"
    )))
}

/// The write of a method with this metadata.
pub fn write_call(
    machine: String,
    method: String,
    metadata: &MetadataMap,
    payload: Bytes,
) -> Result<WriteCall, Refusal> {
    let mut write = WriteCall { machine, method, payload, ..WriteCall::default() };
    add_to_write(metadata, &mut write).map(|()| write)
}

/// The response with a reply.
pub fn response(reply: CallReply) -> Response<Bytes> {
    let mut response = Response::new(reply.payload);
    add_index(response.metadata_mut(), reply.index, reply.origin);
    response
}

/// Adds the index of a reply and its origin to the metadata of a response.
pub fn add_index(metadata: &mut MetadataMap, index: u64, origin: String) {
    let mut index = MetadataValue::from(index);
    // A sensitive value stays out of the connection's HPACK table. The index is new with almost every reply, so
    // searching the table for it would be wasted.
    index.set_sensitive(true);
    metadata.insert(INDEX, index);
    if let Ok(origin) = MetadataValue::try_from(Bytes::from(origin)) {
        metadata.insert(ORIGIN_METADATA, origin);
    }
}

/// The value of a key.
pub fn text<'a>(metadata: &'a MetadataMap, key: &str) -> Result<Option<&'a str>, Refusal> {
    metadata
        .get(key)
        .map(|value| {
            let refuse = |e| Refusal::bad_call(format!("the metadata `{key}` must be ASCII text")).caused_by(e);
            value.to_str().map_err(refuse)
        })
        .transpose()
}

/// Reads a call's client id and request id from its metadata. A call without a session has an empty client id and the
/// request id 0. A client id without a request id is refused.
fn session(metadata: &MetadataMap) -> Result<(String, u64), Refusal> {
    let client_id = text(metadata, CLIENT_ID)?.unwrap_or_default().to_owned();
    let request_id = match text(metadata, REQUEST_ID)? {
        None if client_id.is_empty() => 0,
        None => return Err(Refusal::bad_call(format!("the metadata `{CLIENT_ID}` needs `{REQUEST_ID}` as well"))),
        Some(number) => number.parse().map_err(|e: ParseIntError| {
            Refusal::bad_call(format!("the metadata `{REQUEST_ID}` must be a whole number, not `{number}`"))
                .caused_by(e)
        })?,
    };
    Ok((client_id, request_id))
}

/// Parses `INDEX` or `INDEX@ORIGIN`.
pub fn index_and_origin(text: &str) -> Result<(u64, &str), ParseIntError> {
    let (index, origin) = text.split_once('@').unwrap_or((text, ""));
    Ok((index.parse()?, origin))
}

fn expires_index(metadata: &MetadataMap) -> Result<(u64, &str), Refusal> {
    let Some(index) = text(metadata, EXPIRES_INDEX)? else { return Ok((0, "")) };
    index_and_origin(index).map_err(|e: ParseIntError| {
        Refusal::bad_call(format!("the metadata `{EXPIRES_INDEX}` must be a log index, not `{index}`")).caused_by(e)
    })
}

/// The time of a write's first attempt; 0 if the metadata has none.
fn first_attempt_ms(metadata: &MetadataMap) -> Result<u64, Refusal> {
    let Some(time) = text(metadata, FIRST_ATTEMPT)? else { return Ok(0) };
    time.parse().map_err(|e: ParseIntError| {
        let message = format!("the metadata `{FIRST_ATTEMPT}` must be milliseconds since the Unix epoch, not `{time}`");
        Refusal::bad_call(message).caused_by(e)
    })
}

/// How current a read must be.
#[derive(Debug, PartialEq, Eq)]
pub struct ReadConsistency<'a> {
    /// The kind of consistency.
    pub consistency: Consistency,
    /// For `at-least`, the index that the replica must have applied. Otherwise 0.
    pub min_index: u64,
    /// The origin of the machine to which `min_index` belongs, or empty.
    pub origin: &'a str,
}

/// The consistency that the metadata of a read asks for.
pub fn consistency(metadata: &MetadataMap) -> Result<ReadConsistency<'_>, Refusal> {
    let without_index = |consistency| ReadConsistency { consistency, min_index: 0, origin: "" };
    match text(metadata, CONSISTENCY)? {
        None => Ok(without_index(Consistency::Unspecified)),
        Some("local") => Ok(without_index(Consistency::Local)),
        Some("linearizable") => Ok(without_index(Consistency::Linearizable)),
        Some(other) => match other.strip_prefix("at-least:").and_then(|index| index_and_origin(index).ok()) {
            Some((min_index, origin)) => Ok(ReadConsistency { consistency: Consistency::AtLeast, min_index, origin }),
            None => Err(Refusal::bad_call(format!(
                "the metadata `{CONSISTENCY}` must be `local`, `linearizable` or `at-least:INDEX`, not `{other}`"
            ))),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata(pairs: &[(&'static str, &str)]) -> MetadataMap {
        let mut map = MetadataMap::new();
        for (key, value) in pairs {
            map.insert(*key, value.parse().unwrap());
        }
        map
    }

    #[test]
    fn a_session_needs_both_of_its_parts() {
        assert_eq!(session(&metadata(&[])).unwrap(), (String::new(), 0));
        assert_eq!(session(&metadata(&[(CLIENT_ID, "a"), (REQUEST_ID, "7")])).unwrap(), ("a".into(), 7));
        assert!(session(&metadata(&[(CLIENT_ID, "a")])).is_err());
        assert!(session(&metadata(&[(CLIENT_ID, "a"), (REQUEST_ID, "x")])).is_err());
    }

    #[test]
    fn metadata_fills_in_a_message_and_must_not_contradict_it() {
        let given = metadata(&[(CLIENT_ID, "a"), (REQUEST_ID, "7"), (FIRST_ATTEMPT, "1799142000000")]);
        let mut write = WriteCall { client_id: "a".into(), expires_index: 9, ..WriteCall::default() };
        add_to_write(&given, &mut write).unwrap();
        assert_eq!([write.request_id, write.first_attempt_ms, write.expires_index], [7, 1_799_142_000_000, 9]);
        assert!(add_to_write(&metadata(&[(FIRST_ATTEMPT, "1799142000")]), &mut WriteCall::default()).is_err());
        assert!(add_to_write(&given, &mut WriteCall { request_id: 8, ..WriteCall::default() }).is_err());
        let mut local = ReadCall { consistency: Consistency::Local.into(), ..ReadCall::default() };
        assert!(add_to_read(&metadata(&[(CONSISTENCY, "linearizable")]), &mut local).is_err());
    }

    #[test]
    fn consistency_is_read_from_metadata() {
        let expected = |consistency, min_index, origin| ReadConsistency { consistency, min_index, origin };
        assert_eq!(consistency(&metadata(&[])).unwrap(), expected(Consistency::Unspecified, 0, ""));
        assert_eq!(
            consistency(&metadata(&[(CONSISTENCY, "at-least:9")])).unwrap(),
            expected(Consistency::AtLeast, 9, "")
        );
        assert_eq!(
            consistency(&metadata(&[(CONSISTENCY, "at-least:9@a.1")])).unwrap(),
            expected(Consistency::AtLeast, 9, "a.1")
        );
        assert_eq!(
            consistency(&metadata(&[(CONSISTENCY, "linearizable")])).unwrap(),
            expected(Consistency::Linearizable, 0, "")
        );
        assert!(consistency(&metadata(&[(CONSISTENCY, "at-least:")])).is_err());
        assert!(consistency(&metadata(&[(CONSISTENCY, "eventually")])).is_err());
    }
}
