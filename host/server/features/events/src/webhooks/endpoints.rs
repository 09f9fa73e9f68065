//! Requests to the endpoints of webhooks, by the host's [`Sender`]. Also decides what their failures mean for the size
//! of requests, and how they are described. No text of a reply is shown.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use telegraft_machine::Attempt;
use telegraft_proto::internal::WebhookRecord;
use telegraft_server_outside::{addresses::Reach, client, guarded::AllowedRequest, sender::Sender};

use super::signatures;

/// Time limit of one attempt, from connecting to the end of the reply.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of attempts with one request after which its size is suspected, although the status does not point to it.
const ATTEMPTS_BEFORE_SMALLER: u32 = 3;
/// The longest pause that an endpoint can ask for, in microseconds. Events leave the window meanwhile, so a wrong value
/// must not cost them.
const RETRY_AFTER_US_MAX: u64 = 15 * 60_000_000;

/// An attempt that the endpoint has not accepted.
pub struct Failure(pub Attempt);

impl Failure {
    /// The status, if the endpoint has answered.
    pub fn status(&self) -> Option<StatusCode> {
        let Attempt::Responded(response, _) = &self.0 else { return None };
        StatusCode::from_u16(response.status.try_into().ok()?).ok()
    }

    /// The pause that the endpoint asks for; zero if it does not.
    pub fn retry_after(&self) -> Duration {
        Duration::from_micros(if let Attempt::Responded(_, asked_us) = self.0 { asked_us } else { 0 })
    }

    /// Whether a smaller request should follow, after so many attempts with this one.
    pub fn suggests_smaller(&self, attempts: u32) -> bool {
        match self.status() {
            // Some servers close the connection when a body exceeds their limit.
            None => matches!(self.0, Attempt::Broken(_) | Attempt::TimedOut(_)),
            Some(StatusCode::PAYLOAD_TOO_LARGE | StatusCode::REQUEST_TIMEOUT | StatusCode::GATEWAY_TIMEOUT) => true,
            Some(StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) => false,
            // Frameworks and firewalls also refuse a large body with 400, 403 or 500.
            Some(_) => attempts >= ATTEMPTS_BEFORE_SMALLER,
        }
    }

    /// What has happened, for operators. It lacks the URL, which may have secrets.
    pub fn describe(&self) -> String {
        match &self.0 {
            Attempt::Responded(..) => {
                let status = self.status().unwrap_or_default();
                format!("the endpoint answers {status}{}", remark(status, self.retry_after()))
            }
            Attempt::Refused(why)
            | Attempt::Postponed(why)
            | Attempt::NotConnected(why)
            | Attempt::Broken(why)
            | Attempt::TimedOut(why)
            | Attempt::TooLarge(why) => why.replacen("the server", "the endpoint", 1),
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

/// Sends a body of a machine's webhook once. It is signed when its turn has come, at the time that `now_us` gives.
///
/// # Errors
///
/// If the endpoint has not accepted it.
pub async fn post(
    sender: &Sender,
    machine: &str,
    webhook: &WebhookRecord,
    body: Bytes,
    now_us: impl FnOnce() -> u64,
) -> Result<(), Failure> {
    let invalid = || Failure(Attempt::Refused("the webhook's URL or name is not valid".to_owned()));
    let url: client::Url = webhook.url.parse().map_err(|_| invalid())?;
    // The webhook counts as a holder of its own in the sender's limits, so the machine's calls cannot use up its share.
    let holder = format!("{machine} {}", webhook.name).into();
    let permit = sender.acquire_permit(holder, &url.origin().ascii_serialization(), body.len() as u64).await;
    let headers = signatures::headers(webhook, &body, now_us());
    let headers = headers.into_iter().chain([("content-type", "application/json".to_owned())]);
    let headers = headers.map(|(name, value)| name.parse::<HeaderName>().ok().zip(value.parse::<HeaderValue>().ok()));
    let headers = headers.collect::<Option<HeaderMap>>().ok_or_else(invalid)?;
    let method = Method::POST;
    let timeout = ATTEMPT_TIMEOUT;
    let reach = Reach::Everything;
    let request = client::Attempt { method, url, headers, body, timeout, reach, wants_content: false };
    match sender.send(permit, Ok(AllowedRequest::unguarded(request))).await.0 {
        Attempt::Responded(response, _) if (200..300).contains(&response.status) => Ok(()),
        Attempt::Responded(response, retry_after_us) => {
            Err(Failure(Attempt::Responded(response, retry_after_us.min(RETRY_AFTER_US_MAX))))
        }
        other => Err(Failure(other)),
    }
}
