//! A [`Shipment`]: the next calls for one machine's name. Owns what the sender's leader does with them, the entries
//! that they become in the receiver's log, and what the outcomes of these entries mean.
//!
//! Calls are sent only along their route, which is in the sender's log. When the name has got another machine, or the
//! sender has lost its permission, the calls are first *recalled*: the old receiver answers those that it has applied,
//! and closes the route for the others. Only then do they get another route, or fail.
//!
//! After a restore of either side, the route may not name the machine that has applied a call. Such calls are
//! *doubted*.

use std::sync::Arc;

use bytes::Bytes;
use telegraft_ports::{Cause, Rejection};
use telegraft_proto::{
    internal::{Call, Caller, Command, DeliverReply, DeliverRequest, Delivery, SetRoute, command::Body},
    v1::{CallError, call_result::Outcome, outgoing_call::Target},
};

use super::{
    results::{FailureCode, encode_result},
    slot::Slot,
};
use crate::state::calls::{inbox::REPLY_BYTES_MAX, routes::Route};

/// Maximum number of calls in a shipment.
pub const SHIPMENT_CALLS_MAX: usize = 256;

/// The next calls for one name.
#[derive(Clone, Debug)]
pub struct Shipment {
    /// The name that they call.
    pub name: Arc<str>,
    /// The calls, in their order. There is at least one.
    pub slots: Vec<Slot>,
    pub(super) stream: u64,
    pub(super) route: Route,
    /// Whether the route's receiver has said that it applies none of them.
    pub(super) is_closed: bool,
    /// The call before them, if its result is not applied yet; otherwise 0.
    pub(super) previous: u64,
    /// The sender has applied the results of all of the stream's calls below this number.
    pub(super) settled_below: u64,
    /// The newest call that any leader may have sent.
    pub(super) sent_through: u64,
    /// The newest call that another machine than the route's receiver may have applied.
    pub(super) doubted_through: u64,
    /// Whether the first call was pending in a backup, or in the state to which a rollback has returned.
    pub(super) is_inherited: bool,
    /// Whether its only call drops the machine. Then it takes [other steps](Self::drop_step).
    pub is_drop: bool,
    /// For [`Delivery::sender`]. The driver sets it, if all hosts know that field.
    pub sender: u64,
}

/// The machine that has a name.
#[derive(Clone, Debug)]
pub struct Receiver {
    /// Its group.
    pub group: u64,
    /// The epoch of its name.
    pub epoch: u64,
    /// The sender, with its roles there.
    pub caller: Caller,
}

/// What is done with a shipment. All but a delivery need a directory that a majority has confirmed after the calls were
/// made.
#[derive(Clone, Debug)]
pub enum Step {
    /// The request goes to the leader of its group.
    Deliver(DeliverRequest),
    /// The same for a request that only asks for outcomes.
    Recall(DeliverRequest),
    /// This entry is proposed in the sender's log.
    Route(SetRoute),
    /// The calls fail.
    Refuse(FailureCode, String),
}

/// How a step has ended.
#[derive(Clone, Debug)]
pub enum ShipmentOutcome {
    /// A request was sent, and this is the reply. If there was none, it only says why.
    Sent(DeliverReply),
    /// The entry of a route was applied.
    Routed,
    /// The step was [`Step::Refuse`].
    Refused(FailureCode, String),
    /// Nothing has happened, for this reason.
    Postponed(String),
}

impl Shipment {
    /// Decides the next step, after the slots were filled. `receiver` is the machine that has the name now, or the
    /// failure for the calls if there is none, or the sender may not write there. `exists` says whether a group exists.
    pub fn step(&self, receiver: Result<Receiver, (FailureCode, String)>, exists: impl Fn(u64) -> bool) -> Step {
        let route = |receiver, doubted_through| {
            let generation = self.route.generation + 1;
            let first = self.slots.first().map_or(0, |slot| slot.id);
            Step::Route(SetRoute { stream: self.stream, generation, receiver, first, doubted_through })
        };
        let wanted_group = receiver.as_ref().map_or(0, |receiver| receiver.group);
        match (self.route.receiver, receiver) {
            // The calls have no route, and there is no machine to send them to.
            (0, Err((code, why))) => Step::Refuse(code, why),
            // No receiver can still apply the calls, so the route may change.
            (routed_group, _) if routed_group == 0 || self.is_closed => route(wanted_group, 0),
            (routed_group, Ok(Receiver { group, epoch, caller })) if routed_group == group => {
                Step::Deliver(DeliverRequest { group, epoch, caller: Some(caller), calls: self.deliveries(true) })
            }
            // The route leads to a machine that is no longer the receiver. That machine must first give its outcomes,
            // and close the route.
            (group, _) if exists(group) => {
                Step::Recall(DeliverRequest { group, epoch: 0, caller: None, calls: self.deliveries(false) })
            }
            // The old receiver is gone, so whether it has applied the calls that were sent to it stays unknown.
            _ => route(wanted_group, self.sent_through),
        }
    }

    /// Whether the first call may have been applied by a machine that had the name before. Before it is delivered, each
    /// such machine must be [asked](Self::inquiry).
    #[must_use]
    pub fn is_doubted(&self) -> bool {
        self.slots.first().is_some_and(|slot| slot.id <= self.doubted_through)
    }

    /// A request that asks a group for the outcomes of the doubted calls that it has applied, and changes nothing
    /// there.
    #[must_use]
    pub fn inquiry(&self, group: u64) -> DeliverRequest {
        let doubted = self.deliveries(false).into_iter().filter(|one| one.id <= self.doubted_through);
        // The generation 0 is closed from the beginning.
        let calls = doubted.map(|one| Delivery { generation: 0, settled_below: 0, ..one }).collect();
        DeliverRequest { group, epoch: 0, caller: None, calls }
    }

    /// The time of the write that has made the first call, after the slots were filled.
    #[must_use]
    pub fn first_call_time_us(&self) -> u64 {
        self.slots.first().and_then(|slot| slot.call.as_ref()).map_or(0, |call| call.time_us)
    }

    /// The calls that no former receiver may have applied. Only these may create a machine.
    pub fn new_calls(&self) -> impl Iterator<Item = Call> + use<> {
        let doubted_through = self.route.doubted_through;
        self.deliveries(true).into_iter().filter(move |one| one.id > doubted_through).filter_map(|one| one.call)
    }

    /// The deliveries for the filled slots. Without `with_calls`, they are recalls, which only ask for outcomes.
    fn deliveries(&self, with_calls: bool) -> Vec<Delivery> {
        let mut previous = self.previous;
        let mut settled_below = self.settled_below;
        let calls = self.slots.iter().filter_map(|slot| {
            let call = slot.call.as_ref()?;
            let Some(Target::Write(write)) = &call.target else { return None };
            Some(Delivery {
                stream: self.stream,
                generation: self.route.generation,
                id: call.id,
                previous: std::mem::replace(&mut previous, call.id),
                settled_below: std::mem::take(&mut settled_below),
                has_handler: !call.handler.is_empty(),
                sender: self.sender,
                call: with_calls.then(|| Call { method: write.method.clone(), payload: call.body.clone() }),
            })
        });
        calls.collect()
    }
}

/// The receiver's entry for one call of a request.
#[must_use]
pub fn command_of(request: &DeliverRequest, delivery: &Delivery) -> Command {
    let epoch = request.epoch;
    let caller = request.caller.clone();
    let body = Some(Body::Delivery(delivery.clone()));
    Command { epoch, caller, body, ..Command::default() }
}

/// The rejection of a delivery's entry.
#[derive(Clone, Debug)]
pub struct DeliveryRejection {
    /// The [name](Cause::name) of its cause.
    pub cause: String,
    /// Its gRPC code.
    pub code: u32,
    /// Its text.
    pub message: String,
}

impl From<Rejection> for DeliveryRejection {
    fn from(rejection: Rejection) -> Self {
        Self { cause: rejection.cause.name().to_owned(), code: rejection.code() as u32, message: rejection.message() }
    }
}

/// Adds the outcome of the next delivery's entry to a reply. Returns false if the receiver has not applied the
/// delivery, and may get it again: then the reply only says why, and the outcomes of further deliveries must not be
/// added.
pub fn add_outcome_to_reply(
    reply: &mut DeliverReply,
    delivery: &Delivery,
    outcome: Result<Bytes, DeliveryRejection>,
) -> bool {
    let outcome = match outcome {
        Ok(_) if !delivery.has_handler => Outcome::Reply(Bytes::new()),
        Ok(bytes) if bytes.len() <= REPLY_BYTES_MAX => Outcome::Reply(bytes),
        Ok(bytes) => {
            let why = format!(
                "the write was applied, but its reply has {} bytes, over the limit of {REPLY_BYTES_MAX}",
                bytes.len()
            );
            FailureCode::DataLoss.failure(why, true)
        }
        Err(DeliveryRejection { cause, code, message }) => {
            let is = |other: Cause| cause == other.name();
            if is(Cause::RouteClosed) || is(Cause::OutOfTurn) || is(Cause::Sealed) {
                reply.closed = is(Cause::RouteClosed);
                reply.why = message;
                return false;
            }
            Outcome::Failure(CallError { code, message, may_have_arrived: is(Cause::OutcomeNotKept) })
        }
    };
    reply.results.push(encode_result(delivery.id, outcome));
    true
}
