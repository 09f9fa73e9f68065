//! Parses one JSON object (RFC 8259). Numbers and nested values keep their text, so that no digit is lost.

use std::borrow::Cow;

/// Maximum depth of nested values. It bounds the recursion.
const DEPTH_MAX: usize = 200;

/// What is expected after half of a surrogate pair.
pub(super) const OTHER_HALF: &str = "the other half of a character";

/// The value of a member.
#[derive(Debug)]
pub(super) enum Json<'a> {
    Null,
    Bool(bool),
    Number(&'a str),
    String(Cow<'a, str>),
    /// An object or an array.
    Nested(&'a str),
}

/// A key and its value.
pub(super) type Member<'a> = (Cow<'a, str>, Json<'a>);

/// What was expected, and at which character, from 1.
#[derive(Debug)]
pub(super) struct SyntaxError {
    pub expected: &'static str,
    pub at: usize,
}

/// The members of the object that a text consists of.
pub(super) fn parse_object(text: &str) -> Result<Vec<Member<'_>>, SyntaxError> {
    let mut parser = Parser { rest: text };
    let mut members = Vec::new();
    let depth = 0;
    let parsed = parser.members(depth, &mut |member| members.push(member)).and_then(|()| {
        parser.skip_spaces();
        if parser.rest.is_empty() { Ok(members) } else { Err("the end of the line") }
    });
    parsed.map_err(|expected| SyntaxError { expected, at: text.chars().count() - parser.rest.chars().count() + 1 })
}

/// Fails with what was expected at the beginning of `rest`.
type ParseResult<T> = Result<T, &'static str>;

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn skip_spaces(&mut self) {
        self.rest = self.rest.trim_start_matches([' ', '\t']);
    }

    /// Skips spaces, and consumes a token if it comes next. Returns whether it did.
    fn take(&mut self, token: &str) -> bool {
        self.skip_spaces();
        self.take_here(token)
    }

    /// Like [`Self::take`], without skipping spaces.
    fn take_here(&mut self, token: &str) -> bool {
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    /// The text that was taken since `before` was the rest.
    fn consumed_since(&self, before: &'a str) -> &'a str {
        &before[..before.len() - self.rest.len()]
    }

    /// Consumes a token, or fails with what was `expected`.
    fn expect(&mut self, token: &str, expected: &'static str) -> ParseResult<()> {
        if self.take(token) { Ok(()) } else { Err(expected) }
    }

    /// Consumes an object, and calls `on_member` with each of its members.
    fn members(&mut self, depth: usize, on_member: &mut dyn FnMut(Member<'a>)) -> ParseResult<()> {
        self.expect("{", "{")?;
        self.items("}", ", or }", |parser| {
            parser.expect("\"", "a key in double quotes")?;
            let key = parser.string()?;
            parser.expect(":", ":")?;
            parser.value(depth).map(|value| on_member((key, value)))
        })
    }

    /// Consumes items with commas between them, and the token `end`. Fails with `expected` if neither follows an item.
    fn items(
        &mut self,
        end: &str,
        expected: &'static str,
        mut item: impl FnMut(&mut Self) -> ParseResult<()>,
    ) -> ParseResult<()> {
        if self.take(end) {
            return Ok(());
        }
        loop {
            item(self)?;
            if !self.take(",") {
                return self.expect(end, expected);
            }
        }
    }

    /// Consumes one value, which is nested `depth` levels deep. An object or a list is checked, and returned as its
    /// text. The error says what was expected.
    fn value(&mut self, depth: usize) -> ParseResult<Json<'a>> {
        self.skip_spaces();
        let before = self.rest;
        match before.as_bytes().first() {
            Some(b'{' | b'[') if depth >= DEPTH_MAX => return Err("fewer levels"),
            Some(b'{') => self.members(depth + 1, &mut drop)?,
            Some(b'-' | b'0'..=b'9') => return self.number().map(|()| Json::Number(self.consumed_since(before))),
            _ if self.take_here("\"") => return self.string().map(Json::String),
            _ if self.take_here("[") => self.items("]", ", or ]", |parser| parser.value(depth + 1).map(drop))?,
            _ if self.take_here("null") => return Ok(Json::Null),
            _ if self.take_here("true") => return Ok(Json::Bool(true)),
            _ if self.take_here("false") => return Ok(Json::Bool(false)),
            _ => return Err("a value"),
        }
        Ok(Json::Nested(self.consumed_since(before)))
    }

    /// Consumes a number, and only checks its syntax. The caller takes the consumed text.
    fn number(&mut self) -> ParseResult<()> {
        self.take_here("-");
        if !self.take_here("0") {
            self.digits()?;
        }
        if self.take_here(".") {
            self.digits()?;
        }
        if self.take_here("e") || self.take_here("E") {
            self.rest = self.rest.strip_prefix(['+', '-']).unwrap_or(self.rest);
            self.digits()?;
        }
        Ok(())
    }

    fn digits(&mut self) -> ParseResult<()> {
        let before = self.rest;
        self.rest = before.trim_start_matches(|letter: char| letter.is_ascii_digit());
        if self.consumed_since(before).is_empty() { Err("a digit") } else { Ok(()) }
    }

    /// The rest of a string, after its opening quote.
    fn string(&mut self) -> ParseResult<Cow<'a, str>> {
        let mut text = Cow::Borrowed("");
        loop {
            let end = self.rest.bytes().position(|byte| matches!(byte, b'"' | b'\\' | ..b' '));
            let (plain, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
            text += plain;
            self.rest = rest;
            if self.take_here("\"") {
                return Ok(text);
            }
            if !self.take_here("\\") {
                return Err("a closing quote");
            }
            // An escape with four valid digits can only fail by being half of a surrogate pair.
            let is_half =
                self.rest.get(..5).and_then(|escape| u16::from_str_radix(escape.strip_prefix('u')?, 16).ok()).is_some();
            text.to_mut().push(self.escaped().ok_or(if is_half { OTHER_HALF } else { "a valid escape" })?);
        }
    }

    /// The character of an escape, after its backslash.
    fn escaped(&mut self) -> Option<char> {
        let (letter, rest) = self.rest.split_at_checked(1)?;
        self.rest = rest;
        match letter {
            "\"" | "\\" | "/" => letter.chars().next(),
            "b" => Some('\u{8}'),
            "f" => Some('\u{c}'),
            "n" => Some('\n'),
            "r" => Some('\r'),
            "t" => Some('\t'),
            "u" => {
                let first = self.utf16_unit()?;
                let second =
                    if (0xd800..0xdc00).contains(&first) && self.take_here("\\u") { self.utf16_unit() } else { None };
                char::decode_utf16([first].into_iter().chain(second)).next()?.ok()
            }
            _ => None,
        }
    }

    fn utf16_unit(&mut self) -> Option<u16> {
        let (digits, rest) = self.rest.split_at_checked(4).filter(|(digits, _)| !digits.starts_with('+'))?;
        self.rest = rest;
        u16::from_str_radix(digits, 16).ok()
    }
}
