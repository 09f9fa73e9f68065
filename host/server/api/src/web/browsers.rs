//! Which web pages may call this host. A browser lets any page send requests to any address, also to a cluster on
//! loopback that asks nobody for a token. CORS alone only keeps the page from reading some answers, so the host refuses
//! such requests before they have an effect:
//!
//! - A browser names the page in `Origin` with every POST, and with a script's GET to another origin. The origin must
//!   be allowed, have a project's domain, or be that of the console: a member's client address, or the request's own
//!   under a name that this host knows. Any page can get the request's own origin under another name, by DNS rebinding:
//!   its name changes to the host's address.
//! - A GET for an image, a script or a link has no `Origin`. To loopback and with TLS, it has `Sec-Fetch-Site`.
//! - A GET after DNS rebinding has neither. Its `Host` has the page's name, which this host does not know.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use http::{Method, Request, StatusCode, header, uri::Authority};
use parking_lot::Mutex;
use telegraft_config::settings::{Plaintext, REFUSED_ORIGIN, WebSettings};
use telegraft_ports::truncate_text;
use telegraft_server_member::host::{confirmations::ConfirmedDirectory, live_settings::LiveSettings, state::HostState};
use tower_http::cors::{AllowHeaders, AllowOrigin, Any, CorsLayer};

use super::{
    failure::Failure,
    sites::{Site, Sites, host_name_of},
};

/// How long a browser may rely on the answer to a preflight request. Chromium does so for two hours at most.
const PREFLIGHT_AGE: Duration = Duration::from_secs(2 * 3600);

/// Maximum number of refused origins that are logged, and their length in bytes.
const REFUSED_MAX: usize = 32;
const ORIGIN_BYTES_SHOWN_MAX: usize = 200;

/// The origins and names under which this host may be called.
pub struct OriginPolicy {
    live: Arc<LiveSettings>,
    /// Whether the client port refuses connections without TLS.
    only_tls: bool,
    /// `None` while the host belongs to no cluster.
    host: Option<Arc<HostState>>,
    sites: Option<Sites>,
    /// The first origins that were refused. The log has each once.
    refused: Mutex<BTreeSet<String>>,
}

impl OriginPolicy {
    /// Takes them from the settings, as they are at each request.
    pub fn new(live: Arc<LiveSettings>, host: Option<Arc<HostState>>) -> Self {
        let [tls, ..] = live.current().tls.ports();
        Self {
            live,
            only_tls: tls.is_on() && tls.plaintext == Plaintext::Refuse,
            sites: host.clone().map(Sites::new),
            host,
            refused: Mutex::default(),
        }
    }

    fn allows_origin(&self, origin: &str) -> bool {
        allows(&self.live.current().web.allowed_origins, origin)
    }

    /// The names that this host knows. They include those that the settings have for other purposes.
    fn names(&self) -> Vec<String> {
        let settings = self.live.current();
        let WebSettings { allowed_origins, allowed_names, .. } = &settings.web;
        let own = settings.hosts.iter().map(|host| host.client.as_str()).chain([settings.client_address.as_str()]);
        let of_pages = allowed_origins.iter().filter_map(|origin| Some(origin.split_once("://")?.1));
        let known = own.chain(of_pages).filter_map(host_name_of).chain(["localhost".to_owned()]);
        known.chain(allowed_names.iter().cloned()).collect()
    }

    /// The project under whose domain a request has come.
    pub fn site_of<B>(&self, request: &Request<B>) -> Option<Arc<Site>> {
        self.sites.as_ref()?.at(requested_address(request)?)
    }

    /// The project from whose page a request comes, or else the one under whose domain it has come. A page may call
    /// another host by its address.
    pub fn site_of_page<B>(&self, request: &Request<B>) -> Option<Arc<Site>> {
        let origin = request.headers().get(header::ORIGIN).and_then(|origin| origin.to_str().ok());
        let of_origin = origin.and_then(|origin| self.sites.as_ref()?.at(origin.split_once("://")?.1));
        of_origin.or_else(|| self.site_of(request))
    }

    /// Whether `origin` is that of a project's page, at any port.
    fn is_site(&self, origin: &str) -> bool {
        let address = match origin.split_once("://") {
            Some(("https", address)) => address,
            Some(("http", address)) if !self.only_tls => address,
            _ => return false,
        };
        self.sites.as_ref().is_some_and(|sites| sites.at(address).is_some())
    }

    /// Whether pages under projects' domains may call this host. That needs a confirmed `directory`, since an outdated
    /// one may list a domain that was removed. No confirmation is needed if all callers need credentials, because a
    /// domain alone then gives no access.
    fn trusts_sites(&self, directory: Option<&ConfirmedDirectory>) -> bool {
        let settings = self.live.current();
        directory.is_some() || self.host.is_none() || (settings.access.required && settings.access.anonymous.is_empty())
    }

    /// Whether a project's domain is what gives a request access, so that it needs a confirmed directory.
    pub fn needs_confirmed_directory<B>(&self, request: &Request<B>) -> bool {
        if self.trusts_sites(None) {
            return false;
        }
        match request.headers().get(header::ORIGIN).and_then(|origin| origin.to_str().ok()) {
            Some(origin) => !self.allows_origin(origin) && self.is_site(origin),
            None => request.method() != Method::POST && !self.only_tls && self.site_of(request).is_some(),
        }
    }

    /// The client addresses of the cluster's hosts, without those that could not be written into a page as they are.
    pub fn members(&self) -> Vec<Authority> {
        let Some(directory) = self.host.as_ref().map(|host| host.directory.current()) else { return Vec::new() };
        let is_plain = |address: &&str| address.chars().all(|c| c.is_ascii_alphanumeric() || ".:-_[]".contains(c));
        let addresses = directory.present_hosts().map(|host| host.client_address.as_str()).filter(is_plain);
        addresses.filter_map(|address| address.parse().ok()).collect()
    }

    /// Whether `origin` is that of a console of this cluster. `called` is the address in the request.
    fn is_console(&self, origin: &str, called: Option<&str>) -> bool {
        let (address, default_port) = match origin.split_once("://") {
            Some(("https", address)) => (address, 443),
            Some(("http", address)) if !self.only_tls => (address, 80),
            _ => return false,
        };
        let Ok(page) = address.parse::<Authority>() else { return false };
        let name = page.host();
        // `*` in `web.allowed_names` is for reads only: it must not let every page write.
        let is_known =
            self.only_tls || is_ip_address(name) || self.names().iter().any(|one| one.eq_ignore_ascii_case(name));
        let is_member = |member: &Authority| {
            member.port_u16() == Some(page.port_u16().unwrap_or(default_port))
                && (member.host().eq_ignore_ascii_case(name) || (member.host(), name) == ("127.0.0.1", "localhost"))
        };
        (is_known && called == Some(address)) || self.members().iter().any(is_member)
    }

    /// Checks a request.
    ///
    /// # Errors
    ///
    /// Fails if it may come from a page that is not allowed.
    pub fn check<B>(&self, request: &Request<B>, directory: Option<&ConfirmedDirectory>) -> Result<(), Failure> {
        let text = |name: &str| request.headers().get(name).map(|value| value.to_str().unwrap_or("?"));
        let refuse = |message: String| Err(Failure::with_http_status(StatusCode::FORBIDDEN, message));
        if let Some(origin) = text(header::ORIGIN.as_str()) {
            if self.allows_origin(origin)
                || self.is_console(origin, requested_address(request))
                || self.trusts_sites(directory) && self.is_site(origin)
            {
                return Ok(());
            }
            // A browser does not show the refusal to the page, so it is logged, once for each origin.
            let mut refused = self.refused.lock();
            if refused.len() < REFUSED_MAX && refused.insert(truncate_text(origin, ORIGIN_BYTES_SHOWN_MAX).to_owned()) {
                tracing::warn!(origin = truncate_text(origin, ORIGIN_BYTES_SHOWN_MAX), "{REFUSED_ORIGIN}");
            }
            return refuse(format!(
                "web pages of {origin} may not call this host. If you trust them, add their origin to web.allowed_origins"
            ));
        }
        if matches!(text("sec-fetch-site"), Some("cross-site" | "same-site")) {
            return refuse("web pages may not link to a call or embed it: use `fetch`, from an allowed origin".into());
        }
        if request.method() == Method::POST { Ok(()) } else { self.check_name(request, directory) }
    }

    /// Checks the name under which a request without `Origin` has come. With TLS, a browser itself checks that it is
    /// the host's.
    ///
    /// # Errors
    ///
    /// Fails if this host does not know the name.
    pub fn check_name<B>(&self, request: &Request<B>, directory: Option<&ConfirmedDirectory>) -> Result<(), Failure> {
        let Some(address) = requested_address(request) else { return Ok(()) };
        let name = host_name_of(address).unwrap_or_default();
        if self.only_tls || is_ip_address(&name) || allows(&self.names(), &name) {
            return Ok(());
        }
        if self.site_of(request).is_some() && self.trusts_sites(directory) {
            return Ok(());
        }
        let message = format!(
            "this host does not know the name `{name}`, so the request may come from a hostile web page. Use POST, \
             or if the name is yours, add it to web.allowed_names, or to the domains of a project"
        );
        Err(Failure::with_http_status(StatusCode::FORBIDDEN, message))
    }
}

/// The address that a request was sent to.
fn requested_address<B>(request: &Request<B>) -> Option<&str> {
    let in_header = || request.headers().get(header::HOST).map(|value| value.to_str().unwrap_or("?"));
    request.uri().authority().map(Authority::as_str).or_else(in_header)
}

fn allows(allowed: &[String], given: &str) -> bool {
    allowed.iter().any(|one| one == WebSettings::ANY || one.eq_ignore_ascii_case(given))
}

/// Whether a name is an IP address, which DNS cannot change.
fn is_ip_address(name: &str) -> bool {
    name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_ok()
}

/// The layer that answers preflight requests and adds the headers of CORS, for requests that have passed the check. It
/// does not allow credentials that a browser adds by itself: a page has only the token that it sends.
pub fn cors() -> CorsLayer {
    CorsLayer::new()
        .allow_origin(AllowOrigin::mirror_request())
        .allow_methods([Method::GET, Method::POST])
        .allow_headers(AllowHeaders::mirror_request())
        .allow_private_network(true)
        .expose_headers(Any)
        .max_age(PREFLIGHT_AGE)
}
