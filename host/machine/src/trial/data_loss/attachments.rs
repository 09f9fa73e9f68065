//! Finds what a table loses apart from its rows: the counter of its ids, and the unique indexes and triggers that SQLite
//! drops with a table that is replaced.

use rusqlite::Connection;
use telegraft_proto::v1::{DataLoss, ValueExample, data_loss::Reason};
use telegraft_sqlite::autoincrement_counter;

use super::table::Table;
use crate::trial::lineage::TableLineage;

/// What stands for the column in the name of a lost counter.
const COUNTER_NAME: &str = "AUTOINCREMENT";

const TRIGGERS: &str = "SELECT name FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = ?1 COLLATE NOCASE ORDER BY name -- _telegraft_";

/// The losses of a table from `before` the migration, whose place the table `new` has now.
pub(super) fn find_losses(old: &Table<'_>, lineage: &TableLineage, new: &Table<'_>) -> rusqlite::Result<Vec<DataLoss>> {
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
    // Whatever a statement of its own has dropped before the table was meant to go.
    let went_with_table = |name: &str| lineage.dropped_attachments.iter().any(|own| own == name);
    let new_indexes = unique_indexes(new.conn, &new.name)?;
    for index in unique_indexes(old.conn, &old.name)? {
        if index.has_own_statement
            && went_with_table(&index.name)
            && !new_indexes.iter().any(|new| new.replaces(&index))
        {
            losses.push(loss(&index.name, Reason::UniqueIndex));
        }
    }
    let new_triggers = new.texts(TRIGGERS)?;
    for trigger in old.texts(TRIGGERS)? {
        if went_with_table(&trigger) && !new_triggers.iter().any(|new| new.eq_ignore_ascii_case(&trigger)) {
            losses.push(loss(&trigger, Reason::Trigger));
        }
    }
    Ok(losses)
}

struct UniqueIndex {
    name: String,
    /// False if it stems from a constraint in the table's definition.
    has_own_statement: bool,
    is_partial: bool,
    /// Its columns with their collations, sorted and in lower case. `None` if it has an expression.
    parts: Option<Vec<(String, String)>>,
}

impl UniqueIndex {
    /// Whether it is a new form of `old`, or forbids the same duplicates.
    fn replaces(&self, old: &Self) -> bool {
        self.name.eq_ignore_ascii_case(&old.name)
            || (!self.is_partial && self.parts.is_some() && self.parts == old.parts)
    }
}

fn unique_indexes(conn: &Connection, table: &str) -> rusqlite::Result<Vec<UniqueIndex>> {
    let mut select_parts = conn
        .prepare("SELECT lower(name), lower(coll) FROM pragma_index_xinfo(?1) WHERE key ORDER BY 1 -- _telegraft_")?;
    let mut select = conn.prepare(
        "SELECT name, origin = 'c', partial FROM pragma_index_list(?1) WHERE \"unique\" ORDER BY name -- _telegraft_",
    )?;
    let indexes = select.query_map([table], |row| {
        let name: String = row.get(0)?;
        let parts = select_parts.query_map([&name], |row| Ok(row.get::<_, Option<String>>(0)?.zip(row.get(1)?)))?;
        let parts = parts.collect::<Result<_, _>>()?;
        Ok(UniqueIndex { name, has_own_statement: row.get(1)?, is_partial: row.get(2)?, parts })
    })?;
    indexes.collect()
}
