//! The module's own gRPC service: an unmodified client calls `chat.v1.Chat/SendMessage` on any host. Methods marked
//! `idempotency_level = NO_SIDE_EFFECTS` are reads, those that stream are subscriptions, and the others are writes.

use std::{num::ParseIntError, sync::Arc, time::Instant};

use bytes::Bytes;
use telegraft_directory::Permission;
use telegraft_proto::{
    MACHINE_METADATA, ORIGIN_METADATA,
    v1::{CallReply, Consistency, ReadCall, WriteCall},
};
use telegraft_server_access::who::Who;
use telegraft_server_base::{admission::memory::Weight, refusal::Refusal};
use telegraft_server_cluster::machines::Machines;
use telegraft_server_events::subscriptions::{Subscriptions, watch::OfMethod};
use telegraft_server_member::calling::identity::is_introduced;
use tonic::{
    Request, Response, Status,
    metadata::{MetadataMap, MetadataValue},
};

use super::first::{self, Missed, may_be_first};
use crate::{
    checks::admission::{account_of, arrived},
    codec::{
        compression::{Compression, compress_replies},
        unary,
    },
    events::subscriptions::{Form, POSITION_METADATA, respond},
    request::{message_bytes_max, timeout},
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

/// The gRPC services of all active modules. Gets every call whose service is not one of the host's own.
#[derive(Clone)]
pub struct NativeService {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Their subscriptions.
    pub subscriptions: Arc<Subscriptions>,
}

impl NativeService {
    /// Answers a call.
    pub async fn serve(&self, request: axum::extract::Request) -> axum::response::Response {
        let method = request.uri().path().trim_start_matches('/').to_owned();
        let compression = Compression::of_grpc(request.headers())
            .and_then(|compression| Some((compression, account_of(request.extensions()).ok()?.clone())));
        let request = match unary::read(request, message_bytes_max(&self.machines.shared().host.settings)).await {
            Ok(request) => request,
            Err(failed) => return failed,
        };
        let response = self.answer(method, request).await.map_or_else(Status::into_http, unary::response);
        let response = match compression.filter(|_| !response.headers().contains_key(POSITION_METADATA)) {
            Some((compression, account)) => compress_replies(response, compression, account),
            None => response,
        };
        response.map(axum::body::Body::new)
    }

    async fn answer(&self, method: String, mut request: Request<Bytes>) -> Result<Response<Bytes>, Status> {
        let weight = arrived(&mut request, |payload| payload)?;
        let timeout = timeout(request.metadata().as_ref());
        let (who, host) = (Who::of(request.extensions()), &self.machines.shared().host);
        let machine = text(request.metadata(), MACHINE_METADATA)?.unwrap_or_default();
        let calls = match self.machines.named_for_calls(machine).await {
            Ok(calls) => calls,
            Err(refusal) => {
                let machine = machine.to_owned();
                return Box::pin(self.answer_missed((machine, method), request, refusal, weight)).await.map(response);
            }
        };
        let is_query = calls.is_query(&method, timeout).await?;
        let caller = who.calling(host, if is_query { Permission::Read } else { Permission::Write }, machine)?;
        if is_query && calls.is_subscription(&method) {
            let end = timeout.and_then(|time| Instant::now().checked_add(time));
            let call = OfMethod { method, request: request.into_inner(), after: None, caller };
            let (subscriber, field) = Box::pin(call.subscribe(&self.subscriptions, &calls, timeout, weight)).await?;
            calls.check_name()?;
            return Ok(respond(subscriber, Form::Payloads(field), end));
        }
        let machine = machine.to_owned();
        let reply = if is_query {
            let (consistency, min_index, origin) = consistency(request.metadata())?;
            let (origin, payload) = (origin.to_owned(), request.into_inner());
            let call = ReadCall { machine, method, payload, consistency: consistency.into(), min_index, origin };
            calls.query(call, caller, timeout, weight).await?
        } else {
            calls.write(write_call((machine, method), request)?, caller, timeout, weight).await?
        };
        Ok(response(reply))
    }

    /// Answers a call whose machine was not found, with the `refusal` unless it is a first write.
    async fn answer_missed(
        &self,
        (machine, method): (String, String),
        request: Request<Bytes>,
        refusal: Refusal,
        weight: Weight,
    ) -> Result<CallReply, Status> {
        let machines = &*self.machines;
        let awaited = if may_be_first(machines, &machine) { machines.of_template(&machine).await? } else { None };
        if awaited.is_none_or(|awaited| awaited.service.is_query(&method) != Some(false)) {
            return Err(refusal.into());
        }
        let (who, headers) = (Who::of(request.extensions()), request.metadata().as_ref());
        let (is_forwarded, timeout) = (is_introduced(headers), timeout(headers));
        let call = write_call((machine, method), request)?;
        first::write(machines, Missed { call, refusal, who, is_forwarded, timeout, weight }).await
    }
}

fn write_call((machine, method): (String, String), request: Request<Bytes>) -> Result<WriteCall, Refusal> {
    let (client_id, request_id) = session(request.metadata())?;
    let (expires_index, origin) = expires_index(request.metadata())?;
    let (origin, payload) = (origin.to_owned(), request.into_inner());
    Ok(WriteCall { machine, method, payload, client_id, request_id, expires_index, origin })
}

fn response(reply: CallReply) -> Response<Bytes> {
    let mut response = Response::new(reply.payload);
    let mut index = MetadataValue::from(reply.index);
    // Keeps it out of the connection's table of headers, which every reply would search for a value that is always new.
    index.set_sensitive(true);
    response.metadata_mut().insert(INDEX, index);
    if let Ok(origin) = MetadataValue::try_from(Bytes::from(reply.origin)) {
        response.metadata_mut().insert(ORIGIN_METADATA, origin);
    }
    response
}

fn text<'a>(metadata: &'a MetadataMap, key: &str) -> Result<Option<&'a str>, Refusal> {
    metadata
        .get(key)
        .map(|value| {
            let refuse = |e| Refusal::bad_call(format!("the metadata `{key}` must be ASCII text")).caused_by(e);
            value.to_str().map_err(refuse)
        })
        .transpose()
}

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

/// The consistency that the metadata of a read asks for, with the index of `at-least` and its origin.
pub fn consistency(metadata: &MetadataMap) -> Result<(Consistency, u64, &str), Refusal> {
    match text(metadata, CONSISTENCY)? {
        None | Some("local") => Ok((Consistency::Local, 0, "")),
        Some("linearizable") => Ok((Consistency::Linearizable, 0, "")),
        Some(other) => match other.strip_prefix("at-least:").and_then(|index| index_and_origin(index).ok()) {
            Some((index, origin)) => Ok((Consistency::AtLeast, index, origin)),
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
        assert_eq!(consistency(&metadata(&[])).unwrap(), (Consistency::Local, 0, ""));
        assert_eq!(consistency(&metadata(&[(CONSISTENCY, "at-least:9")])).unwrap(), (Consistency::AtLeast, 9, ""));
        assert_eq!(
            consistency(&metadata(&[(CONSISTENCY, "at-least:9@a.1")])).unwrap(),
            (Consistency::AtLeast, 9, "a.1")
        );
        assert_eq!(
            consistency(&metadata(&[(CONSISTENCY, "linearizable")])).unwrap(),
            (Consistency::Linearizable, 0, "")
        );
        assert!(consistency(&metadata(&[(CONSISTENCY, "at-least:")])).is_err());
        assert!(consistency(&metadata(&[(CONSISTENCY, "eventually")])).is_err());
    }
}
