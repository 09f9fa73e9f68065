//! SQL statements of people: what they see, what is refused, and where a result ends.

use std::{sync::mpsc, time::Duration};

use telegraft_machine::{
    MachineReader, SelectError, SelectResult, SnapshotFolder, Value,
    trial::{Trial, TrialError},
};
use telegraft_ports::{Cancellation, MachineFault};
use telegraft_raft::Index;

use crate::{
    probe::{PROBE, Probe, Rig, call, compiler},
    trial::LoggedRig,
};

impl Rig {
    fn select(&self, sql: &str) -> Result<SelectResult, SelectError> {
        let (index, selected) = self.reader.select(sql, &Cancellation::default()).unwrap().expect("not canceled");
        assert_eq!(index, self.reader.applied_index());
        selected
    }
}

fn text(text: &str) -> Value {
    Value::Text(text.to_owned())
}

#[test]
fn a_statement_returns_the_values_with_their_types() {
    let mut rig = Rig::probe();
    rig.one(call("exec", "INSERT INTO t VALUES (1, 'a'), (2, NULL)")).unwrap();
    let selected = rig.select("SELECT k, v, k + 0.5 AS half, x'00ff' FROM t ORDER BY k; -- and no more").unwrap();
    assert_eq!(selected.rows.columns, ["k", "v", "half", "x'00ff'"]);
    let blob = || Value::Blob(vec![0, 255]);
    let rows = [Value::Integer(1), text("a"), Value::Real(1.5), blob(), Value::Integer(2), Value::Null];
    assert_eq!(selected.rows.values, [&rows[..], &[Value::Real(2.5), blob()]].concat());
    assert!(selected.complete);
    let none = rig.select("SELECT k FROM t WHERE k > 5").unwrap();
    assert_eq!((none.rows.columns.len(), none.rows.values.len(), none.complete), (1, 0, true));
    assert_eq!(Rig::empty().select("SELECT 7").unwrap().rows.values, [Value::Integer(7)], "no module is needed");
}

#[test]
fn people_see_the_plan_of_a_read_or_a_write_without_running_it() {
    let mut rig = Rig::probe();
    rig.one(call("exec", "INSERT INTO t VALUES (1, 'a')")).unwrap();
    let deletion = "DELETE FROM t WHERE length(v) = 1";
    for (sql, step) in [
        ("SELECT * FROM t WHERE length(v) = ?", "SCAN t"),
        ("UPDATE t SET v = ?1 WHERE k = ?2;", "SEARCH t USING"),
        ("SELECT id FROM _telegraft_files", "CONSTANT ROW"),
        (deletion, "SCAN t"),
    ] {
        let plan = rig.select(&format!("/* why? */ explain Query plan {sql}")).unwrap().rows;
        assert_eq!(plan.columns, ["id", "parent", "notused", "detail"]);
        assert!(format!("{:?}", plan.values).contains(step), "{sql}: {plan:?}");
    }
    for sql in [
        &format!(" {deletion}"),
        "EXPLAIN SELECT 1",
        "EXPLAIN QUERY PLAN",
        "EXPLAIN QUERY PLAN PRAGMA query_only = 0",
        "EXPLAIN QUERY PLAN DROP TABLE t",
        "EXPLAIN QUERY PLAN SELECT * FROM _telegraft_meta",
        "EXPLAIN QUERY PLAN SELECT * FROM pragma_table_list",
        "EXPLAIN QUERY PLAN SELECT changes()",
    ] {
        let refused = rig.select(sql);
        assert!(matches!(refused, Err(SelectError::Denied(_))), "{sql}: {refused:?}");
    }
    let two_statements = rig.select("EXPLAIN QUERY PLAN SELECT 1; DELETE FROM t");
    assert!(matches!(two_statements, Err(SelectError::Invalid(_))), "{two_statements:?}");
    assert_eq!(rig.number("SELECT count(*) FROM t"), 1);
}

#[test]
fn what_a_read_of_a_module_may_not_do_is_denied() {
    let rig = Rig::probe();
    for sql in [
        "INSERT INTO t VALUES (2, 'b')",
        "WITH x AS (SELECT 1) DELETE FROM t RETURNING k",
        "CREATE TABLE u(x)",
        "SELECT * FROM _telegraft_meta",
        "SELECT * FROM \"_TELEGRAFT_sessions\"",
        "SELECT name FROM sqlite_schema",
        "SELECT * FROM pragma_table_list",
        "PRAGMA table_info(t)",
        "BEGIN",
        "ATTACH ':memory:' AS m",
        "SELECT load_extension('x')",
    ] {
        let refused = rig.select(sql);
        assert!(matches!(refused, Err(SelectError::Denied(_))), "{sql}: {refused:?}");
    }
    for (sql, words) in [
        ("SELEC 1", "near \"SELEC\": syntax error"),
        ("SELECT * FROM users", "no such table: users"),
        ("SELECT neither FROM t", "no such column: neither"),
        ("SELECT 1; SELECT 2", "one statement at a time"),
        ("-- nothing", "the statement is empty"),
        ("SELECT ?1", ""),
        ("SELECT 'a\0b'", ""),
    ] {
        match rig.select(sql) {
            Err(SelectError::Invalid(why)) => assert!(why.contains(words), "{sql}: {why}"),
            other => panic!("{sql}: {other:?}"),
        }
    }
    assert_eq!(rig.number("SELECT count(*) FROM t"), 0);
}

#[test]
fn a_result_that_is_too_large_ends_with_its_last_whole_row() {
    let rig = Rig::probe();
    let numbers = |to: u32, columns: &str| {
        rig.select(&format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {to}) SELECT {columns} FROM n"
        ))
    };
    let all = numbers(100_000, "i, i").unwrap();
    assert_eq!((all.rows.values.len(), all.complete), (200_000, true));
    let cut = numbers(100_001, "i, i").unwrap();
    assert_eq!((cut.rows, cut.complete), (all.rows, false));
    // The second value of the 17th row is beyond 16 MiB.
    let long = numbers(30, "i, hex(zeroblob(500000))").unwrap();
    assert_eq!((long.rows.values.len(), long.complete), (2 * 16, false));
    assert_eq!(long.rows.values[30], Value::Integer(16));
}

#[test]
fn a_statement_ends_with_its_caller() {
    let rig = Rig::probe();
    let endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
    let reader = rig.reader.clone();
    let cancellation = Cancellation::default();
    let canceled = cancellation.clone();
    let (send, ended) = mpsc::channel();
    let thread = std::thread::spawn(move || send.send(reader.select(endless, &canceled)).unwrap());
    assert!(ended.recv_timeout(Duration::from_millis(100)).is_err(), "it has ended by itself");
    cancellation.cancel();
    assert!(matches!(ended.recv_timeout(Duration::from_secs(30)), Ok(Ok(None))));
    thread.join().unwrap();
    // Its connection is usable again, also if nobody cancels.
    assert!(rig.select("SELECT k FROM t").unwrap().complete);
    assert!(matches!(rig.select(endless), Err(SelectError::TooMuchWork(_))));
}

#[test]
fn the_schema_has_the_columns_of_the_modules_tables_and_its_views() {
    let mut rig = Rig::empty();
    assert_eq!(rig.reader.columns().unwrap().1.rows.values, []);
    let tables = "CREATE TABLE pairs(a TEXT NOT NULL, b, c INTEGER AS (b + 1), PRIMARY KEY (a, b)) WITHOUT ROWID";
    rig.install(&Probe { init: [tables, ""], ..PROBE }.build(), false);
    rig.one(call("exec", "CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, at REAL)")).unwrap();
    rig.one(call("exec", "CREATE VIEW late AS SELECT id FROM t WHERE at > 5")).unwrap();
    let (index, selected) = rig.reader.columns().unwrap();
    assert_eq!((index, selected.complete), (rig.reader.applied_index(), true));
    assert_eq!(selected.rows.columns, ["table", "column", "definition"]);
    let expected = [
        ["pairs", "a", "TEXT NOT NULL PRIMARY KEY"],
        ["pairs", "b", "NOT NULL PRIMARY KEY"],
        ["pairs", "c", "INTEGER"],
        ["t", "id", "INTEGER PRIMARY KEY"],
        ["t", "at", "REAL"],
    ];
    let view = [text("late"), Value::Null, text("CREATE VIEW late AS SELECT id FROM t WHERE at > 5")];
    let rows: Vec<Value> = expected.into_iter().flatten().map(text).chain(view).collect();
    assert_eq!(selected.rows.values, rows);
}

impl LoggedRig {
    fn at<T>(&self, index: Index, on: impl FnOnce(&MachineReader) -> Result<T, MachineFault>) -> Result<T, TrialError> {
        let folder = self.rig.dir.join("trials");
        let compiler = compiler();
        Trial { compiler: &compiler, live: &self.rig.reader, folder: &folder, stop: &|| false }
            .with_state_at(&self.log, index, on)
    }

    fn take_snapshot(&self) {
        let snapshots = SnapshotFolder::new(&self.rig.dir);
        let info = snapshots.take(&self.rig.reader, 0).unwrap().expect("a snapshot");
        snapshots.complete(&info).unwrap();
    }
}

#[test]
fn an_older_state_is_the_one_that_the_machine_had() {
    let mut logged = LoggedRig::probe();
    let mut had = vec![(2, logged.rig.digest())];
    for k in 1..=8 {
        logged.insert(k);
        had.push((logged.rig.reader.applied_index(), logged.rig.digest()));
        if k == 3 || k == 6 {
            logged.take_snapshot(); // at index 5 and 8
        }
    }
    let check = |logged: &LoggedRig, from: Index| {
        for (index, digest) in had.iter().filter(|(index, _)| *index >= from) {
            let seen = logged.at(*index, |reader| {
                assert_eq!(reader.state_digest()?, (*index, digest.clone()));
                Ok(reader.select("SELECT count(*) FROM t", &Cancellation::default())?.expect("not canceled").1)
            });
            assert_eq!(seen.unwrap().unwrap().rows.values, [Value::Integer(*index as i64 - 2)], "at {index}");
        }
    };
    check(&logged, 2);
    let before = logged.at(1, |reader| reader.select("SELECT k FROM t", &Cancellation::default())).unwrap().unwrap();
    assert_eq!(before.1, Err(SelectError::Invalid("no such table: t".to_owned())));
    let beyond = logged.at(11, |_| Ok(())).unwrap_err();
    assert!(matches!(beyond, TrialError::NotKept { index: 11, oldest: 1, newest: 10 }), "{beyond}");

    logged.log.compact(5).unwrap();
    check(&logged, 5);
    let gone = logged.at(4, |_| Ok(())).unwrap_err();
    assert!(matches!(gone, TrialError::NotKept { index: 4, oldest: 5, newest: 10 }), "{gone}");
    let damage = |index| std::fs::write(SnapshotFolder::new(&logged.rig.dir).database_file(index), "").unwrap();
    damage(8);
    check(&logged, 5);
    damage(5);
    let damaged = logged.at(10, |_| Ok(())).unwrap_err();
    assert!(matches!(damaged, TrialError::Damaged { index: 5 }), "{damaged}");
    SnapshotFolder::new(&logged.rig.dir).keep_only(&[]).unwrap();
    let none = logged.at(10, |_| Ok(())).unwrap_err();
    assert!(matches!(none, TrialError::NoSnapshot { first: 6 }), "{none}");
    logged.nothing_is_left();
}

/// Each statement of the list is a write. It has its first value or its number of changed rows, or a part of its error.
/// The test library of each language runs the same list.
#[test]
fn statements_have_the_results_of_native_tests() {
    let mut rig = Rig::empty();
    rig.install(&PROBE.build(), false);
    let listed = include_str!("../../../tools/author/tests/statements.json").lines();
    for (sql, expected) in listed.filter_map(|line| line.strip_prefix("  \"")?.rsplit_once("\": ")) {
        let sql = sql.replace('\\', "");
        let expected = expected.trim_end_matches(',');
        let outcome = rig.one(call(if sql.starts_with("SELECT") { "query" } else { "exec" }, &sql));
        match expected.parse::<i64>() {
            Ok(number) => assert_eq!(crate::probe::number(&outcome), number, "{sql}"),
            Err(_) => {
                let message = outcome.expect_err(&sql).message();
                assert!(message.contains(expected.trim_matches('"')), "{sql}: {message}");
            }
        }
    }
}
