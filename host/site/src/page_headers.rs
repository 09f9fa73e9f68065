//! The headers that a project gives its page's files. They belong to the file that is served, and not to the request's path. So
//! the fallback has the same ones everywhere, and is never cached like a missing script.

use http::{HeaderMap, HeaderName, HeaderValue};
use prost::Message as _;
use ring::digest::{SHA256, digest};
use telegraft_proto::{Selector, v1::PageHeader};

use crate::NOT_SET;

/// Maximum number of a page's headers.
const HEADERS_MAX: usize = 100;
/// Maximum size of one with its name and its files, in bytes.
const HEADER_BYTES_MAX: usize = 8 << 10;
/// The headers on which ranges, compression and revalidation rely.
const OF_HOSTS: [&str; 5] = ["accept-ranges", "content-encoding", "content-range", "etag", "vary"];

/// The checked headers of a page.
#[derive(Default)]
pub struct Headers {
    /// Each with its path or prefix, without the first slash. The narrowest one is last.
    rules: Vec<(String, HeaderName, HeaderValue)>,
    /// A part of each ETag, since a 304 cannot remove a header from a cache.
    pub(crate) tag: String,
}

impl Headers {
    /// Checks a page's headers.
    ///
    /// # Errors
    ///
    /// The place of one that is invalid, and why.
    pub fn new(all: &[PageHeader]) -> Result<Self, (usize, String)> {
        if all.len() > HEADERS_MAX {
            return Err((HEADERS_MAX, format!("a page has at most {HEADERS_MAX} headers")));
        }
        let mut rules: Vec<(String, HeaderName, HeaderValue)> = Vec::new();
        for (place, one) in all.iter().enumerate() {
            let wrong = |why: &str| {
                let [name, files] = [&one.name, &one.files].map(|text| text.chars().take(100).collect::<String>());
                (place, format!("the page's header {name:?} for {files:?}: {why}"))
            };
            let new = rule(one).map_err(|why| wrong(&why))?;
            if rules.iter().any(|(files, name, _)| *files == new.0 && *name == new.1) {
                return Err(wrong("it is there twice"));
            }
            rules.push(new);
        }
        rules.sort_by_key(|(files, ..)| Selector(files).prefix().map_or(usize::MAX, str::len));
        let encoded: Vec<u8> = all.iter().flat_map(PageHeader::encode_length_delimited_to_vec).collect();
        let tag_bytes = if all.is_empty() { 0 } else { 6 };
        Ok(Self { rules, tag: crate::hex(digest(&SHA256, &encoded).as_ref().split_at(tag_bytes).0) })
    }

    /// Gives a response those of the file with this relative path.
    pub(crate) fn apply(&self, path: &str, response: &mut HeaderMap) {
        for (_, name, value) in self.rules.iter().filter(|(files, ..)| Selector(files).covers(path)) {
            if value.is_empty() {
                response.remove(name);
            } else {
                response.insert(name, value.clone());
            }
        }
    }
}

fn rule(one: &PageHeader) -> Result<(String, HeaderName, HeaderValue), String> {
    if one.encoded_len() > HEADER_BYTES_MAX {
        return Err(format!("it can have at most {} KiB", HEADER_BYTES_MAX >> 10));
    }
    let is_plain = |path: &str| !path.contains(|letter: char| letter == '*' || letter.is_control());
    let files = one.files.strip_prefix('/').filter(|files| is_plain(Selector(files).prefix().unwrap_or(files)));
    let files = files.ok_or("name a file or a prefix, such as \"/index.html\", \"/assets/*\" or \"/*\"")?;
    let name = HeaderName::try_from(&one.name).map_err(|_| "that cannot be the name of a header")?;
    if NOT_SET.contains(&name.as_str()) || OF_HOSTS.contains(&name.as_str()) {
        return Err("a page cannot set it".to_owned());
    }
    let value = HeaderValue::try_from(one.value.trim()).ok().filter(|value| value.to_str().is_ok());
    Ok((files.to_owned(), name, value.ok_or("its value must be one line of printable ASCII")?))
}
