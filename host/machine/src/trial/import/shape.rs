//! Compares the schema of a file with the one that a module's migrations create. Two programs spell the same table
//! differently, so tables are compared by what SQLite says of their columns and keys. CHECK constraints and collations
//! are taken from the definitions.

use std::collections::BTreeMap;

use rusqlite::Connection;
use telegraft_ports::MachineFault;
use telegraft_sqlite::checks_and_collations;

use super::source::{SourceObject, objects};
use crate::{state::schema::host_sql, trial::guest_tables::MIGRATIONS_TABLE};

/// Each part of a table, as it is compared and as it is shown. A column's type counts by its affinity
/// (<https://www.sqlite.org/datatype3.html>, 3.1), of which INTEGER and NUMERIC store the same values.
const PARTS: &str = "
SELECT printf('%s %s %s', name, CASE
        WHEN type LIKE '%int%' THEN 'number'
        WHEN type LIKE '%char%' OR type LIKE '%clob%' OR type LIKE '%text%' THEN 'text'
        WHEN type LIKE '%blob%' OR type = '' OR type LIKE 'any' THEN 'blob'
        WHEN type LIKE '%real%' OR type LIKE '%floa%' OR type LIKE '%doub%' THEN 'real'
        ELSE 'number' END, rest),
    printf('the column %s%s', trim(name || ' ' || type), rest)
FROM (SELECT cid, name, type,
        iif(pk, iif(EXISTS (SELECT 1 FROM pragma_index_list(?1) WHERE origin = 'pk'), ' in the PRIMARY KEY', ' as the rowid'),
            iif(\"notnull\", ' NOT NULL', ''))
        || iif(upper(dflt_value) <> 'NULL', ' DEFAULT ' || dflt_value, '') || iif(hidden, ', generated', '') AS rest
    FROM pragma_table_xinfo(?1) ORDER BY cid)
UNION ALL SELECT part, part FROM (
    SELECT printf('UNIQUE (%s)', (SELECT group_concat(name, ', ') FROM pragma_index_info(i.name))) AS part
    FROM pragma_index_list(?1) AS i WHERE origin = 'u'
    UNION ALL SELECT printf('FOREIGN KEY (%s) REFERENCES %s ON DELETE %s ON UPDATE %s', group_concat(\"from\", ', '), \"table\",
        on_delete, on_update)
    FROM pragma_foreign_key_list(?1) GROUP BY id
    ORDER BY part COLLATE NOCASE)";

/// A part of an object: its normalized text, and the text for people.
type Part = (String, String);

/// The objects of a schema, by their kinds and their names in lowercase.
pub(super) struct SchemaShape(BTreeMap<(String, String), (SourceObject, Vec<Part>)>);

impl SchemaShape {
    /// Reads the schema of a machine's database.
    pub(super) fn read(conn: &Connection) -> Result<Self, MachineFault> {
        host_sql("the schema", || {
            let mut shape = BTreeMap::new();
            let mut select = conn.prepare(PARTS)?;
            // A file from elsewhere has no record of migrations. The next one that runs makes it.
            let is_compared =
                |object: &SourceObject| !object.table.starts_with("_telegraft_") && object.table != MIGRATIONS_TABLE;
            for object in objects(conn)?.into_iter().filter(is_compared) {
                let parts = if object.kind == "table" {
                    let part = |row: &rusqlite::Row<'_>| Ok((normalized(&row.get::<_, String>(0)?), row.get(1)?));
                    let mut parts: Vec<Part> = select.query_map([&object.name], part)?.collect::<Result<_, _>>()?;
                    parts.extend(checks_and_collations(&object.sql).into_iter().map(|clause| (clause.clone(), clause)));
                    parts
                } else {
                    vec![(normalized(&object.sql), object.sql.split_whitespace().collect::<Vec<_>>().join(" "))]
                };
                shape.insert((object.kind.clone(), object.name.to_ascii_lowercase()), (object, parts));
            }
            Ok(Self(shape))
        })
    }

    /// Whether both have a table of the same name.
    pub(super) fn shares_a_table(&self, other: &Self) -> bool {
        self.0.keys().any(|key| key.0 == "table" && other.0.contains_key(key))
    }

    /// The objects of a module that `file` lacks, or has in another form, each with the difference.
    pub(super) fn differences<'a>(&'a self, file: &Self) -> Vec<(&'a SourceObject, String)> {
        let differences = self.0.iter().filter_map(|(key, (object, parts))| {
            let Some((_, others)) = file.0.get(key) else {
                return Some((object, "the module has it, and the file does not".to_owned()));
            };
            let only = |whose: &str, these: &[Part], those: &[Part]| {
                let own = these.iter().filter(|(part, _)| those.iter().all(|(other, _)| other != part));
                let own: Vec<&str> = own.map(|(_, shown)| &**shown).collect();
                (!own.is_empty()).then(|| format!("only {whose} has {}", own.join(" and ")))
            };
            let findings: Vec<String> =
                [only("the module", parts, others), only("the file", others, parts)].into_iter().flatten().collect();
            if !findings.is_empty() {
                return Some((object, findings.join("; ")));
            }
            let is_in_order = parts.iter().zip(others).all(|((one, _), (other, _))| one == other);
            (!is_in_order).then(|| (object, "the module has its columns in another order".to_owned()))
        });
        differences.collect()
    }

    /// The objects that `other` lacks, without the indexes and triggers of tables that it lacks too.
    pub(super) fn objects_missing_from<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a SourceObject> {
        let own = self.0.iter().filter(|(key, _)| !other.0.contains_key(*key)).map(|(_, (object, _))| object);
        own.filter(|object| {
            object.name == object.table
                || other.0.contains_key(&("table".to_owned(), object.table.to_ascii_lowercase()))
        })
    }
}

/// SQL without what its authors' habits add: spaces, capitals, and the quotes of names. Texts stay as they are.
fn normalized(sql: &str) -> String {
    let mut is_in_text = false;
    let letters = sql.chars().filter_map(|letter| {
        is_in_text ^= letter == '\'';
        let is_habit = letter.is_whitespace() || "\"`[];".contains(letter);
        if is_in_text { Some(letter) } else { (!is_habit).then(|| letter.to_ascii_lowercase()) }
    });
    // A text index keeps the rules that it was built with, and so does a view or trigger that searches it.
    letters.collect::<String>().replace(",text_words2(", ",text_words(").replace("text_query2(", "text_query(")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rules_of_a_text_index_are_no_difference() {
        for sql in ["SELECT id, text_words2(body) FROM t", "SELECT text_query2('a')"] {
            assert_eq!(normalized(sql), normalized(&sql.replace('2', "")));
        }
    }

    fn differences(module: &str, file: &str) -> Vec<String> {
        let shape = |schema| {
            let conn = Connection::open_in_memory().unwrap();
            conn.execute_batch(schema).unwrap();
            SchemaShape::read(&conn).unwrap()
        };
        shape(module)
            .differences(&shape(file))
            .into_iter()
            .map(|(object, why)| format!("{}: {why}", object.name))
            .collect()
    }

    #[test]
    fn another_spelling_is_no_difference() {
        let module = "CREATE TABLE t(id INTEGER PRIMARY KEY, a TEXT NOT NULL UNIQUE, b INTEGER REFERENCES t); CREATE INDEX i ON t(b)";
        let file = r#"CREATE TABLE "T" ("id" integer NOT NULL PRIMARY KEY AUTOINCREMENT, "A" varchar(9) NOT NULL,
            "b" bigint DEFAULT NULL, UNIQUE ("A"), FOREIGN KEY ("b") REFERENCES "T" ("id")); CREATE INDEX "i" ON "T" ("b");
            CREATE TABLE more(x)"#;
        assert_eq!(differences(module, file), [""; 0]);
    }

    #[test]
    fn checks_and_collations_count_wherever_they_are_declared() {
        let module = "CREATE TABLE t(a TEXT COLLATE NOCASE, b CHECK (b IN (1, 2)), c CHECK (c COLLATE RTRIM <> ''))";
        let respelled = r#"CREATE TABLE t("A" TEXT collate "nocase", b COLLATE BINARY, c,
            CHECK (c collate rtrim<>''), CONSTRAINT few CHECK ("b" in (1,2)))"#;
        assert_eq!(differences(module, respelled), [""; 0]);
        assert_eq!(
            differences(module, "CREATE TABLE t(a TEXT, b CHECK (b IN (1, 3)), c CHECK (c COLLATE RTRIM <> ''))"),
            ["t: only the module has a collate nocase and check(b in(1, 2)); only the file has check(b in(1, 3))"]
        );
    }

    #[test]
    fn each_difference_is_named() {
        let module = "CREATE TABLE t(a TEXT UNIQUE, b REAL DEFAULT 1); CREATE INDEX i ON t(a); CREATE TABLE u(x, y)";
        assert_eq!(
            differences(module, "CREATE TABLE t(a TEXT, b TEXT); CREATE TABLE u(y, x)"),
            [
                "i: the module has it, and the file does not",
                "t: only the module has the column b REAL DEFAULT 1 and UNIQUE (a); only the file has the column b TEXT",
                "u: the module has its columns in another order",
            ]
        );
    }
}
