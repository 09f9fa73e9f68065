//! Splits SQL into tokens, as far as it takes to find the statements and calls of text indexes outside of texts and
//! comments.

use std::iter;

/// A word, a quoted name, a text, or one other character.
#[derive(Clone, Copy)]
pub(crate) struct Token<'s> {
    pub text: &'s str,
    /// The byte of the statement at which it begins.
    pub at: usize,
}

impl Token<'_> {
    /// Whether it is this keyword or sign.
    pub(crate) fn is(&self, keyword: &str) -> bool {
        self.text.eq_ignore_ascii_case(keyword)
    }

    /// The name that it is, without quotes.
    pub(crate) fn name(&self) -> Option<String> {
        let inside = |close| self.text[1..].strip_suffix(close);
        match self.text.chars().next()? {
            '[' => inside(']').map(str::to_owned),
            quote @ ('"' | '`' | '\'') => Some(inside(quote)?.replace(&format!("{quote}{quote}"), &quote.to_string())),
            first => is_in_word(first).then(|| self.text.to_owned()),
        }
    }
}

fn is_in_word(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '$') || !character.is_ascii()
}

/// A name in quotes.
pub(crate) fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// How often a name that begins with `text_` occurs anywhere in a statement, in any case.
pub(crate) fn occurrences(sql: &str, name: &str) -> usize {
    let around = |at: usize| sql.get(at.checked_sub("text".len())?..)?.get(..name.len());
    sql.match_indices('_').filter(|(at, _)| around(*at).is_some_and(|found| found.eq_ignore_ascii_case(name))).count()
}

/// Whether such a name occurs.
pub(crate) fn mentions(sql: &str, name: &str) -> bool {
    occurrences(sql, name) > 0
}

/// The length in bytes of the token, comment or white space with which `rest` begins, and whether it is a token.
/// `first` is the first character of `rest`.
fn scan_next(rest: &str, first: char) -> (usize, bool) {
    let through = |from: usize, last: &str| rest[from..].find(last).map_or(rest.len(), |at| from + at + last.len());
    match first {
        '-' if rest.starts_with("--") => (through(2, "\n"), false),
        '/' if rest.starts_with("/*") => (through(2, "*/"), false),
        ' ' | '\t'..='\r' | '\u{feff}' => (first.len_utf8(), false),
        '[' => (through(1, "]"), true),
        '\'' | '"' | '`' => {
            let mut end = 0;
            // Within the quotes, a quote is written twice.
            while rest[end..].starts_with(first) {
                end = through(end + 1, &rest[..1]);
            }
            (end, true)
        }
        _ if is_in_word(first) => (rest.find(|next| !is_in_word(next)).unwrap_or(rest.len()), true),
        _ => (1, true),
    }
}

/// The tokens of a statement.
pub(crate) fn tokens(sql: &str) -> impl Iterator<Item = Token<'_>> {
    let mut end = 0;
    iter::from_fn(move || {
        loop {
            let at = end;
            let rest = &sql[end..];
            let (length, is_token) = scan_next(rest, rest.chars().next()?);
            end += length;
            if is_token {
                return Some(Token { text: &rest[..length], at });
            }
        }
    })
}
