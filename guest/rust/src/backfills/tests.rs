//! Backfills in a [`TestMachine`].

use std::time::Duration;

use super::*;
use crate::{Context, Downgrade, Migration, Module, Store, TestMachine, continue_backfills, downgrade, migrate};

const VISITS: Backfill = Backfill::update("visits", "cells", "sheet, n", "visits = visits + 1 -- once").step_rows(7);
const COPIES: Backfill = Backfill::run("copies", "cells", "sheet, n", copy).step_rows(16);

const MIGRATIONS: &[Migration] = &[
    Migration::new(&[
        "CREATE TABLE cells (sheet TEXT COLLATE NOCASE, n, is_bad, PRIMARY KEY (sheet, n)) WITHOUT ROWID",
    ]),
    Migration::new(&["ALTER TABLE cells ADD COLUMN visits DEFAULT 0", "CREATE TABLE copies (visits)"])
        .backfills(&[VISITS, COPIES])
        .down(&["ALTER TABLE cells DROP COLUMN visits", "DROP TABLE copies"]),
    Migration::new(&["ALTER TABLE cells DROP COLUMN visits"]),
];

fn copy(cx: &Command<'_>, batch: &str) -> Result<(), Failure> {
    if cx.query_value::<i64>(&format!("SELECT 1 FROM cells WHERE is_bad AND {batch}"), params![])?.is_some() {
        return Err(Failure::internal("a bad cell"));
    }
    cx.execute(&format!("INSERT INTO copies SELECT visits FROM cells WHERE {batch}"), params![])?;
    Ok(())
}

struct Sheets<const SCHEMA: usize>;

impl<const SCHEMA: usize> Module for Sheets<SCHEMA> {
    const NAME: &'static str = "sheets";
    const VERSION: &'static str = "1";
    const SCHEMA: u32 = SCHEMA as u32;
    const SERVICE: &'static [u8] = &[];

    fn init(store: &dyn Store, context: &Context, from_schema: Option<u32>) -> Result<(), Failure> {
        migrate("sheets", &Command::new(store, context), from_schema, &MIGRATIONS[..SCHEMA])
    }

    fn apply(store: &dyn Store, context: &Context, method: &str, command: &[u8]) -> Result<Vec<u8>, Failure> {
        continue_backfills(&Command::new(store, context), method, command, &MIGRATIONS[..SCHEMA]).unwrap()
    }

    fn query(_: &dyn Store, _: &Context, _: &str, _: &[u8]) -> Result<Vec<u8>, Failure> {
        Ok(Vec::new())
    }
}

impl Downgrade for Sheets<2> {
    fn downgrade(store: &dyn Store, context: &Context, to_schema: u32) -> Result<(), Failure> {
        downgrade(&Command::new(store, context), to_schema, &MIGRATIONS[..2])
    }
}

fn write<M: Module>(machine: &mut TestMachine<M>, sql: &str) {
    machine.command(|cx| Ok(cx.execute(sql, params![])?)).unwrap();
}

fn number<M: Module>(machine: &TestMachine<M>, sql: &str) -> u64 {
    machine.read(|cx| cx.query_value(sql, params![])).unwrap().unwrap()
}

/// A machine with 100 cells, whose keys have every type.
fn filled() -> TestMachine<Sheets<1>> {
    let mut machine = TestMachine::new();
    write(
        &mut machine,
        "WITH RECURSIVE s(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM s WHERE i < 99) INSERT INTO cells SELECT
         substr('aBc', i % 3 + 1, 1), CASE i % 4 WHEN 0 THEN i WHEN 1 THEN i + 0.5 WHEN 2 THEN 'n' || i ELSE CAST(i AS BLOB) END,
         0 FROM s",
    );
    machine
}

fn assert_nothing_is_left<M: Module>(machine: &TestMachine<M>) {
    let store: &dyn Store = machine.store();
    let tables: Vec<(String,)> = store.all("SELECT name FROM sqlite_schema WHERE name LIKE 'telegraft%'", &[]).unwrap();
    assert!(tables.is_empty() && machine.alarms().is_empty(), "{tables:?} {:?}", machine.alarms());
    assert!(machine.read(|cx| Ok(VISITS.is_done(cx)? && COPIES.is_done(cx)?)).unwrap());
}

#[test]
fn backfills_handle_each_row_once_in_bounded_steps_and_in_their_order() {
    let mut machine = filled().upgrade::<Sheets<2>>().unwrap();
    let mut visited = 0;
    while !machine.read(|cx| VISITS.is_done(cx)).unwrap() {
        assert_eq!(number(&machine, "SELECT count(*) FROM copies"), 0);
        // These are behind the last key, however many there are.
        let sql = format!("INSERT INTO cells VALUES ('z', {}, 0, 1)", machine.context().index);
        write(&mut machine, &sql);
        machine.advance(Duration::ZERO);
        let now = number(&machine, "SELECT sum(visits) FROM cells WHERE sheet <> 'z'");
        assert!(now <= visited + 2 * 7, "{now} after {visited}");
        visited = now;
    }
    assert_eq!(number(&machine, "SELECT rows_done * 1000 + rows_total FROM telegraft_backfills"), 100_100);
    assert!(!machine.read(|cx| COPIES.is_done(cx)).unwrap());
    machine.advance(Duration::from_secs(1));
    assert_eq!(number(&machine, "SELECT count(*) FROM cells WHERE visits <> 1"), 0);
    assert_eq!(number(&machine, "SELECT sum(visits) FROM copies"), number(&machine, "SELECT count(*) FROM cells"));
    assert_nothing_is_left(&machine);
}

#[test]
fn a_step_finds_its_rows_by_all_columns_of_the_key() {
    let mut machine = filled();
    write(
        &mut machine,
        "CREATE TABLE t (a BLOB, b INTEGER, c TEXT COLLATE NOCASE, PRIMARY KEY (a, b, c)) WITHOUT ROWID",
    );
    let batch = machine.command(|cx| {
        let cursor = Cursor::new(cx, "t", "a, b, c");
        cursor.begin().map(|_| cursor.batch_condition())
    });
    let plan = machine.store().plan(&format!("SELECT * FROM t WHERE {}", batch.unwrap())).unwrap();
    assert_eq!(plan[0], "SEARCH t USING PRIMARY KEY ((a,b,c)>(?,?,?) AND (a,b,c)<(?,?,?))");
}

#[test]
fn a_new_machine_has_nothing_to_do() {
    assert_nothing_is_left(&TestMachine::<Sheets<2>>::new());
    assert_nothing_is_left(&TestMachine::<Sheets<3>>::new());
}

#[test]
fn a_later_migration_first_finishes_the_backfills() {
    let mut machines = vec![filled().upgrade::<Sheets<3>>().unwrap()];
    for milliseconds in [0, 5, 19, 1_000] {
        let mut machine = filled().upgrade::<Sheets<2>>().unwrap();
        machine.advance(Duration::from_millis(milliseconds));
        machines.push(machine.upgrade().unwrap());
    }
    for machine in machines {
        assert_eq!(number(&machine, "SELECT count(*) * 1000 + sum(visits = 1) FROM copies"), 100_100);
        assert_nothing_is_left(&machine);
    }
}

#[test]
fn a_downgrade_ends_the_backfills_and_the_next_activation_begins_them_again() {
    let mut machine = filled().upgrade::<Sheets<2>>().unwrap();
    machine.advance(Duration::from_millis(5));
    let machine = machine.downgrade::<Sheets<1>>().unwrap();
    assert_nothing_is_left(&machine);
    let mut machine = machine.upgrade::<Sheets<2>>().unwrap();
    machine.advance(Duration::from_secs(1));
    assert_eq!(number(&machine, "SELECT sum(visits = 1) FROM copies"), 100);
}

#[test]
fn steps_that_fail_get_smaller_until_they_stop_at_the_bad_row() {
    let mut machine = filled();
    write(
        &mut machine,
        "UPDATE cells SET is_bad = 1 WHERE (sheet, n) = (SELECT sheet, n FROM cells LIMIT 1 OFFSET 58)",
    );
    let mut machine = machine.upgrade::<Sheets<2>>().unwrap();
    machine.advance(Duration::from_secs(3_600));
    let [parked] = &machine.alarms()[..] else { panic!("{:?}", machine.alarms()) };
    assert_eq!((parked.due_us, number(&machine, "SELECT count(*) FROM copies")), (None, 58));
    let refusal = machine.upgrade::<Sheets<3>>().err().unwrap();
    assert_eq!(refusal.message, "the backfill copies must end before the next migration: a bad cell");
}

#[test]
fn mistakes_refuse_the_activation() {
    const TABLE: &[&str] = &["CREATE TABLE t (id TEXT PRIMARY KEY, n)", "INSERT INTO t VALUES ('a', 0), (NULL, 0)"];
    const GOOD: Backfill = Backfill::update("a", "t", "rowid", "n = 1");
    const MISTAKES: [(&[Backfill], &str); 4] = [
        (&[GOOD, Backfill::update("b", "t", "rowid", "m = 1")], "no such column: m"),
        (&[GOOD, Backfill::update("b", "t", "di", "n = 1")], "no such column: t.di"),
        (&[Backfill::update("b", "t", "id", "n = 1")], "NULL in its key"),
        (&[GOOD, GOOD], "two backfills have the name a"),
    ];
    for (backfills, words) in MISTAKES {
        let migrations = [Migration::new(TABLE).backfills(backfills)];
        let refusal = filled().command(|cx| migrate("m", cx, None, &migrations)).unwrap_err();
        assert!(refusal.message.contains(words), "{refusal:?}");
    }
    // Another module's backfills are left alone.
    let mut machine = filled().upgrade::<Sheets<2>>().unwrap();
    let other = [Migration::new(TABLE).backfills(&[GOOD])];
    let refusal = machine.command(|cx| migrate("m", cx, None, &other)).unwrap_err();
    assert!(refusal.message.contains("the backfill visits is unfinished"), "{refusal:?}");
}
