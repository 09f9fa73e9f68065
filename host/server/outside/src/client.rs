//! The HTTP client of modules' calls and of webhooks: one attempt of a request. A server is not trusted: its time and
//! its response are limited, and it cannot redirect. No proxy is used.
//!
//! A name is resolved once for each connection, which is made only to addresses that were checked. Requests share
//! connections only if they have the same [`Reach`].

use std::{
    collections::BTreeMap,
    error::Error,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Method, StatusCode,
    header::{CONTENT_ENCODING, CONTENT_LENGTH, DATE, RETRY_AFTER},
};
use parking_lot::Mutex;
pub use reqwest::Url;
use reqwest::{
    dns::{Addrs, Name, Resolve, Resolving},
    redirect::Policy,
};
use tokio::{sync::OnceCell, task::spawn_blocking, time::timeout_at};

use crate::{
    addresses::{OutOfReach, Reach},
    codings::{self, DecompressError},
    destinations::{is_localhost, literal_address},
    lookups::{self, Lookups},
};

/// Maximum size of a response's body, and of its headers, in bytes. They become an entry of a log.
pub const BODY_BYTES_MAX: usize = 1 << 20;
const HEADERS_BYTES_MAX: usize = 64 << 10;
/// Maximum number of a response's headers.
const HEADERS_MAX: usize = 1_000;
/// Size of a body that needs no room in the host's budget, and no thread of its own, in bytes.
pub const SMALL_BODY_BYTES: u64 = 16 << 10;
/// Silence after which an HTTP/2 connection is pinged, and then closed. Without the ping a dead connection would stay
/// in the pool, because the time limit of an attempt ends only its own stream.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Bytes that a server may send with HTTP/2 before the body is read.
const WINDOW_BYTES: u32 = 128 << 10;
/// Bytes of an unwanted body that are read, only so that its connection can be used again.
const SKIPPED_BYTES_MAX: usize = 64 << 10;
/// Time limit for resolving a name, connecting, and the handshake of TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of idle connections to one server.
const IDLE_CONNECTIONS_MAX: usize = 64;
/// Time for which an idle connection is kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of modules' servers whose idle connections are kept. A destination may stand for any number of
/// servers.
pub(super) const KEPT_SERVERS_MAX: usize = 64;
/// Maximum number of pools of connections. Each one with TLS has a copy of the system's CAs.
const POOLS_MAX: usize = 64;
/// The longest pause that a server can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_hours(24);

/// Why an attempt has no response. No text has a secret, or a URL's path or query.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// Nothing was sent, and another attempt would be refused too. The text names the command that helps, if there is
    /// one.
    #[error("{0}")]
    Refused(String),
    /// Nothing was sent, because of this host's condition. It says nothing about the server.
    #[error("{0}")]
    NotNow(String),
    /// Nothing was sent, because there is no connection to the server.
    #[error("the server cannot be reached: {0}")]
    NotConnected(String),
    /// The connection broke. The request may have arrived.
    #[error("the server has not answered: {0}")]
    Broken(String),
    /// The request has arrived, and the connection broke during the body of a response with this status.
    #[error("the server has answered with {0}, but its response has broken off: {1}")]
    BrokenOff(StatusCode, String),
    /// The request has arrived, and its call has ended during the parts of the response.
    #[error("the call has ended during the response, so the host has closed the connection")]
    Abandoned,
    /// The time of the attempt has passed. The request may have arrived.
    #[error("the server has not answered within {}", humantime::format_duration(*.0))]
    TimedOut(Duration),
    /// The request has arrived, and the time of the attempt has passed during the body of a response with this status.
    #[error(
        "the server has answered with {}, but its response has not ended within the attempt's time limit of {}",
        .0,
        humantime::format_duration(*.1)
    )]
    Unfinished(StatusCode, Duration),
    /// The request has arrived, and the server has fallen silent for so long during the body of its response.
    #[error(
        "the server has answered with {}, but has then sent nothing for {}",
        .0,
        humantime::format_duration(*.1)
    )]
    Stalled(StatusCode, Duration),
    /// The request has arrived, and its response was still arriving after the longest time that one may take.
    #[error("the response has not ended within {}, which is the most", humantime::format_duration(*.0))]
    Endless(Duration),
    /// The request has arrived, and the parts of its response have more than so many bytes in all.
    #[error("the parts of the response have more than {0} bytes")]
    TooManyParts(u64),
    /// The request has arrived, and its response exceeds a bound. It has this status, unless its headers could not be
    /// read.
    #[error(
        "the response{} has more than {BODY_BYTES_MAX} bytes of body, or more than {HEADERS_MAX} headers or \
         {HEADERS_BYTES_MAX} bytes of them",
        .0.map(|status| format!(" ({status})")).unwrap_or_default()
    )]
    TooLarge(Option<StatusCode>),
}

/// A request as it is sent.
#[derive(Clone)]
pub struct Attempt {
    /// The method.
    pub method: Method,
    /// The URL. Its user and password are sent as the header `Authorization`.
    pub url: Url,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
    /// Time limit, from connecting to the end of the response. For a module's request, it limits only each silence.
    pub timeout: Duration,
    /// The addresses that it may be sent to.
    pub reach: Reach,
    /// Whether the response's headers and body are wanted. If not, the attempt has a response as soon as the status has
    /// arrived, even if the rest is too large, broken or late.
    pub wants_content: bool,
}

/// A server's response, with any status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The status.
    pub status: StatusCode,
    /// The headers, with names in lowercase. Bytes of a value that are not UTF-8 are replaced.
    pub headers: Vec<(String, String)>,
    /// The body, of at most [`BODY_BYTES_MAX`].
    pub body: Bytes,
    /// The pause that `Retry-After` asks for, in whole seconds and at most a day.
    pub retry_after: Option<Duration>,
}

impl Response {
    fn codings(&self) -> Vec<String> {
        codings::parse_content_encoding(
            self.headers.iter().filter(|(name, _)| *name == CONTENT_ENCODING.as_str()).map(|(_, value)| &**value),
        )
    }

    /// Whether its body is compressed.
    pub fn is_compressed(&self) -> bool {
        !self.body.is_empty() && !self.codings().is_empty()
    }

    /// Decompresses the body, and removes the headers that describe its compressed form. A response whose body cannot
    /// be decompressed is returned unchanged.
    fn decompressed(mut self) -> Result<Self, Failure> {
        match codings::decompress(&self.body, &self.codings(), BODY_BYTES_MAX) {
            Ok(body) => {
                self.headers
                    .retain(|(name, _)| ![CONTENT_ENCODING.as_str(), CONTENT_LENGTH.as_str()].contains(&&**name));
                Ok(Self { body: body.into(), ..self })
            }
            Err(DecompressError::TooLarge) => Err(Failure::TooLarge(Some(self.status))),
            Err(DecompressError::Unreadable) => Ok(self),
        }
    }
}

/// The connections with one reach. They are created when they are first needed, so plain HTTP works on a system without
/// CAs.
type Pool = Arc<OnceCell<reqwest::Client>>;

/// What the requests of a pool have in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PoolKey {
    reach: Reach,
    has_tls: bool,
    /// Whether their connections stay open for later ones.
    keeps_idle_connections: bool,
}

/// Sends requests.
#[derive(Default)]
pub struct Client {
    pools: Mutex<BTreeMap<PoolKey, Pool>>,
    /// The servers of modules that may have idle connections, and when each was last called.
    keep_alive_servers: Mutex<BTreeMap<String, Instant>>,
    lookups: Arc<Lookups>,
}

impl Client {
    /// Sends a request once.
    ///
    /// # Errors
    ///
    /// If there is no complete response.
    pub async fn send(&self, attempt: Attempt) -> Result<Response, Failure> {
        self.begin(attempt).await?.read_whole(|_| async {}).await
    }

    /// Sends a request once, and returns as soon as the status and the headers have arrived.
    pub(crate) async fn begin(&self, attempt: Attempt) -> Result<ArrivingResponse, Failure> {
        let Attempt { method, url, mut headers, body, timeout, reach, wants_content } = attempt;
        // RFC 9110, 8.6. The library sends no length for an empty body.
        if body.is_empty() && ![Method::GET, Method::HEAD, Method::DELETE, Method::OPTIONS].contains(&method) {
            headers.insert(CONTENT_LENGTH, 0.into());
        }
        let pool = self.pool_for(&url, reach).await?;
        let deadline = Instant::now() + timeout;
        let sending = pool.request(method, url).headers(headers).body(body).send();
        let reply = timeout_at(deadline.into(), sending).await.map_err(|_| Failure::TimedOut(timeout))?;
        let reply = reply.map_err(classify_error)?;
        let status = reply.status();
        let retry_after = parse_retry_after(reply.headers(), SystemTime::now());
        let mut head = Response { status, headers: Vec::new(), body: Bytes::new(), retry_after };
        if wants_content {
            let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into();
            head.headers = reply.headers().iter().map(|(name, value)| (name.to_string(), text(value))).collect();
            let header_bytes: usize = head.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
            if header_bytes > HEADERS_BYTES_MAX || head.headers.len() > HEADERS_MAX {
                return Err(Failure::TooLarge(Some(status)));
            }
        }
        Ok(ArrivingResponse { head, reply, wants_content, timeout, deadline, overall_limit: None })
    }

    /// The connection pool for a request to this URL. Use it for no other server, because only this URL was checked.
    /// The caller must limit the time of its requests and the size of their responses.
    pub async fn pool_for(&self, url: &Url, reach: Reach) -> Result<reqwest::Client, Failure> {
        // The resolver checks the addresses of names, but never sees a URL whose host is a literal address.
        if let Some(address) = url.host_str().and_then(literal_address) {
            reach.check(address).map_err(out_of_reach)?;
        }
        let is_kept = reach == Reach::Everything || self.may_keep_alive(url);
        self.pool(PoolKey { reach, has_tls: url.scheme() == "https", keeps_idle_connections: is_kept }).await
    }

    /// Whether idle connections to a module's server may stay open. If so, the server counts toward
    /// [`KEPT_SERVERS_MAX`] from now on.
    fn may_keep_alive(&self, url: &Url) -> bool {
        let server = url.origin().ascii_serialization();
        let mut kept = self.keep_alive_servers.lock();
        if !kept.contains_key(&server) {
            // A pool looks for expired connections only once per timeout, so a connection can last twice as long.
            kept.retain(|_, called_at| called_at.elapsed() < 2 * IDLE_TIMEOUT);
            if kept.len() >= KEPT_SERVERS_MAX {
                return false;
            }
        }
        kept.insert(server, Instant::now());
        true
    }

    /// The pool with this key, which is created at its first use. If there are too many pools, another one is dropped.
    async fn pool(&self, key: PoolKey) -> Result<reqwest::Client, Failure> {
        let pool = {
            let mut pools = self.pools.lock();
            if pools.len() >= POOLS_MAX && !pools.contains_key(&key) {
                pools.pop_last();
            }
            pools.entry(key.clone()).or_default().clone()
        };
        let lookups = self.lookups.clone();
        let create =
            async || spawn_blocking(move || new_pool(key, lookups)).await.map_err(|error| error.to_string())?;
        let created = pool.get_or_try_init(create).await.cloned();
        created.map_err(|why| Failure::NotNow(format!("this host cannot send requests: {why}")))
    }
}

/// The longest time that a body may take, and when that is over.
#[derive(Clone, Copy)]
struct OverallLimit {
    time: Duration,
    ends_at: Instant,
}

/// A response whose body has yet to be read.
pub(crate) struct ArrivingResponse {
    /// The response without its body.
    pub head: Response,
    reply: reqwest::Response,
    wants_content: bool,
    /// That of the attempt.
    timeout: Duration,
    /// When the timeout is over.
    deadline: Instant,
    /// If this is set, the timeout begins again with each chunk.
    overall_limit: Option<OverallLimit>,
}

impl ArrivingResponse {
    /// Lets the attempt's timeout limit only the server's silence. The whole body may then take `time_max`.
    pub fn limit_only_silence(&mut self, time_max: Duration) {
        let now = Instant::now();
        self.deadline = now + self.timeout;
        self.overall_limit = Some(OverallLimit { time: time_max, ends_at: now + time_max });
    }

    /// Whether the body has a content coding.
    pub fn is_compressed(&self) -> bool {
        !self.head.codings().is_empty()
    }

    /// Waits for the next bytes of the body; `None` at its end. No bytes are lost if the future is dropped.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, Failure> {
        let deadline = self.overall_limit.map_or(self.deadline, |limit| limit.ends_at.min(self.deadline));
        let Ok(chunk) = timeout_at(deadline.into(), self.reply.chunk()).await else {
            return Err(match self.overall_limit {
                Some(limit) if limit.ends_at == deadline => Failure::Endless(limit.time),
                Some(_) => Failure::Stalled(self.head.status, self.timeout),
                None => Failure::Unfinished(self.head.status, self.timeout),
            });
        };
        if self.overall_limit.is_some() {
            self.deadline = Instant::now() + self.timeout;
        }
        chunk.map_err(|error| match classify_error(error) {
            Failure::Broken(why) => Failure::BrokenOff(self.head.status, why),
            other => other,
        })
    }

    /// Waits for something in this host, without reading. That time does not count toward the attempt's timeout.
    pub async fn wait_for_host(&mut self, wait: impl Future<Output = ()>) {
        let started_at = Instant::now();
        wait.await;
        self.deadline += started_at.elapsed();
    }

    /// Reads the body, and decompresses it. Before it reads a large one, it awaits `reserve_memory` with the number of
    /// bytes that it needs.
    pub async fn read_whole<F: Future<Output = ()>>(
        mut self,
        reserve_memory: impl Fn(u64) -> F,
    ) -> Result<Response, Failure> {
        if !self.wants_content {
            let mut skipped_bytes = 0;
            while skipped_bytes < SKIPPED_BYTES_MAX
                && let Ok(Some(chunk)) = self.next_chunk().await
            {
                skipped_bytes += chunk.len();
            }
            return Ok(self.head);
        }
        let (body, has_reserved) = self.read_body(&reserve_memory).await?;
        let response = Response { body, ..self.head };
        if !response.is_compressed() {
            return Ok(response);
        }
        // A small compressed body needed no reservation so far, but may expand to a large one.
        if !has_reserved
            && codings::decompress(&response.body, &response.codings(), SMALL_BODY_BYTES as usize)
                == Err(DecompressError::TooLarge)
        {
            reserve_memory(BODY_BYTES_MAX as u64).await;
        }
        spawn_blocking(move || response.decompressed()).await.map_err(|error| Failure::Broken(error.to_string()))?
    }

    /// Reads the body as it is. Also returns whether it has called `reserve_memory`, which it does once if the body is
    /// large.
    async fn read_body<F: Future<Output = ()>>(
        &mut self,
        reserve_memory: impl Fn(u64) -> F,
    ) -> Result<(Bytes, bool), Failure> {
        let too_large = Failure::TooLarge(Some(self.head.status));
        let content_length = self.reply.content_length();
        if content_length > Some(BODY_BYTES_MAX as u64) {
            return Err(too_large);
        }
        let mut body = Vec::new();
        let mut has_reserved = false;
        loop {
            if !has_reserved && content_length.unwrap_or(body.len() as u64) > SMALL_BODY_BYTES {
                // The final size is known only for an uncompressed body with a `Content-Length`.
                let needed_bytes = match content_length {
                    Some(length) if !self.is_compressed() => length,
                    _ => BODY_BYTES_MAX as u64,
                };
                self.wait_for_host(reserve_memory(needed_bytes)).await;
                has_reserved = true;
            }
            let Some(chunk) = self.next_chunk().await? else { return Ok((body.into(), has_reserved)) };
            if body.len() + chunk.len() > BODY_BYTES_MAX {
                return Err(too_large);
            }
            body.extend_from_slice(&chunk);
        }
    }
}

/// Creates a pool. With TLS, this reads the system's CAs from their files.
fn new_pool(
    PoolKey { reach, has_tls, keeps_idle_connections: is_kept }: PoolKey,
    lookups: Arc<Lookups>,
) -> Result<reqwest::Client, String> {
    // Fails only if there is a provider already.
    #[expect(deprecated, reason = "it lacks post-quantum algorithms, but the other provider takes minutes to compile")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = reqwest::Client::builder()
        .user_agent(concat!("telegraft/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .pool_max_idle_per_host(if is_kept { IDLE_CONNECTIONS_MAX } else { 0 })
        .pool_idle_timeout(IDLE_TIMEOUT)
        .http1_max_headers(HEADERS_MAX)
        .http1_allow_obsolete_multiline_headers_in_responses(true)
        .http1_allow_spaces_after_header_name_in_responses(true)
        .http1_ignore_invalid_headers_in_responses(true)
        // HTTP/2 counts 32 bytes more for each header. Far beyond the bound, the response looks like a broken stream.
        .http2_max_header_list_size(4 * HEADERS_BYTES_MAX as u32)
        .http2_initial_stream_window_size(WINDOW_BYTES)
        .http2_initial_connection_window_size(256 * WINDOW_BYTES)
        .http2_keep_alive_interval(PING_INTERVAL)
        .http2_keep_alive_timeout(PING_INTERVAL)
        .http2_keep_alive_while_idle(true)
        .redirect(Policy::none())
        .no_proxy();
    // An operator's URL needs no check, so it uses the system's resolver, and does not queue behind modules' lookups.
    let builder =
        if reach == Reach::Everything { builder } else { builder.dns_resolver(GuardedResolver(reach, lookups)) };
    let builder = if has_tls { builder } else { builder.tls_certs_only([]) };
    builder.build().map_err(|error| root_cause(&error))
}

/// Resolves names to those of their addresses that are within reach.
struct GuardedResolver(Reach, Arc<Lookups>);

impl Resolve for GuardedResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let reach = self.0.clone();
        let lookups = self.1.clone();
        Box::pin(async move {
            let addresses: Vec<IpAddr> = if is_localhost(name.as_str()) {
                vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]
            } else {
                lookups.resolve(name.as_str(), lookups::system_lookup).await?
            };
            Ok(Box::new(reach.reachable_among(&addresses)?.into_iter().map(|address| SocketAddr::new(address, 0)))
                as Addrs)
        })
    }
}

/// Turns an error of the HTTP library into a [`Failure`], which says whether the request may have arrived.
fn classify_error(error: reqwest::Error) -> Failure {
    let error = error.without_url();
    if let Some(refused) = causes(&error).find_map(|cause| cause.downcast_ref::<OutOfReach>()) {
        out_of_reach(*refused)
    } else if error.is_builder() {
        Failure::Refused(format!("the request is not valid: {}", root_cause(&error)))
    } else if error.is_connect() {
        Failure::NotConnected(root_cause(&error))
    } else if causes(&error).filter_map(|cause| cause.downcast_ref()).any(hyper::Error::is_parse_too_large) {
        Failure::TooLarge(None)
    } else {
        Failure::Broken(root_cause(&error))
    }
}

fn out_of_reach(address: OutOfReach) -> Failure {
    Failure::Refused(format!(
        "the server has {address}, which its destination does not allow: if that is intended, an operator adds \
         `--network ADDRESS/BITS` to `telegraft destination allow`"
    ))
}

fn causes<'e>(error: &'e (dyn Error + 'static)) -> impl Iterator<Item = &'e (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

fn root_cause(error: &(dyn Error + 'static)) -> String {
    causes(error).last().map(ToString::to_string).unwrap_or_default()
}

/// The pause of a valid `Retry-After` (RFC 9110, 10.2.3), in whole seconds and within the bound. A date counts from the
/// response's own `Date`, because the server's clock may differ from this host's.
fn parse_retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let date = |name| httpdate::parse_http_date(headers.get(name)?.to_str().ok()?).ok();
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    let seconds = if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        text.parse().unwrap_or(u64::MAX)
    } else {
        let pause = date(RETRY_AFTER)?.duration_since(date(DATE).unwrap_or(now)).ok()?;
        pause.as_secs() + u64::from(pause.subsec_nanos() > 0)
    };
    Some(Duration::from_secs(seconds).min(RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_read_as_seconds_or_as_a_date_and_is_bounded() {
        let now = httpdate::parse_http_date("Sat, 31 Jan 2026 14:05:00 GMT").unwrap() + Duration::from_millis(300);
        for (retry_after, date, seconds) in [
            ("60", None, Some(60)),
            ("100000", None, Some(86_400)),
            ("99999999999999999999999", None, Some(86_400)),
            ("Sat, 31 Jan 2026 14:07:00 GMT", None, Some(120)),
            ("Saturday, 31-Jan-26 14:07:00 GMT", None, Some(120)),
            ("Sat Jan 31 14:07:00 2026", Some("soon"), Some(120)),
            ("Sat, 31 Jan 2026 13:00:30 GMT", Some("Sat, 31 Jan 2026 13:00:00 GMT"), Some(30)),
            ("Sat, 31 Jan 2026 13:00:30 GMT", None, None),
            ("-5", None, None),
            ("", None, None),
        ] {
            let headers = [(RETRY_AFTER, retry_after)].into_iter().chain(date.map(|date| (DATE, date)));
            let headers = headers.map(|(name, value)| (name, value.parse().unwrap())).collect();
            assert_eq!(parse_retry_after(&headers, now), seconds.map(Duration::from_secs), "{retry_after}");
        }
    }
}
