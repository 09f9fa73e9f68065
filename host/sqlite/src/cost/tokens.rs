//! Splits SQL text into words, quoted names, signs and parentheses, like SQLite's tokenizer, as far as the cost of
//! compiling ([`super::compiling`]) and the check of definitions need it. Text that SQLite refuses may be split in any
//! way.

use std::{borrow::Cow, mem};

/// Maximum depth of parentheses that is read. SQLite allows expressions of 1000 levels.
const LEVELS_MAX: usize = 1000;

/// SQLite treats a byte order mark as a space, wherever a token begins.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// A token of SQL text. Spaces and comments are not tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Token<'s> {
    /// A keyword, a name or a number.
    Word(&'s str),
    /// A quoted name, without its quotes.
    Quoted(Cow<'s, str>),
    /// A text, without its quotes. SQLite treats it as a name where only a name can be.
    Text(Cow<'s, str>),
    /// Any other byte.
    Sign(u8),
}

impl Token<'_> {
    /// Whether the token is this keyword.
    pub(crate) fn is(&self, keyword: &str) -> bool {
        matches!(self, Token::Word(word) if word.eq_ignore_ascii_case(keyword))
    }

    /// The token's length without quotes, in bytes.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Token::Word(word) => word.len(),
            Token::Quoted(text) | Token::Text(text) => text.len(),
            Token::Sign(_) => 1,
        }
    }

    /// The token in lower case, if it can be a name or a keyword.
    pub(crate) fn name(&self) -> Option<String> {
        match self {
            Token::Word(word) if word.starts_with(|first: char| first.is_ascii_digit()) => None,
            Token::Word(word) => Some(word.to_ascii_lowercase()),
            Token::Quoted(name) | Token::Text(name) => Some(name.to_ascii_lowercase()),
            Token::Sign(_) => None,
        }
    }
}

/// A token, or the content of two parentheses.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Part<'s> {
    Token(Token<'s>),
    Group(Vec<Part<'s>>),
}

impl<'s> Part<'s> {
    /// The parts of a text; `None` if its parentheses are too deep.
    pub(crate) fn parse(sql: &'s str) -> Option<Vec<Part<'s>>> {
        let mut current_group = Vec::new();
        let mut enclosing_groups = Vec::new();
        for token in Tokens::new(sql) {
            match token {
                Token::Sign(b'(') if enclosing_groups.len() == LEVELS_MAX => return None,
                Token::Sign(b'(') => enclosing_groups.push(mem::take(&mut current_group)),
                Token::Sign(b')') => {
                    if let Some(enclosing) = enclosing_groups.pop() {
                        let inside = mem::replace(&mut current_group, enclosing);
                        current_group.push(Part::Group(inside));
                    }
                }
                // Drops the schema's name: there is only one.
                Token::Sign(b'.')
                    if current_group
                        .last()
                        .is_some_and(|part: &Part<'_>| part.name().is_some_and(|name| name == "main")) =>
                {
                    current_group.pop();
                }
                token => current_group.push(Part::Token(token)),
            }
        }
        while let Some(enclosing) = enclosing_groups.pop() {
            let inside = mem::replace(&mut current_group, enclosing);
            current_group.push(Part::Group(inside));
        }
        Some(current_group)
    }

    /// Whether the part is this keyword.
    pub(crate) fn is(&self, keyword: &str) -> bool {
        matches!(self, Part::Token(token) if token.is(keyword))
    }

    pub(crate) fn is_any(&self, keywords: &[&str]) -> bool {
        keywords.iter().any(|keyword| self.is(keyword))
    }

    pub(crate) fn is_sign(&self, sign: u8) -> bool {
        *self == Part::Token(Token::Sign(sign))
    }

    /// The token's name, as in [`Token::name`]; `None` for a group.
    pub(crate) fn name(&self) -> Option<String> {
        if let Part::Token(token) = self { token.name() } else { None }
    }

    /// The parts between the parentheses; `None` for a token.
    pub(super) fn group(&self) -> Option<Vec<&Part<'s>>> {
        if let Part::Group(inside) = self { Some(inside.iter().collect()) } else { None }
    }
}

/// An iterator over the tokens of a text.
pub(crate) struct Tokens<'s> {
    rest: &'s str,
}

impl<'s> Tokens<'s> {
    pub(crate) fn new(sql: &'s str) -> Tokens<'s> {
        Tokens { rest: sql }
    }

    /// The text after the last token that was taken.
    pub(crate) fn rest(&self) -> &'s str {
        self.rest
    }

    /// Takes the next `bytes` bytes, which must end at a character's end.
    fn take(&mut self, bytes: usize) -> &'s str {
        let (taken, rest) = self.rest.split_at_checked(bytes).unwrap_or((self.rest, ""));
        self.rest = rest;
        taken
    }

    /// Skips the text up to and including `last`, which is searched after the first two bytes. Skips all text if `last`
    /// does not occur.
    fn skip_to(&mut self, last: &str) {
        let end = self.rest.get(2..).and_then(|rest| rest.find(last)).map(|at| at + 2 + last.len());
        self.take(end.unwrap_or(self.rest.len()));
    }

    /// Takes a quoted text. In it the closing quote is written twice, unless it is a bracket.
    fn take_quoted(&mut self, close: char) -> Cow<'s, str> {
        self.take(1);
        let text = self.rest;
        let mut end = 0;
        while let Some(at) = text.get(end..).and_then(|rest| rest.find(close)) {
            end += at;
            if close == ']' || !text.get(end + 1..).is_some_and(|rest| rest.starts_with(close)) {
                let quoted = self.take(end);
                self.take(1);
                return if quoted.contains(close) {
                    Cow::Owned(quoted.replace(&format!("{close}{close}"), &close.to_string()))
                } else {
                    Cow::Borrowed(quoted)
                };
            }
            end += 2;
        }
        Cow::Borrowed(self.take(text.len()))
    }
}

impl<'s> Iterator for Tokens<'s> {
    type Item = Token<'s>;

    fn next(&mut self) -> Option<Token<'s>> {
        loop {
            if let Some(rest) = self.rest.strip_prefix(BYTE_ORDER_MARK) {
                self.rest = rest;
                continue;
            }
            let first = *self.rest.as_bytes().first()?;
            match first {
                b' ' | b'\t'..=b'\r' => {
                    self.take(1);
                }
                b'-' if self.rest.starts_with("--") => self.skip_to("\n"),
                b'/' if self.rest.starts_with("/*") => self.skip_to("*/"),
                b'\'' => return Some(Token::Text(self.take_quoted('\''))),
                b'"' | b'`' => return Some(Token::Quoted(self.take_quoted(char::from(first)))),
                b'[' => return Some(Token::Quoted(self.take_quoted(']'))),
                _ if is_word_byte(first) => {
                    let end = self.rest.bytes().position(|byte| !is_word_byte(byte)).unwrap_or(self.rest.len());
                    return Some(Token::Word(self.take(end)));
                }
                _ => {
                    self.take(1);
                    return Some(Token::Sign(first));
                }
            }
        }
    }
}

/// Whether SQLite allows this byte in a name.
pub(super) fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$') || !byte.is_ascii()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_in_every_kind_of_quotes_and_never_in_comments() {
        let quoted = |name: &'static str| Token::Quoted(Cow::Borrowed(name));
        let text = |text: &'static str| Token::Text(Cow::Borrowed(text));
        let tokens = |sql: &'static str| Tokens::new(sql).collect::<Vec<_>>();
        assert_eq!(tokens("a, é$1"), [Token::Word("a"), Token::Sign(b','), Token::Word("é$1")]);
        assert_eq!(tokens("\u{feff}a -- b\n/* c */ d"), [Token::Word("a"), Token::Word("d")]);
        assert_eq!(tokens("'a''b' \"c\" `d` [e\"]"), [text("a'b"), quoted("c"), quoted("d"), quoted("e\"")]);
        assert_eq!(tokens("'' 'a"), [text(""), text("a")]);
        assert_eq!(tokens("/*/ a */ b"), [Token::Word("b")]);
        assert_eq!(tokens("a -- b"), [Token::Word("a")]);
    }

    #[test]
    fn parentheses_make_groups_up_to_a_depth() {
        let word = |word: &'static str| Part::Token(Token::Word(word));
        let expected = vec![word("a"), Part::Group(vec![word("b"), Part::Group(vec![])]), word("c")];
        assert_eq!(Part::parse("a (b ()) c"), Some(expected));
        assert_eq!(Part::parse("Main.a"), Some(vec![word("a")]));
        assert_eq!(Part::parse("a (b"), Some(vec![word("a"), Part::Group(vec![word("b")])]));
        assert!(Part::parse(&"(".repeat(LEVELS_MAX)).is_some());
        assert_eq!(Part::parse(&"(".repeat(LEVELS_MAX + 1)), None);
    }
}
