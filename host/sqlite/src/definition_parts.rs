//! Splits the definition of a schema object into parts that can be compared.

use crate::{
    cost::tokens::{Token, Tokens},
    names::quote,
};

/// The columns, the constraints and the options of a CREATE TABLE, each [normalized](normalized_definition).
#[must_use]
pub fn table_parts(sql: &str) -> Vec<String> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut depth = 0_usize;
    for token in Tokens::new(sql).skip_while(|token| *token != Token::Sign(b'(')).skip(1) {
        match token {
            Token::Sign(b',' | b')') if depth == 0 => {
                parts.push(spell(part.drain(..)));
                continue;
            }
            Token::Sign(b'(') => depth += 1,
            Token::Sign(b')') => depth -= 1,
            _ => {}
        }
        part.push(token);
    }
    if !part.is_empty() {
        parts.push(spell(part.into_iter()));
    }
    parts
}

/// A definition in lower case, without comments, and with only the spaces and quotes that it needs. Texts stay as they
/// are.
#[must_use]
pub fn normalized_definition(sql: &str) -> String {
    spell(Tokens::new(sql))
}

fn spell<'s>(tokens: impl Iterator<Item = Token<'s>>) -> String {
    let mut text = String::new();
    let mut needs_space = false;
    for token in tokens {
        if needs_space && !matches!(token, Token::Sign(_)) {
            text.push(' ');
        }
        needs_space = !matches!(token, Token::Sign(sign) if sign != b',' && sign != b')');
        match token {
            Token::Word(word) => text += &word.to_ascii_lowercase(),
            Token::Quoted(name) if name.chars().all(|letter| letter.is_alphanumeric() || letter == '_') => {
                text += &name.to_ascii_lowercase();
            }
            Token::Quoted(name) => text += &quote(&name.to_ascii_lowercase()),
            Token::Text(literal) => text.extend(["'", &literal.replace('\'', "''"), "'"]),
            Token::Sign(sign) => text.push(sign.into()),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_split_at_its_own_commas() {
        let sql = "CREATE TABLE \"t(\" (\"A\" TEXT DEFAULT 'It''s, )', -- one, two\n [b c] CHECK (A IN (1,2)), \
                   UNIQUE(a, [b c])) STRICT, WITHOUT ROWID";
        let parts = ["a text default 'It''s, )'", "\"b c\" check(a in(1, 2))", "unique(a, \"b c\")", "strict"];
        assert_eq!(table_parts(sql), [&parts[..], &["without rowid"]].concat());
    }
}
