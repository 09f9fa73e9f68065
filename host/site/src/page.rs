//! A project's static files: which are valid, which one a request gets, and which outlast their deployment.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header, request::Parts};
use prost::Message as _;
use telegraft_proto::v1;

use crate::{
    files::Link,
    page_file::{File, accepts, content_type, list_items},
    page_headers::Headers,
};

/// Maximum size of an encoded page, in bytes. Each host keeps it in memory.
pub const BYTES_MAX: usize = 32 << 20;
/// Maximum number of its files.
pub const FILES_MAX: usize = 10_000;

/// How long the assets of a page are still served after another page has replaced it.
pub const ASSET_RETENTION: Duration = Duration::from_hours(24);

/// The header in which a browser says whether it navigates. It is sent only with TLS, and to this computer.
const FETCH_MODE: &str = "sec-fetch-mode";

/// The files of a page, ready to be served.
pub struct Page(HashMap<String, File>);

/// The files in an encoded page.
///
/// # Errors
///
/// Says why it is no valid page.
pub fn decode(mut encoded: Bytes) -> Result<Vec<v1::PageFile>, String> {
    let mut page = v1::Page::default();
    // The page is decoded field by field, and stops at the limit: millions of empty files would fit into its size.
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
            let file = File::new(&path, content);
            (path, file)
        };
        Self(files.into_iter().map(prepared).collect())
    }

    /// Makes a page of the assets of an earlier deployment, which tabs that are still open may load. Of that
    /// deployment's `files`, it keeps the assets that neither this page nor one of the `newer` such pages has.
    /// Together, all such pages stay within the limits of one page.
    #[must_use]
    pub fn retained_assets(&self, files: Vec<v1::PageFile>, newer: &[Arc<Self>], page_headers: &Headers) -> Self {
        let sizes = newer.iter().flat_map(|page| &page.0).map(|(path, file)| path.len() + file.content.len());
        let count = sizes.clone().count();
        let mut bytes = sizes.sum::<usize>();
        let mut kept = Vec::new();
        for v1::PageFile { path, content } in files {
            let is_replaced = self.0.contains_key(&path) || newer.iter().any(|page| page.0.contains_key(&path));
            let size = path.len() + content.len();
            let fits = bytes + size <= BYTES_MAX && count + kept.len() < FILES_MAX;
            if is_asset(&path, page_headers) && !is_replaced && fits {
                bytes += size;
                // It is copied, because a decoded file would keep the memory of its whole page.
                kept.push(v1::PageFile { path, content: Bytes::copy_from_slice(&content) });
            }
        }
        Self::new(kept)
    }

    /// The response to a GET request; `None` if there is no such file.
    ///
    /// `/a` is answered with the file `a` or `a.html`, and `/a/` with `a/index.html`. If only the other form exists,
    /// the request is redirected to it. If nothing matches, a request for a document gets the file `fallback`.
    #[must_use]
    pub fn get(&self, request: &Parts, fallback: &str, page_headers: &Headers) -> Option<Response<Bytes>> {
        let Parts { uri, headers, .. } = request;
        let path = crate::path::percent_decode(uri.path().strip_prefix('/')?)?;
        let file = |path: &str| Some(self.0.get(path)?.response(path, request, page_headers));
        // A redirect is needed because a document's relative links depend on whether its URL ends with a slash.
        let redirect_if_exists = |document: String, location: &str| {
            self.0.get(&document)?;
            let location = uri.query().map_or_else(|| location.to_owned(), |query| format!("{location}?{query}"));
            Response::builder()
                .status(StatusCode::TEMPORARY_REDIRECT)
                .header(header::LOCATION, location)
                .body(Bytes::new())
                .ok()
        };
        let file_response = match uri.path().strip_suffix('/') {
            Some(bare) => file(&format!("{path}index.html"))
                .or_else(|| redirect_if_exists(format!("{}.html", path.strip_suffix('/')?), bare)),
            None => file(&path)
                .or_else(|| redirect_if_exists(format!("{path}/index.html"), &format!("{}/", uri.path())))
                .or_else(|| file(&format!("{path}.html"))),
        };
        // A link to an upload can outlast the project's `[files]`. A browser would save the fallback under the upload's
        // name.
        let is_upload = Link::parse(uri.path()).is_some();
        if file_response.is_some() || is_upload || !(asks_for_document(headers) || may_follow_link(&path, headers)) {
            return file_response;
        }
        let mut response = file(fallback)?;
        response
            .headers_mut()
            .insert(header::VARY, HeaderValue::from_static("accept, accept-encoding, sec-fetch-mode"));
        Some(response)
    }
}

/// Whether a request says that it wants a document.
#[must_use]
pub fn asks_for_document(headers: &HeaderMap) -> bool {
    headers.get(FETCH_MODE).is_some_and(|mode| mode == "navigate") || accepts(headers, &header::ACCEPT, "text/html")
}

/// Whether nothing shows that a request is for data, a script or a picture. Crawlers and link previews often take any
/// type.
fn may_follow_link(path: &str, headers: &HeaderMap) -> bool {
    let has_ending = path.rsplit('/').next().is_some_and(|last| last.contains('.'));
    !has_ending
        && !headers.contains_key(FETCH_MODE)
        && list_items(headers, &header::ACCEPT).all(|one| one.starts_with("*/*"))
}

/// Whether the [assets of an earlier page](Page::retained_assets) may answer a request. They never answer that for a
/// service worker, so that a removed one is not installed again.
#[must_use]
pub fn asks_for_asset(Parts { uri, headers, .. }: &Parts, page_headers: &Headers) -> bool {
    let path = uri.path().strip_prefix('/').and_then(crate::path::percent_decode).unwrap_or_default();
    is_asset(&path, page_headers) && !asks_for_document(headers) && !headers.contains_key("service-worker")
}

/// Whether an open tab may need a file to keep working, and the project lets caches keep that file anyway. If any other
/// file disappears, it may have been removed on purpose. A name cannot tell: `MyFamily` looks like a bundler's hash.
fn is_asset(path: &str, page_headers: &Headers) -> bool {
    let file_type = content_type(path);
    let is_code =
        ["text/javascript", "text/css", "application/wasm", "font/"].iter().any(|kind| file_type.starts_with(kind));
    let mut headers = HeaderMap::new();
    page_headers.apply(path, &mut headers);
    is_code && list_items(&headers, &header::CACHE_CONTROL).any(|directive| directive.eq_ignore_ascii_case("immutable"))
}
