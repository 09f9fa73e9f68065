//! Compares what the two modules of a rehearsal do in one entry: its rows, events, alarms, calls and files.
//!
//! Only the net changes of rows count, not the statements that make them or their order. The candidate may have
//! migrated its tables, so rows are compared in the columns that both sides have.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use rusqlite::Connection;
use telegraft_ports::MachineFault;
use telegraft_proto::v1::{EffectDifference, OutgoingCall, outgoing_call::Target};
use telegraft_raft::Index;
use telegraft_sqlite::{Journal, Output, Value, fault};

use super::{
    guest_tables::{Column, data_columns},
    lineage::TableLineage,
    value_text::{literal, shortened},
};

/// What one side shows where only the other has an effect.
const NO_EFFECT: &str = "nothing of the kind";

/// The effects of an entry on one side, and the database after it.
#[derive(Clone, Copy)]
pub(super) struct EntryEffects<'a> {
    pub journal: &'a Journal,
    pub conn: &'a Connection,
}

/// The differences in the entries that were compared so far.
pub(super) struct EffectComparison {
    /// What the candidate's migrations have made of the original tables.
    tables: Vec<TableLineage>,
    /// One for each table and each other kind of effect, the earliest first.
    pub differences: Vec<EffectDifference>,
    /// Number of entries in which both sides have changed too many rows to compare them.
    pub oversized_entries: u64,
}

/// What each side does, where they first differ.
struct Example {
    before: String,
    after: String,
}

impl EffectComparison {
    pub(super) fn new(tables: Vec<TableLineage>) -> Self {
        Self { tables, differences: Vec::new(), oversized_entries: 0 }
    }

    /// Compares the entry at `index`, which has called `method`.
    pub(super) fn add_entry(
        &mut self,
        index: Index,
        method: &str,
        old: EntryEffects<'_>,
        new: EntryEffects<'_>,
    ) -> Result<(), MachineFault> {
        let tables = if old.journal.lacks_rows && new.journal.lacks_rows {
            self.oversized_entries += 1;
            Vec::new()
        } else if old.journal.lacks_rows || new.journal.lacks_rows {
            let example = Example { before: describe_row_count(old.journal), after: describe_row_count(new.journal) };
            vec![(String::new(), example)]
        } else {
            self.differing_tables(old, new).map_err(|error| fault("cannot read the columns of a table", error))?
        };
        let mut count = |kind: &str, table: String, Example { before, after }| match self
            .differences
            .iter_mut()
            .find(|known| known.kind == kind && known.table == table)
        {
            Some(known) => known.entries += 1,
            None => self.differences.push(EffectDifference {
                kind: kind.to_owned(),
                table,
                entries: 1,
                index,
                method: method.to_owned(),
                before,
                after,
            }),
        };
        for (table, example) in tables {
            count("rows", table, example);
        }
        for kind in ["events", "alarms", "calls", "files"] {
            let example = first_differing_output(&net_outputs(old.journal, kind), &net_outputs(new.journal, kind));
            if let Some(example) = example {
                count(kind, String::new(), example);
            }
        }
        Ok(())
    }

    /// The tables whose rows the sides change differently, by their original names.
    fn differing_tables(
        &self,
        old: EntryEffects<'_>,
        new: EntryEffects<'_>,
    ) -> rusqlite::Result<Vec<(String, Example)>> {
        // Equal journals prove nothing: they have values by position, and a migration may have reordered the columns.
        let mut changed_tables: BTreeSet<&str> = old.journal.rows.iter().map(|row| &*row.table).collect();
        for name in new.journal.rows.iter().map(|row| &*row.table).collect::<BTreeSet<_>>() {
            changed_tables.insert(name);
            changed_tables.extend(self.tables.iter().find(|one| one.name.is_now(name)).map(|one| &*one.name.original));
        }
        let mut differing = Vec::new();
        for table in changed_tables {
            differing.extend(self.first_differing_row(table, old, new)?.map(|example| (table.to_owned(), example)));
        }
        Ok(differing)
    }

    /// Compares the changes of the table that has this name on the original side.
    fn first_differing_row(
        &self,
        table: &str,
        old: EntryEffects<'_>,
        new: EntryEffects<'_>,
    ) -> rusqlite::Result<Option<Example>> {
        let old_columns = data_columns(old.conn, table)?;
        if old_columns.is_empty() {
            return Ok(None);
        }
        let lineage = self.tables.iter().find(|one| one.name.original == table);
        let mut new_table = table;
        let mut new_columns = data_columns(new.conn, table)?;
        if let Some(lineage) = lineage
            && new_columns.is_empty()
        {
            new_table = &lineage.name.last;
            new_columns = data_columns(new.conn, new_table)?;
        }
        let named = |name: &str| new_columns.iter().find(|column| column.name.eq_ignore_ascii_case(name));
        let counterpart = |column: &Column| {
            let renamed = || named(&lineage?.columns.iter().find(|one| one.original == column.name)?.last);
            named(&column.name).or_else(renamed)
        };
        // If the candidate has dropped the table, each change of the original is a difference.
        let shared: Vec<_> =
            old_columns.iter().filter(|column| new_columns.is_empty() || counterpart(column).is_some()).collect();
        let counterparts: Vec<_> = shared.iter().filter_map(|column| counterpart(column)).collect();
        let old_rows = NetRows::of_table(old.journal, table, &shared);
        let new_rows = NetRows::of_table(new.journal, new_table, &counterparts);
        if old_rows == new_rows {
            return Ok(None);
        }
        let before = old_rows.change_missing_in(&new_rows, None);
        let after = new_rows.change_missing_in(&old_rows, before.as_ref().map(|change| change.row));
        let describe = |change: Option<RowChange<'_>>| change.map_or(NO_EFFECT.to_owned(), |one| one.describe(&shared));
        Ok(Some(Example { before: describe(before), after: describe(after) }))
    }
}

fn describe_row_count(journal: &Journal) -> String {
    match journal.rows.len() {
        _ if journal.lacks_rows => "changes too many rows to compare them".to_owned(),
        1 => "changes 1 row".to_owned(),
        count => format!("changes {count} rows"),
    }
}

/// By how many copies of each row a table has grown or shrunk. A row is the literals of its values.
#[derive(PartialEq)]
struct NetRows(BTreeMap<Vec<String>, i64>);

/// A row that one side writes or removes, and the other does not.
struct RowChange<'a> {
    row: &'a [String],
    is_written: bool,
}

impl NetRows {
    fn of_table(journal: &Journal, table: &str, columns: &[&Column]) -> Self {
        let mut counts = BTreeMap::<Vec<String>, i64>::new();
        let mut count = |values: &[Value], copies: i64| {
            let row = columns.iter().map(|column| literal(values.get(column.position).unwrap_or(&Value::Null)));
            *counts.entry(row.collect()).or_default() += copies;
        };
        for change in journal.rows.iter().filter(|change| change.table.eq_ignore_ascii_case(table)) {
            if let Some(values) = &change.old {
                count(values, -1);
            }
            if let Some(values) = &change.new {
                count(values, 1);
            }
        }
        counts.retain(|_, copies| *copies != 0);
        Self(counts)
    }

    /// One change that `other` lacks. A written row says more than a removed one, and one that is like `similar_to`
    /// more than any other.
    fn change_missing_in(&self, other: &Self, similar_to: Option<&[String]>) -> Option<RowChange<'_>> {
        let changes = self.0.iter().filter_map(|(row, copies)| {
            let others = other.0.get(row).copied().unwrap_or(0);
            let is_written = *copies > 0;
            let is_missing = if is_written { *copies > others } else { *copies < others };
            is_missing.then_some(RowChange { row, is_written })
        });
        changes.min_by_key(|change| {
            let values = change.row.iter().zip(similar_to.unwrap_or_default());
            (!change.is_written, values.filter(|(own, others)| own != others).count())
        })
    }
}

impl RowChange<'_> {
    fn describe(&self, columns: &[&Column]) -> String {
        let values =
            columns.iter().zip(self.row).map(|(column, value)| format!("{} = {}", column.name, shortened(value)));
        let verb = if self.is_written { "writes" } else { "deletes or overwrites" };
        format!("{verb} {}", values.collect::<Vec<_>>().join(", "))
    }
}

fn kind_of(output: &Output) -> &'static str {
    match output {
        Output::Emit { .. } | Output::Follow { .. } | Output::Unfollow { .. } => "events",
        Output::SetAlarm { .. } | Output::CancelAlarm { .. } => "alarms",
        Output::Call { .. } | Output::CancelCall { .. } => "calls",
        Output::File { .. } => "files",
    }
}

/// The outputs of one kind. Events and calls keep their order, but of an alarm or a file only the last change counts.
fn net_outputs<'j>(journal: &'j Journal, kind: &str) -> Vec<&'j Output> {
    let mut ordered = Vec::new();
    let mut by_name = BTreeMap::new();
    for output in journal.outputs.iter().filter(|output| kind_of(output) == kind) {
        match output {
            Output::SetAlarm { name, .. } | Output::CancelAlarm { name } | Output::File { id: name, .. } => {
                by_name.insert(name, output);
            }
            _ => ordered.push(output),
        }
    }
    ordered.extend(by_name.into_values());
    ordered
}

fn first_differing_output(old: &[&Output], new: &[&Output]) -> Option<Example> {
    let position = (0..old.len().max(new.len())).find(|position| old.get(*position) != new.get(*position))?;
    let describe = |side: &[&Output]| side.get(position).map_or(NO_EFFECT.to_owned(), |output| describe_output(output));
    let before = describe(old);
    let mut after = describe(new);
    if after == before {
        after += " (differs in a part that is not shown)";
    }
    Some(Example { before, after })
}

fn describe_output(output: &Output) -> String {
    match output {
        Output::Emit { topic, payload } => format!("emits to {topic}{}", describe_payload(payload)),
        Output::Follow { topic, other } => format!("has {topic} follow {other}"),
        Output::Unfollow { topic, other } => format!("has {topic} unfollow {other}"),
        Output::SetAlarm { name, at_us, payload } => {
            format!("sets the alarm {name} to {at_us} µs{}", describe_payload(payload))
        }
        Output::CancelAlarm { name } => format!("cancels the alarm {name}"),
        Output::File { id, is_attached: true } => format!("attaches the file {id}"),
        Output::File { id, is_attached: false } => format!("deletes the file {id}"),
        Output::CancelCall { name } => format!("cancels the calls named {name}"),
        Output::Call { encoded } => {
            let call = OutgoingCall::decode(&encoded[..]).unwrap_or_default();
            let target = match &call.target {
                Some(Target::Request(request)) => format!("sends {} {}", request.method, shortened(&request.url)),
                Some(Target::Write(write)) => format!("calls {} of {}", write.method, write.machine),
                None => "makes a call".to_owned(),
            };
            let handler = if call.handler.is_empty() { String::new() } else { format!(" for {}", call.handler) };
            format!("{target}{handler}{}", describe_payload(&call.body))
        }
    }
}

fn describe_payload(payload: &[u8]) -> String {
    if payload.is_empty() { String::new() } else { format!(": {}", shortened(&payload.escape_ascii().to_string())) }
}
