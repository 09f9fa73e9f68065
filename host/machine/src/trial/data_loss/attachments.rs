//! Finds what a table loses apart from its rows: the counter of its ids, and the keys, unique indexes and triggers that
//! the table in its place lacks.

use telegraft_proto::v1::{DataLoss, ValueExample, data_loss::Reason};
use telegraft_sqlite::autoincrement_counter;

use super::{
    comparison::ColumnPair,
    copies::Receiver,
    history::History,
    successor::{Succession, pair_columns},
    table::{PRIMARY_KEY, Table},
};

/// What stands for the column in the name of a lost counter.
const COUNTER_NAME: &str = "AUTOINCREMENT";
/// The same for a lost primary key.
const PRIMARY_KEY_NAME: &str = "PRIMARY_KEY";

/// The collation under which the fewest values are equal.
const BINARY: &str = "binary";

const TRIGGERS: &str = "SELECT name FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = ?1 COLLATE NOCASE ORDER BY name -- _telegraft_";

/// The tables that may do the job of an old one after the migration. `has_lost_rows` says whether rows of the old one
/// have no copy.
pub(super) fn find_heirs<'a>(
    succession: &Succession<'a>,
    history: &History,
    receivers: &[Receiver<'a>],
    has_lost_rows: bool,
) -> Vec<&'a Table<'a>> {
    let Succession { lineage, old, .. } = succession;
    let new_tables = receivers.iter().filter(|receiver| receiver.is_new).map(|receiver| receiver.table);
    let mut similar_tables = new_tables.filter(|new| {
        let shared_count = old.columns.iter().filter(|column| new.column(&column.name).is_some()).count();
        2 * shared_count > old.columns.len()
    });
    match succession.new {
        Some(new) if lineage.name.is_dropped => vec![new],
        Some(kept) => {
            vec![similar_tables.find(|new| new.name.eq_ignore_ascii_case(&lineage.name.original)).unwrap_or(kept)]
        }
        None if has_lost_rows => Vec::new(),
        // CREATE TABLE … AS SELECT under another name makes an archive, which needs no constraints.
        None => similar_tables.filter(|new| history.table(&new.name).is_some_and(|table| table.is_filled)).collect(),
    }
}

/// The losses of a table from before the migration, whose [heir](find_heirs) is the table `new`.
pub(super) fn find_losses(
    succession: &Succession<'_>,
    history: &History,
    new: &Table<'_>,
) -> rusqlite::Result<Vec<DataLoss>> {
    let old = &succession.old;
    let loss = |name: &str, reason: Reason| DataLoss {
        table: old.name.clone(),
        column: name.to_owned(),
        count: 1,
        reason: reason.into(),
        example: None,
    };
    let mut losses = Vec::new();
    let old_counter = autoincrement_counter(old.conn, &old.name)?;
    let new_counter = autoincrement_counter(new.conn, &new.name)?;
    if new_counter < old_counter {
        let example =
            ValueExample { key: String::new(), before: old_counter.to_string(), after: new_counter.to_string() };
        let count = old_counter.abs_diff(new_counter);
        losses.push(DataLoss { count, example: Some(example), ..loss(COUNTER_NAME, Reason::Counter) });
    }
    if succession.lineage.name.is_now(&new.name) {
        return Ok(losses);
    }
    let columns = pair_columns(succession.lineage, history, Some(new));
    let new_indexes = unique_indexes(new)?;
    for index in unique_indexes(old)? {
        let parts = index.parts_in(old, &columns, new);
        let may_go = if index.has_own_statement {
            let has_new_form = new_indexes.iter().any(|other| other.name.eq_ignore_ascii_case(&index.name));
            has_new_form || history.is_dropped_on_purpose(&index.name)
        } else {
            // No statement can drop a constraint, so it goes with any of its columns.
            index.parts.as_ref().is_some_and(|all| parts.len() < all.len())
        };
        if !may_go && !new_indexes.iter().any(|other| other.implies(new, &parts)) {
            losses.push(loss(&index.name, Reason::UniqueIndex));
        }
    }
    let new_triggers = new.texts(TRIGGERS)?;
    for trigger in old.texts(TRIGGERS)? {
        let has_new_form = new_triggers.iter().any(|new| new.eq_ignore_ascii_case(&trigger));
        if !has_new_form && !history.is_dropped_on_purpose(&trigger) {
            losses.push(loss(&trigger, Reason::Trigger));
        }
    }
    Ok(losses)
}

/// A unique index, a UNIQUE constraint or a primary key.
struct UniqueIndex {
    /// The name by which its loss is accepted.
    name: String,
    /// False if it stems from a constraint in the table's definition.
    has_own_statement: bool,
    is_partial: bool,
    /// Its columns with their collations, which are in lower case. `None` if it has an expression.
    parts: Option<Vec<(String, String)>>,
}

impl UniqueIndex {
    /// The parts of this index of the table `old` that the table `new` has too, as places there with collations.
    fn parts_in(&self, old: &Table<'_>, columns: &[ColumnPair], new: &Table<'_>) -> Vec<(usize, &str)> {
        // Generated columns have no pair.
        let place_of = |name: &str| old.column(name).map_or_else(|| new.column(name), |place| columns[place].new);
        let parts = self.parts.iter().flatten();
        parts.filter_map(|(name, collation)| Some((place_of(name)?, collation.as_str()))).collect()
    }

    /// Whether this index of the `table` forbids any two rows that are equal in the `other_parts`.
    fn implies(&self, table: &Table<'_>, other_parts: &[(usize, &str)]) -> bool {
        let Some(parts) = &self.parts else { return false };
        let is_among_others = |name: &str, collation: &str| {
            let place = table.column(name);
            other_parts.iter().any(|&(other, by)| place == Some(other) && (by == collation || by == BINARY))
        };
        !self.is_partial && parts.iter().all(|(name, collation)| is_among_others(name, collation))
    }
}

fn unique_indexes(table: &Table<'_>) -> rusqlite::Result<Vec<UniqueIndex>> {
    let conn = table.conn;
    let mut select_parts =
        conn.prepare("SELECT name, lower(coll) FROM pragma_index_xinfo(?1) WHERE key ORDER BY seqno -- _telegraft_")?;
    let mut select = conn.prepare(
        "SELECT name, origin, partial FROM pragma_index_list(?1) WHERE \"unique\" ORDER BY name -- _telegraft_",
    )?;
    let indexes = select.query_map([&table.name], |row| {
        let own_name: String = row.get(0)?;
        let origin: String = row.get(1)?;
        let parts = select_parts.query_map([&own_name], |row| Ok(row.get::<_, Option<String>>(0)?.zip(row.get(1)?)))?;
        let parts: Option<Vec<(String, String)>> = parts.collect::<Result<_, _>>()?;
        // SQLite only numbers the indexes of constraints.
        let name = match origin.as_str() {
            "pk" => PRIMARY_KEY_NAME.to_owned(),
            "u" => parts.iter().flatten().fold("UNIQUE".to_owned(), |name, (column, _)| format!("{name}_{column}")),
            _ => own_name,
        };
        Ok(UniqueIndex { name, has_own_statement: origin == "c", is_partial: row.get(2)?, parts })
    })?;
    let mut indexes = indexes.collect::<rusqlite::Result<Vec<_>>>()?;
    // An INTEGER PRIMARY KEY has no index.
    if let [column] = &table.texts(PRIMARY_KEY)?[..]
        && indexes.iter().all(|index| index.name != PRIMARY_KEY_NAME)
    {
        indexes.push(UniqueIndex {
            name: PRIMARY_KEY_NAME.to_owned(),
            has_own_statement: false,
            is_partial: false,
            parts: Some(vec![(column.clone(), BINARY.to_owned())]),
        });
    }
    Ok(indexes)
}
