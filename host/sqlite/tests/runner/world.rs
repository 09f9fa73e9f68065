//! A database, and the entries that are applied to it like by the machine: a transaction for one or more entries, a
//! savepoint for each entry, and in it a guest's call.

use std::{collections::BTreeMap, path::PathBuf};

use telegraft_ports::{CallAbort, Cancellation, MachineFault, Rejection, chain};
use telegraft_sqlite::{Database, Rows, SqlEnd, SqlLimits, Stamp, StoreError, TableChanges, Value, quote};

/// The limits if a script sets none: the defaults of a machine.
pub const DEFAULT_LIMITS: SqlLimits = SqlLimits {
    sql_steps: 3_000_000,
    rows: 100_000,
    result_bytes: 16 << 20,
    value_bytes: 1 << 20,
    database_bytes: 16 << 30,
};

/// The method by which a guest runs a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunMethod {
    Execute,
    Query,
    Select,
}

#[derive(Clone, Debug)]
pub struct Statement {
    pub how: RunMethod,
    pub sql: String,
    pub params: Vec<Value>,
}

/// How the guest's call ends after its statements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The call succeeds, even if statements fail.
    Succeeds,
    /// The call fails with the first statement that fails, and the later ones do not run.
    AsTheStatements,
    /// The call fails.
    Fails,
}

impl Reply {
    /// Whether the guest's call succeeds after these outcomes.
    fn is_success(self, outcomes: &[Outcome]) -> bool {
        let ended = outcomes.iter().any(|outcome| matches!(outcome, Outcome::Ended(_)));
        let failed = outcomes.iter().any(|outcome| matches!(outcome, Outcome::GuestError(_)));
        match self {
            Reply::Succeeds => !ended,
            Reply::AsTheStatements => !ended && !failed,
            Reply::Fails => false,
        }
    }
}

/// An entry with one call of a guest.
#[derive(Clone, Debug)]
pub struct Entry {
    pub statements: Vec<Statement>,
    pub reply: Reply,
    pub limits: SqlLimits,
    pub stamp: Stamp,
}

/// The outcome of a statement.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    Changed(u64),
    Rows(Rows),
    GuestError(StoreError),
    Ended(Rejection),
    NotRun,
    Canceled,
}

/// The outcome of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryEnd {
    Done,
    Undone,
    /// The entry was undone together with the whole transaction.
    Lost,
    /// The entry was undone, because it left a deferred foreign key violated.
    ForeignKeys,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Report {
    pub outcomes: Vec<Outcome>,
    pub end: EntryEnd,
    pub steps: u64,
    pub grown: i64,
    pub tables: BTreeMap<String, TableChanges>,
    pub ddl: bool,
    /// Hash of the row changes, as in the effect digest.
    pub digest: blake3::Hash,
}

/// A fault of the host, which no script may cause.
#[derive(Debug)]
pub struct Fault(pub String);

impl From<MachineFault> for Fault {
    fn from(fault: MachineFault) -> Fault {
        Fault(chain(&fault))
    }
}

impl From<rusqlite::Error> for Fault {
    fn from(error: rusqlite::Error) -> Fault {
        Fault(format!("a statement of the host's failed: {error}"))
    }
}

pub struct World {
    _folder: tempfile::TempDir,
    path: PathBuf,
    writer: Option<Database>,
    reader: Option<Database>,
    data_bytes: u64,
    /// The entries of the open transaction with their reports, and the bytes of data when it began.
    open: Option<(Vec<(Entry, Report)>, u64)>,
}

impl World {
    pub fn new() -> Result<World, Fault> {
        let folder = tempfile::tempdir().map_err(|e| Fault(e.to_string()))?;
        let path = folder.path().join("machine.db");
        let writer = Database::open_writer(&path)?;
        writer.host().execute_batch(
            "CREATE TABLE _telegraft_meta (id INTEGER PRIMARY KEY, applied INTEGER NOT NULL) STRICT;
             CREATE TABLE _telegraft_sessions (at INTEGER PRIMARY KEY, client TEXT NOT NULL) STRICT;
             INSERT INTO _telegraft_meta VALUES (1, 0);",
        )?;
        Ok(World { _folder: folder, path, writer: Some(writer), reader: None, data_bytes: 0, open: None })
    }

    fn writer(&mut self) -> Result<&mut Database, Fault> {
        self.writer.as_mut().ok_or_else(|| Fault("the connection was lost".to_owned()))
    }

    fn host(&mut self, sql: &str) -> Result<(), Fault> {
        self.writer()?.host().execute_batch(sql).map_err(Fault::from)
    }

    /// The logical bytes of all data.
    pub fn data_bytes(&self) -> u64 {
        self.data_bytes
    }

    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    pub fn begin(&mut self) -> Result<(), Fault> {
        self.open = Some((Vec::new(), self.data_bytes));
        self.writer()?.begin().map_err(Fault::from)
    }

    pub fn commit(&mut self) -> Result<(), Fault> {
        self.open = None;
        self.writer()?.commit().map_err(Fault::from)
    }

    /// Closes all connections and opens the database again.
    pub fn reopen(&mut self) -> Result<(), Fault> {
        self.reader = None;
        self.writer.take().map_or(Ok(()), Database::close)?;
        self.writer = Some(Database::open_writer(&self.path)?);
        Ok(())
    }

    /// Applies an entry, in the open transaction or in one of its own.
    pub fn apply(&mut self, entry: Entry) -> Result<Report, Fault> {
        let alone = !self.is_open();
        if alone {
            self.begin()?;
        }
        let report = self.apply_open(&entry)?;
        if report.end == EntryEnd::Lost {
            self.replay()?;
        } else if let Some((entries, _)) = &mut self.open {
            entries.push((entry, report.clone()));
        }
        if alone {
            self.commit()?;
        }
        Ok(report)
    }

    /// Begins a transaction again that was rolled back, and applies its entries again.
    fn replay(&mut self) -> Result<(), Fault> {
        let Some((entries, data_bytes)) = self.open.take() else {
            return Err(Fault("there was no transaction to lose".to_owned()));
        };
        self.data_bytes = data_bytes;
        self.writer()?.roll_back()?;
        self.begin()?;
        for (entry, first) in &entries {
            let second = self.apply_open(entry)?;
            if second != *first {
                return Err(Fault(format!("applied again, an entry gave\n{second:#?}\ninstead of\n{first:#?}")));
            }
        }
        self.open = Some((entries, data_bytes));
        Ok(())
    }

    fn apply_open(&mut self, entry: &Entry) -> Result<Report, Fault> {
        let room = entry.limits.database_bytes.saturating_sub(self.data_bytes);
        let effects = self.writer()?.effects();
        effects.begin(i64::try_from(room).unwrap_or(i64::MAX));
        effects.count_tables(true);
        self.host("SAVEPOINT _telegraft_entry")?;
        let (outcomes, steps) = self.call(entry)?;
        let writer = self.writer()?;
        let mut end = if !entry.reply.is_success(&outcomes) {
            EntryEnd::Undone
        } else if writer.violates_foreign_keys() {
            EntryEnd::ForeignKeys
        } else {
            EntryEnd::Done
        };
        let effects = writer.effects();
        let mut hasher = blake3::Hasher::new();
        let ddl = effects.hash_rows(&mut hasher);
        let grown = effects.growth_bytes();
        let tables = effects.take_tables();
        if end == EntryEnd::Done {
            self.host("RELEASE _telegraft_entry")?;
            self.data_bytes = self.data_bytes.saturating_add_signed(grown);
        } else if !self.undo()? {
            end = EntryEnd::Lost;
        }
        Ok(Report { outcomes, end, steps, grown, tables, ddl, digest: hasher.finalize() })
    }

    /// Undoes the open entry. Returns false if the whole transaction was rolled back.
    fn undo(&mut self) -> Result<bool, Fault> {
        self.writer()?.effects().forget();
        if self.writer()?.host().is_autocommit() {
            return Ok(false);
        }
        self.host("ROLLBACK TO _telegraft_entry; RELEASE _telegraft_entry;")?;
        self.writer()?.after_undo()?;
        Ok(true)
    }

    /// Makes the entry's call.
    fn call(&mut self, entry: &Entry) -> Result<(Vec<Outcome>, u64), Fault> {
        let database = self.writer()?;
        database.enter_guest(&entry.limits, &entry.stamp);
        let mut outcomes = run(database, &entry.statements, entry.reply == Reply::AsTheStatements);
        if let Ok(outcomes) = &mut outcomes
            && entry.reply.is_success(outcomes)
        {
            check_references(database, outcomes)?;
        }
        let end = database.leave_guest();
        Ok((outcomes?, end.sql_steps))
    }

    /// Runs statements on a reading connection.
    pub fn read(&mut self, entry: &Entry, canceled: bool) -> Result<(Vec<Outcome>, u64), Fault> {
        let database = match &mut self.reader {
            Some(reader) => reader,
            none => none.insert(Database::open_reader(&self.path)?),
        };
        database.host().execute_batch("BEGIN -- _telegraft_")?;
        database.refresh_schema()?;
        let cancellation = Cancellation::default();
        database.enter_query(&entry.limits, &entry.stamp, &cancellation);
        if canceled {
            cancellation.cancel();
        }
        let outcomes = run(database, &entry.statements, entry.reply == Reply::AsTheStatements);
        let steps = database.leave_guest().sql_steps;
        let was_canceled = database.is_canceled();
        database.host().execute_batch("COMMIT -- _telegraft_")?;
        // The outcomes of a canceled read depend on the moment.
        let outcomes = if was_canceled { vec![Outcome::Canceled] } else { outcomes? };
        Ok((outcomes, steps))
    }

    /// Hashes the schema and all rows, including the host's tables.
    pub fn digest(&mut self) -> Result<blake3::Hash, Fault> {
        let conn = self.writer()?.host();
        let mut hasher = blake3::Hasher::new();
        let mut statement =
            conn.prepare("SELECT type, name, coalesce(sql, '') FROM sqlite_schema ORDER BY rowid -- _telegraft_")?;
        let definitions = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)))?;
        let definitions = definitions.collect::<Result<Vec<(String, String, String)>, _>>()?;
        for (kind, name, sql) in definitions {
            hasher.update(format!("{kind} {name} {sql}\n").as_bytes());
            if kind != "table" {
                continue;
            }
            let mut statement = conn.prepare("SELECT name FROM pragma_table_xinfo(?1) WHERE hidden NOT IN (1, 2)")?;
            let columns = statement.query_map([&name], |row| row.get::<_, String>(0))?;
            let columns = columns.map(|name| name.map(|name| quote(&name))).collect::<Result<Vec<_>, _>>()?;
            let mut statement = conn.prepare(format!("SELECT {} FROM {}", columns.join(", "), quote(&name)))?;
            let mut rows = statement.query([])?;
            while let Some(row) = rows.next()? {
                for column in 0..columns.len() {
                    hasher.update(format!("{:?} ", row.get_ref(column)?).as_bytes());
                }
            }
        }
        Ok(hasher.finalize())
    }
}

/// Checks the foreign keys if the call dropped a table. A violation ends the call after its last statement.
fn check_references(database: &mut Database, outcomes: &mut Vec<Outcome>) -> Result<(), Fault> {
    match database.check_references() {
        Ok(()) => Ok(()),
        Err(ended) => {
            outcomes.pop();
            outcomes.push(Outcome::Ended(ended.into_rejection()?));
            Ok(())
        }
    }
}

/// Runs the statements of one call. With `stops_at_failure`, stops after the first one that fails.
fn run(database: &mut Database, statements: &[Statement], stops_at_failure: bool) -> Result<Vec<Outcome>, Fault> {
    let mut outcomes = Vec::new();
    let mut has_stopped = false;
    for Statement { how, sql, params } in statements {
        if has_stopped {
            outcomes.push(Outcome::NotRun);
            continue;
        }
        let answer = match how {
            RunMethod::Execute => database.execute(sql, params).map(Outcome::Changed),
            RunMethod::Query => database.query(sql, params).map(Outcome::Rows),
            RunMethod::Select => database.select(sql, params).map(Outcome::Rows),
        };
        outcomes.push(match answer {
            Ok(outcome) => outcome,
            Err(SqlEnd::Guest(error)) => {
                has_stopped = stops_at_failure;
                Outcome::GuestError(error)
            }
            Err(SqlEnd::Ended(CallAbort::Rejected(rejection))) => {
                has_stopped = true;
                Outcome::Ended(rejection)
            }
            Err(SqlEnd::Ended(CallAbort::Fault(fault))) => return Err(fault.into()),
        });
    }
    Ok(outcomes)
}
