//! Removes the secrets of a request from its response, which becomes an entry of a log. Servers quote keys in their
//! errors.
//!
//! JSON, URLs and HTML may each escape any character, so no list of spellings is complete. The response is unescaped
//! instead, by each of them and by each pair, and what is found there is replaced in the original.

use std::ops::Range;

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE_NO_PAD},
};
use memchr::{memchr, memmem};

use crate::client::{Failure, Response};

/// Takes the place of a secret. No secret is shorter, so a response never grows.
pub const REDACTION_MARK: &str = "[secret]";

/// Minimum length of a secret, in bytes.
const SECRET_BYTES_MIN: usize = REDACTION_MARK.len();
/// Maximum length of a secret, in bytes. Servers accept headers of about 8 KiB.
pub const SECRET_BYTES_MAX: usize = 8 << 10;

/// Checks the value of a secret.
///
/// # Errors
///
/// Says what one looks like.
pub fn check_secret(value: &str) -> Result<(), String> {
    let is_printable = value.bytes().all(|byte| (b' '..=b'~').contains(&byte)) && value.trim() == value;
    if (SECRET_BYTES_MIN..=SECRET_BYTES_MAX).contains(&value.len()) && is_printable {
        return Ok(());
    }
    Err(format!(
        "a secret is one line of {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} printable ASCII characters, without spaces at \
         its ends"
    ))
}

/// How often a text may have been escaped.
const ESCAPE_DEPTH_MAX: u32 = 2;

/// Reads the escape of an ASCII character, from what follows its first byte. Returns the character, and how many bytes
/// it has read.
type Escape = fn(&[u8]) -> Option<(u8, usize)>;

const ESCAPES: [(u8, Escape); 5] =
    [(b'\\', json_escape), (b'%', url_escape), (b'&', html_escape), (b'\n', line_break), (b'\r', line_break)];

/// What services want as the password if the key is the user.
const PLACEHOLDER_PASSWORDS: [&str; 2] = ["api_token", "x-oauth-basic"];

/// The byte strings to search a response for: the request's secrets, and their forms in encodings that change every
/// character, such as base64. All are in lowercase, because the search ignores case.
#[derive(Clone, Default)]
pub struct Redaction(Vec<Vec<u8>>);

impl Redaction {
    /// Adds a secret.
    pub fn add(&mut self, secret: &str) {
        self.add_forms(secret);
        // As a query has it, for a server that encodes its URL once more.
        self.add_forms(&form_urlencoded::byte_serialize(secret.as_bytes()).collect::<String>());
        // Credentials for Basic authentication. Some services have the key as the user, and no password.
        let decoded = STANDARD.decode(secret).ok().and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default();
        if let Some((user, password)) = decoded.split_once(':') {
            self.add_forms(&decoded);
            self.add_forms(if password.len() < REDACTION_MARK.len() || PLACEHOLDER_PASSWORDS.contains(&password) {
                user
            } else {
                password
            });
        }
        self.0.retain(|form| form.len() >= REDACTION_MARK.len());
        self.0.sort_unstable();
        self.0.dedup();
    }

    /// Adds a text as it is, with `+` for spaces, in hexadecimal, in UTF-16 and in base64.
    fn add_forms(&mut self, secret: &str) {
        if secret.len() < REDACTION_MARK.len() {
            return;
        }
        let hexadecimal = secret.bytes().map(|byte| format!("{byte:02x}")).collect();
        let utf16 = secret.chars().map(String::from).collect::<Vec<_>>().join("\0");
        let mut forms = vec![secret.to_owned(), secret.replace(' ', "+"), hexadecimal, utf16];
        // Base64 encodes groups of three bytes, so a secret within a longer text has three possible alignments. The
        // characters at its ends also have bits of the neighboring bytes, and are cut off.
        for (before, engine) in (0..3).flat_map(|before| [(before, STANDARD_NO_PAD), (before, URL_SAFE_NO_PAD)]) {
            let encoded = engine.encode(" ".repeat(before) + secret);
            forms.extend(encoded.get((before * 4).div_ceil(3)..(before + secret.len()) * 4 / 3).map(str::to_owned));
        }
        self.0.extend(forms.into_iter().map(|form| form.to_ascii_lowercase().into_bytes()));
    }

    /// Whether the request has no secret.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes the secrets from the outcome of an attempt. A large body takes milliseconds.
    pub fn apply(&self, outcome: Result<Response, Failure>) -> Result<Response, Failure> {
        let text = |text: &str| String::from_utf8_lossy(&self.redact_bytes(text.as_bytes())).into_owned();
        match outcome {
            Ok(response) if !self.is_empty() => {
                let headers = response.headers.iter().map(|(name, value)| (text(name), text(value))).collect();
                // A body that could not be decompressed cannot be searched, so all of it is replaced. If it is valid
                // UTF-8, it is plain text with a wrong `Content-Encoding`.
                let body = if response.is_compressed() && str::from_utf8(&response.body).is_err() {
                    REDACTION_MARK.into()
                } else {
                    self.redact_bytes(&response.body)
                };
                Ok(Response { headers, body: body.into(), ..response })
            }
            Err(Failure::Broken(why)) => Err(Failure::Broken(text(&why))),
            Err(Failure::BrokenOff(status, why)) => Err(Failure::BrokenOff(status, text(&why))),
            other => other,
        }
    }

    /// Replaces each occurrence of a secret with [`REDACTION_MARK`]. Occurrences that overlap get one mark together.
    pub(crate) fn redact_bytes(&self, text: &[u8]) -> Vec<u8> {
        let matches = self.sorted_matches(text, TextEnd::Final);
        let mut redacted = Vec::with_capacity(text.len());
        let mut copied_up_to = 0;
        for Range { start, end } in matches {
            if let Some(before) = text.get(copied_up_to..start) {
                redacted.extend([before, REDACTION_MARK.as_bytes()].concat());
            }
            copied_up_to = copied_up_to.max(end);
        }
        redacted.extend(text.get(copied_up_to..).unwrap_or_default());
        redacted
    }

    /// The ranges within which the first lines of a response must not be cut, ordered by their starts. A secret can be
    /// broken into lines, and would be found in neither piece. One that may continue after `lines` has no end.
    pub(crate) fn uncuttable_ranges(&self, lines: &[u8]) -> Vec<Range<usize>> {
        let end = lines.iter().rposition(|byte| !b"\r\n".contains(byte)).map_or(0, |last| last + 1);
        self.sorted_matches(&lines[..end], TextEnd::Open)
    }

    fn sorted_matches(&self, text: &[u8], end: TextEnd) -> Vec<Range<usize>> {
        let mut matches = Vec::new();
        if !self.is_empty() {
            self.find(&text.to_ascii_lowercase(), end, &|at| at, ESCAPE_DEPTH_MAX, &mut matches);
        }
        matches.sort_unstable_by_key(|range| range.start);
        matches
    }

    /// The first offset from which the rest of `text` is the beginning of a secret.
    fn unfinished_match(&self, text: &[u8]) -> Option<usize> {
        let start_of = |form: &Vec<u8>| {
            let earliest = (text.len() + 1).saturating_sub(form.len());
            (earliest..text.len()).find(|at| form.starts_with(&text[*at..]))
        };
        self.0.iter().filter_map(start_of).min()
    }

    /// Adds to `matches` the ranges of the response at which `text` has a secret, also after unescaping `text` up to
    /// `depth` more times. `text` is in lowercase, and `to_original` maps its offsets to those of the response.
    fn find(
        &self,
        text: &[u8],
        end: TextEnd,
        to_original: &dyn Fn(usize) -> usize,
        depth: u32,
        matches: &mut Vec<Range<usize>>,
    ) {
        for form in self.0.iter().filter(|form| form.len() <= text.len()) {
            matches.extend(memmem::find_iter(text, form).map(|at| to_original(at)..to_original(at + form.len())));
        }
        if end == TextEnd::Open {
            matches.extend(self.unfinished_match(text).map(|at| to_original(at)..usize::MAX));
        }
        if depth == 0 {
            return;
        }
        for (first, escape) in ESCAPES {
            let (plain, shifts) = unescape(text, first, escape);
            if shifts.is_empty() {
                continue;
            }
            let plain_to_original = |at: usize| {
                let escapes_before = shifts.partition_point(|shift| shift.offset < at);
                let removed_bytes = escapes_before.checked_sub(1).map_or(0, |last| shifts[last].removed_bytes);
                to_original(at + removed_bytes)
            };
            self.find(&plain, end, &plain_to_original, depth - 1, matches);
        }
    }
}

/// Whether more of a response may follow a text.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TextEnd {
    Final,
    Open,
}

/// An escape that was undone, and how far that has moved the text after it.
struct EscapeShift {
    /// The offset of the character in the unescaped text.
    offset: usize,
    /// By how many bytes this escape and all earlier ones have shortened the text.
    removed_bytes: usize,
}

/// Undoes the escapes that begin with the byte `first`. Returns the text, and the escapes in the order of their
/// offsets.
fn unescape(mut rest: &[u8], first: u8, escape: Escape) -> (Vec<u8>, Vec<EscapeShift>) {
    let mut plain = Vec::new();
    let mut shifts = Vec::new();
    let mut removed_bytes = 0;
    while let Some(at) = memchr(first, rest) {
        plain.extend_from_slice(&rest[..at]);
        let (byte, length) = escape(&rest[at + 1..]).unwrap_or((first, 0));
        if length > 0 {
            removed_bytes += length;
            shifts.push(EscapeShift { offset: plain.len(), removed_bytes });
        }
        plain.push(byte.to_ascii_lowercase());
        rest = &rest[at + 1 + length..];
    }
    plain.extend_from_slice(rest);
    (plain, shifts)
}

fn parse_byte(digits: &[u8], radix: u32) -> Option<u8> {
    u8::from_str_radix(str::from_utf8(digits).ok().filter(|digits| !digits.starts_with('+'))?, radix).ok()
}

/// Reads an escape after a backslash, as in JSON, JavaScript and Python. `\n` before a letter or digit counts as a line
/// break in base64, so it yields that next character.
fn json_escape(rest: &[u8]) -> Option<(u8, usize)> {
    match rest.split_first()? {
        (b'u', digits) => Some((parse_byte(digits.get(..4)?, 16)?, 5)),
        (b'x', digits) => Some((parse_byte(digits.get(..2)?, 16)?, 3)),
        (b'n', [next, ..]) if next.is_ascii_alphanumeric() => Some((*next, 2)),
        (byte, _) => byte.is_ascii_punctuation().then_some((*byte, 1)),
    }
}

/// Skips a line break, because base64 may be broken into lines. Yields the character after the break.
fn line_break(rest: &[u8]) -> Option<(u8, usize)> {
    let at = usize::from(rest.first() == Some(&b'\n'));
    Some((*rest.get(at)?, at + 1))
}

/// Reads the two hexadecimal digits after a `%`.
fn url_escape(rest: &[u8]) -> Option<(u8, usize)> {
    Some((parse_byte(rest.get(..2)?, 16)?, 2))
}

/// Reads a character reference after a `&`, such as `#x2f;` or `amp;`.
fn html_escape(rest: &[u8]) -> Option<(u8, usize)> {
    let end = rest.iter().take(10).position(|byte| *byte == b';')?;
    let byte = match &rest[..end] {
        [b'#', b'x', digits @ ..] => parse_byte(digits, 16)?,
        [b'#', digits @ ..] => parse_byte(digits, 10)?,
        b"amp" => b'&',
        b"lt" => b'<',
        b"gt" => b'>',
        b"quot" => b'"',
        b"apos" => b'\'',
        b"plus" => b'+',
        b"sol" => b'/',
        b"equals" => b'=',
        _ => return None,
    };
    Some((byte, end + 1))
}

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::*;

    #[test]
    fn a_secret_is_removed_in_each_form_and_the_rest_stays() {
        let mut redaction = Redaction::default();
        redaction.add("key/\"12345");
        redaction.add("key/\"12345-more");
        let body = b"\xffkey/\"12345\xfe key\\/\\\"12345 key/\\\"12345 key%2F%2212345 key/\"12345-more key";
        let headers = vec![("seen".to_owned(), "Bearer key/\"12345".to_owned())];
        let response = Response { status: StatusCode::OK, headers, body: body[..].into(), retry_after: None };
        let Response { headers, body, .. } = redaction.apply(Ok(response)).unwrap();
        assert_eq!(body, &b"\xff[secret]\xfe [secret] [secret] [secret] [secret] key"[..]);
        assert_eq!(headers[0].1, "Bearer [secret]");
    }

    fn redacted(secret: &str, text: &str) -> String {
        let mut redaction = Redaction::default();
        redaction.add(secret);
        String::from_utf8(redaction.redact_bytes(text.as_bytes())).unwrap()
    }

    #[test]
    fn any_character_may_be_escaped_in_any_way_and_twice() {
        for echo in [
            r"aB+c/d%41 e\u003d\u003D",
            r"\u0061B\u002Bc\/d%41 e==",
            r"aB+c\\\/d%41 e\\u003d=",
            "aB%2Bc/d%2541%20e%3d%3D",
            "aB%2Bc%2Fd%2541+e%3D%3D",
            "aB%252Bc%252Fd%252541%2520e%253D%253D",
            r"aB%2Bc\/d%2541%20e%3D%3D",
            "aB&#43;c&#x2F;d%41 e&equals;=",
            "61422b632f6425343120653d3d",
        ] {
            let text = format!(r"\u00e4 %20 &amp; <{echo}> \n 100%");
            assert_eq!(redacted("aB+c/d%41 e==", &text), r"\u00e4 %20 &amp; <[secret]> \n 100%", "{echo}");
        }
    }

    #[test]
    fn base64_is_found_at_each_offset_and_so_is_the_password_of_basic_authentication() {
        for before in ["", "a", "ab"] {
            let left = redacted("sk_live_0123456789", &STANDARD.encode(format!("{before}sk_live_0123456789!")));
            assert!(left.contains(REDACTION_MARK) && left.len() <= REDACTION_MARK.len() + 8, "{left}");
        }
        assert_eq!(
            redacted(&STANDARD.encode("customer1:hunter2hunter2"), "customer1, hunter2hunter2"),
            "customer1, [secret]"
        );
        assert_eq!(redacted(&STANDARD.encode("sk_live_01:"), "no key sk_live_01"), "no key [secret]");
    }

    #[test]
    fn a_secret_is_found_in_lines_of_base64_in_utf16_and_in_an_encoded_url_but_not_in_a_packed_body() {
        let secret = "a/long+key&0123456789";
        let mut redaction = Redaction::default();
        redaction.add(secret);
        redaction.add(&STANDARD.encode("the-key-as-a-user:api_token"));
        let mut lines = STANDARD.encode(secret);
        lines.insert_str(9, "\r\n");
        let utf16 = secret.bytes().flat_map(|byte| [byte, 0]).collect();
        let url = STANDARD.encode("/?key=a%2Flong%2Bkey%260123456789");
        for text in
            [utf16, lines.replace("\r\n", "\\n").into(), lines.into(), url.into(), Vec::from("the-key-as-a-user")]
        {
            assert!(memmem::find(&redaction.redact_bytes(&text), REDACTION_MARK.as_bytes()).is_some(), "{text:?}");
        }
        let headers = vec![("content-encoding".to_owned(), "br".to_owned())];
        let packed =
            Response { status: http::StatusCode::OK, headers, body: vec![0x8b, 0xff].into(), retry_after: None };
        assert_eq!(redaction.apply(Ok(packed)).unwrap().body, REDACTION_MARK);
    }
}
