//! Reads the files that people give to Telegraft. `-` is standard input, and a text is accepted as editors on any
//! system save it: in UTF-8, UTF-16 or UTF-32, with a byte order mark, with CRLF.

use std::{
    fs::File,
    io::{self, ErrorKind, Read as _},
    os::fd::AsFd as _,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

/// Maximum size of a text, in bytes: more than any request may have. It ends the reading of an endless device.
const TEXT_BYTES_MAX: u64 = 256 << 20;

/// Whether a path is `-`, the name of standard input and standard output.
#[must_use]
pub fn is_dash(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// The name of an input, for messages.
#[must_use]
pub fn name(path: &Path) -> String {
    if is_dash(path) { "standard input".to_owned() } else { path.display().to_string() }
}

/// Opens a file for reading, or standard input.
///
/// # Errors
///
/// If it cannot be opened. Standard input is given out once, because a second reader would find it empty.
pub fn open(path: &Path) -> io::Result<File> {
    static IS_STDIN_TAKEN: AtomicBool = AtomicBool::new(false);
    if !is_dash(path) {
        return File::open(path);
    }
    if IS_STDIN_TAKEN.swap(true, Ordering::Relaxed) {
        return Err(io::Error::other("it was read already: only one file can be `-`"));
    }
    io::stdin().as_fd().try_clone_to_owned().map(File::from)
}

/// Reads all of a file.
///
/// # Errors
///
/// If it cannot be read, or has more than `bytes_max` bytes.
pub fn bytes(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if open(path)?.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)? as u64 > bytes_max {
        return Err(io::Error::new(ErrorKind::FileTooLarge, format!("it has more than {} MiB", bytes_max >> 20)));
    }
    Ok(bytes)
}

/// Reads a text.
///
/// # Errors
///
/// Those of [`bytes()`] and [`decode`].
pub fn text(path: &Path) -> io::Result<String> {
    decode(&bytes(path, TEXT_BYTES_MAX)?)
}

/// The text in a file's bytes, without byte order marks, and with line feeds between its lines.
///
/// # Errors
///
/// Names the first line that is not Unicode. Older encodings cannot be told apart, so none is guessed.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    // Without a mark, the zeros of the first character tell the encoding: all formats here begin with ASCII.
    let text = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [1..=0x7f, 0, 0, 0, ..] => decode_utf32(bytes, u32::from_le_bytes),
        [0, 0, 0xfe, 0xff, ..] | [0, 0, 0, 1..=0x7f, ..] => decode_utf32(bytes, u32::from_be_bytes),
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => decode_utf16(bytes, u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => decode_utf16(bytes, u16::from_be_bytes),
        _ => str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
            let before = bytes.iter().take(error.valid_up_to());
            invalid_encoding_error("UTF-8", before.filter(|byte| **byte == b'\n').count())
        }),
    }?;
    // Files that were joined have a mark each.
    let text = text.trim_start_matches('\u{feff}').replace("\n\u{feff}", "\n");
    Ok(if text.contains('\n') { text.replace("\r\n", "\n") } else { text.replace('\r', "\n") })
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> io::Result<String> {
    let (units, rest) = bytes.as_chunks();
    collect_characters(char::decode_utf16(units.iter().copied().map(unit)).map(Result::ok), rest, "UTF-16")
}

fn decode_utf32(bytes: &[u8], unit: fn([u8; 4]) -> u32) -> io::Result<String> {
    let (units, rest) = bytes.as_chunks();
    collect_characters(units.iter().copied().map(unit).map(char::from_u32), rest, "UTF-32")
}

/// Collects characters; `None` is an invalid one. `rest` has the bytes after the last whole unit.
fn collect_characters(
    characters: impl Iterator<Item = Option<char>>,
    rest: &[u8],
    encoding: &str,
) -> io::Result<String> {
    let mut text = String::new();
    for character in characters.chain(rest.first().map(|_| None)) {
        text.push(character.ok_or_else(|| invalid_encoding_error(encoding, text.matches('\n').count()))?);
    }
    Ok(text)
}

fn invalid_encoding_error(encoding: &str, lines_before: usize) -> io::Error {
    let line = lines_before + 1;
    io::Error::new(ErrorKind::InvalidData, format!("line {line} is not valid {encoding}: save the text as UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: &str = "name = \"grüße 🦀\"\nage = 3\n";

    #[test]
    fn every_form_of_unicode_gives_the_clean_text() {
        for mark in ["", "\u{feff}"] {
            for end in ["\n", "\r\n", "\r"] {
                let text = format!("{mark}{}", CLEAN.replace('\n', end));
                let forms: [Vec<u8>; 5] = [
                    text.bytes().collect(),
                    text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                    text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
                    text.chars().map(u32::from).flat_map(u32::to_le_bytes).collect(),
                    text.chars().map(u32::from).flat_map(u32::to_be_bytes).collect(),
                ];
                for form in forms {
                    assert_eq!(decode(&form).unwrap(), CLEAN, "{form:?}");
                }
            }
        }
        assert_eq!(decode("\u{feff}a\r\n\u{feff}b\rc\u{feff}".as_bytes()).unwrap(), "a\nb\rc\u{feff}");
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn a_text_that_is_not_unicode_is_refused_with_its_line() {
        for (bytes, why) in [
            (&b"a\ngr\xfc\xdfe"[..], "line 2 is not valid UTF-8: save the text as UTF-8"),
            (b"\xff\xfea\0\n\0b", "line 2 is not valid UTF-16"),
            (b"\xfe\xff\xd8\0\0a", "line 1 is not valid UTF-16"),
        ] {
            assert!(decode(bytes).unwrap_err().to_string().starts_with(why), "{bytes:?}");
        }
    }

    #[test]
    fn an_endless_file_is_refused() {
        assert_eq!(bytes(Path::new("/dev/zero"), 1 << 20).unwrap_err().to_string(), "it has more than 1 MiB");
    }
}
