//! JSON as a tree in which each number is still its text: only a field's type says how to read that.

use std::borrow::Cow;

use serde::de::IgnoredAny;

use crate::mismatch::{Mismatch, excerpt};

/// Maximum number of lists and objects inside each other. It protects the stack.
pub(crate) const DEPTH_MAX: usize = 128;

/// The members of an object, in the order of the text.
pub(crate) type Members<'j> = [(Cow<'j, str>, Json<'j>)];

/// A value.
pub(crate) enum Json<'j> {
    Null,
    Bool(bool),
    Number(&'j str),
    Text(Cow<'j, str>),
    List(Vec<Json<'j>>),
    Object(Vec<(Cow<'j, str>, Json<'j>)>),
}

impl Json<'_> {
    /// The error for finding this value where `expected` should be.
    pub(crate) fn mismatch(&self, expected: &str) -> Mismatch {
        let found = match self {
            Self::Null => "null".to_owned(),
            Self::Bool(truth) => truth.to_string(),
            Self::Number(number) => excerpt(number),
            Self::Text(text) => format!("\"{}\"", excerpt(text)),
            Self::List(_) => "a list".to_owned(),
            Self::Object(_) => "an object".to_owned(),
        };
        Mismatch::new(format_args!("expected {expected}, but found {found}"))
    }
}

/// Parses a whole text.
pub(crate) fn parse(json: &[u8]) -> Result<Json<'_>, Mismatch> {
    let text = str::from_utf8(json).map_err(|error| Mismatch::new(format!("it must be UTF-8: {error}")))?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    // This checks the syntax, so that the reader need only find the tokens.
    serde_json::from_str::<IgnoredAny>(text).map_err(Mismatch::new)?;
    Reader(text).value(0)
}

/// The rest of a text that is valid JSON.
struct Reader<'j>(&'j str);

impl<'j> Reader<'j> {
    /// Skips spaces and separators, and then consumes `token` if it is next. Returns whether it was.
    fn consume(&mut self, token: &str) -> bool {
        self.0 = self.0.trim_start_matches([' ', '\t', '\n', '\r', ',', ':']);
        self.0.strip_prefix(token).map(|rest| self.0 = rest).is_some()
    }

    /// Consumes the next `bytes` bytes. Taking none is an error, so that every loop of the reader makes progress.
    fn take(&mut self, bytes: usize) -> Result<&'j str, Mismatch> {
        match self.0.split_at_checked(bytes) {
            Some((token, rest)) if bytes > 0 => {
                self.0 = rest;
                Ok(token)
            }
            _ => Err(Mismatch::new("the JSON is incomplete")),
        }
    }

    /// Consumes the next value, which is within `depth` lists and objects.
    fn value(&mut self, depth: usize) -> Result<Json<'j>, Mismatch> {
        let is_list = self.consume("[");
        if !is_list && !self.consume("{") {
            return self.scalar();
        }
        if depth >= DEPTH_MAX {
            return Err(Mismatch::new(format_args!(
                "recursion limit exceeded: there are more than {DEPTH_MAX} levels"
            )));
        }
        let mut elements = Vec::new();
        let mut members = Vec::new();
        while !self.consume(if is_list { "]" } else { "}" }) {
            if is_list {
                elements.push(self.value(depth + 1)?)
            } else {
                members.push((self.text()?, self.value(depth + 1)?))
            }
        }
        Ok(if is_list { Json::List(elements) } else { Json::Object(members) })
    }

    /// Consumes a value that is neither an object nor a list. The text is known to be valid JSON, so a word that is no
    /// keyword is a number.
    fn scalar(&mut self) -> Result<Json<'j>, Mismatch> {
        if self.0.starts_with('"') {
            return self.text().map(Json::Text);
        }
        let end = self.0.find([' ', '\t', '\n', '\r', ',', ']', '}']).unwrap_or(self.0.len());
        Ok(match self.take(end)? {
            "null" => Json::Null,
            "true" => Json::Bool(true),
            "false" => Json::Bool(false),
            number => Json::Number(number),
        })
    }

    /// Consumes a string with its quotes. It is borrowed from the text unless it has escapes.
    fn text(&mut self) -> Result<Cow<'j, str>, Mismatch> {
        let bytes = self.0.as_bytes();
        let mut end = 1;
        let mut has_escapes = false;
        while let Some(byte) = bytes.get(end).filter(|byte| **byte != b'"') {
            has_escapes |= *byte == b'\\';
            end += if *byte == b'\\' { 2 } else { 1 };
        }
        let token = self.take(end + 1)?;
        if !has_escapes {
            return Ok(token.trim_matches('"').into());
        }
        let unpaired = |_| Mismatch::new(format_args!("the text {} has half of a surrogate pair", excerpt(token)));
        serde_json::from_str::<String>(token).map(Cow::Owned).map_err(unpaired)
    }
}
