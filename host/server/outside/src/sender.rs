//! The one sender of what machines send by HTTP: the calls of modules, and webhooks. It limits the requests of all
//! machines of this host, and reports how an attempt has ended. [`RetryState`](telegraft_machine::RetryState) decides
//! what follows.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use telegraft_machine::Attempt;
pub use telegraft_machine::Attempt as AttemptOutcome;
use telegraft_ports::memory::{HOST, Holder};
use telegraft_proto::v1::{HttpHeader, HttpResponse};
use telegraft_server_base::telemetry::histogram::micros;

use crate::{
    client::{Client, Failure, Response, SMALL_BODY_BYTES},
    guarded::AllowedRequest,
    oauth::TokenCache,
    parts::PartSink,
    shares::{Share, Shares},
};

/// Maximum number of this host's requests that are in flight, and of those with one destination. Each has a connection.
const IN_FLIGHT_MAX: u64 = 512;
const DESTINATION_IN_FLIGHT_MAX: u64 = 128;

/// Sends the requests of all machines.
pub struct Sender {
    client: Client,
    tokens: TokenCache,
    in_flight: Arc<Shares>,
    destinations: Mutex<HashMap<String, Weak<Shares>>>,
    /// The memory for large bodies. Requests and responses have separate budgets, so that a request that is in flight
    /// never waits for memory that unsent requests hold.
    request_bytes: Arc<Shares>,
    response_bytes: Arc<Shares>,
}

/// The right to have one request in flight.
pub struct SendPermit {
    machine: Arc<str>,
    _shares: [Option<Share>; 3],
}

impl Default for Sender {
    /// A sender within the host's budget, which must be set by now.
    fn default() -> Self {
        let bytes = || Shares::of_bytes(HOST.share(Holder::Http) / 2);
        let (client, tokens, destinations) = Default::default();
        Self {
            client,
            tokens,
            in_flight: Shares::of_slots(IN_FLIGHT_MAX),
            destinations,
            request_bytes: bytes(),
            response_bytes: bytes(),
        }
    }
}

impl Sender {
    /// Waits until a machine may send a body of so many bytes to a destination.
    pub async fn acquire_permit(&self, machine: Arc<str>, destination: &str, body_bytes: u64) -> SendPermit {
        // The destination's slot comes first, so that requests that queue for a slow server hold nothing that requests
        // to other servers need.
        let destination_slot = self.destination_slots(destination).take(&machine, 1).await;
        let body =
            if body_bytes > SMALL_BODY_BYTES { self.request_bytes.take(&machine, body_bytes).await } else { None };
        SendPermit { _shares: [destination_slot, body, self.in_flight.take(&machine, 1).await], machine }
    }

    /// The slots of one destination. They exist only while a request holds or awaits one.
    fn destination_slots(&self, destination: &str) -> Arc<Shares> {
        let mut destinations = self.destinations.lock();
        destinations.get(destination).and_then(Weak::upgrade).unwrap_or_else(|| {
            if destinations.len() == destinations.capacity() {
                destinations.retain(|_, turns| turns.strong_count() > 0);
            }
            let turns = Shares::of_slots(DESTINATION_IN_FLIGHT_MAX);
            destinations.insert(destination.to_owned(), Arc::downgrade(&turns));
            turns
        })
    }

    /// Makes one attempt of a request. If the guard has refused the request, reports that as the attempt's end. A large
    /// response comes with its share of memory, which counts until it is dropped.
    pub async fn send(&self, permit: SendPermit, request: Result<AllowedRequest, Failure>) -> (Attempt, Option<Share>) {
        self.send_with_parts(permit, request, None).await
    }

    /// Like [`Self::send`]. A `sink` gets the body of a success in parts, and the response has the rest.
    pub async fn send_with_parts(
        &self,
        permit: SendPermit,
        request: Result<AllowedRequest, Failure>,
        sink: Option<&dyn PartSink>,
    ) -> (Attempt, Option<Share>) {
        let memory = Mutex::new(None);
        let reserve_memory = |bytes| {
            // The request may be repeated with a new access token. Free the first response's memory before waiting.
            *memory.lock() = None;
            let responses = &self.response_bytes;
            let machine = &permit.machine;
            let memory = &memory;
            async move {
                let share = responses.take(machine, bytes).await;
                *memory.lock() = share;
            }
        };
        let outcome = match request {
            Ok(request) => request.send(&self.client, &self.tokens, sink, reserve_memory).await,
            Err(failure) => Err(failure),
        };
        (to_attempt(outcome), memory.lock().take())
    }
}

/// Converts what the HTTP client has returned to the outcome of a call's attempt. A response of any status is
/// `Responded`, with its Retry-After in microseconds, or 0 if it has none.
fn to_attempt(outcome: Result<Response, Failure>) -> Attempt {
    let failure = match outcome {
        Ok(Response { status, headers, body, retry_after }) => {
            let headers = headers.into_iter().map(|(name, value)| HttpHeader { name, value }).collect();
            let response = HttpResponse { status: status.as_u16().into(), headers, body };
            return Attempt::Responded(response, retry_after.map_or(0, micros));
        }
        Err(failure) => failure,
    };
    let why = failure.to_string();
    match failure {
        Failure::Refused(_) => Attempt::Refused(why),
        Failure::NotNow(_) => Attempt::Postponed(why),
        Failure::NotConnected(_) => Attempt::NotConnected(why),
        Failure::Broken(_) | Failure::BrokenOff(..) | Failure::Abandoned => Attempt::Broken(why),
        Failure::TimedOut(_) | Failure::Unfinished(..) | Failure::Stalled(..) => Attempt::TimedOut(why),
        // Another attempt would be paid for, and would exceed the same bound.
        Failure::TooLarge(_) | Failure::Endless(_) | Failure::TooManyParts(_) => Attempt::TooLarge(why),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_response_that_never_ends_is_not_requested_again() {
        let endless = Failure::Endless(std::time::Duration::from_mins(30));
        assert!(matches!(to_attempt(Err(endless)), Attempt::TooLarge(why) if why.contains("within 30m")));
    }

    #[test]
    fn slow_machines_leave_another_one_turns_with_their_servers_and_with_others() {
        let sender = Sender::default();
        let take = |machine: &str, server| {
            sender.acquire_permit(machine.into(), &format!("http://{server}"), 0).now_or_never()
        };
        let all =
            |machine| (0..8).flat_map(|server| std::iter::from_fn(move || take(machine, server))).collect::<Vec<_>>();
        let slow = ["a", "b"].map(all);
        assert_eq!(slow[0].len(), 384);
        assert!([0, 0, 9, 9].map(|server| take("shop", server)).iter().all(Option::is_some));
    }
}
