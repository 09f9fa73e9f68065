//! Indexes that differ from their tables, and rows that share a UNIQUE key: every way by which such a state comes under
//! another engine repairs the indexes, and keeps the rows.

use std::path::Path;

use rusqlite::config::DbConfig;
use telegraft_machine::{
    BackupLabel, Export, Failpoint, MachineOptions, SnapshotFolder, back_up, bootstrap_from_backup,
    compare_indexes_in_folder, read_backup, trial::Trial,
};
use telegraft_ports::{Cancellation, Digest, FaultKind, Machine, Queries as _, WaitReason, chain};
use telegraft_proto::internal::{Activate, RepairIndexes, Rollback, SetEngine, command::Body, rollback::Way};
use telegraft_sqlite::Database;

use crate::probe::{PROBE, Probe, Rig, activation, call, command, compiler, entry, message, whole};

const NEW: &str = "a new engine";

const SCHEMA: [&str; 9] = [
    "CREATE TABLE users(id INTEGER PRIMARY KEY, email TEXT NOT NULL UNIQUE ON CONFLICT FAIL, name TEXT, team TEXT)",
    "CREATE INDEX users_name ON users(name)",
    "CREATE UNIQUE INDEX users_lower ON users(lower(name) DESC, /* ) */ team) WHERE team <> 'none' -- a comment",
    "CREATE INDEX users_red ON users(id) WHERE team = 'red'",
    "CREATE TABLE tags(tag TEXT PRIMARY KEY, label TEXT NOT NULL) WITHOUT ROWID",
    "CREATE UNIQUE INDEX tags_label ON tags(label COLLATE NOCASE)",
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300) \
     INSERT INTO users SELECT i, i || '@example.com', 'User ' || i, iif(i % 2, 'red', 'blue') FROM n",
    "INSERT INTO tags VALUES ('a', 'Apple'), ('b', 'Birch'), ('c', 'Cedar')",
    "INSERT INTO t VALUES (1, 'one')",
];

/// Changes of rows that leave missing and stale entries in every index, and more entries than rows.
const WRONG_ENTRIES: &str = "UPDATE bare_users SET email = 'new@example.com', name = 'Ada', team = 'blue' WHERE id = 7; \
                             DELETE FROM bare_users WHERE id = 9; UPDATE bare_tags SET label = 'Beech' WHERE tag = 'b'";

/// Changes of rows that give each UNIQUE index a duplicate.
const DUPLICATES: &str = "UPDATE bare_users SET email = '1@example.com' WHERE id = 2; \
                          UPDATE bare_users SET name = 'USER 3' WHERE id = 5; \
                          UPDATE bare_tags SET label = 'APPLE' WHERE tag = 'c'";

const DUPLICATED_INDEXES: [&str; 3] = ["sqlite_autoindex_users_1", "tags_label", "users_lower"];

fn new_engine() -> MachineOptions {
    MachineOptions { engine: NEW.to_owned(), ..MachineOptions::default() }
}

fn move_to_new_engine() -> Body {
    Body::SetEngine(SetEngine { engine: NEW.to_owned() })
}

fn exec(sql: &str) -> Body {
    call("exec", sql)
}

/// A machine with the [`SCHEMA`], whose rows were changed by `changes` without its indexes.
fn damaged(changes: &str) -> Rig {
    let mut rig = Rig::probe();
    assert!(rig.batch(SCHEMA.map(exec)).iter().all(Result::is_ok));
    changed_without_indexes(rig, changes)
}

/// Makes `changes` through two tables that have the pages of the real ones, and no indexes.
fn changed_without_indexes(mut rig: Rig, changes: &str) -> Rig {
    rig.machine.close().unwrap();
    let database = Database::open_writer(&rig.dir.join("machine.db")).unwrap();
    database.host().set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, false).unwrap();
    let script = format!(
        "PRAGMA writable_schema = ON;
         INSERT INTO sqlite_schema SELECT type, 'bare_users', 'bare_users', rootpage,
             'CREATE TABLE bare_users(id INTEGER PRIMARY KEY, email, name, team)' FROM sqlite_schema WHERE name = 'users';
         INSERT INTO sqlite_schema SELECT type, 'bare_tags', 'bare_tags', rootpage,
             'CREATE TABLE bare_tags(tag PRIMARY KEY, label) WITHOUT ROWID' FROM sqlite_schema WHERE name = 'tags';
         PRAGMA writable_schema = RESET;
         {changes};
         PRAGMA writable_schema = ON;
         DELETE FROM sqlite_schema WHERE name IN ('bare_users', 'bare_tags')"
    );
    database.host().execute_batch(script.as_str()).unwrap();
    database.close().unwrap();
    rig.reopen()
}

/// A machine with [`DUPLICATES`] that has moved to the new engine.
fn with_duplicates() -> Rig {
    let mut rig = damaged(DUPLICATES).reopen_with(new_engine());
    rig.one(move_to_new_engine()).unwrap();
    rig
}

/// The indexes that differ from their tables.
fn differing(folder: &Path) -> Vec<String> {
    let findings = compare_indexes_in_folder(folder).unwrap();
    assert!(!findings.is_incomplete);
    findings.differing.into_iter().collect()
}

fn duplicated(rig: &Rig) -> Vec<String> {
    rig.reader.duplicated_indexes().iter().map(|duplicated| duplicated.index.clone()).collect()
}

fn restored(rig: &Rig, folder: &Path) -> Rig {
    let scratch = tempfile::tempdir().unwrap();
    let mut backup = Vec::new();
    back_up(&rig.reader, scratch.path(), 0, BackupLabel::new("c", "m"), &mut backup, &|| false).unwrap();
    bootstrap_from_backup(folder, &read_backup(&*backup, Some((folder, 0))).unwrap(), 1, 0).unwrap();
    Rig::at(folder)
}

fn activation_on_new_engine(module: &[u8]) -> Body {
    let Body::Activate(activate) = activation(module, false) else { unreachable!() };
    Body::Activate(Activate { engine: NEW.to_owned(), ..activate })
}

fn rollback_on_new_engine(way: Way, compares: bool) -> Body {
    let digest = Digest::of(&PROBE.build()).0.to_vec().into();
    Body::Rollback(Rollback { digest, way: way.into(), compares, engine: NEW.to_owned(), ..Rollback::default() })
}

#[test]
fn replicas_end_equal_whichever_of_them_had_to_rebuild_an_index() {
    let rebuilding = damaged(WRONG_ENTRIES);
    let all_indexes = ["sqlite_autoindex_users_1", "tags_label", "users_lower", "users_name", "users_red"];
    assert_eq!(differing(&rebuilding.dir), all_indexes);
    let sound = damaged(&format!("{WRONG_ENTRIES}; REINDEX users; REINDEX tags_label"));
    assert_eq!(differing(&sound.dir), [""; 0]);
    let replicas = [rebuilding, sound].map(|rig| {
        let mut rig = rig.reopen_with(new_engine());
        rig.machine.measure(true);
        let outcomes = rig.batch([
            move_to_new_engine(),
            exec("INSERT INTO users VALUES (9, '9@example.com', 'User 9', 'red')"),
            exec("UPDATE users SET team = 'green' WHERE name = 'Ada'"),
            exec("DELETE FROM tags WHERE tag = 'b'"),
        ]);
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        assert_eq!(differing(&rig.dir), [""; 0]);
        assert_eq!(rig.number("SELECT id FROM users WHERE email = 'new@example.com' AND team = 'green'"), 7);
        let steps: Vec<u64> = rig.machine.take_costs().iter().map(|(_, cost)| cost.sql_steps).collect();
        (rig.digest(), rig.reader.effect_digest(), steps)
    });
    assert_eq!(replicas[0], replicas[1]);
}

#[test]
fn an_activation_and_a_rollback_that_name_another_engine_repair_before_the_module_runs() {
    let migration = Probe { schema: 2, init: ["DELETE FROM users WHERE name = 'Ada'", ""], ..PROBE }.build();
    let mut rig = damaged(WRONG_ENTRIES);
    rig.one(whole(&migration)).unwrap();
    let mut rig = rig.reopen_with(new_engine());
    rig.one(activation_on_new_engine(&migration)).unwrap();
    assert_eq!(rig.number("SELECT count(*) FROM users"), 298);
    assert_eq!(differing(&rig.dir), [""; 0]);

    let mut rig = damaged(WRONG_ENTRIES);
    rig.install(&Probe { version: "1.0.1", ..PROBE }.build(), false);
    let mut rig = rig.reopen_with(new_engine());
    rig.one(rollback_on_new_engine(Way::default(), true)).unwrap();
    assert_eq!(differing(&rig.dir), [""; 0]);
}

#[test]
fn a_restore_repairs_the_indexes_of_a_backup_and_keeps_its_duplicates() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let first = restored(&damaged(&format!("{WRONG_ENTRIES}; {DUPLICATES}")), folders[0].path());
    let second = restored(&first, folders[1].path());
    for rig in [first, second] {
        assert_eq!(differing(&rig.dir), [""; 0]);
        assert_eq!(duplicated(&rig), DUPLICATED_INDEXES);
        assert_eq!(rig.number("SELECT count(*) FROM users"), 299);
    }
}

#[test]
fn a_rollback_to_the_kept_state_of_another_engine_has_all_of_its_rows() {
    for compares in [false, true] {
        let mut rig = damaged(&format!("{WRONG_ENTRIES}; {DUPLICATES}"));
        rig.install(&Probe { schema: 2, ..PROBE }.build(), false);
        let mut rig = rig.reopen_with(new_engine());
        let changes = ["DELETE FROM users WHERE id < 9", "DELETE FROM tags", "ALTER TABLE users ADD COLUMN age"];
        rig.one(move_to_new_engine()).unwrap();
        assert!(rig.batch(changes.map(exec)).iter().all(Result::is_ok));
        assert_eq!(duplicated(&rig), [""; 0]);
        rig.one(rollback_on_new_engine(Way::KeptState, compares)).unwrap();
        assert_eq!(differing(&rig.dir), [""; 0]);
        assert_eq!(duplicated(&rig), DUPLICATED_INDEXES);
        assert_eq!(rig.number("SELECT count(*) FROM users"), 299);
        assert_eq!(rig.text("SELECT group_concat(label, ' ' ORDER BY tag) FROM tags"), "Apple Beech APPLE");
        let third = rig.one(exec("INSERT INTO tags VALUES ('d', 'apple')"));
        assert!(message(&third).contains("UNIQUE"), "{third:?}");
    }
}

/// An upsert changes the first row of a duplicate key that SQLite's search meets, which depends on the index's pages.
#[test]
fn replicas_whose_indexes_had_other_pages_choose_the_same_duplicates_after_a_rollback() {
    let pairs = "UPDATE bare_users SET email = ((id - 250) * 5) || '@example.com' WHERE id > 250";
    let upserts = "INSERT INTO users(email) SELECT email FROM users WHERE id > 250 \
                   ON CONFLICT (email) DO UPDATE SET team = 'green'";
    let replicas = ["REINDEX t", "REINDEX users"].map(|repacking| {
        let mut rig = damaged(pairs).reopen_with(new_engine());
        rig.one(move_to_new_engine()).unwrap();
        let migration = Probe { schema: 2, ..PROBE }.build();
        rig.batch([whole(&migration), activation_on_new_engine(&migration)]).pop().unwrap().unwrap();
        rig.one(exec("DELETE FROM users WHERE id > 250")).unwrap();
        rig.machine.close().unwrap();
        let database = Database::open_writer(&rig.dir.join("machine.db")).unwrap();
        database.host().execute_batch(repacking).unwrap();
        database.close().unwrap();
        let mut rig = rig.reopen_with(new_engine());
        rig.one(rollback_on_new_engine(Way::KeptState, true)).unwrap();
        rig.one(exec(upserts)).unwrap();
        rig.text("SELECT group_concat(id) FROM users WHERE team = 'green'")
    });
    assert_eq!(replicas[0], replicas[1]);
}

#[test]
fn duplicates_stay_and_are_named_until_ordinary_sql_removes_either_row() {
    let removals = [
        ["DELETE FROM users WHERE id = 1", "DELETE FROM tags WHERE tag = 'a'", "DELETE FROM users WHERE id = 3"],
        ["DELETE FROM users WHERE id = 2", "DELETE FROM tags WHERE tag = 'c'", "DELETE FROM users WHERE id = 5"],
        [
            "UPDATE users SET email = 'other@example.com' WHERE id = 1",
            "UPDATE tags SET label = 'Cedar' WHERE tag = 'c'",
            "UPDATE users SET team = 'none' WHERE id = 5",
        ],
    ];
    for statements in removals {
        let mut rig = with_duplicates().reopen_with(new_engine());
        assert_eq!(rig.number("SELECT count(*) FROM users"), 300);
        let keys: Vec<String> = rig.reader.duplicated_indexes().iter().map(|index| index.key.clone()).collect();
        assert_eq!(keys, ["email", "label COLLATE NOCASE", "lower(name), team"]);
        assert_eq!(rig.reader.duplicated_indexes()[2].condition.as_deref(), Some("team <> 'none'"));
        // This is the query of the manual.
        let rows = "SELECT group_concat(id) FROM users \
                    WHERE email IN (SELECT email FROM users GROUP BY email HAVING count(*) > 1)";
        assert_eq!(rig.text(rows), "1,2");
        let third = rig.one(exec("INSERT INTO users(email) VALUES ('1@example.com')"));
        assert!(message(&third).contains("UNIQUE"), "{third:?}");
        // A search of all indexes would have ended the transaction.
        rig.ahead([exec("INSERT INTO users(email) VALUES ('more@example.com')")]).remove(0).unwrap();
        assert!(rig.machine.visible_index() < rig.machine.applied_index());
        for (removed_count, statement) in statements.into_iter().enumerate() {
            assert_eq!(duplicated(&rig), DUPLICATED_INDEXES[removed_count..]);
            rig.one(exec(statement)).unwrap();
            assert_eq!(differing(&rig.dir), [""; 0], "{statement}");
        }
        assert_eq!(duplicated(&rig), [""; 0]);
        assert_eq!(rig.number("SELECT count(*) FROM users WHERE email = '1@example.com'"), 1);
    }
}

/// The reference is SQLite's own result from the same rows, in tables without any index.
#[test]
fn statements_find_all_rows_of_a_duplicate_key() {
    let queries = [
        "SELECT id FROM users WHERE email = '1@example.com'",
        "SELECT id FROM users WHERE email IS '1@example.com'",
        "SELECT id FROM users WHERE email IN ('1@example.com', '3@example.com')",
        "SELECT id FROM users WHERE email = '1@example.com' OR name = 'User 4'",
        "SELECT id FROM users WHERE lower(name) = 'user 3' AND team = 'red' AND team <> 'none'",
        "SELECT count(*) FROM (SELECT DISTINCT email FROM users)",
        "SELECT count(DISTINCT email) FROM users",
        "SELECT count(*) FROM users AS one JOIN users AS other USING (email)",
        "SELECT count(*) FROM t LEFT JOIN users ON email = k || '@example.com'",
        "SELECT count(*) FROM users WHERE email IN (SELECT email FROM users)",
        "SELECT id FROM users WHERE email < '2' ORDER BY email DESC, name LIMIT 1",
        "SELECT tag FROM tags WHERE label = 'apple' COLLATE NOCASE",
    ];
    let writes = [
        "DELETE FROM t WHERE k = 0",
        "INSERT INTO t(v) SELECT name FROM users WHERE email = '1@example.com'",
        "CREATE TRIGGER on_t AFTER DELETE ON t BEGIN DELETE FROM tags WHERE label = 'apple' COLLATE NOCASE; END",
        "DELETE FROM t WHERE v = 'User 1'",
        "DELETE FROM users WHERE email = '1@example.com'",
    ];
    let mut rig = with_duplicates();
    let plain = rusqlite::Connection::open_in_memory().unwrap();
    let tables = "CREATE TABLE t(k INTEGER PRIMARY KEY, v); CREATE TABLE tags(tag, label); \
                  CREATE TABLE users(id INTEGER PRIMARY KEY, email TEXT, name TEXT, team TEXT)";
    plain.execute_batch([tables, &SCHEMA[6..].join(";"), &DUPLICATES.replace("bare_", "")].join(";")).unwrap();
    for write in writes {
        rig.one(exec(write)).unwrap();
        plain.execute_batch(write).unwrap();
        for query in queries.into_iter().chain(["SELECT v FROM t", "SELECT tag FROM tags"]) {
            let sql = format!(
                "WITH found(v) AS MATERIALIZED ({query}) SELECT '' || json_group_array(v ORDER BY v) FROM found"
            );
            let expected: String = plain.query_row(sql.as_str(), [], |row| row.get(0)).unwrap();
            assert_eq!(rig.text(&sql), expected, "{query}, after {write}");
        }
        assert_eq!(differing(&rig.dir), [""; 0], "{write}");
    }
    assert_eq!(duplicated(&rig), ["users_lower"]);
}

#[test]
fn no_statement_stores_a_further_duplicate() {
    let mut rig = with_duplicates();
    let setup = [
        "CREATE TABLE inbox(email)",
        "CREATE TRIGGER on_inbox AFTER INSERT ON inbox BEGIN INSERT INTO users(email) VALUES (new.email); END",
        "CREATE TABLE notes(email REFERENCES users(email))",
        "CREATE TABLE copies(tag TEXT PRIMARY KEY, label TEXT NOT NULL) WITHOUT ROWID",
        "CREATE UNIQUE INDEX copies_label ON copies(label COLLATE NOCASE)",
        "INSERT INTO notes VALUES ('1@example.com')",
        "INSERT INTO users(email) VALUES ('4@example.com') ON CONFLICT (email) DO UPDATE SET team = 'green'",
        "INSERT OR IGNORE INTO users(email) VALUES ('6@example.com')",
    ];
    assert!(rig.batch(setup.map(exec)).iter().all(Result::is_ok));
    for (statement, why) in [
        ("INSERT INTO users(email) VALUES ('4@example.com')", "UNIQUE"),
        ("UPDATE users SET email = '4@example.com' WHERE email = '6@example.com'", "UNIQUE"),
        ("UPDATE tags SET label = 'apple' WHERE tag = 'b'", "UNIQUE"),
        ("INSERT INTO inbox VALUES ('1@example.com')", "UNIQUE"),
        ("INSERT INTO copies SELECT * FROM tags", "UNIQUE"),
        ("REINDEX tags_label", "UNIQUE"),
        ("INSERT INTO notes VALUES ('nobody@example.com')", "FOREIGN KEY"),
    ] {
        let outcome = rig.one(exec(statement));
        assert!(message(&outcome).contains(why), "{statement}: {outcome:?}");
    }
    assert_eq!(rig.number("SELECT count(*) FROM users"), 300);
    assert_eq!(rig.text("SELECT team FROM users WHERE id = 4"), "green");
    assert_eq!(differing(&rig.dir), [""; 0]);
}

#[test]
fn a_replica_that_restarts_between_entries_has_the_same_costs_with_duplicates() {
    let lookup = "INSERT INTO t(v) SELECT name || random() FROM users WHERE email = '1@example.com'";
    let statements = [lookup, lookup, "DELETE FROM users WHERE id = 2", lookup, "DELETE FROM tags", lookup];
    let replicas = [false, true].map(|restarts| {
        let mut rig = with_duplicates();
        let mut steps = Vec::new();
        for statement in statements {
            if restarts {
                rig.machine.make_visible().unwrap();
                rig = rig.reopen_with(new_engine());
            }
            rig.machine.measure(true);
            rig.ahead([exec(statement)]).remove(0).unwrap();
            steps.extend(rig.machine.take_costs().iter().map(|(_, cost)| cost.sql_steps));
        }
        rig.machine.make_visible().unwrap();
        assert_eq!(rig.number("SELECT count(*) FROM t"), 7);
        (rig.digest(), rig.reader.effect_digest(), steps)
    });
    assert_eq!(replicas[0], replicas[1]);
}

#[test]
fn a_shrink_and_an_export_to_a_file_are_refused_until_the_duplicates_are_gone() {
    let mut rig = with_duplicates();
    let folder = tempfile::tempdir().unwrap();
    let shrink = |rig: &Rig| {
        let trial =
            Trial { compiler: &compiler(), live: &rig.reader, folder: &rig.dir.join("trials"), stop: &|| false };
        trial.shrink(0).map(drop).map_err(|error| chain(&error))
    };
    let export = |rig: &Rig, file: &str| {
        let exported = rig.reader.export(&Export::Database, &folder.path().join(file), &Cancellation::default());
        exported.unwrap().unwrap().map(drop).map_err(|error| error.to_string())
    };
    for refusal in [shrink(&rig), export(&rig, "refused.db")] {
        assert!(refusal.clone().unwrap_err().contains("docs/operating/repair/indexes.md"), "{refusal:?}");
    }
    assert!(rig.batch(["DELETE FROM users WHERE id < 9", "DELETE FROM tags"].map(exec)).iter().all(Result::is_ok));
    assert_eq!([shrink(&rig), export(&rig, "accepted.db")], [Ok(()), Ok(())]);
}

#[test]
fn many_known_duplicates_hide_no_later_damage_from_the_scrubber() {
    let mut rig = damaged("UPDATE bare_users SET email = 'same' WHERE id < 200").reopen_with(new_engine());
    rig.one(move_to_new_engine()).unwrap();
    let rig =
        changed_without_indexes(rig, "UPDATE bare_users SET name = 'Ada' WHERE id = 300").reopen_with(new_engine());
    assert_eq!(rig.reader.indexes_to_repair("users", &|| false).unwrap(), ["users_lower", "users_name"]);
}

#[test]
fn a_read_that_fails_on_an_index_is_told_from_one_that_fails_on_damaged_pages() {
    let rig = damaged(WRONG_ENTRIES);
    let fault = rig.reader.query("q", b"SELECT name FROM users WHERE email = '9@example.com'").unwrap_err();
    assert!(fault.is_inconsistency, "{fault:?}");
    rig.reader.check_pages(&|| false).unwrap();

    let shared_pages = "PRAGMA writable_schema = ON; \
        UPDATE sqlite_schema SET rootpage = (SELECT rootpage FROM sqlite_schema WHERE name = 'users') WHERE name = 't'";
    let database = Database::open_writer(&rig.dir.join("machine.db")).unwrap();
    database.host().set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, false).unwrap();
    database.host().execute_batch(format!("{shared_pages}; PRAGMA schema_version = 1000")).unwrap();
    assert_eq!(rig.reader.check_pages(&|| false).unwrap_err().kind, FaultKind::Damaged);
}

#[test]
fn duplicates_follow_a_migration_that_renames_their_table() {
    for deletion in ["DELETE FROM people WHERE id = 1", "DELETE FROM people WHERE id = 2"] {
        let mut rig = with_duplicates();
        rig.one(exec("ALTER TABLE tags RENAME TO labels")).unwrap();
        assert_eq!(rig.reader.duplicated_indexes()[1].table, "labels");
        let migration = Probe { schema: 2, init: ["ALTER TABLE users RENAME TO people", ""], ..PROBE };
        rig.install(&migration.build(), false);
        assert_eq!(duplicated(&rig)[0], "sqlite_autoindex_people_1");
        rig.one(exec(deletion)).unwrap();
        assert_eq!(differing(&rig.dir), [""; 0]);
        assert_eq!(duplicated(&rig), DUPLICATED_INDEXES[1..]);
    }
}

#[test]
fn the_scrubber_asks_for_a_repair_only_while_one_would_change_something() {
    let mut rig = damaged(&format!("{WRONG_ENTRIES}; {DUPLICATES}"));
    assert_eq!(rig.reader.indexed_tables().unwrap(), ["t", "tags", "users"]);
    let to_repair = |rig: &Rig, table| rig.reader.indexes_to_repair(table, &|| false).unwrap();
    assert_eq!(to_repair(&rig, "t"), [""; 0]);
    assert_eq!(to_repair(&rig, "tags"), ["tags_label"]);
    rig.one(Body::RepairIndexes(RepairIndexes {})).unwrap();
    assert_eq!(duplicated(&rig), DUPLICATED_INDEXES);
    assert_eq!([to_repair(&rig, "tags"), to_repair(&rig, "users"), to_repair(&rig, "dropped")], [[""; 0]; 3]);
}

#[test]
fn a_comparison_ends_when_it_is_stopped() {
    let many_rows = "WITH RECURSIVE n(i) AS (SELECT 1000 UNION ALL SELECT i + 1 FROM n WHERE i < 6000) \
                     INSERT INTO users SELECT i, i, i, 'red' FROM n";
    let rig = damaged(&format!("{many_rows}; UPDATE bare_users SET email = 'last' WHERE id = 6000"));
    assert_eq!(rig.reader.indexes_to_repair("users", &|| true).unwrap(), [""; 0]);
    assert_eq!(rig.reader.indexes_to_repair("users", &|| false).unwrap(), ["sqlite_autoindex_users_1"]);
}

#[test]
fn a_column_that_cannot_be_computed_blocks_no_move() {
    let broken_column = "PRAGMA writable_schema = ON; \
        UPDATE sqlite_schema SET sql = replace(sql, 'team TEXT', 'team TEXT, doc TEXT AS (json(name))') WHERE name = 'users'";
    let mut rig = damaged(&format!("{WRONG_ENTRIES}; {broken_column}")).reopen_with(new_engine());
    assert!(compare_indexes_in_folder(&rig.dir).unwrap().is_incomplete);
    rig.one(move_to_new_engine()).unwrap();
    assert_eq!(rig.number("SELECT id FROM users WHERE email = 'new@example.com'"), 7);
}

/// The insertion was acknowledged under the earlier engine, whose index lacked the other row.
#[test]
fn a_stand_in_repairs_the_indexes_only_at_the_entry_that_fails_on_them() {
    let rig = damaged(WRONG_ENTRIES);
    let stands_in = Some(rig.next()..=rig.next() + 2);
    let mut rig = rig.reopen_with(MachineOptions { stands_in, ..new_engine() });
    let outcomes = rig.batch([
        exec("INSERT INTO users VALUES (1000, 'new@example.com', 'Grace', 'blue')"),
        exec("DELETE FROM tags WHERE tag = 'b'"),
        exec("INSERT INTO t VALUES (2, 'two')"),
        move_to_new_engine(),
    ]);
    assert!(outcomes.len() == 4 && outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!(differing(&rig.dir), [""; 0]);
    assert_eq!(duplicated(&rig), ["sqlite_autoindex_users_1"]);
    assert_eq!(rig.number("SELECT count(*) FROM tags"), 2);
}

#[test]
fn an_entry_that_fails_with_sound_files_halts_the_machine_after_the_entries_before_it() {
    let failpoint = Some(Failpoint { text: "boom".to_owned(), how: "inconsistency".to_owned() });
    let mut rig = Rig::probe().reopen_with(MachineOptions { failpoint, ..MachineOptions::default() });
    let failing = rig.next() + 1;
    let outcomes = rig.batch(["one", "boom", "two"].map(|text| exec(&format!("INSERT INTO t(v) VALUES ('{text}')"))));
    assert_eq!(outcomes.len(), 1);
    assert_eq!(rig.machine.waits_for(), Some(WaitReason::FailedEntry(failing)));
    let mut rig = rig.reopen();
    assert_eq!(rig.text("SELECT group_concat(v) FROM t"), "one");
    let mut skipped = entry(failing, command(failing, exec("INSERT INTO t(v) VALUES ('boom')")));
    telegraft_machine::mark_skipped(&mut skipped);
    assert!(rig.machine.apply(&[skipped]).unwrap()[0].is_err());
}

#[test]
fn data_that_rebuilds_have_set_aside_is_taken_back_with_its_kept_state() {
    let folder = tempfile::tempdir().unwrap();
    let snapshots = SnapshotFolder::new(folder.path());
    let mut rig = Rig::at(folder.path());
    rig.install(&PROBE.build(), false);
    rig.install(&Probe { schema: 2, ..PROBE }.build(), false);
    let snapshot = snapshots.take(&rig.reader, 0).unwrap().unwrap();
    snapshots.complete(&snapshot).unwrap();
    let first_index = snapshot.index + 1;
    rig.one(exec("INSERT INTO t VALUES (1, 'after the snapshot')")).unwrap();
    drop(rig);
    for trusted in [u64::MAX, 0] {
        snapshots.set_data_aside(trusted).unwrap();
        snapshots.rebuild(first_index).unwrap();
        assert_eq!(Rig::at(folder.path()).machine.applied_index(), trusted.min(first_index - 1));
    }
    snapshots.take_back_data(first_index).unwrap();
    let rig = Rig::at(folder.path());
    assert_eq!(rig.text("SELECT v FROM t"), "after the snapshot");
    assert!(!rig.reader.lacks_kept_state().unwrap() && snapshots.can_rebuild(None, first_index).unwrap());
}
