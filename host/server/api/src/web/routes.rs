//! Answers a request for a route: checks its caller or its signature, its size and its rate, and only then makes the gRPC call that
//! stands for it. That call has none of the request's headers. Owns how much of its rate each route has used.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};
use http_body::Body as _;
use http_body_util::{BodyExt as _, Full, LengthLimitError};
use parking_lot::Mutex;
use prost::Message as _;
use telegraft_directory::Permission;
use telegraft_proto::{MACHINE_METADATA, internal::RuleKind, route::RouteResponse};
use telegraft_server_access::{
    credentials::Credentials,
    guard::Guard,
    who::{Scope, Who},
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::machines::Machines;
use telegraft_server_member::host::confirmations::Confirmed;
use telegraft_server_outside::keys::{KeyFile, lacks_key};
use telegraft_server_transport::listen::Remote;
use telegraft_site::{
    path::Params,
    route::{self, Route},
    signature,
};
use tokio::time::Instant;
use tonic::{Status, body::Body};

use super::{failure::Failure, inside::Inside};
use crate::{
    codec::metadata::{CLIENT_ID, CONSISTENCY, REQUEST_ID},
    codec::{
        aside,
        frames::{Frames, PLAIN, framed},
    },
};

/// A route, and what it has used of its rate on this host.
pub struct Limited {
    /// The route.
    pub route: Route,
    /// When the requests so far are paid for. A second's worth may come at once.
    paid_at: Mutex<Instant>,
}

impl Limited {
    /// A route that has had no requests.
    pub fn new(route: Route) -> Arc<Self> {
        Arc::new(Self { route, paid_at: Mutex::new(Instant::now()) })
    }

    fn count(&self) -> Result<(), Failure> {
        let Some(rate) = self.route.rate() else { return Ok(()) };
        let (now, second, mut paid_at) = (Instant::now(), Duration::from_secs(1), self.paid_at.lock());
        let next = now.max(*paid_at) + second / rate;
        if next > now + second {
            return Err(Failure::from(Status::resource_exhausted(format!(
                "this route takes {rate} requests per second: try again"
            ))));
        }
        *paid_at = next;
        Ok(())
    }
}

/// The route that a request asks for.
pub struct Found {
    /// The directory that has it.
    pub directory: Confirmed,
    /// The name of its project.
    pub project: String,
    /// The route.
    pub limited: Arc<Limited>,
    /// The values in the path.
    pub params: Params,
}

/// What routes need of a host.
pub struct Routes {
    /// The machines that run on it.
    pub machines: Arc<Machines>,
    /// Checks callers.
    pub guard: Guard,
    keys: Arc<KeyFile>,
    /// The client id and the last request id of the writes. With a session, the host can repeat one after a change of the leader.
    session: (u64, AtomicU64),
}

impl Routes {
    /// `keys` decrypt the secrets of signatures.
    pub fn new(machines: Arc<Machines>, guard: Guard, keys: Arc<KeyFile>) -> Self {
        Self { machines, guard, keys, session: (rand::random(), AtomicU64::new(0)) }
    }

    /// Answers a request for a route.
    pub async fn answer(&self, inside: Inside, route: Found, request: Request<Body>) -> Response<Body> {
        let answer = self.try_answer(inside, route, request).await;
        with_pause(answer.unwrap_or_else(|failure| failure.without_details().into_response()))
    }

    async fn try_answer(
        &self,
        inside: Inside,
        Found { directory, project, limited, params }: Found,
        request: Request<Body>,
    ) -> Result<Response<Body>, Failure> {
        let ((head, body), route) = (request.into_parts(), &limited.route);
        let unknown = || Failure::from(Status::not_found("the path names no machine"));
        let machine = route.machine(&params).ok_or_else(unknown)?;
        let who = self.caller(&head, (&directory, &project), route, &machine).await?;
        // Those who cannot sign must not use up the rate of a route with signatures.
        if route.signature.is_none() {
            limited.count()?;
        }
        let of_host =
            usize::try_from(self.machines.shared().host.settings.requests.payload_bytes_max).unwrap_or(usize::MAX);
        let body = read(&inside, body, route.body_bytes().min(of_host)).await?;
        // The body may have taken long.
        let directory = self.machines.shared().host.confirmations.recent().await?;
        let (secret, method, remote) =
            (self.secret(&directory, route, &machine)?, head.method.clone(), head.extensions.get::<Remote>().cloned());
        let (now, checked) = (self.machines.shared().host.clock.now_us() / 1_000_000, limited.clone());
        let (who, message) = aside::run(body.len(), move || {
            let route = &checked.route;
            if let Some(signature) = &route.signature {
                let verified = secret.map_or(Err(signature::WRONG.to_owned()), |secret| {
                    signature.verify(&secret, &head.headers, &body, now)
                });
                verified.map_err(|why| Refusal::new(Cause::Unauthenticated, why))?;
            }
            let who =
                who.through_route(|principal| route.id(&head.headers, &body, principal)).map_err(Refusal::bad_call)?;
            Ok::<_, Refusal>((who, framed(PLAIN, &route.request(&head, params, body).encode_to_vec())))
        })
        .await?;
        if route.signature.is_some() {
            limited.count()?;
        }
        if !route.of.creates && self.machines.directory_with(&machine).await.machine(&machine).is_none() {
            return Err(unknown());
        }
        let call = Request::post(format!("/{}", route.of.method))
            .header(MACHINE_METADATA, machine)
            .header(CONSISTENCY, "linearizable")
            .header(CLIENT_ID, format!("route-{:016x}", self.session.0))
            .header(REQUEST_ID, self.session.1.fetch_add(1, Relaxed) + 1)
            .extension(who);
        let (mut call, ()) = call
            .body(())
            .map_err(|error| Refusal::defect("a route's call cannot be made").caused_by(error))?
            .into_parts();
        remote.map(|remote| call.extensions.insert(remote));
        let reply = reply_of(inside.call(call, Body::new(Full::new(message))).await).await?;
        let response = RouteResponse::decode(reply).map_err(|error| error.to_string()).and_then(route::response);
        let wrong = |why| Status::internal(format!("the module has run, but its reply is no HTTP response: {why}"));
        Ok(with_body(response.map_err(wrong)?, &method))
    }

    async fn caller(
        &self,
        head: &Parts,
        (directory, project): (&Confirmed, &str),
        route: &Route,
        machine: &str,
    ) -> Result<Who, Refusal> {
        let address = head.extensions.get::<Remote>().map(Remote::address);
        if route.of.public {
            return Ok(Who::of_route(directory, project, address));
        }
        let credentials =
            Credentials::of(&head.headers, head.extensions.get::<Remote>().and_then(Remote::certificate_name));
        let who = self.guard.authenticate(&credentials, address).await?;
        self.guard.check(&who, Permission::Describe, Scope::Machine(machine)).map(|()| who)
    }

    /// The secret of a route's signature; `None` if there is none for this machine.
    fn secret(&self, directory: &Confirmed, route: &Route, machine: &str) -> Result<Option<String>, Refusal> {
        let name = route.of.signature.as_ref().map(|signature| &signature.secret);
        let Some(secret) = name.and_then(|name| directory.rules.nearest(RuleKind::Secret, machine, name)) else {
            return Ok(None);
        };
        self.keys.current().decrypt(secret).map(Some).ok_or_else(|| {
            tracing::debug!(why = lacks_key(secret), "a signature cannot be checked");
            Refusal::new(Cause::NotCaughtUp, "this host cannot check the signature now: `telegraft status` says why")
        })
    }
}

/// Says when to try again, if a response asks for that.
pub fn with_pause(mut response: Response<Body>) -> Response<Body> {
    if matches!(response.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
        response.headers_mut().entry(header::RETRY_AFTER).or_insert(HeaderValue::from(1));
    }
    response
}

/// Reads a body of at most `bytes_max`.
async fn read(inside: &Inside, body: Body, bytes_max: usize) -> Result<Bytes, Failure> {
    let too_large = || {
        Failure::of_http(StatusCode::PAYLOAD_TOO_LARGE, format!("this route takes bodies of at most {bytes_max} bytes"))
    };
    if body.size_hint().lower() > bytes_max as u64 {
        return Err(too_large());
    }
    match http_body_util::Limited::new(inside.timed(body), bytes_max).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(too_large()),
        Err(error) => Err(Status::from_error(error).into()),
    }
}

/// The message in the response to a unary gRPC call.
async fn reply_of(response: Response<Body>) -> Result<Bytes, Status> {
    let (head, body) = response.into_parts();
    let mut frames = Frames::new(body, usize::MAX);
    let reply = frames.next().await?;
    // Read the trailers too, or the call would count as canceled.
    frames.next().await?;
    let status = || Status::from_header_map(&head.headers).or_else(|| Status::from_header_map(&frames.trailers));
    reply
        .map(|(_, reply)| reply)
        .ok_or_else(|| status().unwrap_or_else(|| Status::unavailable("the machine's answer was lost")))
}

/// A response with its body, or for HEAD only with its length.
pub fn with_body(mut response: Response<Bytes>, method: &Method) -> Response<Body> {
    if method == Method::HEAD && !response.body().is_empty() {
        let length = HeaderValue::from(std::mem::take(response.body_mut()).len());
        response.headers_mut().insert(header::CONTENT_LENGTH, length);
    }
    response.map(|body| Body::new(Full::new(body)))
}
