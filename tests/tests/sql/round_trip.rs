//! Random schemas and rows are equal after an export and an import, in each format. An import that would leave
//! other rows than its file has fails.

use std::fs;

use anyhow::{Result, ensure};
use fastrand::Rng;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::shell,
};

use super::files::{Desk, VALUES};

const SEEDS: u64 = 16;
const TYPES: [&str; 16] = [
    "",
    "INTEGER",
    "REAL",
    "TEXT",
    "BLOB",
    "NUMERIC",
    "BOOLEAN",
    "DATE",
    "TIMESTAMP",
    "VARCHAR(9)",
    "DECIMAL(9,2)",
    "UUID",
    "JSON",
    "STRING",
    "BYTEA",
    "ANY",
];
const CONSTRAINTS: [&str; 8] =
    ["", "", "", "NOT NULL", "DEFAULT 7", "NOT NULL DEFAULT 'd'", "DEFAULT (1 + 1)", "COLLATE NOCASE"];
const NAMES: [&str; 6] = ["c", "Full Name", "a,b", "=x", "größe", "it''s"];
/// What a reader could take for something else, besides [`VALUES`].
const MORE_VALUES: &str = r#"('\N'), ('\x00'), ('t'), ('no'), ('null'), ('20-11-45'), ('2024-01-31 13:45+01'), ('2024-01-31 25:61'),
    ('{"blob":"00"}'), ('{"$blob":"00"}'), ('[1]'), ('a' || char(9) || '\t'), (' 1'), ('1e3'), ('Infinity'), (45323), (1.5), (-0.25)"#;

/// A random table: its definition after the name, and the statement that fills the table `TABLE`.
fn table(random: &mut Rng) -> (String, String) {
    let mut columns = Vec::new();
    let mut values = Vec::new();
    for at in 0..random.usize(1..6) {
        let mut pick = |from: &[&'static str]| from[random.usize(..from.len())];
        let name = pick(&NAMES);
        let declared = pick(&TYPES);
        let constraint = pick(&CONSTRAINTS);
        columns.push(format!("'{name}{at}' {declared} {constraint}"));
        let step = random.usize(1..50);
        let first = random.usize(..50);
        values.push(format!("(SELECT v FROM v WHERE n = (i * {step} + {first}) % (SELECT count(*) FROM v))"));
    }
    let rows = random.usize(..40);
    let has_key = random.bool();
    if has_key {
        // Rows refer to later ones.
        columns.extend(
            ["id INTEGER PRIMARY KEY", "next INTEGER REFERENCES TABLE", "twice AS (id * 2) STORED"].map(str::to_owned),
        );
        values.extend(["i".to_owned(), "NULL".to_owned()]);
    }
    let fill = format!(
        "WITH RECURSIVE u(v) AS (VALUES {VALUES}, {MORE_VALUES}), v AS MATERIALIZED (SELECT row_number() OVER () - 1 n, v FROM u), \
         r(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM r LIMIT {rows}) INSERT OR IGNORE INTO TABLE SELECT {} FROM r",
        values.join(", ")
    );
    (format!("({}) {}", columns.join(", "), if has_key && random.bool() { "WITHOUT ROWID" } else { "" }), fill)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_tables_are_equal_after_an_export_and_an_import() -> Result<()> {
    const FORMS: [(&str, &str); 4] = [("csv", ""), ("csv", "--exact"), ("jsonl", ""), ("jsonl", "--exact")];
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let mut statements = Vec::new();
    for seed in 0..SEEDS {
        let (definition, fill) = table(&mut Rng::with_seed(seed));
        for name in (0..FORMS.len()).map(|form| format!("t{seed}_{form}")).chain([format!("t{seed}")]) {
            statements.push(format!("CREATE TABLE {name} {}", definition.replace("TABLE", &name)));
        }
        statements.push(fill.replace("TABLE", &format!("t{seed}")));
        if definition.contains("REFERENCES") {
            statements.push(format!("UPDATE t{seed} SET next = (SELECT max(id) FROM t{seed})"));
        }
    }
    let desk = Desk::with(&mut cluster, &statements.iter().map(String::as_str).collect::<Vec<_>>()).await?;
    let all = || (0..SEEDS).flat_map(|seed| (0..FORMS.len()).map(move |form| (seed, form)));
    for (seed, form) in all() {
        let (ending, flag) = FORMS[form];
        desk.expect(&format!("export t{seed}_{form}.{ending} --table t{seed} {flag}"), 0, &[]).await?;
        let flag = if FORMS[form] == ("csv", "") { "--guards remove" } else { flag };
        desk.expect(&format!("import t{seed}_{form}.{ending} --allow-orphans {flag}"), 0, &[]).await?;
    }
    desk.expect("export first.db", 0, &[]).await?;
    desk.expect("import first.db --machine copy --replicas 1", 0, &[]).await?;
    desk.expect("export second.db --machine copy", 0, &[]).await?;
    let mut rows = 0;
    for (seed, form) in all() {
        let expected = desk.values("first.db", &format!("SELECT * FROM t{seed}"))?;
        let found = desk.values("second.db", &format!("SELECT * FROM t{seed}_{form}"))?;
        ensure!(found == expected, "seed {seed} as {:?}: {found:?}, not {expected:?}", FORMS[form]);
        rows += found.len();
    }
    ensure!(rows > 500, "only {rows} rows were compared");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_import_fails_if_its_table_was_emptied() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let desk = Desk::with(&mut cluster, &["CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT)"]).await?;
    fs::write(desk.folder.join("notes.csv"), "id,body\n1,a\n2,b\n")?;
    desk.expect("import notes.csv", 0, &["imported 2 rows"]).await?;
    desk.expect("import notes.csv", 0, &["imported 0 rows"]).await?;
    desk.expect("sql --write 'DELETE FROM notes'", 0, &[]).await?;
    for line in ["import notes.csv", "import notes.csv --dry-run"] {
        desk.expect(line, 1, &["notes is empty", "--id"]).await?;
    }
    desk.expect("import notes.csv --id again", 0, &["imported 2 rows"]).await?;
    ensure!(desk.rows("SELECT count(*) FROM notes").await? == "2");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_misspelled_key_to_leave_out_overwrites_nothing() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let statements =
        ["CREATE TABLE notes (id INTEGER PRIMARY KEY, n INTEGER, u INTEGER)", "INSERT INTO notes VALUES (1, 1, 1)"];
    let desk = Desk::with(&mut cluster, &statements).await?;
    fs::write(desk.folder.join("notes.jsonl"), "{\"id\":1,\"n\":2,\"u\":2}\n")?;
    desk.expect("import notes.jsonl --on-conflict update --column uu=", 2, &["--column names \"uu\""]).await?;
    for (name, code, expected) in [("uu", 2, "1,1"), ("u", 0, "2,1")] {
        let line = format!("telegraft import - --table notes --on-conflict update --column {name}= < notes.jsonl");
        let ran = shell(&desk.host, &desk.folder, &line).await?;
        ensure!(ran.code == code && desk.rows("SELECT n, u FROM notes").await? == expected, "{ran:?}");
    }
    cluster.passed()
}
