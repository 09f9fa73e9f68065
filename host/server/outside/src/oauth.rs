//! The access tokens of secrets that are OAuth clients (RFC 6749, 4.4). A host fetches them when it needs them, and has
//! them only in its memory.
//!
//! Some token servers take a client's credentials only by Basic authentication, some only in the body, and many refuse
//! a request with both (2.3.1). So a host tries one way after the other, and begins with the one that has last worked.

use std::{
    collections::HashMap,
    fmt::{self, Display},
    sync::Arc,
    time::{Duration, Instant},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Method, StatusCode,
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE},
};
use parking_lot::Mutex;
use reqwest::Url;
use serde_json::Value;
use telegraft_proto::internal::SecretScheme;

use crate::{
    addresses::Reach,
    client::{Attempt, Client, Failure},
    redaction::REDACTION_MARK,
};

/// Time limit of each request for a token.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long a token is used if its server does not say.
const TOKEN_LIFETIME_DEFAULT: Duration = Duration::from_mins(5);
/// The longest lifetime that a server can give a token.
const TOKEN_LIFETIME_MAX: Duration = Duration::from_hours(24);
/// How long a failure answers all calls that need the token.
const FAILURE_CACHE_TIME: Duration = Duration::from_secs(1);
/// Maximum length of a token, in bytes.
const TOKEN_BYTES_MAX: usize = 16 << 10;
/// The errors of RFC 6749, 5.2. No other text of a token server is shown.
const OAUTH_ERRORS: [&str; 6] = [
    "invalid_request",
    "invalid_client",
    "invalid_grant",
    "unauthorized_client",
    "unsupported_grant_type",
    "invalid_scope",
];

/// How the token of one secret is fetched.
pub struct OAuthClient {
    /// The secret's name.
    name: String,
    /// The secret's ciphertext. As the key of the cache, it tells the secret from others, and from its own earlier
    /// values.
    id: Bytes,
    /// The request with the credentials in its header, and the one with them in its body.
    basic: Attempt,
    in_body: Attempt,
}

/// A token and how long it may be used, or the final refusal of a token server.
type TokenResponse = Result<(String, Duration), TokenRefusal>;

/// The status of a response without a token, and which of the [`OAUTH_ERRORS`] it has.
struct TokenRefusal(StatusCode, Option<&'static str>);

impl TokenRefusal {
    /// Whether the server may have missed the credentials. Servers say that in many ways, even with the status 200.
    fn may_concern_credentials(&self) -> bool {
        !self.0.is_redirection() && self.0 != StatusCode::NOT_FOUND && self.1 != Some("invalid_scope")
    }
}

impl Display for TokenRefusal {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{}", self.0)?;
        self.1.map_or(Ok(()), |error| write!(to, " ({error})"))
    }
}

impl OAuthClient {
    /// Prepares the token requests of the secret `name`, whose encrypted form is `id` and whose value is `secret`.
    pub(crate) fn new(name: &str, id: Bytes, scheme: &SecretScheme, secret: &str, url: Url, reach: Reach) -> Self {
        let encoded = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
        let credentials = STANDARD.encode(format!("{}:{}", encoded(&scheme.client_id), encoded(secret)));
        let headers = HeaderMap::from_iter([
            (CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded")),
            (ACCEPT, HeaderValue::from_static("application/json")),
        ]);
        let request = |credential_fields: &[(&str, &str)]| {
            let configured = scheme.parameters.iter().filter_map(|pair| pair.split_once('='));
            let mut form = form_urlencoded::Serializer::new(String::new());
            form.append_pair("grant_type", "client_credentials");
            form.extend_pairs(configured.filter(|(name, _)| credential_fields.iter().all(|(other, _)| other != name)));
            let url = url.clone();
            let headers = headers.clone();
            let body = form.extend_pairs(credential_fields).finish().into();
            Attempt {
                method: Method::POST,
                url,
                headers,
                body,
                timeout: TIMEOUT,
                reach: reach.clone(),
                wants_content: true,
            }
        };
        let mut basic = request(&[]);
        let in_body = request(&[("client_id", &scheme.client_id), ("client_secret", secret)]);
        if let Ok(mut value) = HeaderValue::try_from(format!("Basic {credentials}")) {
            value.set_sensitive(true);
            basic.headers.insert(AUTHORIZATION, value);
        }
        Self { name: name.to_owned(), id, basic, in_body }
    }

    fn failure_message(&self, why: &dyn Display) -> String {
        format!("the secret {} has got no access token: {why}", self.name)
    }

    /// Returns a new token, and how long it may be used. `in_body` says whether the credentials are first tried in the
    /// body or in the header. It is flipped if only the other way works.
    async fn fetch(&self, client: &Client, in_body: &mut bool) -> Result<(String, Duration), Failure> {
        let first = match self.request_token(client, *in_body).await? {
            Ok(token) => return Ok(token),
            Err(refusal) => refusal,
        };
        let mut why = format!("its token server answers {first}, without one");
        if first.may_concern_credentials() {
            match self.request_token(client, !*in_body).await? {
                Ok(token) => {
                    *in_body = !*in_body;
                    return Ok(token);
                }
                Err(second) if *in_body => why = format!("{why}, and {second} to Basic authentication"),
                Err(second) => why = format!("{why}, and {second} to credentials in the body"),
            }
        }
        Err(Failure::Refused(format!("{}; see `telegraft secret list`", self.failure_message(&why))))
    }

    /// Sends one request for a token. The outer error is a failure to get an answer, or a temporary one such as a 503.
    /// The inner error is the server's refusal, after which the other way of sending the credentials may work.
    async fn request_token(&self, client: &Client, in_body: bool) -> Result<TokenResponse, Failure> {
        let request = if in_body { &self.in_body } else { &self.basic };
        let response = client.send(request.clone()).await.map_err(|failure| match failure {
            Failure::Refused(why) => Failure::Refused(self.failure_message(&why)),
            Failure::NotNow(why) => Failure::NotNow(self.failure_message(&why)),
            other => Failure::NotConnected(self.failure_message(&other)),
        })?;
        let status = response.status;
        let answer = serde_json::from_slice::<Value>(&response.body).unwrap_or_default();
        let is_valid = |token: &&str| {
            (REDACTION_MARK.len()..=TOKEN_BYTES_MAX).contains(&token.len())
                && token.bytes().all(|byte| byte.is_ascii_graphic())
        };
        if status.is_success()
            && let Some(token) = answer["access_token"].as_str().filter(is_valid)
        {
            let seconds = answer["expires_in"].as_u64().or_else(|| answer["expires_in"].as_str()?.parse().ok());
            let lifetime = match seconds {
                // Nine tenths, so that the token is replaced before it expires.
                Some(seconds) => Duration::from_secs(seconds).min(TOKEN_LIFETIME_MAX) / 10 * 9,
                None => TOKEN_LIFETIME_DEFAULT,
            };
            return Ok(Ok((token.to_owned(), lifetime)));
        }
        let refusal = TokenRefusal(status, OAUTH_ERRORS.into_iter().find(|error| answer["error"] == *error));
        if status.is_server_error() || matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT) {
            return Err(Failure::NotConnected(
                self.failure_message(&format!("its token server answers {refusal}, without one")),
            ));
        }
        Ok(Err(refusal))
    }
}

/// What a host knows of a secret's token server.
#[derive(Default)]
struct TokenCacheEntry {
    /// What it has last answered, and until when that is used.
    last: Option<(Result<String, Failure>, Instant)>,
    /// Whether it has last taken the credentials in the body.
    in_body: bool,
}

type LockedCacheEntry = tokio::sync::Mutex<TokenCacheEntry>;

/// The tokens of a host.
#[derive(Default)]
pub struct TokenCache(Mutex<HashMap<Bytes, Arc<LockedCacheEntry>>>);

impl TokenCache {
    /// A token that is not among the `refused` ones. Calls that need the same token share one request. Also returns
    /// whether it was fetched for this call.
    pub(crate) async fn get(
        &self,
        client: &Client,
        login: &OAuthClient,
        refused: &[String],
    ) -> Result<(String, bool), Failure> {
        let entry = {
            let mut entries = self.0.lock();
            // Expired entries are removed only when the map would otherwise grow.
            if entries.len() == entries.capacity() {
                let has_expired = |entry: &LockedCacheEntry| {
                    entry
                        .try_lock()
                        .is_ok_and(|entry| entry.last.as_ref().is_none_or(|(_, until)| *until <= Instant::now()))
                };
                entries.retain(|_, entry| !has_expired(entry));
            }
            entries.entry(login.id.clone()).or_default().clone()
        };
        // The lock is held during the fetch, so that other calls wait for its result.
        let mut entry = entry.lock().await;
        if let Some((cached, until)) = &entry.last
            && Instant::now() < *until
            && !cached.as_ref().is_ok_and(|token| refused.contains(token))
        {
            return cached.clone().map(|token| (token, false));
        }
        let fetched = login.fetch(client, &mut entry.in_body).await;
        let lifetime = fetched.as_ref().map_or(FAILURE_CACHE_TIME, |(_, lifetime)| *lifetime);
        let fetched = fetched.map(|(token, _)| token);
        entry.last = Some((fetched.clone(), Instant::now() + lifetime));
        fetched.map(|token| (token, true))
    }
}
