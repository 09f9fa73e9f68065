//! The next events of a webhook as JSON, and the bodies of the requests that carry them. `docs/clients/webhooks.md` has
//! the format.

use std::io::Write as _;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use prost_reflect::MessageDescriptor;
use serde_json::json;
use telegraft_directory::request_bytes;
use telegraft_machine::{CHANGES_PREFIX, MachineReader, OutsideWindow, Position, Subscription};
use telegraft_ports::MachineFault;
use telegraft_proto::internal::{StoredEvent, WebhookRecord};
use telegraft_raft::Index;
use telegraft_server_cluster::modules::{descriptors, json};
use telegraft_wasm::Service;

/// Size of a read, and of its events as JSON, in bytes, unless the webhook's requests may be larger.
const BATCH_BYTES: usize = 256 << 10;
/// Maximum size of a decoded payload, in bytes. JSON repeats the names of fields, so a larger one is sent undecoded.
const DECODED_BYTES_MAX: usize = 2 << 20;

/// The next part of a machine's log.
pub struct Batch {
    /// The selected events.
    pub events: Vec<Event>,
    /// The members that all bodies have.
    head: serde_json::Value,
    /// Where it ends.
    pub position: Position,
    /// Whether it has events, selected or not.
    pub has_passed_events: bool,
    /// Whether it probably ends with the newest entry.
    pub is_last: bool,
}

/// A selected event.
pub struct Event {
    /// Where it is in the machine's log.
    pub position: Position,
    /// The time of its entry, in microseconds since the Unix epoch.
    pub time_us: u64,
    topic: String,
    payload_bytes: usize,
    json: Vec<u8>,
}

/// What is sent to an endpoint.
pub struct Request {
    /// A JSON object.
    pub body: Bytes,
    /// Number of its events.
    pub events: usize,
    /// The position of the last one.
    pub last: Position,
}

impl Batch {
    /// Reads the events after a position, up to an entry. `machine` is the machine's name, and `origin` its origin.
    ///
    /// # Errors
    ///
    /// The outer error is a failure of the host.
    pub fn read(
        reader: &MachineReader,
        webhook: &WebhookRecord,
        machine: &str,
        origin: &str,
        after: Position,
        through: Index,
    ) -> Result<Result<Self, OutsideWindow>, MachineFault> {
        let bytes_max = BATCH_BYTES.max(request_bytes(webhook) as usize);
        let mut range = match reader.events(after.complete_through(), bytes_max)? {
            Ok(range) => range,
            Err(outside) => return Ok(Err(outside)),
        };
        range.entries.retain(|entry| entry.index <= through);
        let mut subscription = Subscription::of_topics(webhook.topics.clone(), webhook.prefixes.clone(), after);
        let mut selected = Vec::new();
        for entry in &range.entries {
            subscription.advance(entry, |position, event| selected.push((position, entry.time_us, event)));
        }
        subscription.skip_to(range.through.min(through));

        let active = reader.active();
        let active = if selected.is_empty() { None } else { active };
        let service = active.as_ref().map(|active| &*active.service);
        let service = service.filter(|service| json::check_maps(&service.pool).is_ok());
        let mut events = Vec::new();
        let mut json_bytes = 0;
        for &(position, time_us, event) in &selected {
            let json = event_json(service, position, time_us, event);
            json_bytes += json.len();
            if json_bytes > bytes_max && !events.is_empty() {
                break;
            }
            events.push(Event {
                position,
                time_us,
                topic: event.topic.clone(),
                payload_bytes: event.payload.len(),
                json,
            });
        }
        // If the events did not all fit, the batch ends at the last one that did.
        let cut = if events.len() < selected.len() { events.last().map(|last| last.position) } else { None };
        // A read that is far from its limit has probably reached the newest entry. Its own count of bytes is a little
        // higher.
        let bytes: usize = range.entries.iter().flat_map(|entry| &entry.events).map(prost::Message::encoded_len).sum();
        Ok(Ok(Self {
            events,
            head: json!({ "webhook": webhook.name, "machine": machine, "origin": origin }),
            position: cut.unwrap_or(subscription.position()),
            has_passed_events: !range.entries.is_empty(),
            is_last: cut.is_none() && bytes < bytes_max / 2,
        }))
    }

    /// A request with the event `first`, and as many of the events after it as fit into a body of `bytes_max`.
    pub fn request(&self, first: &Event, after: &[Event], bytes_max: usize) -> Request {
        // No position is longer than this one.
        let frame_bytes = self.body(Position { index: self.position.index, number: u32::MAX - 1 }, b"").len();
        let mut json = first.json.clone();
        let mut events = 1;
        let mut last = first.position;
        for event in after {
            if frame_bytes + json.len() + 1 + event.json.len() > bytes_max {
                break;
            }
            json.push(b',');
            json.extend_from_slice(&event.json);
            events += 1;
            last = event.position;
        }
        Request { body: self.body(last, &json), events, last }
    }

    /// A request with one event, which has the size of its payload instead of the payload.
    pub fn request_without_payload(&self, event: &Event) -> Request {
        let mut head = event_head(event.position, event.time_us, &event.topic);
        head["omitted_bytes"] = event.payload_bytes.into();
        Request { body: self.body(event.position, head.to_string().as_bytes()), events: 1, last: event.position }
    }

    fn body(&self, last: Position, events: &[u8]) -> Bytes {
        let mut head = self.head.clone();
        head["position"] = last.to_string().into();
        with_member(&head, "events", &[b"[", events, b"]"]).into()
    }
}

fn event_head(position: Position, time_us: u64, topic: &str) -> serde_json::Value {
    json!({ "position": position.to_string(), "time_us": time_us, "topic": topic })
}

/// One event as JSON for a webhook's request. It has `type` and `payload` if the module's `service` can decode the
/// payload to at most `DECODED_BYTES_MAX` bytes, and otherwise `payload_base64`.
fn event_json(service: Option<&Service>, position: Position, time_us: u64, event: &StoredEvent) -> Vec<u8> {
    let mut head = event_head(position, time_us, &event.topic);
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

/// The type of a topic's payloads: that of a row's change, or the message of the streaming method that the topic begins
/// with.
fn payload_type(service: Option<&Service>, topic: &str) -> Option<MessageDescriptor> {
    if topic.starts_with(CHANGES_PREFIX) {
        return descriptors::POOL.get_message_by_name("telegraft.v1.RowChange");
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
