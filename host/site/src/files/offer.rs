//! What an upload says about its file. A name is reduced to one line without a path, and a type to a well-formed one.

use http::{StatusCode, header, request::Parts};

/// The type of a file of which nothing is known.
pub(super) const UNKNOWN_TYPE: &str = "application/octet-stream";
/// Maximum length of a name, in bytes.
const NAME_BYTES_MAX: usize = 255;
/// The types that are known by their first bytes, in which `?` stands for any.
const SIGNATURES: [(&str, &[u8]); 5] = [
    ("image/png", b"\x89PNG\r\n\x1a\n"),
    ("image/jpeg", b"\xff\xd8\xff"),
    ("image/gif", b"GIF8?a"),
    ("image/webp", b"RIFF????WEBP"),
    ("application/pdf", b"%PDF-"),
];

/// A file that a user wants to upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UploadRequest {
    /// The name of its machine.
    pub machine: String,
    /// Its name.
    pub name: String,
    /// The type that the user states.
    pub content_type: String,
    /// Its size, in bytes.
    pub size: u64,
    /// Whether the user only asks whether such a file would be accepted, and sends none.
    pub is_check: bool,
}

impl UploadRequest {
    /// Reads the head of an upload.
    ///
    /// # Errors
    ///
    /// Has the response's status, and says what to change.
    pub fn read(head: &Parts) -> Result<Self, (StatusCode, &'static str)> {
        let query = head.uri.query().unwrap_or_default().as_bytes();
        let value = |name: &str| form_urlencoded::parse(query).find(|(key, _)| key == name).map(|(_, value)| value);
        let text = |name: header::HeaderName| head.headers.get(name).and_then(|value| value.to_str().ok());
        let machine = value("machine").filter(|name| !name.is_empty());
        let check = value("check");
        let size = check.as_deref().or(text(header::CONTENT_LENGTH)).and_then(|size| size.parse().ok());
        let content_type = sanitize_type(text(header::CONTENT_TYPE).unwrap_or_default());
        let is_encoded = text(header::CONTENT_ENCODING).is_some_and(|coding| !coding.eq_ignore_ascii_case("identity"));
        if is_encoded || content_type == "multipart/form-data" {
            let why = "an upload's body is the file itself, without a form or a Content-Encoding, as with `curl --data-binary @FILE`";
            return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, why));
        }
        Ok(Self {
            machine: machine.as_deref().unwrap_or("main").to_owned(),
            name: sanitize_name(&value("name").unwrap_or_default()),
            content_type,
            size: size.ok_or((StatusCode::LENGTH_REQUIRED, "an upload must state its size, in Content-Length"))?,
            is_check: check.is_some(),
        })
    }
}

/// A file's name without its folders, and without characters that break or reverse a line. A long name is cut at its
/// beginning, so that it keeps its extension.
fn sanitize_name(given: &str) -> String {
    let is_hidden = |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let name = given.rsplit(['/', '\\']).next().unwrap_or_default().replace(is_hidden, "");
    let end = (name.len().saturating_sub(NAME_BYTES_MAX)..name.len()).find_map(|at| name.get(at..));
    end.map(str::trim).filter(|name| !name.trim_matches('.').is_empty()).unwrap_or("file").to_owned()
}

/// A content type in lowercase, without parameters. A malformed one becomes [`UNKNOWN_TYPE`].
pub(super) fn sanitize_type(given: &str) -> String {
    let kind = given.split(';').next().unwrap_or_default().trim();
    let is_word = |word: &str| {
        (1..=127).contains(&word.len())
            && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-+._".contains(&byte))
    };
    let is_type = kind.split_once('/').is_some_and(|(first, second)| is_word(first) && is_word(second));
    if is_type { kind.to_ascii_lowercase() } else { UNKNOWN_TYPE.to_owned() }
}

/// The content type of a file that begins with the bytes `start`. If they are the signature of a known type, that type
/// wins. Otherwise the `stated` type counts, unless it is one whose signature the file should have had.
#[must_use]
pub fn detect_type<'t>(stated: &'t str, start: &[u8]) -> &'t str {
    let fits = |signature: &[u8]| {
        start.len() >= signature.len() && signature.iter().zip(start).all(|(one, byte)| *one == b'?' || one == byte)
    };
    match SIGNATURES.into_iter().find(|(_, signature)| fits(signature)) {
        Some((kind, _)) => kind,
        None if SIGNATURES.iter().any(|(kind, _)| *kind == stated) => UNKNOWN_TYPE,
        None => stated,
    }
}
