//! Which machine a call is for. A call names it in the metadata `telegraft-machine`, in a field of its message, or in
//! both. Owns the rule that all of these must agree, and that `main` is meant only if there is none.
//!
//! The name in the metadata is written into the message before a service reads it. So the host's own services, and the
//! hosts to which a call is relayed, need look only at the field.

use std::{collections::HashMap, sync::LazyLock};

use axum::{body::Body, extract::Request, response::Response};
use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::HeaderMap;
use telegraft_ports::truncate_text;
use telegraft_proto::MACHINE_METADATA;
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::modules::{
    descriptors,
    fields::{has_field, text_field},
};
use telegraft_server_member::host::live_settings::LiveSettings;
use tonic::Status;

use crate::{
    codec::{
        compression::GRPC_ENCODING,
        frames::{PLAIN, framed, put_frame},
        unary,
    },
    request::{message_bytes_max, oversize},
};

/// The prefixes of the paths of the host's own services. All other calls concern a module. That includes reflection,
/// which describes a module's services too.
const HOST_SERVICES: [&str; 2] = ["/telegraft.v1.", "/grpc.health."];
/// The services that are not those of `main`, although their calls may name no machine.
const WITHOUT_MACHINE: [&str; 2] = ["/grpc.reflection.", "/telegraft.internal."];
/// The service whose messages have payloads, and therefore the size limit for those.
const PAYLOAD_SERVICE: &str = "/telegraft.v1.Telegraft/";
/// The methods that have the name of an existing machine in the field `name`. All others have it in `machine`.
const METHODS_WITH_NAME_FIELD: [(&str, MachineUse); 5] = [
    ("/telegraft.v1.Machines/Survivor", MachineUse::LocalReplica),
    ("/telegraft.v1.Machines/Salvage", MachineUse::LocalReplica),
    ("/telegraft.v1.Machines/Rebuild", MachineUse::LocalReplica),
    ("/telegraft.v1.Machines/Drop", MachineUse::Explicit),
    ("/telegraft.v1.Machines/Rename", MachineUse::Explicit),
];
/// The method whose field is [`MachineUse::Optional`].
const METHOD_WITH_OPTIONAL_MACHINE: &str = "/telegraft.v1.Monitor/Replicas";
/// Maximum length of a name that a refusal repeats, in bytes. No machine has a longer one.
const NAME_BYTES_SHOWN_MAX: usize = 128;

/// What a method does with the machine that it names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MachineUse {
    /// It calls any replica.
    AnyReplica,
    /// It is about the replica on the host that is called.
    LocalReplica,
    /// It drops or renames the machine, so metadata that a client has set for all its calls must not choose the
    /// machine.
    Explicit,
    /// It is about the host that is called, unless its field asks for a host with a replica. The metadata does not
    /// count.
    Optional,
}

/// For the path of each of the host's own methods that name a machine: the number of that field, and its use.
static FIELDS: LazyLock<HashMap<String, (u32, MachineUse)>> = LazyLock::new(|| {
    let with_field = descriptors::methods().into_iter().filter_map(|(name, method)| {
        let path = format!("/{name}");
        let by_name = METHODS_WITH_NAME_FIELD.iter().find(|(listed, _)| *listed == path);
        let usual = if path == METHOD_WITH_OPTIONAL_MACHINE { MachineUse::Optional } else { MachineUse::AnyReplica };
        let (field, used) = by_name.map_or(("machine", usual), |(_, used)| ("name", *used));
        Some((path, (method.input().get_field_by_name(field)?.number(), used)))
    });
    with_field.collect()
});

/// For the path of each method that can carry a module's request as JSON: the number of that field.
static JSON_FIELDS: LazyLock<HashMap<String, u32>> = LazyLock::new(|| {
    let all = descriptors::methods().into_iter().map(|(name, method)| (format!("/{name}"), method));
    let with_payload = all.filter(|(path, _)| path.starts_with(PAYLOAD_SERVICE));
    with_payload.filter_map(|(path, method)| Some((path, method.input().get_field_by_name("json")?.number()))).collect()
});

/// In the extensions of a call whose message has JSON. It is not relayed as it is, but converted first (`calls::json`).
#[derive(Clone, Copy)]
pub struct HasJson;

/// The name in a call's metadata; empty if there is none.
///
/// # Errors
///
/// Fails if it is not text, or if there are several different ones.
pub fn machine_in_metadata(headers: &HeaderMap) -> Result<&str, Refusal> {
    let mut all = headers.get_all(MACHINE_METADATA).into_iter();
    let Some(first) = all.next() else { return Ok("") };
    if all.any(|other| other != first) {
        let message = format!("the metadata `{MACHINE_METADATA}` occurs with different values: send it once");
        return Err(Refusal::bad_call(message));
    }
    let refuse = |e| Refusal::bad_call(format!("the metadata `{MACHINE_METADATA}` must be ASCII text")).caused_by(e);
    first.to_str().map_err(refuse)
}

/// The machine that a call means with two names, either of which may be empty.
///
/// # Errors
///
/// Fails if they are those of different machines.
pub fn agreed_name<'a>(one: &'a str, other: &'a str) -> Result<&'a str, Refusal> {
    match (one, other) {
        ("", name) | (name, "") => Ok(name),
        _ if one == other => Ok(one),
        _ => Err(Refusal::bad_call(format!(
            "the call names two machines, {:?} and {:?}: its messages and its metadata `{MACHINE_METADATA}` must agree",
            truncate_text(one, NAME_BYTES_SHOWN_MAX),
            truncate_text(other, NAME_BYTES_SHOWN_MAX)
        ))),
    }
}

/// Finds out which machine a call is for, and writes that name into its first message.
///
/// Also returns the name, if any replica of that machine can answer the call, so that the call may be forwarded. An
/// empty name stands for `main`. `None` means that this host answers the call.
///
/// # Errors
///
/// Returns the response to a call that names two machines, or whose message cannot be read.
pub async fn resolve_machine(request: Request, live: &LiveSettings) -> Result<(Request, Option<String>), Response> {
    let metadata_name =
        machine_in_metadata(request.headers()).map_err(|refusal| Status::from(refusal).into_http())?.to_owned();
    let path = request.uri().path();
    let Some(&(field, machine_use)) = FIELDS.get(path) else {
        let is_of_module = !HOST_SERVICES.iter().any(|service| path.starts_with(service));
        let has_machine = !metadata_name.is_empty() || !WITHOUT_MACHINE.iter().any(|service| path.starts_with(service));
        return Ok((request, (is_of_module && has_machine).then_some(metadata_name)));
    };
    let bytes_max =
        if path.starts_with(PAYLOAD_SERVICE) { message_bytes_max(live) } else { descriptors::MESSAGE_BYTES_MAX };
    let (mut head, body) = request.into_parts();
    let mut messages = unary::messages(head.headers.remove(GRPC_ENCODING), body, bytes_max).await?;
    let explained = |status: Status| oversize(&status).unwrap_or(status);
    let first = messages.message().await.map_err(|status| explained(status).into_http())?;
    let Some(first) = first else { return Ok((Request::from_parts(head, Body::empty()), None)) };
    if JSON_FIELDS.get(head.uri.path()).is_some_and(|field| has_field(first.clone(), *field)) {
        head.extensions.insert(HasJson);
    }
    let (first, name) = frame_with_machine(first, field, machine_use, &metadata_name)
        .map_err(|refusal| Status::from(refusal).into_http())?;
    let rest = messages.map_err(explained).map_ok(|message| framed(PLAIN, &message));
    let body = Body::from_stream(stream::iter([Ok(first)]).chain(rest));
    head.headers.remove(http::header::CONTENT_LENGTH);
    let is_for_any_replica =
        machine_use == MachineUse::AnyReplica || (machine_use == MachineUse::Optional && !name.is_empty());
    Ok((Request::from_parts(head, body), is_for_any_replica.then_some(name)))
}

/// Frames a message, with the machine's name in its field number `field`. Returns the frame and that name.
fn frame_with_machine(
    message: Bytes,
    field: u32,
    machine_use: MachineUse,
    metadata_name: &str,
) -> Result<(Bytes, String), Refusal> {
    let in_field = text_field(message.clone(), field)?;
    // For a drop or a rename, the field wins over the metadata. The command line sends the metadata of --machine with
    // every call, also when it renames a temporary machine that it has created.
    let metadata_name =
        if machine_use == MachineUse::Optional || (machine_use == MachineUse::Explicit && !in_field.is_empty()) {
            ""
        } else {
            metadata_name
        };
    let name = agreed_name(metadata_name, &in_field)?.to_owned();
    if name == in_field {
        return Ok((framed(PLAIN, &message), name));
    }
    if machine_use == MachineUse::Explicit {
        let message = format!("this method needs the machine in its field `name`, not only in `{MACHINE_METADATA}`");
        return Err(Refusal::bad_call(message));
    }
    // The name is written before and after the message. Hosts of earlier releases look for it at the beginning, whereas
    // protobuf takes the last occurrence of a field.
    let mut encoded = Vec::new();
    let mut frame = BytesMut::new();
    prost::encoding::string::encode(field, &name, &mut encoded);
    put_frame(&mut frame, PLAIN, &[&encoded, &message, &encoded]);
    Ok((frame.freeze(), name))
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use telegraft_proto::v1::WriteCall;

    use super::*;
    use crate::codec::frames::HEAD_BYTES;

    #[test]
    fn the_name_is_found_and_set_however_the_message_is_encoded() {
        let method = &b"\x12\x03a/b"[..];
        let empty = &b"\x0a\x00"[..];
        let orders = &b"\x0a\x06orders"[..];
        let complete =
            |parts: &[&[u8]], named| frame_with_machine(parts.concat().into(), 1, MachineUse::AnyReplica, named);
        for (parts, named) in [
            (&[method][..], "orders"),
            (&[method, empty], "orders"),
            (&[method, orders], "orders"),
            (&[method, orders], ""),
            (&[empty, method, orders], ""),
        ] {
            let (message, name) = complete(parts, named).unwrap();
            let call = WriteCall::decode(message.slice(HEAD_BYTES..)).unwrap();
            assert_eq!((&*name, &*call.machine, &*call.method), ("orders", "orders", "a/b"), "{parts:?} {named}");
        }
        assert_eq!(complete(&[method], "").unwrap().1, "");
        assert!(complete(&[method, orders], "main").is_err() && complete(&[&orders[..4]], "").is_err());
    }
}
