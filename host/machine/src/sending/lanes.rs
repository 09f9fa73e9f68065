//! The pending calls of other machines: one *lane* for each name. A lane has one shipment under way at a time, while
//! the results of the one before may wait for their entries.

use std::{collections::BTreeMap, sync::Arc};

use prost::Message as _;
use telegraft_proto::{
    internal::{CallAttempts, DeliverReply, EndedCall},
    v1::{CallResult, OutgoingCall, OutgoingWrite},
};
use telegraft_raft::Index;

use super::{
    ready_queue::ReadyQueue,
    results::{ResultQueue, encode_result},
    retries::RetryPauses,
    shipment::{SHIPMENT_CALLS_MAX, Shipment, ShipmentOutcome},
    slot::Slot,
};
use crate::state::calls::{pending::is_drop, routes::Route};

/// Maximum number of a machine's shipments that are under way.
const IN_FLIGHT_MAX: usize = 64;
/// Size of the requests above which a shipment gets no more calls, in bytes.
const SHIPMENT_BYTES_MAX: u64 = 1 << 20;
/// The pauses after shipments that have had no effect.
const PAUSES: RetryPauses = RetryPauses { first_ms: 10, max_ms: 1_000 };

/// A pending call.
#[derive(Clone, Copy, Debug)]
struct QueuedCall {
    stream: u64,
    index: Index,
    bytes: u64,
    has_handler: bool,
    is_drop: bool,
}

impl QueuedCall {
    /// Whether the call may be sent before the result of an earlier one is applied. The receiver keeps the order only
    /// within a stream, and never sees a drop.
    fn may_follow(&self, earlier: &Self) -> bool {
        self.stream == earlier.stream && !self.is_drop && !earlier.is_drop
    }
}

/// The pending calls of one name.
#[derive(Debug, Default)]
struct Lane {
    /// The calls that have a result, which waits for its entry in the sender's log. By their numbers.
    answered: BTreeMap<u64, QueuedCall>,
    /// The later calls, which have no result yet. By their numbers.
    waiting: BTreeMap<u64, QueuedCall>,
    /// The newest call that any leader may have sent.
    sent_through: u64,
    /// The stream and the generation of a route by which none of the waiting calls is applied.
    closed: Option<(u64, u64)>,
    /// The newest call of the shipment that is under way.
    shipping: Option<u64>,
    /// Number of shipments in a row that have had no effect, and why the last one has had none.
    failures: u32,
    failure: String,
    not_before_us: u64,
}

impl Lane {
    /// From when the lane can send its next shipment. `None` if it has no waiting call, has a shipment under way, or
    /// must first wait until earlier results are applied.
    fn ready_us(&self) -> Option<u64> {
        let (_, next) = self.waiting.first_key_value()?;
        let follows = self.answered.last_key_value().is_none_or(|(_, last)| next.may_follow(last));
        (follows && self.shipping.is_none() && self.answered.len() <= SHIPMENT_CALLS_MAX).then_some(self.not_before_us)
    }

    /// Moves a waiting call to the answered ones, and queues its result to be proposed.
    fn record_result(&mut self, id: u64, ended: EndedCall, results: &mut ResultQueue) {
        if let Some(queued) = self.waiting.remove(&id) {
            results.push(ended, queued.has_handler);
            self.answered.insert(id, queued);
        }
    }

    /// Records the results in a receiver's reply. Returns the receiver's reason if the reply has neither a result nor
    /// closes the route; otherwise `None`.
    fn take_reply(&mut self, shipment: &Shipment, reply: DeliverReply, results: &mut ResultQueue) -> Option<String> {
        let has_effect = reply.closed || !reply.results.is_empty();
        self.sent_through = self.sent_through.max(shipment.slots.last().map_or(0, |slot| slot.id));
        for result in reply.results {
            let id = CallResult::decode(result.clone()).map_or(0, |result| result.id);
            self.record_result(id, EndedCall { result, receiver: reply.receiver, ..EndedCall::default() }, results);
        }
        if reply.closed {
            self.closed = Some((shipment.stream, shipment.route.generation));
        }
        (!has_effect).then_some(reply.why)
    }
}

/// The pending calls of other machines.
#[derive(Debug)]
pub(super) struct Lanes {
    lanes: BTreeMap<Arc<str>, Lane>,
    /// The lane of each call.
    names: BTreeMap<u64, Arc<str>>,
    routes: BTreeMap<u64, Route>,
    /// The calls up to this one may have been sent in a history that this machine does not have.
    inherited_through: u64,
    in_flight: usize,
    turns: ReadyQueue,
}

impl Lanes {
    pub fn new(routes: BTreeMap<u64, Route>, inherited_through: u64) -> Self {
        Self {
            lanes: BTreeMap::new(),
            names: BTreeMap::new(),
            routes,
            inherited_through,
            in_flight: 0,
            turns: ReadyQueue::default(),
        }
    }

    /// Adds the newest call. With `is_foreign`, another leader may have sent it.
    pub fn add(&mut self, call: &OutgoingCall, write: &OutgoingWrite, is_foreign: bool, now_us: u64) {
        let name = self
            .lanes
            .get_key_value(&*write.machine)
            .map_or_else(|| write.machine.as_str().into(), |(known, _)| known.clone());
        let lane = self.lanes.entry(Arc::clone(&name)).or_default();
        let has_handler = !call.handler.is_empty();
        lane.waiting.insert(
            call.id,
            QueuedCall {
                stream: write.stream,
                index: call.index,
                bytes: call.body_bytes,
                has_handler,
                is_drop: is_drop(call),
            },
        );
        if is_foreign {
            lane.sent_through = call.id;
        }
        self.reschedule(&name, now_us);
        self.names.insert(call.id, name);
    }

    /// Forgets a call that is no longer pending.
    pub fn remove(&mut self, id: u64, now_us: u64) {
        let Some(name) = self.names.remove(&id) else { return };
        if let Some(lane) = self.lanes.get_mut(&name) {
            lane.answered.remove(&id).or_else(|| lane.waiting.remove(&id));
        }
        self.reschedule(&name, now_us);
    }

    /// Records a stream's new route. The machine ignores failures for lack of a route once there is one, so the lane's
    /// answered calls wait again.
    pub fn set_route(&mut self, stream: u64, route: Route, now_us: u64) {
        self.routes.insert(stream, route);
        let is_concerned =
            |lane: &Lane| lane.answered.first_key_value().is_some_and(|(_, first)| first.stream == stream);
        let lane_name = self.lanes.iter_mut().find(|(_, lane)| is_concerned(lane)).map(|(name, lane)| {
            lane.waiting.append(&mut lane.answered);
            name.clone()
        });
        if let Some(name) = lane_name {
            self.reschedule(&name, now_us);
        }
    }

    /// Ends the pauses of lanes. `id` selects the lane of one call, or all lanes if it is 0. `destination` selects the
    /// lane of one name, or all if it is empty.
    pub fn retry_now(&mut self, id: u64, destination: &str, now_us: u64) {
        let is_selected = |name: &&Arc<str>| {
            (destination.is_empty() || ***name == *destination) && (id == 0 || self.names.get(&id) == Some(*name))
        };
        for name in self.lanes.keys().filter(is_selected).cloned().collect::<Vec<_>>() {
            self.lanes.entry(name.clone()).or_default().not_before_us = 0;
            self.reschedule(&name, now_us);
        }
    }

    /// When a lane may be ready to send; `None` if none will be, or too many shipments are under way.
    pub fn next_us(&self) -> Option<u64> {
        if self.in_flight < IN_FLIGHT_MAX { self.turns.next_us() } else { None }
    }

    /// Begins a shipment of the lane that has been ready longest; `None` if no lane is ready. The slots have only the
    /// calls' numbers: the caller fills them.
    pub fn next_shipment(&mut self, now_us: u64) -> Option<Shipment> {
        self.next_us()?;
        let name = self.turns.pop(now_us)?;
        let lane = self.lanes.get_mut(&name)?;
        let (&first, &head) = lane.waiting.first_key_value()?;
        let stream = head.stream;
        let mut slots = Vec::new();
        let mut bytes = 0;
        for (&id, queued) in lane.waiting.iter().take(SHIPMENT_CALLS_MAX) {
            if (id != first && !queued.may_follow(&head)) || bytes >= SHIPMENT_BYTES_MAX {
                break;
            }
            bytes += queued.bytes;
            slots.push(Slot { id, index: queued.index, call: None });
            lane.shipping = Some(id);
        }
        self.in_flight += 1;
        let route = self.routes.get(&stream).copied().unwrap_or_default();
        Some(Shipment {
            name,
            slots,
            stream,
            route,
            is_closed: lane.closed == Some((stream, route.generation)),
            previous: lane.answered.last_key_value().map_or(0, |(id, _)| *id),
            settled_below: lane.answered.first_key_value().map_or(first, |(id, _)| *id),
            sent_through: lane.sent_through,
            doubted_through: route.doubted_through.max(self.inherited_through),
            is_inherited: first <= self.inherited_through,
            is_drop: head.is_drop,
            sender: 0,
        })
    }

    /// Records how a shipment has ended, and adds the results that it has brought to `results`. If it has had no
    /// effect, its lane pauses, for longer each time.
    pub fn finish_shipment(
        &mut self,
        shipment: &Shipment,
        shipped: ShipmentOutcome,
        results: &mut ResultQueue,
        now_us: u64,
    ) {
        let Some(lane) = self.lanes.get_mut(&shipment.name).filter(|lane| lane.shipping.is_some()) else { return };
        lane.shipping = None;
        self.in_flight -= 1;
        let has_other_route = self.routes.get(&shipment.stream).is_some_and(|route| *route != shipment.route);
        let failure = match shipped {
            ShipmentOutcome::Sent(reply) => lane.take_reply(shipment, reply, results),
            // The route has changed since the shipment began. That is progress, and the calls take the new route at
            // once.
            _ if has_other_route => None,
            ShipmentOutcome::Routed => Some("the results of earlier calls are not applied yet".to_owned()),
            ShipmentOutcome::Postponed(why) => Some(why),
            ShipmentOutcome::Refused(code, why) => {
                for &Slot { id, .. } in &shipment.slots {
                    lane.record_result(
                        id,
                        EndedCall {
                            result: encode_result(id, code.failure(&why, false)),
                            lacks_route: true,
                            ..EndedCall::default()
                        },
                        results,
                    );
                }
                None
            }
        };
        match failure {
            None => {
                lane.not_before_us = 0;
                lane.failures = 0;
                lane.failure = String::new();
            }
            Some(why) => {
                lane.not_before_us = now_us.saturating_add(PAUSES.after_us(lane.failures, 0));
                lane.failures = lane.failures.saturating_add(1);
                lane.failure = why;
            }
        }
        self.reschedule(&shipment.name, now_us);
    }

    /// After a change of a lane, updates its place in the queue of ready lanes, and removes the lane if it has nothing
    /// left.
    fn reschedule(&mut self, name: &Arc<str>, now_us: u64) {
        let Some(lane) = self.lanes.get(name) else { return };
        self.turns.set(name, lane.ready_us(), now_us);
        if lane.waiting.is_empty() && lane.answered.is_empty() && lane.shipping.is_none() {
            self.lanes.remove(name);
        }
    }

    /// The attempts of a call are those of its lane.
    pub fn attempts(&self, id: u64) -> Option<CallAttempts> {
        let lane = self.lanes.get(self.names.get(&id)?)?;
        let in_flight = lane.shipping.is_some_and(|last| id <= last);
        let due_us = if lane.shipping.is_some() { 0 } else { lane.not_before_us };
        Some(CallAttempts { id, failures: lane.failures, failure: lane.failure.clone(), due_us, in_flight })
    }
}
