//! What a dry run has found in the data and the schema, as texts for people.

use std::collections::BTreeMap;

use telegraft_proto::v1::{DataLoss, EditedMigration, ValueChange, ValueExample, data_loss::Reason};

use crate::text::{counted, printable};

/// The name by which a loss of data is accepted: TABLE for rows, and TABLE.COLUMN for values.
pub(crate) fn loss_name(loss: &DataLoss) -> String {
    if loss.column.is_empty() { loss.table.clone() } else { format!("{}.{}", loss.table, loss.column) }
}

/// A loss as a noun phrase, such as "731 rows of bookings (such as id = 7)".
#[must_use]
pub fn describe_loss(loss: &DataLoss) -> String {
    let unit = if loss.column.is_empty() { "row" } else { "value" };
    let amount = format!("{} of {}", counted(loss.count, unit), loss_name(loss));
    let example = loss.example.clone().unwrap_or_default();
    let DataLoss { table, column: object, .. } = loss;
    printable(&match loss.reason() {
        Reason::Unspecified if loss.example.is_none() => amount,
        Reason::Erased if loss.example.is_none() => format!("{amount} (erased)"),
        Reason::Collapsed if loss.example.is_none() => format!("{amount} (distinct values become one)"),
        Reason::Counter if loss.example.is_none() => {
            format!("the AUTOINCREMENT counter of {table} (it falls, so ids would be issued again)")
        }
        Reason::Unspecified => format!("{amount} (such as {})", describe_example(&example)),
        Reason::Erased => format!("{amount} (erased, such as {})", describe_example(&example)),
        Reason::Collapsed => format!("{amount} (distinct values become one, such as {})", describe_example(&example)),
        Reason::Counter => format!(
            "the AUTOINCREMENT counter of {table} (it falls from {} to {}, so ids would be issued again)",
            example.before, example.after
        ),
        Reason::UniqueIndex => format!("the unique index {object} of {table} (create it again, or drop it first)"),
        Reason::Trigger => format!("the trigger {object} of {table} (create it again, or drop it first)"),
    })
}

/// A line such as "changes 300 values of guests.email (such as 'a' to 'b' at id = 1)".
#[must_use]
pub fn describe_value_change(change: &ValueChange) -> String {
    let ValueChange { table, column, count, example } = change;
    let example = describe_example(&example.clone().unwrap_or_default());
    printable(&format!("changes {} of {table}.{column} (such as {example})", counted(*count, "value")))
}

/// Adds up the changes of the same column. The first example stays.
#[must_use]
pub fn total_value_changes<'a>(changes: impl Iterator<Item = &'a ValueChange>) -> Vec<ValueChange> {
    let mut totals = BTreeMap::new();
    for change in changes {
        let first = || ValueChange { count: 0, ..change.clone() };
        let total = totals.entry((&change.table, &change.column)).or_insert_with(first);
        total.count = total.count.saturating_add(change.count);
    }
    totals.into_values().collect()
}

fn describe_example(ValueExample { key, before, after }: &ValueExample) -> String {
    if before.is_empty() {
        key.clone()
    } else if after.is_empty() {
        format!("{before} at {key}")
    } else {
        format!("{before} to {after} at {key}")
    }
}

/// Says that a machine's order of migrations gives another schema than their list, and what to do. `migration` names the
/// first one that the machine runs late.
pub(crate) fn describe_other_schema(migration: &str, difference: &EditedMigration) -> String {
    let sides = [("only this machine gets", &difference.was), ("only the list gives", &difference.is)];
    let lines = sides.iter().filter(|(_, part)| !part.is_empty());
    let lines: Vec<_> = lines.map(|(side, part)| format!("{side}: {}", printable(part))).collect();
    format!(
        "{migration} would run later than the list says, as after a merge, and the schema would differ from the one that \
         the build has checked. Move it after the migrations that have run, and make it keep what they have added. If it \
         has run elsewhere, add a migration that gives both orders the same schema\n  {}",
        lines.join("\n  ")
    )
}
