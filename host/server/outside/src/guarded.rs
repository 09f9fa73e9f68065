//! A module's HTTP request, checked against the destinations of its machine, and completed with its secrets. Decides from one state
//! of the directory, without I/O.

use std::time::Duration;

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method,
    header::{ACCEPT_ENCODING, CONTENT_LENGTH, HOST, TRANSFER_ENCODING, UPGRADE},
};
use reqwest::Url;
use telegraft_directory::Rules;
use telegraft_ports::cut;
use telegraft_proto::internal::RuleKind;

use crate::{
    addresses::{LOOPBACK, Network, Reach},
    client::{Attempt, Client, Failure, Response},
    destinations::{Pattern, is_loopback},
    keys::{Keys, lacks_key},
    redaction::Redaction,
};

/// Maximum length of a name that a failure repeats, in bytes.
const NAME_BYTES_SHOWN_MAX: usize = 300;
/// Headers with which a request could reach another server than its URL names, or pass for two requests.
const HOSTS_OWN: [HeaderName; 4] = [HOST, CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE];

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
    /// Time limit of the attempt.
    pub timeout: Duration,
}

/// What decides about the requests of one machine.
pub struct Guard<'a> {
    pub machine: &'a str,
    pub rules: &'a Rules,
    pub keys: &'a Keys,
    /// The setting `destinations.loopback`.
    pub allows_loopback: bool,
}

/// A request that may be sent.
pub struct Allowed {
    attempt: Attempt,
    redaction: Redaction,
}

impl Allowed {
    /// Sends the request once.
    pub async fn send(self, client: &Client) -> Result<Response, Failure> {
        self.redaction.apply(client.send(self.attempt).await)
    }
}

impl Guard<'_> {
    /// Checks a request, and fills in its secrets.
    pub fn allow(&self, request: &Request) -> Result<Allowed, Failure> {
        let invalid = |what: &str| Failure::Refused(format!("the request's {what} is not valid"));
        let is_plain = |url: &Url| {
            matches!(url.scheme(), "http" | "https") && url.username().is_empty() && url.password().is_none()
        };
        let url = Url::parse(&request.url).ok().filter(is_plain).ok_or_else(|| invalid("URL"))?;
        let method = request.method.parse().ok().filter(|method| ![Method::CONNECT, Method::TRACE].contains(method));
        let method = method.ok_or_else(|| invalid("method"))?;
        let reach = self.reach(&url)?;
        let (mut headers, mut redaction) = (HeaderMap::new(), Redaction::default());
        for Header { name, value, secret } in &request.headers {
            let invalid = || invalid(&format!("header {:?}", cut(name, NAME_BYTES_SHOWN_MAX)));
            let name: HeaderName = name.parse().ok().filter(|name| !HOSTS_OWN.contains(name)).ok_or_else(invalid)?;
            let secret = secret.as_ref().map(|secret| self.secret(secret, &url)).transpose()?;
            secret.iter().for_each(|secret| redaction.add(secret));
            let value = [value, secret.as_deref().unwrap_or_default()].concat();
            let mut value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| invalid())?;
            value.set_sensitive(secret.is_some());
            headers.try_append(name, value).map_err(|_| invalid())?;
        }
        if !redaction.is_empty() {
            // A secret would not be found in a compressed response.
            headers
                .try_insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"))
                .map_err(|_| invalid("number of headers"))?;
        }
        let (body, timeout) = (request.body.clone(), request.timeout);
        Ok(Allowed { attempt: Attempt { method, url, headers, body, timeout, reach, wants_content: true }, redaction })
    }

    /// The final refusals of a request with this URL and these secrets that an operator can prevent.
    pub fn lacking(&self, url: &str, secrets: &[String]) -> Vec<String> {
        let Ok(url) = Url::parse(url) else { return Vec::new() };
        let of_secrets = secrets.iter().filter_map(|name| self.secret(name, &url).err());
        let failures = self.reach(&url).err().into_iter().chain(of_secrets);
        failures.filter(|failure| matches!(failure, Failure::Refused(_))).map(|failure| failure.to_string()).collect()
    }

    /// The addresses that the machine may reach by this URL.
    fn reach(&self, url: &Url) -> Result<Reach, Failure> {
        let mut networks = (self.allows_loopback && is_loopback(url)).then(|| LOOPBACK.to_vec());
        for rule in self.rules.covering(RuleKind::Destination, self.machine) {
            let pattern = Pattern::of(&rule.name);
            if pattern.matches(url) {
                let listed = rule.networks.iter().filter_map(|network| network.parse::<Network>().ok());
                networks.get_or_insert_default().extend(listed.chain(pattern.networks()));
            }
        }
        let Some(mut networks) = networks else {
            let (machine, origin) = (self.machine, origin(url));
            return Err(Failure::Refused(format!(
                "the machine {machine} may not call {origin}: if it should, an operator runs `telegraft destination allow \
                 '{origin}' --machine {machine}`"
            )));
        };
        networks.sort_unstable();
        networks.dedup();
        Ok(Reach::PublicAnd(networks))
    }

    /// The value of a secret, for a request to this URL.
    fn secret(&self, name: &str, url: &Url) -> Result<String, Failure> {
        let (machine, shown) = (self.machine, cut(name, NAME_BYTES_SHOWN_MAX));
        let Some(secret) = self.rules.nearest(RuleKind::Secret, machine, name) else {
            return Err(Failure::Refused(format!(
                "the machine {machine} has no secret {shown:?}: an operator sets it with `telegraft secret set`"
            )));
        };
        if !secret.destinations.iter().any(|pattern| Pattern::of(pattern).matches(url)) {
            return Err(Failure::Refused(format!(
                "the secret {shown} is not bound to {}: `telegraft secret list` shows its destinations",
                origin(url)
            )));
        }
        self.keys.decrypt(secret).ok_or_else(|| Failure::NotNow(lacks_key(secret)))
    }
}

/// A URL's server, for a message. A module chooses it, so it has nothing that a shell would run.
fn origin(url: &Url) -> String {
    let is_foreign = |letter: char| !letter.is_ascii_alphanumeric() && !"-_.:/[]".contains(letter);
    cut(&url.origin().ascii_serialization(), NAME_BYTES_SHOWN_MAX).replace(is_foreign, "?")
}

#[cfg(test)]
mod tests;
