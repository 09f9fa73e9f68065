//! Reads and verifies stored entries.

use rocksdb::{DB, DBRawIterator, ReadOptions};
use telegraft_raft::{Entry, Index};

use super::database::{Database, DatabaseGuard};
use crate::codec;

/// Why an entry that must be in a group's log cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("group {group}")]
pub(super) struct ReadError {
    group: u64,
    #[source]
    problem: ReadProblem,
}

#[derive(Debug, thiserror::Error)]
enum ReadProblem {
    #[error("{0}")]
    Closed(&'static str),
    #[error("entry {0} cannot be read")]
    Store(Index, #[source] rocksdb::Error),
    #[error("entry {0} is missing")]
    Missing(Index),
    #[error("entry {index} is missing: the next one there is {next}")]
    Gap { index: Index, next: Index },
    #[error("entry {0} is damaged: {1}")]
    Damaged(Index, String),
    #[error("the key where entry {0} should be is damaged")]
    DamagedKey(Index),
    #[error("the log reaches the end of all indices")]
    NoIndexLeft,
}

fn db_of<'a>(held: &'a DatabaseGuard<'_>, group: u64) -> Result<&'a DB, ReadError> {
    held.db().map_err(|why| ReadError { group, problem: ReadProblem::Closed(why) })
}

/// Reads one entry, which must exist.
pub(super) fn read(database: &Database, group: u64, index: Index) -> Result<Entry, ReadError> {
    let held = database.lock_shared();
    let db = db_of(&held, group)?;
    let key = codec::entry_key(group, index);
    let value = db.get_pinned(key).map_err(|error| ReadProblem::Store(index, error));
    value
        .and_then(|value| value.ok_or(ReadProblem::Missing(index)))
        .and_then(|value| codec::decode_entry(&key, index, &value).map_err(|what| ReadProblem::Damaged(index, what)))
        .map_err(|problem| ReadError { group, problem })
}

/// Whether a group has any entries.
pub(super) fn has_any(database: &Database, group: u64) -> Result<bool, ReadError> {
    let held = database.lock_shared();
    let items = iterator_from(db_of(&held, group)?, group, 0);
    items.status().map_err(|error| ReadError { group, problem: ReadProblem::Store(0, error) })?;
    Ok(items.valid())
}

/// The index of a group's last entry. `None` if it has none from `low` on, or if the search meets damage. That damage
/// may be another group's, because a backward search reads the preceding block of each table. Only a [`scan`] can tell.
pub(super) fn last_index(database: &Database, group: u64, low: Index) -> Option<Index> {
    let mut read_options = ReadOptions::default();
    read_options.set_iterate_lower_bound(codec::entry_key(group, low));
    read_options.set_iterate_upper_bound(codec::entries_end_key(group));
    let held = database.lock_shared();
    let mut items = held.db().ok()?.raw_iterator_opt(read_options);
    items.seek_to_last();
    codec::parse_entry_key(items.key()?).map(|(_, index)| index)
}

/// Passes a group's entries from `low` on to `visit`, in order, until it returns false. All entries before `high`
/// (`None`: to the end) must be consecutive and valid; the error names the first that is not.
pub(super) fn scan(
    database: &Database,
    group: u64,
    low: Index,
    high: Option<Index>,
    visit: impl FnMut(Entry) -> bool,
) -> Result<(), ReadError> {
    let held = database.lock_shared();
    try_scan(db_of(&held, group)?, group, low, high, visit).map_err(|problem| ReadError { group, problem })
}

/// An iterator over a group's keys and values from an index on.
fn iterator_from(db: &DB, group: u64, low: Index) -> DBRawIterator<'_> {
    let mut read_options = ReadOptions::default();
    // Do not cache a long run that is read once, because it would evict blocks that are read often.
    read_options.fill_cache(false);
    read_options.set_iterate_upper_bound(codec::entries_end_key(group));
    let mut items = db.raw_iterator_opt(read_options);
    items.seek(codec::entry_key(group, low));
    items
}

/// Does the work of [`scan`], whose arguments these are, on an open database. The problem does not name the group yet.
fn try_scan(
    db: &DB,
    group: u64,
    low: Index,
    high: Option<Index>,
    mut visit: impl FnMut(Entry) -> bool,
) -> Result<(), ReadProblem> {
    let mut items = iterator_from(db, group, low);
    let mut expected = low;
    while high.is_none_or(|high| expected < high) {
        let Some((key, value)) = items.item() else {
            items.status().map_err(|error| ReadProblem::Store(expected, error))?;
            return if high.is_none() { Ok(()) } else { Err(ReadProblem::Missing(expected)) };
        };
        match codec::parse_entry_key(key) {
            Some((key_group, index)) if (key_group, index) == (group, expected) => {}
            Some((key_group, next)) if key_group == group => return Err(ReadProblem::Gap { index: expected, next }),
            _ => return Err(ReadProblem::DamagedKey(expected)),
        }
        let entry = codec::decode_entry(key, expected, value).map_err(|what| ReadProblem::Damaged(expected, what))?;
        if !visit(entry) {
            return Ok(());
        }
        expected = expected.checked_add(1).ok_or(ReadProblem::NoIndexLeft)?;
        items.next();
    }
    Ok(())
}
