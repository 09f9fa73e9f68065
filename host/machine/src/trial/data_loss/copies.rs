//! Looks for copies of [missing values](MissingValues): in other columns of their rows, and under their rows' keys in the
//! tables that the migration has filled.

use super::{
    comparison::{Absence, MissingValues},
    digest::{self, Digest},
    scratch::{ListedRow, PairBy, RowList, Scratch},
    side::{RowKey, Side},
    table::{Selection, Table},
};

/// A column is a copy only if it has the missing value in so many rows for each in which it has another.
const AGREEMENTS_PER_CONTRADICTION: u64 = 9;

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
}

/// How a column of the new state compares with the missing values of an old one.
#[derive(Clone, Copy, Default)]
struct Evidence {
    agreements: u64,
    contradictions: u64,
    first_agreement: Option<Digest>,
    /// Whether the columns agree in more than one flag, such as 1.
    is_telling: bool,
}

impl Evidence {
    fn add(&mut self, missing: Digest, found: Digest) {
        if digest::meaning(missing) == digest::meaning(found) {
            self.agreements += 1;
            self.is_telling |= !digest::is_flag(missing) || *self.first_agreement.get_or_insert(missing) != missing;
        } else if !digest::is_blank(found) {
            self.contradictions += 1;
        }
    }

    /// `is_expected` says whether the column's name or origin suggests a copy.
    fn shows_copy(&self, is_expected: bool) -> bool {
        let mostly_agrees =
            self.agreements > 0 && self.agreements >= self.contradictions * AGREEMENTS_PER_CONTRADICTION;
        mostly_agrees && (self.is_telling || is_expected)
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
    /// Whether a row that has nothing but its key counts as copied if that key is there.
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
            let places: Vec<_> = others.map(|column| Place { column, is_added: false }).collect();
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
        if copies.is_empty() && !self.takes_bare_keys {
            return Ok(());
        }
        let has_values = |row: &ListedRow| !row.values.iter().copied().all(digest::is_blank);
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

    /// The old columns that have a copy, each with the column that is its best one.
    fn find_copies(&self, missing: &RowList<'_>, target_rows: &RowList<'_>) -> rusqlite::Result<Vec<(usize, usize)>> {
        let mut evidence = vec![Vec::new(); self.source.columns.len()];
        missing.pair_with(target_rows, self.by, |row, counterpart| {
            let Some(counterpart) = counterpart else { return Ok(()) };
            for (value, of_column) in
                row.values.iter().zip(&mut evidence).filter(|(value, _)| !digest::is_blank(**value))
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
            let is_expected = |place: &Place| place.is_added || namesake == Some(place.column);
            let shown = self.places.iter().zip(of_column).filter(|(place, one)| one.shows_copy(is_expected(place)));
            copies.extend(shown.max_by_key(|(_, one)| one.agreements).map(|(place, _)| (old, place.column)));
        }
        Ok(copies)
    }
}
