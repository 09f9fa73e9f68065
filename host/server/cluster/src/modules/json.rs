//! Messages to and from the JSON form of protobuf. Requests come from clients, and replies and descriptors from
//! modules, so none of them is trusted.

use std::io::{self, Write};

use bytes::Bytes;
use prost_reflect::{Cardinality, DescriptorPool, DynamicMessage, Kind, MessageDescriptor};
use serde::Serialize as _;
use serde_json::ser::Formatter;
use telegraft_server_base::refusal::{Cause, Refusal};

/// Maximum number of objects inside each other in a reply. The decoder has the same limit, but begins to count again
/// inside each `google.protobuf.Any`, so it does not protect the stack. `telegraft_json` limits the depth of requests.
const DEPTH_MAX: usize = 100;
/// Maximum size of a reply as JSON, in bytes. JSON repeats the names of fields, which a module chooses.
const REPLY_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a reply as JSON for each of its bytes, and in addition to that.
const GROWTH_MAX: usize = 256;
const GROWTH_BYTES: usize = 64 << 10;
/// Maximum number of fields that a refusal lists.
const FIELDS_LISTED_MAX: usize = 32;

/// Checks the maps in a module's descriptors. protobuf's compilers write no others, but `prost-reflect` (0.16) accepts
/// them, and panics when it meets a value.
///
/// # Errors
///
/// Fails if a map lacks its key or its value, or if they have types that protobuf does not allow.
pub fn check_maps(pool: &DescriptorPool) -> Result<(), Refusal> {
    let is_valid = |entry: &MessageDescriptor| {
        let single = |number| entry.get_field(number).filter(|field| field.cardinality() != Cardinality::Repeated);
        let is_key =
            |kind| !matches!(kind, Kind::Double | Kind::Float | Kind::Bytes | Kind::Message(_) | Kind::Enum(_));
        single(1).is_some_and(|key| is_key(key.kind())) && single(2).is_some()
    };
    match pool.all_messages().find(|message| message.is_map_entry() && !is_valid(message)) {
        None => Ok(()),
        Some(entry) => Err(Refusal::new(
            Cause::BadModule,
            format!("the module's map {} is invalid, so its messages have no JSON form", entry.full_name()),
        )),
    }
}

/// Converts a request from JSON. No text at all stands for `{}`.
///
/// # Errors
///
/// Fails if the JSON does not match the message. A field that the message does not have is a mistake, too.
pub fn to_binary(message: MessageDescriptor, json: Bytes) -> Result<Bytes, Refusal> {
    if json.is_empty() {
        return Ok(json);
    }
    let read = telegraft_json::to_binary(&message, &json).map_err(|error| {
        let fields = message.fields().take(FIELDS_LISTED_MAX);
        let mut fields: Vec<String> = fields.map(|field| field.json_name().to_owned()).collect();
        fields.extend((message.fields().len() > FIELDS_LISTED_MAX).then(|| "…".to_owned()));
        let what = format!("the JSON does not match {} {{{}}}", message.full_name(), fields.join(", "));
        Refusal::bad_call(what).caused_by(error)
    })?;
    Ok(read.into())
}

/// Converts a reply to JSON. Fields with default values are left out.
///
/// # Errors
///
/// Fails if the reply is not such a message, or exceeds a limit.
pub fn to_json(message: MessageDescriptor, reply: Bytes) -> Result<Bytes, Refusal> {
    let refusal = Refusal::new(
        Cause::BadModule,
        format!("the call succeeded, but its reply has no JSON form as {}; use binary messages", message.full_name()),
    );
    let bytes_max = reply.len().saturating_mul(GROWTH_MAX).saturating_add(GROWTH_BYTES).min(REPLY_BYTES_MAX);
    let read = DynamicMessage::decode(message, reply).map_err(|error| refusal.clone().caused_by(error))?;
    let mut writer = serde_json::Serializer::with_formatter(
        BoundedBuffer { written: Vec::new(), bytes_max },
        DepthLimitFormatter(0),
    );
    read.serialize(&mut writer).map_err(|error| refusal.caused_by(error))?;
    Ok(writer.into_inner().written.into())
}

/// A buffer that fails instead of exceeding a size.
struct BoundedBuffer {
    written: Vec<u8>,
    bytes_max: usize,
}

impl Write for BoundedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.written.len() + bytes.len() > self.bytes_max {
            return Err(io::Error::other(format!("it would have more than {} bytes", self.bytes_max)));
        }
        self.written.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes compact JSON, and counts the objects that are open.
struct DepthLimitFormatter(usize);

impl Formatter for DepthLimitFormatter {
    fn begin_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0 += 1;
        if self.0 > DEPTH_MAX {
            return Err(io::Error::other(format!("it has more than {DEPTH_MAX} levels")));
        }
        writer.write_all(b"{")
    }

    fn end_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0 = self.0.saturating_sub(1);
        writer.write_all(b"}")
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use prost_reflect::prost_types::{
        Any, DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet, MessageOptions,
        field_descriptor_proto::{Label, Type},
    };

    use super::*;

    fn field(name: &str, number: i32, label: Label, kind: Type) -> FieldDescriptorProto {
        FieldDescriptorProto {
            name: Some(name.to_owned()),
            number: Some(number),
            label: Some(label.into()),
            r#type: Some(kind.into()),
            type_name: (kind == Type::Message).then(|| ".M".to_owned()),
            ..FieldDescriptorProto::default()
        }
    }

    /// Descriptors with one message, `M`.
    fn pool(field: Vec<FieldDescriptorProto>, is_map: bool) -> DescriptorPool {
        let options = Some(MessageOptions { map_entry: Some(is_map), ..MessageOptions::default() });
        let message_type = vec![DescriptorProto { name: Some("M".into()), field, options, ..Default::default() }];
        let file = FileDescriptorProto { name: Some("m.proto".into()), message_type, ..Default::default() };
        DescriptorPool::from_file_descriptor_set(FileDescriptorSet { file: vec![file] }).unwrap()
    }

    #[test]
    fn maps_that_protobuf_does_not_allow_are_refused() {
        let key = |kind| field("key", 1, Label::Optional, kind);
        let value = |label| field("value", 2, label, Type::Bytes);
        assert!(check_maps(&pool(vec![key(Type::String), value(Label::Optional)], true)).is_ok());
        for fields in [
            vec![key(Type::Double), value(Label::Optional)],
            vec![key(Type::String), value(Label::Repeated)],
            vec![key(Type::String)],
            vec![value(Label::Optional)],
        ] {
            assert!(check_maps(&pool(fields.clone(), true)).is_err(), "{fields:?}");
        }
    }

    #[test]
    fn thousands_of_anys_inside_each_other_do_not_overflow_the_stack() {
        let type_url = || "type.googleapis.com/google.protobuf.Any".to_owned();
        let reply = (0..5000).fold(Vec::new(), |value, _| Any { type_url: type_url(), value }.encode_to_vec());
        let message = DescriptorPool::global().get_message_by_name("google.protobuf.Any").unwrap();
        let refusal = to_json(message, reply.into()).unwrap_err();
        assert!(refusal.full_message().contains("more than 100 levels"), "{}", refusal.full_message());
    }

    #[test]
    fn a_long_name_cannot_make_a_small_reply_huge() {
        let fields = vec![
            field("more", 1, Label::Repeated, Type::Message),
            field(&"a".repeat(10_000), 2, Label::Optional, Type::Bool),
        ];
        let message = pool(fields, false).get_message_by_name("M").unwrap();
        let reply = |times: usize| Bytes::from([0x0a, 2, 0x10, 1].repeat(times));
        assert!(to_json(message.clone(), reply(2)).unwrap().len() > 20_000);
        let refusal = to_json(message, reply(100)).unwrap_err();
        assert!(refusal.full_message().contains("it would have more than"), "{}", refusal.full_message());
    }
}
