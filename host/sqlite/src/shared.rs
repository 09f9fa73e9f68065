//! The results of statements that several reads of one state share.
//!
//! SQL cannot ask who calls. So in one state, with one time and the same limits, a statement's rows follow from its
//! text and its parameters, unless it draws random numbers. A read gets only the rows of a statement that it has asked
//! for itself.

use std::collections::HashMap;

use telegraft_ports::memory::{HOST, Holder, MemoryReservation};

use crate::{
    marks::ReadMarks,
    value::{Rows, Value},
};

/// Maximum size of all results and their keys, in bytes.
const BYTES_MAX: usize = 4 << 20;
/// Maximum size of a shared statement with its parameters, in bytes.
const KEY_BYTES_MAX: usize = 64 << 10;
/// Bytes with which a result counts in addition to its key and its rows.
const RESULT_BYTES: usize = 1 << 10;

/// What a statement has cost and used.
pub(crate) struct StatementUsage {
    pub(crate) steps: i64,
    /// The steps that its call had left before it.
    pub(crate) steps_before: i64,
    pub(crate) used: ReadMarks,
}

/// The results of the statements that have succeeded in one state.
pub(crate) struct SharedResults {
    results: HashMap<Vec<u8>, (Rows, StatementUsage)>,
    bytes: usize,
    held: MemoryReservation,
    /// Number of statements that did not have to run.
    pub(crate) hits: u64,
    /// Their steps.
    pub(crate) steps: u64,
}

/// A statement with its parameters, in a form that no other one has; `None` if it is too long to be shared.
pub(crate) fn statement_key(sql: &str, params: &[Value]) -> Option<Vec<u8>> {
    let bytes = sql.len() + size_of::<Value>() + params.iter().map(bytes_of).sum::<usize>();
    let mut key = (bytes <= KEY_BYTES_MAX).then(|| Vec::<u8>::with_capacity(bytes))?;
    let mut add = |kind: u8, content: &[u8]| {
        key.push(kind);
        key.extend_from_slice(&content.len().to_le_bytes());
        key.extend_from_slice(content);
    };
    add(0, sql.as_bytes());
    for param in params {
        match param {
            Value::Null => add(1, &[]),
            Value::Integer(integer) => add(2, &integer.to_le_bytes()),
            Value::Real(real) => add(3, &real.to_le_bytes()),
            Value::Text(text) => add(4, text.as_bytes()),
            Value::Blob(blob) => add(5, blob),
        }
    }
    Some(key)
}

fn bytes_of(value: &Value) -> usize {
    let own = match value {
        Value::Text(text) => text.len(),
        Value::Blob(blob) => blob.len(),
        _ => 0,
    };
    size_of::<Value>() + own
}

impl SharedResults {
    pub(crate) fn new() -> Self {
        Self { results: HashMap::new(), bytes: 0, held: HOST.empty_reservation(Holder::Subscribers), hits: 0, steps: 0 }
    }

    /// The result of a statement, for a call with so many steps left. Returns `None` if there is none, or if the call
    /// is so near its limit that only a run can tell whether the statement succeeds.
    pub(crate) fn get(&mut self, key: &[u8], steps_left: i64) -> Option<&(Rows, StatementUsage)> {
        let is_affordable =
            |usage: &StatementUsage| steps_left >= usage.steps_before.min(usage.steps.saturating_mul(2));
        let result = self.results.get(key).filter(|(_, usage)| is_affordable(usage))?;
        self.hits += 1;
        self.steps += result.1.steps.unsigned_abs();
        Some(result)
    }

    /// Keeps a result, if there is room.
    pub(crate) fn keep(&mut self, key: Vec<u8>, rows: &Rows, usage: StatementUsage) {
        let names: usize = rows.columns.iter().map(|name| size_of::<String>() + name.len()).sum();
        let bytes =
            self.bytes + RESULT_BYTES + key.capacity() + names + rows.values.iter().map(bytes_of).sum::<usize>();
        if bytes <= BYTES_MAX && self.held.try_set(bytes as u64) {
            self.bytes = bytes;
            self.results.insert(key, (rows.clone(), usage));
        }
    }
}
