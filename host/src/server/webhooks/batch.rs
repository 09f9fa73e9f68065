//! The next events of a webhook as the body of a request, and its signature. `docs/webhooks.md` has the format.

use std::io::Write as _;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use prost_reflect::MessageDescriptor;
use ring::hmac;
use serde_json::json;
use telegraft_machine::{CHANGES_PREFIX, MachineReader, OutsideWindow, Position, Subscription};
use telegraft_ports::MachineFault;
use telegraft_proto::internal::{StoredEvent, WebhookRecord};
use telegraft_wasm::Service;

use crate::server::api::{own, web::json};

/// Maximum size of the events of one request as JSON, in bytes, unless it has only one. Also the size of a read.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Maximum size of a decoded payload, in bytes. JSON repeats the names of fields, so a larger one is sent undecoded.
const DECODED_BYTES_MAX: usize = 2 << 20;

/// The next part of a machine's log.
pub struct Batch {
    /// The selected events, if it has any.
    pub request: Option<Request>,
    /// Where it ends.
    pub position: Position,
    /// Whether it has events, selected or not.
    pub has_passed_events: bool,
    /// Whether it probably ends with the newest entry.
    pub is_last: bool,
}

/// What is sent to an endpoint.
pub struct Request {
    /// A JSON object.
    pub body: Bytes,
    /// The value of the header with the signature, if the webhook has a secret.
    pub signature: Option<String>,
    /// The time of the first event, in microseconds since the Unix epoch.
    pub oldest_us: u64,
}

impl Batch {
    /// Reads the events after a position. `machine` is the machine's name.
    ///
    /// # Errors
    ///
    /// The outer error is a failure of the host.
    pub fn read(
        reader: &MachineReader,
        webhook: &WebhookRecord,
        machine: &str,
        after: Position,
    ) -> Result<Result<Self, OutsideWindow>, MachineFault> {
        let range = match reader.events(after.complete_through(), BATCH_BYTES_MAX)? {
            Ok(range) => range,
            Err(outside) => return Ok(Err(outside)),
        };
        let mut subscription = Subscription::of_topics(webhook.topics.clone(), webhook.prefixes.clone(), after);
        let mut selected = Vec::new();
        for entry in &range.entries {
            subscription.take(entry, |position, event| selected.push((position, entry.time_us, event)));
        }
        subscription.pass(range.through);

        let active = reader.active().filter(|_| !selected.is_empty());
        let service = active.as_ref().map(|active| &*active.service);
        let service = service.filter(|service| json::check_maps(&service.pool).is_ok());
        let (mut events, mut last, mut is_cut) = (Vec::new(), after, false);
        for (position, time_us, event) in &selected {
            let text = event_json(service, *position, *time_us, event);
            if !events.is_empty() {
                is_cut = events.len() + text.len() >= BATCH_BYTES_MAX;
                if is_cut {
                    break;
                }
                events.push(b',');
            }
            events.extend(text);
            last = *position;
        }
        let request = selected.first().map(|(_, oldest_us, _)| {
            let head = json!({
                "webhook": webhook.name, "machine": machine, "origin": webhook.origin, "position": last.to_string(),
            });
            let body = with_member(&head, "events", &[b"[", &events, b"]"]);
            Request { signature: signature(&webhook.secret, &body), body: body.into(), oldest_us: *oldest_us }
        });
        // The read counts a few bytes more for each event.
        let bytes: usize = range.entries.iter().flat_map(|entry| &entry.events).map(prost::Message::encoded_len).sum();
        Ok(Ok(Self {
            request,
            position: if is_cut { last } else { subscription.position() },
            has_passed_events: !range.entries.is_empty(),
            is_last: !is_cut && bytes < BATCH_BYTES_MAX / 2,
        }))
    }
}

fn event_json(service: Option<&Service>, position: Position, time_us: u64, event: &StoredEvent) -> Vec<u8> {
    let mut head = json!({ "position": position.to_string(), "time_us": time_us, "topic": event.topic });
    if let Some(message) = payload_type(service, &event.topic)
        && let Ok(payload) = json::to_json(message.clone(), event.payload.clone())
        && payload.len() <= DECODED_BYTES_MAX
    {
        head["type"] = message.full_name().into();
        return with_member(&head, "payload", &[&payload]);
    }
    head["payload_base64"] = STANDARD.encode(&event.payload).into();
    head.to_string().into_bytes()
}

/// The type of a topic's payloads: that of a row's change, or the message of the streaming method that the topic begins with.
fn payload_type(service: Option<&Service>, topic: &str) -> Option<MessageDescriptor> {
    if topic.starts_with(CHANGES_PREFIX) {
        return own::POOL.get_message_by_name("telegraft.v1.RowChange");
    }
    let (end, _) = topic.match_indices('/').nth(1)?;
    let method = service?.method(&topic[..end]).filter(|method| method.stream.is_some())?;
    service?.pool.get_message_by_name(&method.output)
}

/// The text of an object that is not empty, with a further member whose value is JSON already.
fn with_member(object: &serde_json::Value, name: &str, value: &[&[u8]]) -> Vec<u8> {
    let mut text = object.to_string().into_bytes();
    text.pop();
    let _ = write!(text, ",\"{name}\":");
    value.iter().for_each(|part| text.extend_from_slice(part));
    text.push(b'}');
    text
}

fn signature(secret: &[u8], body: &[u8]) -> Option<String> {
    let tag = (!secret.is_empty()).then(|| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), body))?;
    Some(format!("sha256={}", tag.as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<String>()))
}
