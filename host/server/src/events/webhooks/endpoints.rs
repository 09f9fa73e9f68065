//! Requests to the endpoints of webhooks. An endpoint is not trusted: its time and its reply are limited, it cannot redirect,
//! and no text of its reply is shown.

use std::{
    error::Error,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use http::{
    HeaderMap, StatusCode,
    header::{CONTENT_TYPE, DATE, RETRY_AFTER},
};
use reqwest::{Client, redirect::Policy};
use tokio::{sync::OnceCell, task::spawn_blocking};

/// Time limit of one attempt, from connecting to the end of the reply.
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(15);
/// Bytes of a reply that are read, only so that its connection can be used again.
const REPLY_BYTES_MAX: usize = 64 << 10;
/// Number of attempts with one request after which its size is suspected, although the status does not point to it.
const ATTEMPTS_BEFORE_SMALLER: u32 = 3;
/// The longest pause that an endpoint can ask for. Events leave the window meanwhile, so a wrong value must not cost them.
const ASKED_PAUSE_MAX: Duration = Duration::from_mins(15);

/// Why an endpoint has not accepted a request.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// Nothing was sent. The text lacks the URL, which may have secrets.
    #[error("{0}")]
    NotSent(String),
    /// The connection broke. Some servers close it when a body exceeds their limit.
    #[error("the endpoint has not answered: {0}")]
    Broken(String),
    /// The time of the attempt has passed.
    #[error("the endpoint has not answered within {} s", ATTEMPT_TIME_MAX.as_secs())]
    TimedOut,
    /// It has answered with another status than 2xx.
    #[error("the endpoint answers {status}{}", remark(*.status, *.pause))]
    Refused {
        /// The reply's status.
        status: StatusCode,
        /// The pause that it asks for, within the bound; zero if it does not.
        pause: Duration,
    },
}

impl Failure {
    /// The status, if the endpoint has answered.
    pub fn status(&self) -> Option<StatusCode> {
        if let Self::Refused { status, .. } = self { Some(*status) } else { None }
    }

    /// The pause that the endpoint asks for; zero if it does not.
    pub fn pause(&self) -> Duration {
        if let Self::Refused { pause, .. } = self { *pause } else { Duration::ZERO }
    }

    /// Whether a smaller request should follow, after so many attempts with this one.
    pub fn suggests_smaller(&self, attempts: u32) -> bool {
        match self {
            Self::NotSent(_) => false,
            Self::Broken(_) | Self::TimedOut => true,
            Self::Refused { status, .. } => match *status {
                StatusCode::PAYLOAD_TOO_LARGE | StatusCode::REQUEST_TIMEOUT | StatusCode::GATEWAY_TIMEOUT => true,
                StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => false,
                // Frameworks and firewalls also refuse a large body with 400, 403 or 500.
                _ => attempts >= ATTEMPTS_BEFORE_SMALLER,
            },
        }
    }
}

fn remark(status: StatusCode, pause: Duration) -> String {
    match pause {
        _ if status.is_redirection() => "; redirects are not followed".to_owned(),
        Duration::ZERO => String::new(),
        _ => format!(", and gets a pause of {} for its Retry-After", humantime::format_duration(pause)),
    }
}

/// The HTTP clients, which are created when they are first needed. Plain HTTP also works on a system without CAs.
#[derive(Default)]
pub struct Endpoints {
    plain: OnceCell<Client>,
    with_tls: OnceCell<Client>,
}

impl Endpoints {
    /// Sends a request once.
    ///
    /// # Errors
    ///
    /// If the endpoint has not accepted it.
    pub async fn post(&self, url: &str, headers: Vec<(&'static str, String)>, body: Bytes) -> Result<(), Failure> {
        let has_tls = url.starts_with("https:");
        let create = async || spawn_blocking(move || client(has_tls)).await.map_err(|error| error.to_string())?;
        let client = if has_tls { &self.with_tls } else { &self.plain };
        let client = client.get_or_try_init(create).await.map_err(Failure::NotSent)?;
        let post = client.post(url).header(CONTENT_TYPE, "application/json").body(body);
        let post = headers.into_iter().fold(post, |post, (name, value)| post.header(name, value));
        let mut reply = post.send().await.map_err(|error| match error.without_url() {
            error if error.is_timeout() => Failure::TimedOut,
            error if error.is_connect() => {
                Failure::NotSent(format!("the endpoint cannot be reached: {}", root_cause(&error)))
            }
            error => Failure::Broken(root_cause(&error)),
        })?;
        let (status, pause, mut bytes) = (reply.status(), asked_pause(reply.headers(), SystemTime::now()), 0);
        while bytes < REPLY_BYTES_MAX
            && let Ok(Some(chunk)) = reply.chunk().await
        {
            bytes += chunk.len();
        }
        if status.is_success() { Ok(()) } else { Err(Failure::Refused { status, pause: pause.unwrap_or_default() }) }
    }
}

/// The pause of a valid `Retry-After` (RFC 9110, 10.2.3), in whole seconds and within the bound. A date counts from the reply's
/// own `Date`, because the endpoint's clock may differ from this host's.
fn asked_pause(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let date = |name| httpdate::parse_http_date(headers.get(name)?.to_str().ok()?).ok();
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    let seconds = if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        text.parse().unwrap_or(u64::MAX)
    } else {
        let pause = date(RETRY_AFTER)?.duration_since(date(DATE).unwrap_or(now)).ok()?;
        pause.as_secs() + u64::from(pause.subsec_nanos() > 0)
    };
    Some(Duration::from_secs(seconds).min(ASKED_PAUSE_MAX))
}

/// Creates a client. With TLS, this reads the system's CAs from their files.
fn client(has_tls: bool) -> Result<Client, String> {
    // Fails only if there is a provider already.
    #[expect(deprecated, reason = "it lacks post-quantum algorithms, but the other provider takes minutes to compile")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = Client::builder()
        .user_agent(concat!("telegraft/", env!("CARGO_PKG_VERSION")))
        .timeout(ATTEMPT_TIME_MAX)
        .redirect(Policy::none())
        .no_proxy();
    let builder = if has_tls { builder } else { builder.tls_certs_only([]) };
    builder.build().map_err(|error| format!("this host cannot send requests: {}", root_cause(&error)))
}

fn root_cause(error: &(dyn Error + 'static)) -> String {
    std::iter::successors(Some(error), |&error| error.source()).last().map(ToString::to_string).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_read_as_seconds_or_as_a_date_and_is_bounded() {
        let now = httpdate::parse_http_date("Sat, 31 Jan 2026 14:05:00 GMT").unwrap() + Duration::from_millis(300);
        for (retry_after, date, seconds) in [
            ("60", None, Some(60)),
            ("86400", None, Some(900)),
            ("99999999999999999999999", None, Some(900)),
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
            assert_eq!(asked_pause(&headers, now), seconds.map(Duration::from_secs), "{retry_after}");
        }
    }
}
