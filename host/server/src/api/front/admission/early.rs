//! Refuses the further calls of a connection whose call has just been refused for its queue time, before any other layer sees
//! them. A client that ignores `RetryInfo` would otherwise take much of the time that the admitted calls need.
//!
//! The decision is the same as the machine's queue would make. Only calls with the method, the machine and the credentials of a
//! call that was permitted a moment ago come here, so a stranger learns nothing. All of them get the same headers, which HTTP/2
//! then sends as a few bytes.

use std::{
    convert::Infallible,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use futures::{FutureExt as _, future::BoxFuture};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::BodyExt as _;
use telegraft_proto::MACHINE_METADATA;
use tonic::{Code, Status, body::Body};

use super::account_of;
use crate::{
    admission::{
        bounds::Bound,
        memory::{Account, CALL_BYTES},
        queue_time::Wait,
    },
    api::request::timeout_in,
    machines::Machine,
    telemetry::{
        context::RequestId,
        methods::{METHODS, Method},
    },
};

/// Metadata of a read: `local`, `linearizable` or `at-least:INDEX`.
pub const CONSISTENCY: &str = "telegraft-consistency";
/// The metadata that must be the same as in the call that was refused first.
const SAME: [&str; 3] = [MACHINE_METADATA, "authorization", CONSISTENCY];
/// How long a refusal is repeated. Then a call passes all layers again, and gets a new one.
const LASTS: Duration = Duration::from_secs(1);
/// Maximum number of refusals that a connection keeps, for different methods, machines or callers.
const KEPT_MAX: usize = 8;
/// How long the rest of a refused request is waited for.
const REST_TIME_MAX: Duration = Duration::from_secs(1);

/// A refusal that can be repeated.
struct Refused {
    method: String,
    same: [Option<HeaderValue>; SAME.len()],
    machine: Weak<Machine>,
    is_read: bool,
    meters: Arc<Method>,
    headers: HeaderMap,
    end: Instant,
}

/// The refusals that a connection keeps, the newest first.
struct Kept(Vec<Arc<Refused>>);

/// How long a call would wait, if that is too long.
fn too_long(machine: &Machine, is_read: bool, account: &Account, headers: &HeaderMap) -> Option<Wait> {
    let queue = if is_read { &machine.group.read_queue } else { &machine.group.write_queue };
    queue.would_refuse(account.bounds(), account.weight(), || machine.writes.deadline(timeout_in(headers)))
}

/// Looks whether a permitted call of a module's method is about to be refused, and then keeps the refusal for its connection.
pub fn keep(machine: &Arc<Machine>, (method, is_read): (&str, bool), account: &Account, headers: &HeaderMap) {
    // A relayed call has its caller in other metadata.
    let Some(wait) = too_long(machine, is_read, account, headers).filter(|_| !account.is_peer()) else { return };
    let now = Instant::now();
    let new = Arc::new(Refused {
        method: method.to_owned(),
        same: SAME.map(|name| headers.get(name).cloned()),
        machine: Arc::downgrade(machine),
        is_read,
        meters: METHODS.get(method, || None),
        headers: Status::from(wait.refusal()).into_http::<()>().into_parts().0.headers,
        end: now + LASTS,
    });
    let before = account.refusals();
    let before = before.iter().filter_map(|kept| kept.downcast_ref::<Kept>()).flat_map(|kept| &kept.0);
    let others = before.filter(|old| old.end > now && (&old.method, &old.same) != (&new.method, &new.same));
    let all = [&new].into_iter().chain(others).take(KEPT_MAX).cloned().collect();
    account.keep_refusals(Some(Arc::new(Kept(all))));
}

/// The response to a call that is refused early. Takes the request's body if there is one.
pub fn refuse(request: &mut Request<Body>) -> Option<BoxFuture<'static, Result<Response<Body>, Infallible>>> {
    let account = account_of(request.extensions()).ok()?;
    let (kept, now) = (account.refusals()?, Instant::now());
    let Kept(all) = kept.downcast_ref()?;
    if all.first().is_none_or(|newest| newest.end <= now) {
        account.keep_refusals(None);
        return None;
    }
    let (method, headers) = (request.uri().path().strip_prefix('/')?, request.headers());
    let same = SAME.map(|name| headers.get(name));
    let refused = all
        .iter()
        .find(|one| one.end > now && one.method == method && one.same.each_ref().map(Option::as_ref) == same)?;
    too_long(&*refused.machine.upgrade()?, refused.is_read, account, headers)?;
    let charge = account.call(CALL_BYTES).ok()?;

    account.bounds().count(Bound::QueueTime, "calls are refused, because they would wait too long");
    refused.meters.started.fetch_add(1, Relaxed);
    refused.meters.handled[Code::ResourceExhausted as usize].fetch_add(1, Relaxed);
    let mut response = Response::new(Body::empty());
    response.headers_mut().clone_from(&refused.headers);
    if let Some(id) = RequestId::given(headers) {
        id.add_to(response.headers_mut());
    }
    let mut body = std::mem::take(request.body_mut());
    let answer = async move {
        // The transport resets a stream that is answered before its end, and closes a connection that has many of those.
        let _ = tokio::time::timeout(REST_TIME_MAX, async { while let Some(Ok(_)) = body.frame().await {} }).await;
        drop(charge);
        Ok(response)
    };
    Some(answer.boxed())
}
