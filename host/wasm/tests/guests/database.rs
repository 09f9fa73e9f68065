//! A small database for the guests of these tests.

use bytes::Bytes;
use telegraft_ports::{CallAbort, Cancellation, Cause};
use telegraft_sqlite::{Database, SqlLimits};
use telegraft_wasm::{Context, Guest, GuestRequest};

/// The limits of one call's SQL.
pub const LIMITS: SqlLimits =
    SqlLimits { sql_steps: 100_000, rows: 10, result_bytes: 1 << 16, value_bytes: 1 << 18, database_bytes: 1 << 20 };

const CONTEXT: Context = Context { index: 1, time_us: 2, entropy: (3, 4) };

pub struct TestDatabase {
    /// The context of every call.
    pub context: Context,
    folder: tempfile::TempDir,
    /// `None` during a call, which has the database.
    database: Option<Box<Database>>,
}

impl TestDatabase {
    /// Creates a database with this SQL.
    pub fn with(sql: &str) -> TestDatabase {
        let folder = tempfile::tempdir().expect("folder");
        let database = Database::open_writer(&folder.path().join("machine.db")).expect("database");
        database.host().execute_batch(format!("CREATE TABLE _telegraft_meta(id INTEGER); {sql}")).expect("SQL");
        TestDatabase { context: CONTEXT, folder, database: Some(Box::new(database)) }
    }

    /// Makes a guest apply a write, in a transaction of its own.
    pub fn apply(&mut self, guest: &mut Guest, method: &str, payload: &str) -> Result<Bytes, Cause> {
        let mut database = self.database.take().expect("the database");
        database.begin().expect("begin");
        database.effects().begin(i64::MAX);
        database.enter_guest(&LIMITS, &self.context.stamp());
        let (database, answer) = guest.ask(
            database,
            self.context,
            &GuestRequest::Apply { method, payload: payload.as_bytes(), caller: None },
        );
        let mut database = database.expect("it comes back however the call ended");
        database.leave_guest();
        if answer.is_ok() { database.commit() } else { database.roll_back() }.expect("the end of the transaction");
        self.database = Some(database);
        answer.map_err(cause)
    }

    /// Makes a guest answer a read, on a connection of its own.
    pub fn query(&self, guest: &mut Guest, payload: &str, cancellation: &Cancellation) -> Result<Bytes, Cause> {
        let mut database = Database::open_reader(&self.folder.path().join("machine.db")).expect("database");
        database.enter_query(&LIMITS, &self.context.stamp(), cancellation);
        let ask = GuestRequest::Query { method: "", payload: payload.as_bytes(), caller: None };
        guest.ask(Box::new(database), self.context, &ask).1.map_err(cause)
    }

    /// Makes a guest answer a short read, on the writer's connection.
    pub fn short_read(&mut self, guest: &mut Guest) -> Result<Bytes, Cause> {
        let mut database = self.database.take().expect("the database");
        database.begin().expect("begin");
        database.enter_short_read(&LIMITS, &self.context.stamp());
        let read = GuestRequest::Query { method: "", payload: &[], caller: None };
        let (database, answer) = guest.ask(database, self.context, &read);
        let mut database = database.expect("it comes back however the call ended");
        database.leave_guest();
        database.roll_back().expect("the end of the transaction");
        self.database = Some(database);
        answer.map_err(cause)
    }

    /// The text that a SQL query returns.
    pub fn text(&self, sql: &str) -> String {
        let database = self.database.as_ref().expect("the database");
        database.host().query_row(format!("{sql} -- _telegraft_"), [], |row| row.get(0)).expect("a text")
    }
}

/// The cause of a rejected call.
pub fn cause(ended: CallAbort) -> Cause {
    ended.into_rejection().expect("a result, and no fault of this host").cause
}
