//! One file of a page: its content type, and its response with revalidation, ranges and compression (RFC 9110, sections
//! 12 to 14).

use std::{io::Write as _, ops::Range};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header, request::Parts};
use http_range_header::{RangeUnsatisfiableError, parse_range_header};
use ring::digest::{SHA256, digest};

use crate::page_headers::Headers;

/// What the ETag of a compressed file ends with. Caddy removes `-gzip` from each `If-None-Match`, because it adds that
/// ending to what it compresses itself.
const GZIP_TAG_ENDING: &str = ".gz";

/// The content type of a path, without a charset.
pub fn content_type(path: &str) -> &'static str {
    let name = path.rsplit('/').next().unwrap_or(path).to_ascii_lowercase();
    // The library lacks these, or has an outdated type.
    match name.rsplit_once('.').map_or("", |(_, ending)| ending) {
        "" if name == "apple-app-site-association" => "application/json",
        "cjs" | "mjs" => "text/javascript",
        "m4a" => "audio/mp4",
        "map" => "application/json",
        "otf" => "font/otf",
        "woff" => "font/woff",
        "xml" => "application/xml",
        ending => mime_guess::from_ext(ending).first_raw().unwrap_or("application/octet-stream"),
    }
}

/// A file that is ready to be served.
pub struct File {
    content_type: String,
    /// The base of the ETag. It is a digest of the content, so it is the same on all hosts.
    tag: String,
    pub content: Bytes,
    gzip: Option<Bytes>,
}

impl File {
    /// Prepares the file at `path`. It is compressed in advance if its type compresses well, and the result is smaller.
    pub fn new(path: &str, content: Bytes) -> Self {
        let kind = content_type(path);
        let is_text = kind.starts_with("text/");
        let is_compressible =
            is_text || ["json", "xml", "wasm", "icon", "otf", "ttf"].iter().any(|end| kind.ends_with(end));
        let compressed = if is_compressible { gzip(&content) } else { None };
        Self {
            content_type: if is_text { format!("{kind}; charset=utf-8") } else { kind.to_owned() },
            tag: crate::hex(digest(&SHA256, &content).as_ref().split_at(12).0),
            gzip: compressed.filter(|gzip| gzip.len() < content.len()),
            content,
        }
    }

    /// The response for this file, which has that `path` in its page.
    pub fn response(&self, path: &str, request: &Parts, page_headers: &Headers) -> Response<Bytes> {
        let tag = |ending: &str| format!("\"{}{}{ending}\"", self.tag, page_headers.tag);
        let length = self.content.len() as u64;
        let range = requested_range(request, &tag(""), length);
        // A range counts the bytes of the uncompressed file, so only the whole file is sent compressed.
        let may_compress = range == Ok(None) && accepts(&request.headers, &header::ACCEPT_ENCODING, "gzip");
        let gzip = if may_compress { self.gzip.as_ref() } else { None };
        let plain_tag = tag("");
        let tag = tag(if gzip.is_some() { GZIP_TAG_ENDING } else { "" });
        let mut headers = HeaderMap::new();
        // A client whose `If-Match` names the uncompressed file may get the same file compressed.
        let is_expected = passes_if_match(&request.headers, &tag) || passes_if_match(&request.headers, &plain_tag);
        let mut set = |name: HeaderName, value: &str| {
            headers.extend(HeaderValue::from_bytes(value.as_bytes()).map(|value| (name, value)))
        };
        // A cache asks again each time, so a deployment shows at once.
        set(header::CACHE_CONTROL, "no-cache");
        set(header::VARY, "accept-encoding");
        set(header::ETAG, &tag);
        let (status, body) = match range {
            _ if !is_expected => (StatusCode::PRECONDITION_FAILED, Bytes::new()),
            _ if is_cached_by_client(&request.headers, &tag) => (StatusCode::NOT_MODIFIED, Bytes::new()),
            Ok(None) => (StatusCode::OK, gzip.unwrap_or(&self.content).clone()),
            Ok(Some(range)) => {
                set(header::CONTENT_RANGE, &format!("bytes {}-{}/{length}", range.start, range.end - 1));
                (StatusCode::PARTIAL_CONTENT, self.content.slice(range.start as usize..range.end as usize))
            }
            Err(_) => {
                set(header::CONTENT_RANGE, &format!("bytes */{length}"));
                (StatusCode::RANGE_NOT_SATISFIABLE, Bytes::new())
            }
        };
        if status.is_success() {
            set(header::ACCEPT_RANGES, "bytes");
            set(header::CONTENT_TYPE, &self.content_type);
            set(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
            if gzip.is_some() {
                set(header::CONTENT_ENCODING, "gzip");
            }
        }
        if !status.is_client_error() {
            page_headers.apply(path, &mut headers);
        }
        let mut response = Response::new(body);
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        response
    }
}

/// The range that a request asks for in a file with this ETag and size. Fails if the range lies outside the file.
///
/// Returns `None` for the whole file. That is also the answer to several ranges, to a malformed one, to an outdated
/// `If-Range`, and to a range of an empty file, for which some CDNs ask.
pub fn requested_range(request: &Parts, tag: &str, size: u64) -> Result<Option<Range<u64>>, RangeUnsatisfiableError> {
    let is_same_file = request.headers.get(header::IF_RANGE).is_none_or(|known| known == tag);
    if !is_same_file || request.method != Method::GET || size == 0 {
        return Ok(None);
    }
    let requested = request.headers.get(header::RANGE).and_then(|value| parse_range_header(value.to_str().ok()?).ok());
    let Some(requested) = requested.filter(|ranges| ranges.len() == 1) else { return Ok(None) };
    Ok(requested.validate(size)?.pop().map(|range| *range.start()..*range.end() + 1))
}

/// Whether a client accepts the file with this tag: it has sent no `If-Match`, or one that names the file. A weak tag
/// names none (RFC 9110, section 13.1.1).
pub fn passes_if_match(headers: &HeaderMap, tag: &str) -> bool {
    !headers.contains_key(header::IF_MATCH)
        || list_items(headers, &header::IF_MATCH).any(|one| one == "*" || one == tag)
}

/// Whether a client has the file with this tag already.
pub fn is_cached_by_client(headers: &HeaderMap, tag: &str) -> bool {
    list_items(headers, &header::IF_NONE_MATCH).any(|one| one == "*" || one.trim_start_matches("W/") == tag)
}

/// The items of a header that is a list.
pub fn list_items<'h>(headers: &'h HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'h str> + use<'h> {
    headers
        .get_all(name)
        .into_iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
}

/// Whether such a list names an item, with a weight above 0.
pub fn accepts(headers: &HeaderMap, name: &HeaderName, item: &str) -> bool {
    list_items(headers, name).any(|one| {
        let (name, weight) = one.split_once(';').unwrap_or((one, ""));
        name.trim().eq_ignore_ascii_case(item)
            && weight.trim().strip_prefix("q=").is_none_or(|weight| weight.parse() != Ok(0.0_f32))
    })
}

fn gzip(content: &[u8]) -> Option<Bytes> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(content).and_then(|()| encoder.finish()).ok().map(Bytes::from)
}
