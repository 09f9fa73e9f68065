//! What the URL and the headers of a Connect request say (<https://connectrpc.com/docs/protocol>).

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::{Method, StatusCode, request::Parts};
use mime::Mime;
use telegraft_server_base::refusal::Refusal;

use super::failure::Failure;
use crate::codec::compression::Compression;

/// Maximum number of digits in `connect-timeout-ms`.
const TIMEOUT_DIGITS_MAX: usize = 10;

/// The form of a Connect request, and of its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectForm {
    /// The content type of both.
    pub content_type: &'static str,
    /// Whether messages are JSON, and not binary.
    pub is_json: bool,
    /// Whether the bodies have framed messages, and not one bare message.
    pub is_stream: bool,
}

const JSON: ConnectForm = ConnectForm { content_type: "application/json", is_json: true, is_stream: false };
const PROTO: ConnectForm = ConnectForm { content_type: "application/proto", is_json: false, is_stream: false };
const FORMS: [ConnectForm; 4] = [
    JSON,
    PROTO,
    ConnectForm { content_type: "application/connect+json", is_json: true, is_stream: true },
    ConnectForm { content_type: "application/connect+proto", is_json: false, is_stream: true },
];

impl ConnectForm {
    /// The form of a request that is a stream, whatever is wrong with its other headers.
    pub fn of_streaming_request(request: &Parts) -> Option<Self> {
        let form = form_of_content_type(request.headers.get("content-type")?.to_str().ok()?).ok()?;
        (form.is_stream && request.method == Method::POST && method_in_path(request.uri.path()).is_ok()).then_some(form)
    }

    /// The header that names the compression of messages.
    pub fn encoding_header(self) -> &'static str {
        if self.is_stream { "connect-content-encoding" } else { "content-encoding" }
    }

    /// The header that lists the compressions that the client accepts.
    pub fn accept_header(self) -> &'static str {
        if self.is_stream { "connect-accept-encoding" } else { "accept-encoding" }
    }
}

/// The head of a Connect request.
#[derive(Debug)]
pub struct ConnectHead {
    /// The method's full name, such as `chat.v1.Chat/SendMessage`.
    pub method: String,
    /// The form of the messages.
    pub form: ConnectForm,
    /// The message of a GET request; `None` for POST.
    pub url_message: Option<Bytes>,
    /// The compression of requests.
    pub compression: Option<Compression>,
    /// The compression for replies.
    pub reply_compression: Option<Compression>,
    /// The client's time limit.
    pub timeout: Option<Duration>,
}

impl ConnectHead {
    /// Reads the head of a request.
    ///
    /// # Errors
    ///
    /// Fails if it is not a Connect request.
    pub fn read(request: &Parts) -> Result<Self, Failure> {
        let text = |name: &str| request.headers.get(name).map(|value| value.to_str().unwrap_or("?"));
        let method = method_in_path(request.uri.path())?;
        let (form, in_url, compression) = match request.method {
            Method::POST => {
                let form = form_of_content_type(text("content-type").unwrap_or_default())?;
                (form, None, Compression::from_name(text(form.encoding_header()).unwrap_or_default())?)
            }
            Method::GET => read_query(request.uri.query().unwrap_or_default())?,
            _ => return Err(Failure::with_http_status(StatusCode::METHOD_NOT_ALLOWED, "use POST, or GET for a read")),
        };
        if let Some(other) = text("connect-protocol-version").filter(|version| *version != "1") {
            return Err(Refusal::bad_call(format!("`connect-protocol-version` must be 1, not `{other}`")).into());
        }
        let accepted = text(form.accept_header()).map_or(compression, Compression::preferred);
        let timeout = text("connect-timeout-ms").map(parse_timeout).transpose()?;
        Ok(Self { method, form, url_message: in_url, compression, reply_compression: accepted, timeout })
    }
}

/// The full name of the method that a path names, such as `chat.v1.Chat/SendMessage`.
fn method_in_path(path: &str) -> Result<String, Failure> {
    let is_name =
        |name: &str| !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"._".contains(&b));
    let method = path.strip_prefix('/').unwrap_or_default();
    if !method.split_once('/').is_some_and(|(service, name)| is_name(service) && is_name(name)) {
        return Err(Failure::with_http_status(
            StatusCode::NOT_FOUND,
            "this is the client port of a Telegraft host, and a path must name a method, such as \
             /telegraft.v1.Cluster/Status. Metrics and health are on another port (http_listen), and projects under their domains",
        ));
    }
    Ok(method.to_owned())
}

/// Parses a content type as a media type (RFC 9110, section 8.3.1). `None` if it is malformed.
pub fn media_type(content_type: &str) -> Option<Mime> {
    // The library does not know that spaces may precede a semicolon.
    content_type.split(';').map(str::trim).collect::<Vec<_>>().join(";").parse().ok()
}

/// The form that a content type stands for. The error tells clients of gRPC and gRPC-Web why they have ended up here.
fn form_of_content_type(content_type: &str) -> Result<ConnectForm, Failure> {
    let media_type = media_type(content_type);
    let name = media_type.as_ref().map_or("", Mime::essence_str);
    let form = FORMS.into_iter().find(|form| form.content_type == name);
    let charset = media_type.as_ref().and_then(|media_type| media_type.get_param(mime::CHARSET));
    if let Some(charset) = charset
        && form.is_some_and(|form| form.is_json)
        && !charset.as_str().eq_ignore_ascii_case("utf-8")
    {
        let message = format!("JSON must be in UTF-8, but the header `content-type` has the charset `{charset}`");
        return Err(Failure::with_http_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    }
    form.ok_or_else(|| {
        let message = if name.starts_with("application/grpc-web") {
            "gRPC-Web takes only binary messages here: use application/grpc-web+proto, or Connect for JSON".to_owned()
        } else if name.starts_with("application/grpc+") && name != "application/grpc+proto" {
            "gRPC takes only binary messages here: use application/grpc, or Connect for JSON".to_owned()
        } else if name.starts_with("application/grpc") {
            "gRPC needs HTTP/2. Over HTTP/1.1, use Connect or gRPC-Web".to_owned()
        } else {
            format!("the header `content-type` must be application/json or application/proto, not `{content_type}`. Routes are only under the domains of their projects")
        };
        Failure::with_http_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, message)
    })
}

/// The form, the message and its compression in the query of a GET request.
fn read_query(query: &str) -> Result<(ConnectForm, Option<Bytes>, Option<Compression>), Failure> {
    let value = |name: &str| form_urlencoded::parse(query.as_bytes()).find(|pair| pair.0 == name).map(|pair| pair.1);
    let form = match value("encoding").as_deref() {
        Some("json") => JSON,
        Some("proto") => PROTO,
        _ => {
            let message = "a GET request needs `?encoding=json&message=…` or `?encoding=proto&base64=1&message=…`";
            return Err(Failure::with_http_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
        }
    };
    if let Some(other) = value("connect").filter(|version| version != "v1") {
        return Err(Refusal::bad_call(format!("the parameter `connect` must be v1, not `{other}`")).into());
    }
    let message = value("message").unwrap_or_default();
    let message = if value("base64").as_deref() == Some("1") {
        let invalid = |e| Refusal::bad_call("the parameter `message` is not URL-safe base64").caused_by(e);
        URL_SAFE_NO_PAD.decode(message.trim_end_matches('=')).map_err(invalid)?
    } else if !form.is_json && message.contains(char::REPLACEMENT_CHARACTER) {
        return Err(Refusal::bad_call("the parameter `message` is not text: send it with `base64=1`").into());
    } else {
        message.into_owned().into_bytes()
    };
    Ok((form, Some(message.into()), Compression::from_name(&value("compression").unwrap_or_default())?))
}

fn parse_timeout(text: &str) -> Result<Duration, Refusal> {
    let is_number = text.len() <= TIMEOUT_DIGITS_MAX && text.bytes().all(|b| b.is_ascii_digit());
    match text.parse() {
        Ok(millis) if is_number => Ok(Duration::from_millis(millis)),
        _ => Err(Refusal::bad_call(format!(
            "`connect-timeout-ms` must have 1 to {TIMEOUT_DIGITS_MAX} digits, but is `{text}`"
        ))),
    }
}
