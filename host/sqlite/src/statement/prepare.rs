//! Compiles a guest's statement: charges for its text, refuses some statements before they run, and decides which ones
//! stay in the connection's cache.

use rusqlite::{CachedStatement, ErrorCode, Statement, StatementStatus};
use telegraft_ports::Cause;

use super::{
    classify::{classify, empty_statement_error},
    context::{StatementContext, missing_program},
    file_list::refuse_expanded_text,
};
use crate::{
    bounds::SQL_BYTES_MAX,
    cost::{compiling::text_steps, reach::REACH_MIN, tokens::Part},
    errors::{SqlEnd, end_call},
    footprint::MemoryEstimate,
    policy,
    value::StoreError,
    vdbe::require_statement_journal,
};

/// Why [`Database::select`](crate::Database::select) refuses a statement that writes.
const SELECT_WRITES_REFUSAL: &str =
    "a query cannot write; a command can, with `execute`, or with `query` for RETURNING";

/// More steps than SQLite counts to find the columns of all views that a schema can have.
const VIEWS_STEPS_MAX: i64 = 64 << 20;

/// The kind of a statement.
#[derive(Clone, Copy)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub(super) struct StatementKind {
    pub(super) read_only: bool,
    /// Whether it changes the schema.
    pub(super) ddl: bool,
    /// Whether it is CREATE INDEX.
    pub(super) makes_index: bool,
    /// Whether it can fail and keep rows, because it or one of its triggers has the conflict clause FAIL.
    pub(super) may_keep_rows: bool,
}

/// A compiled statement. On drop it returns to the cache if `is_cacheable` is set; otherwise it is discarded.
pub(super) struct PreparedStatement<'d> {
    /// `None` only during drop.
    statement: Option<CachedStatement<'d>>,
    /// Whether the statement returns to the connection's cache.
    is_cacheable: bool,
    pub(super) kind: StatementKind,
    /// The longest offset of the tables that it may use.
    pub(super) offset: i64,
    /// Whether it has an offset, and may run a text search.
    pub(super) searches: bool,
    /// An upper bound on the length of its literals, in bytes.
    pub(super) literal_bytes_max: usize,
    /// What its program counts toward the bound on its memory.
    pub(super) reserve: MemoryEstimate,
    /// Whether [probes](crate::vdbe::probes) were inserted into its programs.
    pub(super) has_probes: bool,
}

impl<'d> PreparedStatement<'d> {
    /// Charges and compiles the statement.
    pub(super) fn new(context: &mut StatementContext<'d>, sql: &str) -> Result<PreparedStatement<'d>, SqlEnd> {
        context.allow_recorded_duplicates()?;
        context.policy.begin_prepare();
        let remembered = context.remembered_analysis(sql);
        let is_known_as_plain = remembered.as_ref().is_some_and(|analysis| analysis.is_plain);
        if !is_known_as_plain && let Some(why) = refuse_expanded_text(sql, context.policy.lists_files()) {
            return Err(SqlEnd::Guest(StoreError::Denied(why.to_owned())));
        }
        context.charge_compiling(1 + text_steps(sql));
        context.check_steps()?;
        // Charge before SQLite sees the statement, so that the cost is the same if it fails to compile or comes from
        // the cache.
        let analysis = match remembered {
            Some(analysis) => analysis,
            None => context.analyze(sql)?,
        };
        context.charge_compiling(analysis.expansion_steps);
        context.check_steps()?;
        let (compiled, planning) = compile_counting_plans(context, sql);
        context.charge(planning);
        if context.steps_left() < 0 {
            // In the cache, its planning would be free the next time, but only on the replicas that still have it.
            compiled.into_iter().for_each(CachedStatement::discard);
            return Err(context.steps_exceeded());
        }
        let statement = compiled.map_err(|e| match e.sqlite_error_code() {
            Some(ErrorCode::TooBig) => {
                let why = format!("the statement's text has {} bytes: at most {SQL_BYTES_MAX}", sql.len());
                SqlEnd::Guest(StoreError::TooLarge(why))
            }
            _ => classify(context, e),
        })?;
        let ddl = context.policy.is_ddl();
        let is_idle = is_idle_write(&statement);
        let read_only = statement.readonly() && !is_idle;
        let makes_index = ddl && context.policy.makes_index();
        let kind = StatementKind { read_only, ddl, makes_index, may_keep_rows: false };
        let (offset, searches) = context.offset(sql, &analysis)?;
        let mut prepared = PreparedStatement {
            statement: Some(statement),
            is_cacheable: false,
            kind,
            offset,
            searches,
            literal_bytes_max: analysis.literal_bytes_max,
            reserve: MemoryEstimate::default(),
            has_probes: false,
        };
        // The authorizer does not see a statement that a write has left in the cache.
        if !kind.read_only && context.is_in_short_read() {
            return Err(end_call(Cause::QueryCanceled));
        }
        if prepared.statement().is_explain() != 0 {
            return Err(SqlEnd::Guest(StoreError::Denied("EXPLAIN is not available to a module".to_owned())));
        }
        // In a read the authorizer refuses writes, but it is not asked about an idle one.
        let mode = context.policy.mode();
        if (!kind.read_only && mode == policy::Mode::Select) || (is_idle && mode == policy::Mode::Read) {
            return Err(SqlEnd::Guest(StoreError::Denied(SELECT_WRITES_REFUSAL.to_owned())));
        }
        if kind.read_only && prepared.statement().column_count() == 0 {
            return Err(SqlEnd::Guest(empty_statement_error()));
        }
        // Do not cache DDL or a PRAGMA, because the authorizer must see them each time, nor a statement whose planning
        // must be charged each time. An idle write may have work to do the next time.
        prepared.is_cacheable = !ddl
            && !is_idle
            && !context.policy.checks_keys()
            && !context.has_duplicates()
            && analysis.is_small
            && planning == 0;
        if prepared.statement().get_status(StatementStatus::Run) == 0 {
            prepared.require_journal(context, sql)?;
            if prepared.is_cacheable {
                context.note_cached(sql, prepared.statement().get_status(StatementStatus::MemUsed));
            }
        }
        if context.bound.counts_programs() || !kind.read_only {
            let analysis = context.analyze_program(sql, prepared.is_cacheable)?;
            prepared.kind.may_keep_rows = analysis.may_keep_rows;
            if context.bound.counts_programs() {
                prepared.reserve = analysis.estimate;
            }
        }
        Ok(prepared)
    }

    /// Gives a write the statement journal with which SQLite undoes it after any error. Its program keeps that.
    fn require_journal(&self, context: &StatementContext<'_>, sql: &str) -> Result<(), SqlEnd> {
        if self.kind.read_only {
            return Ok(());
        }
        require_statement_journal(context.conn, sql).ok_or_else(missing_program)
    }

    /// Replaces the program by a new one, which has neither parameters nor probes. That is not charged, because it
    /// depends on the state of the cache.
    pub(super) fn compile_again(&mut self, context: &StatementContext<'d>, sql: &str) -> Result<(), SqlEnd> {
        self.statement.take().into_iter().for_each(CachedStatement::discard);
        self.has_probes = false;
        context.policy.begin_prepare();
        self.statement = Some(context.compile(sql).map_err(|error| classify(context, error))?);
        self.require_journal(context, sql)
    }

    /// Keeps the statement out of the cache, so that its program may be changed. Returns whether it was compiled again
    /// for that, and so has lost its parameters.
    ///
    /// A statement from the cache may have expired. SQLite would then replace its program at the first step, but only
    /// on the replicas that had it cached.
    pub(super) fn take_out_of_cache(&mut self, context: &mut StatementContext<'d>, sql: &str) -> Result<bool, SqlEnd> {
        if !self.is_cacheable {
            return Ok(false);
        }
        self.is_cacheable = false;
        self.compile_again(context, sql)?;
        // The new statement is as large as the discarded one was when it was noted, before it had parameters.
        context.note_uncached(self.statement().get_status(StatementStatus::MemUsed));
        Ok(true)
    }

    pub(super) fn statement(&mut self) -> &mut Statement<'d> {
        match &mut self.statement {
            Some(statement) => statement,
            None => unreachable!("only drop takes it"),
        }
    }

    /// Refuses a statement whose result would have columns with random names.
    pub(super) fn check_names(&mut self) -> Result<(), SqlEnd> {
        let statement = self.statement();
        // SQLite uses random names from the sixth column of the same name on.
        if statement.column_count() > 5 && policy::has_random_names(statement.column_names()) {
            return Err(SqlEnd::Guest(StoreError::Invalid(policy::SAME_NAMES_REFUSAL.to_owned())));
        }
        Ok(())
    }
}

/// Whether this is a write that has nothing to do in the present schema, and that SQLite therefore calls read-only:
/// `DROP TRIGGER IF EXISTS`, `CREATE TRIGGER IF NOT EXISTS`, or `REINDEX` without an index. Other statements without
/// columns are read-only too, and must not run: `VACUUM temp`, and a PRAGMA or COMMIT that the host has left in the
/// cache.
fn is_idle_write(statement: &Statement<'_>) -> bool {
    if !statement.readonly() || statement.column_count() != 0 {
        return false;
    }
    let text = statement.expanded_sql().unwrap_or_default();
    let parts = Part::parse(&text).unwrap_or_default();
    parts.iter().find(|part| !part.is_sign(b';')).is_some_and(|first| first.is_any(&["CREATE", "DROP", "REINDEX"]))
}

/// Compiles a statement. Also returns the cost of its planning: for every thousand times that SQLite considers a
/// condition for searching a table. Most statements need fewer; with many conditions it takes seconds.
fn compile_counting_plans<'d>(
    context: &StatementContext<'d>,
    sql: &str,
) -> (rusqlite::Result<CachedStatement<'d>>, i64) {
    let compile = |steps| {
        let meter = &context.policy.call.meter;
        meter.begin(steps, REACH_MIN);
        let compiled = context.compile(sql);
        meter.end();
        (compiled, meter.ticked_cost())
    };
    // SQLite also counts the columns of a view when it is first used. So the second count is charged.
    // A short read has no time for that, and ends if the first count exceeds its steps.
    let views = if context.is_in_short_read() { 0 } else { VIEWS_STEPS_MAX };
    let (compiled, planning) = compile(context.steps_left().saturating_add(views));
    if planning == 0 {
        return (compiled, planning);
    }
    compiled.into_iter().for_each(CachedStatement::discard);
    context.policy.begin_prepare();
    compile(context.steps_left())
}

impl Drop for PreparedStatement<'_> {
    fn drop(&mut self) {
        if let Some(statement) = self.statement.take()
            && !self.is_cacheable
        {
            statement.discard();
        }
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::config::DbConfig;

    use crate::{Database, SqlLimits, Stamp, Value};

    #[test]
    fn a_statement_that_gets_probes_does_not_count_as_cached() {
        let folder = tempfile::tempdir().unwrap();
        let mut writer = Database::open_writer(&folder.path().join("a.db")).unwrap();
        let limits =
            SqlLimits { sql_steps: 1 << 20, rows: 1, result_bytes: 1 << 20, value_bytes: 1 << 20, database_bytes: 0 };
        // With this bound, the long parameter makes the estimate large enough for probes.
        writer.bound_statements(Some(1 << 20));
        writer.begin().unwrap();
        writer.enter_guest(&limits, &Stamp::default());
        let mut cached_bytes_after = |parameter_bytes| {
            writer.execute("SELECT length(?1)", &[Value::Text("a".repeat(parameter_bytes))]).unwrap();
            writer.schema.compiled_bytes
        };
        assert_eq!(cached_bytes_after(100_000), 0);
        assert!(cached_bytes_after(1) > 0);
        assert_eq!(cached_bytes_after(100_000), 0);
    }

    #[test]
    fn a_write_whose_cached_program_has_expired_is_undone_and_charged_like_any_other() {
        let folder = tempfile::tempdir().unwrap();
        let mut writer = Database::open_writer(&folder.path().join("a.db")).unwrap();
        writer.host().execute_batch("CREATE TABLE t(v)").unwrap();
        let limits =
            SqlLimits { sql_steps: 1 << 20, rows: 1, result_bytes: 1 << 20, value_bytes: 1 << 20, database_bytes: 0 };
        writer.begin().unwrap();
        writer.effects().begin(i64::MAX);
        let steps = [false, false, true].map(|expires| {
            if expires {
                // SQLite expires all programs when a flag of the connection changes.
                writer.host().set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false).unwrap();
                writer.host().set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, true).unwrap();
            }
            writer.enter_guest(&limits, &Stamp::default());
            let changed = writer.execute("INSERT INTO t VALUES (hex(zeroblob(?1)))", &[Value::Integer(5_000)]);
            assert_eq!(changed.unwrap(), 1);
            writer.leave_guest().sql_steps
        });
        assert_eq!(steps, [steps[0]; 3]);
        assert_eq!(writer.host().query_row("SELECT count(*) FROM t", [], |row| row.get(0)), Ok(3));
    }
}
