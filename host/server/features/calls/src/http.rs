//! One attempt of a module's HTTP call. Owns the limits on the requests of all machines of this host. Turns come in the order in
//! which they are asked for, and neither one machine nor one server can have all of them.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use telegraft_machine::{Attempt, IDEMPOTENCY_KEY};
use telegraft_proto::v1::{HttpHeader, HttpResponse, OutgoingCall, OutgoingHeader, outgoing_call::Target};
use telegraft_server_base::telemetry::histogram::micros;
use telegraft_server_cluster::machines::Machine;
use telegraft_server_outside::{
    client::{Failure, Response},
    guarded::{Header, Request},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{permits, state::Calls};

/// Maximum number of this host's requests that are in flight, and of those with one destination. Each has a connection, and up to
/// 2 MiB of memory.
const IN_FLIGHT_MAX: usize = 512;
const DESTINATION_IN_FLIGHT_MAX: usize = 128;

/// The turns of this host's requests.
pub struct Turns {
    all: Arc<Semaphore>,
    destinations: Mutex<HashMap<Arc<str>, Weak<Semaphore>>>,
}

impl Default for Turns {
    fn default() -> Self {
        Self { all: Arc::new(Semaphore::new(IN_FLIGHT_MAX)), destinations: Mutex::default() }
    }
}

impl Turns {
    /// Waits for a turn, which lasts until the result is dropped.
    pub async fn take(&self, destination: Arc<str>) -> [Option<OwnedSemaphorePermit>; 2] {
        // In this order, the requests that wait for a slow server take no turns from others.
        let own = self.of(destination).acquire_owned().await.ok();
        [own, self.all.clone().acquire_owned().await.ok()]
    }

    fn of(&self, destination: Arc<str>) -> Arc<Semaphore> {
        let mut destinations = self.destinations.lock();
        destinations.get(&destination).and_then(Weak::upgrade).unwrap_or_else(|| {
            if destinations.len() == destinations.capacity() {
                destinations.retain(|_, turns| turns.strong_count() > 0);
            }
            let turns = Arc::new(Semaphore::new(DESTINATION_IN_FLIGHT_MAX));
            destinations.insert(destination, Arc::downgrade(&turns));
            turns
        })
    }
}

/// Sends a call of a machine once.
pub async fn attempt(of: &Machine, calls: &Calls, call: &OutgoingCall) -> Attempt {
    let Some(Target::Request(asked)) = &call.target else {
        return Attempt::Refused("the call is no request".to_owned());
    };
    if of.host.clock.now_us().saturating_sub(call.time_us) / 1_000 > asked.give_up_after_ms {
        return Attempt::Postponed("the call has waited for its turn".to_owned());
    }
    let header = |OutgoingHeader { name, value, secret }| Header {
        name,
        value,
        secret: Some(secret).filter(|name| !name.is_empty()),
    };
    let key = Header { name: IDEMPOTENCY_KEY.to_owned(), value: asked.idempotency_key.clone(), secret: None };
    let request = Request {
        method: asked.method.clone(),
        url: asked.url.clone(),
        headers: asked
            .headers
            .iter()
            .cloned()
            .map(header)
            .chain(Some(key).filter(|key| !key.value.is_empty()))
            .collect(),
        body: call.body.clone(),
        timeout: Duration::from_millis(asked.timeout_ms.into()),
    };
    let failure = match permits::send(of, (&calls.keys, &calls.http), &request).await {
        Ok(Response { status, headers, body, retry_after }) => {
            let headers = headers.into_iter().map(|(name, value)| HttpHeader { name, value }).collect();
            return Attempt::Responded(
                HttpResponse { status: status.as_u16().into(), headers, body },
                retry_after.map_or(0, micros),
            );
        }
        Err(failure) => failure,
    };
    let why = failure.to_string();
    match failure {
        Failure::Refused(_) => Attempt::Refused(why),
        Failure::NotNow(_) => Attempt::Postponed(why),
        Failure::NotConnected(_) => Attempt::NotConnected(why),
        Failure::Broken(_) => Attempt::Broken(why),
        Failure::TimedOut(_) => Attempt::TimedOut(why),
        Failure::TooLarge(_) => Attempt::TooLarge(why),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_server_that_has_all_of_its_turns_leaves_others_theirs() {
        let turns = Turns::default();
        let take = |destination: &str| turns.take(destination.into()).now_or_never();
        let slow: Vec<_> = std::iter::from_fn(|| take("http://slow")).collect();
        assert_eq!(slow.len(), DESTINATION_IN_FLIGHT_MAX);
        let others: Vec<_> = (0..).map_while(|number| take(&format!("http://{number}"))).collect();
        assert_eq!(slow.len() + others.len(), IN_FLIGHT_MAX);
    }
}
