//! [`Event`]: one event for a subscriber. All subscribers share its entry, and the bytes to which it was encoded.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use telegraft_machine::{EntryEvents, Position, Subscription};

use super::bounds::MemoryReservation;

/// Bytes with which an event counts in addition to its topic and its payload.
const EVENT_BYTES: usize = 128;

/// The events of an entry, while subscribers need them.
pub struct SharedEntry {
    pub entry: Arc<EntryEvents>,
    /// The result of [`entry_bytes`].
    pub bytes: u64,
    /// Encodings by the number of the event and their form. `None` if the entry has one subscriber, who needs no cache.
    encoded: Option<Mutex<HashMap<(u32, u32), Bytes>>>,
    _queued: Option<MemoryReservation>,
}

/// The memory of an entry's events, in bytes.
pub fn entry_bytes(entry: &EntryEvents) -> u64 {
    let sizes = entry.events.iter().map(|one| EVENT_BYTES + one.topic.len() + one.other.len() + one.payload.len());
    sizes.sum::<usize>() as u64
}

impl SharedEntry {
    /// Wraps an entry for so many subscribers.
    pub fn new(entry: Arc<EntryEvents>, subscribers: usize, queued: Option<MemoryReservation>) -> Arc<Self> {
        let bytes = entry_bytes(&entry);
        let encoded = (subscribers > 1).then(Mutex::default);
        Arc::new(Self { entry, bytes, encoded, _queued: queued })
    }

    /// Moves a subscription past this entry, and appends the events that it selects. Returns whether its topics have
    /// changed.
    pub fn deliver(self: &Arc<Self>, subscription: &mut Subscription, events: &mut Vec<Event>) -> bool {
        subscription.advance(&self.entry, |position, _| events.push(Event { position, shared: self.clone() }))
    }
}

/// An event.
#[derive(Clone)]
pub struct Event {
    position: Position,
    shared: Arc<SharedEntry>,
}

impl Event {
    /// The event's position.
    pub fn position(&self) -> Position {
        self.position
    }

    /// The event's topic.
    pub fn topic(&self) -> &str {
        &self.shared.entry.events[self.position.number as usize].topic
    }

    /// The event's payload.
    pub fn payload(&self) -> &Bytes {
        &self.shared.entry.events[self.position.number as usize].payload
    }

    /// The time of the event's entry, in microseconds since the Unix epoch.
    pub fn time_us(&self) -> u64 {
        self.shared.entry.time_us
    }

    /// The result of `encode`, which runs once for all subscribers that pass the same `form`.
    pub fn encoded(&self, form: u32, encode: impl FnOnce(&Self) -> Bytes) -> Bytes {
        let Some(encoded) = &self.shared.encoded else { return encode(self) };
        let key = (self.position.number, form);
        let lock = || encoded.lock();
        let cached = lock().get(&key).cloned();
        cached.unwrap_or_else(|| {
            let new = encode(self);
            lock().insert(key, new.clone());
            new
        })
    }
}
