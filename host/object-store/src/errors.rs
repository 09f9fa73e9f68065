//! Turns the error responses of a bucket into errors that have only the code and the message. The errors of the crate
//! `object_store` would contain the whole response, which may repeat parts of the request, such as a session token.

use std::{error::Error, io};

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

/// The code with which S3 refuses to read an object that must first be restored from a cold storage class.
const COLD_CODE: &str = "InvalidObjectState";
/// The number of the error `EIO`, which is the same on all systems that hosts run on.
const INPUT_OUTPUT_ERROR: i32 = 5;

/// What a failure in a folder or a bucket means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The file does not exist.
    Missing,
    /// The file exists, but the disk cannot read it, or it lacks the bytes that were asked for.
    Unreadable,
    /// The object is in a cold storage class. It may be sound, but cannot be read now.
    Cold,
    /// The location has refused the request for good: for lack of a permission, or because it locks the file for some
    /// time. Stores do not tell the two apart in any common way.
    Refused,
    /// Anything else, such as a store that does not answer.
    Other,
}

impl FailureKind {
    /// The kind of an error that a method of [`Location`](crate::Location) has returned.
    #[must_use]
    pub fn of(error: &anyhow::Error) -> Self {
        let of_cause = |cause: &(dyn Error + 'static)| {
            if let Some(failed) = cause.downcast_ref::<RequestError>() {
                return Some(failed.kind);
            }
            let failed = cause.downcast_ref::<io::Error>()?;
            // `chain` skips the error that an `io::Error` wraps.
            if let Some(wrapped) = failed.get_ref().and_then(|wrapped| wrapped.downcast_ref::<RequestError>()) {
                return Some(wrapped.kind);
            }
            Some(match failed.kind() {
                io::ErrorKind::NotFound => Self::Missing,
                io::ErrorKind::PermissionDenied => Self::Refused,
                _ if failed.raw_os_error() == Some(INPUT_OUTPUT_ERROR) => Self::Unreadable,
                _ => Self::Other,
            })
        };
        error.chain().find_map(of_cause).unwrap_or(Self::Other)
    }

    /// Whether a read has failed because of its file, so that other files may well be read.
    #[must_use]
    pub fn is_about_file(self) -> bool {
        matches!(self, Self::Missing | Self::Unreadable | Self::Cold)
    }
}

/// A request to a location that has failed.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct RequestError {
    pub kind: FailureKind,
    pub message: String,
}

/// An answer of the store, or of the service that gives credentials, that refuses a request.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct ErrorResponse {
    /// Its HTTP status.
    pub status: StatusCode,
    /// Whether the same request may succeed later.
    pub is_transient: bool,
    /// What the refusal means.
    pub kind: FailureKind,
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
        let kind = match status {
            _ if element("Code") == Some(COLD_CODE) => FailureKind::Cold,
            _ if is_transient => FailureKind::Other,
            StatusCode::NOT_FOUND => FailureKind::Missing,
            StatusCode::RANGE_NOT_SATISFIABLE => FailureKind::Unreadable,
            StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN | StatusCode::CONFLICT => FailureKind::Refused,
            _ => FailureKind::Other,
        };
        Self { status, is_transient, kind, reason }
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

    /// The first page of a process is not mapped, so reading it fails as a bad sector does.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_bad_sector_is_about_its_file_also_for_a_blocking_reader() {
        let file = std::fs::File::open("/proc/self/mem").unwrap();
        let content = crate::Content::new(1, crate::Source::File(file.into(), 0..1));
        let error = content.read_blocking(|mut reader| reader.peek().map(drop)).await.unwrap().unwrap_err();
        assert_eq!(FailureKind::of(&error.into()), FailureKind::Unreadable);
    }

    #[test]
    fn a_url_with_one_slash_is_not_taken_for_a_folder() {
        let error = crate::Location::check("s3:/papers/backups".as_ref()).unwrap_err();
        assert!(error.to_string().contains("two slashes"), "{error}");
    }
}
