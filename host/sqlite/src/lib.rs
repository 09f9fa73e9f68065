//! Deterministic SQL: SQLite with the same results and the same costs on every replica.
//!
//! A replicated state machine cannot run arbitrary SQL: `SELECT random()` differs from host to host, an endless
//! statement never returns, and the schema table shows the host's own tables. This crate opens SQLite so that untrusted
//! statements (those of a *guest*) can run on it. Functions whose results could differ are refused or computed from the
//! log entry, and all work is charged in steps that are the same on every host. The crate knows nothing about Wasm,
//! consensus, or the origin of statements.
//!
//! ```text
//! let mut database = Database::open_writer(path)?;
//! database.begin()?;                                   // a transaction: always the host's
//! database.host().execute_batch("…")?;                 // the host's own statements: anything goes
//! database.enter_guest(&limits, &stamp);               // from here on the connection is the guest's
//! database.query("SELECT …", &[Value::Integer(7)])?;   // refused, counted, recorded
//! let end = database.leave_guest();                    // what they have cost
//! database.effects();                                  // what they have changed
//! database.commit()?;
//! ```
//!
//! Start reading at [`Database`], and at `statement`, which runs one statement. Each module uses only modules above it:
//!
//! | module | what it is |
//! |---|---|
//! | `value`, `limits`, `bounds`, `names` | values and errors, the limits of a call, constant bounds, names in SQL |
//! | `rules` | where the accounting of earlier engines differs |
//! | `internals` | the accessors of SQLite's private structures, in C |
//! | `postponed` | the words of long texts, which enter their index after the statement |
//! | `stack`, `heap` | the stack that a guest's SQL needs; how SQLite allocates and frees memory |
//! | [`files`], `answer`, `tables` | database files on disk; the results of SQL functions; the kind of a table |
//! | `vdbe`, `lengths`, `footprint` | SQLite's compiled programs, and probes in them; how long their values can be; the memory that one can hold |
//! | `budget`, `temporary`, `frames` | the bounds on the memory of a statement |
//! | `background`, `pace` | work that leaves the disk to others: long copies; WAL checkpoints |
//! | `image`, `watched` | a database file that does not change; which chunks of a file are written, and overlays |
//! | `anchored` | paths that SQLite must not resolve |
//! | [`checksums`] | a checksum in each page of a file |
//! | `cost` | the cost of a statement: its compilation, steps by the length of values, temporary files, keys |
//! | `text_analysis`, `program_analysis` | what follows from the text and the program of a statement, remembered for each schema |
//! | `errors` | SQLite's errors: whether the statement or the host caused them |
//! | `stamp`, `call` | the entry's time and randomness; the state that one call shares with SQL functions |
//! | `outputs` | the events, alarms and outgoing calls of a call, and its changes of watched tables |
//! | [`stored_files`] | the rows of the files that users upload |
//! | `trace` | the statements and outputs of a call, for people |
//! | `marks`, `lookups` | whether an entry may have changed the result of a read; the keys by which a statement finds its rows |
//! | `shared` | the results of statements that the reads of one state share |
//! | `written_rows`, `definition_parts` | for trials: the rows that a migration has written; the parts of a definition |
//! | `effects` | the rows that an entry has changed, as the pre-update hook sees them |
//! | `functions` | the SQL functions that a guest may call, and who computes each |
//! | `policy` | the statements that a guest may run: the authorizer and the other hooks |
//! | `wal`, `checkpointer` | copying the write-ahead log into the database file; when, and on which thread |
//! | `connection` | one connection: how it is opened, and lent to a guest |
//! | `indexes` | comparing indexes with their tables, and rebuilding them; rows that share a UNIQUE key |
//! | `statement`, `pinned` | running a guest's statement; one commit as an [`Image`] |
//! | [`compact()`] | copying a database without its free space |
//! | `settings`, `file_uses` | a guest's lookup of a setting; its use of stored files |
//!
//! There are two kinds of errors: a [`StoreError`] is reported to the guest, which may continue;
//! [`telegraft_ports::CallAbort`] ends its call, with a rejection (the same on every replica) or a fault of this host.

#![deny(unsafe_code)]
#![warn(missing_docs)]
#![allow(rustdoc::private_intra_doc_links)]

mod anchored;
mod answer;
mod background;
mod bounds;
mod budget;
mod call;
mod checkpointer;
pub mod checksums;
mod compact;
mod connection;
mod continuity;
mod cost;
mod definition_parts;
mod effects;
mod errors;
mod file_uses;
pub mod files;
mod footprint;
mod frames;
mod functions;
mod heap;
mod image;
mod indexes;
mod internals;
mod journal;
mod lengths;
mod limits;
mod lookups;
mod marks;
mod names;
mod outputs;
mod pace;
mod pinned;
mod policy;
mod postponed;
mod program_analysis;
mod rules;
mod settings;
mod shared;
mod space;
mod stack;
mod stamp;
mod statement;
pub mod stored_files;
mod table_events;
mod tables;
mod temporary;
mod text_analysis;
mod trace;
mod value;
mod vdbe;
mod wal;
mod watched;
mod written_rows;

pub use anchored::follow_anchors;
pub use background::{BackgroundWork, sync_in_steps};
pub use bounds::SQL_BYTES_MAX;
pub use budget::{STATEMENT_BYTES_MAX, enable_memory_budgets};
pub use compact::{CompactionOutcome, compact};
pub use connection::{CallEnd, Database};
pub use continuity::Continuity;
pub use cost::{offsets::copy_offsets, temporary::keep_in as keep_temporary_files_in};
pub use definition_parts::{checks_and_collations, normalized_definition, table_parts};
pub use effects::{Effects, TableChanges};
pub use errors::{REBUILD_ADVICE, SqlEnd, database_lost, fault, is_guest_error};
pub use file_uses::FileUse;
pub use heap::{keep_less_memory, return_free_memory, stop_counting_memory};
pub use image::{CHUNK_BYTES, Image};
pub use indexes::{
    IndexFindings,
    duplicates::{DUPLICATES_TABLE, DuplicatedIndex, has_duplicates, resume_unique_checks, suspend_unique_checks},
    is_about_an_index,
};
pub use internals::check_library;
pub use journal::{Journal, JournalScope, TableEvent, TableEventKind};
pub use limits::SqlLimits;
pub use marks::{EVERYTHING, Mark, mark_of_links};
pub use names::quote;
pub use outputs::{CHANGES_PREFIX, ChangedRow, NAME_BYTES_MAX, Output, Outputs};
pub use pinned::{PinMarker, PinnedCommit, WalPosition};
pub use rules::{MemoryRule, SqlRules};
pub use settings::has_settings;
pub use space::{SpaceDemand, SpaceGuard, SpaceLimit, TemporaryFilesGuard};
pub use stack::{STACK_BYTES, THREAD_STACK_BYTES, on_large_stack};
pub use stamp::Stamp;
pub use statement::{Sink, autoincrement_counter, column};
pub use tables::is_without_rowid;
pub use trace::{Trace, TracedStatement};
pub use value::{Rows, StoreError, Value};
pub use wal::CHECKPOINT_BYTES;
pub use watched::WatchedFile;
pub use written_rows::WrittenRows;

/// Version of this crate's results. Raised with every change that could change a result; a part of the engine's name.
pub const SETTINGS: u32 = 12;

/// The version of the compiled-in SQLite; a part of the engine's name.
#[must_use]
pub fn version() -> &'static str {
    rusqlite::version()
}
