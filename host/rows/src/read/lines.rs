//! The lines of a stream, in any of the encodings and with any of the line ends that spreadsheets and editors save.

use std::io::{self, BufRead as _, BufReader, ErrorKind, Read};

use super::errors::BadInput;

/// Maximum size of a line or a record, in bytes. No row that a machine can store is longer, even with its blobs in
/// hexadecimal.
pub(super) const RECORD_BYTES_MAX: usize = 64 << 20;
/// Bytes that are read at a time.
const CHUNK_BYTES: usize = 64 << 10;
/// Stands for a unit that is no character. It is not valid in UTF-8 either, so the line that has it is found.
const INVALID: u8 = 0xff;

/// The characters of the bytes from 0x80 to 0x9f. The others are those of Unicode.
const WINDOWS_1252: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";
/// The characters of the bytes from 0x80 on.
const MAC_ROMAN: &str = "ÄÅÇÉÑÖÜáàâäãåçéèêëíìîïñóòôöõúùûü†°¢£§•¶ß®©™´¨≠ÆØ∞±≤≥¥µ∂∑∏π∫ªºΩæø\
    ¿¡¬√ƒ≈∆«»…\u{a0}ÀÃÕŒœ–—“”‘’÷◊ÿŸ⁄€‹›ﬁﬂ‡·‚„‰ÂÊÁËÈÍÎÏÌÓÔ\u{f8ff}ÒÚÛÙıˆ˜¯˘˙˚¸˝˛ˇ";

/// The encoding of a text without a byte order mark. UTF-16 and UTF-32 are recognized, but the older ones cannot be
/// told apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encoding {
    /// UTF-8.
    #[default]
    Utf8,
    /// What Excel for Windows saves as CSV in Western Europe and America. It includes Latin-1.
    Windows1252,
    /// What Excel saves as CSV for the Macintosh.
    MacRoman,
}

/// How bytes become characters.
enum Decoder {
    Utf8,
    /// The characters of the bytes from 0x80 on.
    Bytes(Vec<char>),
    /// UTF-16 or UTF-32.
    Wide {
        bytes: usize,
        is_big_endian: bool,
    },
}

/// A line, without its end.
#[derive(Clone, Debug)]
pub(super) struct Line {
    /// Its number, from 1.
    pub number: u64,
    /// Its text, with U+FFFD for what is not valid.
    pub text: String,
    pub is_valid: bool,
    /// Empty at the end of the stream.
    pub end: &'static str,
}

/// The problem of a line that is not valid.
pub(super) fn invalid_unicode() -> Box<BadInput> {
    BadInput::new(
        "the text is not valid Unicode",
        "save the file as \"CSV UTF-8\", or name its encoding with --encoding windows-1252 or --encoding mac-roman; \
         iconv converts others",
    )
}

/// Reads lines.
pub(super) struct Lines<R> {
    from: BufReader<R>,
    decoder: Decoder,
    /// Bytes that are not decoded yet.
    raw: Vec<u8>,
    /// UTF-8, of which the part from `start` on is not given out yet.
    decoded: Vec<u8>,
    start: usize,
    has_ended: bool,
    number: u64,
    /// Whether only a line feed ends a line. MySQL escapes no carriage return.
    pub keeps_returns: bool,
    /// Whether the first line of such a file has ended with CRLF.
    has_crlf: bool,
}

impl<R: Read> Lines<R> {
    /// Finds the encoding. Fails for a kind of file that is often taken for CSV.
    pub(super) fn new(mut from: R, encoding: Encoding) -> io::Result<Self> {
        let mut raw = Vec::new();
        from.by_ref().take(4).read_to_end(&mut raw)?;
        let wide = |bytes, is_big_endian| Decoder::Wide { bytes, is_big_endian };
        let refused = |why| Err(io::Error::new(ErrorKind::InvalidData, why));
        // Without a mark, the zeros of the first character tell the encoding.
        let units = match (&raw[..], encoding) {
            (b"PK\x03\x04" | b"\xd0\xcf\x11\xe0", _) => {
                return refused("it is a spreadsheet's own file, or an archive: save the sheet as CSV");
            }
            ([0x1f, 0x8b, ..] | b"\x28\xb5\x2f\xfd", _) => {
                return refused("it is compressed: unpack it into a pipe, and give - as the file");
            }
            ([0xff, 0xfe, 0, 0] | [1..=0xff, 0, 0, 0], _) => wide(4, /* is_big_endian */ false),
            ([0, 0, 0xfe, 0xff] | [0, 0, 0, 1..=0xff], _) => wide(4, /* is_big_endian */ true),
            ([0xff, 0xfe, ..] | [1..=0xff, 0, ..], _) => wide(2, /* is_big_endian */ false),
            ([0xfe, 0xff, ..] | [0, 1..=0xff, ..], _) => wide(2, /* is_big_endian */ true),
            ([0xef, 0xbb, 0xbf, ..], _) | (_, Encoding::Utf8) => Decoder::Utf8,
            (_, Encoding::Windows1252) => Decoder::Bytes(WINDOWS_1252.chars().chain('\u{a0}'..='\u{ff}').collect()),
            (_, Encoding::MacRoman) => Decoder::Bytes(MAC_ROMAN.chars().collect()),
        };
        let from = BufReader::with_capacity(CHUNK_BYTES, from);
        Ok(Self {
            from,
            decoder: units,
            raw,
            decoded: Vec::new(),
            start: 0,
            has_ended: false,
            number: 0,
            keeps_returns: false,
            has_crlf: false,
        })
    }

    /// The next line; `None` at the end.
    pub(super) fn next(&mut self) -> io::Result<Option<Line>> {
        let mut length = 0;
        let mut end = loop {
            let rest = &self.decoded[self.start + length..];
            let line_end_at = rest
                .iter()
                .position(|byte| *byte == b'\n' || (*byte == b'\r' && !self.keeps_returns))
                .unwrap_or(rest.len());
            length += line_end_at;
            match &rest[line_end_at..] {
                [b'\n', ..] => break "\n",
                [b'\r', b'\n', ..] => break "\r\n",
                [b'\r', _, ..] => break "\r",
                [b'\r'] if self.has_ended => break "\r",
                [] if self.has_ended && length == 0 => return Ok(None),
                [] if self.has_ended => break "",
                _ if length > RECORD_BYTES_MAX => {
                    let why = format!("line {} has more than {} MiB", self.number + 1, RECORD_BYTES_MAX >> 20);
                    return Err(io::Error::new(ErrorKind::InvalidData, why));
                }
                _ => self.fill()?,
            }
        };
        // If only line feeds end lines, a carriage return before one is data, unless the first line has ended with CRLF
        // too.
        if self.keeps_returns
            && end == "\n"
            && (self.has_crlf || self.number == 0)
            && self.decoded[self.start..self.start + length].ends_with(b"\r")
        {
            end = "\r\n";
            length -= 1;
            self.has_crlf = true;
        }
        let bytes = &self.decoded[self.start..self.start + length];
        let (text, is_valid) = match str::from_utf8(bytes) {
            Ok(text) => (text.to_owned(), true),
            Err(_) => (String::from_utf8_lossy(bytes).into_owned(), false),
        };
        self.start += length + end.len();
        self.number += 1;
        Ok(Some(Line { number: self.number, text, is_valid, end }))
    }

    /// Reads and decodes more.
    fn fill(&mut self) -> io::Result<()> {
        self.decoded.drain(..self.start);
        self.start = 0;
        let read = match self.from.fill_buf() {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(()),
            read => read?,
        };
        self.raw.extend_from_slice(read);
        let bytes = read.len();
        self.from.consume(bytes);
        self.has_ended = bytes == 0;
        match &self.decoder {
            Decoder::Utf8 => self.decoded.append(&mut self.raw),
            Decoder::Bytes(upper) => {
                for byte in self.raw.drain(..) {
                    let letter = byte.checked_sub(0x80).map_or(char::from(byte), |at| upper[usize::from(at)]);
                    push_utf8(&mut self.decoded, Some(letter));
                }
            }
            Decoder::Wide { bytes, is_big_endian } => {
                let used = decode_wide(&self.raw, *bytes, *is_big_endian, &mut self.decoded);
                self.raw.drain(..used);
            }
        }
        if self.has_ended && !self.raw.is_empty() {
            self.decoded.push(INVALID);
        }
        Ok(())
    }
}

/// Decodes UTF-16 or UTF-32. Returns the number of bytes that it has used: the last character may be incomplete.
fn decode_wide(raw: &[u8], bytes: usize, is_big_endian: bool, to: &mut Vec<u8>) -> usize {
    let unit_at = |at: usize| {
        let unit_bytes = raw.get(at..at + bytes)?.iter();
        let join = |unit, byte: &u8| (unit << 8) | u32::from(*byte);
        Some(if is_big_endian { unit_bytes.fold(0, join) } else { unit_bytes.rfold(0, join) })
    };
    let mut used = 0;
    while let Some(mut unit) = unit_at(used) {
        if bytes == 2 && (0xd800..0xdc00).contains(&unit) {
            let Some(low) = unit_at(used + 2) else { break };
            if (0xdc00..0xe000).contains(&low) {
                unit = 0x10000 + ((unit - 0xd800) << 10) + (low - 0xdc00);
                used += 2;
            }
        }
        used += bytes;
        push_utf8(to, char::from_u32(unit));
    }
    used
}

fn push_utf8(to: &mut Vec<u8>, letter: Option<char>) {
    match letter {
        Some(letter) => to.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes()),
        None => to.push(INVALID),
    }
}
