//! Reads a group's log when it is opened, and verifies that hard state, start and entries are consistent.
//!
//! Only the last entry is needed for that. The others are checked when they are read, or here if the caller asks for
//! it. The entries are not kept in memory, because an idle log needs none there.

use super::{
    database::Database,
    entries::{self, ReadError},
};
use crate::{
    OpenError,
    codec::{self, StateRecord},
    plan::{LogMeta, Position},
};

/// The entries that are read and checked when a log is opened.
#[derive(Clone, Copy)]
pub(super) enum VerifyScope {
    All,
    Last,
}

/// Reads and checks a group's log.
pub(super) fn load(database: &Database, group: u64, scope: VerifyScope) -> Result<LogMeta, OpenError> {
    let stored = StoredLog { database, group };
    let Some(mut meta) = stored.read_meta()? else { return Ok(LogMeta::default()) };
    meta.last = stored.scan_to_last_entry(meta.start, scope)?;
    check_consistency(&meta).map_err(|what| stored.corrupt(what))?;
    tracing::debug!(
        group,
        first = meta.start.index + 1,
        last = meta.last.index,
        term = meta.hard_state.term,
        commit = meta.hard_state.commit,
        "log opened"
    );
    Ok(meta)
}

/// A group's part of the database.
struct StoredLog<'a> {
    database: &'a Database,
    group: u64,
}

impl StoredLog<'_> {
    fn corrupt(&self, what: impl std::fmt::Display) -> OpenError {
        OpenError::corrupt(&self.database.path, format!("group {}: {what}", self.group))
    }

    /// The error for entries that cannot be read.
    fn unreadable(&self, error: ReadError) -> OpenError {
        OpenError::corrupt(&self.database.path, error)
    }

    /// Reads one record. Errors call it `name`.
    fn read_record<T>(
        &self,
        record: StateRecord,
        name: &str,
        decode: fn(&[u8], &[u8]) -> Result<T, String>,
    ) -> Result<Option<T>, OpenError> {
        let key = record.key(self.group);
        let Some(value) = self.database.read_record(&key)? else { return Ok(None) };
        decode(&key, &value).map(Some).map_err(|what| self.corrupt(format!("{name}: {what}")))
    }

    /// Reads everything except the last position, which follows from the entries. `None` if the group has a new log.
    fn read_meta(&self) -> Result<Option<LogMeta>, OpenError> {
        let start = self.read_record(StateRecord::Start, "the record of the log's start", codec::decode_position)?;
        let hard_state =
            self.read_record(StateRecord::HardState, "the hard state (term, vote, commit)", codec::decode_hard_state)?;
        let conf = self.read_record(StateRecord::ConfState, "the configuration", codec::decode_conf_state)?;
        let snapshot = self.read_record(StateRecord::Snapshot, "the snapshot's record", codec::decode_snapshot)?;
        let Some(start) = start else {
            // The start is written with a group's first data. Without it, the log is new only if it has nothing else.
            let has_other_records = hard_state.is_some() || conf.is_some() || snapshot.is_some();
            let has_data = has_other_records
                || entries::has_any(self.database, self.group).map_err(|error| self.unreadable(error))?;
            return if has_data { Err(self.corrupt("the record of the log's start is missing")) } else { Ok(None) };
        };
        let hard_state = hard_state.unwrap_or_default();
        let conf = conf.unwrap_or_default();
        Ok(Some(LogMeta { hard_state, conf, start, last: start, snapshot }))
    }

    /// Reads and verifies the entries in `scope`. Returns the last one's position, or `start` if there is none.
    fn scan_to_last_entry(&self, start: Position, scope: VerifyScope) -> Result<Position, OpenError> {
        let mut last = start;
        let mut term_decrease = None;
        let first = start.index.checked_add(1).ok_or_else(|| self.corrupt("the log starts at the end"))?;
        let first = match scope {
            VerifyScope::All => first,
            VerifyScope::Last => entries::last_index(self.database, self.group, first).unwrap_or(first),
        };
        let to_the_end = None;
        entries::scan(self.database, self.group, first, to_the_end, |entry| {
            if entry.term < last.term {
                term_decrease = Some(format!(
                    "entry {} has term {}, but one before it has term {}",
                    entry.index, entry.term, last.term
                ));
                return false;
            }
            last = Position { index: entry.index, term: entry.term };
            true
        })
        .map_err(|error| self.unreadable(error))?;
        match term_decrease {
            Some(what) => Err(self.corrupt(what)),
            None => Ok(last),
        }
    }
}

/// Checks that hard state, start, snapshot and entries are consistent.
fn check_consistency(meta: &LogMeta) -> Result<(), String> {
    let LogMeta { hard_state, start, last, snapshot, .. } = meta;
    if hard_state.commit > last.index {
        return Err(format!(
            "entries {} to {} are committed, but the log ends at {}",
            last.index + 1,
            hard_state.commit,
            last.index
        ));
    }
    if hard_state.commit < start.index {
        return Err(format!(
            "the log starts after entry {}, but only entries up to {} are committed",
            start.index, hard_state.commit
        ));
    }
    if hard_state.term < last.term {
        return Err(format!(
            "entry {} has term {}, but the newest term on record is {}",
            last.index, last.term, hard_state.term
        ));
    }
    match snapshot {
        Some(snapshot) if snapshot.index > start.index => Err(format!(
            "a snapshot at index {} was installed, but the log starts after entry {}",
            snapshot.index, start.index
        )),
        _ => Ok(()),
    }
}
