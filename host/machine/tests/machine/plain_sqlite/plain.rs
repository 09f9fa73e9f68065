//! Plain SQLite: a connection without the host's hooks and functions, and the documented rules of a call
//! (docs/modules/sql.md and contract.md).

use std::{collections::BTreeMap, str::Utf8Error};

use rusqlite::{Connection, ErrorCode, config::DbConfig, ffi, limits::Limit as SqliteLimit, types::ValueRef};
use telegraft_machine::{Limits, Rows, Value};
use telegraft_ports::cause::Limit;
use telegraft_sqlite::StoreError;

use super::{
    answer::{Answer, CallEnd},
    index_key::Key,
    statement::{Statement, StoreFunction},
};

/// Bytes that each value of a result counts in addition to its own.
const VALUE_OVERHEAD_BYTES: u64 = 16;

/// Plain SQLite has no text indexes. A view stands in for the grammar's one: it reads all texts for each word.
const TEXT_INDEX_STAND_INS: [(&str, &str); 3] = [
    (
        "CREATE TEXT INDEX note_words ON notes (title, body)",
        "CREATE VIEW note_words AS SELECT id, column1 AS word FROM notes, (VALUES ('red'), ('fox'), ('owl'), ('tea')) \
         WHERE instr(title, word) OR instr(body, word)",
    ),
    ("DROP TEXT INDEX note_words", "DROP VIEW note_words"),
    ("text_search(note_words, ", "(SELECT id FROM note_words WHERE word = "),
];

pub fn open(limits: &Limits) -> Connection {
    let conn = Connection::open_in_memory().unwrap();
    conn.set_limit(SqliteLimit::SQLITE_LIMIT_LENGTH, limits.value_bytes.try_into().unwrap()).unwrap();
    // A plan decides the order of rows, and in a machine it does not depend on the values of parameters.
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).unwrap();
    enforce_foreign_keys(&conn, true);
    conn.set_prepared_statement_cache_capacity(64);
    conn
}

fn enforce_foreign_keys(conn: &Connection, enforces: bool) {
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, enforces).unwrap();
}

/// Fails for a text that is not UTF-8, which no module can get.
pub fn owned_value(value: ValueRef<'_>) -> Result<Value, Utf8Error> {
    Ok(match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => Value::Integer(number),
        ValueRef::Real(number) => Value::Real(number),
        ValueRef::Text(bytes) => Value::Text(str::from_utf8(bytes)?.to_owned()),
        ValueRef::Blob(bytes) => Value::Blob(bytes.to_vec()),
    })
}

/// Why a statement has not run to its end.
enum Failure {
    Sqlite(rusqlite::Error),
    NotUtf8(Utf8Error),
    LongKey,
    Limit(Limit),
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Failure {
        Failure::Sqlite(error)
    }
}

/// The transaction of one call. It is rolled back unless it is committed.
pub struct Transaction<'a> {
    conn: &'a Connection,
    limits: Limits,
    /// The statements whose effects the transaction has.
    kept: Vec<&'a Statement>,
    /// Whether a table was dropped to which others refer.
    has_dropped_parent: bool,
    /// The AUTOINCREMENT counters of the tables that were dropped.
    counters: BTreeMap<String, i64>,
}

impl<'a> Transaction<'a> {
    pub fn begin(conn: &'a Connection, limits: Limits) -> Transaction<'a> {
        conn.execute_batch("BEGIN").unwrap();
        Transaction { conn, limits, kept: Vec::new(), has_dropped_parent: false, counters: BTreeMap::new() }
    }

    pub fn run(&mut self, statement: &'a Statement) -> Result<Answer, CallEnd> {
        let error = match self.attempt(statement) {
            Ok(answer) => {
                self.kept.push(statement);
                self.check_new_column(&statement.sql)?;
                return Ok(answer);
            }
            Err(Failure::Limit(limit)) => return Err(CallEnd::Limit(limit)),
            Err(Failure::LongKey) => StoreError::TooLarge("a key is too long".to_owned()),
            Err(Failure::NotUtf8(error)) => StoreError::Invalid(error.to_string()),
            Err(Failure::Sqlite(error)) if follows_conflict_clause(&error) => {
                if self.conn.is_autocommit() {
                    return Err(CallEnd::TransactionLost);
                }
                // With FAIL, the statement keeps the rows that it has changed so far.
                self.kept.push(statement);
                return Ok(Answer::Error(StoreError::Constraint(error.to_string())));
            }
            Err(Failure::Sqlite(error)) => match error.sqlite_error_code() {
                Some(ErrorCode::ConstraintViolation) => StoreError::Constraint(error.to_string()),
                Some(ErrorCode::TooBig) => StoreError::TooLarge(error.to_string()),
                _ => StoreError::Invalid(error.to_string()),
            },
        };
        // The contract says that a failed statement is undone, and that the module may continue. SQLite alone does not
        // always do that: without a statement journal, it keeps a part of the statement or ends the transaction.
        self.return_to_kept_statements();
        Ok(Answer::Error(error))
    }

    /// Runs a statement, and then undoes it together with all that was done directly on the connection.
    pub fn try_out(&mut self, statement: &Statement) {
        let _ = self.attempt(statement);
        self.return_to_kept_statements();
    }

    pub fn commit(self) -> Result<(), CallEnd> {
        let has_violation = || self.conn.prepare("PRAGMA foreign_key_check")?.exists([]);
        if self.has_dropped_parent && has_violation().unwrap_or(true) {
            return Err(CallEnd::ForeignKey);
        }
        self.conn.execute_batch("COMMIT").map_err(|error| {
            assert_eq!(error.sqlite_error_code(), Some(ErrorCode::ConstraintViolation), "{error}");
            CallEnd::ForeignKey
        })
    }

    fn roll_back(&self) {
        if !self.conn.is_autocommit() {
            self.conn.execute_batch("ROLLBACK").unwrap();
        }
    }

    /// Builds the transaction again, because a savepoint does not survive its end.
    fn return_to_kept_statements(&mut self) {
        self.roll_back();
        self.conn.execute_batch("BEGIN").unwrap();
        self.has_dropped_parent = false;
        self.counters.clear();
        for statement in self.kept.clone() {
            let _ = self.attempt(statement);
        }
    }

    fn attempt(&mut self, statement: &Statement) -> Result<Answer, Failure> {
        let sql = &statement.sql;
        if let Some(table) = sql.strip_prefix("DROP TABLE ") {
            self.drop_table(table, statement)
        } else if let Some((table, _)) = sql.strip_prefix("CREATE TABLE ").and_then(|rest| rest.split_once(' ')) {
            self.create_table(table, statement)
        } else if sql.starts_with("CREATE INDEX") || sql.starts_with("CREATE UNIQUE INDEX") {
            self.create_index(statement)
        } else {
            self.step_through(statement)
        }
    }

    /// A table continues the counter of the one that had its name earlier in the call.
    fn create_table(&mut self, table: &str, statement: &Statement) -> Result<Answer, Failure> {
        let answer = self.step_through(statement)?;
        if let Some(counter) = self.counters.remove(table)
            && statement.sql.contains("AUTOINCREMENT")
        {
            self.conn.execute("INSERT INTO sqlite_sequence VALUES (?1, ?2)", (table, counter))?;
        }
        Ok(answer)
    }

    /// CREATE INDEX fails at the first key that is too long.
    fn create_index(&self, statement: &Statement) -> Result<Answer, Failure> {
        self.conn.prepare(statement.sql.as_str())?;
        if Key::of_definition(&statement.sql).expect("the definition of an index").meets_long_key(self.conn)? {
            return Err(Failure::LongKey);
        }
        self.step_through(statement)
    }

    /// DROP TABLE changes no other table. Instead, all foreign keys must hold at the end of the call.
    fn drop_table(&mut self, table: &str, statement: &Statement) -> Result<Answer, Failure> {
        const IS_PARENT: &str = "SELECT 1 FROM sqlite_schema AS t, pragma_foreign_key_list(t.name) AS k \
                                 WHERE t.type = 'table' AND k.\"table\" = ?1";
        let ignores_keys = self.has_dropped_parent || self.conn.prepare(IS_PARENT)?.exists([table])?;
        let select_counter = "SELECT seq FROM sqlite_sequence WHERE name = ?1 AND seq > 0";
        let counter = self.conn.query_row(select_counter, [table], |row| row.get(0));
        enforce_foreign_keys(self.conn, !ignores_keys);
        let answer = self.step_through(statement);
        enforce_foreign_keys(self.conn, true);
        self.has_dropped_parent |= ignores_keys && answer.is_ok();
        if let (Ok(counter), Ok(_)) = (counter, &answer) {
            self.counters.insert(table.to_owned(), counter);
        }
        answer
    }

    fn step_through(&self, statement: &Statement) -> Result<Answer, Failure> {
        let mut sql = statement.sql.clone();
        for (original, stand_in) in TEXT_INDEX_STAND_INS {
            sql = sql.replace(original, stand_in);
        }
        let mut prepared = self.conn.prepare(sql.as_str())?;
        for (number, parameter) in (1_usize..).zip(&statement.parameters) {
            match parameter {
                Value::Text(text) => prepared.raw_bind_parameter(number, text.as_str())?,
                Value::Blob(bytes) => prepared.raw_bind_parameter(number, bytes.as_slice())?,
                other => unreachable!("a script has no notation for the parameter {other:?}"),
            }
        }
        if statement.function != StoreFunction::Execute {
            return self.collect_rows(&mut prepared).map(Answer::Rows);
        }
        let mut rows = prepared.raw_query();
        while rows.next()?.is_some() {}
        let counts_rows = ["INSERT", "REPLACE", "UPDATE", "DELETE"].iter().any(|verb| sql.starts_with(verb));
        Ok(Answer::Changed(if counts_rows { self.conn.changes() } else { 0 }))
    }

    fn collect_rows(&self, prepared: &mut rusqlite::Statement<'_>) -> Result<Rows, Failure> {
        let columns: Vec<String> = prepared.column_names().map(str::to_owned).collect();
        let mut values = Vec::new();
        let mut row_count = 0;
        let mut result_bytes = 0;
        let mut rows = prepared.raw_query();
        while let Some(row) = rows.next()? {
            row_count += 1;
            if row_count > self.limits.rows {
                return Err(Failure::Limit(Limit::Rows));
            }
            for column in 0..columns.len() {
                let value = row.get_ref(column)?;
                values.push(owned_value(value).map_err(Failure::NotUtf8)?);
                result_bytes += VALUE_OVERHEAD_BYTES + value.as_bytes().map_or(0, |bytes| bytes.len() as u64);
                if result_bytes > self.limits.result_bytes {
                    return Err(Failure::Limit(Limit::ResultBytes));
                }
            }
        }
        Ok(Rows { columns, values })
    }

    /// A new generated column ends the call if it cannot be computed for some row.
    fn check_new_column(&self, sql: &str) -> Result<(), CallEnd> {
        let words: Vec<&str> = sql.splitn(7, ' ').collect();
        let ["ALTER", "TABLE", table, "ADD", "COLUMN", column, _] = words[..] else { return Ok(()) };
        let computation = format!("SELECT count(typeof({column})) FROM {table}");
        self.conn.query_row(computation.as_str(), [], |_| Ok(())).map_err(|_| CallEnd::ColumnNotComputable)
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        self.roll_back();
    }
}

/// Whether a conflict clause or RAISE decides what this error undoes (<https://www.sqlite.org/lang_conflict.html>).
fn follows_conflict_clause(error: &rusqlite::Error) -> bool {
    error.sqlite_error().is_some_and(|error| {
        error.code == ErrorCode::ConstraintViolation
            && ![ffi::SQLITE_CONSTRAINT_DATATYPE, ffi::SQLITE_CONSTRAINT_FOREIGNKEY]
                .contains(&error.extended_code.get())
    })
}
