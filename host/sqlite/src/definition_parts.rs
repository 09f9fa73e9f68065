//! Splits the definition of a schema object into parts that can be compared.

use std::{collections::BTreeSet, mem};

use crate::{
    cost::tokens::{Token, Tokens},
    names::quote,
};

/// The columns, the constraints and the options of a CREATE TABLE, each [normalized](normalized_definition).
#[must_use]
pub fn table_parts(sql: &str) -> Vec<String> {
    split_table(sql).into_iter().map(|part| spell(part.into_iter())).collect()
}

/// The CHECK constraints of a CREATE TABLE, and the collations of its columns, which no pragma lists. Each is
/// [normalized](normalized_definition), and is the same whether a column or the table declares it.
#[must_use]
pub fn checks_and_collations(sql: &str) -> BTreeSet<String> {
    let mut clauses = BTreeSet::new();
    for part in split_table(sql) {
        let mut rest = &part[..];
        while let [first, others @ ..] = rest {
            let mut length = first_length(rest);
            if first.is("check") {
                length += first_length(others);
                clauses.insert(spell(rest[..length].iter().cloned()));
            } else if first.is("collate")
                && let Some(name) = others.first().and_then(Token::name).filter(|name| name != "binary")
            {
                clauses.insert(format!("{} collate {name}", spell(part.iter().take(1).cloned())));
            }
            rest = &rest[length..];
        }
    }
    clauses
}

/// The number of tokens up to the parenthesis that closes the first one; 1 if that is no parenthesis.
fn first_length(tokens: &[Token<'_>]) -> usize {
    let mut depth = 0;
    let end = tokens.iter().position(|token| {
        depth += i32::from(*token == Token::Sign(b'(')) - i32::from(*token == Token::Sign(b')'));
        depth <= 0
    });
    end.map_or(tokens.len(), |end| end + 1)
}

fn split_table(sql: &str) -> Vec<Vec<Token<'_>>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut depth = 0_usize;
    for token in Tokens::new(sql).skip_while(|token| *token != Token::Sign(b'(')).skip(1) {
        match token {
            Token::Sign(b',' | b')') if depth == 0 => {
                parts.push(mem::take(&mut part));
                continue;
            }
            Token::Sign(b'(') => depth += 1,
            Token::Sign(b')') => depth -= 1,
            _ => {}
        }
        part.push(token);
    }
    if !part.is_empty() {
        parts.push(part);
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
