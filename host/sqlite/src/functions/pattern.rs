//! Matches patterns of LIKE and GLOB like SQLite, and counts the work.
//!
//! SQLite's own matching needs time that grows with the product of pattern and text, in a single VM step. This is also
//! the worst case here, but every comparison is charged, so the step limit ends it.

/// An element of a pattern.
#[derive(Clone, Debug)]
enum Token {
    /// Any number of characters, including none.
    Any,
    /// One character.
    One,
    /// This character. For LIKE, an ASCII letter matches in both cases.
    Char(u32),
    /// One character in these ranges, or outside of them if `inverted`.
    Set { ranges: Vec<(u32, u32)>, inverted: bool },
}

/// A parsed pattern.
#[derive(Clone, Debug)]
pub(super) struct Pattern {
    /// `None` for a pattern that matches nothing, because a set is not closed or an escape is at the end.
    tokens: Option<Vec<Token>>,
    folds_case: bool,
}

/// Number of comparisons between two reports of work.
const WORK_PER_REPORT: u64 = 4096;

impl Pattern {
    /// Parses a pattern of LIKE. The character after `escape` is literal.
    pub(super) fn like(pattern: &[u8], escape: Option<u32>) -> Pattern {
        let mut rest = until_nul(pattern);
        let mut tokens = Vec::with_capacity(rest.len());
        let never = Pattern { tokens: None, folds_case: true };
        while let Some(c) = next_char(&mut rest) {
            if Some(c) == escape {
                let Some(c) = next_char(&mut rest) else { return never };
                tokens.push(Token::Char(c));
            } else if c == u32::from(b'%') {
                tokens.push(Token::Any);
            } else if c == u32::from(b'_') {
                tokens.push(Token::One);
            } else {
                tokens.push(Token::Char(fold_case(c)));
            }
        }
        for token in &mut tokens {
            if let Token::Char(c) = token {
                *c = fold_case(*c);
            }
        }
        Pattern { tokens: Some(tokens), folds_case: true }
    }

    /// Parses a GLOB pattern up to its first NUL. A pattern with a malformed `[` set gets no tokens, and matches
    /// nothing.
    pub(super) fn glob(pattern: &[u8]) -> Pattern {
        let mut rest = until_nul(pattern);
        let mut tokens = Vec::with_capacity(rest.len());
        while let Some(c) = next_char(&mut rest) {
            tokens.push(match u8::try_from(c) {
                Ok(b'*') => Token::Any,
                Ok(b'?') => Token::One,
                Ok(b'[') => match parse_set(&mut rest) {
                    Some(set) => set,
                    None => return Pattern { tokens: None, folds_case: false },
                },
                _ => Token::Char(c),
            });
        }
        Pattern { tokens: Some(tokens), folds_case: false }
    }

    /// Matches a text. Calls `report` with the number of comparisons, in portions. An error of `report` ends the match.
    pub(super) fn matches<E>(&self, text: &[u8], mut report: impl FnMut(u64) -> Result<(), E>) -> Result<bool, E> {
        let Some(tokens) = &self.tokens else { return Ok(false) };
        let text = until_nul(text);
        let mut work: u64 = 0;
        let mut token = 0;
        let mut rest = text;
        // Where to continue after a mismatch: at the newest `Any`, which then takes one more character.
        let mut retry: Option<(usize, &[u8])> = None;
        let matched = loop {
            work += 1;
            if work >= WORK_PER_REPORT {
                report(work)?;
                work = 0;
            }
            let mut after = rest;
            match tokens.get(token) {
                None if rest.is_empty() => break true,
                None => {}
                Some(Token::Any) => {
                    token += 1;
                    if token == tokens.len() {
                        break true;
                    }
                    retry = Some((token, rest));
                    continue;
                }
                Some(single) => {
                    // Each token takes one character, so a later start would leave too few characters as well.
                    let Some(c) = next_char(&mut after) else { break false };
                    let fits = match single {
                        Token::Any | Token::One => true,
                        Token::Char(wanted) => *wanted == if self.folds_case { fold_case(c) } else { c },
                        Token::Set { ranges, inverted } => {
                            work += ranges.len() as u64;
                            ranges.iter().any(|(first, last)| (*first..=*last).contains(&c)) != *inverted
                        }
                    };
                    if fits {
                        token += 1;
                        rest = after;
                        continue;
                    }
                }
            }
            // A mismatch: the newest `Any` takes one more character, and the tokens after it are tried again.
            let Some((retry_token, mut retry_text)) = retry else { break false };
            if next_char(&mut retry_text).is_none() {
                break false;
            }
            token = retry_token;
            rest = retry_text;
            retry = Some((retry_token, retry_text));
        };
        report(work)?;
        Ok(matched)
    }
}

/// Parses a set after its `[`.
fn parse_set(rest: &mut &[u8]) -> Option<Token> {
    let mut ranges = Vec::new();
    let mut c = next_char(rest)?;
    let inverted = c == u32::from(b'^');
    if inverted {
        c = next_char(rest)?;
    }
    if c == u32::from(b']') {
        // In the first position, `]` is literal and does not begin a range.
        ranges.push((c, c));
        c = next_char(rest)?;
    }
    let mut first = None;
    while c != u32::from(b']') {
        let ends_here = matches!(rest.first(), None | Some(b']'));
        match first {
            Some(from) if c == u32::from(b'-') && !ends_here => {
                ranges.push((from, next_char(rest)?));
                first = None;
            }
            _ => {
                ranges.push((c, c));
                first = Some(c);
            }
        }
        c = next_char(rest)?;
    }
    Some(Token::Set { ranges, inverted })
}

/// An ASCII letter in lower case; other characters unchanged.
fn fold_case(c: u32) -> u32 {
    u8::try_from(c).map_or(c, |byte| u32::from(byte.to_ascii_lowercase()))
}

/// The text up to its first NUL, where SQLite ends patterns and their texts.
pub(super) fn until_nul(text: &[u8]) -> &[u8] {
    text.get(..memchr::memchr(0, text).unwrap_or(text.len())).unwrap_or(text)
}

/// The next character as SQLite reads it: UTF-8, with fixed results for invalid bytes.
pub(super) fn next_char(rest: &mut &[u8]) -> Option<u32> {
    let (&lead, mut after) = rest.split_first()?;
    let mut c = match lead {
        // A continuation byte without a first byte counts as one character.
        0..=0xbf => {
            *rest = after;
            return Some(u32::from(lead));
        }
        0xc0..=0xdf => u32::from(lead & 0x1f),
        0xe0..=0xef => u32::from(lead & 0x0f),
        0xf0..=0xf7 => u32::from(lead & 0x07),
        0xf8..=0xfb => u32::from(lead & 0x03),
        0xfc..=0xfd => u32::from(lead & 0x01),
        0xfe..=0xff => 0,
    };
    while let Some((&byte, remaining)) = after.split_first() {
        if byte & 0xc0 != 0x80 {
            break;
        }
        c = (c << 6).wrapping_add(u32::from(byte & 0x3f));
        after = remaining;
    }
    *rest = after;
    // Overlong forms of ASCII, surrogates, and two values that are not characters.
    let is_invalid = c < 0x80 || c & 0xffff_f800 == 0xd800 || c & 0xffff_fffe == 0xfffe;
    Some(if is_invalid { 0xfffd } else { c })
}
