//! SQL for people: statements that read, with the same rules as those of a module's reads, and limits of their own.

use rusqlite::Row;
use telegraft_ports::{Cancellation, Cause, MachineFault, cause::Limit};
use telegraft_raft::Index;
use telegraft_sqlite::{Rows, SqlEnd, SqlLimits, StoreError, Value, fault, on_large_stack};

use super::reader::MachineReader;
use crate::state::{limits::Limits, schema::context};

/// The limits of one statement. They decide nothing that is replicated. People count and sort whole tables, so the SQL
/// steps are more than a module's read has by default. They also limit the temporary files of a sort, to 320 MB.
const LIMITS: SqlLimits = SqlLimits {
    sql_steps: 10_000_000,
    rows: 100_000,
    result_bytes: 16 << 20,
    value_bytes: Limits::MAX.value_bytes,
    database_bytes: Limits::MAX.database_bytes,
};

/// The columns of all tables, in the order in which the tables were created, and then the views. An ordinary table's
/// columns are known without compiling SQL, and a view's are not.
const COLUMNS: &str = "
SELECT t.name, c.name, trim(c.type || iif(c.\"notnull\", ' NOT NULL', '') || iif(c.pk, ' PRIMARY KEY', ''))
FROM sqlite_schema AS t, pragma_table_xinfo(t.name) AS c
WHERE t.type = 'table' AND substr(t.name, 1, 11) <> '_telegraft_' AND substr(t.name, 1, 7) <> 'sqlite_'
UNION ALL SELECT name, NULL, sql FROM sqlite_schema WHERE type = 'view'";

/// The result of a statement.
#[derive(Clone, Debug, PartialEq)]
pub struct SelectResult {
    /// The first rows.
    pub rows: Rows,
    /// Whether these are all rows. If not, more of them would exceed a limit.
    pub complete: bool,
}

/// Why a statement has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectError {
    /// The statement is invalid; in SQLite's words if they are not ours.
    #[error("{0}")]
    Invalid(String),
    /// The statement may not be used.
    #[error("{0}")]
    Denied(String),
    /// An export to a SQLite file is impossible, because this UNIQUE index has a key twice.
    #[error(
        "no valid SQLite file can have these rows, because the UNIQUE index {0} has duplicate keys: remove them first, or \
         export tables as CSV; see docs/operating/repair/indexes.md"
    )]
    DuplicateKeys(String),
    /// The statement is too much work.
    #[error(
        "the statement needs more than {0} SQL steps: have it read fewer rows (a condition on an indexed column, a LIMIT)"
    )]
    TooMuchWork(u64),
}

/// The index of the state that a statement has read, and its result.
pub type SelectAnswer = (Index, Result<SelectResult, SelectError>);

impl MachineReader {
    /// Runs one statement on the newest applied state. Returns the index of that state, or `None` if the read was
    /// canceled.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn select(&self, sql: &str, cancellation: &Cancellation) -> Result<Option<SelectAnswer>, MachineFault> {
        let run = || {
            self.read(|database, meta| {
                database.refresh_schema()?;
                database.enter_query(&LIMITS, &self.options().read_context(context(&meta)).stamp(), cancellation);
                let selected = database.first_rows(sql);
                database.leave_guest();
                let selected = match selected {
                    Ok((rows, complete)) => Ok(SelectResult { rows, complete }),
                    Err(end) => Err(SelectError::from_sql_end(end)?),
                };
                Ok((meta.applied, selected))
            })
        };
        let answer = on_large_stack(run)?;
        // The outcome of a canceled read depends on when it was canceled, not on the statement.
        Ok(if cancellation.is_canceled() { None } else { Some(answer) })
    }

    /// The machine's tables with their columns, and its views with their definitions, as rows.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn columns(&self) -> Result<(Index, SelectResult), MachineFault> {
        self.read(|database, meta| {
            let mut values = Vec::new();
            let mut bytes = 0;
            let mut complete = true;
            let mut read = || {
                let mut statement = database.host().prepare(COLUMNS)?;
                let mut rows = statement.query([])?;
                while let Some(row) = rows.next()? {
                    let [table, column, definition] = [text(row, 0)?, text(row, 1)?, text(row, 2)?];
                    bytes += [&table, &column, &definition].into_iter().flatten().map(String::len).sum::<usize>();
                    complete = values.len() / 3 < LIMITS.rows as usize && bytes <= LIMITS.result_bytes as usize;
                    if !complete {
                        break;
                    }
                    values.extend([table, column, definition].map(|text| text.map_or(Value::Null, Value::Text)));
                }
                Ok(())
            };
            read().map_err(|e| fault("cannot read the schema", e))?;
            let columns = ["table", "column", "definition"].map(str::to_owned).into();
            Ok((meta.applied, SelectResult { rows: Rows { columns, values }, complete }))
        })
    }
}

fn text(row: &Row<'_>, column: usize) -> rusqlite::Result<Option<String>> {
    row.get(column)
}

impl SelectError {
    /// Classifies the end of a statement.
    pub(super) fn from_sql_end(end: SqlEnd) -> Result<SelectError, MachineFault> {
        Ok(match end {
            SqlEnd::Guest(StoreError::Denied(why)) => SelectError::Denied(why),
            SqlEnd::Guest(StoreError::Invalid(why) | StoreError::TooLarge(why) | StoreError::Constraint(why)) => {
                SelectError::Invalid(why)
            }
            SqlEnd::Ended(ended) => match ended.into_rejection()?.cause {
                Cause::LimitReached { limit: Limit::SqlSteps, max, .. } => SelectError::TooMuchWork(max),
                other => SelectError::Invalid(other.to_string()),
            },
        })
    }
}
