//! A rollback to a kept state that writes only what differs: its result, and its cost.

use rusqlite::{Connection, OpenFlags};
use telegraft_machine::SnapshotFolder;
use telegraft_ports::Digest;
use telegraft_proto::internal::{Rollback, command::Body, rollback::Way};

use crate::{
    probe::{PROBE, Rig, activation, call, whole},
    rollback::risen,
};

const TABLES: [&str; 10] = [
    "(a, b)",
    "(id INTEGER PRIMARY KEY AUTOINCREMENT, a, b UNIQUE ON CONFLICT REPLACE)",
    "(a TEXT COLLATE NOCASE PRIMARY KEY, b) WITHOUT ROWID",
    "(b, a COLLATE NOCASE, PRIMARY KEY (a COLLATE BINARY DESC)) WITHOUT ROWID",
    "(a REAL, b COLLATE RTRIM, PRIMARY KEY (b, a), UNIQUE (a)) WITHOUT ROWID",
    "(a, s AS (typeof(a)) STORED, b, v AS (length(b)))",
    "(a ANY, b ANY, CHECK (a IS NOT 7)) STRICT",
    "(rowid, a UNIQUE, b)",
    "(rowid, _rowid_, oid, a, b)",
    "(a, b, parent DEFAULT 1 REFERENCES t(k) ON DELETE CASCADE)",
];

const VALUES: [&str; 12] =
    ["NULL", "0", "1", "1.0", "0.0", "-0.0", "'a'", "'A'", "'a '", "x'61'", "x''", "zeroblob(3000)"];

/// `@` is a table, `#` a digit, and `?` a value. The machine may refuse any of them.
const CHANGES: [&str; 18] = [
    "INSERT OR IGNORE INTO @(a, b) VALUES (?, ?), (?, ?), (?, ?), (?, ?), (?, ?), (?, ?)",
    "REPLACE INTO @(a, b) VALUES (?, ?), (?, ?)",
    "UPDATE OR REPLACE @ SET a = b, b = a",
    "UPDATE OR IGNORE @ SET a = ? WHERE b > ?",
    "UPDATE OR IGNORE @ SET a = upper(a) WHERE typeof(a) = 'text'",
    "UPDATE OR IGNORE @ SET b = b * -1.0 WHERE b = 0",
    "UPDATE OR IGNORE @ SET oid = oid + 20 WHERE a > ?",
    "DELETE FROM @ WHERE a < ?",
    "ALTER TABLE @ ADD COLUMN c# ANY DEFAULT #| UPDATE @ SET b = b WHERE a > ?",
    "ALTER TABLE @ ADD COLUMN c# ANY| UPDATE @ SET c# = ? WHERE a < ?| CREATE INDEX @_c ON @(c#)",
    "ALTER TABLE @ DROP COLUMN c#",
    "ALTER TABLE @ RENAME a TO z| ALTER TABLE @ RENAME b TO a| ALTER TABLE @ RENAME z TO b",
    "ALTER TABLE @ RENAME TO @_old#| CREATE TABLE @(a, b)",
    "DROP TABLE @| CREATE TABLE @(a, b, c# UNIQUE)",
    "DROP INDEX @_#| CREATE INDEX @_# ON @(b, a)",
    "DROP INDEX @_#| CREATE UNIQUE INDEX @_# ON @(length(a)) WHERE b > #",
    "CREATE TRIGGER @_t# AFTER DELETE ON @ BEGIN INSERT INTO t(v) VALUES (NULL); END",
    "CREATE VIEW @_v# AS SELECT v FROM t| UPDATE t SET v = ? WHERE k = 1",
];

fn draw(seed: &mut u64, below: usize) -> usize {
    *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    (*seed >> 33) as usize % below
}

/// Makes one of these changes to each table.
fn change(rig: &mut Rig, seed: &mut u64, changes: &[&str]) {
    for table in 0..TABLES.len() {
        let sql = changes[draw(seed, changes.len())].replace('@', &format!("t{table}"));
        let mut sql = sql.replace('#', &draw(seed, 2).to_string());
        while sql.contains('?') {
            sql = sql.replacen('?', VALUES[draw(seed, VALUES.len())], 1);
        }
        rig.batch(sql.split("| ").map(|sql| call("exec", sql)));
    }
}

fn select(conn: &Connection, sql: &str) -> Vec<String> {
    let mut statement = conn.prepare(sql).unwrap();
    let columns = statement.column_count();
    let rows = statement
        .query_map([], |row| Ok(format!("{:?}", Vec::from_iter((0..columns).map(|at| row.get_ref_unwrap(at))))));
    rows.unwrap().map(Result::unwrap).collect()
}

/// The guest's definitions in their order, and its rows with their ids.
fn content(rig: &Rig) -> Vec<String> {
    let conn = Connection::open_with_flags(rig.dir.join("machine.db"), OpenFlags::SQLITE_OPEN_READ_ONLY).unwrap();
    assert_eq!(conn.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0)).unwrap(), "ok");
    let guests = "FROM sqlite_schema WHERE tbl_name GLOB 't*' AND sql NOT NULL";
    let mut all = select(&conn, &format!("SELECT sql {guests} ORDER BY type, rowid"));
    all.extend(select(&conn, "SELECT * FROM sqlite_sequence"));
    let tables =
        format!("SELECT iif(sql GLOB '*WITHOUT*', '', 'oid, ') || '* FROM ' || name {guests} AND type = 'table'");
    let mut tables = conn.prepare(tables.as_str()).unwrap();
    for table in tables.query_map([], |row| row.get::<_, String>(0)).unwrap() {
        let mut rows = select(&conn, &format!("SELECT {}", table.unwrap()));
        rows.sort();
        all.extend(rows);
    }
    all
}

fn back() -> Body {
    let digest = Digest::of(&PROBE.build()).0.to_vec().into();
    Body::Rollback(Rollback { digest, way: Way::KeptState.into(), compares: true, ..Rollback::default() })
}

#[test]
fn the_kept_state_comes_back_whatever_has_changed() {
    let two = risen().build();
    let back = back();
    for number in 0..12 {
        let mut rig = Rig::probe();
        let mut seed = number;
        rig.one(whole(&two)).unwrap();
        rig.one(call("exec", "INSERT INTO t VALUES (1, 'parent')")).unwrap();
        for (table, columns) in TABLES.iter().enumerate() {
            rig.one(call("exec", format!("CREATE TABLE t{table}{columns}"))).expect(columns);
        }
        for changes in [&CHANGES[..1], &CHANGES[14..], &CHANGES[..]] {
            change(&mut rig, &mut seed, changes);
        }
        let kept = content(&rig);
        rig.one(activation(&two, false)).unwrap();
        (0..3).for_each(|_| change(&mut rig, &mut seed, &CHANGES));
        rig.one(back.clone()).unwrap();
        assert_eq!(content(&rig), kept, "seed {number}");
        // No value of a discarded column is left in a row.
        for table in 0..TABLES.len() {
            rig.one(call("exec", format!("ALTER TABLE t{table} ADD COLUMN next ANY DEFAULT 9"))).unwrap();
            assert_eq!(rig.number(&format!("SELECT count(*) FROM t{table} WHERE next IS NOT 9")), 0, "seed {number}");
        }
    }
}

#[test]
fn a_rollback_changes_few_bytes_even_of_a_table_that_got_a_column() {
    let mut rig = Rig::probe();
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 500) INSERT INTO t SELECT i, hex(randomblob(2000)) FROM n";
    rig.one(call("exec", rows)).unwrap();
    rig.install(&risen().build(), false);
    rig.one(call("exec", "UPDATE t SET v = lower(v) WHERE k = 250")).unwrap();
    rig.take();
    let folder = SnapshotFolder::new(&rig.dir);
    // While this reads, the WAL keeps all that is written.
    let reader = Connection::open(rig.dir.join("machine.db")).unwrap();
    select(&reader, "PRAGMA wal_checkpoint(TRUNCATE)");
    reader.execute_batch("BEGIN").unwrap();
    assert_eq!(select(&reader, "SELECT count(*) FROM t"), ["[Integer(500)]"]);
    let stored = folder.store().disk_bytes();
    rig.one(back()).unwrap();
    let written = std::fs::metadata(rig.dir.join("machine.db-wal")).unwrap().len();
    assert!(written < 200_000, "{written}");
    rig.take();
    assert!(folder.store().disk_bytes() < stored + stored / 5, "{} after {stored}", folder.store().disk_bytes());
    assert_eq!(rig.number("SELECT count(*) FROM t WHERE v = upper(v)"), 500);
}
