//! Records the effects of an entry: the rows it changed, whether it changed the schema, and how many logical bytes it
//! added. The machine computes the entry's digest from them.
//!
//! SQLite's pre-update hook (<https://www.sqlite.org/c3ref/preupdate_blobwrite.html>) reports rows
//! while a guest's statement runs: table, row ids, and all values, old and new. (The values and not
//! only the row id, because a table WITHOUT ROWID has none.) The hook also sees rows that a failed
//! statement undoes; they stay in the digest, because every replica sees the same ones. It does not
//! see what DDL does to rows, so an entry with DDL adds the text of the whole schema, and it does
//! not see `sqlite_sequence`, whose numbers appear in the rows that use them.
//!
//! # Encoding
//!
//! A row change is a tag (1 insert, 2 delete, 3 update), the table's name with its length, then for each side the row
//! id and the values; a value is a tag (0 null, 1 integer, 2 real, 3 text, 4 blob) and its bytes, preceded by their
//! length for texts and blobs. Integers are little-endian. The guest's events, alarms, calls and changes of files
//! ([`crate::outputs`]) follow in their order, with the tags 4 to 11.
//!
//! # Logical bytes
//!
//! A row counts 8 bytes, a null 1, a number 8, and a text or blob its length. The hook cannot read a virtual column,
//! which therefore counts as a null. Indexes and SQLite's own overhead are not counted.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use parking_lot::{Mutex, MutexGuard};
use rusqlite::{Connection, hooks::PreUpdateCase, types::ValueRef};
use telegraft_ports::cause::{BadOutput, LongKey};

use crate::{
    cost::{
        keys::{KeyCheck, Keys},
        offsets,
    },
    errors::is_guest_error,
    journal::{Journal, JournalScope, TableEvent},
    marks::{ChangeMarks, Mark},
    names::quote,
    outputs::{Output, Outputs},
    vdbe::new_keys::RowChange,
};

/// Bytes of row changes that are buffered before they are hashed.
const BUFFER_BYTES: usize = 32 << 10;

/// Capacity of the buffer that is kept for the next entry, which would otherwise grow it in many small steps.
const BUFFER_BYTES_KEPT: usize = 4 << 10;

/// The numbers of rows that statements changed in one table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TableChanges {
    /// Rows that were added.
    pub inserted: u64,
    /// Rows that were changed.
    pub updated: u64,
    /// Rows that were removed.
    pub deleted: u64,
}

/// The recorder that the hook of a connection shares with its owner. One thread uses it at a time; the mutex is needed
/// only because hooks must be `Send`.
#[derive(Debug, Default)]
pub struct Effects {
    recorder: Mutex<Recorder>,
    /// Set if the data exceeds its limit: the running statement must be interrupted.
    exceeds_data_limit: AtomicBool,
}

/// An entry's effects at one moment.
pub(crate) struct EffectsSavepoint {
    /// Logical bytes that the entry has added to the data.
    growth_bytes: i64,
    tables: Option<BTreeMap<String, TableChanges>>,
    /// Number of changes of watched tables that are listed.
    listed: usize,
    /// Number of rows in the journal.
    journal_rows: usize,
}

/// An entry's encoded changes at one moment.
pub(crate) struct DigestSavepoint {
    buffer: Vec<u8>,
    overflow: Option<Box<blake3::Hasher>>,
}

/// The cost of a row change in addition to the statement's own steps.
#[derive(Default)]
pub(crate) struct RowCost {
    /// Steps for reading and hashing its bytes, and for comparing its long keys with others.
    pub steps: u64,
    /// The offset of the new row ([`offsets`]). The statement may read it again.
    pub offset: i64,
}

/// State that lives as long as the connection.
#[derive(Debug, Default)]
struct Recorder {
    /// Whether a guest's statement is running.
    recording: bool,
    /// Whether recording is turned off permanently.
    is_disabled: bool,
    /// Counts by table; `None` unless they were requested.
    tables: Option<BTreeMap<String, TableChanges>>,
    /// The marks of all changed rows, also of the host's; `None` unless they were requested.
    changed: Option<ChangeMarks>,
    journal_scope: JournalScope,
    entry: EntryEffects,
}

/// State that lives as long as an entry. Dropped if the entry is undone.
#[derive(Debug, Default)]
struct EntryEffects {
    /// Row changes, encoded.
    buffer: Vec<u8>,
    /// Hash of the row changes that did not fit into the buffer.
    overflow: Option<Box<blake3::Hasher>>,
    /// Logical bytes by which the entry has made the data larger.
    growth_bytes: i64,
    /// Maximum of `growth_bytes`.
    growth_bytes_max: i64,
    /// Whether the entry has changed the schema.
    has_ddl: bool,
    /// Tables whose rows are not counted by the hook, but measured before and after DDL.
    measured_tables: Vec<String>,
    /// While a writing statement runs, the keys of the schema.
    keys: Option<Arc<Keys>>,
    /// Set while a statement runs whose reach does not bound its keys.
    key_check: Option<KeyCheck>,
    /// The key because of which a row of the statement could not be written.
    long_key: Option<LongKey>,
    /// Offsets of written rows that are not recorded in the database yet, by table.
    offsets: BTreeMap<String, i64>,
    /// The tables whose changes are listed.
    watched: Option<Arc<[String]>>,
    /// The number of changes that are listed of each; `None` for all.
    sample: Option<usize>,
    outputs: Outputs,
    journal: Journal,
}

/// One side of a row change.
#[derive(Clone, Copy, Debug, Default)]
struct Row {
    /// Its logical bytes.
    bytes: i64,
    /// The logical bytes of its last column.
    last_column_bytes: i64,
}

impl Effects {
    fn recorder(&self) -> MutexGuard<'_, Recorder> {
        self.recorder.lock()
    }

    /// Begins an entry that may add at most `growth_bytes_max` logical bytes to the data.
    pub fn begin(&self, grown_max: i64) {
        self.replace_entry(|_| EntryEffects { growth_bytes_max: grown_max, ..EntryEffects::default() });
    }

    /// Discards the effects of an entry that was undone. The entry may run again, as in an audit.
    pub fn forget(&self) {
        self.replace_entry(|old| EntryEffects {
            growth_bytes_max: old.growth_bytes_max,
            watched: old.watched.take(),
            sample: old.sample,
            ..EntryEffects::default()
        });
    }

    /// Replaces all that lives as long as an entry. `exceeds_data_limit` is kept outside the recorder, so that it can
    /// be read without the lock.
    fn replace_entry(&self, new: impl FnOnce(&mut EntryEffects) -> EntryEffects) {
        self.exceeds_data_limit.store(false, Relaxed);
        let entry = &mut self.recorder().entry;
        let mut buffer = std::mem::take(&mut entry.buffer);
        buffer.clear();
        buffer.shrink_to(BUFFER_BYTES_KEPT);
        *entry = EntryEffects { buffer, ..new(entry) };
    }

    /// Lists the changes of these tables in the entry that has begun.
    pub fn watch(&self, tables: Arc<[String]>) {
        self.recorder().entry.watched = Some(tables);
    }

    /// Like [`Self::watch`], but lists only the first `rows` changes of each table.
    pub fn sample(&self, tables: Arc<[String]>, rows: usize) {
        self.watch(tables);
        self.recorder().entry.sample = Some(rows);
    }

    /// Adds an event or a change of an alarm.
    pub(crate) fn add(&self, output: Output) -> Result<(), BadOutput> {
        let Recorder { entry, journal_scope, .. } = &mut *self.recorder();
        let output = entry.outputs.push(output)?;
        output.encode(&mut entry.buffer);
        if *journal_scope == JournalScope::Effects {
            entry.journal.outputs.push(output.clone());
        }
        entry.hash_full_buffer();
        Ok(())
    }

    /// `Some(true)` if the entry's last change of this file has attached it, `Some(false)` if it has deleted it, and
    /// `None` if the entry has done neither.
    pub(crate) fn is_attached(&self, id: &str) -> Option<bool> {
        self.recorder().entry.outputs.files.get(id).copied()
    }

    /// Takes the entry's outputs; `None` if it has none. They stay a part of its digest.
    pub fn take_outputs(&self) -> Option<Outputs> {
        let entry = &mut self.recorder().entry;
        if entry.has_ddl
            && let Some(watched) = &entry.watched
        {
            // The hook does not see what DDL does to rows.
            entry.outputs.unlisted.extend(watched.iter().cloned());
        }
        let Outputs { guest_outputs: of_guest, rows, unlisted, .. } = &entry.outputs;
        (!of_guest.is_empty() || !rows.is_empty() || !unlisted.is_empty()).then(|| std::mem::take(&mut entry.outputs))
    }

    /// Removes the changes of a failed statement from the list of watched rows. Unless the statement `is_undone`,
    /// those changes have stayed, so their tables count as changed in a way that is not listed.
    pub(crate) fn unlist(&self, before: &EffectsSavepoint, is_undone: bool) {
        let entry = &mut self.recorder().entry;
        if is_undone {
            entry.outputs.rows.truncate(before.listed);
            entry.journal.rows.truncate(before.journal_rows);
        } else {
            entry.outputs.unlist_rows_after(before.listed);
        }
    }

    /// Turns recording on when a guest's statement begins, and off when it ends.
    pub(crate) fn record(&self, on: bool) {
        let mut recorder = self.recorder();
        recorder.recording = on && !recorder.is_disabled;
    }

    /// Turns recording off permanently.
    pub fn disable(&self) {
        self.recorder().is_disabled = true;
    }

    /// Begins DDL that creates, drops or alters these tables. Row changes in them are not counted, because the tables
    /// are measured before and after.
    pub(crate) fn begin_ddl(&self, tables: impl IntoIterator<Item = String>) {
        self.recorder().entry.measured_tables.extend(tables);
    }

    /// Ends DDL, successful or not.
    pub(crate) fn end_ddl(&self) {
        self.recorder().entry.measured_tables.clear();
    }

    /// Records that DDL has changed the schema, and added `grown` logical bytes to the tables.
    pub(crate) fn record_ddl(&self, grown: i64) {
        let entry = &mut self.recorder().entry;
        entry.has_ddl = true;
        entry.grow(grown, &self.exceeds_data_limit);
    }

    /// Whether the entry has exceeded the limit of the data.
    pub fn exceeds_data_limit(&self) -> bool {
        self.exceeds_data_limit.load(Relaxed)
    }

    /// Logical bytes that the entry has added to the data; negative if it has removed some.
    pub fn growth_bytes(&self) -> i64 {
        self.recorder().entry.growth_bytes
    }

    /// Logical bytes that the entry may still add to the data.
    pub fn remaining_bytes(&self) -> i64 {
        let entry = &self.recorder().entry;
        entry.growth_bytes_max.saturating_sub(entry.growth_bytes)
    }

    /// Sets the growth back to `grown`, its value before a statement that was undone.
    pub(crate) fn set_growth_bytes(&self, grown: i64) {
        let entry = &mut self.recorder().entry;
        entry.growth_bytes = grown;
        self.exceeds_data_limit.store(grown > entry.growth_bytes_max.max(0), Relaxed);
    }

    /// Takes the marks of the rows that were changed since the last call. `collects` says whether marks are collected
    /// until the next call. Returns `None` if the last call had not asked for that.
    pub fn take_marks(&self, collects: bool) -> Option<Vec<Mark>> {
        std::mem::replace(&mut self.recorder().changed, collects.then(ChangeMarks::default))
            .map(ChangeMarks::into_marks)
    }

    /// Turns counting of rows by table on or off.
    pub fn count_tables(&self, on: bool) {
        self.recorder().tables = on.then(BTreeMap::new);
    }

    /// Takes the rows counted since the last call, by table.
    pub fn take_tables(&self) -> BTreeMap<String, TableChanges> {
        self.recorder().tables.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Sets what the journals of the following entries list.
    pub fn keep_journal(&self, scope: JournalScope) {
        self.recorder().journal_scope = scope;
    }

    pub(crate) fn journal_scope(&self) -> JournalScope {
        self.recorder().journal_scope
    }

    /// Takes the journal of the newest entry. It is empty if that entry was undone.
    pub fn take_journal(&self) -> Journal {
        std::mem::take(&mut self.recorder().entry.journal)
    }

    pub(crate) fn add_table_event(&self, event: TableEvent) {
        self.recorder().entry.journal.add_table_event(event);
    }

    /// The effects so far, to which the next statement may have to be undone.
    pub(crate) fn savepoint(&self) -> EffectsSavepoint {
        let recorder = self.recorder();
        let grown = recorder.entry.growth_bytes;
        let listed = recorder.entry.outputs.rows.len();
        EffectsSavepoint {
            growth_bytes: grown,
            tables: recorder.tables.clone(),
            listed,
            journal_rows: recorder.entry.journal.rows.len(),
        }
    }

    /// Restores the effects from before a statement that was undone. The statement must not have changed the schema.
    pub(crate) fn roll_back_to(&self, before: &EffectsSavepoint) {
        self.set_growth_bytes(before.growth_bytes);
        let mut recorder = self.recorder();
        recorder.tables.clone_from(&before.tables);
        recorder.entry.long_key = None;
        recorder.entry.outputs.rows.truncate(before.listed);
        recorder.entry.journal.rows.truncate(before.journal_rows);
    }

    pub(crate) fn digest_savepoint(&self) -> DigestSavepoint {
        let entry = &self.recorder().entry;
        DigestSavepoint { buffer: entry.buffer.clone(), overflow: entry.overflow.clone() }
    }

    /// Takes the changes since `before` out of the digest.
    pub(crate) fn restore_digest(&self, before: DigestSavepoint) {
        let entry = &mut self.recorder().entry;
        entry.buffer = before.buffer;
        entry.overflow = before.overflow;
    }

    /// Sets the keys of the rows that the next statement writes, and their check if nothing else bounds their length.
    pub(crate) fn set_keys(&self, keys: Option<Arc<Keys>>, check: Option<KeyCheck>) {
        let entry = &mut self.recorder().entry;
        entry.keys = keys;
        entry.key_check = check;
    }

    /// Takes the key because of which a row could not be written; `None` if there was none.
    pub(crate) fn take_long_key(&self) -> Option<LongKey> {
        self.recorder().entry.long_key.take()
    }

    /// Records that a row of the table has this offset.
    pub(crate) fn record_offset(&self, table: &str, offset: i64) {
        self.recorder().entry.record_offset(table, offset);
    }

    /// Takes the offsets of written rows, by table.
    pub(crate) fn take_offsets(&self) -> BTreeMap<String, i64> {
        std::mem::take(&mut self.recorder().entry.offsets)
    }

    /// Records a row change, and returns what it costs. Called by the pre-update hook, also for the host's own rows,
    /// which get marks but are not part of the digest.
    pub(crate) fn record_change(&self, table: &str, case: &PreUpdateCase, change: &RowChange) -> RowCost {
        let mut recorder = self.recorder();
        if let Some(changed) = &mut recorder.changed {
            changed.record_change(table, case);
        }
        if let EntryEffects { keys: Some(keys), key_check: Some(check), long_key: long_key @ None, .. } =
            &mut recorder.entry
            && let PreUpdateCase::Insert(new) | PreUpdateCase::Update { new_value_accessor: new, .. } = case
        {
            *long_key = check.find_long_key(keys, table, new, change);
        }
        if !recorder.recording {
            return RowCost::default();
        }
        let (bytes, offset) = recorder.record_change(table, case, &self.exceeds_data_limit);
        match recorder.journal_scope {
            JournalScope::Off => {}
            JournalScope::Tables => recorder.entry.journal.add_written_row(table, case, bytes),
            JournalScope::Effects => recorder.entry.journal.add_row(table, case, bytes),
        }
        let columns = u64::try_from(column_count(case)).unwrap_or_default();
        let mut steps = bytes as u64 / BYTES_PER_STEP.unsigned_abs() + columns / COLUMNS_PER_STEP;
        if let Some(keys) = &recorder.entry.keys
            && keys.may_cost(bytes)
        {
            if let PreUpdateCase::Insert(new) | PreUpdateCase::Update { new_value_accessor: new, .. } = case {
                steps += keys.cost(table, new.get_column_count(), |i| new.get_new_column_value(i));
            }
            if let PreUpdateCase::Delete(old) | PreUpdateCase::Update { old_value_accessor: old, .. } = case {
                steps += keys.cost(table, old.get_column_count(), |i| old.get_old_column_value(i));
            }
        }
        RowCost { steps, offset }
    }

    /// Adds the row changes of the entry to a digest. Returns whether the entry had DDL, because then the schema must
    /// be added too.
    #[must_use]
    pub fn hash_rows(&self, hasher: &mut blake3::Hasher) -> bool {
        let entry = &self.recorder().entry;
        if let Some(overflow) = &entry.overflow {
            hasher.update(overflow.finalize().as_bytes());
        }
        hasher.update(&entry.buffer);
        entry.has_ddl
    }
}

impl Recorder {
    /// Records a row change. Returns its length in bytes, and the offset of the new row.
    fn record_change(&mut self, table: &str, case: &PreUpdateCase, outgrown: &AtomicBool) -> (usize, i64) {
        if let Some(tables) = &mut self.tables {
            let changes = tables.entry(table.to_owned()).or_default();
            match case {
                PreUpdateCase::Insert(_) => changes.inserted += 1,
                PreUpdateCase::Delete(_) => changes.deleted += 1,
                PreUpdateCase::Update { .. } => changes.updated += 1,
                PreUpdateCase::Unknown => (),
            }
        }
        self.entry.record_change(table, case, outgrown)
    }
}

impl EntryEffects {
    fn grow(&mut self, by: i64, outgrown: &AtomicBool) {
        self.growth_bytes = self.growth_bytes.saturating_add(by);
        // An entry that makes oversized data smaller is allowed.
        if self.growth_bytes > self.growth_bytes_max.max(0) {
            outgrown.store(true, Relaxed);
        }
    }

    fn record_offset(&mut self, table: &str, offset: i64) {
        if offset > 0 {
            let longest = self.offsets.entry(table.to_ascii_lowercase()).or_default();
            *longest = offset.max(*longest);
        }
    }

    /// Encodes a row change. Returns its length in bytes, and the offset of the new row.
    fn record_change(&mut self, table: &str, case: &PreUpdateCase, outgrown: &AtomicBool) -> (usize, i64) {
        let before = self.buffer.len();
        let (grown, new) = match case {
            PreUpdateCase::Insert(new) => {
                self.encode_header(1, table);
                let new =
                    self.encode_row(new.get_new_row_id(), new.get_column_count(), |i| new.get_new_column_value(i));
                (new.bytes, new)
            }
            PreUpdateCase::Delete(old) => {
                self.encode_header(2, table);
                let old =
                    self.encode_row(old.get_old_row_id(), old.get_column_count(), |i| old.get_old_column_value(i));
                (-old.bytes, Row::default())
            }
            PreUpdateCase::Update { old_value_accessor: old, new_value_accessor: new } => {
                self.encode_header(3, table);
                let old =
                    self.encode_row(old.get_old_row_id(), old.get_column_count(), |i| old.get_old_column_value(i));
                let new =
                    self.encode_row(new.get_new_row_id(), new.get_column_count(), |i| new.get_new_column_value(i));
                (new.bytes - old.bytes, new)
            }
            PreUpdateCase::Unknown => (0, Row::default()),
        };
        let offset = offsets::offset(new.bytes - new.last_column_bytes);
        self.record_offset(table, offset);
        // `sqlite_sequence` does not count: the hook reports the rows that a guest deletes there, but not those that
        // SQLite inserts.
        if table != "sqlite_sequence" && !self.measured_tables.iter().any(|measured| measured == table) {
            self.grow(grown, outgrown);
        }
        let bytes = self.buffer.len() - before;
        self.hash_full_buffer();
        if let Some(watched) = &self.watched {
            self.outputs.record_change(watched, self.sample, table, case, bytes);
        }
        (bytes, offset)
    }

    /// Moves a full buffer into the running hash, so that a large entry needs little memory.
    fn hash_full_buffer(&mut self) {
        if self.buffer.len() >= BUFFER_BYTES {
            self.overflow.get_or_insert_with(Box::default).update(&self.buffer);
            self.buffer.clear();
        }
    }

    fn encode_header(&mut self, tag: u8, table: &str) {
        self.buffer.push(tag);
        self.buffer.extend_from_slice(&(table.len() as u32).to_le_bytes());
        self.buffer.extend_from_slice(table.as_bytes());
    }

    /// Encodes one side of a change.
    fn encode_row<'v>(&mut self, id: i64, columns: i32, value: impl Fn(i32) -> rusqlite::Result<ValueRef<'v>>) -> Row {
        self.buffer.extend_from_slice(&id.to_le_bytes());
        let mut row = Row { bytes: 8, last_column_bytes: 0 };
        for column in 0..columns {
            // A value that cannot be read (out of memory) counts as a null, and the digests will
            // differ.
            row.last_column_bytes = match value(column).unwrap_or(ValueRef::Null) {
                ValueRef::Null => {
                    self.buffer.push(0);
                    1
                }
                ValueRef::Integer(i) => self.encode_number(1, i.to_le_bytes()),
                ValueRef::Real(r) => self.encode_number(2, r.to_bits().to_le_bytes()),
                ValueRef::Text(t) => self.encode_bytes(3, t),
                ValueRef::Blob(b) => self.encode_bytes(4, b),
            };
            row.bytes += row.last_column_bytes;
        }
        row
    }

    /// Encodes a number, and returns its logical bytes.
    fn encode_number(&mut self, tag: u8, bytes: [u8; 8]) -> i64 {
        self.buffer.push(tag);
        self.buffer.extend_from_slice(&bytes);
        8
    }

    /// Encodes a text or a blob, and returns its logical bytes.
    fn encode_bytes(&mut self, tag: u8, bytes: &[u8]) -> i64 {
        self.buffer.push(tag);
        self.buffer.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
        self.buffer.extend_from_slice(bytes);
        i64::try_from(bytes.len()).unwrap_or(i64::MAX)
    }
}

/// The size of a table.
pub(crate) struct TableSize {
    /// Logical bytes; `None` if there is no table of this name, or a stored generated column cannot be computed.
    pub bytes: Option<i64>,
    /// The cost of measuring the table, in steps: one per row, and one for each [`BYTES_PER_STEP`].
    pub steps: i64,
    /// The longest offset of its rows.
    pub offset: i64,
}

/// Number of columns, however short, that are read for one step.
const COLUMNS_PER_STEP: u64 = 16;

/// The number of columns in the changed row.
fn column_count(case: &PreUpdateCase) -> i32 {
    match case {
        PreUpdateCase::Insert(new) => new.get_column_count(),
        PreUpdateCase::Delete(old) | PreUpdateCase::Update { old_value_accessor: old, .. } => old.get_column_count(),
        PreUpdateCase::Unknown => 0,
    }
}

/// Bytes that are read for one step.
const BYTES_PER_STEP: i64 = 512;

/// The quoted names of a table's stored columns, and the number of its virtual ones.
fn columns_of(conn: &Connection, table: &str) -> rusqlite::Result<(Vec<String>, i64)> {
    let mut statement =
        conn.prepare("SELECT name, hidden = 2 FROM pragma_table_xinfo(?1) WHERE hidden <> 1 /* _telegraft_ */")?;
    let mut rows = statement.query([table])?;
    let mut stored_names = Vec::new();
    let mut virtual_count = 0;
    while let Some(row) = rows.next()? {
        let is_virtual: bool = row.get(1)?;
        if is_virtual {
            virtual_count += 1;
        } else {
            stored_names.push(quote(&row.get::<_, String>(0)?));
        }
    }
    Ok((stored_names, virtual_count))
}

/// Measures a guest's table. Stops at a cost of `steps_max`; then the result is incomplete.
pub(crate) fn table_size(conn: &Connection, table: &str, steps_max: i64) -> rusqlite::Result<TableSize> {
    let is_table: bool = conn
        .prepare_cached(
            "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE type = 'table' AND lower(name) = lower(?1)) /* _telegraft_ */",
        )?
        .query_row([table], |row| row.get(0))?;
    let mut size = TableSize { bytes: None, steps: 0, offset: 0 };
    if !is_table {
        return Ok(size);
    }
    let (stored_names, virtual_count) = columns_of(conn, table)?;
    let names = stored_names.join(", ");
    let mut statement = conn.prepare(format!("SELECT {names} FROM main.{} /* _telegraft_ */", quote(table)))?;
    let columns = statement.column_count();
    let mut rows = statement.query([])?;
    let mut count = 0_i64;
    let mut bytes = 0_i64;
    loop {
        let row = match rows.next() {
            Ok(Some(row)) => row,
            Ok(None) => {
                size.bytes = Some(bytes.saturating_add(count.saturating_mul(virtual_count)));
                return Ok(size);
            }
            Err(error) if error.sqlite_error_code().is_some_and(is_guest_error) => return Ok(size),
            Err(error) => return Err(error),
        };
        count += 1;
        let bytes_before_row = bytes;
        let mut last_value_bytes = 0;
        bytes += 8;
        for column in 0..columns {
            last_value_bytes = match row.get_ref(column)? {
                ValueRef::Null => 1,
                ValueRef::Integer(_) | ValueRef::Real(_) => 8,
                ValueRef::Text(b) | ValueRef::Blob(b) => i64::try_from(b.len()).unwrap_or(i64::MAX),
            };
            bytes = bytes.saturating_add(last_value_bytes);
        }
        size.offset = size.offset.max(offsets::offset(bytes - bytes_before_row - last_value_bytes));
        size.steps = count.saturating_add(bytes / BYTES_PER_STEP);
        if size.steps > steps_max {
            return Ok(size);
        }
    }
}
