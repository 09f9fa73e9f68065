//! What the client port serves under the domains of projects: routes, static files, and the addresses that a page needs. Calls of
//! methods pass through, so a page reaches the cluster at its own origin. Owns this host's copy of each site.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header, uri::Authority};
use http_body_util::Full;
use parking_lot::Mutex;
use serde_json::{Value, json};
use telegraft_directory::Edition;
use telegraft_ports::chain;
use telegraft_proto::v1::{Deployment, Project};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::machines::Machines;
use telegraft_server_member::host::state::HostState;
use telegraft_site::{
    CONFIG_PATH,
    page::{self, Page},
    path::Params,
    route,
};
use tokio::sync::OnceCell;
use tonic::body::Body;

use super::{
    failure::{Failure, response},
    routes::{Limited, with_body},
    socket,
};
use crate::codec::aside;

/// The deployment of a project, as this host serves it.
pub struct Site {
    /// The project's name.
    pub name: String,
    /// In the order of their precedence.
    pub routes: Vec<Arc<Limited>>,
    deployment: Deployment,
    /// Read at the first request.
    page: OnceCell<Page>,
}

/// What a request under a project's domain asks for.
pub enum Asked {
    /// A route, with the values in the path.
    Route(Arc<Limited>, Params),
    /// What the page needs to call the cluster.
    Config,
    /// A file.
    File,
    /// A route's path, with another HTTP method than these.
    OtherMethod(String),
}

/// The sites of all projects.
pub struct Sites {
    host: Arc<HostState>,
    /// The sites by their domains, and the rules that they come from.
    known: Mutex<(Edition, HashMap<String, Arc<Site>>)>,
}

impl Sites {
    /// Follows a host's directory.
    pub fn new(host: Arc<HostState>) -> Self {
        Self { host, known: Mutex::default() }
    }

    /// The site at an address, which may have a port.
    pub fn at(&self, address: &str) -> Option<Arc<Site>> {
        let (directory, (rules, sites)) = (self.host.directory.current(), &mut *self.known.lock());
        if !rules.has_rules_of(&directory) {
            let (before, own): (_, Vec<String>) = (std::mem::take(sites), own_names(&self.host).collect());
            for site in directory.projects().filter_map(|project| Site::of(project, &before)) {
                let domains = site.deployment.domains.iter().filter(|domain| !own.contains(domain));
                sites.extend(domains.map(|domain| (domain.clone(), site.clone())));
            }
            *rules = directory.edition();
        }
        if sites.is_empty() {
            return None;
        }
        sites.get(name_in(address)?.to_ascii_lowercase().trim_end_matches('.')).cloned()
    }
}

/// The names under which a host has its console. No project is served there.
pub fn own_names(host: &HostState) -> impl Iterator<Item = String> + use<> {
    let members: Vec<_> =
        host.directory.current().present().filter_map(|member| name_in(&member.client_address)).collect();
    members.into_iter().chain(host.settings.web.allowed_names.clone()).map(|name| name.to_ascii_lowercase())
}

impl Site {
    /// A project's site. One that has not changed keeps its page, and what its routes have used of their rates.
    fn of(project: Project, before: &HashMap<String, Arc<Self>>) -> Option<Arc<Self>> {
        let (name, deployment) = (project.name, project.current?);
        if let Some(same) =
            before.get(deployment.domains.first()?).filter(|site| site.name == name && site.deployment == deployment)
        {
            return Some(same.clone());
        }
        let routes = route::checked(&deployment.routes, &project.machines).unwrap_or_else(|(_, why)| {
            tracing::error!(project = name, why, "a route is invalid, so this host serves none of the project's");
            Vec::new()
        });
        Some(Arc::new(Self {
            name,
            routes: routes.into_iter().map(Limited::new).collect(),
            deployment,
            page: OnceCell::new(),
        }))
    }

    /// What a request asks for; `None` for a call of a method.
    pub fn asked<B>(&self, request: &Request<B>) -> Option<Asked> {
        let (path, query) = (request.uri().path(), request.uri().query().unwrap_or_default());
        let is_get = matches!(*request.method(), Method::GET | Method::HEAD);
        let has_service = matches!(path.split('/').collect::<Vec<_>>()[..], ["", service, method] if service.contains('.') && !method.contains('.'));
        let is_call = has_service && (!is_get || query.split('&').any(|pair| pair.starts_with("encoding=")));
        if path == socket::PATH {
            return None;
        }
        if is_get && path == CONFIG_PATH {
            return Some(Asked::Config);
        }
        let (method, mut others) = (if is_get { "GET" } else { request.method().as_str() }, Vec::new());
        // A route that begins with a name would hide all methods.
        for one in self.routes.iter().filter(|one| !is_call || !one.route.of.path.starts_with("/{")) {
            match one.route.matches(path) {
                Some(params) if one.route.of.http_method == method => return Some(Asked::Route(one.clone(), params)),
                Some(_) => others.push(&*one.route.of.http_method),
                None => {}
            }
        }
        (!is_call).then(|| {
            if others.is_empty() || (is_get && !self.deployment.page.is_empty()) {
                Asked::File
            } else {
                Asked::OtherMethod(others.join(", "))
            }
        })
    }

    /// The answer at [`CONFIG_PATH`]. `hosts` are the client addresses of the members.
    pub fn config(&self, hosts: &[String], has_test_users: bool) -> Response<Body> {
        let values = serde_json::from_str::<Value>(&self.deployment.values).unwrap_or_else(|_| json!({}));
        let config = json!({ "hosts": hosts, "values": values, "page": self.deployment.page, "dev": has_test_users });
        response("application/json", Body::new(Full::new(Bytes::from(config.to_string()))))
    }

    /// Answers a request for a file.
    pub async fn file(&self, machines: &Machines, head: &http::request::Parts) -> Result<Response<Body>, Failure> {
        let not_found = || Failure::of_http(StatusCode::NOT_FOUND, "the project has no route or file for this request");
        let digest = self
            .deployment
            .page
            .parse()
            .ok()
            .filter(|_| matches!(head.method, Method::GET | Method::HEAD))
            .ok_or_else(not_found)?;
        let (files, project) = (machines.module_files().clone(), self.name.clone());
        let read = move || {
            let read = files.bytes(&digest).map_err(|fault| chain(&fault)).and_then(|bytes| page::decode(bytes.into()));
            read.map(Page::new).map_err(|why| {
                tracing::warn!(project, why, "a project's page cannot be served now");
                Refusal::new(Cause::NotCaughtUp, "this host does not have the page now: try again")
            })
        };
        let page = self.page.get_or_try_init(|| aside::run(usize::MAX, read)).await?;
        page.get(&head.uri, &head.headers, &self.deployment.fallback)
            .map(|file| with_body(file, &head.method))
            .ok_or_else(not_found)
    }
}

/// The refusal of a request whose path has only routes with these HTTP `methods`.
pub fn other_method(methods: &str) -> Response<Body> {
    let mut response =
        Failure::of_http(StatusCode::METHOD_NOT_ALLOWED, format!("this path takes {methods}")).into_response();
    response.headers_mut().extend(HeaderValue::try_from(methods).map(|methods| (header::ALLOW, methods)));
    response
}

/// The name in `name:port`.
pub fn name_in(address: &str) -> Option<String> {
    Some(address.parse::<Authority>().ok()?.host().to_owned())
}
