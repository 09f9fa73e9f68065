//! [`Store`]: one database, on which calls begin and end as on a machine's.

use std::path::PathBuf;

use telegraft_ports::{CallAbort, Cause, Limits, MachineFault, Rejection};
use telegraft_sqlite::{
    Database, SqlEnd, SqlLimits, Stamp, Value, fault,
    stored_files::{self, FileState, StoredFile},
};

use crate::step::{Answer, Step, row_values};

/// The steps of a test's own statement: enough to fill a large table, while an endless one still ends.
const TEST_STATEMENT_STEPS: u64 = 100_000_000;

/// One test's database, with the call that is open on it.
pub(crate) struct Store {
    pub path: PathBuf,
    pub limits: Limits,
    stamp: Stamp,
    /// The number of the test's own statements with this stamp, each of which draws other random numbers.
    test_statements: u64,
    /// The size of the module's data, which counts against the limit `database_bytes`.
    data_bytes: u64,
    /// The number of files so far.
    uploads: u64,
    /// The writing connection and the reading one, if they are open.
    connections: [Option<Database>; 2],
    call: Option<OpenCall>,
}

/// A write, a migration or a read, between the requests `begin` and `end`.
struct OpenCall {
    is_read: bool,
    /// Whether the test has opened a transaction around it.
    is_in_transaction: bool,
    limits: SqlLimits,
    stamp: Stamp,
    /// The steps so far, and whether each was in a read. Where a host would call the module again, they are repeated.
    steps: Vec<(Step, bool)>,
    /// The open calls that a test has begun within this one. They share its limits and its stamp.
    nested: Vec<NestedCall>,
    /// Set once a host would have ended the call. All later steps fail with it.
    rejection: Option<Rejection>,
}

struct NestedCall {
    is_read: bool,
    /// The number of steps before it.
    steps_before: usize,
}

impl Store {
    pub(crate) fn new(path: PathBuf) -> Store {
        let limits = Limits::DEFAULT;
        let stamp = Stamp::default();
        Store {
            path,
            limits,
            stamp,
            test_statements: 0,
            data_bytes: 0,
            uploads: 0,
            connections: [None, None],
            call: None,
        }
    }

    /// Sets the time and the entropy of the next calls.
    pub(crate) fn set_stamp(&mut self, stamp: Stamp) {
        self.stamp = stamp;
        self.test_statements = 0;
    }

    /// Closes the connections until they are needed again, unless they are in use.
    pub(crate) fn suspend(&mut self) {
        if self.call.is_none() && self.connections.iter().flatten().all(|it| it.host().is_autocommit()) {
            // The writer comes last, because only it can remove the WAL.
            self.connections[1] = None;
            self.connections[0] = None;
        }
    }

    /// The reading or the writing connection, which is opened if necessary.
    fn database(&mut self, is_read: bool) -> Result<&mut Database, MachineFault> {
        let slot = &mut self.connections[usize::from(is_read)];
        match slot {
            Some(database) => Ok(database),
            None => {
                let open = if is_read { Database::open_reader } else { Database::open_writer };
                let database = open(&self.path)?;
                execute_as_host(&database, "PRAGMA synchronous = OFF")?;
                Ok(slot.insert(database))
            }
        }
    }

    /// Begins a call. Within an open call it begins a nested one, which can only read if the outer one can only read.
    pub(crate) fn begin(&mut self, is_read: bool, is_migration: bool) -> Result<(), CallAbort> {
        if let Some(call) = &mut self.call {
            let inner = NestedCall { is_read: is_read || call.only_reads(), steps_before: call.steps.len() };
            call.nested.push(inner);
            return Ok(());
        }
        let limits = self.limits.effective().for_migration(if is_migration { self.data_bytes } else { 0 });
        self.open_call(is_read, limits.into(), self.stamp)
    }

    /// Begins an outermost call as a host does: opens a transaction, and a savepoint for a write, and lends the
    /// connection to the guest.
    fn open_call(&mut self, is_read: bool, limits: SqlLimits, stamp: Stamp) -> Result<(), CallAbort> {
        let room = limits.database_bytes.saturating_sub(self.data_bytes);
        let is_in_transaction = !self.database(false)?.host().is_autocommit();
        let call = OpenCall {
            is_read,
            is_in_transaction,
            limits,
            stamp,
            steps: Vec::new(),
            nested: Vec::new(),
            rejection: None,
        };
        let database = self.database(call.uses_reader())?;
        if call.uses_reader() {
            database.begin_read()?;
            database.refresh_schema()?;
        } else {
            if !is_in_transaction {
                database.begin()?;
            }
            database.ignore_pages(true);
            database.effects().begin(i64::try_from(room).unwrap_or(i64::MAX));
            execute_as_host(database, "SAVEPOINT _telegraft_entry")?;
        }
        database.enter_guest(&call.limits, &call.stamp);
        self.call = Some(call);
        Ok(())
    }

    /// Runs a step in the open call, or else as a write of its own.
    pub(crate) fn run(&mut self, step: Step) -> Answer {
        if let Some(mut call) = self.call.take() {
            let database = self.database(call.uses_reader()).map_err(fault_to_sql_end);
            let answer = database.and_then(|database| call.run(database, step));
            self.call = Some(call);
            return answer;
        }
        // Each such statement gets other entropy, so that two of them do not draw the same random numbers.
        self.test_statements += 1;
        let (high, low) = self.stamp.entropy;
        let stamp = Stamp { entropy: (high.wrapping_add(self.test_statements), low), ..self.stamp };
        let is_read = false;
        self.open_call(is_read, self.test_statement_limits(), stamp).map_err(SqlEnd::Ended)?;
        let answer = self.run(step);
        self.end(answer.is_ok()).map_err(SqlEnd::Ended).and(answer)
    }

    /// The limits for a statement outside of a call: the highest ones, except for the steps and the size of a value.
    fn test_statement_limits(&self) -> SqlLimits {
        let Limits { sql_steps, value_bytes, .. } = self.limits.effective();
        Limits { sql_steps: sql_steps.max(TEST_STATEMENT_STEPS), value_bytes, ..Limits::MAX }.into()
    }

    /// Runs a test's query without the rules for modules.
    pub(crate) fn inspect(&mut self, sql: &str, params: &[Value]) -> Answer {
        let limits = self.test_statement_limits();
        self.database(false).map_err(fault_to_sql_end)?.inspect(sql, params, limits).map(row_values)
    }

    pub(crate) fn last_rowid(&mut self) -> Answer {
        let database = self.database(false).map_err(fault_to_sql_end)?;
        Ok(vec![Value::Integer(database.host().last_insert_rowid())])
    }

    /// Adds a file that a write can attach, and returns the id that it gets.
    pub(crate) fn upload(&mut self, file: StoredFile) -> Answer {
        if self.call.is_some() {
            return Err(fault_to_sql_end(MachineFault::new("a file cannot be uploaded during a call")));
        }
        self.uploads += 1;
        let file =
            StoredFile { id: format!("file-{}", self.uploads), state: FileState::Uploaded, time_us: u64::MAX, ..file };
        let database = self.database(false).map_err(fault_to_sql_end)?;
        let unstored = |error| fault_to_sql_end(fault("cannot store a file", error));
        if !stored_files::has_tables(database.host()).map_err(unstored)? {
            database.host().execute_batch(stored_files::TABLES).map_err(unstored)?;
            database.host_schema_changed();
        }
        stored_files::put(database.host(), &file).map_err(unstored)?;
        Ok(vec![Value::Text(file.id)])
    }

    /// Ends the innermost open call. Its changes stay if the module has succeeded, and a host would not reject the
    /// call.
    pub(crate) fn end(&mut self, has_succeeded: bool) -> Result<(), CallAbort> {
        let mut call = self.call.take().ok_or_else(|| MachineFault::new("no call has begun"))?;
        if let Some(inner) = call.nested.pop() {
            let result = match call.rejection.clone() {
                Some(rejection) => Err(CallAbort::Rejected(rejection)),
                None if has_succeeded || inner.is_read => Ok(()),
                None => call.undo(self.database(false)?, inner.steps_before),
            };
            self.call = Some(call);
            return result;
        }
        let verdict = match &call.rejection {
            Some(rejection) => Err(CallAbort::Rejected(rejection.clone())),
            None if has_succeeded && !call.is_read => check_foreign_keys(self.database(false)?),
            None => Ok(()),
        };
        self.finish(&call, has_succeeded && verdict.is_ok())?;
        verdict
    }

    /// Takes the connection back from the guest, and keeps or undoes the changes of the outermost call. Commits, unless
    /// the test has opened a transaction around the call.
    fn finish(&mut self, call: &OpenCall, keeps_changes: bool) -> Result<(), MachineFault> {
        let database = self.database(call.uses_reader())?;
        database.leave_guest();
        if call.uses_reader() {
            return database.end_read();
        }
        // Some errors abort the whole transaction.
        if database.host().is_autocommit() {
            database.effects().forget();
            return database.roll_back();
        }
        let grown_bytes =
            if keeps_changes { database.effects().growth_bytes() } else { rewind(database).map(|()| 0)? };
        let outputs = database.effects().take_outputs().unwrap_or_default().guest_outputs;
        let stored = stored_files::store(database.host(), &outputs, 1, call.stamp.time_us, &[]);
        stored.map_err(|error| fault("cannot store a file", error))?;
        execute_as_host(database, "RELEASE _telegraft_entry")?;
        if !call.is_in_transaction {
            database.commit()?;
        }
        self.data_bytes = self.data_bytes.saturating_add_signed(grown_bytes);
        Ok(())
    }
}

impl OpenCall {
    /// Whether the call runs on the reading connection. A read within a test's open transaction does not, because that
    /// connection would not see the transaction's changes.
    fn uses_reader(&self) -> bool {
        self.is_read && !self.is_in_transaction
    }

    /// Whether the innermost open call is a read.
    fn only_reads(&self) -> bool {
        self.nested.last().map_or(self.is_read, |inner| inner.is_read)
    }

    /// Runs and records one step.
    fn run(&mut self, database: &mut Database, step: Step) -> Answer {
        if let Some(rejection) = &self.rejection {
            return Err(SqlEnd::Ended(rejection.clone().into()));
        }
        let is_read = self.only_reads();
        let answer = step.run(database, is_read);
        self.steps.push((step, is_read));
        if let Err(SqlEnd::Ended(CallAbort::Rejected(rejection))) = &answer {
            self.rejection = Some(rejection.clone());
        }
        answer
    }

    /// Undoes all steps but the first `kept`, by replaying those from the state before the call.
    fn undo(&mut self, database: &mut Database, kept: usize) -> Result<(), CallAbort> {
        self.steps.truncate(kept);
        database.leave_guest();
        rewind(database)?;
        database.enter_guest(&self.limits, &self.stamp);
        for (step, is_read) in &self.steps {
            if let Err(SqlEnd::Ended(ended)) = step.run(database, *is_read) {
                return Err(ended);
            }
        }
        Ok(())
    }
}

/// Checks the deferred foreign keys at the end of a write.
fn check_foreign_keys(database: &mut Database) -> Result<(), CallAbort> {
    database.check_references()?;
    if database.violates_foreign_keys() { Err(Cause::DeferredForeignKey.into()) } else { Ok(()) }
}

/// Undoes all that the open write has done.
fn rewind(database: &mut Database) -> Result<(), MachineFault> {
    database.effects().forget();
    execute_as_host(database, "ROLLBACK TO _telegraft_entry")?;
    database.after_undo()
}

fn execute_as_host(database: &Database, sql: &str) -> Result<(), MachineFault> {
    database.host().execute_batch(sql).map_err(|error| fault(&format!("{sql} failed"), error))
}

fn fault_to_sql_end(fault: MachineFault) -> SqlEnd {
    SqlEnd::Ended(fault.into())
}
