//! When each key of a controller gets its next step. Has no clock, timer or task.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

/// A key's place in the queue. The number keeps the order of keys that are due together.
type Position = (Instant, u64);

/// What a key waits for.
#[derive(Clone, Copy)]
enum KeyState {
    /// It waits for the next scan.
    Idle,
    /// It waits for its time, and then for a free slot.
    Queued(Position),
    /// Its step is running.
    Running {
        /// Whether an event has come since the step began. The step may have missed what caused it.
        has_missed_event: bool,
    },
}

/// The keys that a controller has listed at its last scan, and those whose steps are still running.
pub(crate) struct Schedule<K> {
    states: BTreeMap<K, KeyState>,
    queue: BTreeMap<Position, K>,
    queued_count: u64,
}

impl<K> Default for Schedule<K> {
    fn default() -> Self {
        Self { states: BTreeMap::new(), queue: BTreeMap::new(), queued_count: 0 }
    }
}

impl<K: Ord + Clone> Schedule<K> {
    /// Queues the `listed` keys that are new or idle, and forgets the other keys unless their steps are running.
    pub(crate) fn scan(&mut self, listed: &[K], is_event: bool, now: Instant) {
        let wanted: BTreeSet<&K> = listed.iter().collect();
        self.states.retain(|key, state| match state {
            KeyState::Running { has_missed_event } => {
                *has_missed_event |= is_event;
                true
            }
            KeyState::Queued(position) if !wanted.contains(key) => {
                self.queue.remove(position);
                false
            }
            KeyState::Queued(_) | KeyState::Idle => wanted.contains(key),
        });
        for key in listed {
            if matches!(self.states.get(key), None | Some(KeyState::Idle)) {
                self.enqueue(key.clone(), now);
            }
        }
    }

    /// Takes the key that has been due for the longest time, and notes that its step is running.
    pub(crate) fn start_due(&mut self, now: Instant) -> Option<K> {
        let first = self.queue.first_entry().filter(|first| first.key().0 <= now)?;
        let key = first.remove();
        self.states.insert(key.clone(), KeyState::Running { has_missed_event: false });
        Some(key)
    }

    /// Notes that a key's step has ended, and that the key waits for the next scan. Returns whether that scan must
    /// follow at once, because of an event during the step.
    pub(crate) fn set_idle(&mut self, key: K) -> bool {
        matches!(self.states.insert(key, KeyState::Idle), Some(KeyState::Running { has_missed_event: true }))
    }

    /// Notes that a key, which is not queued, is due at this time.
    pub(crate) fn enqueue(&mut self, key: K, due_at: Instant) {
        self.queued_count += 1;
        let position = (due_at, self.queued_count);
        self.states.insert(key.clone(), KeyState::Queued(position));
        self.queue.insert(position, key);
    }

    /// Forgets a key whose step has ended.
    pub(crate) fn forget(&mut self, key: &K) {
        self.states.remove(key);
    }

    /// When the first key of the queue is due.
    pub(crate) fn next_due_at(&self) -> Option<Instant> {
        self.queue.first_key_value().map(|(position, _)| position.0)
    }
}
