//! Routes: which are valid, which one a request has, what its module sees of it, and what the module may answer.

use std::collections::BTreeSet;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response, header, request::Parts};
use telegraft_proto::{
    Selector,
    internal::route_delivery::RetryMatch,
    route::{RouteRequest, RouteResponse},
    v1,
};

use crate::{
    CONFIG_PATH, FORBIDDEN_HEADERS,
    id::fingerprint,
    is_lowercase_header_name,
    path::{Params, Pattern},
    signature::Signature,
};

/// The header in which a host gives a module the client's IP address, if the route lists it.
pub const CLIENT_ADDRESS: &str = "telegraft-client-address";

/// Maximum number of routes of a project. A request is compared with each.
const ROUTES_MAX: usize = 256;
const HTTP_METHODS: [&str; 6] = ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
/// Maximum size of a body unless the route sets one, in bytes.
const BODY_BYTES_DEFAULT: u32 = 256 << 10;
/// The largest size that a route may set, in bytes.
const BODY_BYTES_MAX: u32 = 16 << 20;
/// Requests per second of a public route that sets no rate.
const PUBLIC_RATE: u32 = 100;
/// The headers that no module sees, since a write's request stays in the log.
const CREDENTIALS: [&str; 3] = ["authorization", "proxy-authorization", "cookie"];

/// A valid route.
#[derive(Clone, Debug)]
pub struct Route {
    /// Its definition.
    pub definition: v1::Route,
    /// How its requests are signed.
    pub signature: Option<Signature>,
    pub(crate) pattern: Pattern,
    /// Fingerprints of the shape of its path, and of its module's method. A receipt recognizes the route by either,
    /// since a deployment that changes a route usually keeps one of them.
    pub(crate) fingerprints: [u32; 2],
    /// The fingerprints of the project's other routes that could get the same requests under another path.
    pub(crate) other_fingerprints: Vec<u32>,
    /// The fingerprints of the paths of those other routes that also call the same method.
    pub(crate) sibling_fingerprints: Vec<u32>,
    /// What a retry must have in common with the first attempt.
    pub(crate) retry_match: RetryMatch,
}

/// Checks the routes of a project that has these `machines`. Returns them in the order of their precedence.
///
/// # Errors
///
/// Returns the index of the first invalid one, and what is wrong with it.
pub fn parse_routes(routes: &[v1::Route], machines: &[String]) -> Result<Vec<Route>, (usize, String)> {
    let mut parsed: Vec<Route> = Vec::new();
    for (index, route) in routes.iter().enumerate() {
        let route = Route::new(route.clone(), machines).map_err(|why| (index, why))?;
        if let Some(same) = parsed.iter().find(|one| one.matches_same_requests(&route)) {
            return Err((
                index,
                format!("it has the same requests as {} {}", same.definition.http_method, same.definition.path),
            ));
        }
        if index == ROUTES_MAX {
            return Err((index, format!("a project has at most {ROUTES_MAX} routes")));
        }
        parsed.push(route);
    }
    parsed.sort_by(|one, other| one.pattern.cmp(&other.pattern));
    let with_marks = |route: &Route| Route {
        other_fingerprints: route.fingerprints_of_others(&parsed),
        sibling_fingerprints: route.fingerprints_of_siblings(&parsed),
        ..route.clone()
    };
    Ok(parsed.iter().map(with_marks).collect())
}

/// Finds the entry of a project's `machines`, each a name or a prefix, that covers all machines which a route's
/// `machine` may name. For example, `team/*` covers `team/{id}`. An exact name wins over a prefix.
#[must_use]
pub fn covering_selector<'m>(machine: &str, machines: &'m [String]) -> Option<&'m String> {
    let fixed_part = machine.split('{').next().unwrap_or_default();
    let by_prefix =
        || machines.iter().find(|one| Selector(one).prefix().is_some_and(|prefix| fixed_part.starts_with(prefix)));
    machines.iter().find(|one| *one == machine).or_else(by_prefix)
}

/// Parses a route's `retry_match`. An empty one was not given, and means `content`. Only a route whose requests have an
/// id may give one.
fn retry_match_of(route: &v1::Route) -> Result<RetryMatch, String> {
    let has_id = !route.id_header.is_empty() || !route.id_field.is_empty();
    if !has_id && !route.retry_match.is_empty() {
        return Err("`retry_match` needs requests with an id: add `id_header` or `id_field`".to_owned());
    }
    match route.retry_match.as_str() {
        "" | "content" => Ok(RetryMatch::Content),
        "id" => Ok(RetryMatch::Id),
        "exact" => Ok(RetryMatch::Exact),
        other => Err(format!("`retry_match` is \"content\", \"id\" or \"exact\", not {other:.100?}")),
    }
}

impl Route {
    /// Checks the definition of one route of a project that has these `machines`.
    fn new(definition: v1::Route, machines: &[String]) -> Result<Self, String> {
        if !HTTP_METHODS.contains(&&*definition.http_method) {
            return Err(format!("its HTTP method must be one of {}", HTTP_METHODS.join(", ")));
        }
        if [CONFIG_PATH, "/socket"].contains(&&*definition.path) {
            return Err(format!("hosts answer {} themselves", definition.path));
        }
        let pattern = Pattern::parse(&definition.path)?;
        let signature = definition.signature.as_ref().map(Signature::new).transpose()?;
        let marks = [fingerprint(pattern.shape()), fingerprint([&definition.method])];
        let retry_match = retry_match_of(&definition)?;
        let route = Self {
            definition,
            signature,
            pattern,
            fingerprints: marks,
            other_fingerprints: Vec::new(),
            sibling_fingerprints: Vec::new(),
            retry_match,
        };
        let definition = &route.definition;
        // The machine's name is checked by filling it in with a harmless value for each name in the path.
        let sample = route.pattern.single_names().map(|name| (name.to_owned(), "a".to_owned())).collect();
        if route.machine(&sample).is_none() {
            return Err(format!(
                "{:?} is not a machine's name, in which {{NAME}} may stand for a segment of the path",
                definition.machine
            ));
        }
        if covering_selector(&definition.machine, machines).is_none() {
            return Err(format!("{} is not among the project's machines", definition.machine));
        }
        let is_name = |name: &str| {
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._".contains(&byte))
        };
        let is_method =
            definition.method.split_once('/').is_some_and(|(service, name)| is_name(service) && is_name(name));
        if !is_method || definition.method.starts_with("telegraft.") || definition.method.starts_with("grpc.") {
            return Err(format!("{:?} is not the full name of a module's method", definition.method));
        }
        if route.signature.is_some() && !definition.public {
            return Err("the sender of a signed request has no token: add public = true".to_owned());
        }
        if definition.body_bytes > BODY_BYTES_MAX {
            return Err(format!(
                "a body has at most {} MiB: large files belong in object storage",
                BODY_BYTES_MAX >> 20
            ));
        }
        route.check_headers().map(|()| route)
    }

    /// Checks the headers that the module is to see, and the one with a request's id. No credentials may be among them.
    fn check_headers(&self) -> Result<(), String> {
        let definition = &self.definition;
        if !definition.id_header.is_empty() && !definition.id_field.is_empty() {
            return Err("a request's id is in a header or in the body, not in both".to_owned());
        }
        if let Some(name) = definition
            .headers
            .iter()
            .chain(Some(&definition.id_header).filter(|name| !name.is_empty()))
            .find(|name| !is_lowercase_header_name(name))
        {
            return Err(format!("{name:?} is not the name of a header, in lowercase"));
        }
        let is_signature = |name: &str| self.signature.as_ref().is_some_and(|signature| signature.header() == name);
        match definition.headers.iter().find(|name| CREDENTIALS.contains(&name.as_str()) || is_signature(name)) {
            Some(name) => Err(format!(
                "a module cannot see the header {name}, since credentials must stay out of the log: the host checks tokens and signatures"
            )),
            None => Ok(()),
        }
    }

    /// Whether a request for the `other` route would be valid for this one, and have the same id.
    fn has_ids_like(&self, other: &Self) -> bool {
        self.definition.http_method == other.definition.http_method
            && self.definition.id_header == other.definition.id_header
            && self.definition.id_field == other.definition.id_field
    }

    fn fingerprints_of_siblings(&self, all: &[Self]) -> Vec<u32> {
        let siblings =
            all.iter().filter(|one| self.has_ids_like(one) && one.definition.method == self.definition.method);
        let path_marks = siblings.map(|one| one.fingerprints[0]);
        path_marks.filter(|path_mark| !self.fingerprints.contains(path_mark)).collect()
    }

    fn fingerprints_of_others(&self, all: &[Self]) -> Vec<u32> {
        let similar = all.iter().filter(|one| self.has_ids_like(one));
        let marks: BTreeSet<u32> = similar.flat_map(|one| one.fingerprints).collect();
        marks.into_iter().filter(|one| !self.fingerprints.contains(one)).collect()
    }

    /// Whether both routes match the same requests.
    pub(crate) fn matches_same_requests(&self, other: &Self) -> bool {
        self.definition.http_method == other.definition.http_method && self.pattern.matches_same_paths(&other.pattern)
    }

    /// Whether this route has precedence over `other` for some of its requests.
    pub(crate) fn shadows(&self, other: &Self) -> bool {
        self.definition.http_method == other.definition.http_method && self.pattern.shadows(&other.pattern)
    }

    /// The values in a request's path, if that is this route's.
    #[must_use]
    pub fn matches(&self, path: &str) -> Option<Params> {
        self.pattern.matches(path)
    }

    /// The machine that a path with these values names; `None` if no machine can have that name.
    #[must_use]
    pub fn machine(&self, params: &Params) -> Option<String> {
        let is_plain = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.');
        let mut parts = self.definition.machine.split('{');
        let mut name = parts.next()?.to_owned();
        for part in parts {
            let (key, rest) = part.split_once('}')?;
            // A value must have no slash, which would lead to the machines of a longer prefix.
            name.extend([params.get(key).filter(|value| value.bytes().all(is_plain))?, rest]);
        }
        ((1..=128).contains(&name.len()) && name.bytes().all(|byte| is_plain(byte) || byte == b'/')).then_some(name)
    }

    /// Maximum size of a request's body, in bytes.
    #[must_use]
    pub fn body_bytes(&self) -> usize {
        (if self.definition.body_bytes == 0 { BODY_BYTES_DEFAULT } else { self.definition.body_bytes }) as usize
    }

    /// Maximum number of requests per second, if there is one.
    #[must_use]
    pub fn rate(&self) -> Option<u32> {
        match self.definition.rate {
            0 if self.definition.public => Some(PUBLIC_RATE),
            0 => None,
            rate => Some(rate),
        }
    }

    /// What the module sees of a request.
    #[must_use]
    pub fn request(&self, head: &Parts, params: Params, body: Bytes) -> RouteRequest {
        let raw_query = head.uri.query().unwrap_or_default().to_owned();
        let mut query = Params::new();
        for (name, value) in form_urlencoded::parse(raw_query.as_bytes()).into_owned() {
            query.entry(name).or_insert(value);
        }
        let joined = |name: &String| {
            let values: Vec<_> =
                head.headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes())).collect();
            (!values.is_empty()).then(|| (name.clone(), values.join(", ")))
        };
        let method = self.definition.http_method.clone();
        let path = head.uri.path().to_owned();
        RouteRequest {
            method,
            path,
            params,
            query,
            raw_query,
            headers: self.definition.headers.iter().filter_map(joined).collect(),
            body,
        }
    }
}

/// The HTTP response for a module's reply.
///
/// # Errors
///
/// Says what is wrong with the reply.
pub fn response(
    RouteResponse { status, content_type, headers, body }: RouteResponse,
) -> Result<Response<Bytes>, String> {
    let mut response = Response::new(body);
    let code = u16::try_from(if status == 0 { 200 } else { status }).ok().filter(|code| (200..600).contains(code));
    *response.status_mut() = code
        .and_then(|code| code.try_into().ok())
        .ok_or_else(|| format!("the status {status} is not from 200 to 599"))?;
    let defaults = [
        ("content-type", "text/plain; charset=utf-8"),
        ("cache-control", "no-store"),
        ("x-content-type-options", "nosniff"),
    ];
    let own = headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let content_type = (!content_type.is_empty()).then_some((header::CONTENT_TYPE.as_str(), content_type.as_str()));
    // Later headers replace earlier ones.
    for (name, value) in defaults.into_iter().chain(own).chain(content_type) {
        let invalid = || format!("the header {name:.100?} is invalid, or not one that a module may set");
        let name = HeaderName::try_from(name)
            .ok()
            .filter(|name| !FORBIDDEN_HEADERS.contains(&name.as_str()))
            .ok_or_else(invalid)?;
        response
            .headers_mut()
            .try_insert(name, HeaderValue::from_bytes(value.as_bytes()).map_err(|_| invalid())?)
            .map_err(|_| invalid())?;
    }
    if matches!(response.status().as_u16(), 204 | 304) {
        response.body_mut().clear();
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(path: &str, machine: &str) -> v1::Route {
        let http_method = "POST".to_owned();
        let method = "a.v1.A/Hook".to_owned();
        v1::Route { http_method, path: path.into(), machine: machine.into(), method, ..v1::Route::default() }
    }

    #[test]
    fn a_header_of_a_response_may_have_any_letters_but_no_line_break() {
        let with_location = |value: &str| {
            let headers = [("location".to_owned(), value.to_owned())].into();
            response(RouteResponse { headers, ..RouteResponse::default() })
        };
        assert_eq!(with_location("/büro").unwrap().headers()["location"].as_bytes(), "/büro".as_bytes());
        assert!(with_location("/a\r\nset-cookie: b").is_err());
    }

    fn check(routes: &[v1::Route]) -> Result<Vec<Route>, (usize, String)> {
        parse_routes(routes, &["main".to_owned(), "team/*".to_owned()])
    }

    #[test]
    fn literal_paths_come_first() {
        let all = check(&["/{*all}", "/a/{b}", "/a/b"].map(|path| route(path, "main"))).unwrap();
        assert_eq!(all.iter().map(|one| &*one.definition.path).collect::<Vec<_>>(), ["/a/b", "/a/{b}", "/{*all}"]);
        assert_eq!(check(&[route("/{a}", "main"), route("/{b}", "main")]).unwrap_err().0, 1);
    }

    #[test]
    fn a_path_reaches_only_the_projects_machines() {
        for machine in ["other", "{a}", "team{a}", "main{a}", "team/{b}", "team/{rest}", "team/*", "team/{a"] {
            assert!(check(&[route("/{a}/{*rest}", machine)]).is_err(), "{machine}");
        }
        let [route] = &check(&[route("/{a}", "team/{a}")]).unwrap()[..] else { panic!() };
        let machine = |path| route.machine(&route.matches(path).unwrap());
        assert_eq!(machine("/red").as_deref(), Some("team/red"));
        assert_eq!([machine("/a%2Fb"), machine("/*"), machine("/Red"), machine("/%7Ba%7D")], [None, None, None, None]);
    }

    #[test]
    fn a_route_calls_no_method_of_the_host_and_passes_no_credentials() {
        let signature =
            Some(v1::RouteSignature { scheme: "stripe".into(), secret: "key".into(), header: String::new() });
        let signed = v1::Route { signature, public: true, ..route("/", "main") };
        assert!(check(std::slice::from_ref(&signed)).is_ok());
        for name in ["authorization", "Authorization", "cookie", "stripe-signature"] {
            assert!(check(&[v1::Route { headers: vec![name.into()], ..signed.clone() }]).is_err(), "{name}");
        }
        assert!(check(&[v1::Route { method: "telegraft.v1.Machines/Drop".into(), ..signed }]).is_err());
    }

    #[test]
    fn retry_match_needs_an_id_and_a_known_value() {
        let with = |id_field: &str, retry_match: &str| {
            check(&[v1::Route { id_field: id_field.into(), retry_match: retry_match.into(), ..route("/", "main") }])
        };
        assert_eq!(with("id", "").unwrap()[0].retry_match, RetryMatch::Content);
        assert_eq!(with("id", "exact").unwrap()[0].retry_match, RetryMatch::Exact);
        assert!(with("id", "body").unwrap_err().1.contains("not \"body\""));
        assert!(with("", "id").unwrap_err().1.contains("add `id_header` or `id_field`"));
    }

    #[test]
    fn a_reply_cannot_break_the_protocol() {
        let with = |name: &str, value: &str| {
            response(RouteResponse { headers: [(name.into(), value.into())].into(), ..RouteResponse::default() })
        };
        assert_eq!(with("Cache-Control", "max-age=5").unwrap().headers()["cache-control"], "max-age=5");
        for (name, value) in [("a", "b\r\nc: d"), ("a b", "c"), ("Content-Length", "1"), ("set-cookie", "a=b")] {
            assert!(with(name, value).is_err(), "{name}");
        }
        assert!(
            [101, 600, 65_736]
                .iter()
                .all(|&status| response(RouteResponse { status, ..RouteResponse::default() }).is_err())
        );
    }
}
