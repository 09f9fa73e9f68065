//! Text indexes (docs/modules/search.md). They are ordinary tables and triggers, so a store needs only two things: it
//! registers the [`FUNCTIONS`], and runs what [`rewrite`] returns instead of a module's statement.
//!
//! Indexes hold the results of this crate. A change of how texts are split needs new [`Rules`].

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod functions;
mod index;
mod keys;
mod long;
mod rules;
mod search;
mod spellings;
mod tokens;
mod words;

pub use functions::{FUNCTIONS, Function, KEYS};
pub use index::{Changes, Error};
pub use keys::{ROWS_ENDING, changes_of_keys, words_of_row};
pub use long::LIFT;
pub use rules::Rules;

/// What stands for one statement of a module.
#[derive(Debug)]
pub enum Rewritten {
    /// The statement with its searches written out.
    Search(String),
    /// Changes of the schema.
    Changes(Changes),
}

/// What stands for `sql` in an engine with these rules; `None` if it does not concern a text index.
///
/// # Errors
///
/// If it creates or drops an index and cannot do so, or those of [`expanded`].
pub fn rewrite(conn: &rusqlite::Connection, sql: &str, rules: Rules) -> Result<Option<Rewritten>, Error> {
    let search = expanded(conn, sql, rules)?.map(Rewritten::Search);
    Ok(index::changes(conn, sql, rules)?.map(Rewritten::Changes).or(search))
}

/// Whether `sql` may concern a text index. If not, [`rewrite`] returns `None` for it with any schema and any rules.
#[must_use]
pub fn may_rewrite(sql: &str) -> bool {
    tokens::mentions(sql, "text_") || index::split_create_or_drop(sql).is_some()
}

/// The statement with its searches and snippets written out; `None` if it has none.
///
/// # Errors
///
/// If it names [`LIFT`] other than as this function writes it, or if the schema cannot be read.
pub fn expanded(conn: &rusqlite::Connection, sql: &str, rules: Rules) -> Result<Option<String>, Error> {
    if !tokens::mentions(sql, "text_") {
        return Ok(None);
    }
    let lifts = rules == Rules::Latest;
    // An import runs each stored view and trigger as a module's statement.
    if tokens::mentions(sql, LIFT) && !(lifts && long::is_well_formed(sql)) {
        return Err(Error::Invalid(format!("the name {LIFT} is reserved for text indexes")));
    }
    let with_snippets = if lifts { long::with_lifted_snippets(sql) } else { None };
    let sql = with_snippets.as_deref().unwrap_or(sql);
    if !tokens::mentions(sql, search::NAME) {
        return Ok(with_snippets);
    }
    Ok(search::expand_searches(sql, &index::indexes_with_first_rules(conn)?, rules).or(with_snippets))
}
