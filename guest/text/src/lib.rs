//! Text indexes (docs/modules/search.md). They are ordinary tables and triggers, so a store needs only two things: it registers
//! the [`FUNCTIONS`], and runs what [`rewrite`] returns instead of a module's statement.
//!
//! Indexes hold the results of this crate. A change of how texts are split needs a migration of them.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod functions;
mod index;
mod search;
mod tokens;
mod words;

pub use functions::{FUNCTIONS, Function};
pub use index::Error;

/// The statements that stand for `sql`; `None` if it says nothing about text indexes.
///
/// # Errors
///
/// If it creates or drops an index and cannot do so, or if the schema cannot be read.
pub fn rewrite(conn: &rusqlite::Connection, sql: &str) -> Result<Option<Vec<String>>, Error> {
    Ok(index::statements(conn, sql)?.or_else(|| Some(vec![search::expanded(sql)?])))
}
