//! Converts between JSON and protobuf with the descriptors that a module contains.

use bytes::Bytes;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde_json::Value;
use telegraft_ports::chain;
use telegraft_proto::v1::DescribeModule;
use telegraft_wasm::decode_descriptors;

use crate::{connect::Connection, error_details::ModuleDetail, failure::Failure};

/// The value NO_SIDE_EFFECTS of `google.protobuf.MethodOptions.IdempotencyLevel`.
const NO_SIDE_EFFECTS: i32 = 1;

/// The methods of a module's service.
pub struct Service {
    pool: DescriptorPool,
}

/// One method of a module's service.
pub struct Method {
    /// The full name as the API has it: `chat.v1.Chat/SendMessage`.
    pub name: String,
    /// Whether the method is a read.
    pub query: bool,
    /// Whether the method is a subscription.
    pub streams: bool,
    /// Whether the method streams its requests or its replies, but is not a subscription.
    pub is_general_stream: bool,
    input: MessageDescriptor,
    output: MessageDescriptor,
}

impl Service {
    /// Decodes a serialized `google.protobuf.FileDescriptorSet`.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not a valid set.
    pub fn decode(descriptors: &[u8]) -> Result<Self, String> {
        decode_descriptors(descriptors).map(|pool| Self { pool }).map_err(|error| chain(&error))
    }

    /// Fetches the active module's service from the cluster. Returns `None` if the module declares none.
    ///
    /// # Errors
    ///
    /// Returns the cluster's refusal, or fails if the descriptors cannot be decoded.
    pub async fn active(connection: &Connection) -> Result<Option<Self>, Failure> {
        let request = connection.request(DescribeModule { machine: connection.machine.clone() });
        let description = connection
            .modules()
            .describe(request)
            .await
            .map_err(|status| Failure::from_read_status("describing the active module", &status))?
            .into_inner();
        if description.service.is_empty() {
            return Ok(None);
        }
        Self::decode(&description.service)
            .map(Some)
            .map_err(|error| Failure::refused(format!("cannot decode the active module's descriptors: {error}")))
    }

    /// All methods, in the order of declaration.
    pub fn methods(&self) -> impl Iterator<Item = Method> + '_ {
        self.pool
            .services()
            .flat_map(|service| service.methods().map(|method| Method::new(&method)).collect::<Vec<_>>())
    }

    /// Finds a method by its full name (`chat.v1.Chat/SendMessage`, optionally with a leading slash, or with a dot
    /// instead of the slash), or by an end of the name that no other method has (`Chat/SendMessage`, `SendMessage`).
    ///
    /// # Errors
    ///
    /// Fails unless exactly one method matches. The message lists the methods to choose from.
    pub fn method(&self, name: &str) -> Result<Method, Failure> {
        let wanted = name.trim_start_matches('/').replace('/', ".");
        let suffix = format!(".{wanted}");
        let mut candidates = Vec::new();
        for method in self.methods() {
            let dotted = method.name.replace('/', ".");
            if dotted == wanted {
                return Ok(method);
            }
            if dotted.ends_with(&suffix) {
                candidates.push(method);
            }
        }
        if candidates.len() > 1 {
            let names: Vec<&str> = candidates.iter().map(|method| method.name.as_str()).collect();
            return Err(Failure::usage(format!(
                "{} methods are called {name}: write {}",
                names.len(),
                names.join(" or ")
            )));
        }
        candidates.pop().ok_or_else(|| {
            Failure::usage(format!("the active module has no method {name:?}; available methods:{}", self.listing()))
        })
    }

    /// Lists the methods, one per line, for an error message.
    fn listing(&self) -> String {
        let listing: String =
            self.methods().map(|method| format!("\n  {}{}", method.name, method.kind_suffix())).collect();
        if listing.is_empty() { " none".to_owned() } else { listing }
    }
}

impl Method {
    fn new(method: &MethodDescriptor) -> Self {
        let level = method.method_descriptor_proto().options.as_ref().and_then(|options| options.idempotency_level);
        let has_positions = has_text_field(&method.input(), "after") && has_text_field(&method.output(), "position");
        let is_subscription = method.is_server_streaming() && !method.is_client_streaming() && has_positions;
        Self {
            name: format!("{}/{}", method.parent_service().full_name(), method.name()),
            query: level == Some(NO_SIDE_EFFECTS),
            streams: is_subscription,
            is_general_stream: !is_subscription && (method.is_server_streaming() || method.is_client_streaming()),
            input: method.input(),
            output: method.output(),
        }
    }

    /// What follows the name in a list of methods.
    fn kind_suffix(&self) -> &'static str {
        match (self.streams, self.query) {
            (true, _) => "  (subscription)",
            _ if self.is_general_stream => "  (stream)",
            (_, true) => "  (read)",
            _ => "",
        }
    }

    /// An example request as JSON, in which each scalar field has a value of its type.
    pub fn example(&self) -> String {
        let value = |field: &FieldDescriptor| match field.kind() {
            // Use two different values: lists often need more than one.
            Kind::String if field.is_list() => Some(Value::from(vec!["one", "two"])),
            _ if field.is_list() || field.is_map() => None,
            Kind::String if field.name() == "name" => Some(Value::from("alice")),
            Kind::String => Some(Value::from("…")),
            Kind::Bool => Some(Value::from(false)),
            Kind::Bytes => Some(Value::from("")),
            Kind::Message(_) | Kind::Enum(_) => None,
            _ => Some(Value::from(0)),
        };
        let fields: Vec<String> = self
            .input
            .fields()
            .filter_map(|field| Some(format!("\"{}\": {}", field.json_name(), value(&field)?)))
            .collect();
        format!("{{{}}}", fields.join(", "))
    }

    /// Encodes a request from JSON.
    ///
    /// # Errors
    ///
    /// Fails if the JSON does not match the message. The error lists the message's fields.
    pub fn encode(&self, json: &str) -> Result<Bytes, Failure> {
        let mismatch_failure = |error: telegraft_json::Mismatch| {
            let fields: Vec<String> = self.input.fields().map(|field| field.json_name().to_owned()).collect();
            let fields = if fields.is_empty() { "none".to_owned() } else { fields.join(", ") };
            Failure::usage(format!(
                "the JSON does not match {}: {error}\n  its fields: {fields}",
                self.input.full_name()
            ))
        };
        telegraft_json::to_binary(&self.input, json.as_bytes()).map(Bytes::from).map_err(mismatch_failure)
    }

    /// Decodes a reply to JSON, including fields with default values.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not such a message.
    pub fn decode(&self, payload: Bytes) -> Result<Value, Failure> {
        self.decode_as_json(&self.output, payload)
    }

    /// Decodes a request to JSON, including fields with default values.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not such a message.
    pub fn decode_request(&self, payload: Bytes) -> Result<Value, Failure> {
        self.decode_as_json(&self.input, payload)
    }

    /// Decodes a detail of the method's failure to JSON. `None` if the module does not declare the type, or if the
    /// bytes are not such a message.
    pub fn decode_detail(&self, detail: &ModuleDetail) -> Option<Value> {
        let message = self.input.parent_pool().get_message_by_name(&detail.type_name)?;
        self.decode_as_json(&message, detail.value.clone()).ok()
    }

    /// Decodes `payload` as a protobuf message of the type `message`. The JSON also has the fields with default values.
    fn decode_as_json(&self, message: &MessageDescriptor, payload: Bytes) -> Result<Value, Failure> {
        let decode_failure = |error: String| {
            Failure::refused(format!(
                "cannot decode the message as {}: {error}\n  what to do: show its bytes with --raw",
                message.full_name()
            ))
        };
        let message =
            DynamicMessage::decode(message.clone(), payload).map_err(|error| decode_failure(error.to_string()))?;
        message
            .serialize_with_options(serde_json::value::Serializer, &SerializeOptions::new().skip_default_fields(false))
            .map_err(|error| decode_failure(error.to_string()))
    }
}

fn has_text_field(message: &MessageDescriptor, name: &str) -> bool {
    message.get_field_by_name(name).is_some_and(|field| field.kind() == Kind::String && !field.is_list())
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use prost_reflect::prost_types::{FileDescriptorSet, ServiceDescriptorProto};
    use telegraft_proto::chat::{FILE_DESCRIPTOR_SET, GetMessagesReply, SendMessageReply, SendMessageRequest};

    use super::*;

    fn chat() -> Service {
        Service::decode(FILE_DESCRIPTOR_SET).unwrap()
    }

    #[test]
    fn a_method_is_found_by_each_of_its_names() {
        for name in [
            "chat.v1.Chat/SendMessage",
            "/chat.v1.Chat/SendMessage",
            "chat.v1.Chat.SendMessage",
            "Chat/SendMessage",
            "SendMessage",
        ] {
            let method = chat().method(name).unwrap();
            assert_eq!((method.name.as_str(), method.query), ("chat.v1.Chat/SendMessage", false), "{name}");
        }
        assert!(chat().method("GetMessages").unwrap().query);
    }

    #[test]
    fn only_a_server_stream_with_positions_is_a_subscription() {
        let kind_of = |name: &str, streams_requests: bool| {
            let mut files = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap();
            for method in &mut files.file[0].service[0].method {
                method.server_streaming = Some(true);
                method.client_streaming = Some(streams_requests);
            }
            Service::decode(&files.encode_to_vec()).unwrap().method(name).unwrap().kind_suffix().trim()
        };
        assert_eq!(kind_of("Subscribe", false), "(subscription)");
        assert_eq!(kind_of("Subscribe", true), "(stream)");
        assert_eq!(kind_of("GetMessages", false), "(stream)");
    }

    #[test]
    fn an_unknown_method_lists_the_available_ones() {
        let Err(failure) = chat().method("chat.v1.Chat/Shout") else { panic!("found") };
        assert_eq!(failure.kind.exit_code(), 2);
        assert!(
            failure.message.contains("chat.v1.Chat/SendMessage") && failure.message.contains("GetMessages  (read)")
        );
    }

    #[test]
    fn a_name_of_several_methods_names_them() {
        let mut files = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap();
        let service = files.file[0].service[0].clone();
        files.file[0].service.push(ServiceDescriptorProto { name: Some("Rooms".to_owned()), ..service });
        let two = Service::decode(&files.encode_to_vec()).unwrap();
        let Err(failure) = two.method("SendMessage") else { panic!("found") };
        assert_eq!(
            failure.message,
            "2 methods are called SendMessage: write chat.v1.Chat/SendMessage or chat.v1.Rooms/SendMessage"
        );
        assert_eq!(two.method("Rooms/SendMessage").unwrap().name, "chat.v1.Rooms/SendMessage");
        assert!(two.method("ooms/SendMessage").is_err());
    }

    #[test]
    fn json_becomes_the_message_by_either_spelling_of_a_field() {
        let method = chat().method("SendMessage").unwrap();
        for json in [
            r#"{"userId": "u", "chatId": "c", "content": "hi"}"#,
            r#"{"user_id": "u", "chat_id": "c", "content": "hi"}"#,
        ] {
            let message = SendMessageRequest::decode(method.encode(json).unwrap()).unwrap();
            assert_eq!(message, SendMessageRequest { user_id: "u".into(), chat_id: "c".into(), content: "hi".into() });
        }
    }

    #[test]
    fn an_example_encodes() {
        assert_eq!(chat().method("CreateUser").unwrap().example(), r#"{"name": "alice"}"#);
        for method in chat().methods() {
            assert!(method.encode(&method.example()).is_ok(), "{}", method.name);
        }
    }

    #[test]
    fn json_that_does_not_match_lists_the_fields() {
        let method = chat().method("SendMessage").unwrap();
        for json in ["", "{", r#"{"user": "u"}"#, r#"{"content": 3}"#, "{} {}", "[]"] {
            let failure = method.encode(json).unwrap_err();
            assert!(failure.message.contains("userId, chatId, content"), "{json}: {}", failure.message);
        }
    }

    #[test]
    fn a_reply_shows_defaults_and_exact_long_numbers() {
        let reply = SendMessageReply { message_id: "m".into(), time_us: 1 << 60 };
        let shown = chat().method("SendMessage").unwrap().decode(reply.encode_to_vec().into()).unwrap();
        assert_eq!(shown, serde_json::json!({ "messageId": "m", "timeUs": "1152921504606846976" }));
        let empty = GetMessagesReply::default().encode_to_vec();
        let shown = chat().method("GetMessages").unwrap().decode(empty.into()).unwrap();
        assert_eq!(shown, serde_json::json!({ "messages": [], "nextPageToken": "" }));
    }

    #[test]
    fn a_reply_that_cannot_be_decoded_names_its_type() {
        let failure = chat().method("SendMessage").unwrap().decode(Bytes::from_static(&[0xff, 0xff])).unwrap_err();
        assert!(failure.message.contains("chat.v1.SendMessageReply"), "{}", failure.message);
    }

    #[test]
    fn bytes_that_are_not_a_descriptor_set_are_refused() {
        assert!(Service::decode(&[1, 2, 3]).is_err());
    }
}
