//! A module and its service. Converts between JSON and protobuf with the descriptors that the module contains.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions};
use serde_json::Value;
use telegraft_ports::{Digest, ErrorWithAdvice};
use telegraft_proto::route;
use telegraft_sim::machine::wasm::shared_compiler;

use crate::failure::Failure;

/// A component that a cluster can run, with the same checks as for an upload. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Module {
    pub(crate) bytes: Bytes,
    pub(crate) digest: Digest,
    label: String,
    methods: Vec<Method>,
    pool: DescriptorPool,
}

/// One method of a module's service.
#[derive(Clone, Debug)]
pub(crate) struct Method {
    /// The full name as the API has it: `chat.v1.Chat/SendMessage`.
    pub name: String,
    /// Whether the method is a read.
    pub query: bool,
    /// Whether the method is a subscription. Its request is a read.
    pub streams: bool,
    pub streams_requests: bool,
    pub streams_replies: bool,
    /// Whether the method is a read that is linearizable whatever its client asks for.
    pub is_linearizable: bool,
    input: MessageDescriptor,
    output: MessageDescriptor,
}

/// Keeps compiled modules in a folder, for later processes: a large module takes a minute to compile. Must be called
/// before the first module is created.
///
/// # Errors
/// Fails if the folder cannot be used.
pub fn keep_compiled_in(folder: &std::path::Path) -> Result<(), Failure> {
    Ok(telegraft_sim::machine::wasm::keep_compiled_in(folder)?)
}

impl Module {
    /// Checks a component and compiles it, once per process.
    ///
    /// # Errors
    /// Fails if a cluster would refuse the component.
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, Failure> {
        let bytes = bytes.into();
        let inspection = shared_compiler()?.inspect(&bytes).map_err(Failure::unable)?;
        let label = format!("{} {}", inspection.name, inspection.version);
        let pool = DescriptorPool::decode(&*inspection.service).map_err(|error| {
            let what = format!("{label}: its service descriptors cannot be read");
            Failure::unable(anyhow::Error::new(error).context(what))
        })?;
        let all = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
        let describe = |descriptor: MethodDescriptor| {
            let name = format!("{}/{}", descriptor.parent_service().full_name(), descriptor.name());
            let inspected = inspection.methods.iter().find(|method| method.name == name)?;
            Some(Method {
                name,
                query: inspected.query,
                streams: inspected.stream.is_some(),
                streams_requests: inspected.streams_requests,
                streams_replies: inspected.streams_replies,
                is_linearizable: inspected.is_linearizable,
                input: descriptor.input(),
                output: descriptor.output(),
            })
        };
        let methods = all.filter_map(describe).collect();
        Ok(Module { bytes, digest: inspection.digest, label, methods, pool })
    }

    /// The name and version that the module declares.
    pub fn label(&self) -> &str {
        &self.label
    }

    /// Finds a method by its full name, or by its bare name if that is unique.
    pub(crate) fn method(&self, name: &str) -> Option<&Method> {
        let wanted = name.trim_start_matches('/');
        let full = self.methods.iter().find(|method| method.name == wanted);
        full.or_else(|| {
            let mut bare = self.methods.iter().filter(|method| method.name.rsplit('/').next() == Some(wanted));
            let first = bare.next()?;
            bare.next().is_none().then_some(first)
        })
    }

    /// Describes a write of another machine, by the full names of its request and its reply. The error lists the
    /// module's messages.
    pub(crate) fn write_method(&self, request: &str, reply: &str) -> Result<Method, String> {
        let message = |name: &str| {
            self.pool.get_message_by_name(name).ok_or_else(|| {
                let all = self.pool.all_messages().map(|message| message.full_name().to_owned());
                let names: Vec<String> = all.filter(|name| !name.starts_with("google.protobuf.")).collect();
                format!("{} has no message {name:?}; it has {}", self.label, names.join(", "))
            })
        };
        Ok(Method {
            name: "the call".to_owned(),
            query: false,
            streams: false,
            streams_requests: false,
            streams_replies: false,
            is_linearizable: false,
            input: message(request)?,
            output: message(reply)?,
        })
    }

    /// Decodes a detail of a failure to JSON; `None` if it is no message of this module.
    pub(crate) fn decode_detail(&self, type_url: &str, value: &[u8]) -> Option<Value> {
        let message = self.pool.get_message_by_name(type_url.rsplit('/').next()?)?;
        decode(&message, Bytes::copy_from_slice(value)).ok()
    }

    /// Lists the methods, one per line, for an error message.
    pub(crate) fn describe_methods(&self) -> String {
        if self.methods.is_empty() {
            return format!("{} declares no service, so JSON requests cannot be encoded", self.label);
        }
        let line = |method: &Method| match method {
            Method { name, streams: true, .. } => format!("\n  {name}  (stream)"),
            Method { name, .. } if method.runs_in_steps() => format!("\n  {name}  (stream)"),
            Method { name, query: true, .. } => format!("\n  {name}  (read)"),
            Method { name, .. } => format!("\n  {name}"),
        };
        format!("{} has:{}", self.label, self.methods.iter().map(line).collect::<String>())
    }
}

impl Method {
    /// Whether the method is a stream that the module runs step by step: any that is not a subscription.
    pub fn runs_in_steps(&self) -> bool {
        !self.streams && (self.streams_requests || self.streams_replies)
    }

    pub fn answers_route(&self) -> bool {
        self.input.full_name() == route::REQUEST
    }

    /// Encodes a request from JSON.
    ///
    /// # Errors
    /// Fails if the JSON does not match the message. The error's advice lists the message's fields.
    pub fn encode(&self, request: &Value) -> Result<Bytes, Failure> {
        encode(&self.input, request)
    }

    /// Encodes a reply from JSON.
    ///
    /// # Errors
    /// Those of [`Method::encode`].
    pub fn encode_reply(&self, reply: &Value) -> Result<Bytes, Failure> {
        encode(&self.output, reply)
    }

    /// Decodes a reply to JSON, including fields with default values.
    ///
    /// # Errors
    /// Fails if the bytes are not such a message.
    pub fn decode(&self, reply: Bytes) -> Result<Value, Failure> {
        decode(&self.output, reply).map_err(|error| {
            let what = format!("the reply of {} is not a {}", self.name, self.output.full_name());
            Failure::bad_reply(error.context(what))
        })
    }

    /// Decodes a request to JSON; `None` if the bytes are not such a message.
    pub fn decode_request(&self, request: Bytes) -> Option<Value> {
        decode(&self.input, request).ok()
    }
}

/// Converts a request from JSON to the binary form of `message`. If the JSON does not fit, the failure lists the
/// message's fields.
fn encode(message: &MessageDescriptor, json: &Value) -> Result<Bytes, Failure> {
    let with_body = with_json_body(message, json);
    let json = with_body.as_ref().unwrap_or(json);
    telegraft_json::to_binary(message, json.to_string().as_bytes()).map(Bytes::from).map_err(|error| {
        let fields: Vec<String> = message.fields().map(|field| field.json_name().to_owned()).collect();
        let advice = if fields.is_empty() {
            "It has no fields".to_owned()
        } else {
            format!("Its fields are {}", fields.join(", "))
        };
        let error = anyhow::Error::new(ErrorWithAdvice::new(error, advice));
        Failure::bad_call(error.context(format!("{json} is not a {}", message.full_name())))
    })
}

fn decode(message: &MessageDescriptor, bytes: Bytes) -> anyhow::Result<Value> {
    let options = SerializeOptions::new().skip_default_fields(false);
    Ok(DynamicMessage::decode(message.clone(), bytes)?
        .serialize_with_options(serde_json::value::Serializer, &options)?)
}

/// A route's request whose `body` is a table, with that as JSON text. Variables could not be used within base64.
fn with_json_body(message: &MessageDescriptor, request: &Value) -> Option<Value> {
    let body = request.get("body").filter(|body| body.is_object() && message.full_name() == route::REQUEST)?;
    let mut request = request.clone();
    *request.get_mut("body")? = STANDARD.encode(body.to_string()).into();
    Some(request)
}
