//! Applies the entry with an operator's statement, or with a batch of an import.
//!
//! A batch changes its import's mark in the savepoint of its rows, and only if the mark is where the batch expects it.
//! So no row is added twice, however late or often a batch is repeated.

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{CallAbort, Cause, MachineFault};
use telegraft_proto::{
    internal::{MoveMark, RunSql},
    v1::{ImportMark, ImportedRows, SqlValue, SqlValues, sql_value},
};
use telegraft_sqlite::{Database, Value};
use telegraft_wasm::Cost;

use crate::{
    core::{Core, batch::Batch},
    state::{
        detail::{Detail, Part, words},
        history::{self, HistoryEvent},
        marks,
    },
    statement::{Statement, StatementResult},
};

impl Core {
    /// Runs an operator's statement, or a batch of an import. The reply is an `ImportedRows`. A batch that does not
    /// begin at its import's mark is not run: its reply has the present mark, and `applied` is false.
    pub(super) fn run_sql(&mut self, batch: &mut Batch, entry: &RunSql) -> Result<Bytes, CallAbort> {
        let conn = self.conn()?;
        let before = entry.mark.as_ref().map(|moved| marks::read(conn, &moved.table, &moved.id)).transpose()?.flatten();
        let position = before.as_ref().map_or(0, |mark| mark.position);
        if entry.mark.as_ref().is_some_and(|moved| moved.from != position) {
            return Ok(ImportedRows { mark: before, ..ImportedRows::default() }.encode_to_vec().into());
        }
        let changed = self.run_statement(batch, entry)?;
        let mark = match &entry.mark {
            Some(moved) => {
                // A batch at position 0 begins the import anew, so the count of changed rows starts over.
                let changed_earlier = match before {
                    Some(mark) if position > 0 => mark.changed,
                    _ => 0,
                };
                Some(self.move_mark(batch, moved, changed_earlier.saturating_add(changed))?)
            }
            None => {
                // The history does not quote the statement: it may contain data, which readers of the history may not
                // see.
                let detail = Detail(vec![words("rows that a statement has changed: "), Part::Count(changed)]);
                history::add(self.conn()?, batch.meta(), HistoryEvent::RowsChanged, None, detail)?;
                None
            }
        };
        Ok(ImportedRows { applied: true, mark, changed, bad_row: None, index: 0 }.encode_to_vec().into())
    }

    /// Runs the entry's statement once for each row of its parameters. Returns the number of changed rows.
    fn run_statement(&mut self, batch: &mut Batch, entry: &RunSql) -> Result<u64, CallAbort> {
        let values = SqlValues::decode(entry.values.clone()).map_err(|_| Cause::MalformedEntry)?.values;
        let values: Vec<Value> = values.into_iter().map(value_from_proto).collect();
        if !(values.len() as u64).is_multiple_of(entry.rows) {
            return Err(Cause::MalformedEntry.into());
        }
        let started_at = self.costs().begin();
        let statement = Statement { sql: &entry.sql, rows: entry.rows, values: &values };
        let limits = self.enforced_limits(statement.limits(batch.meta(), batch.limits()));
        let run = |database: &mut Database| statement.run(database, batch.meta(), &limits);
        let database = self.database_mut()?;
        let StatementResult { changed, sql_steps } =
            if entry.allows_orphans { database.without_foreign_keys(run)? } else { run(database) };
        if let Some(started_at) = started_at {
            self.costs().add(batch.meta().applied, Cost { fuel: 0, sql_steps, time: started_at.elapsed() });
        }
        // A reused instance may remember rows.
        batch.discard_instance();
        batch.count_command();
        changed
    }

    /// Stores how far an import has come, with `changed` rows in all. Its first batch gets a line in the history.
    fn move_mark(&mut self, batch: &Batch, moved: &MoveMark, changed: u64) -> Result<ImportMark, MachineFault> {
        let meta = batch.meta();
        let position = moved.to;
        let state = moved.state.clone();
        let mark = ImportMark { position, state, changed, index: meta.applied, time_us: meta.time_us };
        if marks::write(self.conn()?, &moved.table, &moved.id, &mark)? {
            self.database_mut()?.host_schema_changed();
        }
        if moved.from == 0 && moved.to > 0 {
            let detail = format!("into {} from {}", moved.table, moved.source);
            history::add(self.conn()?, meta, HistoryEvent::Imported, None, detail)?;
        }
        Ok(mark)
    }
}

fn value_from_proto(value: SqlValue) -> Value {
    match value.value {
        None => Value::Null,
        Some(sql_value::Value::Integer(integer)) => Value::Integer(integer),
        Some(sql_value::Value::Real(real)) => Value::Real(real),
        Some(sql_value::Value::Text(text)) => Value::Text(text),
        Some(sql_value::Value::Blob(blob)) => Value::Blob(blob.into()),
    }
}
