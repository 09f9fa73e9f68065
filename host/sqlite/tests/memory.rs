//! What bounds the memory of statements: the budget of a read, and the sample of a dry run. This is a program of its own, because
//! budgets must be enabled before SQLite is first used.

use std::sync::Once;

use rusqlite::{Row, Statement};
use telegraft_ports::Cancellation;
use telegraft_sqlite::{Database, Sink, SqlEnd, SqlLimits, Stamp, StoreError, column, enable_memory_budgets};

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

/// The numbers from 1 to `count`, as the table `n(i)`.
fn numbers(count: u32) -> String {
    format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {count})")
}

#[test]
fn a_read_ends_at_its_budget_however_it_gets_there_and_a_long_one_does_not() {
    let (folder, _writer) = created("CREATE TABLE t(x); INSERT INTO t VALUES (hex(zeroblob(500000)))");
    let mut reader = Database::open_reader(&folder.path().join("a.db")).unwrap();
    let mut rows = |sql: &str| {
        let mut counted = Counted(0);
        reader.begin_read().unwrap();
        reader.see_schema().unwrap();
        reader.enter_query(&LIMITS, &Stamp::default(), &Cancellation::default());
        let ended = reader.within_memory(32, |reader| reader.stream(sql, &mut counted));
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
        assert!(
            matches!(&ended, Err(SqlEnd::Guest(StoreError::TooLarge(why))) if why.contains("32 MiB of memory")),
            "{sql:.80}: {ended:?}"
        );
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
