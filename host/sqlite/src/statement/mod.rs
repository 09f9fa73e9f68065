//! Runs a guest's statements: charges their steps, chooses the reach of their values, and classifies their errors.
//!
//! Steps are counted exactly: a statement's VM step counter is reset before it runs and read after it, and each step is
//! weighted by the statement's reach ([`crate::cost::reach`]) and offset ([`crate::cost::offsets`]). If a statement
//! meets a value that is longer than its reach, it is undone, and begins again with the next one.
//!
//! The reach limits only a statement's run, not its compilation: SQLite reports that it is out of memory if a default
//! value or a message exceeds the limit.
//!
//! A statement passes through these files in this order. Its text is searched only at its
//! [first use](crate::text_analysis).
//!
//! | file | what it does |
//! |---|---|
//! | `file_list` | writes out its uses of the list of files |
//! | `prepare` | checks its text, charges for its compilation, and compiles it |
//! | `bind` | binds its parameters |
//! | `definition` | refuses a definition whose text shows that it can never run |
//! | `references` | compiles it without foreign keys if it drops a table that others refer to |
//! | `ddl` | measures the tables that it changes before and after, if it is DDL |
//! | `weigh` | chooses its first reach, and how its memory is measured |
//! | `run` | steps through it, again with a longer reach if necessary, and charges for the steps |
//! | `rows` | collects its rows, unless `stream` passes them on |
//! | `result` | decides its result |
//! | `counters` | gives a table that replaces another its AUTOINCREMENT counter |
//! | `views_and_triggers` | refuses a view or a trigger that no module may use |
//! | `generated_columns` | refuses a generated column that fails for rows of its table |
//! | `text` | writes the words that it has left out of text indexes |
//!
//! All of them share `context`, the parts of the [`Database`] that they use; `classify` converts SQLite's errors.
//! Guards clean up after a statement: they discard its compiled form unless it may be cached, and restore the host's
//! limit on the length of values. After a call that dropped a table without foreign keys, `violations` checks all keys.
//! `change` compiles a statement that must change rows, without running it, and `uses` notes what a live read depends
//! on. With `sharing`, live reads skip the statements that others have run. `plan` shows people a query plan.

mod bind;
mod change;
mod classify;
mod context;
mod counters;
mod ddl;
mod definition;
mod file_list;
mod generated_columns;
mod inspect;
mod plan;
mod prepare;
mod references;
mod result;
mod rows;
mod run;
mod sharing;
mod stream;
mod text;
mod uses;
mod views_and_triggers;
mod violations;
mod weigh;

use std::{ops::ControlFlow, sync::Arc};

use telegraft_guest_text::Rewritten;
use telegraft_ports::{CallAbort, Cause, Rejection, cause::Limit};

use self::{
    bind::bind,
    context::StatementContext,
    ddl::{DdlStart, DdlTableSizes},
    file_list::{FileListStatement, refuse_expanded_text},
    prepare::PreparedStatement,
    references::{ForeignKeysOffGuard, drops_without_keys},
    result::decide_result,
    rows::{DiscardRows, RowCollector},
    run::{NextStep, run},
    weigh::choose_first_reach,
};
pub use self::{
    counters::autoincrement_counter,
    rows::{Sink, column},
};
use crate::{
    connection::Database,
    cost::{compiling::text_steps, reach::REACH_MIN},
    errors::SqlEnd,
    policy::Mode,
    table_events::record_assignments,
    value::{Rows, Value},
};

/// The cost of looking up the table of a text index, in steps.
const TEXT_INDEX_STEPS: i64 = 1_000;

impl Database {
    /// Runs a statement, and returns the number of rows that it changed: 0 for DDL. Ignores rows that it returns.
    pub fn execute(&mut self, sql: &str, params: &[Value]) -> Result<u64, SqlEnd> {
        let steps_before = self.steps_left();
        let ended = self.run(sql, params, &mut DiscardRows);
        self.trace(sql, params, &ended, None, steps_before);
        ended
    }

    /// Runs a statement, and returns its rows.
    pub fn query(&mut self, sql: &str, params: &[Value]) -> Result<Rows, SqlEnd> {
        if self.shared_results.is_some() { self.query_shared(sql, params) } else { self.query_unshared(sql, params) }
    }

    fn query_unshared(&mut self, sql: &str, params: &[Value]) -> Result<Rows, SqlEnd> {
        let mut collected = RowCollector::new(StatementContext::borrow_from(self)?.call.limits);
        let steps_before = self.steps_left();
        let ended = self.run(sql, params, &mut collected);
        self.trace(sql, params, &ended, Some(&collected.rows), steps_before);
        ended.map(|_| collected.rows)
    }

    fn steps_left(&self) -> i64 {
        self.call.as_ref().map_or(0, |call| call.steps_left)
    }

    /// Adds a statement to the trace, if one is kept. `steps_before` are the steps that were left before it.
    fn trace(&self, sql: &str, params: &[Value], ended: &Result<u64, SqlEnd>, rows: Option<&Rows>, steps_before: i64) {
        if let Some(trace) = &self.trace {
            trace.borrow_mut().add(sql, params, ended, rows, steps_before.abs_diff(self.steps_left()));
        }
    }

    /// Like [`Database::query`], but denies statements that can write.
    pub fn select(&mut self, sql: &str, params: &[Value]) -> Result<Rows, SqlEnd> {
        let mode = self.policy.mode();
        // On a reading connection no statement can write.
        if mode == Mode::Write {
            self.policy.set_mode(Mode::Select);
        }
        let selected = self.query(sql, params);
        self.policy.set_mode(mode);
        selected
    }

    /// Like [`Database::query`], but if the result exceeds a limit, returns the rows before that. Also returns whether
    /// it has all rows. Only for people's reads, whose statements may end early, and may be EXPLAIN QUERY PLAN.
    pub fn first_rows(&mut self, sql: &str) -> Result<(Rows, bool), SqlEnd> {
        if let Some(statement) = plan::explained_statement(sql)? {
            return Ok((self.query_plan(statement)?, true));
        }
        let mut collected = RowCollector::new(StatementContext::borrow_from(self)?.call.limits);
        match self.run(sql, &[], &mut collected) {
            Ok(_) => Ok((collected.rows, true)),
            Err(SqlEnd::Ended(CallAbort::Rejected(Rejection {
                cause: Cause::LimitReached { limit: Limit::Rows | Limit::ResultBytes, .. },
            }))) => Ok((collected.without_last(), false)),
            Err(end) => Err(end),
        }
    }

    /// Runs one statement to its end. Returns the number of rows that it changed.
    fn run(&mut self, sql: &str, params: &[Value], sink: &mut impl Sink) -> Result<u64, SqlEnd> {
        if self.schema.analyses.get(sql).is_some_and(|analysis| analysis.is_plain) {
            return self.run_and_index(sql, params, sink);
        }
        match self.expand_file_list(sql)? {
            None => self.run_expanded(sql, params, sink),
            Some(FileListStatement::Read(sql)) => {
                self.with_file_list(|database| database.run_expanded(&sql, params, sink))
            }
            Some(FileListStatement::Deletion(query)) => self.delete_selected_files(&query, params),
        }
    }

    /// Runs a statement whose list of files is written out, or those that stand for it if it concerns a text index.
    fn run_expanded(&mut self, sql: &str, params: &[Value], sink: &mut impl Sink) -> Result<u64, SqlEnd> {
        match self.policy.as_host(|| telegraft_guest_text::rewrite(&self.conn, sql, self.policy.call.text_rules())) {
            Ok(None) => self.run_and_index(sql, params, sink),
            // A statement that names the host's tables gets the ordinary refusal, which must not depend on whether they
            // exist.
            _ if refuse_expanded_text(sql, self.policy.lists_files()).is_some() => {
                self.run_and_index(sql, params, sink)
            }
            Ok(Some(Rewritten::Search(sql))) => self.run_and_index(&sql, params, sink),
            rewritten => {
                let mut context = StatementContext::borrow_from(self)?;
                let cost = context.schema_size()?.reading_cost();
                context.charge(TEXT_INDEX_STEPS + cost);
                context.charge_compiling(text_steps(sql));
                context.check_steps()?;
                let rewritten = rewritten.map_err(text::refusal)?;
                let Some(Rewritten::Changes(changes)) = rewritten else { return Ok(0) };
                let run = |sql: &str| self.run_and_index(sql, params, sink).map(drop);
                changes.run(run, |end| matches!(end, SqlEnd::Guest(_))).map(|()| 0)
            }
        }
    }

    /// Runs a statement as it is written, and then writes the words that it has postponed.
    fn run_and_index(&mut self, sql: &str, params: &[Value], sink: &mut impl Sink) -> Result<u64, SqlEnd> {
        let ended = self.run_with_retries(sql, params, sink);
        // A failed statement may leave rows behind (INSERT OR FAIL).
        let indexed = if matches!(ended, Ok(_) | Err(SqlEnd::Guest(_))) { self.index_postponed() } else { Ok(()) };
        self.policy.call.postponed.clear();
        indexed.and(ended)
    }

    /// Runs a statement, again with a longer reach whenever it was rolled back for a long value.
    fn run_with_retries(&mut self, sql: &str, params: &[Value], sink: &mut impl Sink) -> Result<u64, SqlEnd> {
        let mut reach = REACH_MIN;
        let ended = loop {
            match self.run_statement(sql, params, sink, reach) {
                Ok(ControlFlow::Continue(longer)) => reach = longer,
                Ok(ControlFlow::Break(changed)) => break Ok(changed),
                Err(end) => break Err(end),
            }
        };
        self.policy.effects().end_ddl();
        if let Ok(row_count) = &ended {
            record_assignments(&self.policy, sql, *row_count);
        }
        self.track_statement(sql, params, ended.is_ok())?;
        ended
    }

    /// Runs a statement with a reach of at least `reach_min`. Returns `Break` with the number of rows that it changed,
    /// or `Continue` with the reach with which it must begin again; then all its effects are undone.
    fn run_statement(
        &mut self,
        sql: &str,
        params: &[Value],
        sink: &mut impl Sink,
        reach_min: i32,
    ) -> Result<ControlFlow<u64, i32>, SqlEnd> {
        let mut context = StatementContext::borrow_from(self)?;
        let schema = context.schema_size()?;
        let unspent = context.call.unspent_steps();
        let mut compiled = PreparedStatement::new(&mut context, sql);
        // The authorizer has seen a DROP even if the compilation has failed, which it may have because of foreign keys
        // that refer to a table that was dropped earlier.
        let without_keys = context.policy.is_ddl() && drops_without_keys(&context)?;
        let keys_off = without_keys.then(|| ForeignKeysOffGuard::new(context.conn));
        if without_keys {
            drop(compiled);
            compiled = PreparedStatement::new(&mut context, sql);
        }
        let mut prepared = compiled?;
        let kind = prepared.kind;
        bind(&context, &mut prepared, params)?;
        let resized = if kind.ddl {
            definition::check(&context, sql)?;
            context.charge(schema.reading_cost());
            Some(DdlTableSizes::measure(&mut context, sql)?)
        } else {
            None
        };
        let ddl_start = kind.ddl.then(|| DdlStart::capture(&context, unspent));
        let counters = if kind.ddl { Some(counters::read(&context)?) } else { None };
        let altered = context.policy.altered_table();
        prepared.check_names()?;
        let reach = choose_first_reach(&mut context, &mut prepared, sql, params, schema.longest_bytes, reach_min)?;
        let run_result = run(&mut context, prepared, sql, params, sink, reach)?;
        drop(keys_off);
        if run_result.is_rolled_back {
            // Whether SQLite has discarded the schema depends on where the transaction began, so reading it is always
            // charged. DDL has paid for that already.
            if !kind.ddl {
                context.charge(schema.reading_cost());
            }
            self.restore_schema()?;
        }

        let mut context = StatementContext::borrow_from(self)?;
        match run_result.next_step {
            NextStep::Done => {}
            NextStep::OverSteps => return Err(context.steps_exceeded()),
            NextStep::Repeat(longer) => {
                if let Some(ddl_start) = ddl_start {
                    ddl_start.begin_again(&mut context, kind, longer);
                }
                return Ok(ControlFlow::Continue(longer));
            }
        }
        let changed = decide_result(&mut context, kind, run_result.stepped, &run_result.before, resized);
        if kind.ddl && changed.is_ok() {
            context.move_offsets(&context.policy.ddl_tables(), sql)?;
        }
        // A failed statement may leave rows behind (INSERT OR FAIL).
        context.record_offsets()?;
        let changed = changed?;
        if let Some(counters) = counters {
            counters::hand_over(&mut context, counters)?;
        }
        if kind.ddl {
            context.check_schema(schema)?;
            context.call.keys_unchecked |= without_keys;
            views_and_triggers::check(&mut context, schema, sql)?;
        }
        if let Some(table) = altered {
            self.check_generated(&table)?;
        }
        Ok(ControlFlow::Break(changed))
    }

    /// Makes the schema ready after a statement was rolled back to its savepoint. If the transaction had changed the
    /// schema, SQLite has discarded it.
    fn restore_schema(&mut self) -> Result<(), SqlEnd> {
        self.conn.flush_prepared_statement_cache();
        let policy = Arc::clone(&self.policy);
        policy.as_host(|| self.after_undo()).map_err(|fault| SqlEnd::Ended(fault.into()))
    }
}
