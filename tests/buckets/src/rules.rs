//! The refusals of real services that `s3s` does not have: throttling, Object Lock's demand for checksums, a limit of
//! one write a second to a key, retention periods, cold storage classes, and outages.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use hyper::{Method, Request, StatusCode};

/// The status of a refusal, and its code.
type Refusal = (StatusCode, &'static str);

/// How a server fails for all requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// It closes each connection.
    Down,
    /// Requests wait until the outage ends, and take effect then.
    Frozen,
    /// It asks each client to try again later.
    Throttling,
    /// It refuses the credentials.
    Denying,
    /// Writes and removals take effect, but it closes their connections instead of answering.
    LosingAnswers,
}

/// What a server refuses. By default nothing.
#[derive(Debug, Default)]
pub struct Rules {
    /// Objects and their parts need a checksum, as in a bucket whose Object Lock has a default retention.
    pub demands_checksums: bool,
    /// An object is written at most once a second, as in Cloudflare R2.
    pub limits_writes: bool,
    /// No object can be removed or overwritten, as during the retention period of a bucket in Cloudflare R2 or Google
    /// Cloud Storage.
    pub locks_objects: bool,
    /// The objects with these file names cannot be read until they are written again, as in S3 Glacier.
    pub cold_names: BTreeSet<String>,
    /// Requests whose lines have this text get no answer.
    pub ignored: Option<String>,
    /// The next POST whose line has this text takes effect, but its connection is closed instead of an answer.
    pub lost_post: Option<&'static str>,
    /// How the server fails now.
    pub outage: Option<Outage>,
    /// The time that each request waits before the server looks at it.
    pub delay: Duration,
    /// All requests so far.
    pub seen: Vec<Seen>,
    /// Refusals of the next requests whose lines have a text.
    next: Vec<(&'static str, Refusal)>,
    /// When each object was last written.
    written: BTreeMap<String, Instant>,
}

/// A request that a server has got.
#[derive(Clone, Debug)]
pub struct Seen {
    /// Its method, path and query: `PUT /backups/main.tar`.
    pub line: String,
    /// The code with which a rule has refused it.
    pub refused: Option<&'static str>,
}

impl Rules {
    /// Refuses the next `times` requests whose [lines](Seen::line) have this text, with a status and a code.
    pub fn refuse(&mut self, text: &'static str, times: usize, status: StatusCode, code: &'static str) {
        self.next.extend(std::iter::repeat_n((text, (status, code)), times));
    }

    /// The number of requests that were refused with this code.
    pub fn refused(&self, code: &str) -> usize {
        self.seen.iter().filter(|seen| seen.refused == Some(code)).count()
    }

    pub(crate) fn ignores<B>(&self, request: &Request<B>) -> bool {
        self.ignored.as_deref().is_some_and(|text| format!("{} {}", request.method(), request.uri()).contains(text))
    }

    pub(crate) fn loses_answer<B>(&mut self, request: &Request<B>) -> bool {
        let is_post = request.method() == Method::POST;
        self.lost_post.take_if(|text| is_post && request.uri().to_string().contains(*text)).is_some()
    }

    pub(crate) fn judge<B>(&mut self, request: &Request<B>) -> Option<Refusal> {
        let line = format!("{} {}", request.method(), request.uri());
        let ordered = self.next.iter().position(|(text, _)| line.contains(text)).map(|at| self.next.remove(at).1);
        let refusal = ordered.or_else(|| self.judge_by_rules(request));
        self.seen.push(Seen { line, refused: refusal.map(|(_, code)| code) });
        refusal
    }

    fn judge_by_rules<B>(&mut self, request: &Request<B>) -> Option<Refusal> {
        match self.outage {
            Some(Outage::Throttling) => return Some((StatusCode::SERVICE_UNAVAILABLE, "SlowDown")),
            Some(Outage::Denying) => return Some((StatusCode::FORBIDDEN, "AccessDenied")),
            _ => {}
        }
        let key = request.uri().to_string();
        let name = request.uri().path().rsplit('/').next().unwrap_or_default();
        let changes_object = [Method::PUT, Method::DELETE].contains(request.method());
        if changes_object && self.locks_objects && self.written.contains_key(&key) {
            return Some((StatusCode::FORBIDDEN, "ObjectLockedByBucketPolicy"));
        }
        if request.method() == Method::GET && self.cold_names.contains(name) {
            return Some((StatusCode::FORBIDDEN, "InvalidObjectState"));
        }
        if request.method() == Method::DELETE {
            self.written.remove(&key);
        }
        if request.method() != Method::PUT {
            return None;
        }
        self.cold_names.remove(name);
        self.judge_write(request)
    }

    fn judge_write<B>(&mut self, request: &Request<B>) -> Option<Refusal> {
        let is_checksum = |name: &str| name == "content-md5" || name.starts_with("x-amz-checksum-");
        if self.demands_checksums && !request.headers().keys().any(|name| is_checksum(name.as_str())) {
            return Some((StatusCode::BAD_REQUEST, "InvalidRequest"));
        }
        // The query tells the parts of an upload apart.
        let key = request.uri().to_string();
        if self.limits_writes && self.written.get(&key).is_some_and(|at| at.elapsed() < Duration::from_secs(1)) {
            return Some((StatusCode::TOO_MANY_REQUESTS, "TooManyRequests"));
        }
        self.written.insert(key, Instant::now());
        None
    }
}
