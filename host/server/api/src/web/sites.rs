//! What the client port serves under the domains of projects: routes, static files, and the addresses that a page
//! needs. Calls of methods pass through, so a page reaches the cluster at its own origin. Owns this host's copy of each
//! site.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header, request::Parts, uri::Authority};
use http_body_util::Full;
use parking_lot::Mutex;
use serde_json::{Value, json};
use telegraft_directory::RecordsVersion;
use telegraft_proto::v1::{Deployment, Project};
use telegraft_server_cluster::machines::Machines;
use telegraft_server_member::host::state::HostState;
use telegraft_server_signin::Endpoint;
use telegraft_site::{CONFIG_PATH, files, page, path::Params, route};
use tokio::time::Instant;
use tonic::body::Body;

use super::{
    failure::{Failure, response},
    pages::Pages,
    rates::RateLimiter,
    routes::{RateLimitedRoute, with_body},
    socket,
};

/// The deployment of a project, as this host serves it.
pub struct Site {
    /// The project's name.
    pub name: String,
    /// In the order of their precedence.
    pub routes: Vec<Arc<RateLimitedRoute>>,
    /// Limits the rate of sign-ins.
    pub sign_in_limiter: Mutex<RateLimiter>,
    deployment: Deployment,
    pages: Pages,
}

/// What a request under a project's domain asks for.
pub enum SiteTarget {
    /// A route, with the values in the path.
    Route(Arc<RateLimitedRoute>, Params),
    /// What the page needs to call the cluster.
    Config,
    /// A step of signing in or out.
    SignIn(Endpoint),
    /// An upload, or a link to an uploaded file.
    Transfer,
    /// A file of the page.
    File,
    /// A route's path, with another HTTP method than these.
    OtherMethod(String),
}

/// The sites of all projects.
pub struct Sites {
    host: Arc<HostState>,
    /// The edition of the directory from which the sites were built, and the sites by their domains.
    cache: Mutex<(RecordsVersion, HashMap<String, Arc<Site>>)>,
}

impl Sites {
    /// Follows a host's directory.
    pub fn new(host: Arc<HostState>) -> Self {
        Self { host, cache: Mutex::default() }
    }

    /// The site at an address, which may have a port. Rebuilds all sites first if the directory's rules have changed.
    pub fn at(&self, address: &str) -> Option<Arc<Site>> {
        let directory = self.host.directory.current();
        let (edition, sites) = &mut *self.cache.lock();
        if !edition.has_rules_of(&directory) {
            let before = std::mem::take(sites);
            let own: Vec<String> = own_names(&self.host).collect();
            for site in directory.projects().filter_map(|project| Site::from_project(project, &before)) {
                for domain in &site.deployment.domains {
                    if own.contains(domain) {
                        tracing::warn!(
                            project = site.name,
                            domain,
                            "a host has this name, so the project is not served there"
                        );
                    } else {
                        sites.insert(domain.clone(), site.clone());
                    }
                }
            }
            *edition = directory.records_version();
        }
        if sites.is_empty() {
            return None;
        }
        sites.get(host_name_of(address)?.to_ascii_lowercase().trim_end_matches('.')).cloned()
    }
}

/// The names under which a host serves its console, and no project. A name in `web.allowed_names` is not among them if
/// a project already has it as a domain.
pub fn own_names(host: &HostState) -> impl Iterator<Item = String> + use<> {
    let directory = host.directory.current();
    let mut names = host.live_settings().web.allowed_names.clone();
    for domain in directory.projects().filter_map(|project| project.current).flat_map(|served| served.domains) {
        names.retain(|name| !name.eq_ignore_ascii_case(&domain));
    }
    names.extend(directory.present_hosts().filter_map(|member| host_name_of(&member.client_address)));
    names.into_iter().map(|name| name.to_ascii_lowercase())
}

impl Site {
    /// A project's site. One that has not changed keeps its page, and what its routes have used of their rates.
    fn from_project(project: Project, before: &HashMap<String, Arc<Self>>) -> Option<Arc<Self>> {
        let name = project.name.clone();
        let deployment = project.current.clone()?;
        if let Some(same) = before.get(deployment.domains.first()?).filter(|site| site.pages.are_current_for(&project))
        {
            return Some(same.clone());
        }
        let routes = route::parse_routes(&deployment.routes, &project.machines).unwrap_or_else(|(_, why)| {
            tracing::error!(project = name, why, "a route is invalid, so this host serves none of the project's");
            Vec::new()
        });
        Some(Arc::new(Self {
            name,
            routes: routes.into_iter().map(RateLimitedRoute::new).collect(),
            sign_in_limiter: Mutex::new(RateLimiter::new(Instant::now())),
            deployment,
            pages: Pages::new(project),
        }))
    }

    /// Whether the project says what visitors may call, even if that is nothing.
    pub fn has_visitor_rules(&self) -> bool {
        self.deployment.visitors.is_some()
    }

    /// Whether the project has users who sign in.
    pub fn has_sign_in(&self) -> bool {
        self.deployment.sign_in.is_some()
    }

    /// What a request asks for. `None` if it is a call of a method, or opens the WebSocket.
    pub fn target_of<B>(&self, request: &Request<B>) -> Option<SiteTarget> {
        let path = request.uri().path();
        let query = request.uri().query().unwrap_or_default();
        let is_get = matches!(*request.method(), Method::GET | Method::HEAD);
        let may_be_call =
            has_form_of_method(path) && (!is_get || query.split('&').any(|pair| pair.starts_with("encoding=")));
        let is_call = may_be_call && (is_get || looks_like_call(request));
        if path == socket::PATH {
            return None;
        }
        if is_get && path == CONFIG_PATH {
            return Some(SiteTarget::Config);
        }
        if self.deployment.sign_in.is_some()
            && let Some(endpoint) = Endpoint::from_request(request.method(), path)
        {
            return Some(SiteTarget::SignIn(endpoint));
        }
        if self.deployment.files.is_some()
            && let Some(rest) = path.strip_prefix(files::PATH)
            && ((is_get && rest.starts_with('/')) || (request.method() == Method::POST && rest.is_empty()))
        {
            return Some(SiteTarget::Transfer);
        }
        let method = if is_get { "GET" } else { request.method().as_str() };
        let mut other_methods = Vec::new();
        // A route whose path begins with a parameter, such as `/{user}/follow`, would hide all methods, so calls skip
        // it.
        for one in self.routes.iter().filter(|one| !is_call || !one.route.definition.path.starts_with("/{")) {
            match one.route.matches(path) {
                Some(params) if one.route.definition.http_method == method => {
                    return Some(SiteTarget::Route(one.clone(), params));
                }
                Some(_) => other_methods.push(&*one.route.definition.http_method),
                None => {}
            }
        }
        if may_be_call {
            None
        } else if other_methods.is_empty() || (is_get && !self.deployment.page.is_empty()) {
            Some(SiteTarget::File)
        } else {
            Some(SiteTarget::OtherMethod(other_methods.join(", ")))
        }
    }

    /// The answer at [`CONFIG_PATH`]. `hosts` are the client addresses of the members.
    pub fn config(&self, hosts: &[String], has_test_users: bool) -> Response<Body> {
        let values = serde_json::from_str::<Value>(&self.deployment.values).unwrap_or_else(|_| json!({}));
        let config = json!({ "hosts": hosts, "values": values, "page": self.deployment.page, "dev": has_test_users });
        response("application/json", Body::new(Full::new(Bytes::from(config.to_string()))))
    }

    /// Answers a request for a file.
    pub async fn file(&self, machines: &Machines, head: &Parts) -> Result<Response<Body>, Failure> {
        let not_found =
            || Failure::with_http_status(StatusCode::NOT_FOUND, "the project has no route or file for this request");
        if !matches!(head.method, Method::GET | Method::HEAD) {
            return Err(not_found());
        }
        // A request that misses a route only by its HTTP method or by a trailing slash does not get the fallback,
        // unless it asks for a document. A monitor would take that answer for a success.
        let paths = [head.uri.path(), head.uri.path().trim_end_matches('/')];
        let misses_route = !page::asks_for_document(&head.headers)
            && self.routes.iter().any(|one| paths.iter().any(|path| one.route.matches(path).is_some()));
        let fallback = if misses_route { "" } else { self.deployment.fallback.as_str() };
        self.pages.get(machines, head, fallback).await?.map(|file| with_body(file, &head.method)).ok_or_else(not_found)
    }
}

/// Whether a path has the form of a method's: `/package.Service/Method`.
fn has_form_of_method(path: &str) -> bool {
    matches!(path.split('/').collect::<Vec<_>>()[..], ["", service, method] if service.contains('.') && !method.contains('.'))
}

/// Whether a request's content type begins with `application/` and then `start`.
fn has_application_type(headers: &HeaderMap, start: &str) -> bool {
    let given = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    given.to_ascii_lowercase().strip_prefix("application/").is_some_and(|rest| rest.starts_with(start))
}

/// Whether a request for `/a.b/c` shows that it is meant for a method, and not for a route such as `/{user}/follow`.
fn looks_like_call<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    let has_capital = request.uri().path().rsplit('/').next().is_some_and(|last| last.starts_with(char::is_uppercase));
    let names_protocol = headers.contains_key("connect-protocol-version")
        || ["proto", "connect+", "grpc"].into_iter().any(|start| has_application_type(headers, start));
    let announced = headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS).and_then(|value| value.to_str().ok());
    let announces = |part: &str| announced.is_some_and(|names| names.contains(part));
    match *request.method() {
        Method::POST => names_protocol || (has_capital && has_application_type(headers, "json")),
        Method::OPTIONS => has_capital || ["telegraft-", "connect-", "grpc-"].into_iter().any(announces),
        _ => false,
    }
}

/// Whether a request that matches a route is a call instead, if the module has a method of that name.
pub fn may_hide_method(RateLimitedRoute { route, .. }: &RateLimitedRoute, request: &Parts) -> bool {
    route.definition.path.starts_with("/{")
        && request.method == Method::POST
        && has_application_type(&request.headers, "json")
        && has_form_of_method(request.uri.path())
}

/// The refusal of a request whose path has only routes with these HTTP `methods`.
pub fn other_method(methods: &str) -> Response<Body> {
    let mut response =
        Failure::with_http_status(StatusCode::METHOD_NOT_ALLOWED, format!("this path takes {methods}")).into_response();
    response.headers_mut().extend(HeaderValue::try_from(methods).map(|methods| (header::ALLOW, methods)));
    response
}

/// The name in `name:port`.
pub fn host_name_of(address: &str) -> Option<String> {
    Some(address.parse::<Authority>().ok()?.host().to_owned())
}
