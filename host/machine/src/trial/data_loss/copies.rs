//! Looks for copies of [missing values](MissingValues): in other columns of their rows, and under their rows' keys in the
//! tables that the migration has filled.

use std::collections::BTreeMap;

use super::{
    comparison::{Absence, MissingValues},
    digest::{self, Digest, Variety},
    scratch::{ListedRow, PairBy, RowList, Scratch},
    side::{RowKey, Side},
    table::{Selection, Table},
};

/// A column is a copy only if it has the missing value in so many rows for each in which it has another.
const AGREEMENTS_PER_CONTRADICTION: u64 = 9;

/// Maximum number of distinct values in a column that marks rows by their origin, such as a role.
const LABELS_MAX: usize = 64;

/// A table into which the migration has written, and which may have copies from another.
pub(super) struct Receiver<'a> {
    pub table: &'a Table<'a>,
    pub selection: Selection<'a>,
    /// Whether the migration has created it, and it replaces no table.
    pub is_new: bool,
    /// Whether the migration has inserted rows that are not just those of a table that it replaces.
    pub has_gained_rows: bool,
}

impl Receiver<'_> {
    /// The lists of columns that may have the identifying values of `source`.
    fn possible_keys(&self, source: &Table<'_>) -> rusqlite::Result<Vec<Vec<usize>>> {
        let mut keys = Vec::from_iter(source.namesakes_in(self.table, &source.identifying_columns()));
        if let [part] = source.key[..] {
            let referring = "SELECT \"from\" FROM pragma_foreign_key_list(?1) WHERE \"table\" = ?2 COLLATE NOCASE \
                             -- _telegraft_";
            let mut select = self.table.conn.prepare(referring)?;
            let mut names: Vec<String> =
                select.query_map([&self.table.name, &source.name], |row| row.get(0))?.collect::<Result<_, _>>()?;
            names.push(format!("{}_{}", source.name.trim_end_matches('s'), source.columns[part].name));
            // A renamed key usually stays the first column.
            for column in names.iter().filter_map(|name| self.table.column(name)).chain([0]) {
                if !keys.contains(&vec![column]) {
                    keys.push(vec![column]);
                }
            }
        }
        Ok(keys)
    }
}

/// A column in which copies are looked for.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub column: usize,
    /// Whether the migration has added it to the table that misses the values.
    pub is_added: bool,
    /// Whether it continues an old column, so that it may have the missing values by chance.
    pub has_own_values: bool,
}

/// How a column of the new state compares with the missing values of an old one.
#[derive(Clone, Copy, Default)]
struct Evidence {
    agreements: u64,
    contradictions: u64,
    /// The values in which the columns agree.
    agreed: Variety,
    /// The values that the new column has where the old one is blank.
    fillers: Variety,
    filler_count: u64,
}

impl Evidence {
    fn add(&mut self, missing: Digest, found: Digest) {
        if digest::is_blank(found) {
            return;
        }
        if digest::is_blank(missing) {
            self.filler_count += 1;
            self.fillers.include(found);
        } else if digest::meaning(missing) == digest::meaning(found) {
            self.agreements += 1;
            self.agreed.include(found);
        } else {
            self.contradictions += 1;
        }
    }

    /// `is_namesake` says whether the two columns have the same name.
    fn shows_copy(&self, place: Place, is_namesake: bool) -> bool {
        // A copy may have a constant instead of NULL. Other values there hide which rows were blank.
        let has_constant_filler = matches!(self.fillers, Variety::One(_)) && self.fillers != self.agreed;
        let hides_blanks = place.has_own_values && !is_namesake && !has_constant_filler;
        let contradictions = self.contradictions + if hides_blanks { self.filler_count } else { 0 };
        let mostly_agrees = self.agreements > 0 && self.agreements >= contradictions * AGREEMENTS_PER_CONTRADICTION;
        let agrees_in_one_flag = matches!(self.agreed, Variety::One(value) if digest::is_flag(value));
        mostly_agrees && (!agrees_in_one_flag || place.is_added || is_namesake)
    }
}

/// One search for copies, in some columns of one table.
struct Search<'a> {
    source: &'a Table<'a>,
    target: Side<'a>,
    places: Vec<Place>,
    by: PairBy,
    /// Whether a row that has vanished counts as copied although some of its values are not.
    takes_partial_rows: bool,
    /// Whether a row that has nothing but its key may count as copied if that key is there.
    takes_bare_keys: bool,
}

impl<'s> MissingValues<'s> {
    /// Removes the values that these `places` of their own rows have. `new` has these rows.
    pub(super) fn remove_copies_in_own_rows(
        &mut self,
        scratch: &'s Scratch<'s>,
        source: &Table<'_>,
        new: &Side<'_>,
        places: Vec<Place>,
    ) -> rusqlite::Result<()> {
        if places.is_empty() || self.absence == Absence::RowVanished {
            return Ok(());
        }
        let target = Side { key: RowKey::Id, ..new.clone() };
        let search =
            Search { source, target, places, by: PairBy::Partner, takes_partial_rows: true, takes_bare_keys: false };
        search.remove_copies(scratch, &mut self.rows)
    }

    /// Removes the rows and values of `source` that another table has under their keys.
    pub(super) fn remove_copies_in(
        &mut self,
        scratch: &'s Scratch<'s>,
        source: &Table<'_>,
        receiver: &Receiver<'_>,
    ) -> rusqlite::Result<()> {
        for key in receiver.possible_keys(source)? {
            if self.rows.is_empty() {
                break;
            }
            let others = receiver.table.all_columns().into_iter().filter(|column| !key.contains(column));
            let is_inherited = |column: usize| source.column(&receiver.table.columns[column].name).is_some();
            let places: Vec<_> =
                others.map(|column| Place { column, is_added: false, has_own_values: is_inherited(column) }).collect();
            let search = Search {
                source,
                // Unrelated tables often have the same ids.
                takes_bare_keys: (key.len() > 1 && receiver.has_gained_rows) || (receiver.is_new && places.is_empty()),
                takes_partial_rows: receiver.is_new,
                target: Side { table: receiver.table, selection: receiver.selection, key: RowKey::Columns(key) },
                places,
                by: PairBy::Key,
            };
            search.remove_copies(scratch, &mut self.rows)?;
        }
        Ok(())
    }
}

impl Search<'_> {
    fn remove_copies<'s>(&self, scratch: &'s Scratch<'s>, missing: &mut RowList<'s>) -> rusqlite::Result<()> {
        let target_rows = self.target.list(scratch, self.places.iter().map(|place| place.column).collect())?;
        let copies = self.find_copies(missing, &target_rows)?;
        let has_copies = !copies.is_empty()
            || (self.takes_bare_keys && self.keys_stem_from_source(scratch, missing, &target_rows)?);
        if !has_copies {
            return Ok(());
        }
        let mut remaining = missing.empty_copy()?;
        missing.pair_with(&target_rows, self.by, |row, counterpart| {
            let Some(counterpart) = counterpart else { return remaining.push(&row) };
            let mut rest = ListedRow { partner: row.partner.or(Some(counterpart.id)), ..row.clone() };
            for (old, new) in &copies {
                if digest::meaning(row.values[*old]) == digest::meaning(counterpart.values[*new]) {
                    rest.values[*old] = digest::NULL;
                }
            }
            if !has_values(&rest) {
                Ok(())
            } else if row.partner.is_some() || (self.takes_partial_rows && !copies.is_empty()) {
                remaining.push(&rest)
            } else {
                remaining.push(&row)
            }
        })?;
        *missing = remaining;
        Ok(())
    }

    /// Whether the target tells which keys the source had. It does not if they are mixed with others.
    fn keys_stem_from_source<'s>(
        &self,
        scratch: &'s Scratch<'s>,
        missing: &RowList<'_>,
        target_rows: &RowList<'_>,
    ) -> rusqlite::Result<bool> {
        let mut has_bare_rows = false;
        missing.for_each(|row| has_bare_rows |= !has_values(&row))?;
        if !has_bare_rows {
            return Ok(false);
        }
        let (found_count, further_count) = count_pairs(target_rows, missing)?;
        if found_count == 0 {
            return Ok(false);
        }
        if further_count == 0 || self.has_label(missing, target_rows, found_count + further_count)? {
            return Ok(true);
        }
        // A backup also has the rows that stay.
        let key = RowKey::Columns(self.source.identifying_columns());
        let source_rows = Side { table: self.source, selection: Selection::All, key }.list(scratch, Vec::new())?;
        Ok(count_pairs(target_rows, &source_rows)?.1 == 0)
    }

    /// Whether one value of a column marks exactly the missing rows among the target's, which are `row_count`.
    fn has_label(&self, missing: &RowList<'_>, target_rows: &RowList<'_>, row_count: usize) -> rusqlite::Result<bool> {
        let mut missing_sum = 0_i64;
        missing.for_each(|row| missing_sum = missing_sum.wrapping_add(digest::hash(row.key)))?;
        // For each column and each of its values, the fingerprint of the keys.
        let mut columns = vec![BTreeMap::<Digest, i64>::new(); self.places.len()];
        // A column whose values all differ, such as an id, marks any single row.
        let labels_max = row_count.saturating_sub(1).clamp(2, LABELS_MAX);
        target_rows.for_each(|row| {
            for (place, sums) in self.places.iter().zip(&mut columns).filter(|(_, sums)| sums.len() <= labels_max) {
                let sum = sums.entry(row.values[place.column]).or_default();
                *sum = sum.wrapping_add(digest::hash(row.key));
            }
        })?;
        Ok(columns.iter().any(|sums| sums.len() <= labels_max && sums.values().any(|sum| *sum == missing_sum)))
    }

    /// The old columns that have a copy, each with the column that is its best one.
    fn find_copies(&self, missing: &RowList<'_>, target_rows: &RowList<'_>) -> rusqlite::Result<Vec<(usize, usize)>> {
        let mut evidence = vec![Vec::new(); self.source.columns.len()];
        missing.pair_with(target_rows, self.by, |row, counterpart| {
            let Some(counterpart) = counterpart else { return Ok(()) };
            for (value, of_column) in row.values.iter().zip(&mut evidence).filter(|(value, _)| **value != digest::NULL)
            {
                of_column.resize(self.places.len(), Evidence::default());
                for (place, of_place) in self.places.iter().zip(of_column) {
                    of_place.add(*value, counterpart.values[place.column]);
                }
            }
            Ok(())
        })?;
        let mut copies = Vec::new();
        for (old, of_column) in evidence.iter().enumerate() {
            let namesake = self.target.table.column(&self.source.columns[old].name);
            let candidates = self.places.iter().zip(of_column);
            let shown = candidates.filter(|(place, one)| one.shows_copy(**place, namesake == Some(place.column)));
            copies.extend(shown.max_by_key(|(_, one)| one.agreements).map(|(place, _)| (old, place.column)));
        }
        Ok(copies)
    }
}

fn has_values(row: &ListedRow) -> bool {
    !row.values.iter().copied().all(digest::is_blank)
}

/// How many of the `rows` have a counterpart with their key among the `others`, and how many have none.
fn count_pairs(rows: &RowList<'_>, others: &RowList<'_>) -> rusqlite::Result<(usize, usize)> {
    let mut paired_count = 0;
    let mut single_count = 0;
    rows.pair_with(others, PairBy::Key, |_, counterpart| {
        paired_count += usize::from(counterpart.is_some());
        single_count += usize::from(counterpart.is_none());
        Ok(())
    })?;
    Ok((paired_count, single_count))
}
