//! The schema of a module's database, and its changes.

use std::collections::BTreeMap;

use rusqlite::Connection;
use telegraft_ports::MachineFault;
use telegraft_sqlite::fault;

/// The kind of a schema change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The object is new.
    Created,
    /// The object was removed.
    Dropped,
    /// The object's definition has changed.
    Changed,
}

/// A changed table, index, view or trigger. A renamed one is dropped and created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaChange {
    /// The kind of the change.
    pub change: Change,
    /// The kind of the object: "table", "index", "view" or "trigger".
    pub kind: String,
    /// The object's name.
    pub name: String,
    /// The SQL of the old definition; empty if there was none.
    pub before: String,
    /// The SQL of the new definition; empty if there is none.
    pub after: String,
}

/// The definitions of the guest's schema, by kind and name. Objects that SQLite creates for a table's constraints are
/// part of the table's definition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Schema(BTreeMap<(String, String), String>);

impl Schema {
    /// Reads the SQL of the guest's tables, indexes, views and triggers, by type and name. The objects of the host and
    /// of SQLite are left out.
    pub(super) fn read(conn: &Connection) -> Result<Schema, MachineFault> {
        let read = || -> rusqlite::Result<_> {
            let mut statement = conn.prepare(
                "SELECT type, name, coalesce(sql, '') FROM sqlite_schema WHERE substr(name, 1, 11) <> '_telegraft_' \
                 AND substr(tbl_name, 1, 11) <> '_telegraft_' AND substr(name, 1, 7) <> 'sqlite_'",
            )?;
            let rows = statement.query_map([], |row| Ok(((row.get(0)?, row.get(1)?), row.get(2)?)))?;
            rows.collect()
        };
        read().map(Schema).map_err(|e| fault("cannot read the schema", e))
    }

    /// The kind, the name and the SQL of each object.
    pub(super) fn definitions(&self) -> impl Iterator<Item = (&str, &str, &str)> {
        self.0.iter().map(|((kind, name), sql)| (kind.as_str(), name.as_str(), sql.as_str()))
    }

    /// The changes from this schema to `after`: tables first, then the rest, each by name.
    pub(super) fn changes(&self, after: &Schema) -> Vec<SchemaChange> {
        let change = |(kind, name): &(String, String), change, before: &str, after: &str| SchemaChange {
            change,
            kind: kind.clone(),
            name: name.clone(),
            before: before.to_owned(),
            after: after.to_owned(),
        };
        let mut changes: Vec<SchemaChange> = Vec::new();
        for (key, old) in &self.0 {
            match after.0.get(key) {
                Some(new) if new == old => {}
                Some(new) => changes.push(change(key, Change::Changed, old, new)),
                None => changes.push(change(key, Change::Dropped, old, "")),
            }
        }
        let created = after.0.iter().filter(|(key, _)| !self.0.contains_key(*key));
        changes.extend(created.map(|(key, new)| change(key, Change::Created, "", new)));
        changes.sort_by(|a, b| (a.kind != "table", &a.kind, &a.name).cmp(&(b.kind != "table", &b.kind, &b.name)));
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(first: &str, second: &str) -> Vec<(Change, String, String)> {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(format!("CREATE TABLE _telegraft_meta(x UNIQUE); {first}")).unwrap();
        let before = Schema::read(&conn).unwrap();
        conn.execute_batch(format!("CREATE INDEX _telegraft_i ON _telegraft_meta(x); {second}")).unwrap();
        let found = before.changes(&Schema::read(&conn).unwrap());
        found.into_iter().map(|c| (c.change, c.kind, c.name)).collect()
    }

    #[test]
    fn what_is_created_changed_and_dropped_is_told_tables_first() {
        let found = changes(
            "CREATE TABLE t(a INTEGER PRIMARY KEY AUTOINCREMENT, b UNIQUE); CREATE VIEW gone AS SELECT 1; CREATE TABLE same(x);",
            "ALTER TABLE t ADD COLUMN c; DROP VIEW gone; CREATE INDEX i ON t(c); CREATE TABLE zoo(x);",
        );
        let expected = [
            (Change::Changed, "table", "t"),
            (Change::Created, "table", "zoo"),
            (Change::Created, "index", "i"),
            (Change::Dropped, "view", "gone"),
        ];
        assert_eq!(found, expected.map(|(c, kind, name)| (c, kind.to_owned(), name.to_owned())));
    }

    #[test]
    fn the_hosts_own_tables_and_what_sqlite_makes_by_itself_are_no_change() {
        assert_eq!(changes("", ""), []);
        assert_eq!(changes("", "CREATE TABLE t(a UNIQUE)").len(), 1);
    }
}
