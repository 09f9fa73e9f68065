//! Turns the error responses of a bucket into errors that have only the code and the message. The errors of the crate
//! `object_store` would contain the whole response, which may repeat parts of the request, such as a session token.

use std::error::Error;

use http::StatusCode;
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
    },
};

/// Codes of errors that are transient, although their HTTP status does not say so: S3 gives up a slow request with 400
/// and a conflicting one with 409, and the service for credentials throttles with 400.
const TRANSIENT_CODES: [&str; 5] =
    ["RequestTimeout", "OperationAborted", "SlowDown", "Throttling", "ThrottlingException"];

/// An answer of the store, or of the service that gives credentials, that refuses a request.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct ErrorResponse {
    /// Its HTTP status.
    pub status: StatusCode,
    /// Whether the same request may succeed later.
    pub is_transient: bool,
    reason: String,
}

impl ErrorResponse {
    /// Takes the code and the message from the XML `body` of an error response, and decides whether the error is
    /// transient.
    fn new(status: StatusCode, body: &str) -> Self {
        let element = |name: &str| {
            let (_, rest) = body.split_once(&format!("<{name}>"))?;
            Some(rest.split_once("</")?.0)
        };
        let reason = match (element("Code"), element("Message")) {
            (Some(code), Some(message)) => format!("{code}: {message}"),
            (Some(code), None) => code.to_owned(),
            _ => format!("HTTP status {status}"),
        };
        let is_transient = match status {
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => true,
            StatusCode::NOT_IMPLEMENTED | StatusCode::INSUFFICIENT_STORAGE => false,
            _ => status.is_server_error() || element("Code").is_some_and(|code| TRANSIENT_CODES.contains(&code)),
        };
        Self { status, is_transient, reason }
    }
}

/// Makes HTTP clients that fail with [`ErrorResponse`] errors. They wrap the given client, or else a new one.
#[derive(Debug)]
pub struct Connector(pub Option<reqwest::Client>);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Client(match &self.0 {
            Some(given) => HttpClient::new(given.clone()),
            None => ReqwestConnector::default().connect(options)?,
        })))
    }
}

#[derive(Debug)]
struct Client(HttpClient);

#[tonic::async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.0.execute(request).await?;
        let status = response.status();
        if !status.is_client_error() && !status.is_server_error() {
            return Ok(response);
        }
        let answer = response.into_body().bytes().await.unwrap_or_default();
        // `object_store` does not retry a request after an error of this kind: `retry.rs` decides that.
        Err(HttpError::new(HttpErrorKind::Unknown, ErrorResponse::new(status, &String::from_utf8_lossy(&answer))))
    }
}

/// The error response with which the store answered a request. `None` if the request failed without one.
pub fn error_response(error: &object_store::Error) -> Option<&ErrorResponse> {
    root_cause(error).downcast_ref()
}

/// Why a request failed. The errors around this one repeat it, with details that differ at each attempt.
pub fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    std::iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_has_only_the_reason_of_the_answer() {
        let answer = "<Error><Code>SignatureDoesNotMatch</Code><Message>Check your key.</Message>\
                      <CanonicalRequest>x-amz-security-token:secret</CanonicalRequest></Error>";
        let refused = |answer| ErrorResponse::new(StatusCode::FORBIDDEN, answer).to_string();
        assert_eq!(refused(answer), "SignatureDoesNotMatch: Check your key.");
        assert_eq!(refused("secret"), "HTTP status 403 Forbidden");
    }

    #[test]
    fn status_and_code_tell_whether_a_refusal_may_pass() {
        let may_pass = |(status, code)| {
            ErrorResponse::new(StatusCode::from_u16(status).unwrap(), &format!("<Error><Code>{code}</Code></Error>"))
                .is_transient
        };
        assert_eq!([(400, "RequestTimeout"), (503, "SlowDown"), (429, ""), (502, "")].map(may_pass), [true; 4]);
        assert_eq!([(400, "InvalidRequest"), (403, "AccessDenied"), (501, ""), (507, "")].map(may_pass), [false; 4]);
    }
}
