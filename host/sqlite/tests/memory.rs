//! What bounds the memory of statements: the bounds of reads and writes, and the sample of a dry run. This is a program
//! of its own, because budgets must be enabled before SQLite is first used.

use std::{
    panic,
    sync::{Once, mpsc},
};

use parking_lot::{Mutex, MutexGuard};
use proptest::{
    prop_assert,
    test_runner::{Config, RngSeed, TestRunner},
};
use rusqlite::{Row, Statement, ffi};
use telegraft_ports::{CallAbort, Cancellation, Cause, Rejection};
use telegraft_sqlite::{
    Database, MemoryRule, STATEMENT_BYTES_MAX, Sink, SqlEnd, SqlLimits, SqlRules, Stamp, Value, column,
    enable_memory_budgets,
};

const LIMITS: SqlLimits = SqlLimits {
    sql_steps: 1 << 62,
    rows: u64::MAX,
    result_bytes: u64::MAX,
    value_bytes: 8 << 20,
    database_bytes: 1 << 30,
};

/// Reads all values, and counts the rows.
struct RowCounter(u32);

impl Sink for RowCounter {
    fn begin(&mut self, _statement: &Statement<'_>) {}

    fn row(&mut self, row: &Row<'_>) -> Result<(), SqlEnd> {
        self.0 += 1;
        (0..row.as_ref().column_count()).try_for_each(|at| column(row, at).map(drop))
    }
}

/// A folder with the database `a.db`, and its writer.
fn create_database(schema: &str) -> (tempfile::TempDir, Database) {
    static ENABLED: Once = Once::new();
    ENABLED.call_once(enable_memory_budgets);
    let folder = tempfile::tempdir().expect("a folder");
    let writer = Database::open_writer(&folder.path().join("a.db")).expect("a database");
    writer.host().execute_batch(schema).expect("a schema");
    (folder, writer)
}

/// SQLite measures its memory for the whole process, so the tests take turns.
fn lock_tests() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock()
}

fn is_over<T>(ended: &Result<T, SqlEnd>) -> bool {
    matches!(ended, Err(SqlEnd::Ended(CallAbort::Rejected(Rejection { cause: Cause::StatementMemory { .. } }))))
}

/// The numbers from 1 to `count`, as the table `n(i)`.
fn numbers(count: u32) -> String {
    format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {count})")
}

#[test]
fn a_read_ends_at_its_budget_however_it_gets_there_and_a_long_one_does_not() {
    let _turn = lock_tests();
    let (folder, _writer) = create_database("CREATE TABLE t(x); INSERT INTO t VALUES (hex(zeroblob(500000)))");
    let mut reader = Database::open_reader(&folder.path().join("a.db")).unwrap();
    reader.bound_statements(Some(32 << 20));
    let mut rows = |sql: &str| {
        let mut counted = RowCounter(0);
        reader.begin_read().unwrap();
        reader.refresh_schema().unwrap();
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
    let _turn = lock_tests();
    let (_folder, mut writer) = create_database("CREATE TABLE a(x); CREATE TABLE b(x)");
    writer.begin().unwrap();
    writer.effects().begin(i64::MAX);
    writer.effects().sample(["a", "b"].map(str::to_owned).into(), 2);
    writer.enter_guest(&LIMITS, &Stamp::default());
    for table in ["a", "b"] {
        writer.execute(&format!("{} INSERT INTO {table} SELECT i FROM n", numbers(10_001)), &[]).unwrap();
    }
    let rows = writer.effects().take_outputs().unwrap().rows;
    assert_eq!(rows.iter().map(|row| &*row.table).collect::<Vec<_>>(), ["a", "a", "b", "b"]);
}

/// Runs a write in a transaction that is then rolled back.
fn try_write(writer: &mut Database, bound: u32, sql: &str) -> Result<u64, SqlEnd> {
    try_in_transaction(writer, bound, |writer| writer.execute(sql, &[]))
}

fn use_memory_rule(writer: &mut Database, memory: MemoryRule) {
    writer.set_rules(SqlRules { memory, ..SqlRules::CURRENT });
}

fn only_estimate_programs(writer: &mut Database, is_only_estimated: bool) {
    use_memory_rule(writer, if is_only_estimated { MemoryRule::Estimated } else { MemoryRule::Measured });
}

fn try_in_transaction<T>(writer: &mut Database, bound: u32, write: impl FnOnce(&mut Database) -> T) -> T {
    writer.bound_statements(Some(bound));
    writer.set_rules(SqlRules::CURRENT);
    writer.begin().expect("a transaction");
    writer.effects().begin(i64::MAX);
    writer.enter_guest(&LIMITS, &Stamp::default());
    let ended = write(writer);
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
    let _turn = lock_tests();
    let (_folder, mut writer) = create_database(TABLES);
    for sql in [copies("x || x || x || x || x", 20, 3), copies("substr(x, 1, 30000)", 200, 10)] {
        let ended = try_write(&mut writer, 32 << 20, &sql);
        assert!(is_over(&ended), "{sql:.80}: {ended:?}");
        assert_eq!(try_write(&mut writer, 512 << 20, &sql).unwrap(), 1);
    }
}

/// The lowest bound that admits a write.
fn lowest_bound(writer: &mut Database, sql: &str) -> u32 {
    let mut over = 0_u32;
    let mut fits = 64 << 20;
    while over + 1 < fits {
        let bound = over.midpoint(fits);
        if is_over(&try_write(writer, bound, sql)) { over = bound } else { fits = bound }
    }
    fits
}

#[test]
fn a_write_needs_the_same_bytes_whatever_the_pages_and_the_caches_are_like() {
    let _turn = lock_tests();
    let sql = format!("{} INSERT INTO u SELECT i * 7919 % 1000, quote(x) || i FROM n, t ORDER BY -i", numbers(40));
    let (_folder, mut fresh) = create_database(TABLES);
    let filled = format!("{} INSERT INTO u SELECT i % 1000, zeroblob(i % 3000) FROM n", numbers(20_000));
    let (_other, mut used) = create_database(&format!("{TABLES}; {filled}; DELETE FROM u WHERE rowid % 3 = 0"));
    let needed = lowest_bound(&mut fresh, &sql);
    assert!((8 << 20..32 << 20).contains(&needed), "{needed}");
    assert_eq!(lowest_bound(&mut used, &sql), needed);
}

/// Joins `count` copies of a text, each with its number for `#`.
fn repeated(text: &str, count: u32, between: &str) -> String {
    (0..count).map(|number| text.replace('#', &number.to_string())).collect::<Vec<_>>().join(between)
}

/// A table in which each row is the child of the one before, and has a text of so many bytes.
fn chain(rows: u32, bytes: u32) -> String {
    format!(
        "CREATE TABLE chain(id INTEGER PRIMARY KEY, parent REFERENCES chain ON DELETE CASCADE, x);
         CREATE INDEX by_parent ON chain(parent);
         {} INSERT INTO chain SELECT i, nullif(i - 1, 0), hex(zeroblob({bytes} / 2)) FROM n",
        numbers(rows)
    )
}

/// Ways to get a value from the text `x`, which is also a JSON document.
const VALUES: [&str; 12] = [
    "x",
    "x || #",
    "upper(x)",
    "printf('%s#', x)",
    "json_array(x, #)",
    "(x || ' ') ->> '$'",
    "(SELECT x FROM t AS other WHERE rowid > -#)",
    "(SELECT group_concat(substr(x, key + 1)) FROM json_each('[#]'))",
    "(SELECT value FROM json_each(x))",
    "x IN (SELECT x FROM t WHERE rowid > -#)",
    "(SELECT max(x) FROM t GROUP BY rowid % 2 + #)",
    "(SELECT last_value(x) OVER (ORDER BY rowid + #) FROM t)",
];

/// A trigger of `chain` that loads a value, and then replaces it by a short one. Its register keeps the block.
fn watching(time: &str, value: &str) -> String {
    format!(
        "CREATE TRIGGER r {time} DELETE ON chain BEGIN
         SELECT old.x || 1, {}, {} FROM (SELECT x FROM t UNION ALL SELECT '1'); END",
        value.replace('#', "1"),
        value.replace('#', "2"),
    )
}

/// A schema, and a write that holds such a value many times.
fn holding(shape: u32, value: &str, width: u32, depth: u32) -> (String, String) {
    let columns = repeated(&format!("{value} AS c#"), width, ", ");
    let row = format!("SELECT {columns} FROM t");
    match shape {
        0 | 1 => {
            let long = if shape == 0 { "0" } else { "hex(zeroblob(200000))" };
            let inner = format!("SELECT {columns}, {long} FROM t");
            let outer = (0..depth).fold(inner, |inner, _| format!("SELECT * FROM ({inner} LIMIT 1 OFFSET 0)"));
            (String::new(), outer)
        }
        2 => {
            let compared = format!("(SELECT {columns}) IS ({})", repeated("-1", width, ","));
            (
                String::new(),
                format!(
                    "SELECT 1 FROM (SELECT x FROM t LIMIT 1 OFFSET 0) WHERE {}",
                    repeated(&compared, depth, " OR ")
                ),
            )
        }
        3 => {
            let level = |at: u32| {
                let next = format!("INSERT INTO v{} VALUES (0);", at + 1);
                let body = if at < depth / 2 { next.repeat(2) } else { format!("{row};") };
                format!(
                    "CREATE VIEW v{at} AS SELECT 0; CREATE TRIGGER r{at} INSTEAD OF INSERT ON v{at} BEGIN {body} END;"
                )
            };
            ((0..=depth / 2).map(level).collect(), "INSERT INTO v0 VALUES (0)".to_owned())
        }
        5 => {
            let row = format!("(#, length((SELECT {value} FROM t)))");
            (String::new(), format!("INSERT INTO u VALUES {}", repeated(&row, width * depth, ",")))
        }
        8 => (String::new(), format!("CREATE TABLE copy AS SELECT 1 FROM ({row} LIMIT 1 OFFSET 0)")),
        9 => (String::new(), format!("SELECT {} FROM t", repeated(&format!("max({value}, '#')"), width * depth, ","))),
        10 => (String::new(), format!("SELECT {} FROM t", repeated(&format!("min({value} || #)"), width * depth, ","))),
        6 => (
            format!(
                "{}; UPDATE chain SET x = (SELECT x FROM t); {}",
                chain(width * depth, 0),
                watching("BEFORE", value)
            ),
            "DELETE FROM chain WHERE id = 1".to_owned(),
        ),
        7 => (
            format!("{}; {}", chain(width * depth, 0), watching("AFTER", value)),
            "DELETE FROM chain WHERE id = 1".to_owned(),
        ),
        _ => (
            format!("{}; CREATE TRIGGER r AFTER DELETE ON chain BEGIN {row}; END", chain(depth * 2, 0)),
            "DELETE FROM chain WHERE id = 1".to_owned(),
        ),
    }
}

/// Also returns the most bytes that SQLite has had in addition meanwhile.
#[allow(unsafe_code, reason = "rusqlite has no safe form of SQLite's statistics")]
fn with_peak<T>(run: impl FnOnce() -> T) -> (T, u32) {
    // SAFETY: these functions take only numbers.
    let peak = |resets| unsafe { ffi::sqlite3_memory_highwater(resets) };
    peak(1);
    let before = peak(0);
    (run(), u32::try_from(peak(0) - before).expect("less than 4 GiB"))
}

/// Each write first runs without a bound. No bound below its measured peak may admit it, and it must end within that
/// bound.
#[test]
fn the_peak_of_an_admitted_write_is_within_its_bound() {
    /// The database's pages and its journal, which are not a part of the bound.
    const PAGES_BYTES: u32 = 256 << 10;
    let _turn = lock_tests();
    let config = Config { cases: 220, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() };
    let lengths = proptest::sample::select(&[10, 2_000, 8_100, 32_700, 120_000][..]);
    let writes = (0..11_u32, proptest::sample::select(&VALUES[..]), lengths, 2..40_u32, 1..8_u32);
    let checked = TestRunner::new(config).run(&writes, |(shape, value, bytes, width, depth)| {
        let (schema, sql) = holding(shape, value, width, depth);
        let (_folder, mut writer) = create_database(&format!(
            "PRAGMA synchronous = OFF; {TABLES}; UPDATE t SET x = json_quote(substr(x, 1, {bytes})); {schema}"
        ));
        let mut run = |bound| try_write(&mut writer, bound, &sql);
        let (_, compiling) = with_peak(|| run(0));
        let (ended, peak) = with_peak(|| run(u32::MAX));
        prop_assert!(ended.is_ok() && peak > 0, "{ended:?}");
        let running = peak.saturating_sub(compiling + PAGES_BYTES);
        for bound in [running, running / 2] {
            let (ended, peak) = with_peak(|| run(bound));
            prop_assert!(is_over(&ended), "{bound} admits a peak of {peak}: {ended:?}");
            prop_assert!(peak <= bound + compiling + PAGES_BYTES, "{bound} ends it only at {peak}");
        }
        Ok(())
    });
    checked.unwrap();
}

#[test]
fn the_default_bound_ends_rows_without_tables_and_the_check_of_a_new_column() {
    let _turn = lock_tests();
    let (_folder, mut writer) = create_database(&format!("{TABLES}; UPDATE t SET x = substr(x, 1, 120000)"));
    let call = format!("max({})", repeated("x", 31, ",") + ",1");
    let check = format!("ALTER TABLE t ADD COLUMN y CHECK ({} IS NOT NULL)", repeated(&call, 100, "+"));
    // The rows are measured, and end at the bound. The check is estimated, and ends before it begins.
    for (sql, peak_max) in [(holding(2, "x", 500, 8).1, STATEMENT_BYTES_MAX), (check, 16 << 20)] {
        let (ended, peak) = with_peak(|| try_write(&mut writer, STATEMENT_BYTES_MAX, &sql));
        assert!(is_over(&ended) && peak < peak_max, "{sql:.80}: {ended:?} at {peak}");
    }
}

/// rusqlite catches the panics of a hook, so only the process's panic hook sees them.
#[test]
fn a_bound_that_is_reached_while_a_changed_row_is_read_causes_no_panic() {
    let _turn = lock_tests();
    let (_folder, mut writer) = create_database(TABLES);
    let (sender, panics) = mpsc::channel();
    let usual = panic::take_hook();
    panic::set_hook(Box::new(move |panic| drop(sender.send(panic.to_string()))));
    let needed = lowest_bound(&mut writer, "INSERT INTO u SELECT 1, x FROM t");
    panic::set_hook(usual);
    assert_eq!(panics.try_recv().ok(), None);
    assert!(needed < 4 << 20, "{needed}");
}

#[test]
fn a_parameter_counts_by_its_length_at_each_place_that_has_it() {
    let _turn = lock_tests();
    let (_folder, mut writer) = create_database(TABLES);
    let mut run = |column: &str, params: &[Value]| {
        let sql = format!("SELECT {}", repeated(column, 500, ","));
        try_in_transaction(&mut writer, 4 << 20, |writer| writer.execute(&sql, params))
    };
    let texts = |count, bytes| vec![Value::Text("a".repeat(bytes)); count];
    run("? AS c#", &[texts(499, 10), texts(1, 40_000)].concat()).unwrap();
    assert!(is_over(&run("? AS c#", &texts(500, 40_000))));
    run("upper(trim(?)) AS c#", &[texts(499, 10), texts(1, 40_000)].concat()).unwrap();
    for column in ["?1", "upper(?1 || #)", "trim(coalesce(?1, #))", "hex(zeroblob(length(?1) + #))"] {
        assert!(is_over(&run(&format!("{column} AS c#"), &texts(1, 40_000))), "{column}");
    }
}

#[test]
fn compiled_patterns_count_while_they_are_kept() {
    let _turn = lock_tests();
    let (_folder, mut writer) = create_database(TABLES);
    let mut run = |sql: &str, bytes| {
        try_in_transaction(&mut writer, 4 << 20, |writer| writer.execute(sql, &[Value::Text("a".repeat(bytes))]))
    };
    let many = format!("SELECT 1 FROM t WHERE {}", repeated("rowid LIKE ?1", 200, " OR "));
    assert!(run(&many, 10).is_ok() && is_over(&run(&many, 900)));
    run(&format!("{} SELECT 1 FROM n WHERE i LIKE ?1 || i", numbers(200)), 900).unwrap();
}

#[test]
fn frames_count_the_same_whatever_the_connection_has_run_before() {
    let _turn = lock_tests();
    let (schema, sql) = holding(4, "(SELECT 'many' || count(*) FROM u)", 5, 10);
    let (folder, mut warm) = create_database(&format!("{TABLES}; {schema}"));
    let [without_keys, needed] = [false, true].map(|on| {
        warm.host().pragma_update(None, "foreign_keys", on).unwrap();
        warm.host().flush_prepared_statement_cache();
        lowest_bound(&mut warm, &sql)
    });
    assert!(needed > 2 * without_keys, "{needed} and {without_keys}");
    for bound in [needed / 2, needed - 1, needed] {
        let mut fresh = Database::open_writer(&folder.path().join("a.db")).unwrap();
        let [warm, fresh] = [&mut warm, &mut fresh].map(|writer| {
            try_in_transaction(writer, bound, |writer| {
                (is_over(&writer.execute(&sql, &[])), writer.leave_guest().sql_steps)
            })
        });
        assert!(warm == fresh && warm.0 == (bound < needed), "{bound}: {warm:?} and {fresh:?}");
    }
    let replayed = try_in_transaction(&mut warm, 1, |writer| {
        use_memory_rule(writer, MemoryRule::WithoutPrograms);
        writer.execute(&sql, &[])
    });
    assert_eq!(replayed.unwrap(), 1);
}

#[test]
fn large_ordinary_writes_are_within_the_default_bound() {
    let _turn = lock_tests();
    let logged =
        "CREATE TRIGGER r AFTER DELETE ON chain BEGIN INSERT INTO u VALUES (old.id, json_object('x', old.x)); END";
    let children =
        repeated("CREATE TABLE c#(id REFERENCES chain ON DELETE CASCADE); INSERT INTO c# VALUES (1)", 100, ";");
    let wide = format!("CREATE TABLE w({}); INSERT INTO w DEFAULT VALUES", repeated("c#", 500, ","));
    let deletion = || "DELETE FROM chain WHERE id = 1".to_owned();
    let batch = |row, rows| format!("INSERT INTO u VALUES {}", repeated(row, rows, ","));
    let texts = |count, bytes| vec![Value::Text("1".repeat(bytes)); count];
    for (schema, sql, params) in [
        (format!("{}; {logged}", chain(990, 100)), deletion(), vec![]),
        (format!("{}; {logged}", chain(50, 40_000)), deletion(), vec![]),
        (format!("{}; {logged}; {children}", chain(1, 500_000)), deletion(), vec![]),
        (wide, "UPDATE w SET c499 = ? RETURNING *".to_owned(), texts(1, 500_000)),
        (String::new(), batch("(#, ?)", 5_000), [texts(4_999, 10), texts(1, 500_000)].concat()),
        (String::new(), batch("(lower(?), json(?))", 3_000), texts(6_000, 50)),
        (String::new(), batch("(trim(?), lower(? || 'x'))", 3_000), [texts(5_999, 10), texts(1, 500_000)].concat()),
        (String::new(), batch("(#, json(?))", 3_000), [texts(2_999, 10), texts(1, 500_000)].concat()),
        (String::new(), batch("(date(#), json_object('a', ?))", 3_000), [texts(2_999, 10), texts(1, 40_000)].concat()),
        (String::new(), format!("DELETE FROM u WHERE k IN ({})", repeated("?", 30_000, ",")), texts(30_000, 36)),
        (
            String::new(),
            format!("UPDATE t SET x = CASE rowid {} END", repeated("WHEN ? THEN ?", 3_000, " ")),
            texts(6_000, 36),
        ),
        (
            format!("{}; {logged}", chain(900, 100)),
            format!("DELETE FROM chain WHERE id IN (1, {})", repeated("?", 1_000, ",")),
            texts(1_000, 36),
        ),
    ] {
        let (_folder, mut writer) = create_database(&format!("{TABLES}; {schema}"));
        let ended = try_in_transaction(&mut writer, STATEMENT_BYTES_MAX, |writer| writer.execute(&sql, &params));
        assert!(ended.is_ok(), "{sql:.80} with {schema:.400}: {ended:?}");
    }
}

/// Makes the first row of `chain` long.
const ONE_LONG_ROW: &str = "UPDATE chain SET x = replace(hex(zeroblob(5000)), '00', 'a word, ') WHERE id = 1";

/// A table of 15 columns whose deleted rows are recorded, with one row for each row of `chain`. Its name ends with `#`.
fn audited_table() -> String {
    let columns = repeated("c# DEFAULT 'short'", 14, ",");
    let pairs = repeated("'c#', old.c#", 14, ",");
    format!(
        "CREATE TABLE part#(owner REFERENCES chain ON DELETE CASCADE, {columns}); CREATE INDEX by_owner# ON part#(owner);
         INSERT INTO part#(owner, c0) SELECT id, x FROM chain;
         CREATE TRIGGER audit# AFTER DELETE ON part# BEGIN INSERT INTO u VALUES (old.owner, json_object({pairs})); END"
    )
}

/// A write that looks up a text of `chain` for each of so many rows.
fn lookups(rows: u32) -> String {
    format!("INSERT INTO u VALUES {}", repeated("(#, (SELECT x FROM chain WHERE id = #))", rows, ","))
}

/// Runs a write with the default bound. Returns its steps, or `None` if it exceeds the bound.
fn steps_within_bound(writer: &mut Database, is_only_estimated: bool, sql: &str) -> Option<u64> {
    try_in_transaction(writer, STATEMENT_BYTES_MAX, |writer| {
        only_estimate_programs(writer, is_only_estimated);
        let ended = writer.execute(sql, &[]);
        assert!(ended.is_ok() || is_over(&ended), "{sql:.80}: {ended:?}");
        ended.ok().map(|_| writer.leave_guest().sql_steps)
    })
}

#[test]
fn one_long_value_does_not_make_the_short_ones_count_as_long() {
    let _turn = lock_tests();
    let deletion = || "DELETE FROM chain WHERE id = 1".to_owned();
    let audit = |time| {
        format!(
            "CREATE TRIGGER r {time} DELETE ON chain BEGIN INSERT INTO u VALUES (old.id, json_object('x', old.x)); END"
        )
    };
    let wide = format!(
        "{}; CREATE TRIGGER r AFTER DELETE ON chain BEGIN INSERT INTO u VALUES (old.id, json_array(old.x, {})); END",
        repeated("ALTER TABLE chain ADD COLUMN c# DEFAULT 'short'", 30, ";"),
        repeated("old.c#", 30, ","),
    );
    let unique = "DROP INDEX by_parent; CREATE UNIQUE INDEX by_parent ON chain(parent)";
    for (rows, schema, sql) in [
        (990, audit("AFTER"), deletion()),
        (990, audit("BEFORE"), deletion()),
        (990, wide, deletion()),
        (990, format!("{unique}; {}", audit("AFTER")), deletion()),
        (1, repeated(&audited_table(), 60, ";"), deletion()),
        (990, repeated(&audited_table(), 2, ";"), deletion()),
        (1_000, String::new(), lookups(1_000)),
        (1_000, "CREATE TRIGGER r AFTER INSERT ON u BEGIN SELECT new.v || 1; END".to_owned(), lookups(1_000)),
    ] {
        let (_folder, mut writer) = create_database(&format!("{TABLES}; {}; {ONE_LONG_ROW}; {schema}", chain(rows, 6)));
        assert!(steps_within_bound(&mut writer, false, &sql).is_some(), "{sql:.80} with {schema:.200}");
        assert!(
            steps_within_bound(&mut writer, true, &sql).is_none(),
            "the estimate admits {sql:.80} with {schema:.200}"
        );
    }
}

#[test]
fn a_long_thread_with_a_text_index_is_deleted_whole() {
    let _turn = lock_tests();
    let (_folder, mut writer) = create_database(&format!("{TABLES}; {}; {ONE_LONG_ROW}", chain(990, 6)));
    let left = try_in_transaction(&mut writer, STATEMENT_BYTES_MAX, |writer| {
        writer.execute("CREATE TEXT INDEX words ON chain (x)", &[])?;
        writer.execute("DELETE FROM chain WHERE id = 1", &[])?;
        writer.query("SELECT id FROM chain", &[])
    });
    assert!(left.unwrap().values.is_empty());
}

#[test]
fn a_write_is_admitted_with_most_of_its_bound_in_use_and_rejected_beyond_it() {
    let _turn = lock_tests();
    // Each lookup and each level of the cascade holds 100,000 bytes until the statement ends.
    let trigger = "CREATE TRIGGER r AFTER DELETE ON chain BEGIN SELECT length(old.x); END";
    let (_folder, mut writer) = create_database(&format!("{TABLES}; {}; {trigger}", chain(700, 100_000)));
    let deletion = |rows: u32| format!("DELETE FROM chain WHERE id = 701 - {rows}");
    for (fitting, exceeding) in [(lookups(450), lookups(700)), (deletion(200), deletion(700))] {
        assert!(try_write(&mut writer, 64 << 20, &fitting).is_ok(), "{fitting:.80}");
        assert!(is_over(&try_write(&mut writer, 64 << 20, &exceeding)), "{exceeding:.80}");
    }
}

#[test]
fn measuring_changes_no_steps() {
    let _turn = lock_tests();
    let schema = format!("{TABLES}; {}; {ONE_LONG_ROW}; {}", chain(20, 6), repeated(&audited_table(), 1, ";"));
    let (_folder, mut writer) = create_database(&schema);
    for sql in ["DELETE FROM chain WHERE id = 1".to_owned(), lookups(400)] {
        let estimated = steps_within_bound(&mut writer, true, &sql);
        assert!(estimated.is_some());
        assert_eq!(steps_within_bound(&mut writer, false, &sql), estimated);
    }
}

#[test]
fn a_measured_write_needs_the_same_bytes_whatever_the_pages_and_the_caches_are_like() {
    let _turn = lock_tests();
    let lengths = "UPDATE chain SET x = hex(zeroblob(id * id * 37 % 9000))";
    let schema = format!("{TABLES}; {}; {lengths}; {ONE_LONG_ROW}; {}", chain(60, 6), watching("AFTER", "upper(x)"));
    let schema = format!("{schema}; UPDATE t SET x = substr(x, 1, 5000)");
    let (folder, mut warm) = create_database(&schema);
    let filled = format!("{} INSERT INTO u SELECT i % 100, zeroblob(i % 3000) FROM n", numbers(3_000));
    let (_other, mut scattered) = create_database(&format!("{schema}; {filled}; DELETE FROM u WHERE rowid % 3 = 0"));
    // These take the connection's small blocks.
    for number in 0..100 {
        try_write(&mut scattered, u32::MAX, &format!("SELECT {number}, x FROM chain WHERE id = 2")).unwrap();
    }
    for sql in ["DELETE FROM chain WHERE id = 1".to_owned(), lookups(300)] {
        let needed = lowest_bound(&mut warm, &sql);
        assert!(needed < 32 << 20, "{needed}");
        for bound in [needed / 2, needed - 1, needed] {
            let mut fresh = Database::open_writer(&folder.path().join("a.db")).unwrap();
            let ends = [&mut warm, &mut fresh, &mut scattered].map(|writer| {
                try_in_transaction(writer, bound, |writer| {
                    (is_over(&writer.execute(&sql, &[])), writer.leave_guest().sql_steps)
                })
            });
            assert!(ends.iter().all(|end| *end == ends[0]) && ends[0].0 == (bound < needed), "{bound}: {ends:?}");
        }
    }
}

#[test]
fn what_a_cached_statement_has_referred_to_does_not_count_in_its_next_run() {
    let _turn = lock_tests();
    let (_folder, mut writer) = create_database(TABLES);
    // A much longer text would not be cached.
    let sql = format!("SELECT {} FROM t", repeated("iif(oid=?1,?2,0)", 200, ","));
    let mut run = |bound, rowid| {
        let params = [Value::Integer(rowid), Value::Text("a".repeat(100_000))];
        try_in_transaction(&mut writer, bound, |writer| writer.execute(&sql, &params))
    };
    run(16 << 20, 0).expect("a newly compiled statement that loads no text");
    run(u32::MAX, 1).expect("a run that loads the text into each column");
    run(16 << 20, 0).expect("the first run again");
}

#[test]
fn a_cascade_of_short_values_counts_no_cursors_and_sorts_of_programs_that_have_ended() {
    let _turn = lock_tests();
    let sorts = repeated("INSERT INTO t SELECT k FROM u ORDER BY v + #;", 3, " ");
    let sorting = format!("{}; CREATE TRIGGER r AFTER DELETE ON chain BEGIN {sorts} END", chain(990, 6));
    for (schema, sql) in [(tree(4_000), "DELETE FROM tree WHERE id = 1"), (sorting, "DELETE FROM chain WHERE id = 1")] {
        let (_folder, mut writer) = create_database(&format!("{TABLES}; {schema}"));
        assert!(steps_within_bound(&mut writer, false, sql).is_some(), "{sql}");
        assert!(steps_within_bound(&mut writer, true, sql).is_none(), "the estimate admits {sql}");
    }
}

/// Checks that the default bound admits a write, and that it counts at most four times its peak and a quarter of the
/// bound.
fn assert_counted_by_its_peak(schema: &str, sql: &str) {
    let (_folder, mut writer) = create_database(&format!("PRAGMA synchronous = OFF; {TABLES}; {schema}"));
    let mut run = |bound| try_write(&mut writer, bound, sql);
    let (ended, peak) = with_peak(|| run(STATEMENT_BYTES_MAX));
    assert!(ended.is_ok(), "{sql:.80}: {ended:?}");
    let ended = run(4 * peak + STATEMENT_BYTES_MAX / 4);
    assert!(ended.is_ok(), "{sql:.80} has a peak of {peak}: {ended:?}");
}

/// The table `wide`, with one row that has a text of 40 KB in `x`, and so many short texts.
fn wide_table(columns: u32) -> String {
    format!(
        "CREATE TABLE wide(x, {}); INSERT INTO wide(x) VALUES (hex(zeroblob(20000)))",
        repeated("c# DEFAULT 'a'", columns, ",")
    )
}

#[test]
fn a_wide_row_beside_one_long_value_counts_what_it_holds() {
    let _turn = lock_tests();
    let row = |value| format!("SELECT x, {} FROM wide", repeated(value, 1_990, ","));
    for sql in [
        row("upper(c#)"),
        format!("SELECT x, {} FROM wide", repeated("(SELECT k FROM u WHERE rowid = #)", 1_000, ",")),
        row("max(c#)"),
        row("sum(c#)"),
        format!("{} GROUP BY x", row("c# || 1")),
        "SELECT * FROM (SELECT * FROM wide LIMIT 1 OFFSET 0)".to_owned(),
        "INSERT INTO wide SELECT * FROM wide RETURNING *".to_owned(),
    ] {
        assert_counted_by_its_peak(&wide_table(1_990), &sql);
    }
}

#[test]
fn a_wide_trigger_beside_one_long_value_counts_what_it_holds() {
    let _turn = lock_tests();
    let trigger = format!(
        "CREATE TRIGGER r AFTER DELETE ON wide BEGIN SELECT old.x, {}; END",
        repeated("upper(old.c#)", 1_200, ",")
    );
    assert_counted_by_its_peak(&format!("{}; {trigger}", wide_table(1_200)), "DELETE FROM wide");
}

#[test]
fn ddl_counts_what_it_holds() {
    let _turn = lock_tests();
    let columns = repeated("upper(c#) AS c#", 1_990, ",");
    assert_counted_by_its_peak(&wide_table(1_990), &format!("CREATE TABLE copy AS SELECT x, {columns} FROM wide"));
}

#[test]
fn a_wide_and_deep_cascade_counts_what_it_holds() {
    let _turn = lock_tests();
    let columns = repeated("ALTER TABLE chain ADD COLUMN c# DEFAULT 'short'", 300, ";");
    let trigger =
        format!("CREATE TRIGGER r AFTER DELETE ON chain BEGIN SELECT old.x, {}; END", repeated("old.c#", 300, ","));
    let children = repeated("CREATE TABLE child#(id INTEGER PRIMARY KEY REFERENCES chain)", 40, ";");
    for schema in [format!("{columns}; UPDATE chain SET x = x; {trigger}"), children] {
        let schema = format!("{}; {ONE_LONG_ROW}; {schema}", chain(990, 6));
        assert_counted_by_its_peak(&schema, "DELETE FROM chain WHERE id = 1");
    }
}

#[test]
fn a_tree_with_two_foreign_keys_to_itself_counts_what_it_holds() {
    let _turn = lock_tests();
    assert_counted_by_its_peak(&tree(10_000), "DELETE FROM tree WHERE id = 1");
}

/// A binary tree of so many rows. Each row refers to its parent by one of two foreign keys.
fn tree(rows: u32) -> String {
    format!(
        "CREATE TABLE tree(id INTEGER PRIMARY KEY,
             a INTEGER REFERENCES tree ON DELETE CASCADE, b INTEGER REFERENCES tree ON DELETE CASCADE);
         CREATE INDEX by_a ON tree(a); CREATE INDEX by_b ON tree(b);
         {} INSERT INTO tree SELECT i, iif(i % 2 = 0, i / 2, NULL), iif(i % 2 = 1, nullif(i / 2, 0), NULL) FROM n",
        numbers(rows)
    )
}

#[test]
fn probes_change_neither_the_rows_nor_the_steps_of_a_statement() {
    let _turn = lock_tests();
    let names =
        "CREATE TABLE names(n COLLATE NOCASE, d AS (date(n))); INSERT INTO names VALUES ('a'), ('B'), ('c'), (NULL)";
    let trigger = "CREATE TRIGGER r BEFORE INSERT ON u BEGIN SELECT RAISE(IGNORE) WHERE new.k = 'B'; END";
    let (_folder, mut writer) = create_database(&format!("{TABLES}; {names}; {trigger}"));
    // These columns make the estimate large enough for probes with the lower bound, but not with the higher one.
    let padding = repeated("nullif(n, n || #)", 300, ",");
    for sql in [
        format!("SELECT max(n), min(n, 'b'), nullif(n, 'C'), rowid, d, {padding} FROM names"),
        format!("SELECT max(n) OVER (ORDER BY n ROWS 1 PRECEDING), group_concat(n) OVER (), {padding} FROM names"),
        format!("SELECT n LIKE 'b%', {padding} FROM names UNION SELECT (SELECT count(*) FROM t), {padding} FROM names"),
        format!("{} SELECT json_array(i, n) ->> 1, {padding} FROM n, names ORDER BY 1 DESC, i", numbers(5)),
        format!("INSERT INTO u SELECT n, 1 FROM names RETURNING {}", repeated("upper(k || #)", 300, ",")),
        format!("UPDATE names SET n = 'now' RETURNING {padding}"),
    ] {
        let [with_probes, without_probes] = [8 << 20, u32::MAX].map(|bound| {
            try_in_transaction(&mut writer, bound, |writer| {
                let rows = writer.query(&sql, &[]).map(|rows| rows.values);
                let steps = rows.is_ok().then(|| writer.leave_guest().sql_steps);
                format!("{rows:?} in {steps:?} steps")
            })
        });
        assert!(with_probes == without_probes, "{sql:.80}: {with_probes:.200} and {without_probes:.200}");
    }
}

#[test]
fn a_load_that_fails_after_a_probe_costs_one_step_less() {
    let _turn = lock_tests();
    let (_folder, mut writer) = create_database(TABLES);
    let sql = format!("SELECT {}, abs(-9223372036854775807 - rowid) FROM t", repeated("printf(rowid + #)", 300, ","));
    // The estimate is large enough for probes with the lower bound, but not with the higher one.
    let [with_probes, without_probes] = [4 << 20, u32::MAX].map(|bound| {
        try_in_transaction(&mut writer, bound, |writer| {
            assert!(matches!(writer.execute(&sql, &[]), Err(SqlEnd::Guest(_))));
            writer.leave_guest().sql_steps
        })
    });
    assert_eq!(with_probes + 1, without_probes);
}

/// Like [`chain`], with JSON documents and two indexes on their fields. `text` is the SQL of a further field.
fn json_chain(rows: u32, text: &str) -> String {
    format!(
        "{}; UPDATE chain SET x = json_object('sender', id, 'subject', 'a', 'text', {text});
         CREATE INDEX by_sender ON chain(x ->> 'sender'); CREATE INDEX by_subject ON chain(x ->> 'subject');
         CREATE TABLE attachments(id INTEGER PRIMARY KEY REFERENCES chain ON DELETE CASCADE)",
        chain(rows, 0)
    )
}

#[test]
fn a_cascade_counts_the_json_documents_that_it_holds() {
    let _turn = lock_tests();
    let deletion = "DELETE FROM chain WHERE id = 1";
    assert_counted_by_its_peak(&json_chain(990, "iif(id = 1, hex(zeroblob(20000)), 'short')"), deletion);

    // Each level holds 100,000 bytes as a text, and as many in parsed form: 20 MB in all.
    let (_folder, mut writer) = create_database(&format!("{TABLES}; {}", json_chain(100, "hex(zeroblob(50000))")));
    assert!(is_over(&try_write(&mut writer, 19 << 20, deletion)));
    try_write(&mut writer, 64 << 20, deletion).unwrap();
}

#[test]
fn columns_that_snippets_load_beyond_the_reach_count() {
    let _turn = lock_tests();
    let texts = "CREATE TABLE texts(a, b); INSERT INTO texts VALUES (hex(zeroblob(50000)), hex(zeroblob(50000)))";
    let (_folder, mut writer) = create_database(&format!("{TABLES}; {texts}"));
    // Each snippet keeps its column in a register: 8 MB in all.
    let sql = format!("SELECT {} FROM texts", repeated("text_snippet(a, 'x#'), text_snippet(b, 'x#')", 40, ","));
    let mut run = |bound, is_only_estimated| {
        with_peak(|| {
            try_in_transaction(&mut writer, bound, |writer| {
                only_estimate_programs(writer, is_only_estimated);
                writer.execute(&sql, &[])
            })
        })
    };
    let (ended, peak) = run(6 << 20, false);
    assert!(is_over(&ended) && peak < 6 << 20, "{ended:?} at {peak}");
    run(16 << 20, false).0.unwrap();
    // The release 0.5.0 has admitted it, so a replay of that release's entries must too.
    let (ended, peak) = run(6 << 20, true);
    assert!(ended.is_ok() && peak > 6 << 20, "{ended:?} at {peak}");
}
