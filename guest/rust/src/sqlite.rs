//! The store for native tests of modules, without Wasm and without a cluster. It is a host's own store, with its SQL,
//! refusals and limits, in a child process.

pub(crate) mod outputs;
mod process;
#[cfg(test)]
mod tests;
pub(crate) mod wishes;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    panic::{self, AssertUnwindSafe},
    sync::atomic::{AtomicI64, Ordering::Relaxed},
};

use self::{
    outputs::Outputs,
    process::Refusal,
    wishes::{CallKind, Wishes},
};
use crate::{
    Context, Failure, Param, Rows, Store, StoreError, Value,
    output::Output,
    store::{Continuity, Wish},
};

/// A temporary database. It needs the program `telegraft`, on the PATH or in the variable TELEGRAFT_BIN.
///
/// A statement outside of [`MemoryStore::entry`] and [`MemoryStore::read`] is a write of its own. It has higher limits
/// of steps and results, and may read `sqlite_schema`.
pub struct MemoryStore {
    /// Identifies this store in the child process, which has all stores.
    number: i64,
    is_in_call: Cell<bool>,
    /// Whether the next entry has the limits of a migration.
    pub(crate) is_next_entry_migration: Cell<bool>,
    /// The events, alarms and calls of the newest call.
    outputs: RefCell<Outputs>,
    /// Why the store has refused an output or a request about a file in the running call. The module's functions for
    /// these return no error, so the call fails with this when it ends.
    refusal: RefCell<Option<Failure>>,
    /// What the newest call has asked of the import `replies`.
    pub(crate) wishes: RefCell<Wishes>,
    pub(crate) settings: BTreeMap<String, String>,
    pub(crate) continuity: Continuity,
}

impl MemoryStore {
    /// Creates an empty store.
    ///
    /// # Errors
    ///
    /// `Invalid` if the program cannot be started.
    pub fn open() -> Result<Self, StoreError> {
        static NEXT: AtomicI64 = AtomicI64::new(1);
        let number = NEXT.fetch_add(1, Relaxed);
        process::send_request("open", number, &[]).map_err(Refusal::into_error)?;
        Ok(Self {
            number,
            is_in_call: Cell::new(false),
            is_next_entry_migration: Cell::new(false),
            outputs: RefCell::default(),
            refusal: RefCell::default(),
            wishes: RefCell::default(),
            settings: BTreeMap::new(),
            continuity: Continuity::default(),
        })
    }

    /// Sets `sql_steps`, `decode_rows`, `result_bytes`, `value_bytes` or `database_bytes`, for machines that do not
    /// have the default.
    ///
    /// # Errors
    ///
    /// If there is no such limit.
    pub fn set_limit(&self, name: &str, value: u64) -> Result<(), StoreError> {
        self.request("limit", &[Param::Text(name), Param::Integer(value as i64)]).map(drop).map_err(Refusal::into_error)
    }

    /// Sets the maximum size of a value, for machines whose limit `value_bytes` is not the default of 1 MiB.
    ///
    /// # Errors
    ///
    /// If it is negative.
    pub fn set_value_bytes(&self, bytes: i32) -> Result<(), StoreError> {
        let bytes = u64::try_from(bytes).map_err(|_| StoreError::Invalid("a limit cannot be negative".to_owned()))?;
        self.set_limit("value_bytes", bytes)
    }

    /// Sets the entry from which SQL functions take their time and random numbers.
    pub fn begin(&self, context: &Context) {
        let stamp = [context.time_us, context.entropy.0, context.entropy.1];
        // If the child process is gone, the next request says so.
        let _ = self.request("stamp", &stamp.map(|number| Param::Integer(number as i64)));
    }

    /// Runs a call like the host runs an entry: its changes are rolled back if it fails. A call within another shares
    /// its limits.
    ///
    /// # Errors
    ///
    /// The call's failure, or that with which a host would end it: for a limit, or a foreign key that is violated at
    /// the end.
    pub fn entry<T>(&self, call: impl FnOnce(&dyn Store) -> Result<T, Failure>) -> Result<T, Failure> {
        self.entry_of_kind(CallKind::UnaryWrite, call)
    }

    /// Like [`MemoryStore::entry`], for any kind of write.
    pub(crate) fn entry_of_kind<T>(
        &self,
        kind: CallKind,
        call: impl FnOnce(&dyn Store) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.wishes.replace(Wishes { kind, ..Wishes::default() });
        self.call(if self.is_next_entry_migration.take() { "migration" } else { "write" }, call)
    }

    /// Runs a call like the host runs a read: statements that write are refused.
    ///
    /// # Errors
    ///
    /// The call's failure, or that with which a host would end it.
    pub fn read<T>(&self, call: impl FnOnce(&dyn Store) -> Result<T, Failure>) -> Result<T, Failure> {
        self.read_of_kind(CallKind::UnaryRead, call)
    }

    /// Like [`MemoryStore::read`], for any kind of read.
    pub(crate) fn read_of_kind<T>(
        &self,
        kind: CallKind,
        call: impl FnOnce(&dyn Store) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.wishes.replace(Wishes { kind, ..Wishes::default() });
        self.call("read", call)
    }

    /// Runs `call` between the requests `begin` and `end`. `kind` is "read", "write" or "migration", and selects the
    /// limits. The changes are kept only if `call` succeeds and none of its outputs was refused.
    fn call<T>(&self, kind: &str, call: impl FnOnce(&dyn Store) -> Result<T, Failure>) -> Result<T, Failure> {
        self.request("begin", &[Param::Text(kind)]).map_err(Refusal::into_failure)?;
        self.take_outputs();
        let was_in_call = self.is_in_call.replace(true);
        let outer_refusal = self.refusal.take();
        // A test may catch a panic, and continue with this store.
        let outcome = panic::catch_unwind(AssertUnwindSafe(|| call(self)));
        let refusal = self.refusal.replace(outer_refusal);
        self.is_in_call.set(was_in_call);
        let has_succeeded = refusal.is_none() && matches!(outcome, Ok(Ok(_)));
        let end_result = self.request("end", &[Param::Integer(i64::from(has_succeeded))]);
        let outcome = outcome.unwrap_or_else(|payload| panic::resume_unwind(payload));
        if refusal.is_some() || end_result.is_err() {
            // The module's status is only for its own failures.
            self.wishes.borrow_mut().status = None;
        }
        end_result.map_err(Refusal::into_failure)?;
        refusal.map_or(outcome, Err)
    }

    /// Adds a file that a write can attach, and returns its id.
    pub(crate) fn upload(
        &self,
        name: &str,
        content_type: &str,
        content: &[u8],
        uploader: &str,
    ) -> Result<String, StoreError> {
        let arguments = [Param::Text(name), Param::Text(content_type), Param::Blob(content), Param::Text(uploader)];
        Ok(self
            .request("upload", &arguments)
            .map_err(Refusal::into_error)?
            .into_iter()
            .find_map(into_text)
            .unwrap_or_default())
    }

    /// Returns the outputs of the newest call.
    pub(crate) fn take_outputs(&self) -> Outputs {
        self.outputs.take()
    }

    /// Returns SQLite's plan for a statement, one line per step. Tests can check with it that a SQL query uses an
    /// index.
    ///
    /// # Errors
    ///
    /// If SQLite does not accept the statement.
    pub fn plan(&self, sql: &str) -> Result<Vec<String>, StoreError> {
        let plan = decode_rows(self.run("inspect", &format!("EXPLAIN QUERY PLAN {sql}"), &[])?);
        Ok(plan.values.into_iter().filter_map(into_text).collect())
    }

    fn request(&self, name: &str, arguments: &[Param<'_>]) -> Result<Vec<Value>, Refusal> {
        process::send_request(name, self.number, arguments)
    }

    fn run(&self, name: &str, sql: &str, params: &[Param<'_>]) -> Result<Vec<Value>, StoreError> {
        let arguments = [[Param::Text(sql)].as_slice(), params].concat();
        self.request(name, &arguments).map_err(Refusal::into_error)
    }

    /// Runs a statement that returns rows. Modules may not read the schema or use EXPLAIN, but a test may do so outside
    /// of a call: such a statement is repeated as the request `inspect`.
    fn run_for_rows(&self, name: &str, sql: &str, params: &[Param<'_>]) -> Result<Rows, StoreError> {
        let is_about_schema = || {
            let sql = sql.trim_start().to_ascii_lowercase();
            sql.contains("sqlite_") || sql.starts_with("explain")
        };
        match self.run(name, sql, params) {
            Err(StoreError::Denied(_)) if !self.is_in_call.get() && is_about_schema() => {
                self.run("inspect", sql, params).map(decode_rows)
            }
            result => result.map(decode_rows),
        }
    }
}

impl Drop for MemoryStore {
    fn drop(&mut self) {
        let _ = self.request("close", &[]);
    }
}

impl Store for MemoryStore {
    fn record(&self, output: Output<'_>) {
        let (name, arguments) = outputs::validation_request(output);
        match self.request(name, &arguments) {
            Ok(_) => self.outputs.borrow_mut().push(output),
            Err(refusal) => *self.refusal.borrow_mut() = Some(refusal.into_failure()),
        }
    }

    fn record_wish(&self, wish: Wish) {
        if let Err(refusal) = self.wishes.borrow_mut().record(wish) {
            self.refusal.replace(Some(refusal));
        }
    }

    fn continuity(&self) -> Continuity {
        self.continuity
    }

    fn use_file(&self, name: &str, arguments: &[Param<'_>]) -> Vec<Value> {
        self.request(name, arguments).unwrap_or_else(|refusal| {
            self.refusal.replace(Some(refusal.into_failure()));
            Vec::new()
        })
    }

    fn setting(&self, name: &str) -> Option<String> {
        self.settings.get(name).cloned()
    }

    fn execute(&self, sql: &str, params: &[Param<'_>]) -> Result<u64, StoreError> {
        self.run("execute", sql, params).map(|result| as_count(result.first()))
    }

    fn query(&self, sql: &str, params: &[Param<'_>]) -> Result<Rows, StoreError> {
        self.run_for_rows("query", sql, params)
    }

    fn select(&self, sql: &str, params: &[Param<'_>]) -> Result<Rows, StoreError> {
        self.run_for_rows("select", sql, params)
    }
}

/// Decodes a reply with rows: the number of columns, their names, and then the values, row by row.
fn decode_rows(result: Vec<Value>) -> Rows {
    let width = as_count(result.first()) as usize;
    let mut values = result.into_iter().skip(1);
    Rows { columns: values.by_ref().take(width).filter_map(into_text).collect(), values: values.collect() }
}

fn as_count(value: Option<&Value>) -> u64 {
    if let Some(Value::Integer(count)) = value { *count as u64 } else { 0 }
}

fn into_text(value: Value) -> Option<String> {
    if let Value::Text(text) = value { Some(text) } else { None }
}
