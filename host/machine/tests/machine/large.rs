//! Large machines: the limits of migrations, shrinking, and backups without deleted rows.

use std::{fs, path::Path, time::Instant};

use rusqlite::Connection;
use telegraft_machine::{
    BackupLabel, back_up, bootstrap_from_backup, read_backup,
    trial::{ShrunkCopy, Trial, file_bytes},
};
use telegraft_ports::{Digest, Machine as _, Outcome, chain};
use telegraft_proto::internal::{Activate, Command, Limits, Rollback, command::Body, rollback::Way};
use telegraft_sqlite::checksums;

use crate::{
    probe::{PROBE, Probe, Rig, activation, call, command, compiler, entry, message, set, whole},
    trial::LoggedRig,
};

/// Begins a statement with the table `n`, whose column `i` counts from 1.
fn counting(rows: u32, rest: &str) -> String {
    format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {rows}) {rest}")
}

fn digest(probe: &Probe) -> bytes::Bytes {
    Digest::of(&probe.build()).0.to_vec().into()
}

fn back_to(probe: &Probe, way: Way, limits_grow: bool) -> Body {
    Body::Rollback(Rollback { digest: digest(probe), way: way.into(), limits_grow, ..Rollback::default() })
}

fn second() -> Probe {
    Probe { version: "2.0.0", schema: 2, ..PROBE }
}

#[test]
fn the_limits_of_a_migration_grow_with_the_data_if_its_entry_says_so() {
    let mut rig = Rig::probe();
    for _ in 0..8 {
        rig.one(call("exec", counting(50_000, "INSERT INTO t(v) SELECT NULL FROM n"))).unwrap();
    }
    let new = Probe {
        init: ["ALTER TABLE t ADD COLUMN w DEFAULT 1", ""],
        downgrade: "CREATE INDEX by_w ON t(w)",
        ..second()
    };
    rig.one(whole(&new.build())).unwrap();
    rig.one(set(Limits { sql_steps: 750_000, ..Limits::default() })).unwrap();
    let activate = |limits_grow| Body::Activate(Activate { digest: digest(&new), limits_grow, ..Activate::default() });
    assert!(message(&rig.one(activate(false))).contains("sql_steps"));
    rig.one(activate(true)).unwrap();
    assert!(message(&rig.one(back_to(&PROBE, Way::Unspecified, false))).contains("sql_steps"));
    rig.one(back_to(&PROBE, Way::Unspecified, true)).unwrap();
    assert_eq!(rig.reader.limits().unwrap().limits.sql_steps, 750_000);
    assert!(message(&rig.one(call("exec", "REINDEX by_w"))).contains("sql_steps"), "a write has the usual limits");
}

#[test]
fn a_batch_ends_once_before_the_migration_of_a_large_machine() {
    let mut rig = Rig::probe();
    rig.one(whole(&second().build())).unwrap();
    let later = Instant::now() + std::time::Duration::from_secs(3_600);
    let small = entry(rig.next(), command(rig.next(), activation(&second().build(), false)));
    assert_eq!(rig.machine.apply_until(&[small], later).unwrap().0.len(), 1);

    rig.one(call("exec", counting(2_000, "INSERT INTO t(v) SELECT i || hex(zeroblob(300)) FROM n"))).unwrap();
    let bodies = [call("m", ""), back_to(&PROBE, Way::KeptState, true), call("m", "")];
    let entries: Vec<_> = bodies.into_iter().zip(rig.next()..).map(|(body, i)| entry(i, command(i, body))).collect();
    let (outcomes, is_cut) = rig.machine.apply_until(&entries, later).unwrap();
    assert!(outcomes.len() == 1 && is_cut && rig.machine.is_next_long());
    let (outcomes, is_cut) = rig.machine.apply_until(&entries[1..], later).unwrap();
    assert!(outcomes.len() == 2 && outcomes.iter().all(Result::is_ok) && !is_cut && !rig.machine.is_next_long());
}

/// Two replicas of one machine. The first one is shrunk.
struct Twins([LoggedRig; 2]);

impl Twins {
    /// Applies an entry of feature level 10, and checks that both replicas give the same outcome at the same cost.
    fn one(&mut self, body: &Body) -> Outcome {
        let [one, other] = self.0.each_mut().map(|logged| {
            logged.rig.machine.measure(true);
            let outcome = logged.command(Command { origin: 7, ..command(logged.rig.next(), body.clone()) });
            let costs = logged.rig.machine.take_costs().into_iter().map(|(_, cost)| (cost.fuel, cost.sql_steps));
            (outcome, costs.collect::<Vec<_>>(), logged.rig.reader.effect_digest())
        });
        assert_eq!(one, other, "{body:?}");
        one.0
    }

    fn run(&mut self, statements: &[&str]) {
        for sql in statements {
            let outcome = self.one(&call("exec", sql));
            assert!(outcome.is_ok(), "{sql}: {}", message(&outcome));
        }
    }

    fn assert_equal_states(&self) {
        assert_eq!(self.0[0].rig.digest(), self.0[1].rig.digest());
    }
}

fn with_trial<T>(logged: &LoggedRig, run: impl FnOnce(&Trial<'_>) -> T) -> T {
    let folder = logged.rig.dir.join("trials");
    let compiler = compiler();
    run(&Trial { compiler: &compiler, live: &logged.rig.reader, folder: &folder, stop: &|| false })
}

fn begin_shrinking(logged: &LoggedRig) -> ShrunkCopy {
    with_trial(logged, |trial| trial.shrink(0)).unwrap()
}

/// Returns whether the database was replaced, or the error's text.
fn replace(logged: &mut LoggedRig, copy: &mut ShrunkCopy) -> Result<bool, String> {
    logged.rig.machine.close().unwrap();
    let replaced = with_trial(logged, |trial| copy.replace(trial, &logged.log));
    logged.rig.machine.apply(&[]).unwrap();
    replaced.map(|replaced| replaced.is_some()).map_err(|error| chain(&error))
}

fn definitions(file: &Path) -> Vec<(i64, String, Option<String>)> {
    let conn = Connection::open(file).unwrap();
    let mut statement = conn.prepare("SELECT rowid, name, sql FROM sqlite_schema").unwrap();
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?))).unwrap();
    rows.collect::<Result<_, _>>().unwrap()
}

const SCHEMA: [&str; 15] = [
    "CREATE TABLE keyless(a, b)",
    "CREATE VIEW early AS SELECT rowid AS id, a FROM keyless",
    "CREATE TABLE hidden(rowid, oid, _rowid_)",
    "CREATE TABLE gone(id INTEGER PRIMARY KEY AUTOINCREMENT)",
    "CREATE TABLE named(name TEXT COLLATE NOCASE PRIMARY KEY, n, root AS (sqrt(n)) STORED, d AS (n || name)) WITHOUT ROWID",
    "CREATE TRIGGER first AFTER INSERT ON keyless WHEN new.b = 'new' BEGIN INSERT INTO hidden VALUES (1, 1, 1); END",
    "CREATE INDEX one ON named(n, upper(name)) WHERE n > 5",
    "CREATE TABLE wide(id INTEGER PRIMARY KEY, text TEXT CHECK (text <> ''), at INT DEFAULT (unixepoch())) STRICT",
    "CREATE INDEX other ON named(n, lower(name))",
    "CREATE TRIGGER second AFTER INSERT ON keyless WHEN new.b = 'new' BEGIN INSERT INTO hidden VALUES (2, 2, 2); END",
    "CREATE TABLE old(a UNIQUE, b REFERENCES t(k))",
    "ALTER TABLE old RENAME TO renamed",
    "CREATE INDEX by_at ON wide(at) -- a comment",
    "INSERT INTO gone VALUES (5)",
    "DROP TABLE gone",
];

#[test]
fn a_shrunk_replica_and_an_unshrunk_one_keep_equal_results_charges_and_digests() {
    let mut twins = Twins([LoggedRig::probe(), LoggedRig::probe()]);
    twins.run(&SCHEMA);
    twins.run(&[
        &counting(3_000, "INSERT INTO keyless SELECT i, 'ERASED' || i FROM n"),
        &counting(100, "INSERT INTO hidden SELECT i, i, i FROM n"),
        &counting(500, "INSERT INTO named SELECT 'Name' || i, i FROM n"),
        // More pages than the cache of the copy holds. Shrunk, they are 1,000 fewer.
        &counting(18_000, "INSERT INTO wide(text) SELECT iif(i % 3, 'kept', 'ERASED') || hex(zeroblob(450)) FROM n"),
        "DELETE FROM wide WHERE id % 3 = 0",
        "DELETE FROM keyless WHERE a % 7 > 0",
        "UPDATE keyless SET b = 1",
        "DELETE FROM hidden WHERE oid % 2",
        "ALTER TABLE keyless ADD COLUMN later DEFAULT 'short records'",
    ]);
    twins.one(&whole(&second().build())).unwrap();
    twins.one(&activation(&second().build(), false)).unwrap();
    twins.0[0].rig.machine.make_durable().unwrap();
    let before = file_bytes(&twins.0[0].rig.reader);
    let mut copy = begin_shrinking(&twins.0[0]);
    twins.run(&["INSERT INTO keyless VALUES ('while it is copied', 'new', 1)"]);
    with_trial(&twins.0[0], |trial| copy.catch_up(trial, &twins.0[0].log)).unwrap();
    twins.run(&["INSERT INTO keyless VALUES ('at the end', 'new', 2)"]);
    assert_eq!(replace(&mut twins.0[0], &mut copy), Ok(true));
    drop(copy);

    let dir = twins.0[0].rig.dir.clone();
    let after = file_bytes(&twins.0[0].rig.reader);
    let bytes_max = before.database_bytes / 4 * 3;
    assert!(after.database_bytes < bytes_max && after.kept_bytes < bytes_max, "{before:?}, {after:?}");
    assert_eq!(definitions(&dir.join("machine.db")), definitions(&twins.0[1].rig.dir.join("machine.db")));
    for file in fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path()) {
        if file.extension().is_some_and(|extension| extension == "db") {
            let bytes = fs::read(&file).unwrap();
            assert_eq!((checksums::first_damaged_page(&*bytes, || ()).unwrap(), bytes[20]), (None, 4), "{file:?}");
            assert!(!has(&bytes, "ERASED"), "{file:?}");
        }
    }
    twins.assert_equal_states();
    for sql in ["SELECT sum(id * a) FROM early", "SELECT group_concat(name) FROM named WHERE n > 490"] {
        twins.one(&call("q", sql)).unwrap();
    }
    twins.run(&[
        "INSERT INTO keyless VALUES (0, 'new', 3)",
        "DELETE FROM hidden WHERE oid % 4",
        "DELETE FROM sqlite_sequence",
        "CREATE TABLE dbstat(a)",
        "ALTER TABLE wide ADD COLUMN checked INT DEFAULT 1 CHECK (checked > 0)",
        "CREATE TABLE counted(id INTEGER PRIMARY KEY AUTOINCREMENT)",
        "DROP INDEX one",
        "ALTER TABLE keyless RENAME COLUMN a TO z",
        "DROP TABLE renamed",
    ]);
    twins.assert_equal_states();
    let [shrunk, other] = twins.0.each_mut().map(|logged| {
        logged.one(call("exec", "ALTER TABLE wide ADD COLUMN at_level_9 INT CHECK (at_level_9 > 0)")).unwrap();
        logged.rig.machine.take_costs()[0].1.sql_steps
    });
    assert!(shrunk < other, "the entries of older hosts are still charged for pages");
    twins.one(&back_to(&PROBE, Way::KeptState, true)).unwrap();
    twins.run(&["INSERT INTO keyless VALUES (0, 'new', 4)"]);
    twins.assert_equal_states();
}

fn has(bytes: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(text)
}

/// A machine that has had rows with the word `ERASED`, in pages that are free now and beside rows that are left.
fn after_deletions(mut logged: LoggedRig) -> LoggedRig {
    logged.install(&PROBE);
    let rows =
        counting(3_000, "INSERT INTO t SELECT i, iif(i % 50, 'ERASED', 'left') || i || hex(zeroblob(50)) FROM n");
    for sql in [&rows, "DELETE FROM t WHERE k % 50"] {
        logged.one(call("exec", sql)).unwrap();
    }
    logged
}

#[test]
fn a_shrink_that_fails_or_is_interrupted_loses_nothing() {
    let mut logged = after_deletions(LoggedRig::empty());
    logged.install(&second());
    let full = with_trial(&logged, |trial| trial.shrink(u64::MAX)).err().unwrap();
    assert!(chain(&full).contains("free disk space"), "{full}");
    let folder = logged.rig.dir.join("trials");
    let compiler = compiler();
    assert!(
        Trial { compiler: &compiler, live: &logged.rig.reader, folder: &folder, stop: &|| true }.shrink(0).is_err()
    );
    logged.nothing_is_left();

    let mut copy = begin_shrinking(&logged);
    logged.one(back_to(&PROBE, Way::KeptState, true)).unwrap();
    assert!(replace(&mut logged, &mut copy).unwrap_err().contains("try again"));

    let mut copy = begin_shrinking(&logged);
    let other = Connection::open(logged.rig.dir.join("machine.db")).unwrap();
    other.execute_batch("SELECT count(*) FROM t").unwrap();
    assert_eq!(replace(&mut logged, &mut copy), Ok(false), "another connection has the file open");
    drop(other);
    logged.insert(1);
    let state = logged.fingerprint();
    let after_crash = |dir: &Path| {
        let to = tempfile::tempdir().unwrap();
        for name in ["machine.db", "machine.db-wal"].into_iter().filter(|name| dir.join(name).exists()) {
            fs::copy(dir.join(name), to.path().join(name)).unwrap();
        }
        Rig::at(to.path()).digest()
    };
    logged.rig.machine.close().unwrap();
    assert_eq!(after_crash(&logged.rig.dir), state.1);
    assert!(with_trial(&logged, |trial| copy.replace(trial, &logged.log)).unwrap().is_some());
    assert_eq!((after_crash(&logged.rig.dir), logged.fingerprint()), (state.1.clone(), state));
    logged.insert(2);
}

#[test]
fn a_database_without_checksums_stays_without_them() {
    let folder = tempfile::tempdir().unwrap();
    let new = Rig::empty();
    let file = folder.path().join("machine.db");
    let conn = Connection::open(&file).unwrap();
    for sql in definitions(&new.dir.join("machine.db")).into_iter().filter_map(|(_, _, sql)| sql) {
        conn.execute_batch(sql.as_str()).unwrap();
    }
    conn.execute_batch(
        "PRAGMA application_id = 0x54475246; PRAGMA user_version = 3;
         INSERT INTO _telegraft_meta VALUES (1, 0, 0, 0, 0, 0, zeroblob(32), 0, 0)",
    )
    .unwrap();
    drop(conn);
    let mut logged = after_deletions(LoggedRig { rig: Rig::at(folder.path()), ..LoggedRig::empty() });
    let state = logged.fingerprint();
    let mut copy = begin_shrinking(&logged);
    assert_eq!(replace(&mut logged, &mut copy), Ok(true));
    let bytes = fs::read(&file).unwrap();
    assert!(bytes[20] == 0 && bytes[63] == 3 && !has(&bytes, "ERASED"));
    assert_eq!(logged.fingerprint(), state);
}

#[test]
fn a_backup_has_no_deleted_bytes_also_in_its_kept_states() {
    let mut logged = after_deletions(LoggedRig::empty());
    logged.install(&second());
    let [scratch, folder] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut bytes = Vec::new();
    back_up(&logged.rig.reader, scratch.path(), 0, BackupLabel::new("c", "m"), &mut bytes, &|| false).unwrap();
    assert!(has(&bytes, "left50") && !has(&bytes, "ERASED"));

    bootstrap_from_backup(folder.path(), &read_backup(&*bytes, Some((folder.path(), 0))).unwrap(), 1, 0).unwrap();
    let mut restored = Rig::at(folder.path());
    for rig in [&mut logged.rig, &mut restored] {
        rig.one(call("exec", "DELETE FROM t")).unwrap();
        rig.one(back_to(&PROBE, Way::KeptState, true)).unwrap();
        assert_eq!(rig.number("SELECT count(*) FROM t"), 60);
    }
    assert_eq!(restored.digest(), logged.rig.digest());
}
