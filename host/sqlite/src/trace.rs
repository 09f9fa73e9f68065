//! The trace of a guest's call, for people: its statements and its outputs. Owns how much of them is kept. A connection
//! keeps a trace only on request, and nothing in it affects a result.

use std::collections::VecDeque;

use telegraft_ports::{CallAbort, truncate_text};

use crate::{
    errors::SqlEnd,
    outputs::Output,
    value::{Rows, StoreError, Value},
};

/// Number of statements that are kept of a call's beginning, and as many of its end, where a failure is.
const STATEMENTS_EACH_END: usize = 100;
/// Maximum bytes that are kept of a statement's text, and of its error.
const TEXT_BYTES_MAX: usize = 4 << 10;
/// Maximum number of rows that are kept of a result.
const ROWS_MAX: usize = 5;
/// Maximum bytes that are kept of one value.
const VALUE_BYTES_MAX: usize = 200;
/// Maximum bytes that are kept of a statement's parameters, and of its result.
const VALUES_BYTES_MAX: usize = 4 << 10;
/// Bytes that a value or a column's name counts in addition to its own.
const VALUE_BYTES_EACH: usize = 16;

/// What a guest has done with the database in one call.
#[derive(Debug, Default)]
pub struct Trace {
    /// The first and the last statements, in their order.
    pub statements: VecDeque<TracedStatement>,
    /// Number of all statements.
    pub statement_count: u64,
    /// The events, the calls and the changes of alarms that were accepted. Their own bounds limit them.
    pub outputs: Vec<Output>,
    /// If set, `statements` has the first ones, whole and without their results, up to this many bytes together.
    pub(crate) whole_bytes_max: Option<usize>,
    /// The bytes of all statements, if `whole_bytes_max` is set.
    pub(crate) whole_bytes: usize,
}

/// A statement of a guest, and its result.
#[derive(Debug, Default)]
pub struct TracedStatement {
    /// Its place in the call, from 1.
    pub number: u64,
    /// Its text.
    pub sql: String,
    /// Its parameters.
    pub params: Vec<Value>,
    /// The first rows of its result.
    pub first_rows: Rows,
    /// Number of rows that it returned.
    pub rows: u64,
    /// Number of rows that it changed.
    pub changed: u64,
    /// The steps that it was charged.
    pub steps: u64,
    /// Why it failed; `None` if it did not.
    pub error: Option<String>,
    /// Whether a part of the text, of the parameters or of a value is left out.
    pub is_cut: bool,
}

impl Trace {
    /// Adds a statement that has ended with this number of changed rows. `result` is `None` if its rows were ignored.
    pub(crate) fn add(
        &mut self,
        sql: &str,
        params: &[Value],
        ended: &Result<u64, SqlEnd>,
        result: Option<&Rows>,
        steps: u64,
    ) {
        self.statement_count += 1;
        if let Some(bytes_max) = self.whole_bytes_max {
            return self.add_whole(sql, params, bytes_max);
        }
        let mut traced = TracedStatement {
            number: self.statement_count,
            sql: truncate_text(sql, TEXT_BYTES_MAX).to_owned(),
            steps,
            is_cut: sql.len() > TEXT_BYTES_MAX,
            ..TracedStatement::default()
        };
        traced.params = traced.shortened_values(params, VALUES_BYTES_MAX);
        traced.is_cut |= traced.params.len() < params.len();
        match ended {
            Ok(changed) => {
                traced.changed = *changed;
                result.into_iter().for_each(|rows| traced.keep_rows(rows));
            }
            Err(end) => traced.error = Some(truncate_text(&error_text(end), TEXT_BYTES_MAX).to_owned()),
        }
        if self.statements.len() == 2 * STATEMENTS_EACH_END {
            self.statements.remove(STATEMENTS_EACH_END);
        }
        self.statements.push_back(traced);
    }

    fn add_whole(&mut self, sql: &str, params: &[Value], bytes_max: usize) {
        let param_bytes = params.iter().map(|value| match value {
            Value::Text(text) => text.len(),
            Value::Blob(blob) => blob.len(),
            _ => 0,
        });
        self.whole_bytes += size_of::<TracedStatement>() + sql.len() + size_of_val(params) + param_bytes.sum::<usize>();
        if self.whole_bytes <= bytes_max {
            self.statements.push_back(TracedStatement {
                number: self.statement_count,
                sql: sql.to_owned(),
                params: params.to_vec(),
                ..TracedStatement::default()
            });
        }
    }
}

impl TracedStatement {
    /// Counts the rows of a result, and keeps the first ones, as far as they fit whole.
    fn keep_rows(&mut self, Rows { columns, values }: &Rows) {
        let width = columns.len().max(1);
        self.rows = (values.len() / width) as u64;
        let names: usize = columns.iter().map(|name| name.len() + VALUE_BYTES_EACH).sum();
        let first = values.get(..ROWS_MAX * width).unwrap_or(values);
        let mut values = self.shortened_values(first, VALUES_BYTES_MAX.saturating_sub(names));
        values.truncate(values.len() / width * width);
        if !values.is_empty() {
            self.first_rows = Rows { columns: columns.clone(), values };
        }
    }

    /// The beginnings of the first values that fit into `room` bytes.
    fn shortened_values(&mut self, values: &[Value], mut room: usize) -> Vec<Value> {
        let mut kept = Vec::new();
        for value in values {
            let (short, bytes) = match value {
                Value::Text(text) if text.len() > VALUE_BYTES_MAX => {
                    (Value::Text(format!("{}…", truncate_text(text, VALUE_BYTES_MAX))), text.len())
                }
                Value::Text(text) => (value.clone(), text.len()),
                Value::Blob(blob) => (Value::Blob(blob.get(..VALUE_BYTES_MAX).unwrap_or(blob).to_vec()), blob.len()),
                _ => (value.clone(), 0),
            };
            let Some(left) = room.checked_sub(bytes.min(VALUE_BYTES_MAX) + VALUE_BYTES_EACH) else { break };
            room = left;
            self.is_cut |= bytes > VALUE_BYTES_MAX;
            kept.push(short);
        }
        kept
    }
}

fn error_text(end: &SqlEnd) -> String {
    use StoreError::{Constraint, Denied, Invalid, TooLarge};
    match end {
        SqlEnd::Guest(Constraint(why) | Invalid(why) | Denied(why) | TooLarge(why)) => why.clone(),
        SqlEnd::Ended(CallAbort::Rejected(rejection)) => rejection.message(),
        SqlEnd::Ended(CallAbort::Fault(fault)) => fault.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trace_keeps_both_ends_of_a_long_call_and_the_beginnings_of_large_values() {
        let mut trace = Trace::default();
        let large = vec![Value::Text("é".repeat(1_000)); 300];
        let result = Rows { columns: vec!["a".to_owned(); 10], values: large.clone() };
        for _ in 0..1_000 {
            trace.add("SELECT", &large, &Ok(0), Some(&result), 7);
        }
        assert!(trace.statements.iter().map(|statement| statement.number).eq((1..=100).chain(901..=1_000)));
        let last = trace.statements.back().unwrap();
        assert_eq!((last.params.len(), last.first_rows.values.len(), last.rows, last.is_cut), (18, 10, 30, true));
        assert_eq!(last.params[0], Value::Text(format!("{}…", "é".repeat(100))));
    }
}
