//! [`Sender`]: what the leader of one machine knows of its pending calls, and what it is to do next.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use prost::Message as _;
use telegraft_proto::{
    internal::{CallAttempts, EndCalls},
    v1::{OutgoingCall, outgoing_call::Target},
};
use telegraft_raft::Index;

use super::{
    attempt::Attempt,
    lanes::Lanes,
    requests::Requests,
    results::ResultQueue,
    shipment::{Shipment, ShipmentOutcome},
    slot::Slot,
};
use crate::state::{calls::routes::Route, published::CallChange};

/// Size of the newest calls that are kept in memory, in bytes. They can be sent before the machine commits its
/// transaction.
const CACHED_BYTES_MAX: usize = 4 << 20;
/// What such a call counts in addition to its encoding.
const CALL_BYTES: usize = 256;
/// A step back of the clock above which all pauses end, in microseconds. They would otherwise be that much longer.
const STEP_BACK_MAX_US: u64 = 1_000_000;

/// What a driver is to do. It may do many tasks at once, and must report the end of each.
#[derive(Debug)]
pub enum Task {
    /// Make one attempt of an HTTP call with this destination, and report to [`Sender::finish_request`]. If the call
    /// ends meanwhile, give the attempt up, and report it as postponed.
    Request(Slot, Arc<str>),
    /// Take the next [step](Shipment::step) with calls of a machine, and report to [`Sender::finish_shipment`].
    Ship(Shipment),
    /// Propose these entries in the machine's log, and report to [`Sender::finish_proposal`].
    Propose(Vec<EndCalls>),
}

/// The pending calls of one machine, for one term of its leader. All times are in microseconds since the Unix epoch.
#[derive(Debug)]
pub struct Sender {
    /// The applied index of the state from which the sender was built. Changes up to it are included already.
    start_index: Index,
    /// The first entry whose calls nobody else can have sent.
    own_from: Index,
    requests: Requests,
    lanes: Lanes,
    results: ResultQueue,
    cached_calls: BTreeMap<u64, Arc<OutgoingCall>>,
    cached_bytes: usize,
    is_paused: bool,
    /// The newest time that it was given.
    last_clock_us: u64,
}

impl Sender {
    pub(crate) fn new(
        start_index: Index,
        own_from: Index,
        routes: BTreeMap<u64, Route>,
        inherited_through: u64,
    ) -> Self {
        Self {
            start_index,
            own_from,
            requests: Requests::new(own_from),
            lanes: Lanes::new(routes, inherited_through),
            results: ResultQueue::default(),
            cached_calls: BTreeMap::new(),
            cached_bytes: 0,
            is_paused: false,
            last_clock_us: 0,
        }
    }

    /// Adds the newest pending call.
    pub(crate) fn add(&mut self, call: &OutgoingCall, now_us: u64) {
        let is_foreign = call.index < self.own_from;
        match &call.target {
            Some(Target::Request(request)) => self.requests.add(call, request, is_foreign, now_us),
            Some(Target::Write(write)) => self.lanes.add(call, write, is_foreign, now_us),
            None => {}
        }
        // An earlier sender's attempt has ended with that sender.
        if call.next_part.is_some_and(|position| position.offset > 0) {
            self.requests.interrupt_parts(call.id, &mut self.results);
        }
    }

    /// Takes a change by the entry at `index`. Returns false if the calls were replaced. Then a new sender is needed,
    /// whose own calls begin after `index`.
    #[must_use]
    pub fn observe(&mut self, index: Index, change: CallChange, now_us: u64) -> bool {
        match change {
            // The state from which this sender was built includes the change. That holds for a replacement too: a new
            // sender that began at that index would take the calls of earlier leaders for its own.
            _ if index <= self.start_index => {}
            CallChange::Replaced => return false,
            CallChange::Made(call) => {
                self.add(&call, now_us);
                self.cached_bytes += CALL_BYTES + call.encoded_len();
                self.cached_calls.insert(call.id, call);
                while self.cached_bytes > CACHED_BYTES_MAX
                    && let Some(oldest) = self.cached_calls.keys().next().copied()
                {
                    self.evict(oldest);
                }
            }
            CallChange::Ended(id) => {
                self.evict(id);
                self.requests.remove(id, now_us);
                self.lanes.remove(id, now_us);
            }
            CallChange::AttemptBegun { id, number, sender_index } => {
                self.requests.observe_record(id, number, sender_index, now_us);
            }
            CallChange::Routed(stream, route) => self.lanes.set_route(stream, route, now_us),
            CallChange::RetryRequested(id, destination) => {
                self.requests.retry_now(id, &destination, now_us);
                self.lanes.retry_now(id, &destination, now_us);
            }
            CallChange::Released => {}
        }
        true
    }

    /// Removes a call from the cache of the newest calls.
    fn evict(&mut self, id: u64) {
        self.cached_bytes -= self.cached_calls.remove(&id).map_or(0, |call| CALL_BYTES + call.encoded_len());
    }

    /// While it is paused, it sends nothing, and only has results proposed.
    pub fn pause(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    /// Sets whether limited attempts are recorded in the log, as they are by default. Hosts before feature level 14
    /// would halt at such a record.
    pub fn set_records_attempts(&mut self, records_attempts: bool) {
        self.requests.records_attempts = records_attempts;
    }

    fn may_send(&self) -> bool {
        !self.is_paused && !self.results.is_full()
    }

    /// The next task. If there is none, ask again after any other method, or at [`Self::next_us`].
    pub fn next_task(&mut self, now_us: u64) -> Option<Task> {
        // If the clock was set back, all pauses end, because they would otherwise last that much longer.
        if std::mem::replace(&mut self.last_clock_us, now_us).saturating_sub(now_us) > STEP_BACK_MAX_US {
            self.requests.retry_now(0, "", now_us);
            self.lanes.retry_now(0, "", now_us);
            self.results.retry_now();
        }
        // Results come first, because a lane may be waiting until they are applied.
        if let Some(entries) = self.results.take(now_us) {
            return Some(Task::Propose(entries));
        }
        if !self.may_send() {
            return None;
        }
        let fill_from_cache = |slot: &mut Slot| slot.call = self.cached_calls.get(&slot.id).cloned();
        if let Some(mut shipment) = self.lanes.next_shipment(now_us) {
            shipment.slots.iter_mut().for_each(fill_from_cache);
            return Some(Task::Ship(shipment));
        }
        let Some((mut slot, destination)) = self.requests.next_request(&mut self.results, now_us) else {
            // That may have queued the records of attempts.
            return self.results.take(now_us).map(Task::Propose);
        };
        fill_from_cache(&mut slot);
        Some(Task::Request(slot, destination))
    }

    /// When there may be a task, which may be now; `None` if only a change or a report can bring one.
    #[must_use]
    pub fn next_us(&self) -> Option<u64> {
        let sending_us = if self.may_send() { [self.lanes.next_us(), self.requests.next_us()] } else { [None, None] };
        sending_us.into_iter().flatten().chain(self.results.next_us()).min()
    }

    /// Whether a driver should pass on parts of responses now. If not, it lets them wait, and asks again.
    #[must_use]
    pub fn has_room_for_parts(&self) -> bool {
        !self.is_paused && self.results.has_room_for_parts()
    }

    /// Reports the next part of the response to a [`Task::Request`] whose call [wants parts](crate::wants_parts). The
    /// response that ends the task then has only the rest of the body. Returns false if the call is no longer pending,
    /// so that the attempt can be given up.
    pub fn add_part(&mut self, id: u64, part: Bytes) -> bool {
        self.requests.add_part(id, part, &mut self.results)
    }

    /// Reports the end of a [`Task::Request`].
    pub fn finish_request(&mut self, id: u64, attempt: Attempt, now_us: u64) {
        self.requests.finish_attempt(id, attempt, &mut self.results, now_us);
    }

    /// Reports the end of a [`Task::Ship`], after the changes that the machine has told so far.
    pub fn finish_shipment(&mut self, shipment: &Shipment, shipped: ShipmentOutcome, now_us: u64) {
        self.lanes.finish_shipment(shipment, shipped, &mut self.results, now_us);
    }

    /// Reports the end of a [`Task::Propose`], after the changes that the machine has told so far. `unapplied` has the
    /// entries that are not known to be applied.
    pub fn finish_proposal(&mut self, unapplied: Vec<EndCalls>, now_us: u64) {
        self.results.finish_proposal(unapplied, now_us);
        self.requests.requeue_held_calls(now_us);
    }

    /// The size of a pending request's body, in bytes.
    #[must_use]
    pub fn body_bytes(&self, id: u64) -> u64 {
        self.requests.body_bytes(id)
    }

    /// The size of the results that the machine has yet to apply, in bytes.
    #[must_use]
    pub fn result_bytes(&self) -> u64 {
        self.results.bytes() as u64
    }

    /// Drops its copies of the newest calls, which are then read when they are sent.
    pub fn forget_bodies(&mut self) {
        self.cached_calls.clear();
        self.cached_bytes = 0;
    }

    /// What it has tried with a pending call.
    #[must_use]
    pub fn attempts(&self, id: u64) -> Option<CallAttempts> {
        self.requests.attempts(id).or_else(|| self.lanes.attempts(id))
    }
}
