//! Dry runs of an operator's statement: it runs on a copy of the live state, with a list of the rows that it changes.

use std::time::Instant;

use telegraft_ports::{MachineFault, Rejection};
use telegraft_proto::v1::{TriedRow, TriedRows, TriedTable};
use telegraft_sqlite::{ChangedRow, Database, TableChanges, Value, on_large_stack};

use super::{
    candidate::nanoseconds,
    setup::{Trial, TrialError, TrialFolder, check_not_stopped},
};
use crate::{
    apply::outputs::sql_value,
    state::{
        limits::{self, Limits},
        schema::{DATABASE_FILE, Meta, host_sql, read_meta},
    },
    statement::Statement,
};

/// Maximum number of changes that are shown of each table.
const ROWS_SHOWN_MAX: usize = 20;

/// A table's columns, each with whether it is stored. A changed row has NULL for a virtual one.
const COLUMNS: &str = "SELECT name, hidden <> 2 FROM pragma_table_xinfo(?1) -- _telegraft_";

impl Trial<'_> {
    /// Tries a statement as the next entry, with this time and entropy. Returns its changes, or why it would be
    /// rejected.
    ///
    /// # Errors
    ///
    /// If there is no report: see [`TrialError`].
    pub fn dry_run_statement(
        &self,
        sql: &str,
        time_us: u64,
        entropy: (u64, u64),
    ) -> Result<Result<TriedRows, Rejection>, TrialError> {
        // Declared first, so that it is dropped after the database in it.
        let folder = TrialFolder::new(self.folder)?;
        let _copy = self.copy(Some(self.live_database()?), folder.path())?;
        check_not_stopped(self.stop)?;
        Ok(on_large_stack(|| {
            let mut database = Database::open_writer(&folder.path().join(DATABASE_FILE))?;
            let meta = read_meta(database.host())?;
            let next = Meta { applied: meta.applied + 1, time_us: meta.time_us.max(time_us), entropy, ..meta };
            let tried = run_uncommitted(&mut database, sql, &next)?;
            Ok::<_, MachineFault>(tried.map(|tried| TriedRows { index: meta.applied, ..tried }))
        })?)
    }
}

/// Runs the statement in a transaction that is never committed.
fn run_uncommitted(
    database: &mut Database,
    text: &str,
    meta: &Meta,
) -> Result<Result<TriedRows, Rejection>, MachineFault> {
    let limits = limits::read(database.host())?.unwrap_or(Limits::DEFAULT);
    database.begin()?;
    let tables: Vec<String> = host_sql("the tables", || {
        database.host().execute_batch("SAVEPOINT _telegraft_entry")?;
        let mut select = database.host().prepare("SELECT name FROM sqlite_schema WHERE type = 'table'")?;
        select.query_map([], |row| row.get(0))?.collect()
    })?;
    let effects = database.effects();
    let room = limits.database_bytes.saturating_sub(meta.data_bytes);
    effects.begin(i64::try_from(room).unwrap_or(i64::MAX));
    effects.sample(tables.into(), ROWS_SHOWN_MAX);
    effects.count_tables(true);
    let started_at = Instant::now();
    let statement = Statement { sql: text, rows: 1, values: &[] };
    let changed = match statement.run(database, meta, &statement.limits(meta, limits)).changed {
        Ok(changed) => changed,
        Err(ended) => return ended.into_rejection().map(Err),
    };
    let time_ns = nanoseconds(started_at.elapsed());
    let rows = database.effects().take_outputs().unwrap_or_default().rows;
    let mut tables = Vec::new();
    for (name, TableChanges { inserted, updated, deleted }) in database.effects().take_tables() {
        let table_columns: Vec<(String, bool)> = host_sql("the columns of a table", || {
            let mut select = database.host().prepare(COLUMNS)?;
            select.query_map([&name], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
        })?;
        let shown = |side: &Option<Vec<Value>>| {
            let stored = side.iter().flatten().zip(&table_columns).filter(|(_, (_, is_stored))| *is_stored);
            stored.map(|(value, _)| sql_value(value.clone())).collect()
        };
        let rows = rows.iter().filter(|row| row.table == name);
        let rows = rows.map(|ChangedRow { old, new, .. }| TriedRow { before: shown(old), after: shown(new) }).collect();
        let columns = table_columns.into_iter().filter_map(|(column, is_stored)| is_stored.then_some(column)).collect();
        tables.push(TriedTable { name, inserted, updated, deleted, columns, rows });
    }
    Ok(Ok(TriedRows { changed, index: 0, tables, time_ns }))
}
