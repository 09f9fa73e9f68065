//! Stores what an entry has produced besides rows: its events, the changes of watched tables, its alarms and its calls.
//! Also applies the entry that changes the settings of events.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message as _;
use rusqlite::Connection;
use telegraft_ports::{CallAbort, Cause, MachineFault, cause::Limit};
use telegraft_proto::{
    internal::{Command, SetEvents, StoredEvent, stored_event::Kind},
    v1::{OutgoingCall, RowChange, SqlValue, row_change, sql_value},
};
use telegraft_sqlite::{CHANGES_PREFIX, ChangedRow, NAME_BYTES_MAX, Output, Outputs, Value};

use crate::{
    core::{Core, batch::Batch},
    state::{
        calls::pending::logical_bytes,
        live::{EventWindow, WATCHED_TABLES_MAX},
        schema::host_sql,
    },
};

/// What is left to store of an entry that has succeeded.
#[derive(Default)]
pub(super) struct EntryOutputs {
    pub events: Vec<StoredEvent>,
    pub calls: Vec<CallOutput>,
}

/// What an entry does with the module's calls. The order counts: a cancellation ends only the calls before it.
pub(super) enum CallOutput {
    Make(Box<OutgoingCall>),
    /// Cancels the calls with this name.
    Cancel(String),
}

impl Core {
    /// Takes the outputs of an entry that has succeeded so far. Stores its files and alarms within its savepoint, and
    /// returns its events and calls, which are stored after the savepoint. Rejects the entry if its alarms and calls do
    /// not fit into the limits.
    pub(super) fn take_outputs(&mut self, batch: &mut Batch, command: &Command) -> Result<EntryOutputs, CallAbort> {
        let Some(Outputs { guest_outputs: of_guest, rows, unlisted, .. }) = self.database()?.effects().take_outputs()
        else {
            return Ok(EntryOutputs::default());
        };
        self.store_files(batch, &of_guest)?;
        // Calls and files have tables of their own. All other outputs need the tables for events and alarms.
        let has_own_table =
            |output: &Output| matches!(output, Output::Call { .. } | Output::CancelCall { .. } | Output::File { .. });
        if !(rows.is_empty() && unlisted.is_empty() && of_guest.iter().all(has_own_table)) {
            self.create_live_tables(batch)?;
        }
        let mut outputs = self.store_alarms(batch, of_guest, command)?;
        outputs.events.extend(row_change_events(self.conn()?, rows, &unlisted)?);
        Ok(outputs)
    }

    /// Stores the events of an entry that has succeeded, and removes those that have left the window. This runs after
    /// the entry's savepoint is released, because within a savepoint SQLite copies each page before it changes it.
    pub(super) fn store_events(&mut self, batch: &mut Batch, events: Vec<StoredEvent>) -> Result<(), MachineFault> {
        let index = batch.meta().applied;
        let time_us = batch.meta().time_us;
        let bytes_before = batch.state().live.bytes_used;
        if !events.is_empty() {
            let stored = batch.live_mut().append_events(self.conn()?, index, time_us, events)?;
            self.announce_events(stored);
        }
        if batch.state().live.bytes_used > 0 {
            let data_bytes = batch.meta().data_bytes.saturating_add_signed(self.database()?.effects().growth_bytes());
            let free_bytes = batch.limits().database_bytes.saturating_sub(data_bytes);
            if batch.state().live.exceeds_window(time_us, free_bytes) {
                batch.live_mut().trim_events(self.conn()?, time_us, free_bytes, bytes_before)?;
            }
        }
        Ok(())
    }

    /// Sets and cancels the alarms among a guest's outputs, numbers its calls, and returns its events and calls.
    /// Rejects the entry if alarms and calls make the machine's data exceed its limit.
    fn store_alarms(
        &self,
        batch: &mut Batch,
        outputs: Vec<Output>,
        command: &Command,
    ) -> Result<EntryOutputs, CallAbort> {
        let conn = self.conn()?;
        let mut events = Vec::new();
        let mut calls = Vec::new();
        let mut grown = 0;
        let meta = *batch.meta();
        let topic_change =
            |kind: Kind, topic, other| StoredEvent { topic, other, kind: kind.into(), payload: Bytes::new() };
        for output in outputs {
            match output {
                Output::Emit { topic, payload } => {
                    events.push(StoredEvent { topic, payload: payload.into(), ..StoredEvent::default() });
                }
                Output::Follow { topic, other } => events.push(topic_change(Kind::Follow, topic, other)),
                Output::Unfollow { topic, other } => events.push(topic_change(Kind::Unfollow, topic, other)),
                Output::SetAlarm { name, at_us, payload } => {
                    grown += batch.live_mut().set_alarm(conn, &name, at_us, meta.time_us, &payload)?;
                }
                Output::CancelAlarm { name } => grown += batch.live_mut().remove_alarm(conn, &name)?,
                Output::File { .. } => {}
                Output::Call { encoded } => {
                    let call = batch.calls_mut().admit(encoded, command, &meta)?;
                    grown += logical_bytes(&call);
                    calls.push(CallOutput::Make(Box::new(call)));
                }
                Output::CancelCall { name } => calls.push(CallOutput::Cancel(name)),
            }
        }
        if grown > 0 {
            let max = batch.limits().database_bytes;
            let total_growth = grown + self.database()?.effects().growth_bytes();
            if total_growth > 0 && batch.meta().data_bytes.saturating_add_signed(total_growth) > max {
                return Err(Cause::LimitReached { limit: Limit::DatabaseBytes, max, actual: None }.into());
            }
        }
        batch.grow_data(grown);
        Ok(EntryOutputs { events, calls })
    }

    /// Creates the tables for events and alarms, unless they exist.
    fn create_live_tables(&mut self, batch: &mut Batch) -> Result<(), MachineFault> {
        if !batch.state().live.has_tables {
            batch.live_mut().create(self.conn()?)?;
            self.database_mut()?.host_schema_changed();
        }
        Ok(())
    }

    /// Changes the window and the watched tables. The host that proposes the entry refuses values that are not valid;
    /// here they are only kept within their bounds.
    pub(super) fn set_events(&mut self, batch: &mut Batch, set: &SetEvents) -> Result<Bytes, CallAbort> {
        self.create_live_tables(batch)?;
        let live = batch.live_mut();
        let or_unchanged = |requested: u64, before: u64| if requested == 0 { before } else { requested };
        let EventWindow { bytes, age_us } = live.window;
        live.window = EventWindow {
            bytes: or_unchanged(set.events_bytes, bytes),
            age_us: or_unchanged(set.events_age_us, age_us),
        }
        .clamped();
        let mut watched = live.watched.as_deref().unwrap_or_default().to_vec();
        watched.retain(|table| !set.remove_tables.iter().any(|removed| removed.eq_ignore_ascii_case(table)));
        for table in set.add_tables.iter().filter(|table| can_be_watched(table)) {
            if watched.len() < WATCHED_TABLES_MAX && !watched.iter().any(|known| known.eq_ignore_ascii_case(table)) {
                watched.push(table.clone());
            }
        }
        watched.sort();
        live.watched = (!watched.is_empty()).then(|| watched.into());
        Ok(Bytes::new())
    }
}

/// Whether the changes of a table with this name can have a topic.
#[must_use]
pub fn can_be_watched(table: &str) -> bool {
    (1..=NAME_BYTES_MAX - CHANGES_PREFIX.len()).contains(&table.len()) && !table.contains(char::is_control)
}

/// Turns the changed rows of watched tables into events. A table in `unlisted` gets one `Reset` event instead of an
/// event for each row. So does a table whose column names would take the entry beyond [`COLUMNS_BYTES_MAX`], after the
/// events that it has got so far.
fn row_change_events(
    conn: &Connection,
    rows: Vec<ChangedRow>,
    unlisted: &BTreeSet<String>,
) -> Result<Vec<StoredEvent>, MachineFault> {
    use row_change::Kind::{Delete, Insert, Reset, Update};
    let event = |change: RowChange| StoredEvent {
        topic: format!("{CHANGES_PREFIX}{}", change.table),
        payload: change.encode_to_vec().into(),
        ..StoredEvent::default()
    };
    let mut events = Vec::new();
    let mut columns_by_table = BTreeMap::<String, Vec<String>>::new();
    let mut unlisted = unlisted.clone();
    let mut column_bytes = 0;
    for ChangedRow { table, old, new } in rows {
        // After DDL the name may be that of a view, whose columns SQLite may be unable to find.
        if unlisted.contains(&table) {
            continue;
        }
        if !columns_by_table.contains_key(&table) {
            columns_by_table.insert(table.clone(), column_names(conn, &table)?);
        }
        let columns = columns_by_table.get(&table).map(Vec::as_slice).unwrap_or_default();
        column_bytes += columns.iter().map(String::len).sum::<usize>();
        if column_bytes > COLUMNS_BYTES_MAX {
            unlisted.insert(table);
            continue;
        }
        let kind = match (&old, &new) {
            (None, _) => Insert,
            (_, None) => Delete,
            _ => Update,
        };
        let columns = columns.to_vec();
        let old = row_values(old);
        let new = row_values(new);
        events.push(event(RowChange { table, kind: kind.into(), columns, old, new }));
    }
    let reset = |table| event(RowChange { table, kind: Reset.into(), ..RowChange::default() });
    events.extend(unlisted.into_iter().map(reset));
    Ok(events)
}

/// Maximum size of the columns' names in all changes of one entry, in bytes.
const COLUMNS_BYTES_MAX: usize = 2 << 20;

fn column_names(conn: &Connection, table: &str) -> Result<Vec<String>, MachineFault> {
    host_sql("the columns of a watched table", || {
        let mut select = conn.prepare_cached("SELECT name FROM pragma_table_xinfo(?1) /* _telegraft_ */")?;
        select.query_map([table], |row| row.get(0))?.collect()
    })
}

fn row_values(row: Option<Vec<Value>>) -> Vec<SqlValue> {
    row.into_iter().flatten().map(sql_value).collect()
}

/// A value as the API has it.
#[must_use]
pub fn sql_value(value: Value) -> SqlValue {
    let value = match value {
        Value::Null => None,
        Value::Integer(integer) => Some(sql_value::Value::Integer(integer)),
        Value::Real(real) => Some(sql_value::Value::Real(real)),
        Value::Text(text) => Some(sql_value::Value::Text(text)),
        Value::Blob(blob) => Some(sql_value::Value::Blob(blob.into())),
    };
    SqlValue { value }
}
