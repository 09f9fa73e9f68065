//! The definition of a UNIQUE index, and the query that finds its duplicates. SQLite names the columns of a key, but
//! has its expressions and the condition of a partial index only in the text of the definition.

use rusqlite::{Connection, OptionalExtension as _};

use crate::{
    cost::tokens::{Token, Tokens},
    names::quote,
};

/// A UNIQUE index of the guest, also the one of a constraint or a primary key.
pub(super) struct UniqueIndex {
    pub name: String,
    pub table: String,
    terms: Vec<KeyTerm>,
    /// The WHERE clause of a partial index, without that word.
    pub condition: Option<String>,
}

/// A column or an expression in a key.
struct KeyTerm {
    /// The column's name, or the expression's text.
    text: String,
    is_column: bool,
    collation: String,
}

impl KeyTerm {
    /// An expression with its value, which compares as in the index.
    fn to_sql(&self) -> String {
        let value = if self.is_column { quote(&self.text) } else { format!("({})", self.text) };
        format!("{value} COLLATE {}", quote(&self.collation))
    }

    /// As the definition of an index would have it. An expression's text has its own collation.
    fn describe(&self) -> String {
        if self.is_column && !self.collation.eq_ignore_ascii_case("BINARY") {
            format!("{} COLLATE {}", self.text, self.collation)
        } else {
            self.text.clone()
        }
    }
}

impl UniqueIndex {
    /// All of them, by name.
    pub fn all(conn: &Connection) -> rusqlite::Result<Vec<UniqueIndex>> {
        let mut statement = conn.prepare(
            "SELECT name FROM sqlite_schema WHERE type = 'index' AND substr(tbl_name, 1, 11) <> '_telegraft_' ORDER BY name",
        )?;
        let names: Vec<String> = statement.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
        names.iter().filter_map(|name| UniqueIndex::named(conn, name).transpose()).collect()
    }

    /// The index with this name; `None` if there is none, or it is not UNIQUE.
    pub fn named(conn: &Connection, name: &str) -> rusqlite::Result<Option<UniqueIndex>> {
        // Only constraints make indexes without a text, and SQLite normalizes the first words of the others.
        let select = "SELECT tbl_name, coalesce(sql, '') FROM sqlite_schema \
                      WHERE type = 'index' AND name = ?1 AND (sql IS NULL OR substr(sql, 1, 14) = 'CREATE UNIQUE ')";
        let found = conn.query_row(select, [name], |row| Ok((row.get(0)?, row.get::<_, String>(1)?))).optional()?;
        let Some((table, sql)) = found else { return Ok(None) };
        let definition = IndexText::parse(&sql);
        let mut term_texts = definition.terms.into_iter();
        let mut columns = conn.prepare("SELECT name, coll FROM pragma_index_xinfo(?1) WHERE key ORDER BY seqno")?;
        let terms = columns.query_map([name], |row| {
            let column: Option<String> = row.get(0)?;
            let expression = term_texts.next().unwrap_or_default();
            let is_column = column.is_some();
            Ok(KeyTerm { text: column.unwrap_or_else(|| expression.to_owned()), is_column, collation: row.get(1)? })
        })?;
        let terms = terms.collect::<Result<_, _>>()?;
        Ok(Some(UniqueIndex {
            name: name.to_owned(),
            table,
            terms,
            condition: definition.condition.map(str::to_owned),
        }))
    }

    /// The key's columns and expressions, for people.
    pub fn describe_key(&self) -> String {
        self.terms.iter().map(KeyTerm::describe).collect::<Vec<_>>().join(", ")
    }

    /// The query for the first key that several rows have, among the rows that meet the further `conditions`.
    pub fn duplicate_query(&self, conditions: &[String]) -> String {
        let values: Vec<String> = self.terms.iter().map(KeyTerm::to_sql).collect();
        let mut all_conditions: Vec<String> = values.iter().map(|value| format!("{value} IS NOT NULL")).collect();
        all_conditions.extend(self.condition.iter().map(|condition| format!("({condition})")));
        all_conditions.extend_from_slice(conditions);
        let positions: Vec<String> = (1..=values.len()).map(|position| position.to_string()).collect();
        format!(
            "SELECT {} FROM main.{} WHERE {} GROUP BY {} HAVING count(*) > 1 LIMIT 1",
            values.join(", "),
            quote(&self.table),
            all_conditions.join(" AND "),
            positions.join(", ")
        )
    }

    /// The conditions for the rows with one key. `value_at` returns the SQL for the key's value at a position.
    pub fn key_conditions(&self, value_at: impl Fn(usize) -> String) -> Vec<String> {
        let condition = |position: usize, term: &KeyTerm| {
            let value = value_at(position);
            if position + 1 < self.terms.len() {
                format!("{} = {value}", term.to_sql())
            } else {
                // With `=` for the whole key, SQLite would stop at the first row.
                format!("{} BETWEEN {value} AND {value}", term.to_sql())
            }
        };
        self.terms.iter().enumerate().map(|(position, term)| condition(position, term)).collect()
    }
}

/// The parts of the text of CREATE INDEX.
#[derive(Debug, Default, PartialEq)]
struct IndexText<'s> {
    /// The terms of the key, without ASC and DESC.
    terms: Vec<&'s str>,
    condition: Option<&'s str>,
}

impl<'s> IndexText<'s> {
    fn parse(sql: &'s str) -> IndexText<'s> {
        let mut parsed = IndexText::default();
        let mut tokens = Tokens::new(sql);
        let offset = |tokens: &Tokens<'_>| sql.len() - tokens.rest().len();
        let text = |start: usize, end: usize| sql.get(start..end).unwrap_or_default().trim();
        tokens.find(|token| *token == Token::Sign(b'('));
        let mut depth = 1;
        let mut term_start = offset(&tokens);
        let mut term_end = term_start;
        while depth > 0
            && let Some(token) = tokens.next()
        {
            if depth == 1 && matches!(token, Token::Sign(b',' | b')')) {
                parsed.terms.push(text(term_start, term_end));
                term_start = offset(&tokens);
            }
            match token {
                Token::Sign(b'(') => depth += 1,
                Token::Sign(b')') => depth -= 1,
                _ => {}
            }
            if !token.is("asc") && !token.is("desc") {
                term_end = offset(&tokens);
            }
        }
        if tokens.next().is_some_and(|token| token.is("where")) {
            // The text may end with a comment.
            let start = offset(&tokens);
            let mut end = start;
            while tokens.next().is_some() {
                end = offset(&tokens);
            }
            parsed.condition = Some(text(start, end));
        }
        parsed
    }
}
