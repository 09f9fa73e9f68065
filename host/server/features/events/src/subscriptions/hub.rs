//! [`Hub`]: the subscribers of one machine, and the entries that wait for each. The applying thread fills the queues
//! before the entries' transaction is committed, so events force no commit, and an entry wakes only those who have
//! selected one of its topics.
//!
//! The hub promises a subscriber all entries with its topics after the index that [`Hub::select`] has returned, until
//! it reports a gap. Then the subscriber selects again, and reads the database up to the new index.

use std::{
    collections::{BTreeSet, VecDeque},
    mem, ptr,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Instant,
};

use parking_lot::Mutex;
use telegraft_config::settings::format_duration;
use telegraft_machine::{EntryEvents, EventRange, Subscription};
use telegraft_raft::Index;
use telegraft_server_base::{
    admission::bounds::Bound,
    refusal::{Cause, Refusal, subscription_ended},
};

use super::{
    event::{SharedEntry, entry_bytes},
    stored::EventSource,
    topics::{TopicKeys, Topics},
};

/// Bytes with which an entry counts for each queue that it is in.
const QUEUE_ITEM_BYTES: u64 = 16;
/// Size of entries at which a subscriber takes no more of them at once, in bytes.
const BATCH_BYTES: u64 = 64 << 10;

/// The subscribers of one machine. It listens to the machine until it is closed.
pub struct Hub {
    pub stored: Arc<EventSource>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The newest entry that the queues reflect.
    through: Index,
    /// The subscribers, by their ids.
    slots: Vec<Option<Slot>>,
    /// The ids that are not used.
    free: Vec<usize>,
    topics: Topics,
    closed: Option<Refusal>,
}

#[derive(Default)]
struct Slot {
    topic_keys: TopicKeys,
    queue: VecDeque<Arc<SharedEntry>>,
    /// Size of the queue's entries, in bytes.
    bytes: u64,
    /// Whether entries after the queue are missing. Then it takes no more.
    has_gap: bool,
    /// Since when entries wait and the subscriber has not asked for any.
    waiting_since: Option<Instant>,
    is_too_slow: bool,
    /// Whether the subscriber is to be woken although it has no entries.
    is_due: bool,
    waker: Option<Waker>,
}

/// What a subscriber gets from the hub.
pub struct EntryBatch {
    /// Its next entries.
    pub entries: Vec<Arc<SharedEntry>>,
    /// What follows them.
    pub continuation: Continuation,
}

/// What follows the entries that a subscriber has taken.
pub enum Continuation {
    /// Further entries of its queue.
    More,
    /// No entry with its topics, up to this index.
    CaughtUp(Index),
    /// Entries that are only in the database.
    Gap,
}

impl Hub {
    /// Begins to listen to the machine. Returns the hub, and the id of its first subscriber.
    pub fn open(stored: Arc<EventSource>) -> (Arc<Self>, usize) {
        let hub = Arc::new(Self { stored, state: Mutex::default() });
        let listening = Arc::downgrade(&hub);
        let mut state = hub.state.lock();
        let fence = hub.stored.reader.fence();
        hub.stored.reader.listen(Some(Box::new(move |range| match listening.upgrade() {
            Some(hub) if hub.stored.reader.fence() == fence => hub.on_applied(range),
            // The subscribers' permissions were checked for the machine's name, which it is losing.
            Some(hub) => {
                hub.close(subscription_ended(Cause::Resume, "the machine is being renamed, replaced or dropped"))
            }
            None => {}
        })));
        // A batch that ends at this moment may be missed. The next one shows the gap, or `look_for_gap` does.
        state.through = hub.stored.group.newest_applied_index();
        let first = state.add_slot();
        drop(state);
        (hub, first)
    }

    /// Changes the state, and then wakes the subscribers that the change has named.
    fn change_and_wake<T>(&self, change: impl FnOnce(&mut State, &mut Vec<Waker>) -> T) -> T {
        let mut woken = Vec::new();
        let result = change(&mut self.state.lock(), &mut woken);
        woken.into_iter().for_each(Waker::wake);
        result
    }

    /// Queues the events of entries that were just applied. Runs on the applying thread. It locks for one entry at a
    /// time, because the I/O threads wait meanwhile.
    fn on_applied(&self, range: &EventRange) {
        self.change_and_wake(|state, woken| {
            if range.after != state.through {
                state.skip_to(range.after, woken);
            }
            if range.entries.is_empty() {
                state.through = range.through;
            }
        });
        let mut entries = range.entries.iter().peekable();
        while let Some(entry) = entries.next() {
            let through = if entries.peek().is_some() { entry.index } else { range.through };
            self.change_and_wake(|state, woken| {
                state.enqueue(entry, &self.stored, woken);
                state.through = through;
            });
        }
    }

    /// Takes a slot for a further subscriber, and returns its id. `None` if the hub is closed.
    pub fn enter(&self) -> Option<usize> {
        let mut state = self.state.lock();
        state.closed.is_none().then(|| state.add_slot())
    }

    /// Gives a slot back.
    pub fn leave(&self, id: usize) {
        let mut state = self.state.lock();
        if let Some(slot) = state.slots[id].take() {
            state.topics.remove(id, &slot.topic_keys);
            state.free.push(id);
        }
    }

    /// Empties a subscriber's queue, and sets its topics. Returns the index after which it gets their entries.
    pub fn select(&self, id: usize, subscription: &Subscription) -> Index {
        let state = &mut *self.state.lock();
        if let Some(slot) = &mut state.slots[id] {
            state.topics.remove(id, &slot.topic_keys);
            let selected = state.topics.add(id, subscription);
            *slot = Slot { topic_keys: selected, is_too_slow: slot.is_too_slow, ..Slot::default() };
        }
        state.through
    }

    /// Records that a subscriber asks for events, although it reads the database.
    ///
    /// # Errors
    ///
    /// Returns the refusal that ends its subscription.
    pub fn check(&self, id: usize) -> Result<(), Refusal> {
        self.state.lock().active_slot(id, &self.stored).map(drop)
    }

    /// Takes a subscriber's next entries. After a [sweep](Self::sweep) has marked it as due, this is ready even without
    /// entries, so that the subscriber reports its progress.
    pub fn poll_take(&self, id: usize, context: &Context<'_>) -> Poll<Result<EntryBatch, Refusal>> {
        let mut state = self.state.lock();
        let through = state.through;
        let slot = state.active_slot(id, &self.stored)?;
        if !mem::take(&mut slot.is_due) && slot.queue.is_empty() && !slot.has_gap {
            slot.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        let mut entries = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(entry) = slot.queue.pop_front()
        {
            bytes += entry.bytes;
            entries.push(entry);
        }
        slot.bytes -= bytes;
        if !slot.queue.is_empty() {
            return Poll::Ready(Ok(EntryBatch { entries, continuation: Continuation::More }));
        }
        // An idle subscriber must not keep the memory of its longest queue.
        slot.queue.shrink_to(4);
        Poll::Ready(Ok(EntryBatch {
            entries,
            continuation: if slot.has_gap { Continuation::Gap } else { Continuation::CaughtUp(through) },
        }))
    }

    /// Ends all subscriptions, and stops listening.
    pub fn close(&self, why: Refusal) {
        self.change_and_wake(|state, woken| self.close_locked(state, why, woken));
    }

    /// Closes the hub if it has no subscribers. Returns whether it is closed.
    pub fn close_if_unused(&self) -> bool {
        self.change_and_wake(|state, woken| {
            if state.free.len() == state.slots.len() {
                self.close_locked(state, subscription_ended(Cause::Resume, "it had no subscriber"), woken);
            }
            state.closed.is_some()
        })
    }

    /// The listener is removed within the lock: as soon as others see that this hub is closed, the next one sets its
    /// own.
    fn close_locked(&self, state: &mut State, why: Refusal, woken: &mut Vec<Waker>) {
        if state.closed.is_none() {
            state.closed = Some(why);
            self.stored.reader.listen(None);
            state.slots.iter_mut().flatten().for_each(|slot| slot.end(woken));
        }
    }

    /// Notices entries that the hub has not heard of.
    pub fn look_for_gap(&self) {
        self.change_and_wake(|state, woken| {
            // The machine tells the hub of entries before it publishes their index.
            let applied = self.stored.group.newest_applied_index();
            if applied > state.through {
                state.skip_to(applied, woken);
            }
        });
    }

    /// Wakes the subscribers for which `is_due` holds, and ends the subscriptions of those that are too slow.
    pub fn sweep(&self, is_due: impl Fn(usize) -> bool) {
        let host = &self.stored.host;
        let mut slow = 0;
        let now = Instant::now();
        let slow_time = host.settings.events.slow_time;
        self.change_and_wake(|state, woken| {
            for (id, slot) in state.slots.iter_mut().enumerate() {
                let Some(slot) = slot.as_mut().filter(|slot| !slot.is_too_slow) else { continue };
                if slot.waiting_since.is_some_and(|since| now.saturating_duration_since(since) >= slow_time) {
                    slot.is_too_slow = true;
                    slot.end(woken);
                    slow += 1;
                } else if is_due(id) {
                    slot.is_due = true;
                    woken.extend(slot.waker.take());
                }
            }
        });
        let why = "a subscription was ended: its subscriber took no events while some waited (events.slow_time)";
        (0..slow).for_each(|_| host.ports.bounds.count_refusal(Bound::SlowSubscriber, why));
    }
}

impl State {
    fn add_slot(&mut self) -> usize {
        let id = self.free.pop().unwrap_or(self.slots.len());
        if id == self.slots.len() {
            self.slots.push(None);
        }
        self.slots[id] = Some(Slot::default());
        id
    }

    /// The slot of a subscriber that asks for events, or the refusal that ends its subscription. Restarts the time
    /// after which the subscriber counts as too slow.
    fn active_slot(&mut self, id: usize, stored: &EventSource) -> Result<&mut Slot, Refusal> {
        if let Some(why) = &self.closed {
            return Err(why.clone());
        }
        let Some(slot) = self.slots[id].as_mut().filter(|slot| !slot.is_too_slow) else {
            let time = format_duration(stored.host.settings.events.slow_time);
            let why = format!("the subscriber took no events for {time} while some waited (events.slow_time)");
            return Err(subscription_ended(Cause::SubscriberTooSlow, &why));
        };
        slot.waiting_since = (!slot.queue.is_empty()).then(Instant::now);
        Ok(slot)
    }

    /// Continues at `index`, after entries that no queue has. All subscribers must read those from the database.
    fn skip_to(&mut self, index: Index, woken: &mut Vec<Waker>) {
        self.through = index;
        for slot in self.slots.iter_mut().flatten() {
            slot.has_gap = true;
            woken.extend(slot.waker.take());
        }
    }

    /// Adds an entry to the queues of those who have selected one of its topics.
    fn enqueue(&mut self, entry: &Arc<EntryEvents>, stored: &EventSource, woken: &mut Vec<Waker>) {
        let mut sets: Vec<&BTreeSet<usize>> =
            entry.events.iter().flat_map(|one| self.topics.subscriber_sets(&one.topic)).collect();
        if sets.is_empty() || self.closed.is_some() {
            return;
        }
        // Several events of the entry may have the same topic, and so the same set of subscribers.
        sets.sort_unstable_by_key(|set| ptr::from_ref(*set));
        sets.dedup_by_key(|set| ptr::from_ref(*set));
        let host = &stored.host;
        let now = Instant::now();
        let count = sets.iter().map(|set| set.len()).sum();
        // The entry counts twice, for its encodings.
        let queued = stored.subscribers.try_reserve(2 * entry_bytes(entry) + QUEUE_ITEM_BYTES * count as u64);
        let shared = queued.map(|queued| SharedEntry::new(entry.clone(), count, Some(queued)));
        for id in sets.into_iter().flatten() {
            let Some(slot) = self.slots[*id].as_mut().filter(|slot| !slot.has_gap) else { continue };
            match &shared {
                // The subscriber is in several of the sets, and has the entry already.
                Some(shared) if slot.queue.back().is_some_and(|last| Arc::ptr_eq(last, shared)) => {}
                Some(shared) if slot.bytes < host.settings.events.subscriber_bytes_max => {
                    slot.bytes += shared.bytes;
                    slot.queue.push_back(shared.clone());
                }
                // The host's memory or the subscriber's queue is full.
                _ => slot.has_gap = true,
            }
            slot.waiting_since.get_or_insert(now);
            woken.extend(slot.waker.take());
        }
    }
}

impl Slot {
    /// Frees the queue at once: the transport does not ask for events while its client does not read.
    fn end(&mut self, woken: &mut Vec<Waker>) {
        self.queue = VecDeque::new();
        self.bytes = 0;
        self.has_gap = true;
        woken.extend(self.waker.take());
    }
}
