//! A module's HTTP request, checked against the destinations of its machine, and completed with its secrets. Decides
//! from one state of the directory, without I/O.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, StatusCode,
    header::{ACCEPT_ENCODING, CONTENT_LENGTH, HOST, TRANSFER_ENCODING, UPGRADE},
};
use reqwest::Url;
use telegraft_directory::Rules;
use telegraft_ports::truncate_text;
use telegraft_proto::internal::RuleKind;
use tokio::task::spawn_blocking;

use crate::{
    addresses::{LOOPBACK, Network, Reach},
    client::{Attempt, Client, Failure, Response, SMALL_BODY_BYTES},
    destinations::{Pattern, is_loopback},
    keys::{Keys, missing_key_message},
    oauth::{OAuthClient, TokenCache},
    parts::{self, PartSink},
    redaction::Redaction,
};

/// The longest time that the body of a response to a module may take, if the server is never silent for long.
const BODY_TIME_MAX: Duration = Duration::from_mins(30);
/// Maximum length of a name that a failure repeats, in bytes.
const NAME_BYTES_SHOWN_MAX: usize = 300;
/// Headers that a module may not set. With them, a request could reach another server than its URL names, or pass for
/// two requests.
const RESERVED_HEADERS: [HeaderName; 4] = [HOST, CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE];

/// The header that is not sent: its value, with its secret, is added to the URL's query.
const QUERY_PSEUDO_HEADER: &str = "telegraft-query";

/// A header of a module's request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The name.
    pub name: String,
    /// The value; with a secret, what precedes that.
    pub value: String,
    /// The name of the secret that is appended to the value.
    pub secret: Option<String>,
}

/// A module's request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// The method.
    pub method: String,
    /// The URL.
    pub url: String,
    /// The headers, with `Idempotency-Key`.
    pub headers: Vec<Header>,
    /// The body.
    pub body: Bytes,
    /// How long the server may be silent, before its response and within it.
    pub timeout: Duration,
}

/// What decides about the requests of one machine.
pub struct Guard<'a> {
    pub machine: &'a str,
    /// The directory gives these only for a [confirmation](telegraft_directory::Confirmation).
    pub rules: &'a Rules,
    pub keys: &'a Keys,
    /// The setting `destinations.loopback`.
    pub allows_loopback: bool,
}

/// A request that may be sent.
pub struct AllowedRequest {
    attempt: Attempt,
    redaction: Redaction,
    /// The OAuth clients whose access tokens are filled in when the request is sent, each with the token's place.
    oauth_clients: Vec<(SecretSlot, OAuthClient)>,
    /// If this is set, it limits the time of the response's body, and the attempt's timeout limits only silence.
    body_time_max: Option<Duration>,
}

/// A header of a request, or a parameter of its query, whose value may end in a secret.
struct SecretSlot {
    name: HeaderName,
    /// The text before the secret, such as `Bearer `. For [`QUERY_PSEUDO_HEADER`], it is the parameter's name, such as
    /// `key=`.
    prefix: String,
}

impl SecretSlot {
    /// Adds the header or the parameter to the attempt. Without a `secret`, it adds a header with only the prefix.
    fn fill(&self, attempt: &mut Attempt, secret: Option<&str>) -> Result<(), Failure> {
        let Self { name, prefix } = self;
        if name == QUERY_PSEUDO_HEADER
            && let Some(secret) = secret
        {
            attempt.url.query_pairs_mut().append_pair(prefix.trim_end_matches('='), secret);
            return Ok(());
        }
        let value = [prefix, secret.unwrap_or_default()].concat();
        let mut value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| invalid_header(name.as_str()))?;
        value.set_sensitive(secret.is_some());
        attempt.headers.try_append(name, value).map(drop).map_err(|_| invalid_header(name.as_str()))
    }
}

fn invalid(what: &str) -> Failure {
    Failure::Refused(format!("the request's {what} is not valid"))
}

fn invalid_header(name: &str) -> Failure {
    invalid(&format!("header {:?}", truncate_text(name, NAME_BYTES_SHOWN_MAX)))
}

/// Asks the server not to compress its response, whatever the module has asked for.
fn ask_for_plain_body(attempt: &mut Attempt) -> Result<(), Failure> {
    let plain = HeaderValue::from_static("identity");
    attempt.headers.try_insert(ACCEPT_ENCODING, plain).map(drop).map_err(|_| invalid("number of headers"))
}

impl AllowedRequest {
    /// A request whose URL an operator has given, so it needs no destination.
    pub fn unguarded(attempt: Attempt) -> Self {
        Self { attempt, redaction: Redaction::default(), oauth_clients: Vec::new(), body_time_max: None }
    }

    /// Sends the request, and removes its secrets from the outcome. Before it reads a large body, it awaits
    /// `reserve_memory` with the number of bytes that it needs.
    ///
    /// A `sink` gets the body of a success in parts, and the response then has only the rest. A body that the server
    /// has compressed against the request's wish is read whole.
    ///
    /// If the server answers 401 to a cached access token, the request is sent once more, with a new token.
    pub(crate) async fn send<F: Future<Output = ()>>(
        self,
        client: &Client,
        tokens: &TokenCache,
        sink: Option<&dyn PartSink>,
        reserve_memory: impl Fn(u64) -> F,
    ) -> Result<Response, Failure> {
        let Self { mut attempt, mut redaction, oauth_clients: logins, body_time_max } = self;
        if sink.is_some() {
            ask_for_plain_body(&mut attempt)?;
        }
        let mut refused_tokens = Vec::new();
        let outcome = loop {
            let is_first_try = refused_tokens.is_empty();
            let mut attempt = attempt.clone();
            let mut cached_tokens = Vec::new();
            for (place, login) in &logins {
                let (token, is_new) = tokens.get(client, login, &refused_tokens).await?;
                place.fill(&mut attempt, Some(&token))?;
                redaction.add(&token);
                if !is_new {
                    cached_tokens.push(token);
                }
            }
            let may_retry = is_first_try && !cached_tokens.is_empty();
            let mut response = match client.begin(attempt).await {
                Ok(response) => response,
                Err(failure) => break Err(failure),
            };
            if let Some(time_max) = body_time_max {
                response.limit_only_silence(time_max);
            }
            if let Some(sink) = sink
                && response.head.status.is_success()
                && !response.is_compressed()
            {
                break parts::read(response, &redaction, sink, &reserve_memory).await;
            }
            match response.read_whole(&reserve_memory).await {
                Ok(response) if may_retry && response.status == StatusCode::UNAUTHORIZED => {
                    refused_tokens = cached_tokens;
                }
                outcome => break outcome,
            }
        };
        let has_large_body = outcome.as_ref().is_ok_and(|response| response.body.len() as u64 > SMALL_BODY_BYTES);
        if redaction.is_empty() || !has_large_body {
            return redaction.apply(outcome);
        }
        // Searching a large body takes milliseconds, which would block an I/O thread.
        spawn_blocking(move || redaction.apply(outcome)).await.map_err(|error| Failure::Broken(error.to_string()))?
    }
}

impl Guard<'_> {
    /// Checks a request, and fills in its secrets.
    pub fn allow(&self, request: &Request) -> Result<AllowedRequest, Failure> {
        let is_plain = |url: &Url| {
            matches!(url.scheme(), "http" | "https") && url.username().is_empty() && url.password().is_none()
        };
        let url = Url::parse(&request.url).ok().filter(is_plain).ok_or_else(|| invalid("URL"))?;
        let method = request.method.parse().ok().filter(|method| ![Method::CONNECT, Method::TRACE].contains(method));
        let method = method.ok_or_else(|| invalid("method"))?;
        let reach = self.reach(&url)?;
        let headers = HeaderMap::new();
        let body = request.body.clone();
        let timeout = request.timeout;
        let mut allowed =
            AllowedRequest::unguarded(Attempt { method, url, headers, body, timeout, reach, wants_content: true });
        allowed.body_time_max = Some(BODY_TIME_MAX);
        let AllowedRequest { attempt, redaction, oauth_clients: logins, .. } = &mut allowed;
        for Header { name, value, secret } in &request.headers {
            let header_name = name.parse().ok().filter(|name| !RESERVED_HEADERS.contains(name));
            let place = SecretSlot { name: header_name.ok_or_else(|| invalid_header(name))?, prefix: value.clone() };
            match secret.as_ref().map(|secret| self.resolve_secret(secret, &attempt.url)).transpose()? {
                None => place.fill(attempt, None)?,
                Some(ResolvedSecret::Value(value)) => {
                    redaction.add(&value);
                    place.fill(attempt, Some(&value))?;
                }
                Some(ResolvedSecret::Token(login)) => logins.push((place, *login)),
            }
        }
        if !redaction.is_empty() || !logins.is_empty() {
            // A secret would not be found in a coding that this host cannot unpack.
            ask_for_plain_body(attempt)?;
        }
        Ok(allowed)
    }

    /// Says why a request with this URL and these secrets would be refused for good, such as for a missing destination
    /// or secret. An operator can fix each of these. Empty if nothing is missing, or if the URL is not valid.
    pub fn missing_rules(&self, url: &str, secrets: &[String]) -> Vec<String> {
        let Ok(url) = Url::parse(url) else { return Vec::new() };
        let of_secrets = secrets.iter().filter_map(|name| self.resolve_secret(name, &url).err());
        let failures = self.reach(&url).err().into_iter().chain(of_secrets);
        failures.filter(|failure| matches!(failure, Failure::Refused(_))).map(|failure| failure.to_string()).collect()
    }

    /// The addresses that the machine may reach by this URL.
    fn reach(&self, url: &Url) -> Result<Reach, Failure> {
        // `None` until a rule allows the URL. An empty list allows it at public addresses only.
        let mut networks = (self.allows_loopback && is_loopback(url)).then(|| LOOPBACK.to_vec());
        for rule in self.rules.covering(RuleKind::Destination, self.machine) {
            let pattern = Pattern::split(&rule.name);
            if pattern.matches(url) {
                let listed = rule.networks.iter().filter_map(|network| network.parse::<Network>().ok());
                networks.get_or_insert_default().extend(listed.chain(pattern.networks()));
            }
        }
        let Some(mut networks) = networks else {
            let machine = self.machine;
            let origin = printable_origin(url);
            return Err(Failure::Refused(format!(
                "the machine {machine} may not call {origin}: if it should, an operator runs `telegraft destination allow \
                 '{origin}' --machine {machine}`"
            )));
        };
        networks.sort_unstable();
        networks.dedup();
        Ok(Reach::PublicAnd(networks))
    }

    /// Decrypts the machine's secret with this name, if that secret is bound to the URL's server.
    fn resolve_secret(&self, name: &str, url: &Url) -> Result<ResolvedSecret, Failure> {
        let machine = self.machine;
        let shown = truncate_text(name, NAME_BYTES_SHOWN_MAX);
        let Some(secret) = self.rules.nearest(RuleKind::Secret, machine, name) else {
            return Err(Failure::Refused(format!(
                "the machine {machine} has no secret {shown:?}: an operator sets it with `telegraft secret set NAME --machine {machine}`"
            )));
        };
        if self.rules.is_reserved_for_hosts(secret) {
            return Err(Failure::Refused(format!(
                "the secret {shown} is a credential of the project's bucket or sign-in, which only hosts use"
            )));
        }
        if !secret.destinations.iter().any(|pattern| Pattern::split(pattern).matches(url)) {
            return Err(Failure::Refused(format!(
                "the secret {shown} is not bound to {}: `telegraft secret list` shows its destinations",
                printable_origin(url)
            )));
        }
        let value = self.keys.decrypt(secret).ok_or_else(|| Failure::NotNow(missing_key_message(secret)))?;
        Ok(match &secret.scheme {
            None => ResolvedSecret::Value(value),
            Some(scheme) if scheme.basic => ResolvedSecret::Value(STANDARD.encode(value)),
            Some(scheme) => {
                let server = Url::parse(&scheme.token_url).map_err(|_| invalid("token URL"))?;
                let reach = self.reach(&server)?;
                let login = OAuthClient::new(name, secret.encrypted.clone(), scheme, &value, server, reach);
                ResolvedSecret::Token(Box::new(login))
            }
        })
    }
}

/// What a request gets for a secret's name.
enum ResolvedSecret {
    Value(String),
    Token(Box<OAuthClient>),
}

/// A URL's origin, for a message that suggests a command. A module chooses the URL, so characters that a shell would
/// interpret are replaced.
fn printable_origin(url: &Url) -> String {
    let is_unsafe = |letter: char| !letter.is_ascii_alphanumeric() && !"-_.:/[]".contains(letter);
    truncate_text(&url.origin().ascii_serialization(), NAME_BYTES_SHOWN_MAX).replace(is_unsafe, "?")
}

#[cfg(test)]
mod tests;
