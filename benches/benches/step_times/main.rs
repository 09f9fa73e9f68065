//! Measures how long SQL steps take in statements that do the most work per step. `host/sqlite` charges work in steps,
//! so that the step limit bounds the time of a call. A row far above the others shows work that is charged too little.
//! Compare only rows of one run; absolute numbers depend on the computer. CPU time is measured, so other programs
//! hardly matter.
//!
//! Every statement runs until it has used [`STEPS`]. Those whose names begin with `compile` run repeatedly, because
//! compiling is most of their work. "s with defaults" is the time that a whole call would take with a machine's default
//! limit. The next two columns are the same for simpler limits ([`plain`]): one that counts SQLite's steps alone, and
//! one that also counts the pages that they read. The last column is how the statement ended.

mod plain;

use std::{error::Error, fs};

use telegraft_machine::Limits;
use telegraft_sqlite::{Database, SqlEnd, SqlLimits, Stamp, Value};

/// Number of steps that each statement may use.
const STEPS: u64 = 400_000;

/// Length of the longest values in the tables, in bytes.
const LONG_BYTES: u64 = 1_000_000;

const LIMITS: SqlLimits = SqlLimits {
    sql_steps: STEPS,
    rows: 100_000,
    result_bytes: 16 << 20,
    value_bytes: LONG_BYTES + 40_000,
    database_bytes: 16 << 30,
};

/// Maximum length of a text for which a step has no extra cost, in bytes.
const SHORT_BYTES: usize = 2_000;

/// A table of numbers without an end.
const COUNT: &str = "n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)";

/// Joins the row of `l` with endless numbers, so that a statement repeats its work until the limit.
const FROM: &str = "FROM n CROSS JOIN l";

/// The text that SQLite takes longest to read as a number.
fn fraction() -> String {
    format!(".{}1", "0".repeat(SHORT_BYTES))
}

/// CPU time that this thread has used, in seconds.
fn cpu_time() -> Result<f64, Box<dyn Error>> {
    let times = fs::read_to_string("/proc/thread-self/schedstat")?;
    let nanoseconds: u64 = times.split(' ').next().unwrap_or_default().parse()?;
    Ok(nanoseconds as f64 / 1e9)
}

fn main() -> Result<(), Box<dyn Error>> {
    let folder = tempfile::tempdir()?;
    let path = folder.path().join("machine.db");
    let mut database = Database::open_writer(&path)?;
    // A guest's statements always run in a transaction of the host.
    database.begin()?;
    database.effects().begin(i64::MAX);
    for sql in tables().into_iter().chain(to_compile()) {
        database.enter_guest(&SqlLimits { sql_steps: u64::MAX, ..LIMITS }, &Stamp::default());
        database.execute(&sql, &[]).map_err(|end| format!("{end:?}: {sql}"))?;
        database.leave_guest();
    }
    database.commit()?;
    database.begin()?;
    let fraction = [Value::Text(fraction())];
    println!(
        "{:<18} {:>12} {:>16} {:>14} {:>14}",
        "statement", "us a step", "s with defaults", "s, steps only", "s, with pages"
    );
    for (name, sql) in statements().into_iter().chain(of_json()).chain(compiled()) {
        database.enter_guest(&LIMITS, &Stamp::default());
        let begun = cpu_time()?;
        let answer = database.query(&sql, if sql.contains("?1") { &fraction } else { &[] });
        if name.starts_with("compile") {
            while !matches!(database.query(&sql, &[]), Err(SqlEnd::Ended(_))) {}
        }
        let seconds = cpu_time()? - begun;
        let seconds = seconds / database.leave_guest().sql_steps as f64;
        let end = match answer {
            Ok(_) => "it came to its end".to_owned(),
            Err(SqlEnd::Guest(error)) => format!("{error:?}"),
            Err(SqlEnd::Ended(ended)) => ended.into_rejection()?.message(),
        };
        let with_defaults = |seconds: f64| seconds * Limits::DEFAULT.sql_steps as f64;
        // SQLite counts no steps for compiling.
        let simpler = if name.starts_with("compile") {
            ["no limit".to_owned(), "no limit".to_owned()]
        } else {
            plain::seconds_per_unit(&path, &sql)?.map(|seconds| format!("{:.2}", with_defaults(seconds)))
        };
        println!(
            "{name:<18} {:>12.3} {:>16.2} {:>14} {:>14}   {end:.100}",
            seconds * 1e6,
            with_defaults(seconds),
            simpler[0],
            simpler[1]
        );
    }
    Ok(())
}

fn tables() -> [String; 15] {
    let numbers = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT";
    [
        "CREATE TABLE c (id INTEGER PRIMARY KEY, x BLOB, y)".to_owned(),
        format!("INSERT INTO c VALUES (1, zeroblob({LONG_BYTES}), 1), (2, zeroblob({LONG_BYTES}), 2)"),
        // More than the page cache of a writer holds.
        "CREATE TABLE many (id INTEGER PRIMARY KEY, x BLOB, y)".to_owned(),
        format!("INSERT INTO many {numbers} 150) SELECT i, zeroblob({LONG_BYTES}), i FROM n"),
        "CREATE TABLE shorter (id INTEGER PRIMARY KEY, x BLOB, y)".to_owned(),
        format!("INSERT INTO shorter {numbers} 5000) SELECT i, zeroblob(32000), i FROM n"),
        "CREATE TABLE tx (id INTEGER PRIMARY KEY, x TEXT)".to_owned(),
        format!(
            "INSERT INTO tx VALUES (1, hex(zeroblob({LONG_BYTES} / 2))), \
             (2, '[' || replace(hex(zeroblob({LONG_BYTES} / 5)), '00', '1,') || '1]')"
        ),
        "CREATE TABLE keys (k BLOB, j)".to_owned(),
        "CREATE INDEX keysi ON keys (k)".to_owned(),
        format!("INSERT INTO keys {numbers} 20000) SELECT zeroblob(8000) || i, i FROM n"),
        "CREATE TABLE wr (k BLOB PRIMARY KEY, j) WITHOUT ROWID".to_owned(),
        format!("INSERT INTO wr {numbers} 500) SELECT i, zeroblob(8000) FROM n"),
        "CREATE TABLE folded (k TEXT COLLATE NOCASE PRIMARY KEY) WITHOUT ROWID".to_owned(),
        format!("INSERT INTO folded {numbers} 5000) SELECT hex(zeroblob(4000)) || i FROM n"),
    ]
}

/// Views over views, an empty table for joins, and tables with many columns.
fn to_compile() -> Vec<String> {
    let view = |i: u32| format!("CREATE VIEW v{i} AS SELECT x FROM v{} UNION ALL SELECT x FROM v{}", i - 1, i - 1);
    let wide = |name: char| {
        let columns = (0..1900).map(|i| format!("{name}{i}")).collect::<Vec<_>>().join(",");
        format!("CREATE TABLE wide_{name} ({columns})")
    };
    ["CREATE VIEW v0 AS SELECT id AS x FROM tx", "CREATE TABLE pair (a, b, PRIMARY KEY (a, b))"]
        .map(str::to_owned)
        .into_iter()
        .chain((1..10).map(view))
        .chain(['a', 'b', 'c', 'd'].map(wide))
        .collect()
}

fn compiled() -> Vec<(&'static str, String)> {
    let joined = |tables: usize| format!("SELECT 1 FROM pair{}", " NATURAL JOIN pair".repeat(tables - 1));
    vec![
        ("compile views", "SELECT x FROM v9 LIMIT 0".to_owned()),
        ("compile in vain", "SELECT absent FROM v9".to_owned()),
        ("compile join 10", joined(10)),
        ("compile join 30", joined(30)),
        ("compile wide join", "SELECT absent FROM wide_a, wide_b, wide_c NATURAL JOIN wide_d".to_owned()),
    ]
}

/// The beginning of a statement over one row `l` with two columns.
fn over(select: &str) -> String {
    format!("WITH RECURSIVE l(x, y) AS MATERIALIZED ({select}), {COUNT}")
}

fn statements() -> Vec<(&'static str, String)> {
    let n = format!("WITH RECURSIVE {COUNT} ");
    let sums = vec!["x"; 200].join("+");
    let long = over("SELECT substr(x, 1, 400000), substr(x, 1, 400000) FROM c WHERE id = 1");
    let text = over("SELECT x, 1 FROM tx WHERE id = 1");
    let digits = over(&format!("SELECT hex(zeroblob({SHORT_BYTES} / 2)), 1"));
    let places = "%f".repeat(31);
    vec![
        ("plain loop", format!("{n} SELECT max(i) FROM n")),
        ("concat", format!("{long} SELECT max(octet_length(x || i)) {FROM}")),
        (
            "concat many",
            format!(
                "{long} SELECT max(octet_length(x || i)+octet_length(x||-i)+octet_length(x||i)+octet_length(i||x)) {FROM}"
            ),
        ),
        ("compare", format!("{long} SELECT count(*) {FROM} WHERE x = y")),
        ("read long", format!("{n} SELECT max(octet_length(x || '')) FROM n CROSS JOIN c")),
        ("read behind", format!("{n} SELECT sum(y) FROM n CROSS JOIN c")),
        ("read behind many", format!("{n} SELECT sum(y) FROM n CROSS JOIN many")),
        ("search behind many", format!("{n} SELECT sum(y), text_snippet(id, 'a') FROM n CROSS JOIN many")),
        ("read behind 32 KB", format!("{n} SELECT sum(y) FROM n CROSS JOIN shorter")),
        (
            "seek keys",
            format!("{n} SELECT count(*) FROM n WHERE EXISTS (SELECT 1 FROM keys WHERE k = zeroblob(8000) || i)"),
        ),
        ("seek rows", format!("{n} SELECT count(*) FROM n WHERE EXISTS (SELECT 1 FROM wr WHERE k = i % 500)")),
        (
            "seek by NOCASE",
            format!("{digits} SELECT count(*) {FROM} WHERE EXISTS (SELECT 1 FROM folded WHERE k = x || i)"),
        ),
        ("length", format!("{text} SELECT max(length(x)+length(x)+length(x)+length(x)+length(x)) {FROM}")),
        ("small length", format!("{digits} SELECT max(length(x)+length(x)+length(x)+length(x)+length(x)) {FROM}")),
        ("cast", format!("{text} SELECT max(CAST(x AS REAL)) {FROM}")),
        ("sums", format!("{text} SELECT max({sums}) {FROM}")),
        ("small sums", format!("{digits} SELECT max({sums}) {FROM}")),
        ("small fractions", format!("{n} SELECT max(i{}) FROM n", " + ?1".repeat(300))),
        ("small printf %f", format!("{digits} SELECT max(printf('{places}', i{})) {FROM}", ", x".repeat(30))),
        ("small max", format!("{digits} SELECT max(max(i || '' COLLATE NOCASE{})) {FROM}", ", x".repeat(31))),
        ("small upper", format!("{digits} SELECT max(upper(x)||upper(x)||upper(x)) {FROM}")),
        ("small quote", format!("{digits} SELECT max(octet_length(quote(x))) {FROM}")),
        ("small soundex", format!("{digits} SELECT max(soundex(x)) {FROM}")),
        ("small printf", format!("{digits} SELECT max(octet_length(printf('%.*c', 16000, 'x'))) {FROM} WHERE i = i")),
        (
            "group_concat",
            format!(
                "{digits} SELECT max(octet_length(g)) FROM (SELECT group_concat(i) OVER (ROWS BETWEEN 1000 PRECEDING AND CURRENT ROW) AS g {FROM})"
            ),
        ),
    ]
}

fn of_json() -> Vec<(&'static str, String)> {
    let paths =
        |path: &str| (0..31).map(|i| format!("'{path}'").replace('#', &i.to_string())).collect::<Vec<_>>().join(",");
    let json = over("SELECT x, 1 FROM tx WHERE id = 2");
    let small = over(&format!("SELECT '[' || replace(hex(zeroblob({SHORT_BYTES} / 2 - 5)), '00', '1,') || '1]', 1"));
    vec![
        ("small json()", format!("{small} SELECT max(octet_length(json(x))) {FROM}")),
        ("json()", format!("{json} SELECT max(octet_length(json(x))) {FROM}")),
        ("json_remove begin", format!("{small} SELECT max(octet_length(json_remove(x, {}))) {FROM}", paths("$[#]"))),
        ("json_remove end", format!("{small} SELECT max(octet_length(json_remove(x, {}))) {FROM}", paths("$[9#]"))),
        ("json_extract end", format!("{small} SELECT max(octet_length(json_extract(x, {}))) {FROM}", paths("$[9#]"))),
        (
            "json_set end",
            format!(
                "{small} SELECT max(octet_length(json_set(x, {}))) {FROM}",
                (0..15).map(|i| format!("'$[98{i}]', '{i}'")).collect::<Vec<_>>().join(",")
            ),
        ),
        ("json_each small", format!("{small} SELECT count(*) {FROM} WHERE EXISTS (SELECT 1 FROM json_each(x))")),
        ("json_each", format!("{json} SELECT count(*) {FROM} WHERE EXISTS (SELECT 1 FROM json_each(x))")),
        (
            "json_tree small",
            format!("{small} SELECT count(*) {FROM} WHERE EXISTS (SELECT 1 FROM json_tree(x) WHERE fullkey = '')"),
        ),
    ]
}
