//! Tells the [journal](crate::journal) what DDL has dropped or renamed. An ALTER TABLE is not parsed: its table is
//! compared before and after, and is found again by its root page.

use rusqlite::{Connection, OptionalExtension as _};

use crate::{
    journal::{JournalScope, TableEvent, TableEventKind},
    policy::Policy,
};

/// What a statement is about to do to a table.
pub(crate) enum TableOperation {
    Drop { table: String, attachments: Vec<String> },
    Alter(TableOutline),
}

/// The names of a table and its columns.
pub(crate) struct TableOutline {
    root_page: i64,
    name: String,
    columns: Vec<String>,
}

impl TableOperation {
    /// The operation of the last compiled statement. `None` if the journal has no use for it.
    pub(crate) fn of_statement(policy: &Policy, conn: &Connection) -> rusqlite::Result<Option<Self>> {
        if policy.effects().journal_scope() != JournalScope::Tables {
            return Ok(None);
        }
        if let Some(table) = policy.altered_table() {
            let outline = policy.as_host(|| TableOutline::find(conn, "name = ?1 COLLATE NOCASE", &table))?;
            return Ok(outline.map(Self::Alter));
        }
        let dropped = policy.ddl_tables().into_iter().find(|(_, is_dropped)| *is_dropped);
        let Some((table, _)) = dropped else { return Ok(None) };
        let attachments = policy.as_host(|| attachments(conn, &table))?;
        Ok(Some(Self::Drop { table, attachments }))
    }

    /// Adds the event of the statement, which has succeeded.
    pub(crate) fn record(self, policy: &Policy, conn: &Connection) -> rusqlite::Result<()> {
        match self {
            Self::Drop { table, attachments } => {
                policy.effects().add_table_event(TableEvent { table, kind: TableEventKind::Dropped { attachments } });
            }
            Self::Alter(old) => {
                let new = policy.as_host(|| TableOutline::find(conn, "rootpage = ?1", &old.root_page))?;
                if let Some(kind) = new.and_then(|new| old.alteration_to(new)) {
                    policy.effects().add_table_event(TableEvent { table: old.name, kind });
                }
            }
        }
        Ok(())
    }
}

/// The names of a table's indexes and triggers.
fn attachments(conn: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    let select = "SELECT name FROM sqlite_schema WHERE type <> 'table' AND tbl_name = ?1 COLLATE NOCASE -- _telegraft_";
    conn.prepare(select)?.query_map([table], |row| row.get(0))?.collect()
}

impl TableOutline {
    /// Reads the table whose row of `sqlite_schema` meets a condition with one parameter.
    fn find(conn: &Connection, condition: &str, parameter: &dyn rusqlite::ToSql) -> rusqlite::Result<Option<Self>> {
        let select =
            format!("SELECT rootpage, name FROM sqlite_schema WHERE type = 'table' AND {condition} -- _telegraft_");
        let read =
            |row: &rusqlite::Row<'_>| Ok(Self { root_page: row.get(0)?, name: row.get(1)?, columns: Vec::new() });
        let Some(mut table) = conn.query_row(&select, [parameter], read).optional()? else { return Ok(None) };
        let mut select = conn.prepare("SELECT name FROM pragma_table_xinfo(?1) ORDER BY cid -- _telegraft_")?;
        table.columns = select.query_map([&table.name], |row| row.get(0))?.collect::<Result<_, _>>()?;
        Ok(Some(table))
    }

    /// What one ALTER TABLE has dropped or renamed. `None` if it has done neither.
    fn alteration_to(&self, new: Self) -> Option<TableEventKind> {
        if new.name != self.name {
            return Some(TableEventKind::Renamed(new.name));
        }
        let missing = self.columns.iter().find(|column| !new.columns.contains(column))?.clone();
        Some(match new.columns.into_iter().find(|column| !self.columns.contains(column)) {
            Some(added) => TableEventKind::ColumnRenamed { from: missing, to: added },
            None => TableEventKind::ColumnDropped(missing),
        })
    }
}
