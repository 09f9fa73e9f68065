//! What the tools of authors ask about statements and databases. No call of a module on a host gets here.

use rusqlite::types::ValueRef;
use telegraft_guest_text::{Rewritten, rewrite};

use super::{
    classify::empty_statement_error,
    context::StatementContext,
    file_list::FileListStatement,
    prepare::PreparedStatement,
    rows::{RowCollector, Sink as _},
    text::refusal,
};
use crate::{
    connection::Database,
    cost::reach::REACH_MIN,
    errors::SqlEnd,
    limits::SqlLimits,
    value::{Rows, StoreError, Value},
};

impl Database {
    /// Compiles a statement for the guest's call, and does not run it. Returns the number of its parameters, and the
    /// names of its columns.
    pub fn describe(&mut self, sql: &str) -> Result<(usize, Vec<String>), SqlEnd> {
        let Some(listing) = self.expand_file_list(sql)? else { return self.describe_expanded(sql) };
        let (parameters, columns) = self.with_file_list(|database| database.describe_expanded(listing.sql()))?;
        Ok((parameters, if matches!(listing, FileListStatement::Deletion(_)) { Vec::new() } else { columns }))
    }

    fn describe_expanded(&mut self, sql: &str) -> Result<(usize, Vec<String>), SqlEnd> {
        let rewritten = self.policy.as_host(|| rewrite(&self.conn, sql, self.policy.call.text_rules()));
        let sql = match rewritten.map_err(refusal)? {
            None => sql.to_owned(),
            Some(Rewritten::Search(sql)) => sql,
            Some(Rewritten::Changes(_)) => return Ok((0, Vec::new())),
        };
        let mut prepared = PreparedStatement::new(&mut StatementContext::borrow_from(self)?, &sql)?;
        prepared.check_names()?;
        let statement = prepared.statement();
        let columns: Vec<String> = statement.column_names().map(str::to_owned).collect();
        Ok((statement.parameter_count(), columns))
    }

    /// Runs a statement without the rules for guests, such as EXPLAIN or a query of the schema table, within the limits
    /// of steps and of results. Parameters without a value are NULL.
    pub fn inspect(&mut self, sql: &str, params: &[Value], limits: SqlLimits) -> Result<Rows, SqlEnd> {
        let expanded = self.expand_searches(sql)?;
        let meter = &self.policy.call.meter;
        meter.begin(i64::try_from(limits.sql_steps).unwrap_or(i64::MAX), REACH_MIN);
        let rows = self.policy.as_host(|| self.rows_as_host(expanded.as_deref().unwrap_or(sql), params, limits));
        meter.end();
        self.host_schema_changed();
        rows
    }

    /// Does the work of `inspect`, which serves the tools of modules' authors: prepares `sql`, binds `params`, and
    /// collects the rows within `limits`. The caller has lifted the rules for guests. SQLite's errors are still
    /// reported as a guest's mistakes, since the statement is the author's.
    pub(super) fn rows_as_host(&self, sql: &str, params: &[Value], limits: SqlLimits) -> Result<Rows, SqlEnd> {
        let invalid = |error: rusqlite::Error| {
            SqlEnd::Guest(match self.policy.call.take_denied() {
                Some(why) => StoreError::Denied(why),
                None if matches!(error, rusqlite::Error::Empty) => empty_statement_error(),
                None => StoreError::Invalid(error.to_string()),
            })
        };
        let mut statement = self.conn.prepare(sql).map_err(invalid)?;
        for (at, param) in params.iter().enumerate() {
            let value = match param {
                Value::Null => ValueRef::Null,
                Value::Integer(number) => ValueRef::Integer(*number),
                Value::Real(number) => ValueRef::Real(*number),
                Value::Text(text) => ValueRef::Text(text.as_bytes()),
                Value::Blob(bytes) => ValueRef::Blob(bytes),
            };
            statement.raw_bind_parameter(at + 1, value).map_err(invalid)?;
        }
        let mut collected = RowCollector::new(limits);
        collected.begin(&statement);
        let mut rows = statement.raw_query();
        while let Some(row) = rows.next().map_err(invalid)? {
            collected.row(row)?;
        }
        Ok(collected.rows)
    }
}
