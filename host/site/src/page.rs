//! A project's static files: which are valid, their content types, and the response to a request for one.

use std::{collections::HashMap, io::Write as _};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use prost::Message as _;
use ring::digest::{SHA256, digest};
use telegraft_proto::v1;

/// Maximum size of an encoded page, in bytes. Each host keeps it in memory.
pub const BYTES_MAX: usize = 32 << 20;
/// Maximum number of its files.
pub const FILES_MAX: usize = 10_000;

/// The content types of files that are compressed, by their endings.
const PLAIN_TYPES: [(&str, &str); 15] = [
    ("css", "text/css; charset=utf-8"),
    ("csv", "text/csv; charset=utf-8"),
    ("htm html", "text/html; charset=utf-8"),
    ("ico", "image/x-icon"),
    ("js mjs cjs", "text/javascript; charset=utf-8"),
    ("json map", "application/json"),
    ("md", "text/markdown; charset=utf-8"),
    ("otf", "font/otf"),
    ("svg", "image/svg+xml"),
    ("ttf", "font/ttf"),
    ("txt", "text/plain; charset=utf-8"),
    ("vtt", "text/vtt; charset=utf-8"),
    ("wasm", "application/wasm"),
    ("webmanifest", "application/manifest+json"),
    ("xml", "application/xml"),
];
/// Those of files that have their own compression.
const PACKED_TYPES: [(&str, &str); 12] = [
    ("avif", "image/avif"),
    ("gif", "image/gif"),
    ("jpg jpeg", "image/jpeg"),
    ("mp3", "audio/mpeg"),
    ("mp4", "video/mp4"),
    ("pdf", "application/pdf"),
    ("png", "image/png"),
    ("webm", "video/webm"),
    ("webp", "image/webp"),
    ("woff", "font/woff"),
    ("woff2", "font/woff2"),
    ("zip", "application/zip"),
];

struct File {
    content_type: &'static str,
    /// A digest of the content, so it is the same on all hosts.
    tag: String,
    content: Bytes,
    gzip: Option<Bytes>,
}

/// The files of a page, ready to be served.
pub struct Page(HashMap<String, File>);

/// The files in an encoded page.
///
/// # Errors
///
/// Says why it is no valid page.
pub fn decode(mut encoded: Bytes) -> Result<Vec<v1::PageFile>, String> {
    let mut page = v1::Page::default();
    // Field by field, since millions of empty files would fit.
    while !encoded.is_empty() && page.files.len() <= FILES_MAX {
        let next = prost::encoding::decode_key(&mut encoded).and_then(|(tag, kind)| {
            page.merge_field(tag, kind, &mut encoded, prost::encoding::DecodeContext::default())
        });
        next.map_err(|error| format!("it is no page: {error}"))?;
    }
    if page.files.len() > FILES_MAX {
        return Err(format!("a page has at most {FILES_MAX} files"));
    }
    let is_part = |part: &str| {
        !matches!(part, "" | "." | "..") && !part.contains(|letter: char| letter == '\\' || letter.is_control())
    };
    match page.files.iter().find(|file| !file.path.split('/').all(is_part)) {
        Some(file) => Err(format!("{:.200?} cannot be the path of a page's file", file.path)),
        None => Ok(page.files),
    }
}

impl Page {
    /// Prepares files. This compresses them, which takes up to a few seconds.
    #[must_use]
    pub fn new(files: Vec<v1::PageFile>) -> Self {
        let prepared = |v1::PageFile { path, content }| {
            let ending = path.rsplit_once('.').map(|(_, ending)| ending.to_ascii_lowercase()).unwrap_or_default();
            let among = |types: &[(&str, &'static str)]| {
                types.iter().find(|(endings, _)| endings.split(' ').any(|one| one == ending)).map(|row| row.1)
            };
            let plain = among(&PLAIN_TYPES);
            let content_type = plain.or_else(|| among(&PACKED_TYPES)).unwrap_or("application/octet-stream");
            let tag = crate::hex(digest(&SHA256, &content).as_ref().split_at(12).0);
            let gzip = plain.and_then(|_| gzip(&content)).filter(|gzip| gzip.len() < content.len());
            (path, File { content_type, tag, content, gzip })
        };
        Self(files.into_iter().map(prepared).collect())
    }

    /// The response to a GET request; `None` if there is no such file. A navigation gets the `fallback` then.
    #[must_use]
    pub fn get(&self, uri: &http::Uri, headers: &HeaderMap, fallback: &str) -> Option<Response<Bytes>> {
        let path = crate::path::decoded(uri.path().strip_prefix('/')?)?;
        let is_folder = uri.path().ends_with('/');
        if let Some(file) = self.0.get(&if is_folder { format!("{path}index.html") } else { path.clone() }) {
            return Some(file.response(headers));
        }
        if self.0.contains_key(&format!("{path}/index.html")) {
            // Its relative links need the slash.
            let place = format!("{}/{}", uri.path(), uri.query().map(|query| format!("?{query}")).unwrap_or_default());
            return Response::builder()
                .status(StatusCode::TEMPORARY_REDIRECT)
                .header(header::LOCATION, place)
                .body(Bytes::new())
                .ok();
        }
        // A missing script or picture must not get a document.
        let has_ending = path.rsplit('/').next().is_some_and(|last| last.contains('.'));
        let is_navigation = !has_ending || listed(headers, &header::ACCEPT).any(|one| one.starts_with("text/html"));
        self.0.get(fallback).filter(|_| is_navigation).map(|file| file.response(headers))
    }
}

impl File {
    fn response(&self, request: &HeaderMap) -> Response<Bytes> {
        let accepts_gzip = listed(request, &header::ACCEPT_ENCODING).any(|one| {
            let (name, weight) = one.split_once(';').unwrap_or((one, ""));
            name.trim().eq_ignore_ascii_case("gzip")
                && weight.trim().strip_prefix("q=").is_none_or(|weight| weight.parse() != Ok(0.0_f32))
        });
        let gzip = self.gzip.as_ref().filter(|_| accepts_gzip);
        let tag = format!("\"{}{}\"", self.tag, if gzip.is_some() { "-gzip" } else { "" });
        let mut response = Response::new(Bytes::new());
        let mut set = |name, value| drop(response.headers_mut().insert(name, HeaderValue::from_static(value)));
        // A cache asks again each time, so a deployment shows at once.
        set(header::CACHE_CONTROL, "no-cache");
        set(header::VARY, "accept-encoding");
        if listed(request, &header::IF_NONE_MATCH).any(|known| known == "*" || known.trim_start_matches("W/") == tag) {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
        } else {
            set(header::CONTENT_TYPE, self.content_type);
            set(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
            gzip.iter().for_each(|_| set(header::CONTENT_ENCODING, "gzip"));
            *response.body_mut() = gzip.unwrap_or(&self.content).clone();
        }
        response.headers_mut().extend(HeaderValue::try_from(tag).map(|tag| (header::ETAG, tag)));
        response
    }
}

/// The items of a header that is a list.
fn listed<'h>(headers: &'h HeaderMap, name: &header::HeaderName) -> impl Iterator<Item = &'h str> + use<'h> {
    headers
        .get_all(name)
        .into_iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
}

fn gzip(content: &[u8]) -> Option<Bytes> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(content).and_then(|()| encoder.finish()).ok().map(Bytes::from)
}
