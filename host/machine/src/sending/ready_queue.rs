//! [`ReadyQueue`]: which destination is served next. The one that has been ready for the longest time comes first.

use std::{collections::BTreeMap, sync::Arc};

/// From when a destination is ready, and a number that orders those with the same time.
type Place = (u64, u64);

/// The destinations that have something to send.
#[derive(Debug, Default)]
pub(super) struct ReadyQueue {
    order: BTreeMap<Place, Arc<str>>,
    places: BTreeMap<Arc<str>, Place>,
    last_sequence: u64,
}

impl ReadyQueue {
    /// Records from when a destination is ready, if at all. One that stays ready keeps its place.
    pub fn set(&mut self, name: &Arc<str>, ready_us: Option<u64>, now_us: u64) {
        let ready_us = ready_us.map(|ready_us| ready_us.max(now_us));
        if let Some(place) = self.places.get(name) {
            if ready_us == Some(place.0.max(now_us)) {
                return;
            }
            self.order.remove(place);
            self.places.remove(name);
        }
        if let Some(ready_us) = ready_us {
            self.last_sequence += 1;
            self.order.insert((ready_us, self.last_sequence), name.clone());
            self.places.insert(name.clone(), (ready_us, self.last_sequence));
        }
    }

    /// Takes the destination whose turn it is.
    pub fn pop(&mut self, now_us: u64) -> Option<Arc<str>> {
        let name = self.order.first_entry().filter(|first| first.key().0 <= now_us)?.remove();
        self.places.remove(&name);
        Some(name)
    }

    /// When the first one is ready.
    pub fn next_us(&self) -> Option<u64> {
        self.order.first_key_value().map(|(place, _)| place.0)
    }
}
