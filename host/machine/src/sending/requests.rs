//! When a machine's HTTP calls are sent, and what follows from each attempt.
//!
//! Each call has its own pauses. But while a server cannot be connected to, only a few calls a second try it, and the
//! others that are due share their failures. So any number of calls of a dead server costs next to nothing, and each
//! ends when its own policy says.
//!
//! If a call's attempts are limited, each is *recorded* in the log before it is sent, so that the next leader knows how
//! many are left. The attempt counts as in flight from the proposal of its record on. So a leader that fails uses up
//! attempts only of the calls that it was about to send.
//!
//! A retry is *held* until the parts of the attempt before it are applied, because their handler may end the call.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use prost::Message as _;
use telegraft_proto::{
    internal::{CallAttempts, EndedCall},
    v1::{CallResult, HttpHeader, HttpResponse, OutgoingCall, OutgoingRequest, call_result::Outcome},
};
use telegraft_raft::Index;

use super::{
    attempt::Attempt,
    parts::OpenResponses,
    ready_queue::ReadyQueue,
    results::{FailureCode, ResultQueue},
    retries::RetryState,
    slot::Slot,
};
use crate::state::calls::parts::wants_parts;

/// Maximum number of a machine's requests that are in flight, and of those with one destination.
const IN_FLIGHT_MAX: usize = 256;
const DESTINATION_IN_FLIGHT_MAX: usize = 64;
/// Number of failed connections in a row after which a server counts as down.
const DOWN_AFTER: u32 = 4;
/// Minimum time between two attempts with a server that is down, in microseconds.
const PROBE_INTERVAL_US: u64 = 250_000;
/// Size of the responses that are expected from one destination at once, and of the largest one, in bytes.
const EXPECTED_BYTES_MAX: usize = 8 << 20;
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of calls that fail without an attempt before the driver gets its thread back.
const STEPS_MAX: usize = 256;

/// The header that the host adds to a response if an earlier attempt of its request may have arrived.
pub const REPEATED_HEADER: &str = "telegraft-repeated";

/// A pending call.
#[derive(Debug)]
struct PendingRequest {
    destination: Arc<str>,
    index: Index,
    has_handler: bool,
    body_bytes: u64,
    retries: RetryState,
    /// The number of the newest attempt that the log has recorded for this sender, or 0.
    recorded_attempt: u32,
    /// The number in the [`ResultQueue`] of the entry that follows the parts of its failed attempts, or 0.
    interruption_entry: u64,
    failure: Option<Arc<str>>,
    due_us: u64,
}

impl PendingRequest {
    /// Counts an attempt, and returns the call's outcome if that was the last one. Returns `None` if the call is
    /// retried, at the time that `due_us` then has.
    fn record_attempt(&mut self, attempt: Attempt, now_us: u64) -> Option<Outcome> {
        let is_repeated = self.retries.may_have_arrived;
        let due_us = self.retries.record_attempt(&attempt, now_us);
        let (code, why) = match attempt {
            Attempt::Responded(response, _) if due_us.is_none() => {
                return Some(self.response_outcome(response, is_repeated));
            }
            Attempt::Responded(response, retry_after_us) => {
                (FailureCode::Unavailable, Attempt::describe_status(response.status, retry_after_us))
            }
            Attempt::Refused(why) => (FailureCode::PermissionDenied, why),
            Attempt::Postponed(why) | Attempt::NotConnected(why) | Attempt::Broken(why) => {
                (FailureCode::Unavailable, why)
            }
            Attempt::TimedOut(why) => (FailureCode::DeadlineExceeded, why),
            Attempt::TooLarge(why) => (FailureCode::ResourceExhausted, why),
        };
        let Some(due_us) = due_us else { return Some(code.failure(why, self.retries.may_have_arrived)) };
        self.due_us = due_us;
        self.failure = Some(why.into());
        None
    }

    /// The outcome for a final response. Without a handler, only its status is kept. Otherwise it has the header
    /// [`REPEATED_HEADER`] exactly if an earlier attempt may have arrived, whatever the server has sent.
    fn response_outcome(&self, mut response: HttpResponse, is_repeated: bool) -> Outcome {
        if !self.has_handler {
            return Outcome::Response(HttpResponse { status: response.status, ..HttpResponse::default() });
        }
        response.headers.retain(|header| header.name != REPEATED_HEADER);
        response
            .headers
            .extend(is_repeated.then(|| HttpHeader { name: REPEATED_HEADER.to_owned(), value: "true".to_owned() }));
        Outcome::Response(response)
    }

    /// The number of the next attempt, if the log has to record it first.
    fn unrecorded_attempt(&self) -> Option<u32> {
        self.retries.next_limited_attempt().filter(|number| *number > self.recorded_attempt)
    }

    fn expired_outcome(&self) -> Outcome {
        let last = self.failure.as_ref().map(|why| format!("; before that, {why}")).unwrap_or_default();
        FailureCode::DeadlineExceeded
            .failure(format!("the time for attempts has passed{last}"), self.retries.may_have_arrived)
    }
}

/// A server.
#[derive(Debug, Default)]
struct Destination {
    /// The calls that are not in flight, each as the time at which it is due and its number.
    due: BTreeSet<(u64, u64)>,
    in_flight: usize,
    /// Number of failed connections in a row.
    connection_failures: u32,
    /// If it is down: when a connection has last failed, and why.
    down: Option<(u64, Arc<str>)>,
    /// When the newest attempt has begun.
    tried_us: u64,
    /// The size of its recent responses, in bytes. It rises at once, and falls by half with each attempt.
    response_bytes: usize,
}

impl Destination {
    /// If the server is down, and a connection to it has failed after `due_us`: the reason. A call that was due then
    /// counts that failure as its own attempt, without connecting.
    fn shared_failure(&self, due_us: u64) -> Option<Arc<str>> {
        self.down.as_ref().filter(|(failed_us, _)| due_us < *failed_us).map(|(_, why)| why.clone())
    }

    /// From when the next call can be dealt with. `None` if no call waits, or too many are in flight for the expected
    /// size of the responses.
    fn ready_us(&self) -> Option<u64> {
        let (due_us, _) = *self.due.first()?;
        if self.shared_failure(due_us).is_some() {
            return Some(due_us);
        }
        let probe_us = if self.down.is_some() { self.tried_us.saturating_add(PROBE_INTERVAL_US) } else { 0 };
        let in_flight_max = (EXPECTED_BYTES_MAX / self.response_bytes.max(1)).clamp(1, DESTINATION_IN_FLIGHT_MAX);
        (self.in_flight < in_flight_max).then_some(due_us.max(probe_us))
    }

    /// Updates what is known about the server after an attempt.
    fn observe(&mut self, attempt: &Attempt, now_us: u64) {
        self.in_flight -= 1;
        let bytes = if let Attempt::Responded(response, _) = attempt { response.body.len() } else { 0 };
        self.response_bytes = bytes.max(self.response_bytes / 2);
        match attempt {
            Attempt::NotConnected(why) => {
                self.connection_failures = self.connection_failures.saturating_add(1);
                self.down = (self.connection_failures >= DOWN_AFTER).then(|| (now_us, why.as_str().into()));
            }
            // Nothing was sent, so the attempt does not count as a probe of a server that is down.
            Attempt::Refused(_) | Attempt::Postponed(_) => self.tried_us = 0,
            _ => {
                self.connection_failures = 0;
                self.down = None;
            }
        }
    }
}

/// The pending HTTP calls of a machine.
#[derive(Debug)]
pub(super) struct Requests {
    calls: BTreeMap<u64, PendingRequest>,
    destinations: BTreeMap<Arc<str>, Destination>,
    /// The destinations of the attempts that are under way, by their calls, which may have ended meanwhile.
    in_flight: BTreeMap<u64, Arc<str>>,
    /// Of those attempts, the numbers of the ones whose records are not applied yet, by their calls.
    awaited_records: BTreeMap<u64, u32>,
    /// The calls whose records are applied, and whose attempts the driver has yet to take.
    recorded: VecDeque<(Slot, Arc<str>)>,
    /// The calls that are due, but held.
    held_calls: Vec<u64>,
    /// Whether all replicas know records of attempts.
    pub records_attempts: bool,
    sender_index: Index,
    turns: ReadyQueue,
    open_responses: OpenResponses,
}

impl Requests {
    /// Those of a sender whose own calls begin at `sender_index`.
    pub fn new(sender_index: Index) -> Self {
        Self {
            calls: BTreeMap::new(),
            destinations: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            awaited_records: BTreeMap::new(),
            recorded: VecDeque::new(),
            held_calls: Vec::new(),
            records_attempts: true,
            sender_index,
            turns: ReadyQueue::default(),
            open_responses: OpenResponses::new(sender_index),
        }
    }

    /// Adds a call that is due now. With `is_foreign`, another leader may have sent it.
    pub fn add(&mut self, call: &OutgoingCall, request: &OutgoingRequest, is_foreign: bool, now_us: u64) {
        let name = call.destination();
        let name =
            self.destinations.get_key_value(&*name).map_or_else(|| name.as_str().into(), |(known, _)| known.clone());
        let mut retries = RetryState::of_call(request, call.time_us, is_foreign);
        if call.begun_attempts > 0 {
            retries.count_foreign_attempts(call.begun_attempts);
        }
        let waiting = PendingRequest {
            destination: name.clone(),
            index: call.index,
            has_handler: !call.handler.is_empty(),
            body_bytes: call.body_bytes,
            retries,
            recorded_attempt: 0,
            interruption_entry: 0,
            failure: None,
            due_us: now_us,
        };
        self.calls.insert(call.id, waiting);
        // A new leader has all pending calls at once, and does not know how large their responses are. A response in
        // parts is never held whole, and may take minutes, for which the other calls must not wait.
        let response_bytes = if is_foreign && !wants_parts(call) { RESPONSE_BYTES_MAX } else { 0 };
        let new = || Destination { response_bytes, ..Destination::default() };
        self.destinations.entry(name.clone()).or_insert_with(new).due.insert((now_us, call.id));
        self.reschedule(&name, now_us);
    }

    /// Forgets a call that is no longer pending. The driver still reports the end of an attempt under way.
    pub fn remove(&mut self, id: u64, now_us: u64) {
        let Some(waiting) = self.calls.remove(&id) else { return };
        self.open_responses.close(id);
        if self.awaited_records.remove(&id).is_some() {
            self.withdraw_attempt(id);
        }
        if let Some(destination) = self.destinations.get_mut(&waiting.destination) {
            destination.due.remove(&(waiting.due_us, id));
        }
        self.reschedule(&waiting.destination, now_us);
    }

    /// Takes the news that the log has recorded an attempt, for the sender with `sender_index`.
    pub fn observe_record(&mut self, id: u64, number: u32, sender_index: Index, now_us: u64) {
        let Some(waiting) = self.calls.get_mut(&id) else { return };
        let is_own = sender_index == self.sender_index;
        if is_own {
            waiting.recorded_attempt = number;
        } else {
            waiting.retries.count_foreign_attempts(number);
        }
        if self.awaited_records.get(&id).is_none_or(|awaited| *awaited > number) {
            return;
        }
        self.awaited_records.remove(&id);
        let name = waiting.destination.clone();
        if is_own {
            self.recorded.push_back((Slot { id, index: waiting.index, call: None }, name));
            return;
        }
        // An earlier sender's record has come late, and has taken the awaited number.
        if let Some(destination) = self.destinations.get_mut(&name) {
            destination.due.insert((waiting.due_us, id));
        }
        self.withdraw_attempt(id);
        self.reschedule(&name, now_us);
    }

    /// Frees the place of an attempt that was in flight only for its record.
    fn withdraw_attempt(&mut self, id: u64) {
        if let Some(destination) = self.in_flight.remove(&id).and_then(|name| self.destinations.get_mut(&name)) {
            destination.in_flight -= 1;
        }
    }

    /// Makes waiting calls due now. `id` selects one call, or all if it is 0. `destination_name` selects the calls of
    /// one destination, or all if it is empty.
    pub fn retry_now(&mut self, id: u64, destination_name: &str, now_us: u64) {
        let mut names = BTreeSet::new();
        for (id, waiting) in self.calls.range_mut(id..=if id == 0 { u64::MAX } else { id }) {
            if (destination_name.is_empty() || *waiting.destination == *destination_name)
                && let Some(destination) = self.destinations.get_mut(&waiting.destination)
                && destination.due.remove(&(waiting.due_us, *id))
            {
                waiting.due_us = now_us;
                destination.down = None;
                destination.due.insert((now_us, *id));
                names.insert(waiting.destination.clone());
            }
        }
        names.iter().for_each(|name| self.reschedule(name, now_us));
    }

    /// Lets the held calls take their turns again, because further entries may have been applied.
    pub fn requeue_held_calls(&mut self, now_us: u64) {
        for id in std::mem::take(&mut self.held_calls) {
            let Some(waiting) = self.calls.get(&id) else { continue };
            let name = waiting.destination.clone();
            self.destinations.entry(name.clone()).or_default().due.insert((waiting.due_us, id));
            self.reschedule(&name, now_us);
        }
    }

    /// When there may be a request to send; `None` if only a change or the end of an attempt can bring one.
    pub fn next_us(&self) -> Option<u64> {
        if self.recorded.is_empty() { self.next_turn_us() } else { Some(0) }
    }

    /// When a destination may be ready; `None` if none will be, or too many requests are in flight.
    fn next_turn_us(&self) -> Option<u64> {
        if self.in_flight.len() < IN_FLIGHT_MAX { self.turns.next_us() } else { None }
    }

    /// Begins an attempt of the next call, and returns its destination too. Calls that end without one go to `results`.
    pub fn next_request(&mut self, results: &mut ResultQueue, now_us: u64) -> Option<(Slot, Arc<str>)> {
        if let Some(recorded) = self.recorded.pop_front() {
            return Some(recorded);
        }
        for _ in 0..STEPS_MAX {
            self.next_turn_us()?;
            let name = self.turns.pop(now_us)?;
            let slot = self.start_or_fail_next(&name, results, now_us);
            self.reschedule(&name, now_us);
            if let Some(slot) = slot {
                return Some((slot, name));
            }
        }
        None
    }

    /// Deals with a destination's earliest call. Returns its slot if an attempt is to be made. Returns `None` if the
    /// call is held, has no time or attempt left, has shared the failure of a server that is down, or waits for its
    /// record.
    fn start_or_fail_next(&mut self, name: &Arc<str>, results: &mut ResultQueue, now_us: u64) -> Option<Slot> {
        let destination = self.destinations.get_mut(name)?;
        let (due_us, id) = destination.due.pop_first()?;
        let waiting = self.calls.get_mut(&id)?;
        if !results.is_applied(waiting.interruption_entry) {
            self.held_calls.push(id);
            return None;
        }
        let outcome = if now_us > waiting.retries.give_up_us {
            Some(waiting.expired_outcome())
        } else if !waiting.retries.has_attempts() {
            let why = "an earlier leader has begun the last attempt, and its outcome is unknown";
            Some(FailureCode::Unavailable.failure(why, waiting.retries.may_have_arrived))
        } else if let Some(why) = destination.shared_failure(due_us) {
            waiting.record_attempt(Attempt::NotConnected(why.as_ref().to_owned()), now_us)
        } else {
            destination.in_flight += 1;
            destination.tried_us = now_us;
            self.in_flight.insert(id, name.clone());
            if self.records_attempts
                && let Some(number) = waiting.unrecorded_attempt()
            {
                self.awaited_records.insert(id, number);
                results.push(attempt_record(id, number, self.sender_index), false);
                return None;
            }
            return Some(Slot { id, index: waiting.index, call: None });
        };
        self.conclude(id, outcome, results);
        None
    }

    /// Queues the next part of the response to an attempt. Returns false if the call is no longer pending.
    pub fn add_part(&mut self, id: u64, part: Bytes, results: &mut ResultQueue) -> bool {
        let is_pending = self.calls.contains_key(&id);
        if is_pending && !part.is_empty() {
            results.push(self.open_responses.next_part(id, part), true);
        }
        is_pending
    }

    /// Queues the notice that the parts which a call's handler has had are void.
    pub fn interrupt_parts(&mut self, id: u64, results: &mut ResultQueue) {
        results.push(self.open_responses.interruption(id), true);
    }

    /// Records how an attempt has ended. The call either ends, with its result in `results`, or waits for its next
    /// attempt.
    pub fn finish_attempt(&mut self, id: u64, attempt: Attempt, results: &mut ResultQueue, now_us: u64) {
        let Some(name) = self.in_flight.remove(&id) else { return };
        if let Some(destination) = self.destinations.get_mut(&name) {
            destination.observe(&attempt, now_us);
        }
        let outcome = self.calls.get_mut(&id).and_then(|waiting| waiting.record_attempt(attempt, now_us));
        self.conclude(id, outcome, results);
        self.reschedule(&name, now_us);
    }

    /// Settles a call that is neither queued nor in flight. With an outcome, the call ends, and its result goes to
    /// `results`. Without one, it is queued for its next attempt.
    fn conclude(&mut self, id: u64, outcome: Option<Outcome>, results: &mut ResultQueue) {
        let Some(waiting) = self.calls.get(&id) else { return };
        if let Some(outcome) = outcome {
            results.push(self.open_responses.result(id, outcome), waiting.has_handler);
            self.calls.remove(&id);
            return;
        }
        if let Some(destination) = self.destinations.get_mut(&waiting.destination) {
            destination.due.insert((waiting.due_us, id));
        }
        if self.open_responses.close(id) {
            self.interrupt_parts(id, results);
            self.calls.entry(id).and_modify(|waiting| waiting.interruption_entry = results.newest_entry());
        }
    }

    /// After a change of a destination, updates its place in the queue of ready ones, and removes it if it has nothing
    /// left.
    fn reschedule(&mut self, name: &Arc<str>, now_us: u64) {
        let Some(destination) = self.destinations.get(name) else { return };
        self.turns.set(name, destination.ready_us(), now_us);
        if destination.due.is_empty() && destination.in_flight == 0 {
            self.destinations.remove(name);
        }
    }

    pub fn body_bytes(&self, id: u64) -> u64 {
        self.calls.get(&id).map_or(0, |waiting| waiting.body_bytes)
    }

    pub fn attempts(&self, id: u64) -> Option<CallAttempts> {
        let waiting = self.calls.get(&id)?;
        let in_flight = self.in_flight.contains_key(&id);
        let failure = waiting.failure.as_deref().unwrap_or_default().to_owned();
        let due_us = if in_flight { 0 } else { waiting.due_us };
        Some(CallAttempts { id, failures: waiting.retries.failures, failure, due_us, in_flight })
    }
}

/// The part of an entry that records an attempt.
fn attempt_record(id: u64, number: u32, sender_index: Index) -> EndedCall {
    let result = CallResult { id, ..CallResult::default() }.encode_to_vec().into();
    EndedCall { result, sender_index, begun_attempt: number, ..EndedCall::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CALL: u64 = 1;
    /// A time at which each pause is over.
    const LATER_US: u64 = 1_000_000;

    #[test]
    fn a_retry_waits_until_the_parts_before_it_are_applied() {
        for is_canceled in [false, true] {
            let mut requests = Requests::new(1);
            let mut results = ResultQueue::default();
            let request = OutgoingRequest { give_up_after_ms: 60_000, ..OutgoingRequest::default() };
            requests.add(&OutgoingCall { id: CALL, ..OutgoingCall::default() }, &request, false, 0);
            assert!(requests.next_request(&mut results, 0).is_some());
            assert!(requests.add_part(CALL, Bytes::from_static(b"data: [DONE]\n\n"), &mut results));
            requests.finish_attempt(CALL, Attempt::Broken("reset".to_owned()), &mut results, 0);

            let unapplied = results.take(0).unwrap();
            results.finish_proposal(unapplied, 0);
            requests.requeue_held_calls(0);
            assert!(results.take(LATER_US).is_some());
            assert!(requests.next_request(&mut results, LATER_US).is_none());
            assert_eq!(requests.next_us(), None);

            if is_canceled {
                requests.remove(CALL, LATER_US);
            }
            results.finish_proposal(Vec::new(), LATER_US);
            requests.requeue_held_calls(LATER_US);
            assert_eq!(requests.next_request(&mut results, LATER_US).is_none(), is_canceled);
        }
    }
}
