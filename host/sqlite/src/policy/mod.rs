//! The SQL that a guest may use: an allow-list in three layers.
//!
//! 1. **Text.** A guest's statement that names anything beginning with `_telegraft_`, or with `sqlite_` (other than
//!    `sqlite_sequence` and `sqlite_version`), is refused before SQLite sees it. SQL cannot compute an identifier, so
//!    this alone keeps a guest from naming the host's tables by any means (`ALTER … RENAME TO`, views, triggers). It
//!    also keeps guest statements and host statements apart in the statement cache: every statement of the host
//!    contains `_telegraft_`. The one exception is `_telegraft_files`, which the host replaces by a subquery first.
//! 2. **Authorizer.** SQLite reports each action of a statement while it compiles it. Only allowed actions pass.
//! 3. **Functions.** Every function that SQLite has registered and that a module may not use is replaced by one that
//!    returns an error, because SQLite does not call the authorizer everywhere in a schema. Functions that would ask
//!    the host for the time or for randomness are replaced by ones that ask the log entry. [`crate::functions`] has the
//!    lists.
//!
//! Refused because replicas could differ: `changes`, `total_changes`, `last_insert_rowid` (a connection's history),
//! PRAGMA, EXPLAIN, ANALYZE (plans would depend on it), virtual tables. Refused because the transaction is the host's:
//! BEGIN, COMMIT, ROLLBACK, SAVEPOINT, ATTACH, temporary tables, VACUUM.

mod authorizer;
mod columns;
mod ticks;

pub(crate) use authorizer::{Compiling, CreatedObject, Mode, Policy, TOO_COMPLEX, install, install_for_queries};
pub(crate) use columns::{SAME_NAMES_REFUSAL, has_random_names, tables_with_random_names};
