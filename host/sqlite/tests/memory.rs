//! What bounds the memory of statements: the budget of a read, and the sample of a dry run. This is a program of its own, because
//! budgets must be enabled before SQLite is first used.

use std::sync::Once;

use rusqlite::{Row, Statement};
use telegraft_ports::{Cancellation, Cause, Ended, Rejection};
use telegraft_sqlite::{Database, Sink, SqlEnd, SqlLimits, Stamp, column, enable_memory_budgets};

const LIMITS: SqlLimits = SqlLimits {
    sql_steps: 1 << 62,
    rows: u64::MAX,
    result_bytes: u64::MAX,
    value_bytes: 8 << 20,
    database_bytes: 1 << 30,
};

/// Reads all values, and counts the rows.
struct Counted(u32);

impl Sink for Counted {
    fn begin(&mut self, _statement: &Statement<'_>) {}

    fn row(&mut self, row: &Row<'_>) -> Result<(), SqlEnd> {
        self.0 += 1;
        (0..row.as_ref().column_count()).try_for_each(|at| column(row, at).map(drop))
    }
}

/// A folder with the database `a.db`, and its writer.
fn created(schema: &str) -> (tempfile::TempDir, Database) {
    static ENABLED: Once = Once::new();
    ENABLED.call_once(enable_memory_budgets);
    let folder = tempfile::tempdir().expect("a folder");
    let writer = Database::open_writer(&folder.path().join("a.db")).expect("a database");
    writer.host().execute_batch(schema).expect("a schema");
    (folder, writer)
}

fn is_over<T>(ended: &Result<T, SqlEnd>) -> bool {
    matches!(ended, Err(SqlEnd::Ended(Ended::Rejected(Rejection { cause: Cause::StatementMemory { .. } }))))
}

/// The numbers from 1 to `count`, as the table `n(i)`.
fn numbers(count: u32) -> String {
    format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {count})")
}

#[test]
fn a_read_ends_at_its_budget_however_it_gets_there_and_a_long_one_does_not() {
    let (folder, _writer) = created("CREATE TABLE t(x); INSERT INTO t VALUES (hex(zeroblob(500000)))");
    let mut reader = Database::open_reader(&folder.path().join("a.db")).unwrap();
    reader.bound_statements(Some(32 << 20));
    let mut rows = |sql: &str| {
        let mut counted = Counted(0);
        reader.begin_read().unwrap();
        reader.see_schema().unwrap();
        reader.enter_query(&LIMITS, &Stamp::default(), &Cancellation::default());
        let ended = reader.stream(sql, &mut counted);
        reader.leave_guest();
        reader.end_read().unwrap();
        ended.map(|()| counted.0)
    };
    let wide = |value: &str| {
        let columns: Vec<_> = (0..100).map(|i| format!("{} AS c{i}", value.replace('#', &i.to_string()))).collect();
        format!("SELECT {} FROM t", columns.join(", "))
    };
    for sql in [
        wide("x").replace("FROM t", "FROM (SELECT x || 1 AS x FROM t LIMIT 1 OFFSET 0)"),
        wide("x || #"),
        wide("zeroblob(1000000 + #)"),
        wide("instr(zeroblob(1000000 + #), rowid)"),
        wide("length(json_group_array(x) FILTER (WHERE rowid > -#))"),
        format!("{} SELECT zeroblob(4000000) || i FROM n ORDER BY -i", numbers(30)),
    ] {
        let ended = rows(&sql);
        assert!(is_over(&ended), "{sql:.80}: {ended:?}");
    }
    assert_eq!(rows(&format!("{} SELECT x || i FROM n, t", numbers(100))).unwrap(), 100);
    assert_eq!(rows(&format!("{} SELECT zeroblob(2000) || i FROM n ORDER BY -i", numbers(40_000))).unwrap(), 40_000);
    let groups = "SELECT json_group_array(x) FROM n CROSS JOIN t WHERE i = j";
    assert_eq!(rows(&format!("{} SELECT ({groups}) FROM (SELECT i AS j FROM n)", numbers(40))).unwrap(), 40);
}

#[test]
fn a_sample_has_the_first_changes_of_a_table_that_is_changed_last() {
    let (_folder, mut writer) = created("CREATE TABLE a(x); CREATE TABLE b(x)");
    writer.begin().unwrap();
    writer.effects().begin(i64::MAX);
    writer.effects().sample(["a", "b"].map(str::to_owned).into(), 2);
    writer.enter_guest(&LIMITS, &Stamp::default(), None);
    for table in ["a", "b"] {
        writer.execute(&format!("{} INSERT INTO {table} SELECT i FROM n", numbers(10_001)), &[]).unwrap();
    }
    let rows = writer.effects().take_outputs().unwrap().rows;
    assert_eq!(rows.iter().map(|row| &*row.table).collect::<Vec<_>>(), ["a", "a", "b", "b"]);
}

/// Runs a write in a transaction that is then rolled back.
fn tried(writer: &mut Database, bound: u32, sql: &str) -> Result<u64, SqlEnd> {
    writer.bound_statements(Some(bound));
    writer.begin().expect("a transaction");
    writer.effects().begin(i64::MAX);
    writer.enter_guest(&LIMITS, &Stamp::default(), Some(0));
    let ended = writer.execute(sql, &[]);
    writer.leave_guest();
    writer.roll_back().expect("a rollback");
    ended
}

const TABLES: &str =
    "CREATE TABLE _telegraft_meta(x); CREATE TABLE t(x); CREATE TABLE u(k, v); CREATE INDEX by_k ON u(k);
    INSERT INTO t VALUES (hex(zeroblob(100000)))";

/// Passes a value through `columns` columns of each of `levels` subqueries.
fn copies(value: &str, columns: usize, levels: usize) -> String {
    let columns: Vec<_> = (0..columns).map(|number| format!("x AS c{number}")).collect();
    let inner = format!("SELECT {} FROM (SELECT {value} AS x FROM t LIMIT 1 OFFSET 0)", columns.join(", "));
    let outer = (0..levels).fold(inner, |inner, _| format!("SELECT * FROM ({inner} LIMIT 1 OFFSET 0)"));
    format!("INSERT INTO u SELECT 1, length(c0) FROM ({outer} LIMIT 1 OFFSET 0)")
}

#[test]
fn a_write_ends_at_its_bound_with_long_values_and_with_many_short_ones() {
    let (_folder, mut writer) = created(TABLES);
    for sql in [copies("x || x || x || x || x", 20, 3), copies("substr(x, 1, 30000)", 200, 10)] {
        let ended = tried(&mut writer, 32 << 20, &sql);
        assert!(is_over(&ended), "{sql:.80}: {ended:?}");
        assert_eq!(tried(&mut writer, 512 << 20, &sql).unwrap(), 1);
    }
}

#[test]
fn a_write_needs_the_same_bytes_whatever_the_pages_and_the_caches_are_like() {
    let sql = format!("{} INSERT INTO u SELECT i * 7919 % 1000, quote(x) || i FROM n, t ORDER BY -i", numbers(40));
    let least = |writer: &mut Database| {
        let (mut over, mut fits) = (0_u32, 64 << 20);
        while over + 1 < fits {
            let bound = over.midpoint(fits);
            if is_over(&tried(writer, bound, &sql)) { over = bound } else { fits = bound }
        }
        fits
    };
    let (_folder, mut fresh) = created(TABLES);
    let filled = format!("{} INSERT INTO u SELECT i % 1000, zeroblob(i % 3000) FROM n", numbers(20_000));
    let (_other, mut used) = created(&format!("{TABLES}; {filled}; DELETE FROM u WHERE rowid % 3 = 0"));
    let needed = least(&mut fresh);
    assert!((8 << 20..32 << 20).contains(&needed), "{needed}");
    assert_eq!(least(&mut used), needed);
}
