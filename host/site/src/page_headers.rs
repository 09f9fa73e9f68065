//! The headers that a project gives the files of its page. They are chosen by the file that is served, and not by the
//! request's path. So the fallback has the same headers under every path. In particular, when it answers for a missing
//! script, it does not get the long cache time of scripts.

use http::{HeaderMap, HeaderName, HeaderValue};
use prost::Message as _;
use ring::digest::{SHA256, digest};
use telegraft_proto::{Selector, v1::PageHeader};

use crate::FORBIDDEN_HEADERS;

/// Maximum number of a page's headers.
const HEADERS_MAX: usize = 100;
/// Maximum size of one with its name and its files, in bytes.
const HEADER_BYTES_MAX: usize = 8 << 10;
/// The headers that only the host sets, because ranges, compression and revalidation rely on them.
const HOST_HEADERS: [&str; 5] = ["accept-ranges", "content-encoding", "content-range", "etag", "vary"];

/// The checked headers of a page.
#[derive(Default)]
pub struct Headers {
    /// The narrowest rule is last, so that it overrides the others.
    rules: Vec<HeaderRule>,
    /// A digest of all rules, which is part of each ETag. A response with the status 304 cannot remove a header from a
    /// cache, so a change of the rules must make the cached files invalid.
    pub(crate) tag: String,
}

/// A header, and the files that get it.
struct HeaderRule {
    /// A path or a prefix, without the first slash.
    files: String,
    name: HeaderName,
    /// An empty value removes the header.
    value: HeaderValue,
}

impl Headers {
    /// Checks a page's headers.
    ///
    /// # Errors
    ///
    /// The index of the first invalid header, and what is wrong with it.
    pub fn new(all: &[PageHeader]) -> Result<Self, (usize, String)> {
        if all.len() > HEADERS_MAX {
            return Err((HEADERS_MAX, format!("a page has at most {HEADERS_MAX} headers")));
        }
        let mut rules: Vec<HeaderRule> = Vec::new();
        for (index, header) in all.iter().enumerate() {
            let wrong = |why: &str| {
                let [name, files] =
                    [&header.name, &header.files].map(|text| text.chars().take(100).collect::<String>());
                (index, format!("the page's header {name:?} for {files:?}: {why}"))
            };
            let new = parse_rule(header).map_err(|why| wrong(&why))?;
            if rules.iter().any(|rule| rule.files == new.files && rule.name == new.name) {
                return Err(wrong("it is there twice"));
            }
            rules.push(new);
        }
        rules.sort_by_key(|rule| Selector(&rule.files).prefix().map_or(usize::MAX, str::len));
        let encoded: Vec<u8> = all.iter().flat_map(PageHeader::encode_length_delimited_to_vec).collect();
        let tag_bytes = if all.is_empty() { 0 } else { 6 };
        Ok(Self { rules, tag: crate::hex(digest(&SHA256, &encoded).as_ref().split_at(tag_bytes).0) })
    }

    /// Gives a response the headers for the file with this relative path.
    pub(crate) fn apply(&self, path: &str, response: &mut HeaderMap) {
        for HeaderRule { name, value, .. } in self.rules.iter().filter(|rule| Selector(&rule.files).covers(path)) {
            if value.is_empty() {
                response.remove(name);
            } else {
                response.insert(name, value.clone());
            }
        }
    }
}

/// Checks one header that a project declares for its page. The rule's `files` has no leading slash. The error says what
/// is wrong, without naming the header.
fn parse_rule(header: &PageHeader) -> Result<HeaderRule, String> {
    if header.encoded_len() > HEADER_BYTES_MAX {
        return Err(format!("it can have at most {} KiB", HEADER_BYTES_MAX >> 10));
    }
    let is_plain = |path: &str| !path.contains(|letter: char| letter == '*' || letter.is_control());
    let files = header.files.strip_prefix('/').filter(|files| is_plain(Selector(files).prefix().unwrap_or(files)));
    let files = files.ok_or("name a file or a prefix, such as \"/index.html\", \"/assets/*\" or \"/*\"")?;
    let name = HeaderName::try_from(&header.name).map_err(|_| "that cannot be the name of a header")?;
    if FORBIDDEN_HEADERS.contains(&name.as_str()) || HOST_HEADERS.contains(&name.as_str()) {
        return Err("a page cannot set it".to_owned());
    }
    let value = HeaderValue::try_from(header.value.trim()).ok().filter(|value| value.to_str().is_ok());
    let value = value.ok_or("its value must be one line of printable ASCII")?;
    Ok(HeaderRule { files: files.to_owned(), name, value })
}
