//! Which rows a step of a backfill gets. The table `telegraft_backfill_keys` has the keys that mark them, so that no
//! key passes through the module, and every step has the same statements.
//!
//! | mark | key |
//! |---|---|
//! | `first`, `last` | the smallest and the largest one when the backfill began |
//! | `from`, `through` | the smallest and the largest one of the step |

use crate::{Command, Failure, params};

const KEYS: &str = "telegraft_backfill_keys";
pub(super) const DROP: &str = "DROP TABLE IF EXISTS telegraft_backfill_keys";

pub(super) struct Cursor<'a> {
    command: &'a Command<'a>,
    table: &'static str,
    /// The columns of the key, each with the table's name.
    columns: Vec<String>,
    /// `columns`, joined with commas.
    key: String,
    /// The columns that hold a key in the table of marks: `k0, k1, …`.
    mark_columns: String,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(command: &'a Command<'a>, table: &'static str, key: &str) -> Self {
        let columns: Vec<String> = key.split(',').map(|column| format!("{table}.{}", column.trim())).collect();
        let stored: Vec<String> = (0..columns.len()).map(|number| format!("k{number}")).collect();
        Self { command, table, key: columns.join(", "), mark_columns: stored.join(", "), columns }
    }

    /// Goes to the first row. Returns whether there is one.
    pub(super) fn begin(&self) -> Result<bool, Failure> {
        let Self { command, table, columns, key, mark_columns: stored } = self;
        let has_null = format!("SELECT 1 FROM {table} WHERE {} IS NULL LIMIT 1", columns.join(" IS NULL OR "));
        if command.query_value::<i64>(&has_null, params![])?.is_some() {
            let message =
                format!("a backfill would miss the rows that have NULL in its key ({key}): use the key rowid");
            return Err(Failure::failed_precondition(message));
        }
        command.execute(DROP, params![])?;
        command.execute(&format!("CREATE TABLE {KEYS} (mark TEXT PRIMARY KEY, {stored})"), params![])?;
        self.set_mark("last", &format!("ORDER BY {} DESC LIMIT 1", columns.join(" DESC, ")))?;
        let has_rows = self.set_mark("first", &format!("ORDER BY {key} LIMIT 1"))?;
        self.rewind().map(|()| has_rows)
    }

    pub(super) fn rewind(&self) -> Result<(), Failure> {
        self.copy_mark("first", "from")
    }

    /// Makes the next `rows` rows the current batch, or all remaining rows if there are fewer. Returns the batch's
    /// size.
    pub(super) fn select_batch(&self, rows: u32) -> Result<u64, Failure> {
        let Self { command, table, key, .. } = self;
        let from = self.compare_with_mark(">=", "from");
        let last = self.compare_with_mark("<=", "last");
        let sql = format!(
            "REPLACE INTO {KEYS} SELECT 'through', {key} FROM {table} WHERE {from} AND {last} ORDER BY {key} LIMIT 1 OFFSET ?1"
        );
        if command.execute(&sql, params![rows.saturating_sub(1)])? > 0 {
            return Ok(rows.into());
        }
        self.copy_mark("last", "through")?;
        Ok(command
            .query_value(&format!("SELECT count(*) FROM {table} WHERE {}", self.batch_condition()), params![])?
            .unwrap_or(0))
    }

    /// The condition for the rows of the batch.
    pub(super) fn batch_condition(&self) -> String {
        format!("({} AND {})", self.compare_with_mark(">=", "from"), self.compare_with_mark("<=", "through"))
    }

    /// A condition that names the key, and holds for no row.
    pub(super) fn empty_condition(&self) -> String {
        format!("(({0}) > ({0}) AND 1 = 0)", self.key)
    }

    /// Goes to the first row after the batch. Returns whether there is one.
    pub(super) fn advance(&self) -> Result<bool, Failure> {
        let after = self.compare_with_mark(">", "through");
        let last = self.compare_with_mark("<=", "last");
        self.set_mark("from", &format!("WHERE {after} AND {last} ORDER BY {} LIMIT 1", self.key))
    }

    /// A SQL condition that compares a row's key with the key at `mark`.
    ///
    /// The unary `+` removes the affinity of the mark's columns. With an affinity, SQLite would seek only by the key's
    /// first column.
    fn compare_with_mark(&self, operator: &str, mark: &str) -> String {
        let values = self.mark_columns.replace('k', "+k");
        format!("({}) {operator} (SELECT {values} FROM {KEYS} WHERE mark = '{mark}')", self.key)
    }

    /// Sets a mark to the key of the row that `clauses` select. Returns whether there is one.
    fn set_mark(&self, mark: &str, clauses: &str) -> Result<bool, Failure> {
        let sql = format!("REPLACE INTO {KEYS} SELECT '{mark}', {} FROM {} {clauses}", self.key, self.table);
        Ok(self.command.execute(&sql, params![])? > 0)
    }

    fn copy_mark(&self, mark: &str, to: &str) -> Result<(), Failure> {
        let sql = format!("REPLACE INTO {KEYS} SELECT ?2, {} FROM {KEYS} WHERE mark = ?1", self.mark_columns);
        self.command.execute(&sql, params![mark, to])?;
        Ok(())
    }
}
