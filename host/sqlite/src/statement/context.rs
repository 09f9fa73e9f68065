//! The parts of the database that a guest's statement uses. They are borrowed one by one, so that the compiled
//! statement can borrow the connection while its steps are charged.

use std::sync::Arc;

use rusqlite::{CachedStatement, Connection, ffi, limits::Limit as SqliteLimit};
use telegraft_guest_text::LIFT;
use telegraft_ports::{Cause, MachineFault, cause::Limit, memory::TaskKind};

use crate::{
    bounds::{DEFINITION_BYTES, SCHEMA_BYTES_MAX, SQL_BYTES_MAX, VALUE_BYTES_HOST},
    budget::{ExceededLimit, MemoryBound, ProgramAccounting},
    connection::{CallState, Database, STATEMENTS_CACHED, SchemaCache, SchemaSize, Transaction},
    cost::{
        compiling::{Definitions, names},
        keys::Keys,
        offsets::{self, Offsets},
    },
    errors::{SqlEnd, end_call, fault, limit_reached},
    indexes::{duplicates, hidden_uniqueness::compile_despite_duplicates},
    policy::{Mode, Policy, TOO_COMPLEX},
    program_analysis::ProgramAnalysis,
    rules::{MemoryRule, SqlRules},
    text_analysis::TextAnalysis,
    value::StoreError,
    vdbe::{Program, read_compiled},
};

/// The parts of a [`Database`] that statements use.
pub(super) struct StatementContext<'d> {
    pub(super) conn: &'d Connection,
    pub(super) policy: &'d Policy,
    pub(super) writable: bool,
    pub(super) bound: MemoryBound,
    pub(super) rules: SqlRules,
    schema: &'d mut SchemaCache,
    pub(super) transaction: &'d mut Transaction,
    pub(super) call: &'d mut CallState,
    /// The names of the UNIQUE indexes with duplicates, as [`Self::allow_recorded_duplicates`] has found them.
    duplicated_indexes: Vec<String>,
}

impl<'d> StatementContext<'d> {
    /// Borrows the parts. It is a fault if no call has the connection: a defect of the code that runs the statement.
    pub(super) fn borrow_from(database: &'d mut Database) -> Result<StatementContext<'d>, SqlEnd> {
        let Some(call) = &mut database.call else {
            return Err(SqlEnd::Ended(MachineFault::new("a guest's statement was run outside of its call").into()));
        };
        let task = if database.policy.mode() == Mode::Read { TaskKind::Read } else { TaskKind::Entry };
        let rules = database.rules;
        let programs = match (task, rules.memory) {
            (TaskKind::Entry, MemoryRule::Measured) => ProgramAccounting::Measured,
            (TaskKind::Entry, MemoryRule::Estimated) => ProgramAccounting::Estimated,
            _ => ProgramAccounting::Ignored,
        };
        let bytes = if rules.memory == MemoryRule::Unbounded { None } else { database.statement_bytes_max };
        Ok(StatementContext {
            conn: &database.conn,
            policy: &database.policy,
            writable: database.writable,
            bound: MemoryBound { bytes, task, programs },
            rules,
            schema: &mut database.schema,
            transaction: &mut database.transaction,
            call,
            duplicated_indexes: Vec::new(),
        })
    }

    /// See [`duplicates::allow_recorded_duplicates`].
    pub(super) fn allow_recorded_duplicates(&mut self) -> Result<(), SqlEnd> {
        let allow = || duplicates::allow_recorded_duplicates(self.conn, &mut self.schema.has_duplicates);
        let allowed = self.policy.as_host(allow);
        self.duplicated_indexes = allowed.map_err(|e| SqlEnd::Ended(fault("cannot read the schema", e).into()))?;
        Ok(())
    }

    /// Whether a UNIQUE index has duplicates. Then no statement may return to the cache.
    pub(super) fn has_duplicates(&self) -> bool {
        !self.duplicated_indexes.is_empty()
    }

    /// Compiles a guest's statement, or takes it from the cache.
    pub(super) fn compile(&self, sql: &str) -> rusqlite::Result<CachedStatement<'d>> {
        // The cache ignores the spaces around a text, so a program must not depend on them.
        let text = sql.trim();
        // SQLite would notice the length only after it has parsed that much.
        if text.len() > SQL_BYTES_MAX.unsigned_abs() as usize {
            return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_TOOBIG), None));
        }
        // SQLite ignores what follows a NUL, but rusqlite refuses it.
        let text = text.split_once('\0').map_or(text, |(before, _)| before.trim_ascii_end());
        compile_despite_duplicates(self.conn, self.policy, &self.duplicated_indexes, text)
    }

    /// See [`Database::is_in_short_read`].
    pub(super) fn is_in_short_read(&self) -> bool {
        self.writable && self.policy.mode() == Mode::Read
    }

    /// Whether SQLite has rolled back the writer's whole transaction, as for `INSERT OR ROLLBACK`.
    pub(super) fn has_lost_transaction(&self) -> bool {
        self.writable && self.conn.is_autocommit()
    }

    /// SQL steps that the call may still use; negative if it has exceeded its limit.
    pub(super) fn steps_left(&self) -> i64 {
        self.call.steps_left
    }

    pub(super) fn charge(&mut self, steps: i64) {
        self.call.steps_left = self.call.steps_left.saturating_sub(steps);
    }

    /// Charges the cost of compiling.
    pub(super) fn charge_compiling(&mut self, steps: u64) {
        self.call.steps_left = self.call.steps_left.saturating_sub_unsigned(steps);
    }

    /// Ends the call if it has exceeded its step limit.
    pub(super) fn check_steps(&self) -> Result<(), SqlEnd> {
        if self.call.steps_left < 0 { Err(self.steps_exceeded()) } else { Ok(()) }
    }

    pub(super) fn steps_exceeded(&self) -> SqlEnd {
        limit_reached(Limit::SqlSteps, self.call.limits.sql_steps)
    }

    pub(super) fn data_exceeded(&self) -> SqlEnd {
        limit_reached(Limit::DatabaseBytes, self.call.limits.database_bytes)
    }

    pub(super) fn memory_exceeded(&self, exceeded: ExceededLimit) -> SqlEnd {
        match exceeded {
            ExceededLimit::Bound => {
                end_call(Cause::StatementMemory { max: self.bound.bytes.unwrap_or_default().into() })
            }
            ExceededLimit::Host => SqlEnd::Ended(MachineFault::oversized().into()),
        }
    }

    /// Notes that a compiled statement of so many bytes stays in the cache.
    pub(super) fn note_cached(&mut self, sql: &str, bytes: i32) {
        self.schema.compiled_bytes += u64::from(bytes.unsigned_abs());
        // The same text has another program without foreign keys.
        self.schema.programs.remove(sql.trim());
    }

    /// Notes that a compiled statement of so many bytes was taken out of the cache.
    pub(super) fn note_uncached(&mut self, bytes: i32) {
        self.schema.compiled_bytes = self.schema.compiled_bytes.saturating_sub(bytes.unsigned_abs().into());
    }

    /// Analyzes the program of the statement that was just prepared from this text. The result is remembered if the
    /// statement `is_cached`.
    pub(super) fn analyze_program(&mut self, sql: &str, is_cached: bool) -> Result<ProgramAnalysis, SqlEnd> {
        if is_cached && let Some(analysis) = self.schema.programs.get(sql.trim()) {
            return Ok(*analysis);
        }
        let analysis = self.read_program(sql, ProgramAnalysis::of_statement)?;
        if is_cached {
            let programs = &mut self.schema.programs;
            if programs.len() >= STATEMENTS_CACHED {
                programs.clear();
            }
            programs.insert(sql.trim().to_owned(), analysis);
        }
        Ok(analysis)
    }

    /// Reads the program of the statement that was just prepared from this text.
    pub(super) fn read_program<T>(&self, sql: &str, read: impl FnOnce(Program<'_>) -> T) -> Result<T, SqlEnd> {
        read_compiled(self.conn, sql, read).ok_or_else(missing_program)
    }

    /// Why a value or a row is too long.
    pub(super) fn value_too_long_message(&self) -> String {
        format!("a value or a row has more than {} bytes (value_bytes)", self.call.limits.value_bytes)
    }

    /// The size of the guest's schema.
    pub(super) fn schema_size(&mut self) -> Result<SchemaSize, SqlEnd> {
        if let Some(size) = self.schema.size {
            return Ok(size);
        }
        let size = self.policy.as_host(|| {
            let sql = "SELECT coalesce(max(octet_length(sql)), 0), coalesce(sum(octet_length(sql)), 0) + ?1 * count(*) FROM sqlite_schema \
                       WHERE substr(name, 1, 11) <> '_telegraft_' AND substr(tbl_name, 1, 11) <> '_telegraft_'";
            self.conn.query_row(sql, [DEFINITION_BYTES], |row| {
                let longest = usize::try_from(row.get::<_, i64>(0)?).unwrap_or_default();
                Ok(SchemaSize { longest_bytes: longest, bytes: row.get(1)? })
            })
        });
        let size = size.map_err(|e| SqlEnd::Ended(fault("cannot measure the schema", e).into()))?;
        Ok(*self.schema.size.insert(size))
    }

    /// Ends the call if its statement has made the schema too large. `before` is the earlier size.
    pub(super) fn check_schema(&mut self, before: SchemaSize) -> Result<(), SqlEnd> {
        let bytes = self.schema_size()?.bytes;
        if bytes <= SCHEMA_BYTES_MAX.max(before.bytes) {
            return Ok(());
        }
        Err(end_call(Cause::SchemaTooLarge { bytes: bytes.unsigned_abs(), max: SCHEMA_BYTES_MAX.unsigned_abs() }))
    }

    /// The keys of the schema's indexes.
    pub(super) fn keys(&mut self) -> Result<Arc<Keys>, SqlEnd> {
        if let Some(keys) = &self.schema.keys {
            return Ok(Arc::clone(keys));
        }
        let keys = self.policy.as_host(|| Keys::read(self.conn));
        let keys = keys.map_err(|e| SqlEnd::Ended(fault("cannot read the schema", e).into()))?;
        Ok(Arc::clone(self.schema.keys.insert(Arc::new(keys))))
    }

    /// The costs that the schema adds to the compilation of statements.
    pub(super) fn definitions(&mut self) -> Result<&Definitions, SqlEnd> {
        if self.schema.definitions.is_none() {
            let read = self.policy.as_host(|| Definitions::read(self.conn));
            let read = read.map_err(|e| SqlEnd::Ended(fault("cannot read the schema", e).into()))?;
            self.schema.definitions = Some(read);
        }
        Ok(self.schema.definitions.get_or_insert_default())
    }

    /// The analysis of a text, if it is remembered.
    pub(super) fn remembered_analysis(&self, sql: &str) -> Option<Arc<TextAnalysis>> {
        self.schema.analyses.get(sql).cloned()
    }

    /// Analyzes a text, and remembers the result. Refuses a statement that is too complex.
    pub(super) fn analyze(&mut self, sql: &str) -> Result<Arc<TextAnalysis>, SqlEnd> {
        let Some(analysis) = TextAnalysis::new(sql, self.definitions()?).map(Arc::new) else {
            return Err(SqlEnd::Guest(StoreError::Denied(TOO_COMPLEX.to_owned())));
        };
        self.schema.analyses.remember(sql, &analysis);
        Ok(analysis)
    }

    fn offsets(&mut self) -> Result<&Offsets, SqlEnd> {
        if self.schema.offsets.is_none() {
            let read = self.policy.as_host(|| Offsets::read(self.conn));
            let read = read.map_err(|e| SqlEnd::Ended(fault("cannot read the offsets of the tables", e).into()))?;
            self.schema.offsets = Some(read);
        }
        Ok(self.schema.offsets.get_or_insert_default())
    }

    /// The longest offset of the tables that a statement may use. If there is one, also whether it may run a text
    /// search.
    pub(super) fn offset(&mut self, sql: &str, analysis: &TextAnalysis) -> Result<(i64, bool), SqlEnd> {
        if self.offsets()?.is_empty() {
            return Ok((0, false));
        }
        let used = analysis.used_names(sql, self.definitions()?);
        let offsets = self.offsets()?;
        let offset = used.iter().map(|table| offsets.of_table(table)).max().unwrap_or_default();
        Ok((offset, offset > 0 && used.contains(LIFT)))
    }

    /// What is left of the call's [`offsets::allowance`]. A read-only connection can be canceled, which bounds its time
    /// instead.
    pub(super) fn allowance(&self) -> i64 {
        if self.writable { self.call.allowance } else { i64::MAX }
    }

    /// Records the offsets of rows that were written.
    pub(super) fn record_offsets(&mut self) -> Result<(), SqlEnd> {
        if self.conn.is_autocommit() {
            return Ok(());
        }
        for (table, offset) in self.policy.effects().take_offsets() {
            if offset > self.offsets()?.of_table(&table) {
                self.record_offset(&table, offset)?;
            }
        }
        Ok(())
    }

    /// Records that DDL has renamed or dropped these tables.
    pub(super) fn move_offsets(&mut self, tables: &[(String, bool)], sql: &str) -> Result<(), SqlEnd> {
        for (table, _) in tables {
            let table = table.to_ascii_lowercase();
            let offset = self.offsets()?.of_table(&table);
            if offset == 0 || self.definitions()?.has(&table) {
                continue;
            }
            self.record_offset(&table, 0)?;
            // One of the other names in the statement is the new one, unless the table was dropped.
            for name in names(sql) {
                if self.policy.is_alter_table() && self.definitions()?.has(&name) {
                    self.policy.effects().record_offset(&name, offset);
                }
            }
        }
        Ok(())
    }

    /// Stores the offset of `table` with the host's rights, and drops the cached offsets. If that creates the table of
    /// offsets, it counts as a change of the schema.
    fn record_offset(&mut self, table: &str, offset: i64) -> Result<(), SqlEnd> {
        let recorded = self.policy.as_host(|| offsets::record(self.conn, table, offset));
        let created = recorded.map_err(|e| SqlEnd::Ended(fault("cannot record the offset of a table", e).into()))?;
        if created {
            self.transaction.schema_changed = true;
            self.forget_schema();
        }
        self.schema.offsets = None;
        Ok(())
    }

    /// Drops all compiled statements of the guest, and the cached information about the schema.
    pub(super) fn forget_schema(&mut self) {
        self.conn.flush_prepared_statement_cache();
        *self.schema = SchemaCache::default();
    }

    /// Limits the length of values until the guard is dropped.
    pub(super) fn limit_values(&self, bytes: i32) -> LimitGuard<'d> {
        LimitGuard::new(self.conn, SqliteLimit::SQLITE_LIMIT_LENGTH, bytes, VALUE_BYTES_HOST)
    }
}

/// The fault for a compiled statement that its connection does not list.
pub(super) fn missing_program() -> SqlEnd {
    SqlEnd::Ended(MachineFault::new("a statement has no program").into())
}

/// Sets a limit of SQLite to the guest's value, and back to the host's on drop.
#[must_use]
pub(super) struct LimitGuard<'d> {
    conn: &'d Connection,
    limit: SqliteLimit,
    host_value: i32,
}

impl<'d> LimitGuard<'d> {
    /// This cannot fail, because the limit's number is valid.
    fn new(conn: &'d Connection, limit: SqliteLimit, guest: i32, host: i32) -> LimitGuard<'d> {
        let _ = conn.set_limit(limit, guest);
        LimitGuard { conn, limit, host_value: host }
    }
}

impl Drop for LimitGuard<'_> {
    fn drop(&mut self) {
        let _ = self.conn.set_limit(self.limit, self.host_value);
    }
}
