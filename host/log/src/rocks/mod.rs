//! The logs in RocksDB: one database for all groups of a host. The format is in `codec.rs`, what a write may do in
//! `plan.rs`.
//!
//! * `database.rs` opens the database, and checks the parts that all groups share.
//! * `torn.rs` first cuts off what a power loss has torn. `wal.rs` and `manifest.rs` tell that from damage, by the
//!   files' records (`records.rs`) and by what is known to be synced (`synced.rs`).
//! * `load.rs` reads and checks one group's log when it is opened, `store.rs` has the open ones.
//! * `writer.rs` writes, for all groups in one batch, with one sync; `reader.rs` reads, for one group.
//!
//! The newest entries and all small records are cached in memory, so that normal operation reads nothing from disk.
//!
//! A reader sees a write once it has returned: entries beyond the published last index are invisible, so a plain append
//! needs only a short lock at the end. A write that removes or replaces entries (truncation, snapshot, compaction,
//! removal) keeps that group's readers off the database until the result is published: otherwise they could find new
//! entries with an old view.

mod cache;
mod database;
mod entries;
pub mod format_2;
mod load;
mod manifest;
mod options;
mod reader;
mod records;
mod store;
mod synced;
mod torn;
mod wal;
mod writer;

use std::{path::Path, sync::Arc};

use self::database::Database;
pub use self::{options::Options, reader::RocksReader, store::Store, writer::RocksWriter};
use crate::OpenError;

/// Opens the logs in the folder `path`, and creates it if it does not exist; its parent must exist. No entries are
/// read: [`Store::group`] opens the log of one group.
///
/// Writes that a power loss has torn before they were synced are dropped.
///
/// The database is closed when the writer, all readers and all clones of the store are dropped.
///
/// # Errors
///
/// See [`OpenError`]. A damaged database is left unchanged.
pub fn open(path: &Path, options: Options) -> Result<(Store, RocksWriter), OpenError> {
    let store = Store::new(Arc::new(Database::open(path, &options)?));
    let writer = RocksWriter::new(store.clone(), store.database.start_recording_syncs()?, options.tail_cache_bytes);
    Ok((store, writer))
}
