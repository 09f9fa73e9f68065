//! Tells the [journal](crate::journal) what DDL has added, dropped or renamed, and which columns other statements fill.
//! An ALTER TABLE is not parsed: its table is compared before and after, and is found again by its root page.

use rusqlite::{Connection, OptionalExtension as _};

use crate::{
    cost::tokens::{Part, Token, Tokens},
    journal::{JournalScope, TableEvent, TableEventKind},
    policy::Policy,
};

/// What a statement is about to do to a table.
pub(crate) enum TableOperation {
    Drop { table: String, attachments: Vec<String> },
    DropAttachment { table: String, name: String },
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
    pub(crate) fn of_statement(policy: &Policy, conn: &Connection, sql: &str) -> rusqlite::Result<Option<Self>> {
        if policy.effects().journal_scope() != JournalScope::Tables {
            return Ok(None);
        }
        if let Some(table) = policy.altered_table() {
            let outline = policy.as_host(|| TableOutline::find(conn, "name = ?1 COLLATE NOCASE", &table))?;
            return Ok(outline.map(Self::Alter));
        }
        if let Some((kind, name)) = dropped_attachment(sql) {
            let select =
                "SELECT tbl_name FROM sqlite_schema WHERE type = ?1 AND name = ?2 COLLATE NOCASE -- _telegraft_";
            let table: Option<String> =
                policy.as_host(|| conn.query_row(select, [&kind, &name], |row| row.get(0)).optional())?;
            return Ok(table.map(|table| Self::DropAttachment { table, name }));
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
            Self::DropAttachment { table, name } => {
                policy.effects().add_table_event(TableEvent { table, kind: TableEventKind::AttachmentDropped(name) });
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

/// The kind and the name of what a DROP INDEX or a DROP TRIGGER drops, in lower case. `None` for other statements.
fn dropped_attachment(sql: &str) -> Option<(String, String)> {
    let mut tokens = Tokens::new(sql).filter(|token| *token != Token::Sign(b';'));
    if !tokens.next()?.is("DROP") {
        return None;
    }
    let kind = tokens.next()?.name().filter(|kind| matches!(kind.as_str(), "index" | "trigger"))?;
    Some((kind, tokens.last()?.name()?))
}

/// Adds the event of a statement that has succeeded and changed so many rows, if it is an INSERT or an UPDATE.
pub(crate) fn record_assignments(policy: &Policy, sql: &str, row_count: u64) {
    if policy.effects().journal_scope() == JournalScope::Tables
        && let Some(event) = assignment_event(sql, row_count)
    {
        policy.effects().add_table_event(event);
    }
}

/// The text is read because the hook sees only the finished row, in which a default looks like any other value.
fn assignment_event(sql: &str, row_count: u64) -> Option<TableEvent> {
    let parts = Part::parse(sql)?;
    if !parts.iter().find(|part| !part.is_sign(b';'))?.is_any(&["INSERT", "REPLACE", "UPDATE", "WITH"]) {
        return None;
    }
    let start = parts.iter().position(|part| part.is_any(&["INTO", "UPDATE"]))?;
    let (keyword, rest) = parts[start..].split_first()?;
    let (table, rest) = without_clause(rest, "OR").split_first()?;
    let mut columns = match without_clause(rest, "AS").first()? {
        list @ Part::Group(_) => Some(names_in(list)),
        next if keyword.is("UPDATE") || next.is("DEFAULT") => Some(Vec::new()),
        _ => None,
    };
    if let Some(columns) = &mut columns
        && let Some(set) = rest.iter().position(|part| part.is("SET"))
    {
        for [before, target, after] in rest[set..].array_windows::<3>() {
            if (before.is("SET") || before.is_sign(b',')) && after.is_sign(b'=') {
                columns.extend(names_in(target));
            }
        }
        // An upsert may name a column twice.
        columns.sort();
        columns.dedup();
    }
    Some(TableEvent { table: table.name()?, kind: TableEventKind::ValuesAssigned { columns, row_count } })
}

/// Skips a keyword and the word after it, such as OR IGNORE, if the parts begin with that keyword.
fn without_clause<'p, 's>(parts: &'p [Part<'s>], keyword: &str) -> &'p [Part<'s>] {
    match parts {
        [first, _, rest @ ..] if first.is(keyword) => rest,
        _ => parts,
    }
}

/// The name that the part is, or the names that it lists.
fn names_in(part: &Part<'_>) -> Vec<String> {
    match part {
        Part::Group(list) => list.iter().filter_map(Part::name).collect(),
        Part::Token(token) => token.name().into_iter().collect(),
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
        let Some(mut table) = conn.query_row(select.as_str(), [parameter], read).optional()? else { return Ok(None) };
        let mut select = conn.prepare("SELECT name FROM pragma_table_xinfo(?1) ORDER BY cid -- _telegraft_")?;
        table.columns = select.query_map([&table.name], |row| row.get(0))?.collect::<Result<_, _>>()?;
        Ok(Some(table))
    }

    /// What one ALTER TABLE has added, dropped or renamed. `None` if it has done none of these.
    fn alteration_to(&self, new: Self) -> Option<TableEventKind> {
        if new.name != self.name {
            return Some(TableEventKind::Renamed(new.name));
        }
        let missing = self.columns.iter().find(|column| !new.columns.contains(column)).cloned();
        let added = new.columns.into_iter().find(|column| !self.columns.contains(column));
        match (missing, added) {
            (Some(from), Some(to)) => Some(TableEventKind::ColumnRenamed { from, to }),
            (Some(missing), None) => Some(TableEventKind::ColumnDropped(missing)),
            (None, added) => added.map(TableEventKind::ColumnAdded),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_assigned_columns_are_read_from_each_form_of_a_write() {
        for (sql, expected) in [
            ("INSERT INTO t SELECT a, b = 1 FROM u", None),
            ("REPLACE INTO main.\"T\" (a, [B]) VALUES (1, 2)", Some("a b")),
            ("INSERT INTO t DEFAULT VALUES", Some("")),
            ("WITH u(x) AS (SELECT 1) INSERT OR IGNORE INTO t AS v (a) SELECT x FROM u", Some("a")),
            ("INSERT INTO t (a, b) VALUES (1, 2) ON CONFLICT (a) DO UPDATE SET b = 3, c = 4", Some("a b c")),
            ("UPDATE OR REPLACE t AS v SET a = x = 1, (b, c) = (y, z) WHERE d = 1", Some("a b c")),
        ] {
            let columns = expected.map(|names| names.split_whitespace().map(str::to_owned).collect());
            let kind = TableEventKind::ValuesAssigned { columns, row_count: 7 };
            assert_eq!(assignment_event(sql, 7), Some(TableEvent { table: "t".to_owned(), kind }), "{sql}");
        }
        for sql in ["DELETE FROM t", "CREATE TRIGGER g AFTER DELETE ON u BEGIN INSERT INTO t VALUES (1); END"] {
            assert_eq!(assignment_event(sql, 7), None, "{sql}");
        }
    }
}
