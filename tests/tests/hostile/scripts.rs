//! The module of `replies.wat`, and the scripts that it runs. The head of that file has their format.

use anyhow::Result;
use prost::Message as _;
use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet, MethodDescriptorProto,
    MethodOptions, ServiceDescriptorProto,
    field_descriptor_proto::{Label, Type},
    method_options::IdempotencyLevel,
};

pub const WRITE: &str = "replies.v1.Replies/Write";
pub const READ: &str = "replies.v1.Replies/Read";
/// A read whose reply has another type than that of [`WRITE`].
pub const OTHER_READ: &str = "replies.v1.Replies/OtherRead";
/// A write that streams its replies.
pub const WRITE_STREAM: &str = "replies.v1.Replies/WriteStream";
/// A read that streams its replies.
pub const READ_STREAM: &str = "replies.v1.Replies/ReadStream";
/// A read that streams only its requests.
pub const COLLECT: &str = "replies.v1.Replies/Collect";

const SCRIPT_ADDRESS: u32 = 0x10000;
const FUNCTION_OFFSET: usize = 8;
const CALLS_OFFSET: usize = 12;
const ARGUMENTS_OFFSET: usize = 16;
const RESULT_OFFSET: usize = 32;
const HEADER_BYTES: usize = 48;

/// A detail of a status: its type's URL, and its encoded message.
pub type Detail = (&'static str, Vec<u8>);

/// What one call of the module does. By default it calls no function, and returns an empty reply.
#[derive(Clone)]
pub struct Script {
    pub bytes: Vec<u8>,
}

impl Default for Script {
    fn default() -> Self {
        let mut bytes = b"[script]".to_vec();
        bytes.resize(HEADER_BYTES, 0);
        Self { bytes }.with_words(CALLS_OFFSET, &[1])
    }
}

impl Script {
    pub fn wait() -> Self {
        Self::default().calling(1, &[])
    }

    pub fn answer_with(method: &str, request: &[u8]) -> Self {
        let mut script = Self::default();
        let arguments = [script.append(method.as_bytes()), script.append(request)].concat();
        script.calling(2, &arguments)
    }

    pub fn set_status(code: u8, details: &[Detail]) -> Self {
        let mut script = Self::default();
        let mut records = Vec::new();
        for (type_url, value) in details {
            records.extend(script.append(type_url.as_bytes()));
            records.extend(script.append(value));
        }
        let [address, _] = script.append(&little_endian(&records));
        script.calling(3, &[code.into(), address, details.len() as u32])
    }

    pub fn serving_since() -> Self {
        Self::default().calling(4, &[])
    }

    pub fn generation() -> Self {
        Self::default().calling(5, &[])
    }

    /// Sets an alarm that is due at once, and runs `then`.
    pub fn set_alarm(name: &str, then: &Self) -> Self {
        let mut script = Self::default();
        let arguments = [script.append(name.as_bytes()), script.append(&then.bytes)].concat();
        script.calling(6, &arguments)
    }

    pub fn endlessly(self) -> Self {
        self.with_words(CALLS_OFFSET, &[0])
    }

    pub fn replying(mut self, reply: &[u8]) -> Self {
        let [address, length] = self.append(reply);
        self.with_words(RESULT_OFFSET, &[0, address, length])
    }

    /// Returns a failure with the code NOT_FOUND.
    pub fn failing(mut self) -> Self {
        let [address, length] = self.append(b"as the script says");
        self.with_words(RESULT_OFFSET, &[1, 1, address, length])
    }

    fn calling(self, function: u32, arguments: &[u32]) -> Self {
        self.with_words(FUNCTION_OFFSET, &[function]).with_words(ARGUMENTS_OFFSET, arguments)
    }

    fn with_words(mut self, offset: usize, words: &[u32]) -> Self {
        self.bytes[offset..offset + 4 * words.len()].copy_from_slice(&little_endian(words));
        self
    }

    /// Adds bytes, aligned as the canonical ABI demands of a list of records. Returns their address and their length.
    fn append(&mut self, bytes: &[u8]) -> [u32; 2] {
        let offset = self.bytes.len().next_multiple_of(4);
        self.bytes.resize(offset, 0);
        self.bytes.extend_from_slice(bytes);
        [SCRIPT_ADDRESS + offset as u32, bytes.len() as u32]
    }
}

fn little_endian(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

/// The descriptors of the service. Each message has one field of bytes, which is how prost encodes a `Vec<u8>`.
fn service() -> Vec<u8> {
    let field = FieldDescriptorProto {
        name: Some("data".to_owned()),
        number: Some(1),
        label: Some(Label::Optional.into()),
        r#type: Some(Type::Bytes.into()),
        ..Default::default()
    };
    let message =
        |name: &str| DescriptorProto { name: Some(name.to_owned()), field: vec![field.clone()], ..Default::default() };
    let write = |full_name: &str| MethodDescriptorProto {
        name: full_name.rsplit('/').next().map(str::to_owned),
        input_type: Some(".replies.v1.Data".to_owned()),
        output_type: Some(".replies.v1.Data".to_owned()),
        ..Default::default()
    };
    let options =
        MethodOptions { idempotency_level: Some(IdempotencyLevel::NoSideEffects.into()), ..Default::default() };
    let read = |full_name: &str| MethodDescriptorProto { options: Some(options.clone()), ..write(full_name) };
    let method = vec![
        write(WRITE),
        read(READ),
        MethodDescriptorProto { output_type: Some(".replies.v1.Other".to_owned()), ..read(OTHER_READ) },
        MethodDescriptorProto { server_streaming: Some(true), ..write(WRITE_STREAM) },
        MethodDescriptorProto { server_streaming: Some(true), ..read(READ_STREAM) },
        MethodDescriptorProto { client_streaming: Some(true), ..read(COLLECT) },
    ];
    let file = FileDescriptorProto {
        name: Some("replies.proto".to_owned()),
        package: Some("replies.v1".to_owned()),
        message_type: vec![message("Data"), message("Other")],
        service: vec![ServiceDescriptorProto { name: Some("Replies".to_owned()), method, options: None }],
        syntax: Some("proto3".to_owned()),
        ..Default::default()
    };
    FileDescriptorSet { file: vec![file] }.encode_to_vec()
}

/// Builds the component, with the scripts of its `describe` and its `init`.
pub fn component(schema: u32, describe: &Script, init: &Script) -> Result<Vec<u8>> {
    let service = service();
    let mut text = include_str!("replies.wat").to_owned();
    for (placeholder, bytes) in [
        ("{schema}", little_endian(&[schema])),
        ("{service_bytes}", little_endian(&[service.len() as u32])),
        ("{service}", service),
        ("{describe}", describe.bytes.clone()),
        ("{init}", init.bytes.clone()),
    ] {
        let escaped: String = bytes.iter().map(|byte| format!("\\{byte:02x}")).collect();
        text = text.replace(placeholder, &escaped);
    }
    Ok(wat::parse_str(text)?)
}
