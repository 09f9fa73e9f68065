//! Answers a request for a route: checks its caller or its signature, its size and its rate, and only then makes the
//! gRPC call that stands for it. That call has none of the request's headers. Counts and logs what it refuses.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};
use http_body::Body as _;
use http_body_util::{BodyExt as _, Full, LengthLimitError};
use parking_lot::Mutex;
use prost::Message as _;
use telegraft_directory::{ClusterFeature, Permission};
use telegraft_proto::{
    MACHINE_METADATA,
    internal::RuleKind,
    route::{RouteResponse, reused_id},
    v1::{CallReply, Consistency, ReadCall},
};
use telegraft_server_access::{
    credentials::{CERTIFICATE_PROOF, Credentials},
    guard::Guard,
    test_users,
    who::{Scope, Who},
};
use telegraft_server_base::{
    admission::bounds::Bound,
    refusal::{CAUSE_KEY, Cause, Refusal},
};
use telegraft_server_cluster::machines::Machines;
use telegraft_server_member::host::confirmations::ConfirmedDirectory;
use telegraft_server_outside::keys::missing_key_message;
use telegraft_server_signin::browser;
use telegraft_server_transport::listen::Remote;
use telegraft_site::{
    delivery::{self},
    path::Params,
    route::{self, CLIENT_ADDRESS, Route},
};
use tokio::time::Instant;
use tonic::{Code, Status, body::Body};
use tonic_types::StatusExt as _;

use super::{
    bridge::GrpcBridge,
    failure::Failure,
    rates::{RateLimiter, Sender},
};
use crate::{
    Features, Services,
    checks::client_address,
    codec::metadata::{CLIENT_ID, CONSISTENCY, REQUEST_ID},
    codec::{
        frames::{FrameReader, PLAIN, framed},
        offload,
    },
};

/// What a sender is told whose id belongs to another request. A retry must keep its id, or it would be applied twice.
const REUSED_ID_ADVICE: &str = "this id was used for a different request, so this one has not run. If it is a new request, \
    give it an id of its own. If it is a retry, its first attempt has run: do not send it with another id. A route accepts \
    retries that differ if it has retry_match = \"id\"";

/// Refuses a request that may come from a hostile web page.
pub type PageCheck<'a> = &'a (dyn Fn(&Parts, &ConfirmedDirectory) -> Result<(), Failure> + Sync);

/// A route, and what it has used of its rate on this host.
pub struct RateLimitedRoute {
    /// The route.
    pub route: Route,
    limiter: Mutex<RateLimiter>,
    former_methods: OnceLock<Vec<String>>,
}

impl RateLimitedRoute {
    /// A route that has had no requests.
    pub fn new(route: Route) -> Arc<Self> {
        Arc::new(Self { route, limiter: Mutex::new(RateLimiter::new(Instant::now())), former_methods: OnceLock::new() })
    }

    fn check_rate(&self, sender: Sender) -> Result<(), RouteRefusal> {
        let Some(rate) = self.route.rate() else { return Ok(()) };
        if self.limiter.lock().admit(rate, sender, Instant::now()) {
            return Ok(());
        }
        let message = format!("this route takes {rate} requests per second: try again");
        Err(RouteRefusal(Bound::RouteRate, Status::resource_exhausted(message).into()))
    }

    /// The other methods that the route has in its project's revisions. Receipts of feature level 11 depend on their
    /// names.
    fn former_methods(&self, directory: &ConfirmedDirectory, project: &str) -> &[String] {
        self.former_methods.get_or_init(|| {
            let revisions = directory.revisions(project);
            let routes = revisions.into_iter().filter_map(|one| one.manifest?.deployment).map(|one| one.routes);
            delivery::former_methods(&self.route, routes)
        })
    }
}

/// The refusal of a request that no module has seen, and the bound under which it is counted.
struct RouteRefusal(Bound, Failure);

impl RouteRefusal {
    /// Counts a refusal under `bound`, unless the host is at fault.
    fn new(bound: Bound, failure: impl Into<Failure>) -> Self {
        let failure: Failure = failure.into();
        Self(if failure.status.code() == Code::Unavailable { Bound::RouteFailed } else { bound }, failure)
    }
}

/// A request that has passed all checks.
struct AdmittedRequest {
    who: Who,
    machine: String,
    remote: Option<Remote>,
    /// The encoded `RouteRequest`.
    payload: Bytes,
}

/// The route that a request asks for.
pub struct MatchedRoute {
    /// The directory that has it.
    pub directory: ConfirmedDirectory,
    /// The name of its project.
    pub project: String,
    /// The route.
    pub limited_route: Arc<RateLimitedRoute>,
    /// The values in the path.
    pub params: Params,
    /// Whether the path has a route for OPTIONS, and so is meant for pages of other origins.
    pub has_preflight: bool,
}

/// What routes need of a host.
pub struct RouteServer {
    /// The machines that run on it.
    pub machines: Arc<Machines>,
    /// Checks callers.
    pub guard: Guard,
    /// Its features.
    pub features: Features,
    /// The random client id of the routes' writes. With a session, the host can retry a write after a change of the
    /// leader.
    client_id: u64,
    /// The request id of the last write in that session.
    last_request_id: AtomicU64,
}

impl RouteServer {
    /// Takes these parts from a host's services.
    pub fn new(services: &Services) -> Self {
        let machines = services.machines.clone();
        let guard = services.guard.clone();
        let features = services.features.clone();
        Self { machines, guard, features, client_id: rand::random(), last_request_id: AtomicU64::new(0) }
    }

    /// Counts a refused request, and logs some. The log has the route's pattern, since a path may hold a secret.
    pub fn record_refusal(&self, bound: Bound, project: &str, route: Option<&Route>, why: &str) {
        let route =
            route.map(|Route { definition: of, .. }| format!(" for {} {}", of.http_method, of.path.escape_debug()));
        let line = format!("a request to {project}{} was refused: {why:?}", route.unwrap_or_default());
        self.machines.host.ports.bounds.count_refusal(bound, &line);
    }

    /// Answers a request that no module has seen. Such an answer has no data, so any page may read it.
    pub fn refuse(&self, bound: Bound, project: &str, route: &Route, failure: Failure) -> Response<Body> {
        self.record_refusal(bound, project, Some(route), failure.status.message());
        let response = with_retry_after(failure.without_details().into_response());
        if bound == Bound::RouteOrigin { response } else { allow_any_origin(response) }
    }

    /// Answers a request for a route.
    pub async fn answer(
        &self,
        bridge: GrpcBridge,
        matched: MatchedRoute,
        check_page: PageCheck<'_>,
        request: Request<Body>,
    ) -> Response<Body> {
        let project = &matched.project;
        let route = &matched.limited_route.route;
        let method = request.method().clone();
        let (head, body) = request.into_parts();
        let has_cookie = !route.definition.public && browser::login_for_route(&head).is_some();
        let request = Request::from_parts(head, body);
        let admitted = match self.admit(&bridge, &matched, check_page, request).await {
            Ok(admitted) => admitted,
            Err(RouteRefusal(bound, failure)) => return self.refuse(bound, project, route, failure),
        };
        let is_head = method == Method::HEAD;
        let allows_any_origin = is_allowed_from_any_origin(&matched, &admitted.who);
        let bad_reply = |why| Status::internal(format!("the module has run, but its reply is no HTTP response: {why}"));
        let answer = match self.call(bridge, route, admitted, is_head).await.map(RouteResponse::decode) {
            Ok(Ok(reply)) if reply == reused_id() => {
                let failure = Failure::with_http_status(StatusCode::UNPROCESSABLE_ENTITY, REUSED_ID_ADVICE);
                return self.refuse(Bound::RouteId, project, route, failure);
            }
            Ok(reply) => reply.map_err(|error| error.to_string()).and_then(route::response).map_err(bad_reply),
            Err(status) if is_head && status.code() == Code::Unimplemented => {
                let failure = Failure::with_http_status(StatusCode::METHOD_NOT_ALLOWED, "HEAD runs no write: use GET");
                let mut response = self.refuse(Bound::RouteUnknown, project, route, failure);
                response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
                return response;
            }
            Err(status) => Err(status),
        };
        with_retry_after(match answer {
            Ok(response) if has_cookie => with_body(browser::mark_private(response), &method),
            Ok(response) => with_body(response, &method),
            // A module's error message may contain data. Pages of other origins may read it only if the request had a
            // token.
            Err(status) if allows_any_origin => allow_any_origin(self.failure_response(project, route, status)),
            Err(status) => self.failure_response(project, route, status),
        })
    }

    /// The response to a call that has failed.
    fn failure_response(&self, project: &str, route: &Route, status: Status) -> Response<Body> {
        let (reason, mut metadata) =
            status.get_details_error_info().map(|info| (info.reason, info.metadata)).unwrap_or_default();
        let code = status.code();
        let cause = metadata.remove(CAUSE_KEY).unwrap_or_default();
        let mut response = Failure::from(status).without_details().into_response();
        if cause != "MODULE" {
            let bound = if code == Code::PermissionDenied { Bound::RouteAccess } else { Bound::RouteFailed };
            self.record_refusal(bound, project, Some(route), format!("{code:?} {reason} {cause}").trim_end());
            // The module has trapped or reached a limit. That is a server error: waiting does not help, and the sender
            // is not at fault.
            if reason == "REJECTED" && matches!(code, Code::ResourceExhausted | Code::Aborted) {
                *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            }
            // A sender would repeat a request that has got 429.
            if Cause::from_wire(code, &reason) == Cause::MessageTooLarge {
                *response.status_mut() = StatusCode::PAYLOAD_TOO_LARGE;
            }
        }
        response
    }

    /// Checks a request: its caller, its origin, its rate, its size, its signature, and that its machine exists.
    async fn admit(
        &self,
        bridge: &GrpcBridge,
        matched: &MatchedRoute,
        check_page: PageCheck<'_>,
        request: Request<Body>,
    ) -> Result<AdmittedRequest, RouteRefusal> {
        let (mut head, body) = request.into_parts();
        let limited = &matched.limited_route;
        let route = &limited.route;
        let remote = head.extensions.get::<Remote>().cloned();
        let unknown = || RouteRefusal::new(Bound::RouteUnknown, Status::not_found("the path names no machine"));
        let machine = route.machine(&matched.params).ok_or_else(unknown)?;
        let who =
            self.caller(&head, matched, &machine).await.map_err(|why| RouteRefusal::new(Bound::RouteAccess, why))?;
        // A hostile page could use access that needs no token: an open host, an anonymous role or the browser's
        // certificate.
        if !route.definition.public && !is_allowed_from_any_origin(matched, &who) {
            check_page(&head, &matched.directory).map_err(|failure| RouteRefusal(Bound::RouteOrigin, failure))?;
        }
        let address = client_address::of_request(&self.machines.host, &head.headers, &head.extensions);
        let address_header = address.and_then(|address| HeaderValue::try_from(address.to_string()).ok());
        head.headers.insert(CLIENT_ADDRESS, address_header.unwrap_or(HeaderValue::from_static("")));
        // A route with signatures counts a request only after verifying it, so that those who cannot sign do not use up
        // its rate.
        if route.signature.is_none() {
            let sender = match who.identity().and_then(|identity| identity.actor.as_ref()) {
                Some(actor) if !route.definition.public => Sender::new(&actor.principal, None),
                _ => Sender::new("", address),
            };
            limited.check_rate(sender)?;
        }
        let host_bytes_max =
            usize::try_from(self.machines.host.live_settings().requests.payload_bytes_max).unwrap_or(usize::MAX);
        let body = read_body(bridge, body, route.body_bytes().min(host_bytes_max))
            .await
            .map_err(|failure| RouteRefusal(Bound::RouteBody, failure))?;
        let (who, payload) = self.verify(matched, &machine, who, head, body).await.map_err(|refusal| {
            let bound = if refusal.cause == Cause::Unauthenticated { Bound::RouteSignature } else { Bound::RouteId };
            RouteRefusal::new(bound, refusal)
        })?;
        if route.signature.is_some() {
            // A provider sends for all of its customers from the same addresses, so each machine gets a share of its
            // own.
            limited.check_rate(Sender::new(&machine, address))?;
        }
        if !route.definition.creates
            && self.machines.directory.state_after_lookup(&machine).await.machine(&machine).is_none()
        {
            return Err(unknown());
        }
        Ok(AdmittedRequest { who, machine, remote, payload })
    }

    /// Checks a request's signature and its id. Returns its caller with that id, and what the module gets.
    async fn verify(
        &self,
        matched: &MatchedRoute,
        machine: &str,
        who: Who,
        head: Parts,
        body: Bytes,
    ) -> Result<(Who, Bytes), Refusal> {
        let limited = matched.limited_route.clone();
        let project = matched.project.clone();
        let params = matched.params.clone();
        // The directory is confirmed again, because the body may have taken long to arrive.
        let directory = self.machines.host.confirmations.recent().await?;
        let now_us = self.machines.host.clock.now_us();
        let secrets = self.secrets(&directory, &limited.route, machine, now_us)?;
        offload::run(body.len(), move || {
            let route = &limited.route;
            if let Some(signature) = &route.signature {
                let verified = signature.verify(&secrets, &head, &body, now_us / 1_000_000);
                verified.map_err(|why| Refusal::new(Cause::Unauthenticated, why))?;
            }
            let id = delivery::request_id(route, &head, &body).map_err(Refusal::bad_call)?;
            let request = route.request(&head, params, body);
            let who = who.through_route(|principal| match &id {
                None => Vec::new(),
                Some(id) if !directory.supports(ClusterFeature::WebhookSenders) => {
                    delivery::legacy_receipt_key(&route.definition.method, principal, id)
                }
                Some(id) => {
                    let former = limited.former_methods(&directory, &project);
                    let mut described = delivery::describe_request(route, former, &request, principal, id);
                    if directory.supports(ClusterFeature::RetryMatch) {
                        delivery::add_retry_match(&mut described, route, &request);
                    }
                    described.encode_to_vec()
                }
            });
            Ok((who, Bytes::from(request.encode_to_vec())))
        })
        .await
    }

    /// Calls the route's method. A call that `only_reads` fails with UNIMPLEMENTED if that is a write.
    async fn call(
        &self,
        bridge: GrpcBridge,
        route: &Route,
        admitted: AdmittedRequest,
        only_reads: bool,
    ) -> Result<Bytes, Status> {
        let AdmittedRequest { who, machine, remote, payload } = admitted;
        let method = route.definition.method.clone();
        let call = Request::builder().header(MACHINE_METADATA, machine.as_str()).extension(who);
        let (call, message) = if only_reads {
            let read = ReadCall {
                machine,
                method,
                payload,
                consistency: Consistency::Linearizable.into(),
                ..ReadCall::default()
            };
            (call.uri("/telegraft.v1.Telegraft/ClientQuery"), Bytes::from(read.encode_to_vec()))
        } else {
            let call = call
                .header(CONSISTENCY, "linearizable")
                .header(CLIENT_ID, format!("route-{:016x}", self.client_id))
                .header(REQUEST_ID, self.last_request_id.fetch_add(1, Relaxed) + 1);
            (call.uri(format!("/{method}")), payload)
        };
        let (mut call, ()) = call
            .body(())
            .map_err(|error| Refusal::defect("a route's call cannot be made").caused_by(error))?
            .into_parts();
        if let Some(remote) = remote {
            call.extensions.insert(remote);
        }
        let body = Body::new(Full::new(framed(PLAIN, &message)));
        drop(message);
        let reply = reply_of(bridge.call(call, body).await).await?;
        if only_reads {
            return Ok(CallReply::decode(reply).map_err(|error| Refusal::undecodable("the machine's", error))?.payload);
        }
        Ok(reply)
    }

    /// Authenticates a request by its login cookie or its credentials. For a public route, the caller is the route's
    /// project.
    async fn caller(&self, head: &Parts, matched: &MatchedRoute, machine: &str) -> Result<Who, Refusal> {
        let address = head.extensions.get::<Remote>().map(Remote::address);
        if matched.limited_route.route.definition.public {
            return Ok(Who::of_route(&matched.directory, &matched.project, address));
        }
        let credentials = Credentials::from_request(
            &head.headers,
            head.extensions.get::<Remote>().and_then(Remote::certificate_name),
        );
        // A browser keeps the cookie of a login that has ended, so such a cookie counts as none.
        let cookie = browser::login_for_route(head).zip(self.guard.logins());
        let who = match cookie.and_then(|(token, logins)| logins.identify(token, &matched.directory).ok()) {
            None => self.guard.authenticate(&credentials, address).await?,
            identity => Who::Client { identity, address, confirmation: Some(matched.directory.confirmation) },
        };
        let who = self.guard.apply_project_rules(who, &head.extensions).await?;
        self.guard.check(&who, Permission::Describe, Scope::Machine(machine)).map(|()| who)
    }

    /// The values with which a route's requests for this machine may be signed: that of its secret, and the previous
    /// one until that expires.
    fn secrets(
        &self,
        directory: &ConfirmedDirectory,
        route: &Route,
        machine: &str,
        now_us: u64,
    ) -> Result<Vec<String>, Refusal> {
        let name = route.definition.signature.as_ref().map(|signature| &signature.secret);
        let Some(secret) = name.and_then(|name| directory.rules.nearest(RuleKind::Secret, machine, name)) else {
            return Ok(Vec::new());
        };
        let keys = self.features.calls.keys.current();
        let value = keys.decrypt(secret).ok_or_else(|| {
            tracing::debug!(why = missing_key_message(secret), "a signature cannot be checked");
            Refusal::new(Cause::NotCaughtUp, "this host cannot check the signature now: `telegraft status` says why")
        })?;
        let mut values = vec![value];
        if let Some(old_value) = keys.decrypt_former_value(secret)
            && now_us < secret.old_expires_us
        {
            values.push(old_value);
        }
        Ok(values)
    }
}

/// Whether a request to a route that is not public is allowed from a page of any origin.
///
/// It must have a valid token, which a hostile page cannot know. A certificate does not count, because the browser adds
/// it by itself, and neither does a test user's token, which can be guessed. A proxy may add a token to each request,
/// so the project must also have asked for other origins, by a route for OPTIONS.
fn is_allowed_from_any_origin(matched: &MatchedRoute, who: &Who) -> bool {
    if !matched.has_preflight || matched.limited_route.route.definition.public {
        return false;
    }
    let actor = who.identity().and_then(|identity| identity.actor.as_ref());
    actor.is_some_and(|actor| ![CERTIFICATE_PROOF, test_users::PROOF].contains(&actor.proof.as_str()))
}

/// Lets pages of all origins read a response, unless the browser has added credentials of its own to the request.
fn allow_any_origin(mut response: Response<Body>) -> Response<Body> {
    for name in [header::ACCESS_CONTROL_ALLOW_ORIGIN, header::ACCESS_CONTROL_EXPOSE_HEADERS] {
        response.headers_mut().insert(name, HeaderValue::from_static("*"));
    }
    response
}

/// Adds `Retry-After` to a response whose status asks to try again later.
fn with_retry_after(mut response: Response<Body>) -> Response<Body> {
    if matches!(response.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
        response.headers_mut().entry(header::RETRY_AFTER).or_insert(HeaderValue::from(1));
    }
    response
}

/// Reads a body of at most `bytes_max`.
async fn read_body(bridge: &GrpcBridge, body: Body, bytes_max: usize) -> Result<Bytes, Failure> {
    let too_large = || {
        Failure::with_http_status(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("this route takes bodies of at most {bytes_max} bytes"),
        )
    };
    if body.size_hint().lower() > bytes_max as u64 {
        return Err(too_large());
    }
    match http_body_util::Limited::new(bridge.with_body_timeout(body), bytes_max).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(too_large()),
        Err(error) => Err(Status::from_error(error).into()),
    }
}

/// The message in the response to a unary gRPC call.
async fn reply_of(response: Response<Body>) -> Result<Bytes, Status> {
    let (head, body) = response.into_parts();
    let mut frames = FrameReader::new(body, usize::MAX);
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
