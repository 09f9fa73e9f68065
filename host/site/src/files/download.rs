//! The head of the response to a download.
//!
//! An uploaded file is served from the page's own origin, so it must never run there. A browser gets the file's real
//! type only if that cannot be a script or a style sheet. It shows the file inline only if the file cannot contain a
//! script. And it puts the file into a sandbox in any case.

use std::ops::Range;

use http::{HeaderName, HeaderValue, Response, StatusCode, header, request::Parts};

use super::offer::{UNKNOWN_TYPE, sanitize_type};
use crate::page_file::{is_cached_by_client, passes_if_match, requested_range};

/// A file that a link names.
pub struct FileDownload<'f> {
    /// Its name.
    pub name: &'f str,
    /// Its type.
    pub content_type: &'f str,
    /// Its digest.
    pub sha256: &'f str,
    /// Its size, in bytes.
    pub size: u64,
    /// Whether the link asks to save it.
    pub is_download: bool,
    /// For how many more seconds the link is valid.
    pub remaining_s: u64,
}

impl FileDownload<'_> {
    /// The response to a request, with the offsets of the bytes that a GET gets.
    #[must_use]
    pub fn response(&self, request: &Parts) -> Response<Range<u64>> {
        let tag = format!("\"{}\"", self.sha256);
        let size = self.size;
        let mut response = Response::new(0..0);
        let mut set = |name: HeaderName, value: &str| {
            response.headers_mut().extend(HeaderValue::from_bytes(value.as_bytes()).map(|value| (name, value)));
        };
        set(header::ETAG, &tag);
        set(
            header::CONTENT_SECURITY_POLICY,
            "sandbox; default-src 'none'; media-src 'self'; style-src 'unsafe-inline'",
        );
        set(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
        let (status, bytes) = match requested_range(request, &tag, size) {
            _ if !passes_if_match(&request.headers, &tag) => (StatusCode::PRECONDITION_FAILED, 0..0),
            _ if is_cached_by_client(&request.headers, &tag) => (StatusCode::NOT_MODIFIED, 0..0),
            Ok(None) => (StatusCode::OK, 0..size),
            Ok(Some(part)) => {
                set(header::CONTENT_RANGE, &format!("bytes {}-{}/{size}", part.start, part.end - 1));
                (StatusCode::PARTIAL_CONTENT, part)
            }
            Err(_) => {
                set(header::CONTENT_RANGE, &format!("bytes */{size}"));
                (StatusCode::RANGE_NOT_SATISFIABLE, 0..0)
            }
        };
        if !status.is_client_error() {
            set(header::CACHE_CONTROL, &format!("private, max-age={}", self.remaining_s));
        }
        if status.is_success() {
            let kind = sanitize_type(self.content_type);
            let (kind, may_show) = safe_content_type(&kind);
            set(header::CONTENT_TYPE, kind);
            set(header::CONTENT_DISPOSITION, &disposition(self.name, may_show && !self.is_download));
            set(header::CONTENT_LENGTH, &(bytes.end - bytes.start).to_string());
            set(header::ACCEPT_RANGES, "bytes");
        }
        *response.status_mut() = status;
        response.map(|_| bytes)
    }
}

/// The type under which a file is served, and whether a browser may show it as a document.
fn safe_content_type(kind: &str) -> (&str, bool) {
    let is_media = ["image/", "audio/", "video/"].iter().any(|start| kind.starts_with(start));
    match kind {
        "text/plain" => ("text/plain; charset=utf-8", true),
        // An <img> needs the type, and ignores the disposition. Browsers show no PDF in a sandbox.
        "image/svg+xml" | "application/pdf" => (kind, false),
        _ if is_media && !kind.contains("xml") => (kind, true),
        _ => (UNKNOWN_TYPE, false),
    }
}

/// The value of `Content-Disposition`. It has the name in UTF-8 (RFC 6266), and in ASCII for programs that read only
/// that.
fn disposition(name: &str, is_inline: bool) -> String {
    let plain = name.replace(|c: char| !c.is_ascii_alphanumeric() && !" -_.".contains(c), "_");
    let encoded: String = form_urlencoded::byte_serialize(name.as_bytes()).collect();
    let encoded = encoded.replace('+', "%20").replace('*', "%2A");
    format!("{}; filename=\"{plain}\"; filename*=UTF-8''{encoded}", if is_inline { "inline" } else { "attachment" })
}
