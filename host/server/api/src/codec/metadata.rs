//! The metadata of the calls of a module's own service, and of their replies. It stands for the fields of `WriteCall`,
//! `ReadCall` and `CallReply`.

use std::num::ParseIntError;

use bytes::Bytes;
use telegraft_proto::{
    ORIGIN_METADATA,
    v1::{CallReply, Consistency, WriteCall},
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
/// Metadata of a read: `local`, `linearizable` or `at-least:INDEX`.
pub const CONSISTENCY: &str = "telegraft-consistency";
/// Metadata of a reply: the log index at which the call was applied or read.
const INDEX: &str = "telegraft-index";

/// The write of a method with this metadata.
pub fn write_call(
    machine: String,
    method: String,
    metadata: &MetadataMap,
    payload: Bytes,
) -> Result<WriteCall, Refusal> {
    let (client_id, request_id) = session(metadata)?;
    let (expires_index, origin) = expires_index(metadata)?;
    Ok(WriteCall { machine, method, payload, client_id, request_id, expires_index, origin: origin.to_owned() })
}

/// The response with a reply.
pub fn response(reply: CallReply) -> Response<Bytes> {
    let mut response = Response::new(reply.payload);
    let mut index = MetadataValue::from(reply.index);
    // A sensitive value stays out of the connection's HPACK table. The index is new with almost every reply, so
    // searching the table for it would be wasted.
    index.set_sensitive(true);
    response.metadata_mut().insert(INDEX, index);
    if let Ok(origin) = MetadataValue::try_from(Bytes::from(reply.origin)) {
        response.metadata_mut().insert(ORIGIN_METADATA, origin);
    }
    response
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
fn index_and_origin(text: &str) -> Result<(u64, &str), ParseIntError> {
    let (index, origin) = text.split_once('@').unwrap_or((text, ""));
    Ok((index.parse()?, origin))
}

fn expires_index(metadata: &MetadataMap) -> Result<(u64, &str), Refusal> {
    let Some(index) = text(metadata, EXPIRES_INDEX)? else { return Ok((0, "")) };
    index_and_origin(index).map_err(|e: ParseIntError| {
        Refusal::bad_call(format!("the metadata `{EXPIRES_INDEX}` must be a log index, not `{index}`")).caused_by(e)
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
        None | Some("local") => Ok(without_index(Consistency::Local)),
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
    fn consistency_is_read_from_metadata() {
        let expected = |consistency, min_index, origin| ReadConsistency { consistency, min_index, origin };
        assert_eq!(consistency(&metadata(&[])).unwrap(), expected(Consistency::Local, 0, ""));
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
