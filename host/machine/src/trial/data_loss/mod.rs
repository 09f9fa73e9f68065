//! Compares the states before and after a migration or a downgrade by key (docs/modules/versions.md).
//!
//! Only rows that the migration has written are read, so the cost follows the migration's own.
//!
//! | file | what it does |
//! |---|---|
//! | `digest`, `table`, `side` | read rows as digests |
//! | `scratch` | keeps and sorts them on the disk |
//! | `history` | follows the names of new tables and columns, and counts the values that statements assign |
//! | `successor` | decides what each table and column has become, and by which key rows are paired |
//! | `comparison` | finds the values that change, and those that are missing from their place |
//! | `copies` | takes from the missing values those that are somewhere else now. The rest is lost |
//! | `attachments` | finds lost counters, keys, unique indexes and triggers |

mod attachments;
mod comparison;
mod copies;
mod digest;
mod history;
mod scratch;
mod side;
mod successor;
mod table;
#[cfg(test)]
mod tests;

use std::path::Path;

use rusqlite::Connection;
use telegraft_proto::v1::{DataLoss, ValueChange, ValueExample, data_loss::Reason};
use telegraft_sqlite::{Database, TableEvent, fault, on_large_stack};

use self::{
    comparison::{Absence, Comparison, MissingValues, Tally},
    copies::{Place, Receiver},
    history::History,
    scratch::Scratch,
    successor::Succession,
    table::{Selection, Table},
};
use super::{
    guest_tables::{Column, table_names},
    lineage::{self, TableLineage},
    setup::{Trial, TrialError, check_not_stopped},
};
use crate::state::schema::DATABASE_FILE;

/// What a migration does to the data that existed before it.
#[derive(Default)]
pub(super) struct DataFindings {
    pub losses: Vec<DataLoss>,
    pub changes: Vec<ValueChange>,
}

impl Trial<'_> {
    /// Compares the databases `before` and `after` a migration that had these events. Its files go into the empty folder
    /// `dir`.
    pub(super) fn compare_data(
        &self,
        before: &Connection,
        after: &Connection,
        events: &[TableEvent],
        dir: &Path,
    ) -> Result<DataFindings, TrialError> {
        // Like a copy, the scratch database and its sorts must leave the disk's reserve free.
        let keeper = self.copy(None, dir)?;
        let _temporary_files = keeper.file().room().count_temporary_files();
        let findings = on_large_stack(|| {
            let mut database = Database::open_writer(&dir.join(DATABASE_FILE))?;
            database.begin()?;
            let findings = compare(before, after, events, &Scratch::new(database.host(), self.stop));
            findings.map_err(|error| fault("cannot compare the data before and after the migration", error))
        });
        check_not_stopped(self.stop)?;
        Ok(findings?)
    }
}

fn compare<'a>(
    before: &Connection,
    after: &Connection,
    events: &[TableEvent],
    scratch: &'a Scratch<'a>,
) -> rusqlite::Result<DataFindings> {
    let lineages = lineage::trace(before, events)?;
    let history = History::trace(&lineages, events);
    let mut new_tables = Vec::new();
    for name in table_names(after)? {
        new_tables.extend(Table::after(after, &name)?);
    }
    let mut successions = Vec::new();
    for lineage in &lineages {
        let old = Table::before(before, &lineage.name.original)?;
        let new = successor_of(lineage, &lineages, &history, &new_tables);
        successions.push(Succession::new(lineage, &history, old, new));
    }
    let receivers: Vec<_> = new_tables.iter().filter_map(|table| as_receiver(table, &successions)).collect();
    let mut findings = DataFindings::default();
    for succession in &successions {
        for comparison in succession.comparisons(scratch)? {
            findings.add_differences(scratch, succession, &history, &comparison, &receivers)?;
        }
        let has_lost_rows =
            findings.losses.iter().any(|loss| loss.table == succession.old.name && loss.column.is_empty());
        let heirs = attachments::find_heirs(succession, &history, &receivers, has_lost_rows);
        let losses = heirs.into_iter().map(|heir| attachments::find_losses(succession, &history, heir));
        // Of several tables that look alike, the closest one is taken for the heir.
        let closest = losses.collect::<rusqlite::Result<Vec<_>>>()?.into_iter().min_by_key(Vec::len);
        findings.losses.extend(closest.unwrap_or_default());
    }
    Ok(findings)
}

/// The table itself, or if it was dropped, a new table that has taken its name, and may have been renamed since.
fn successor_of<'a>(
    table: &TableLineage,
    all: &[TableLineage],
    history: &History,
    new_tables: &'a [Table<'a>],
) -> Option<&'a Table<'a>> {
    let named = |name: &str| new_tables.iter().find(|new| new.name.eq_ignore_ascii_case(name));
    if !table.name.is_dropped {
        return named(&table.name.last);
    }
    let mut namesakes = [&table.name.original, &table.name.last].into_iter().filter_map(|name| named(name));
    let namesake = namesakes.find(|new| !all.iter().any(|other| other.name.is_now(&new.name)));
    let replacements = history.replacements(table);
    namesake.or_else(|| new_tables.iter().find(|new| replacements.iter().any(|one| one.is_now(&new.name))))
}

/// `None` unless the migration has given the table new rows, or has filled new columns.
fn as_receiver<'a>(table: &'a Table<'a>, successions: &[Succession<'a>]) -> Option<Receiver<'a>> {
    let Some(succession) = successions.iter().find(|one| one.new.is_some_and(|new| new.name == table.name)) else {
        return Some(Receiver { table, selection: Selection::All, is_new: true, has_gained_rows: true });
    };
    let lineage = succession.lineage;
    if lineage.name.is_dropped {
        return Some(Receiver { table, selection: Selection::All, is_new: false, has_gained_rows: false });
    }
    let has_added_columns = table.all_columns().into_iter().any(|column| succession.is_added(column));
    let has_gained_rows = lineage.written.has_insertions;
    let is_filled = has_gained_rows || (has_added_columns && !lineage.written.is_empty());
    is_filled.then_some(Receiver {
        table,
        selection: Selection::Written(&lineage.written),
        is_new: false,
        has_gained_rows,
    })
}

impl DataFindings {
    fn add_differences<'s>(
        &mut self,
        scratch: &'s Scratch<'s>,
        succession: &Succession<'_>,
        history: &History,
        comparison: &Comparison<'_>,
        receivers: &[Receiver<'_>],
    ) -> rusqlite::Result<()> {
        let old = &succession.old;
        let differences = comparison.run(scratch)?;
        for (pair, tally) in &differences.changes {
            self.changes.push(ValueChange {
                table: old.name.clone(),
                column: old.columns[pair.old].name.clone(),
                count: tally.count,
                example: Some(example(comparison, tally, Some(pair.old), pair.new)?),
            });
        }
        for mut missing in differences.missing {
            let unused_columns = unused_columns(old, &missing)?;
            if let Some(new) = &comparison.new {
                let places = own_places(succession, history, new.table, missing.absence, &self.changes);
                missing.remove_copies_in_own_rows(scratch, old, new, places)?;
            }
            for receiver in receivers {
                if succession.new.is_none_or(|new| new.name != receiver.table.name) {
                    missing.remove_copies_in(scratch, old, receiver)?;
                }
            }
            self.add_losses(succession, comparison, &missing, &unused_columns)?;
        }
        Ok(())
    }

    /// Counts the rows and values that have no copy, other than those of the `unused_columns`.
    fn add_losses(
        &mut self,
        succession: &Succession<'_>,
        comparison: &Comparison<'_>,
        lost: &MissingValues<'_>,
        unused_columns: &[usize],
    ) -> rusqlite::Result<()> {
        let old = &succession.old;
        let mut rows = Tally::default();
        let mut columns = vec![Tally::default(); old.columns.len()];
        lost.rows.for_each(|row| {
            if row.partner.is_none() {
                return rows.add(row.id, None);
            }
            for (tally, _) in columns.iter_mut().zip(row.values).filter(|(_, value)| !digest::is_blank(*value)) {
                tally.add(row.id, row.partner);
            }
        })?;
        for column in unused_columns {
            columns[*column].count = 0;
        }
        let reason = match lost.absence {
            Absence::RowVanished | Absence::ColumnDropped => Reason::Unspecified,
            Absence::Erased => Reason::Erased,
            Absence::Collapsed => Reason::Collapsed,
        };
        let of_columns = succession.columns.iter().map(Some).zip(columns);
        for (pair, tally) in [(None, rows)].into_iter().chain(of_columns).filter(|(_, tally)| tally.count > 0) {
            let new_column = if reason == Reason::Unspecified { None } else { pair.and_then(|pair| pair.new) };
            self.losses.push(DataLoss {
                table: old.name.clone(),
                column: pair.map(|pair| old.columns[pair.old].name.clone()).unwrap_or_default(),
                count: tally.count,
                reason: reason.into(),
                example: Some(example(comparison, &tally, pair.map(|pair| pair.old), new_column)?),
            });
        }
        Ok(())
    }
}

/// The dropped columns that have only their default. They have never been used, as after a migration that is undone
/// at once.
fn unused_columns(old: &Table<'_>, missing: &MissingValues<'_>) -> rusqlite::Result<Vec<usize>> {
    if missing.absence != Absence::ColumnDropped {
        return Ok(Vec::new());
    }
    let default_of = |column: &Column| digest::of_default(column.default.as_deref()?);
    let mut defaults: Vec<_> = old.columns.iter().map(default_of).collect();
    missing.rows.for_each(|row| {
        for (default, value) in defaults.iter_mut().zip(&row.values) {
            default.take_if(|default| !digest::is_blank(*value) && !default.contains(value));
        }
    })?;
    Ok(old.all_columns().into_iter().filter(|column| defaults[*column].is_some()).collect())
}

/// The columns of the `new` table that may have copies of values from their own rows. The copy of a dropped column may
/// stem from an earlier migration. A value that is overwritten must have been moved by this one.
fn own_places(
    succession: &Succession<'_>,
    history: &History,
    new: &Table<'_>,
    absence: Absence,
    changes: &[ValueChange],
) -> Vec<Place> {
    let old = &succession.old;
    let changes = changes.iter().filter(|change| change.table == old.name);
    let changed_columns: Vec<_> =
        changes.filter_map(|change| succession.columns[old.column(&change.column)?].new).collect();
    let mut places = Vec::new();
    for (column, Column { name, default, .. }) in new.columns.iter().enumerate() {
        let is_added = succession.is_added(column);
        let has_only_default = is_added && default.is_some() && history.assigned_count(&new.name, name) == 0;
        let has_own_values = !is_added && !changed_columns.contains(&column);
        if !has_only_default && (absence == Absence::ColumnDropped || !has_own_values) {
            places.push(Place { column, is_added, has_own_values });
        }
    }
    places
}

/// The example row of a tally, with its values in these columns.
fn example(
    comparison: &Comparison<'_>,
    tally: &Tally,
    old_column: Option<usize>,
    new_column: Option<usize>,
) -> rusqlite::Result<ValueExample> {
    let old = comparison.old.table.describe(comparison.old.selection, tally.id, old_column)?;
    let after = match (&comparison.new, tally.partner) {
        (Some(new), Some(id)) if new_column.is_some() => new.table.describe(new.selection, id, new_column)?.value,
        _ => String::new(),
    };
    Ok(ValueExample { key: old.key, before: old.value, after })
}
