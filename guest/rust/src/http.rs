//! The request and the response of an HTTP call.

use std::{fmt::Display, time::Duration};

use crate::Failure;

/// A request for [`Command::http`](crate::Command::http).
///
/// ```
/// use telegraft_guest::HttpRequest;
///
/// let request = HttpRequest::post("https://pay.example/charges")
///     .with_secret_header("authorization", "Bearer ", "payments")
///     .with_json(r#"{"cents": 1200}"#);
/// assert_eq!(request.header("Content-Type"), Some("application/json"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct HttpRequest {
    /// The method, such as `POST`.
    pub method: String,
    /// Begins with `http://` or `https://`, and has no user or password.
    pub url: String,
    /// The headers, to which the host adds `Idempotency-Key` unless it is among them.
    pub headers: Vec<Header>,
    /// At most 1 MiB.
    pub body: Vec<u8>,
    /// How long the server may be silent; at most 5 minutes, and zero for 30 seconds.
    pub timeout: Duration,
    /// When the request is sent again.
    pub retry: Retry,
}

/// A header of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// The name.
    pub name: String,
    /// The value, or what comes before the secret.
    pub value: String,
    /// The name of a secret, which the sending host appends to the value.
    pub secret: Option<String>,
}

/// When a request is sent again: after a failed connection, a timeout, or the status 408, 429, 500, 502, 503 or 504. A
/// field that is zero has its default: `Retry { attempts: 3, ..Retry::default() }`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retry {
    /// Maximum number of attempts; by default there is none.
    pub attempts: u32,
    /// The pause after the first attempt (1 second). It doubles with each further one.
    pub first_pause: Duration,
    /// The longest pause (5 minutes).
    pub pause_max: Duration,
    /// The time after the write from which no attempt begins (24 hours).
    pub give_up_after: Duration,
    /// Further statuses that are retried.
    pub statuses: Vec<u16>,
}

impl HttpRequest {
    /// A request without headers and without a body.
    pub fn new(method: impl Into<String>, url: impl Into<String>) -> Self {
        let method = method.into();
        let url = url.into();
        Self { method, url, headers: Vec::new(), body: Vec::new(), timeout: Duration::ZERO, retry: Retry::default() }
    }

    /// A request with the method `GET`.
    pub fn get(url: impl Into<String>) -> Self {
        Self::new("GET", url)
    }

    /// A request with the method `POST`.
    pub fn post(url: impl Into<String>) -> Self {
        Self::new("POST", url)
    }

    /// Adds a header.
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push(Header { name: name.into(), value: value.into(), secret: None });
        self
    }

    /// Adds a header whose value is `prefix` and the secret with this name. The module never sees the secret.
    pub fn with_secret_header(
        mut self,
        name: impl Into<String>,
        prefix: impl Into<String>,
        secret: impl Into<String>,
    ) -> Self {
        self.headers.push(Header { name: name.into(), value: prefix.into(), secret: Some(secret.into()) });
        self
    }

    /// Sets the body.
    pub fn with_body(self, body: impl Into<Vec<u8>>) -> Self {
        Self { body: body.into(), ..self }
    }

    /// Sets the body to a text in JSON, or to a `serde_json::Value`. Adds `Content-Type` unless the request has one.
    pub fn with_json(self, json: impl Display) -> Self {
        let request = self.with_body(json.to_string());
        if request.header("content-type").is_some() {
            request
        } else {
            request.with_header("content-type", "application/json")
        }
    }

    /// Sets how long the server may be silent, before its response and within it.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets when the request is sent again.
    pub fn with_retry(self, retry: Retry) -> Self {
        Self { retry, ..self }
    }

    /// The value of the first header with this name, in any case, without its secret.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name)).map(|header| header.value.as_str())
    }
}

/// The header that the host adds to the response of a repeated request.
pub(crate) const REPEATED: &str = "telegraft-repeated";

/// A server's response, with any status. Redirects are not followed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct HttpResponse {
    /// The status, such as 200.
    pub status: u16,
    /// The names of the headers, in lowercase, and their values.
    pub headers: Vec<(String, String)>,
    /// The body. For JSON: `serde_json::from_slice(&response.body)`.
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// Whether the status is from 200 to 299.
    #[must_use]
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Whether an earlier attempt of the request may have arrived. Then a failure here does not mean that it has had no
    /// effect.
    #[must_use]
    pub fn is_repeated(&self) -> bool {
        self.header(REPEATED).is_some()
    }

    /// The value of the first header with this name, in any case.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(own, _)| own.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// The body as a text.
    ///
    /// # Errors
    ///
    /// INTERNAL if it is not UTF-8.
    pub fn text(&self) -> Result<&str, Failure> {
        str::from_utf8(&self.body).map_err(|_| Failure::internal("the body of the response is not UTF-8"))
    }
}

/// Responses for tests.
impl HttpResponse {
    /// A response without headers and without a body.
    pub fn new(status: u16) -> Self {
        Self { status, headers: Vec::new(), body: Vec::new() }
    }

    /// Adds a header.
    pub fn with_header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.push((name.to_ascii_lowercase(), value.into()));
        self
    }

    /// Sets the body.
    pub fn with_body(self, body: impl Into<Vec<u8>>) -> Self {
        Self { body: body.into(), ..self }
    }
}
