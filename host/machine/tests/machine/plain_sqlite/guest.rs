//! The module `guest.wat`, and the formats of its payloads and replies.
//!
//! Both formats are those of the component model's canonical ABI, so the module needs no parser. Numbers have four
//! bytes, little endian, and a list or a text is its position and its length.
//!
//! - A payload has the number of statements and the [`Ending`](super::script::Ending). Each statement then has its
//!   [`StoreFunction`], its SQL and its list of parameters. Positions count from the beginning of the payload.
//! - A reply is a piece of the module's memory, and begins with its own address. From its byte 8 on, it has the store's
//!   answer to each statement. Positions are addresses.

use std::sync::LazyLock;

use telegraft_machine::{Rows, Value};
use telegraft_ports::Outcome;
use telegraft_sqlite::StoreError;

use super::{
    answer::{Answer, CallEnd, CallResult},
    script::Call,
    statement::StoreFunction,
};
use crate::probe::component;

/// The module ignores the method.
pub const METHOD: &str = "run";

const HEAD_BYTES: usize = 8;
const STATEMENT_BYTES: usize = 20;
const ANSWER_BYTES: usize = 24;
const VALUE_BYTES: usize = 16;
const LIST_BYTES: usize = 8;

pub static MODULE: LazyLock<Vec<u8>> =
    LazyLock::new(|| component(wat::parse_str(include_str!("guest.wat")).expect("guest.wat"), "state-machine"));

pub fn encode_payload(call: &Call) -> Vec<u8> {
    let mut payload = Payload(vec![0; HEAD_BYTES + call.statements.len() * STATEMENT_BYTES]);
    payload.set_numbers(0, &[call.statements.len(), call.ending as usize]);
    for (position, statement) in (HEAD_BYTES..).step_by(STATEMENT_BYTES).zip(&call.statements) {
        let sql = payload.append(statement.sql.as_bytes());
        let parameters = payload.append_parameters(&statement.parameters);
        let record = [statement.function as usize, sql, statement.sql.len(), parameters, statement.parameters.len()];
        payload.set_numbers(position, &record);
    }
    payload.0
}

struct Payload(Vec<u8>);

impl Payload {
    fn set_numbers(&mut self, position: usize, numbers: &[usize]) {
        for (position, number) in (position..).step_by(4).zip(numbers) {
            self.0[position..position + 4].copy_from_slice(&u32::try_from(*number).unwrap().to_le_bytes());
        }
    }

    /// Returns the position of the bytes, which is aligned for any value.
    fn append(&mut self, bytes: &[u8]) -> usize {
        let position = self.0.len().next_multiple_of(8);
        self.0.resize(position, 0);
        self.0.extend_from_slice(bytes);
        position
    }

    /// Returns the position of the list.
    fn append_parameters(&mut self, parameters: &[Value]) -> usize {
        let list = self.append(&vec![0; parameters.len() * VALUE_BYTES]);
        for (position, parameter) in (list..).step_by(VALUE_BYTES).zip(parameters) {
            let (case, bytes) = match parameter {
                Value::Text(text) => (3, text.as_bytes()),
                Value::Blob(bytes) => (4, bytes.as_slice()),
                other => unreachable!("a script has no notation for the parameter {other:?}"),
            };
            let content = self.append(bytes);
            self.set_numbers(position, &[case, 0, content, bytes.len()]);
        }
        list
    }
}

pub fn decode_outcome(call: &Call, outcome: &Outcome) -> CallResult {
    let bytes = outcome.as_ref().map_err(|rejection| CallEnd::from(&rejection.cause))?;
    let reply = Reply(bytes);
    let positions = (HEAD_BYTES..).step_by(ANSWER_BYTES);
    Ok(positions
        .zip(&call.statements)
        .map(|(position, statement)| reply.answer(position, statement.function))
        .collect())
}

/// Each method reads what stands at a position of the reply.
struct Reply<'a>(&'a [u8]);

impl Reply<'_> {
    fn array<const N: usize>(&self, position: usize) -> [u8; N] {
        self.0[position..position + N].try_into().unwrap()
    }

    fn number(&self, position: usize) -> usize {
        u32::from_le_bytes(self.array(position)) as usize
    }

    /// The position of a list's first item. An empty list may have any address.
    fn list_start(&self, position: usize) -> usize {
        self.number(position).saturating_sub(self.number(0))
    }

    /// The positions of a list's items.
    fn items(&self, position: usize, item_bytes: usize) -> impl Iterator<Item = usize> {
        (self.list_start(position)..).step_by(item_bytes).take(self.number(position + 4))
    }

    fn bytes(&self, position: usize) -> Vec<u8> {
        self.0[self.list_start(position)..][..self.number(position + 4)].to_vec()
    }

    fn text(&self, position: usize) -> String {
        String::from_utf8(self.bytes(position)).expect("a text")
    }

    fn answer(&self, position: usize, function: StoreFunction) -> Answer {
        let is_error = self.0[position] == 1;
        match function {
            StoreFunction::Execute if is_error => Answer::Error(self.error(position + 8)),
            StoreFunction::Execute => Answer::Changed(u64::from_le_bytes(self.array(position + 8))),
            _ if is_error => Answer::Error(self.error(position + 4)),
            _ => Answer::Rows(Rows {
                columns: self.items(position + 4, LIST_BYTES).map(|name| self.text(name)).collect(),
                values: self.items(position + 12, VALUE_BYTES).map(|value| self.value(value)).collect(),
            }),
        }
    }

    fn error(&self, position: usize) -> StoreError {
        let message = self.text(position + 4);
        match self.0[position] {
            0 => StoreError::Constraint(message),
            1 => StoreError::Invalid(message),
            2 => StoreError::Denied(message),
            _ => StoreError::TooLarge(message),
        }
    }

    fn value(&self, position: usize) -> Value {
        match self.0[position] {
            0 => Value::Null,
            1 => Value::Integer(i64::from_le_bytes(self.array(position + 8))),
            2 => Value::Real(f64::from_le_bytes(self.array(position + 8))),
            3 => Value::Text(self.text(position + 8)),
            _ => Value::Blob(self.bytes(position + 8)),
        }
    }
}
