//! The functions that a guest may call: the WIT imports `store` and `log`, as a thin layer over [`Database`] and
//! tracing.

use std::borrow::Cow;

use telegraft_ports::{Cause, cut};
use telegraft_sqlite::{Database, Rows, SqlEnd, StoreError, Value};
use wasmtime::{
    Engine,
    component::{HasSelf, Linker},
};

use crate::{
    bindings::{
        Contract,
        telegraft::machine::{alarms, events, log, store},
    },
    engine::CompilerError,
    limits::HOSTCALL_BYTES_MAX,
    state::GuestState,
    watch,
};

/// Maximum number of lines that one guest call may log.
const LOG_LINES_PER_CALL_MAX: u32 = 100;

/// Bytes that each value or log line counts in addition to its own bytes.
const VALUE_BYTES: usize = 16;

/// Maximum bytes of a log line; the rest is cut off.
const LOG_LINE_BYTES_MAX: usize = 1 << 10;

/// Creates the linker, which offers only the contract's imports to guests. The store and the log are the same in all its
/// versions.
pub(crate) fn linker(engine: &Engine) -> Result<Linker<GuestState>, CompilerError> {
    let mut linker = Linker::new(engine);
    let mut offer = |contract: Contract| {
        linker.instance(&contract.name("types"))?;
        let mut instance = linker.instance(&contract.name("store"))?;
        store::add_to_linker_instance::<_, HasSelf<GuestState>>(&mut instance, |state| state)?;
        let mut instance = linker.instance(&contract.name("log"))?;
        log::add_to_linker_instance::<_, HasSelf<GuestState>>(&mut instance, |state| state)
    };
    Contract::ALL.into_iter().try_for_each(&mut offer).map_err(CompilerError::engine)?;
    events::add_to_linker::<_, HasSelf<GuestState>>(&mut linker, |state| state).map_err(CompilerError::engine)?;
    alarms::add_to_linker::<_, HasSelf<GuestState>>(&mut linker, |state| state).map_err(CompilerError::engine)?;
    Ok(linker)
}

impl store::Host for GuestState {
    fn execute(&mut self, sql: String, params: Vec<store::Value>) -> wasmtime::Result<Result<u64, store::Error>> {
        self.run(Database::execute, &sql, params)
    }

    fn query(&mut self, sql: String, params: Vec<store::Value>) -> wasmtime::Result<Result<store::Rows, store::Error>> {
        Ok(self.run(Database::query, &sql, params)?.map(rows))
    }

    fn select(
        &mut self,
        sql: String,
        params: Vec<store::Value>,
    ) -> wasmtime::Result<Result<store::Rows, store::Error>> {
        Ok(self.run(Database::select, &sql, params)?.map(rows))
    }
}

/// Ends a call that uses the store while a module is described or instantiated.
fn no_store() -> SqlEnd {
    SqlEnd::Guest(StoreError::Denied("the store is available in apply, query and init only".to_owned()))
}

/// Converts parameters for the database.
fn values(params: Vec<store::Value>) -> Vec<Value> {
    let value = |param| match param {
        store::Value::Null => Value::Null,
        store::Value::Integer(i) => Value::Integer(i),
        store::Value::Real(r) => Value::Real(r),
        store::Value::Text(t) => Value::Text(t),
        store::Value::Blob(b) => Value::Blob(b),
    };
    params.into_iter().map(value).collect()
}

/// Converts a result for the guest.
fn rows(Rows { columns, values }: Rows) -> store::Rows {
    let value = |value| match value {
        Value::Null => store::Value::Null,
        Value::Integer(i) => store::Value::Integer(i),
        Value::Real(r) => store::Value::Real(r),
        Value::Text(t) => store::Value::Text(t),
        Value::Blob(b) => store::Value::Blob(b),
    };
    store::Rows { columns, values: values.into_iter().map(value).collect() }
}

/// Converts an error for the guest.
fn told(error: StoreError) -> store::Error {
    match error {
        StoreError::Constraint(why) => store::Error::Constraint(why),
        StoreError::Invalid(why) => store::Error::Invalid(why),
        StoreError::Denied(why) => store::Error::Denied(why),
        StoreError::TooLarge(why) => store::Error::TooLarge(why),
    }
}

/// The size of a parameter in the guest's memory, in bytes.
fn bytes(value: &store::Value) -> usize {
    match value {
        store::Value::Text(text) => text.len() + VALUE_BYTES,
        store::Value::Blob(blob) => blob.len() + VALUE_BYTES,
        _ => VALUE_BYTES,
    }
}

impl GuestState {
    /// Runs a statement of the guest with the given method of the database.
    fn run<T>(
        &mut self,
        way: impl FnOnce(&mut Database, &str, &[Value]) -> Result<T, SqlEnd>,
        sql: &str,
        params: Vec<store::Value>,
    ) -> wasmtime::Result<Result<T, store::Error>> {
        self.take_over(sql.len() + params.iter().map(bytes).sum::<usize>())?;
        let answer = match self.call.database.as_deref_mut() {
            Some(database) => way(database, sql, &values(params)),
            None => Err(no_store()),
        };
        self.settle(answer)
    }

    /// Counts bytes that the guest passes to the host, even if the call fails: copying and checking them consumes no
    /// fuel. Also ends a canceled read.
    fn take_over(&mut self, bytes: usize) -> wasmtime::Result<()> {
        if self.call.database.as_ref().is_some_and(|database| database.is_canceled()) {
            return Err(self.end(Cause::QueryCanceled.into()));
        }
        self.call.bytes_taken = self.call.bytes_taken.saturating_add(bytes);
        if self.call.bytes_taken <= HOSTCALL_BYTES_MAX {
            return Ok(());
        }
        Err(self.end(Cause::HandedOver { max: HOSTCALL_BYTES_MAX as u64 }.into()))
    }

    fn settle<T>(&mut self, answer: Result<T, SqlEnd>) -> wasmtime::Result<Result<T, store::Error>> {
        match answer {
            Ok(value) => Ok(Ok(value)),
            Err(SqlEnd::Guest(error)) => Ok(Err(told(error))),
            Err(SqlEnd::Ended(ended)) => Err(self.end(ended)),
        }
    }
}

impl log::Host for GuestState {
    fn write(&mut self, level: log::Level, message: String) -> wasmtime::Result<()> {
        // A short read may be abandoned and run again, and its lines must appear once.
        if self.call.database.as_deref().is_some_and(Database::is_in_short_read) {
            return Err(self.end(Cause::QueryCanceled.into()));
        }
        self.take_over(VALUE_BYTES + message.len())?;
        self.call.log_lines = self.call.log_lines.saturating_add(1);
        if self.call.log_lines > LOG_LINES_PER_CALL_MAX {
            return Ok(());
        }
        let (module, line) = (&*self.module, one_line(cut(&message, LOG_LINE_BYTES_MAX)));
        match level {
            log::Level::Debug => tracing::debug!(target: "telegraft::guest", module, "{line}"),
            log::Level::Info => tracing::info!(target: "telegraft::guest", module, "{line}"),
            log::Level::Warn => tracing::warn!(target: "telegraft::guest", module, "{line}"),
            log::Level::Error => tracing::error!(target: "telegraft::guest", module, "{line}"),
        }
        let level = match level {
            log::Level::Debug => "debug",
            log::Level::Info => "info",
            log::Level::Warn => "warn",
            log::Level::Error => "error",
        };
        watch::line(level, &self.module, &line);
        Ok(())
    }
}

/// Removes line ends and terminal control codes from `text`, so that a guest's message cannot look like another line of
/// the host's log.
fn one_line(text: &str) -> Cow<'_, str> {
    if !text.contains(char::is_control) {
        return Cow::Borrowed(text);
    }
    let mut line = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        if character.is_control() {
            line.extend(character.escape_default());
        } else {
            line.push(character);
        }
    }
    Cow::Owned(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_message_becomes_one_line() {
        assert_eq!(one_line("plain \u{e9}"), "plain \u{e9}");
        assert_eq!(one_line("a\nb\r\u{1b}[2J\0"), "a\\nb\\r\\u{1b}[2J\\u{0}");
    }
}
