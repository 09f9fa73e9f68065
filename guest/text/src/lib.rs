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
pub use index::{Changes, Error};
pub use search::expanded;

/// What stands for one statement of a module.
#[derive(Debug)]
pub enum Rewritten {
    /// The statement with its searches written out.
    Search(String),
    /// Changes of the schema.
    Changes(Changes),
}

/// What stands for `sql`; `None` if it does not concern a text index.
///
/// # Errors
///
/// If it creates or drops an index and cannot do so, or if the schema cannot be read.
pub fn rewrite(conn: &rusqlite::Connection, sql: &str) -> Result<Option<Rewritten>, Error> {
    Ok(index::changes(conn, sql)?.map(Rewritten::Changes).or_else(|| expanded(sql).map(Rewritten::Search)))
}
