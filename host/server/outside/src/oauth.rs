//! The access tokens of secrets that are OAuth clients (RFC 6749, 4.4). A host fetches them when it needs them, and has them only in
//! its memory.

use std::{
    collections::HashMap,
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
    redaction::MARK,
};

/// Time limit of a request for a token.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long a token is used if its server does not say, and at most.
const LIFE: (Duration, Duration) = (Duration::from_mins(5), Duration::from_hours(24));
/// How long a failure answers all calls that need the token.
const FAILURE_LIFE: Duration = Duration::from_secs(1);
/// Maximum length of a token, in bytes.
const TOKEN_BYTES_MAX: usize = 16 << 10;
/// The errors of RFC 6749, 5.2. No other text of a token server is shown.
const ERRORS: [&str; 6] = [
    "invalid_request",
    "invalid_client",
    "invalid_grant",
    "unauthorized_client",
    "unsupported_grant_type",
    "invalid_scope",
];

/// How the token of one secret is fetched.
pub struct Login {
    /// The secret's name.
    name: String,
    /// Tells it from other secrets, and from its own earlier values.
    id: Bytes,
    request: Attempt,
}

impl Login {
    /// The login of the secret `name`, whose encrypted form is `id`.
    pub(crate) fn new(
        (name, id): (&str, Bytes),
        scheme: &SecretScheme,
        secret: &str,
        (url, reach): (Url, Reach),
    ) -> Self {
        let encoded = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
        let basic = STANDARD.encode(format!("{}:{}", encoded(&scheme.client_id), encoded(secret)));
        let mut headers = HeaderMap::from_iter([
            (CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded")),
            (ACCEPT, HeaderValue::from_static("application/json")),
        ]);
        if let Ok(mut value) = HeaderValue::try_from(format!("Basic {basic}")) {
            value.set_sensitive(true);
            headers.insert(AUTHORIZATION, value);
        }
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("grant_type", "client_credentials");
        let body = form.extend_pairs(scheme.parameters.iter().filter_map(|pair| pair.split_once('='))).finish().into();
        let request =
            Attempt { method: Method::POST, url, headers, body, timeout: TIMEOUT, reach, wants_content: true };
        Self { name: name.to_owned(), id, request }
    }

    /// Returns a new token, and how long it may be used.
    async fn fetch(&self, client: &Client) -> Result<(String, Duration), Failure> {
        let told = |why: &dyn std::fmt::Display| format!("the secret {} has got no access token: {why}", self.name);
        let response = client.send(self.request.clone()).await.map_err(|failure| match failure {
            Failure::Refused(why) => Failure::Refused(told(&why)),
            Failure::NotNow(why) => Failure::NotNow(told(&why)),
            other => Failure::NotConnected(told(&other)),
        })?;
        let (status, answer) = (response.status, serde_json::from_slice::<Value>(&response.body).unwrap_or_default());
        let is_valid = |token: &&str| {
            (MARK.len()..=TOKEN_BYTES_MAX).contains(&token.len()) && token.bytes().all(|byte| byte.is_ascii_graphic())
        };
        if let Some(token) = answer["access_token"].as_str().filter(is_valid).filter(|_| status.is_success()) {
            let seconds = answer["expires_in"].as_u64().or_else(|| answer["expires_in"].as_str()?.parse().ok());
            return Ok((
                token.to_owned(),
                seconds.map_or(LIFE.0, |seconds| Duration::from_secs(seconds).min(LIFE.1) / 10 * 9),
            ));
        }
        let error = ERRORS.iter().find(|error| answer["error"] == **error).map(|error| format!(" ({error})"));
        let why = told(&format!("its token server answers {status}{}, without one", error.unwrap_or_default()));
        let may_pass =
            status.is_server_error() || matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT);
        Err(if may_pass {
            Failure::NotConnected(why)
        } else {
            Failure::Refused(format!("{why}; see `telegraft secret list`"))
        })
    }
}

/// What a token server has last answered, and until when that is used.
type Answer = tokio::sync::Mutex<Option<(Result<String, Failure>, Instant)>>;

/// The tokens of a host.
#[derive(Default)]
pub struct Tokens(Mutex<HashMap<Bytes, Arc<Answer>>>);

impl Tokens {
    /// A token that is not among the `refused` ones. Calls that need the same token share one request. Also returns whether it
    /// was fetched for this call.
    pub(crate) async fn get(
        &self,
        client: &Client,
        login: &Login,
        refused: &[String],
    ) -> Result<(String, bool), Failure> {
        let answer = {
            let mut all = self.0.lock();
            if all.len() == all.capacity() {
                let has_expired = |answer: &Answer| {
                    answer
                        .try_lock()
                        .is_ok_and(|answer| answer.as_ref().is_none_or(|(_, until)| *until <= Instant::now()))
                };
                all.retain(|_, answer| !has_expired(answer));
            }
            all.entry(login.id.clone()).or_default().clone()
        };
        let mut answer = answer.lock().await;
        if let Some((known, until)) = &*answer
            && Instant::now() < *until
            && !known.as_ref().is_ok_and(|token| refused.contains(token))
        {
            return known.clone().map(|token| (token, false));
        }
        let fetched = login.fetch(client).await;
        let life = fetched.as_ref().map_or(FAILURE_LIFE, |(_, life)| *life);
        let fetched = fetched.map(|(token, _)| token);
        *answer = Some((fetched.clone(), Instant::now() + life));
        fetched.map(|token| (token, true))
    }
}
