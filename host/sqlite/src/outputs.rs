//! What an entry produces besides rows: the guest's events, alarms, calls and files, and the changes of watched tables.
//! Owns their bounds. They are collected while the guest runs, and dropped with the entry's other effects; the machine
//! stores them.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::{hooks::PreUpdateCase, types::ValueRef};
use telegraft_ports::cause::BadOutput;

use crate::value::Value;

/// What the topics of row changes begin with. A guest cannot emit these.
pub const CHANGES_PREFIX: &str = "changes/";
/// Maximum size of a topic, and of the name of an alarm or a call, in bytes.
pub const NAME_BYTES_MAX: usize = 256;

/// Maximum number of a guest's outputs in one entry, and of the row changes that are listed.
const COUNT_MAX: usize = 10_000;
/// Maximum size of either in one entry, in bytes.
const BYTES_MAX: usize = 4 << 20;
/// Maximum size of an event's payload, and of a listed row change, in bytes.
const EVENT_BYTES_MAX: usize = 1 << 20;
/// Maximum size of an alarm's payload, in bytes.
const ALARM_BYTES_MAX: usize = 64 << 10;

/// One call of a guest's imports `events`, `alarms`, `calls`, `cancellation` and `files`; wit/machine.wit describes
/// them. A call of a server or a machine is an encoded `telegraft.v1.OutgoingCall`, which has been checked.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are the parameters of these functions")]
pub enum Output {
    Emit { topic: String, payload: Vec<u8> },
    Follow { topic: String, other: String },
    Unfollow { topic: String, other: String },
    SetAlarm { name: String, at_us: u64, payload: Vec<u8> },
    CancelAlarm { name: String },
    Call { encoded: Vec<u8> },
    CancelCall { name: String },
    File { id: String, is_attached: bool },
}

impl Output {
    /// The tag in the effect digest, the name, the bytes and the number.
    fn parts(&self) -> (u8, &str, &[u8], u64) {
        match self {
            Self::Emit { topic, payload } => (4, topic, payload, 0),
            Self::Follow { topic, other } => (5, topic, other.as_bytes(), 0),
            Self::Unfollow { topic, other } => (6, topic, other.as_bytes(), 0),
            Self::SetAlarm { name, at_us, payload } => (7, name, payload, *at_us),
            Self::CancelAlarm { name } => (8, name, &[], 0),
            Self::Call { encoded } => (9, "", encoded, 0),
            Self::File { id, is_attached } => (10, id, &[], u64::from(*is_attached)),
            Self::CancelCall { name } => (11, name, &[], 0),
        }
    }

    /// Appends the output to the encoded effects: the tag, the name and the bytes, each after its length, and the
    /// number.
    pub(crate) fn encode(&self, buffer: &mut Vec<u8>) {
        let (tag, name, bytes, number) = self.parts();
        buffer.push(tag);
        for part in [name.as_bytes(), bytes] {
            buffer.extend_from_slice(&(part.len() as u64).to_le_bytes());
            buffer.extend_from_slice(part);
        }
        buffer.extend_from_slice(&number.to_le_bytes());
    }

    /// Checks an output's topics or name, and the size of its payload. Calls and files are not checked here.
    fn check(&self) -> Result<(), BadOutput> {
        let size = |payload: &[u8], max: usize| {
            if payload.len() <= max {
                Ok(())
            } else {
                Err(BadOutput::Payload { bytes: payload.len() as u64, max: max as u64 })
            }
        };
        match self {
            Self::Emit { topic, payload } => check_topic(topic).and_then(|()| size(payload, EVENT_BYTES_MAX)),
            Self::Follow { topic, other } | Self::Unfollow { topic, other } => {
                check_topic(topic).and_then(|()| check_topic(other))
            }
            Self::SetAlarm { name, payload, .. } => check_name(name).and_then(|()| size(payload, ALARM_BYTES_MAX)),
            Self::CancelAlarm { name } | Self::CancelCall { name } => check_name(name),
            Self::Call { .. } | Self::File { .. } => Ok(()),
        }
    }
}

fn check_name(name: &str) -> Result<(), BadOutput> {
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
    if is_valid { Ok(()) } else { Err(BadOutput::Name { max: NAME_BYTES_MAX as u64 }) }
}

fn check_topic(topic: &str) -> Result<(), BadOutput> {
    if topic.starts_with(CHANGES_PREFIX) { Err(BadOutput::ReservedTopic) } else { check_name(topic) }
}

/// A change of a row in a watched table.
#[derive(Clone, Debug, PartialEq)]
pub struct ChangedRow {
    /// The table's name, as it is watched.
    pub table: String,
    /// The row before the change; `None` for an insertion.
    pub old: Option<Vec<Value>>,
    /// The row after the change; `None` for a deletion.
    pub new: Option<Vec<Value>>,
}

impl ChangedRow {
    /// Copies the values that the pre-update hook reports.
    pub(crate) fn read(table: &str, case: &PreUpdateCase) -> Self {
        let old = match case {
            PreUpdateCase::Delete(old) | PreUpdateCase::Update { old_value_accessor: old, .. } => {
                Some((0..old.get_column_count()).map(|i| value(old.get_old_column_value(i))).collect())
            }
            _ => None,
        };
        let new = match case {
            PreUpdateCase::Insert(new) | PreUpdateCase::Update { new_value_accessor: new, .. } => {
                Some((0..new.get_column_count()).map(|i| value(new.get_new_column_value(i))).collect())
            }
            _ => None,
        };
        Self { table: table.to_owned(), old, new }
    }
}

/// The outputs of one entry.
#[derive(Debug, Default)]
pub struct Outputs {
    /// The guest's outputs, in their order.
    pub guest_outputs: Vec<Output>,
    /// The changes of watched tables, in their order.
    pub rows: Vec<ChangedRow>,
    /// The watched tables for which `rows` is incomplete or wrong.
    pub unlisted: BTreeSet<String>,
    /// The files that the guest has changed, each with whether it is attached now.
    pub(crate) files: BTreeMap<String, bool>,
    guest_bytes: usize,
    row_bytes: usize,
}

impl Outputs {
    /// Adds an output of the guest, unless it is not valid or exceeds a bound.
    pub(crate) fn push(&mut self, output: Output) -> Result<&Output, BadOutput> {
        output.check()?;
        let (_, name, bytes, _) = output.parts();
        self.guest_bytes += name.len() + bytes.len();
        if self.guest_outputs.len() >= COUNT_MAX || self.guest_bytes > BYTES_MAX {
            return Err(BadOutput::TooMany { count: COUNT_MAX as u64, bytes: BYTES_MAX as u64 });
        }
        if let Output::File { id, is_attached } = &output {
            self.files.insert(id.clone(), *is_attached);
        }
        Ok(self.guest_outputs.push_mut(output))
    }

    /// Lists a row change of `bytes` bytes, if its table is among `watched`. A change that exceeds a bound makes its
    /// table [unlisted](Outputs::unlisted). With `sample`, only so many changes of each table are listed, so that there
    /// is room for the tables that are changed later.
    pub(crate) fn record_change(
        &mut self,
        watched: &[String],
        sample: Option<usize>,
        table: &str,
        case: &PreUpdateCase,
        bytes: usize,
    ) {
        let Some(table) = watched.iter().find(|watched| watched.eq_ignore_ascii_case(table)) else { return };
        let listed = || self.rows.iter().filter(|row| row.table == *table).count();
        if sample.is_some_and(|sample| bytes > EVENT_BYTES_MAX || listed() >= sample) {
            return;
        }
        self.row_bytes = self.row_bytes.saturating_add(bytes);
        if self.rows.len() >= COUNT_MAX || self.row_bytes > BYTES_MAX || bytes > EVENT_BYTES_MAX {
            if !self.unlisted.contains(table) {
                self.unlisted.insert(table.clone());
            }
            return;
        }
        self.rows.push(ChangedRow::read(table, case));
    }

    /// Removes the changes after the first `kept` from the list, because it is not known whether they were undone.
    /// Their tables become [unlisted](Outputs::unlisted).
    pub(crate) fn unlist_rows_after(&mut self, kept: usize) {
        let doubted = self.rows.drain(kept.min(self.rows.len())..);
        self.unlisted.extend(doubted.map(|row| row.table));
    }
}

/// A column's value. That of a virtual column cannot be read, and a text that is not UTF-8 becomes a blob.
fn value(value: rusqlite::Result<ValueRef<'_>>) -> Value {
    match value.unwrap_or(ValueRef::Null) {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(integer) => Value::Integer(integer),
        ValueRef::Real(real) => Value::Real(real),
        ValueRef::Text(text) => {
            String::from_utf8(text.to_vec()).map_or_else(|e| Value::Blob(e.into_bytes()), Value::Text)
        }
        ValueRef::Blob(blob) => Value::Blob(blob.to_vec()),
    }
}
