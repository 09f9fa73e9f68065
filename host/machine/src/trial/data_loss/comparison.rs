//! Pairs the rows of a table before and after a migration, and finds the values that change or are missing.

use std::collections::BTreeSet;

use super::{
    digest::{self, Digest, Variety},
    scratch::{Collapses, ListedRow, PairBy, RowList, Scratch},
    side::Side,
};

/// A column from before the migration, and the one that it has become.
#[derive(Clone, Copy)]
pub(super) struct ColumnPair {
    pub old: usize,
    pub new: Option<usize>,
    /// Whether the old column was dropped, alone or with its table. The new one then only has its name.
    pub is_replaced: bool,
    /// The number of values that statements have assigned to the new column. `None` if no old row can have got its
    /// default unasked, because neither the column nor rows were replaced.
    pub assigned_count: Option<u64>,
}

/// A number of rows, and the one with the lowest id as an example.
#[derive(Clone, Copy, Default)]
pub(super) struct Tally {
    pub count: u64,
    pub id: i64,
    pub partner: Option<i64>,
}

impl Tally {
    pub(super) fn add(&mut self, id: i64, partner: Option<i64>) {
        if self.count == 0 || id < self.id {
            self.id = id;
            self.partner = partner;
        }
        self.count += 1;
    }
}

/// Why values are missing from their place.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Absence {
    RowVanished,
    ColumnDropped,
    Erased,
    Collapsed,
}

impl Absence {
    const ALL: [Self; 4] = [Self::RowVanished, Self::ColumnDropped, Self::Erased, Self::Collapsed];
}

/// Old rows with only those of their values that are missing for one reason. They are lost unless they have a copy.
///
/// The key of each row is the digest of its identifying columns, and a row that has vanished has no partner.
/// A value that is not missing is listed as NULL. A blank one of a vanished row or a dropped column is listed as empty.
pub(super) struct MissingValues<'a> {
    pub absence: Absence,
    pub rows: RowList<'a>,
}

#[derive(Default)]
pub(super) struct Differences<'a> {
    /// The columns in which values change.
    pub changes: Vec<(ColumnPair, Tally)>,
    pub missing: Vec<MissingValues<'a>>,
}

pub(super) struct Comparison<'a> {
    pub old: Side<'a>,
    /// `None` if the table was dropped, and none has taken its name.
    pub new: Option<Side<'a>>,
    /// The columns that are compared.
    pub columns: Vec<ColumnPair>,
    /// False if another comparison of the same table finds the rows that vanish.
    pub finds_vanished_rows: bool,
}

impl Comparison<'_> {
    pub(super) fn run<'s>(&self, scratch: &'s Scratch<'s>) -> rusqlite::Result<Differences<'s>> {
        let old_sums = self.old.fingerprints(scratch)?;
        if old_sums.row_count == 0 {
            return Ok(Differences::default());
        }
        let new_sums = self.new.as_ref().map(|new| new.fingerprints(scratch)).transpose()?;
        let new_sum = |pair: &ColumnPair| new_sums.as_ref().zip(pair.new).map_or(0, |(sums, new)| sums.columns[new]);
        let differing = self.columns.iter().filter(|pair| old_sums.columns[pair.old] != new_sum(pair));
        let unchanged = self.columns.iter().filter(|pair| old_sums.columns[pair.old] == new_sum(pair));
        let unchanged_sums: BTreeSet<_> = unchanged.map(|pair| old_sums.columns[pair.old]).collect();
        let mut columns: Vec<_> =
            differing.map(|pair| ColumnChanges::new(*pair, self, unchanged_sums.contains(&new_sum(pair)))).collect();
        let may_lack_rows = self.finds_vanished_rows && new_sums.is_none_or(|sums| sums.keys != old_sums.keys);
        if columns.is_empty() && !may_lack_rows {
            return Ok(Differences::default());
        }

        let mut old_columns: BTreeSet<_> = columns.iter().map(|column| column.pair.old).collect();
        old_columns.extend(if may_lack_rows {
            self.old.table.all_columns()
        } else {
            self.old.table.identifying_columns()
        });
        let old_rows = self.old.list(scratch, old_columns.into_iter().collect())?;
        let new_rows = match &self.new {
            Some(new) => new.list(scratch, columns.iter().filter_map(|column| column.pair.new).collect())?,
            None => scratch.row_list(0, Vec::new())?,
        };
        let mut collapses = count_changes(scratch, &old_rows, &new_rows, &mut columns)?;
        let mut missing = Vec::new();
        if may_lack_rows || !collapses.is_empty() || columns.iter().any(ColumnChanges::may_lack_values) {
            missing = self.list_missing(&old_rows, &new_rows, &columns, &mut collapses)?;
        }
        let changes = columns.into_iter().map(|column| (column.pair, column.changed));
        Ok(Differences { changes: changes.filter(|(_, tally)| tally.count > 0).collect(), missing })
    }

    fn list_missing<'s>(
        &self,
        old_rows: &RowList<'s>,
        new_rows: &RowList<'s>,
        columns: &[ColumnChanges],
        collapses: &mut Collapses<'_>,
    ) -> rusqlite::Result<Vec<MissingValues<'s>>> {
        let empty_list = |absence| Ok(MissingValues { absence, rows: old_rows.empty_copy()? });
        let mut lists = Absence::ALL.into_iter().map(empty_list).collect::<rusqlite::Result<Vec<_>>>()?;
        let identifying_columns = self.old.table.identifying_columns();
        old_rows.pair_with(new_rows, PairBy::Key, |mut old, new| {
            old.key = digest::of_columns(&old.values, &identifying_columns);
            let Some(new) = new else {
                for value in &mut old.values {
                    *value = as_missing(*value);
                }
                // A copy of the row is found by these values, so they need no copy of their own.
                for column in &identifying_columns {
                    old.values[*column] = digest::NULL;
                }
                return if self.finds_vanished_rows {
                    lists[Absence::RowVanished as usize].rows.push(&old)
                } else {
                    Ok(())
                };
            };
            let mut rows: [Option<ListedRow>; Absence::ALL.len()] = Default::default();
            for column in columns {
                let Some(absence) = column.absence(&old, &new, collapses)? else { continue };
                let without_values =
                    || ListedRow { partner: Some(new.id), values: vec![digest::NULL; old.values.len()], ..old };
                let row = rows[absence as usize].get_or_insert_with(without_values);
                row.values[column.pair.old] = as_missing(old.values[column.pair.old]);
            }
            for (list, row) in lists.iter_mut().zip(rows) {
                row.map_or(Ok(()), |row| list.rows.push(&row))?;
            }
            Ok(())
        })?;
        lists.retain(|list| !list.rows.is_empty());
        Ok(lists)
    }
}

/// How a value is listed in [`MissingValues`].
fn as_missing(value: Digest) -> Digest {
    if digest::is_blank(value) { digest::EMPTY } else { value }
}

/// Counts the changes of each column, and returns the values that collapse.
fn count_changes<'s>(
    scratch: &'s Scratch<'s>,
    old_rows: &RowList<'s>,
    new_rows: &RowList<'s>,
    columns: &mut [ColumnChanges],
) -> rusqlite::Result<Collapses<'s>> {
    let mut transitions = scratch.transitions()?;
    if columns.iter().any(|column| column.pair.new.is_some()) {
        old_rows.pair_with(new_rows, PairBy::Key, |old, new| {
            let Some(new) = new else { return Ok(()) };
            for column in &mut *columns {
                let Some(place) = column.pair.new else { continue };
                let old_value = old.values[column.pair.old];
                let new_value = new.values[place];
                if old_value != new_value {
                    column.changed.add(old.id, Some(new.id));
                    column.note_change(old_value, new_value);
                }
                if !digest::is_blank(old_value) && !digest::is_blank(new_value) {
                    transitions.add(column.pair.old, digest::meaning(old_value), new_value)?;
                }
            }
            Ok(())
        })?;
    }
    transitions.into_collapses()
}

/// What has happened to the values of a column.
struct ColumnChanges {
    pair: ColumnPair,
    /// Whether the new column has a default.
    has_default: bool,
    /// The digests of that default, if it is a literal that the old column has too.
    kept_default: Vec<Digest>,
    /// Whether the new column has the values of another one, which is unchanged.
    is_duplicate: bool,
    changed: Tally,
    has_blanked_values: bool,
    /// The new values in the rows in which the column has changed its meaning, other than blank ones.
    replacements: Variety,
}

impl ColumnChanges {
    fn new(pair: ColumnPair, comparison: &Comparison<'_>, is_duplicate: bool) -> Self {
        let old_default = comparison.old.table.columns[pair.old].default.as_deref();
        let new_column = comparison.new.as_ref().zip(pair.new).map(|(new, place)| &new.table.columns[place]);
        let new_default = new_column.and_then(|column| column.default.as_deref());
        let kept_default = new_default.filter(|new| Some(*new) == old_default);
        Self {
            pair,
            has_default: new_default.is_some(),
            kept_default: kept_default.and_then(digest::of_default).unwrap_or_default(),
            is_duplicate,
            changed: Tally::default(),
            has_blanked_values: false,
            replacements: Variety::None,
        }
    }

    fn note_change(&mut self, old: Digest, new: Digest) {
        if !is_replaced(old, new) {
            return;
        }
        if digest::is_blank(new) {
            self.has_blanked_values = true;
        } else {
            self.replacements.include(new);
        }
    }

    /// Whether the replacements owe nothing to the old values, as opposed to a conversion.
    fn is_overwritten(&self) -> bool {
        // What no statement has assigned is the default, even if that is random.
        let is_left_out = self.pair.assigned_count.is_some_and(|assigned| assigned < self.changed.count);
        let is_unrelated = match self.replacements {
            Variety::None => false,
            // Values that are converted may hit the default too, but then others become something else.
            Variety::One(value) => self.kept_default.contains(&value),
            // In a single value, two columns may agree by chance.
            Variety::Several => self.is_duplicate,
        };
        (self.has_default && is_left_out) || is_unrelated
    }

    fn may_lack_values(&self) -> bool {
        self.pair.new.is_none() || self.has_blanked_values || self.is_overwritten()
    }

    /// Why the old row's value is missing in the new one; `None` if it is there, perhaps converted.
    fn absence(
        &self,
        old: &ListedRow,
        new: &ListedRow,
        collapses: &mut Collapses<'_>,
    ) -> rusqlite::Result<Option<Absence>> {
        let old_value = old.values[self.pair.old];
        let Some(new_value) = self.pair.new.map(|place| new.values[place]) else {
            return Ok(Some(Absence::ColumnDropped));
        };
        Ok(if !is_replaced(old_value, new_value) {
            None
        } else if digest::is_blank(new_value) || self.is_overwritten() {
            Some(Absence::Erased)
        } else {
            collapses.contains(self.pair.old, new_value)?.then_some(Absence::Collapsed)
        })
    }
}

/// Whether there was a value, and another one has taken its place.
fn is_replaced(old: Digest, new: Digest) -> bool {
    !digest::is_blank(old) && digest::meaning(old) != digest::meaning(new)
}
