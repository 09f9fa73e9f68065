//! The HTTP servers of a scenario: which requests each takes, what it answers, and what has arrived. Owns how steps see
//! a call.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use telegraft_machine::{IDEMPOTENCY_KEY, UNSENT_HEADERS, wants_parts};
use telegraft_proto::v1::{HttpHeader, HttpResponse, OutgoingCall, OutgoingRequest};
use telegraft_sim::judge::{Violation, violation};

use crate::{
    matching::difference,
    template::{Variables, fill},
};

const RESPONSE_FORM: &str =
    "write { status = 200, headers = { name = \"value\" }, json = { ... } }, or body = \"text\"";
/// Maximum size of a response's body, in bytes; the same as on real hosts.
const BODY_BYTES_MAX: usize = 1 << 20;

/// A call: the number of its machine, and its number there.
pub(crate) type CallId = (usize, u64);

/// Selects calls, as steps see them.
#[derive(Clone, Debug)]
pub(crate) struct Filter {
    /// A URL or the name of a machine. A `*` at its end stands for any text.
    pub to: String,
    /// An HTTP method, or a machine's method by its full or its bare name.
    pub method: Option<String>,
    /// The name of the calling machine.
    pub from: Option<String>,
    /// Further fields that the call must have.
    pub when: Option<Value>,
}

impl Filter {
    pub fn selects(&self, call: &Value) -> bool {
        let text = |name: &str| call.get(name).and_then(Value::as_str);
        let method = text("method").unwrap_or_default();
        let is_method = |name: &String| method.eq_ignore_ascii_case(name) || method.rsplit('/').next() == Some(name);
        text("url").or_else(|| text("to")).is_some_and(|to| self.covers(to))
            && self.method.as_ref().is_none_or(is_method)
            && self.from.as_deref().is_none_or(|from| text("from") == Some(from))
            && self.when.as_ref().is_none_or(|when| difference(when, call).is_none())
    }

    /// Whether it takes this URL or this name.
    pub fn covers(&self, to: &str) -> bool {
        self.to.strip_suffix('*').map_or(self.to == to, |prefix| to.starts_with(prefix))
    }

    /// The filter with its variables replaced.
    pub fn with_variables(&self, variables: &Variables) -> Result<Filter, String> {
        let to = match fill(&Value::from(&*self.to), variables)? {
            Value::String(text) => text,
            other => other.to_string(),
        };
        let when = self.when.as_ref().map(|when| fill(when, variables)).transpose()?;
        Ok(Filter { to, when, ..self.clone() })
    }
}

/// What a server does with one attempt.
#[derive(Clone, Debug)]
pub(crate) enum ServerBehavior {
    /// It responds after this time.
    Response(HttpResponse, Duration),
    /// It sends its response piece by piece.
    Parts(PartedResponse),
    /// It gets the request, and never responds.
    NoAnswer,
    /// It gets the request, and closes the connection.
    Broken,
    /// It takes no connection.
    Down,
}

/// A response whose body begins with parts.
#[derive(Clone, Debug)]
pub(crate) struct PartedResponse {
    pub parts: Vec<Bytes>,
    /// The pause before each part, and before the end.
    pub pause: Duration,
    /// The response with the rest of the body.
    pub end: HttpResponse,
    /// Whether the connection breaks after the parts instead.
    pub is_broken: bool,
}

/// A server for some requests.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub filter: Filter,
    /// For the attempts of each request, in order. There is at least one, and the last one is repeated.
    pub answers: Vec<ServerBehavior>,
}

impl Server {
    /// Stands for the hosts, which answer the request with which a module ends logins.
    pub fn for_logins() -> Self {
        let filter =
            Filter { to: "https://sign-in.telegraft.invalid/end".to_owned(), method: None, from: None, when: None };
        let ended = HttpResponse { status: 204, ..HttpResponse::default() };
        Server { filter, answers: vec![ServerBehavior::Response(ended, Duration::ZERO)] }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawResponse {
    status: Option<u32>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    body: Option<String>,
    json: Option<Value>,
}

/// The response that a table describes. The error says what is wrong.
pub(crate) fn parse_response(value: &Value) -> Result<HttpResponse, String> {
    if !value.is_object() {
        return Err(format!("{value} is not a response: {RESPONSE_FORM}"));
    }
    let raw = RawResponse::deserialize(value).map_err(|error| format!("a response: {error}; {RESPONSE_FORM}"))?;
    let mut headers: BTreeMap<_, _> =
        raw.headers.into_iter().map(|(name, value)| (name.to_ascii_lowercase(), value)).collect();
    let body = match (raw.body, raw.json) {
        (Some(_), Some(_)) => return Err("a response has body or json: remove one of them".to_owned()),
        (None, Some(json)) => {
            headers.entry("content-type".to_owned()).or_insert_with(|| "application/json".to_owned());
            json.to_string()
        }
        (body, None) => body.unwrap_or_default(),
    };
    if body.len() > BODY_BYTES_MAX {
        return Err(format!("the body of a response has at most {BODY_BYTES_MAX} bytes, not {}", body.len()));
    }
    let headers = headers.into_iter().map(|(name, value)| HttpHeader { name, value }).collect();
    match raw.status.unwrap_or(200) {
        status @ 200..=599 => Ok(HttpResponse { status, headers, body: body.into() }),
        status => Err(format!("the status of a response is a number from 200 to 599, not {status}")),
    }
}

/// An HTTP call as a server gets it.
#[derive(Clone, Debug)]
pub(crate) struct SentRequest {
    pub call: CallId,
    /// What steps see.
    pub shown: Value,
    pub wants_parts: bool,
    identity: RequestIdentity,
}

/// Requests in which all of this is equal are repetitions, for a server that honors keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RequestIdentity {
    key: String,
    method: String,
    url: String,
    body: Bytes,
}

impl SentRequest {
    /// The request of a call that the machine with the number `machine` and the name `from` makes.
    pub fn new(machine: usize, from: &str, call: &OutgoingCall, request: &OutgoingRequest) -> Self {
        let own_key = request.headers.iter().find(|header| header.name == IDEMPOTENCY_KEY);
        let key = own_key.map_or(&request.idempotency_key, |header| &header.value).clone();
        let mut headers = Map::new();
        for header in request.headers.iter().filter(|header| !UNSENT_HEADERS.contains(&header.name.as_str())) {
            let secret = if header.secret.is_empty() { String::new() } else { format!("<{}>", header.secret) };
            let before = headers.get(&header.name).and_then(Value::as_str).map(|before| format!("{before}, "));
            let value = format!("{}{}{secret}", before.unwrap_or_default(), header.value);
            headers.insert(header.name.clone(), value.into());
        }
        let method = request.method.clone();
        let url = request.url.clone();
        let text = String::from_utf8_lossy(&call.body);
        let json = telegraft_json::to_value(&text).unwrap_or_default();
        let shown = json!({ "from": from, "method": method, "url": url, "key": key, "headers": headers, "body": text, "json": json });
        SentRequest {
            call: (machine, call.id),
            shown,
            wants_parts: wants_parts(call),
            identity: RequestIdentity { key, method, url, body: call.body.clone() },
        }
    }
}

/// The servers of one run.
#[derive(Debug)]
pub(crate) struct Servers {
    servers: Vec<Server>,
    /// Number of each request's attempts that have had an answer.
    attempts: BTreeMap<RequestIdentity, usize>,
    /// The key of each call that has arrived.
    keys: BTreeMap<CallId, String>,
    /// The first call of each request that has arrived, with what steps see until one has taken it.
    arrived: BTreeMap<RequestIdentity, (CallId, Option<Value>)>,
}

impl Servers {
    pub fn new(servers: Vec<Server>) -> Self {
        Servers { servers, attempts: BTreeMap::new(), keys: BTreeMap::new(), arrived: BTreeMap::new() }
    }

    /// Whether there is a server for a call.
    pub fn serves(&self, call: &Value) -> bool {
        self.servers.iter().any(|server| server.filter.selects(call))
    }

    pub fn has_arrived(&self, call: CallId) -> bool {
        self.keys.contains_key(&call)
    }

    /// Takes a request to the first server that selects it, and returns that server's behavior for this attempt. A
    /// request whose sender does not wait uses up none of the server's answers. Fails if a call comes with another
    /// idempotency key than before.
    pub fn arrive(&mut self, sent: &SentRequest, is_awaited: bool) -> Result<ServerBehavior, Violation> {
        let server = self.servers.iter().find(|server| server.filter.selects(&sent.shown));
        let attempts = self.attempts.entry(sent.identity.clone()).or_default();
        let served = server.and_then(|server| server.answers.get(*attempts).or_else(|| server.answers.last()));
        *attempts += usize::from(is_awaited);
        let Some(served) = served.filter(|served| !matches!(served, ServerBehavior::Down)) else {
            return Ok(ServerBehavior::Down);
        };
        let key = &sent.identity.key;
        let first = self.keys.entry(sent.call).or_insert_with(|| sent.identity.key.clone());
        if first != key {
            return violation('K', format!("{first} and {key}, to {}", sent.identity.url));
        }
        if let Entry::Vacant(new) = self.arrived.entry(sent.identity.clone()) {
            new.insert((sent.call, Some(sent.shown.clone())));
        }
        Ok(served.clone())
    }

    /// Number of requests that [`Servers::take`] would return.
    pub fn count(&self, filter: &Filter) -> usize {
        self.arrived.values().filter(|(_, shown)| shown.as_ref().is_some_and(|shown| filter.selects(shown))).count()
    }

    /// Takes the selected requests that no step has had, by their machines and in the order of their calls.
    pub fn take(&mut self, filter: &Filter) -> Vec<Value> {
        let take = |(call, shown): &mut (CallId, Option<Value>)| Some((*call, shown.take_if(|it| filter.selects(it))?));
        self.arrived.values_mut().filter_map(take).collect::<BTreeMap<_, _>>().into_values().collect()
    }
}
