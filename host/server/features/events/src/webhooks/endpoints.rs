//! Requests to the endpoints of webhooks, by the host's HTTP client. Owns what their failures mean. No text of a reply is shown.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use telegraft_server_outside::{
    addresses::Reach,
    client::{self, Attempt, Client, Response},
};

/// Time limit of one attempt, from connecting to the end of the reply.
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(15);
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

/// Sends a request once. An operator has given the URL, so it needs no destination.
///
/// # Errors
///
/// If the endpoint has not accepted it.
pub async fn post(
    client: &Client,
    url: &str,
    headers: Vec<(&'static str, String)>,
    body: Bytes,
) -> Result<(), Failure> {
    let invalid = || Failure::NotSent("the webhook's URL or name is not valid".to_owned());
    let headers = headers.into_iter().chain([("content-type", "application/json".to_owned())]);
    let headers = headers.map(|(name, value)| name.parse::<HeaderName>().ok().zip(value.parse::<HeaderValue>().ok()));
    let (url, headers) = url.parse().ok().zip(headers.collect::<Option<HeaderMap>>()).ok_or_else(invalid)?;
    let (method, timeout, reach) = (Method::POST, ATTEMPT_TIME_MAX, Reach::Everything);
    match client.send(Attempt { method, url, headers, body, timeout, reach, wants_content: false }).await {
        Ok(response) if response.status.is_success() => Ok(()),
        Ok(Response { status, retry_after, .. }) => {
            Err(Failure::Refused { status, pause: retry_after.unwrap_or_default().min(ASKED_PAUSE_MAX) })
        }
        Err(client::Failure::Refused(why) | client::Failure::NotNow(why)) => Err(Failure::NotSent(why)),
        Err(client::Failure::NotConnected(why)) => {
            Err(Failure::NotSent(format!("the endpoint cannot be reached: {why}")))
        }
        Err(client::Failure::Broken(why)) => Err(Failure::Broken(why)),
        Err(client::Failure::TimedOut(_)) => Err(Failure::TimedOut),
        Err(other @ client::Failure::TooLarge(_)) => Err(Failure::Broken(other.to_string())),
    }
}
