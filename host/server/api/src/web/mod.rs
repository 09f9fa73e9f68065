//! Connect and gRPC-Web on the client port (docs/clients/http.md). This is the outermost layer: it translates such a
//! request to a gRPC call with the same headers and extensions, and the call's response back. All other code sees only
//! gRPC.
//!
//! | file | owns |
//! |---|---|
//! | `browsers` | which web pages may call: CORS, and the defense against DNS rebinding |
//! | `console` | the console's files, at `/ui` |
//! | `sites`, `pages`, `routes` | the pages and the routes of projects, under their domains |
//! | `sign_in` | the rate of a project's sign-ins |
//! | `files` | who may upload a file |
//! | `rates` | each caller's share of a route's rate |
//! | `head` | what the URL and the headers of a Connect request say |
//! | `connect` | Connect's requests and responses, unary and streaming |
//! | `methods` | finds a method's descriptor, on this host or on one that has the machine |
//! | `bridge` | the gRPC call that stands for a request, and its time limits |
//! | `request_streams` | the refusal of methods that stream their requests |
//! | `socket` | the WebSocket that carries many such requests |
//! | `failure` | errors in Connect's form |

mod bridge;
mod browsers;
mod connect;
mod console;
mod failure;
mod files;
mod head;
mod methods;
mod pages;
mod rates;
mod request_streams;
mod routes;
mod sign_in;
mod sites;
mod socket;

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt as _, TryFutureExt as _};
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header, request::Parts};
use http_body_util::BodyExt as _;
use mime::Mime;
use telegraft_server_access::visitors::ProjectRequest;
use telegraft_server_base::{admission::bounds::Bound, status::fit_for_proxies};
use telegraft_server_member::host::{confirmations::ConfirmedDirectory, live_settings::LiveSettings};
use tokio::time::Instant;
use tonic::{Status, body::Body};
use tonic_web::GrpcWebLayer;
use tower::{Layer as _, Service, service_fn};

use self::{
    bridge::{GrpcBridge, with_deadline},
    browsers::OriginPolicy,
    failure::{Failure, unbuffered},
    files::FileTransfer,
    methods::Methods,
    routes::{MatchedRoute, RateLimitedRoute, RouteServer},
    sites::{Site, SiteTarget},
};
use crate::{
    Services,
    checks::admission::{self, account_of, header_bytes},
    front::{AnswerFuture, Front},
    request::timeout,
};

pub(crate) use self::sites::own_names;

/// The content types of gRPC-Web.
const GRPC_WEB: [&str; 4] = [
    "application/grpc-web",
    "application/grpc-web+proto",
    "application/grpc-web-text",
    "application/grpc-web-text+proto",
];

/// The services of the client port, in all protocols.
#[derive(Clone)]
pub struct Web {
    front: Front,
    state: Arc<WebState>,
}

struct WebState {
    browsers: OriginPolicy,
    methods: Arc<Methods>,
    /// Time in which a request's body must arrive.
    body_time_max: Duration,
    /// Maximum size of a request's headers, in bytes. HTTP/1.1 itself would accept far more.
    header_bytes_max: u64,
    /// Whether errors in headers are cut for proxies.
    short_errors: bool,
    /// `None` while the host belongs to no cluster. It then accepts no WebSocket, which would outlast these temporary
    /// services.
    routes: Option<RouteServer>,
}

impl Web {
    /// Serves the calls of `front` in all protocols. `services` is `None` on a host that does not belong to a cluster
    /// yet.
    pub fn new(front: Front, live: &Arc<LiveSettings>, services: Option<&Services>) -> Self {
        let settings = live.current();
        let machines = services.map(|services| services.machines.clone());
        let shared = WebState {
            routes: services.map(RouteServer::new),
            browsers: OriginPolicy::new(live.clone(), machines.as_ref().map(|machines| machines.host.clone())),
            methods: Arc::new(Methods::new(machines, live.clone())),
            body_time_max: settings.requests.timeout_max,
            header_bytes_max: settings.overload.metadata_bytes_max,
            short_errors: settings.overload.short_errors,
        };
        Self { front, state: Arc::new(shared) }
    }

    /// Answers a request that is not gRPC.
    fn answer(&self, request: Request<Body>) -> AnswerFuture {
        if let Some((site, target)) = self.match_site(&request) {
            return self.serve_site(site, target, request);
        }
        if console::is_console_request(&request) {
            return std::future::ready(Ok(console::answer(&request, &self.state.browsers))).boxed();
        }
        self.answer_method(request)
    }

    /// Like [`Self::answer_call`], but first confirms the directory if the request needs that. The requests of a
    /// WebSocket begin here, so they cannot reach a project's routes, and thereby bypass a proxy's rules for those
    /// paths.
    fn answer_method(&self, mut request: Request<Body>) -> AnswerFuture {
        self.mark_if_of_project(&mut request);
        if self.state.browsers.needs_confirmed_directory(&request) {
            let web = self.clone();
            return Box::pin(async move {
                match web.confirmed_directory().await {
                    Ok(directory) => web.answer_call(request, Some(&directory)).await,
                    Err(failure) => Ok(failure.into_response()),
                }
            });
        }
        self.answer_call(request, None)
    }

    /// Marks a request under a project's domain, or from its page. Commands and the console use a host's own address,
    /// so an open host does not check them.
    fn mark_if_of_project(&self, request: &mut Request<Body>) {
        let Some(site) = self.state.browsers.site_of_page(request) else { return };
        // Under `telegraft dev`, a project that has only [sign_in] may be tried before it has grants.
        let has_access_rules = site.has_visitor_rules() || (site.has_sign_in() && !self.is_dev());
        request.extensions_mut().insert(ProjectRequest { has_access_rules });
    }

    fn is_dev(&self) -> bool {
        self.state.routes.as_ref().is_some_and(|routes| routes.guard.has_test_users())
    }

    fn serve_site(&self, site: Arc<Site>, target: SiteTarget, mut request: Request<Body>) -> AnswerFuture {
        self.mark_if_of_project(&mut request);
        let answer = self.clone().answer_for_site(site, target, request);
        answer.map(|answer| Ok(answer.unwrap_or_else(Failure::into_response))).boxed()
    }

    fn match_site(&self, request: &Request<Body>) -> Option<(Arc<Site>, SiteTarget)> {
        let site = self.state.browsers.site_of(request)?;
        site.target_of(request).map(|target| (site, target))
    }

    fn routes(&self) -> Result<&RouteServer, Status> {
        self.state.routes.as_ref().ok_or_else(|| Status::unavailable("this host is starting"))
    }

    /// The directory, once a majority has recently confirmed that it is current.
    async fn confirmed_directory(&self) -> Result<ConfirmedDirectory, Failure> {
        let message = "no majority confirms that this host's routes and domains are current: try again";
        let confirmed = self.routes()?.machines.host.confirmations.recent().await;
        confirmed.map_err(|_| Status::unavailable(message).into())
    }

    /// Answers a call of a method, or opens a WebSocket.
    fn answer_call(&self, request: Request<Body>, directory: Option<&ConfirmedDirectory>) -> AnswerFuture {
        let checked = self.state.browsers.check(&request, directory);
        if let Err(failure) = checked.and_then(|()| check_headers(&request, self.state.header_bytes_max)) {
            return std::future::ready(Ok(failure.into_response())).boxed();
        }
        if request.uri().path() == socket::PATH && self.state.routes.is_some() {
            let web = self.clone();
            let answer =
                move |request| admission::count_translated_bodies(request, |request| web.answer_method(request));
            let opened = socket::open(request, answer);
            return std::future::ready(Ok(opened.unwrap_or_else(Failure::into_response))).boxed();
        }
        if !request.headers().contains_key(header::ORIGIN) {
            return self.translate(request);
        }
        browsers::cors().layer(service_fn(|request| self.translate(request))).call(request).boxed()
    }

    /// Answers a request under a project's domain.
    async fn answer_for_site(
        self,
        site: Arc<Site>,
        target: SiteTarget,
        request: Request<Body>,
    ) -> Result<Response<Body>, Failure> {
        let WebState { browsers, methods, header_bytes_max, .. } = &*self.state;
        let routes = self.routes()?;
        check_headers(&request, *header_bytes_max)?;
        if matches!(target, SiteTarget::File | SiteTarget::OtherMethod(_))
            && !matches!(*request.method(), Method::GET | Method::HEAD)
        {
            routes.record_refusal(Bound::RouteUnknown, &site.name, None, "no route has its method and its path");
        }
        Ok(match target {
            SiteTarget::Route(limited, _) => return self.answer_route(routes, &site, &limited, request).await,
            SiteTarget::Config => site.config(
                &browsers.members().iter().map(ToString::to_string).collect::<Vec<_>>(),
                routes.guard.has_test_users(),
            ),
            SiteTarget::SignIn(endpoint) => sign_in::answer(routes, &site, endpoint, &request.into_parts().0).await?,
            SiteTarget::Transfer => {
                let directory = self.confirmed_directory().await?;
                let transfer =
                    FileTransfer { routes, browsers, methods, inside: self.bridge(), directory, project: &site.name };
                Box::pin(transfer.answer(request)).await.map_err(Failure::without_details)?
            }
            SiteTarget::File => site.file(&routes.machines, &request.into_parts().0).await?,
            SiteTarget::OtherMethod(methods) => sites::other_method(&methods),
        })
    }

    /// Answers a request that has matched the route `limited` of a site.
    async fn answer_route(
        &self,
        routes: &RouteServer,
        site: &Site,
        limited: &RateLimitedRoute,
        request: Request<Body>,
    ) -> Result<Response<Body>, Failure> {
        let WebState { browsers, methods, .. } = &*self.state;
        let (head, body) = request.into_parts();
        let is_call = sites::may_hide_method(limited, &head) && methods.has_method(&head, self.bridge()).await?;
        let request = Request::from_parts(head, body);
        if is_call {
            let Ok(response) = self.answer_method(request).await;
            return Ok(response);
        }
        let directory = match self.confirmed_directory().await {
            Ok(directory) => directory,
            Err(failure) => return Ok(routes.refuse(Bound::RouteFailed, &site.name, &limited.route, failure)),
        };
        // The confirmation covers only what is read after it, so the route is matched again.
        let Some((site, SiteTarget::Route(limited, params))) = self.match_site(&request) else {
            let gone = Failure::with_http_status(StatusCode::NOT_FOUND, "the project no longer has this route");
            return Ok(routes.refuse(Bound::RouteUnknown, &site.name, &limited.route, gone));
        };
        let check_page = |head: &Parts, directory: &ConfirmedDirectory| {
            browsers.check(&Request::from_parts(head.clone(), ()), Some(directory))
        };
        let has_preflight = site.routes.iter().any(|one| {
            one.route.definition.http_method == "OPTIONS" && one.route.matches(request.uri().path()).is_some()
        });
        let matched =
            MatchedRoute { directory, project: site.name.clone(), limited_route: limited, params, has_preflight };
        Ok(routes.answer(self.bridge(), matched, &check_page, request).await)
    }

    fn bridge(&self) -> GrpcBridge {
        GrpcBridge {
            front: self.front.clone(),
            arrived_at: Instant::now(),
            timeout: None,
            body_time_max: self.state.body_time_max,
        }
    }

    /// Answers a request of Connect or gRPC-Web, by translating it to a gRPC call.
    fn translate(&self, mut request: Request<Body>) -> AnswerFuture {
        let inside = self.bridge();
        let content_type = request.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let media_type = content_type.and_then(head::media_type);
        let name = media_type.as_ref().map(Mime::essence_str);
        let Some(known) = GRPC_WEB.into_iter().find(|known| name == Some(*known)) else {
            return connect::answer(inside, self.state.methods.clone(), request).map(Ok).boxed();
        };
        // The library knows no parameters.
        request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(known));
        // The library chooses between text and binary by this header alone, which many clients leave at its default.
        if request.headers().get(header::ACCEPT).is_none_or(|accepted| accepted == "*/*") {
            request.headers_mut().insert(header::ACCEPT, HeaderValue::from_static(known));
        }
        let inside = GrpcBridge { timeout: timeout(request.headers()), ..inside };
        let shortens = self.state.short_errors;
        let grpc = service_fn(|request: Request<Body>| -> AnswerFuture {
            let (head, body) = request.into_parts();
            let body = inside.with_body_timeout(body);
            request_streams::call_unless_refused(self.state.methods.clone(), inside.clone(), head, body)
                .map(move |reply| shorten_status(reply, shortens))
                .map(Ok)
                .boxed()
        });
        GrpcWebLayer::new().layer(grpc).call(request).map_ok(unbuffered).boxed()
    }

    /// Answers a gRPC request.
    fn answer_grpc(&self, mut request: Request<Body>) -> AnswerFuture {
        self.mark_if_of_project(&mut request);
        let deadline = timeout(request.headers()).and_then(|time| Instant::now().checked_add(time));
        let answer = with_deadline(deadline, self.front.call(request));
        let shortens = self.state.short_errors;
        let fit = move |reply| shorten_status(reply, shortens);
        answer.map(move |answer| answer.unwrap_or_else(|late| Ok(late.into_http())).map(fit)).boxed()
    }
}

/// If `shortens` is set, makes the status in a response's headers or trailers short enough for proxies.
fn shorten_status(mut response: Response<Body>, shortens: bool) -> Response<Body> {
    if !shortens {
        return response;
    }
    if response.headers().contains_key(Status::GRPC_STATUS) {
        fit_for_proxies(response.headers_mut());
        return response;
    }
    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                fit_for_proxies(trailers);
            }
            frame
        }))
    })
}

impl Service<Request<Body>> for Web {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = AnswerFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if is_grpc(&request) {
            self.answer_grpc(request)
        } else if request.uri().path() == telegraft_site::files::PATH
            && let Some((site, SiteTarget::Transfer)) = self.match_site(&request)
        {
            // An upload is never in memory as a whole, and has bounds of its own.
            self.serve_site(site, SiteTarget::Transfer, request)
        } else {
            admission::count_translated_bodies(request, |request| self.answer(request))
        }
    }
}

/// Whether a request is gRPC, and so does not come from a hostile web page. A browser uses HTTP/2 only with TLS, which
/// defeats DNS rebinding, and it asks before it sends this content type to another origin.
fn is_grpc(request: &Request<Body>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let rest = content_type.and_then(|given| given.as_bytes().strip_prefix(b"application/grpc"));
    // Messages in another format would be misread as protobuf.
    let rest = rest.map(|rest| rest.strip_prefix(b"+proto").unwrap_or(rest));
    request.version() == Version::HTTP_2 && request.method() == Method::POST && matches!(rest, Some([] | [b';', ..]))
}

/// Refuses a request whose headers and path together exceed `max` bytes, with the status 431, and counts the refusal.
fn check_headers(request: &Request<Body>, max: u64) -> Result<(), Failure> {
    let bytes = header_bytes(request.headers()) + request.uri().path().len() as u64;
    if bytes > max {
        let message =
            format!("the headers have {bytes} bytes, at most {max} are allowed (overload.metadata_bytes_max)");
        if let Ok(account) = account_of(request.extensions()) {
            account.bounds().count_refusal(Bound::Metadata, &message);
        }
        return Err(Failure::with_http_status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, message));
    }
    Ok(())
}
