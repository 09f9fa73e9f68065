//! `telegraft export`, and `telegraft import` of CSV and JSON Lines.

use std::{
    fmt::Write as _,
    fs,
    io::Write as _,
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::{Context as _, Result, ensure};
use rusqlite::{Connection, types::Value as Sql};
use serde_json::{Value, json};
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
    command::{Ran, shell},
    host::binary,
    polling::{PATIENCE, until},
    probe::{PROBE, Probe, RUN, write},
};

/// Runs commands in a folder.
pub struct Desk {
    pub host: HostClient,
    pub folder: PathBuf,
}

impl Desk {
    /// Gives `main` a module, and runs these statements in it.
    pub async fn with(cluster: &mut Cluster, statements: &[&str]) -> Result<Self> {
        cluster.install(&PROBE.build()?).await?;
        let desk = Self { host: cluster.client(1)?.clone(), folder: cluster.folder()?.join("desk") };
        fs::create_dir(&desk.folder)?;
        for statement in statements {
            write(&desk.host, RUN, statement).await.context(statement.to_string())?;
        }
        Ok(desk)
    }

    /// Runs `telegraft`, and checks its exit code and parts of what it says.
    pub async fn expect(&self, line: &str, code: i32, parts: &[&str]) -> Result<Ran> {
        let ran = shell(&self.host, &self.folder, &format!("telegraft {line}")).await?;
        let says = |part: &&str| ran.stdout.contains(part) || ran.stderr.contains(part);
        ensure!(ran.code == code && parts.iter().all(says), "{line}: expected {code} and {parts:?}: {ran:?}");
        Ok(ran)
    }

    /// The rows of a statement, as CSV without its header.
    pub async fn rows(&self, sql: &str) -> Result<String> {
        let ran = self.expect(&format!("sql --csv --exact --consistency linearizable \"{sql}\""), 0, &[]).await?;
        Ok(ran.stdout.lines().skip(1).collect::<Vec<_>>().join("|"))
    }

    /// The values of a statement in a SQLite file.
    pub fn values(&self, file: &str, sql: &str) -> Result<Vec<Vec<Sql>>> {
        let conn = Connection::open(self.folder.join(file))?;
        let mut statement = conn.prepare(sql)?;
        let columns = statement.column_count();
        Ok(statement.query_map([], |row| (0..columns).map(|at| row.get(at)).collect())?.collect::<Result<_, _>>()?)
    }
}

const ENDLESS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)";
const COLUMNS: &str = "(i INTEGER, r REAL, t TEXT, d DATETIME, a, g AS (length(t) + sqrt(4)))";
/// Each goes into every column.
pub const VALUES: &str = "(NULL), (''), (' '), (x''), (x'00ff'), (0), (9223372036854775807), (-9223372036854775808), (1.0), (1.234), \
    (0.1 + 0.2), (1e300), (-9e999), ('007'), ('1,5'), ('NULL'), ('=1+1'), ('+a'), ('-'), ('@b'), (''''), ('''=1'), ('x''00'''), \
    ('1.23E+15'), ('01/02/2024'), ('2024-02-01'), ('a' || char(13, 10, 0, 34) || '🦀')";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_that_is_imported_again_gives_equal_rows() -> Result<()> {
    let tables = Plan::default().tables + "[disk]\nfree_alarm = \"1GiB\"\nfree_min = \"512MiB\"\n";
    let mut cluster = Cluster::prepare(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    cluster.host(1)?.simulate("")?;
    cluster.start_all().await?;
    let tables = ["odd", "csv", "jsonl", "exact"].map(|name| format!("CREATE TABLE {name} {COLUMNS}"));
    let fill = format!("WITH v(v) AS (VALUES {VALUES}) INSERT INTO odd SELECT v, v, v, v, v FROM v");
    let others = [
        &*fill,
        "CREATE TABLE log (id INTEGER PRIMARY KEY AUTOINCREMENT, what TEXT)",
        "INSERT INTO log (what) VALUES ('kept'), ('a deleted secret')",
        "DELETE FROM log WHERE id = 2",
        "CREATE TRIGGER logged AFTER INSERT ON odd BEGIN INSERT INTO log (what) VALUES ('fired'); END",
        "CREATE INDEX by_text ON odd (lower(t))",
        "CREATE VIEW texts AS SELECT t FROM odd",
    ];
    let desk = Desk::with(&mut cluster, &tables.iter().map(String::as_str).chain(others).collect::<Vec<_>>()).await?;
    for (file, export_flag, import_flag) in
        [("csv.csv", "", "--guards remove"), ("jsonl.jsonl", "", ""), ("exact.csv", "--exact", "--exact")]
    {
        desk.expect(&format!("export {file} --table ODD {export_flag}"), 0, &["has 27 rows at index"]).await?;
        desk.expect(&format!("import {file} {import_flag}"), 0, &["imported 27 rows"]).await?;
    }
    desk.expect("import csv.csv --id undecided --dry-run", 2, &["--guards remove", "--guards keep"]).await?;
    desk.expect("import jsonl.jsonl --guards remove", 2, &["--guards is only for CSV"]).await?;
    let csv = fs::read_to_string(desk.folder.join("csv.csv"))?;
    ensure!(csv.contains(",\"'=1+1\",") && !csv.contains("\"=") && !csv.contains("\"@"), "{csv}");
    desk.expect("export - --table texts --format jsonl", 0, &["{\"t\":\"=1+1\"}\n", "27 rows"]).await?;

    desk.expect("export first.db", 0, &["109 rows"]).await?;
    desk.expect("import first.db --machine copy --replicas 1", 0, &[]).await?;
    desk.expect("export second.db --machine copy", 0, &["109 rows"]).await?;
    let rows = |file, table| desk.values(file, &format!("SELECT rowid, i, r, t, d, a FROM {table}"));
    for (file, table) in [("first.db", "csv"), ("first.db", "jsonl"), ("first.db", "exact"), ("second.db", "odd")] {
        let expected = rows("first.db", "odd")?;
        let found = rows(file, table)?;
        ensure!(found == expected && found.len() == 27, "{table} in {file}: {found:?}, not {expected:?}");
    }
    let text = |text: &str| vec![vec![Sql::Text(text.to_owned())]];
    let names = "SELECT group_concat(name, ' ' ORDER BY name) FROM sqlite_schema";
    for file in ["first.db", "second.db"] {
        ensure!(desk.values(file, names)? == text("by_text csv exact jsonl log logged odd sqlite_sequence t texts"));
        ensure!(desk.values(file, "SELECT group_concat(what) || seq FROM log, sqlite_sequence")? == text("kept2"));
        ensure!(desk.values(file, "PRAGMA integrity_check(log)")? == text("ok"));
        let bytes = fs::read(desk.folder.join(file))?;
        // Neither a WAL nor reserved bytes.
        ensure!(bytes[18..21] == [1, 1, 0] && !bytes.windows(6).any(|part| part == b"secret"));
    }
    desk.expect("machine create empty --replicas 1", 0, &[]).await?;
    desk.expect("export empty.db --machine empty", 0, &["0 rows"]).await?;
    ensure!(fs::read(desk.folder.join("empty.db"))?.starts_with(b"SQLite format 3"));
    mistaken_files_and_machines(&desk).await?;
    large_and_failing_exports(&desk).await?;

    let free = 514 << 20;
    cluster.host(1)?.simulate(&format!("free_bytes = {free}"))?;
    let has_noticed =
        async || (desk.host.status(false).await?.disk_free_bytes == free).then_some(()).context("not yet");
    until("the free space", PATIENCE, has_noticed).await?;
    desk.expect(&format!("export - --query '{ENDLESS} SELECT i FROM n'"), 1, &["needs more than 1 MiB"]).await?;
    cluster.passed()
}

async fn mistaken_files_and_machines(desk: &Desk) -> Result<()> {
    desk.expect("backup empty.tar --machine empty", 0, &[]).await?;
    for (file, what) in [("second.db", "a SQLite database"), ("empty.tar", "a backup")] {
        let before = fs::read(desk.folder.join(file))?;
        desk.expect(&format!("export {file} --machine empty"), 2, &[what, "--replace"]).await?;
        ensure!(fs::read(desk.folder.join(file))? == before, "{file} has changed");
    }
    desk.expect("export second.db --machine empty --replace", 0, &["0 rows"]).await?;
    desk.expect("import empty.tar", 2, &["telegraft restore"]).await?;
    fs::write(desk.folder.join("dump.sql"), "CREATE TABLE a (b);\n")?;
    desk.expect("import dump.sql", 2, &["sqlite3 app.db"]).await?;
    desk.expect("import csv.csv --machine absent", 1, &["only the import of a SQLite file creates"]).await?;
    for line in [
        "import csv.csv --table absent",
        "export - --table absent",
        "sql 'SELECT * FROM absent'",
        "sql --write 'DELETE FROM absent'",
        "sql --write --dry-run 'DELETE FROM absent'",
    ] {
        desk.expect(line, 1, &["the machine is main"]).await?;
    }
    desk.expect("sql --write --dry-run 'INSERT INTO odd (i) VALUES (1)'", 0, &["2 rows in all", "change 1 row"])
        .await?;
    Ok(())
}

async fn large_and_failing_exports(desk: &Desk) -> Result<()> {
    let many = format!("\"{ENDLESS} SELECT i, iif(i = 100001, hex(zeroblob(50000)), 1) FROM n LIMIT 100001\"");
    for too_much in [&many, &format!("'{ENDLESS} SELECT i FROM n'")] {
        desk.expect(&format!("sql --csv {too_much}"), 1, &["telegraft export"]).await?;
    }
    let exported = desk.expect(&format!("export many.csv --json --query {many}"), 0, &[]).await?.json()?;
    let file = fs::read_to_string(desk.folder.join("many.csv"))?;
    ensure!(
        exported["rows"] == 100_001 && exported["bytes"] == file.len() && file.lines().count() == 100_002,
        "{exported}"
    );

    let names = || anyhow::Ok(fs::read_dir(&desk.folder)?.count());
    let columns: Vec<_> = (0..40).map(|i| format!("zeroblob(8000000 + {i}) AS c{i}")).collect();
    let wide = format!("--query 'SELECT {}'", columns.join(", "));
    let before = names()?;
    for (flags, code, part) in [
        ("--table nowhere", 1, "no such table: nowhere"),
        ("--query 'DELETE FROM odd'", 1, "a query cannot write"),
        (wide.as_str(), 1, "256 MiB of memory"),
        ("--table _telegraft_meta", 1, "the host's"),
        ("--query \"SELECT 1 AS a UNION ALL SELECT CAST(x'ff' AS TEXT)\"", 1, "column a of row 2 is not UTF-8"),
        ("", 2, "--table or --query"),
    ] {
        desk.expect(&format!("export many.csv {flags}"), code, &[part]).await?;
    }
    // Each is canceled, or the third would not begin. Meanwhile the machine serves.
    let running = || anyhow::Ok(fs::read_dir(desk.folder.join("../host-1/data/trials"))?.count());
    for _ in 0..3 {
        let mut command = Command::new(binary()?);
        command.args(["export", "many.csv", "--host", &desk.host.address().to_string()]).current_dir(&desk.folder);
        command.args(["--query", &format!("{ENDLESS} SELECT count(*) FROM n")]).stderr(Stdio::null());
        let mut export = tokio::process::Command::from(command).kill_on_drop(true).spawn()?;
        until("the export", PATIENCE, async || (running()? == 1).then_some(()).context("not yet")).await?;
        write(&desk.host, RUN, "DELETE FROM csv").await?;
        ensure!(desk.rows("SELECT count(*) FROM csv").await? == "0");
        shell(&desk.host, &desk.folder, &format!("kill {}", export.id().context("it has ended")?)).await?;
        ensure!(export.wait().await?.code() == Some(1));
        until("its end", PATIENCE, async || (running()? == 0).then_some(()).context("not yet")).await?;
    }
    ensure!(names()? == before && fs::read_to_string(desk.folder.join("many.csv"))? == file);
    Ok(())
}

fn numbers(rows: std::ops::RangeInclusive<u32>) -> String {
    rows.fold(String::new(), |mut text, number| {
        let _ = writeln!(text, "{number}");
        text
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_continues_after_a_kill_a_lost_leader_and_a_bad_row_without_duplicates() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let guests = "CREATE TABLE guests (id INTEGER PRIMARY KEY, name TEXT NOT NULL, zip TEXT DEFAULT 'none', \
                  paid REAL CHECK (paid >= 0), host REFERENCES guests, seen DEFAULT (1 + 1))";
    let mut desk = Desk::with(&mut cluster, &["CREATE TABLE numbers (n INTEGER)", guests]).await?;
    let leader = cluster.wait_for_leader().await?.id;
    desk.host = cluster.client(leader % 3 + 1)?.clone();
    let hosts = format!("{},{}", cluster.client(leader)?.address(), desk.host.address());
    let import = || {
        let mut command = Command::new(binary()?);
        command.args(["import", "-", "--table", "numbers", "--json", "--host", &hosts]);
        anyhow::Ok(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?)
    };
    let until_rows = async |count: &str| {
        let has = async || (desk.rows("SELECT count(*) FROM numbers").await? == count).then_some(()).context("not yet");
        until("the batches", PATIENCE, has).await
    };
    // The pipes stay open, so the commands wait in the middle of a batch.
    let mut killed = import()?;
    write!(killed.stdin.as_ref().context("no pipe")?, "n\n{}", numbers(1..=2_500))?;
    let waited = until_rows("2000").await;
    killed.kill().and_then(|()| killed.wait())?;
    waited?;
    let resumed = import()?;
    write!(resumed.stdin.as_ref().context("no pipe")?, "n\n{}", numbers(1..=4_500))?;
    until_rows("4000").await?;
    cluster.kill(leader)?;
    write!(resumed.stdin.as_ref().context("no pipe")?, "{}", numbers(4_501..=7_000))?;
    let ended = tokio::task::spawn_blocking(move || resumed.wait_with_output()).await??;
    let said: Value = serde_json::from_slice(&ended.stdout)?;
    ensure!(ended.status.success() && said["rows"] == 5_000 && said["rows_before"] == 2_000, "{said}");
    ensure!(desk.rows("SELECT count(*), count(DISTINCT n), sum(n = rowid) FROM numbers").await? == "7000,7000,7000");
    cluster.start_host(leader).await?;

    bad_rows_of_a_spreadsheet(&desk).await?;
    // Two of the hosts pass the export on.
    desk.expect("machine create solo --replicas 1", 0, &[]).await?;
    for host in cluster.clients() {
        let ran = shell(host, &desk.folder, "telegraft export - --machine solo --query 'SELECT 7 AS n'").await?;
        ensure!(ran.stdout == "\"n\"\n7\n", "{ran:?}");
    }
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

async fn bad_rows_of_a_spreadsheet(desk: &Desk) -> Result<()> {
    let mut sheet =
        "\u{feff}Our guests;;;;\r\n;;;;\r\nID;Name;ZIP;Paid;Host\r\n1;\"Zoë\r\nZ\";007;1,5;\r\n2;Bo;;free;\r\n\
                     3;Cy;;-1;\r\n1;Di;;;\r\n5;Ed;;;9\r\n"
            .to_owned();
    let save = |text: &str| {
        fs::write(desk.folder.join("guests.csv"), text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())
    };
    save(&sheet)?;
    desk.expect("import guests.csv --dry-run", 2, &["line 6, column 4 (paid)", "4 rows can be read", "1 bad row"])
        .await?;
    ensure!(desk.rows("SELECT count(*) FROM guests").await? == "0");
    for (parts, (wrong, right)) in [
        (
            ["line 6, column 4 (paid): \"free\"", "first row is imported into guests, up to the one in line 4"],
            ("free", "0"),
        ),
        (["line 7, column 4 (paid): CHECK constraint failed", "first 2 rows"], ("-1", "1")),
        (["line 8, column 1 (id): UNIQUE constraint failed", "--on-conflict"], ("1;Di", "4;Di")),
        (["line 9, column 5 (host): FOREIGN KEY", "first 4 rows"], (";9", ";1")),
    ] {
        desk.expect("import guests.csv", 2, &parts).await?;
        sheet = sheet.replace(wrong, right);
        save(&sheet)?;
    }
    desk.expect("import guests.csv", 0, &["imported 1 row into guests, after the 4", "header is in line 3"]).await?;
    desk.expect("import guests.csv", 0, &["imported 0 rows", "--id"]).await?;
    let expected = "1,\"Zoë|Z\",\"007\",1.5,,2|2,\"Bo\",,0.0,,2|3,\"Cy\",,1.0,,2|4,\"Di\",,,,2|5,\"Ed\",,,1,2";
    ensure!(desk.rows("SELECT * FROM guests").await? == expected);

    save(&format!("{}6;Flo;;;\r\n", sheet.replace("Bo", "Bob")))?;
    desk.expect("import guests.csv", 1, &["does not begin with the 5 rows", "--id"]).await?;
    desk.expect("import guests.csv --id again --on-conflict skip", 0, &["imported 1 row into guests, and skipped 5"])
        .await?;
    fs::write(desk.folder.join("more.jsonl"), "{\"name\":\"Gus\"}\n{\"name\":\"Hal\",\"zip\":null,\"seen\":7}\n{}\n")?;
    let refused = desk.expect("import more.jsonl --table guests --json", 2, &[]).await?;
    let error = &serde_json::from_str::<Value>(&refused.stderr)?["error"];
    let told = json!([error["bad_row"]["line"], error["bad_row"]["column"], error["imported"]["rows"]]);
    ensure!(told == json!([3, "name", 2]), "{error}");
    fs::write(desk.folder.join("guests.jsonl"), "{\"id\":7,\"name\":\"Guy\",\"zip\":1}\n{\"id\":8,\"name\":\"Hap\"}")?;
    desk.expect("import guests.jsonl --on-conflict update", 0, &["imported 2 rows"]).await?;
    ensure!(desk.rows("SELECT name, zip, seen FROM guests WHERE id > 6").await? == "\"Guy\",\"1\",2|\"Hap\",,7");
    write(&desk.host, RUN, "CREATE TABLE members (id INTEGER PRIMARY KEY, mail TEXT UNIQUE, age INTEGER)").await?;
    fs::write(desk.folder.join("members.csv"), "id,mail,age\n1,a,1\n,b,2\n,a,3\n")?;
    desk.expect("import members.csv --on-conflict update", 0, &["imported 3 rows"]).await?;
    ensure!(desk.rows("SELECT id, age FROM members").await? == "1,3|2,2", "an update keeps the row's id");
    desk.expect("import more.jsonl", 1, &["no table \"more\"", "--table"]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_may_have_gaps_and_come_in_any_order() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let staff = "CREATE TABLE staff (id INTEGER PRIMARY KEY, boss INTEGER REFERENCES staff, admin BOOLEAN NOT NULL DEFAULT false, \
        note TEXT NOT NULL DEFAULT (upper('none')), nick TEXT)";
    let desk = Desk::with(&mut cluster, &[staff]).await?;
    let save = |name: &str, text: &str| fs::write(desk.folder.join(name), text);
    save("staff.csv", "id,boss,admin,note,nick\n1,2,t,first,Jo\n2,3,t,second,Al\n")?;
    desk.expect("import staff.csv", 2, &["FOREIGN KEY", "--allow-orphans"]).await?;
    desk.expect("import staff.csv --allow-orphans", 0, &["imported 2 rows", "do not exist (rows: 1)"]).await?;

    let row = |id: u32| {
        [format!("{{\"id\":{id},\"admin\":true}}\n"), format!("{{\"note\":\"odd\",\"id\":{id}}}\n")][id as usize % 2]
            .clone()
    };
    save("staff.jsonl", &(3..1_003).map(row).collect::<String>())?;
    let before = cluster.wait_until_applied().await?;
    let ran = desk.expect("import staff.jsonl --allow-orphans", 0, &["imported 1,000 rows"]).await?;
    ensure!(
        cluster.wait_until_applied().await? < before + 20 && !format!("{ran:?}").contains("do not exist"),
        "{ran:?}"
    );

    save("cleared.csv", "id,admin,note,nick\n1,,,\n")?;
    save("partly.jsonl", "{\"id\":2,\"nick\":\"Bo\"}\n{\"id\":3,\"admin\":true}\n")?;
    for file in ["cleared.csv", "partly.jsonl"] {
        desk.expect(&format!("import {file} --table staff --on-conflict update"), 0, &[]).await?;
    }
    let rows = desk.rows("SELECT concat_ws(' ', id, boss, admin, note, nick) FROM staff WHERE id < 6").await?;
    ensure!(rows.replace('"', "") == "1 2 0 NONE|2 3 1 second Bo|3 1 odd|4 1 NONE|5 0 odd", "{rows}");
    desk.expect("sql --write 'INSERT INTO staff (boss) VALUES (-1)'", 1, &["FOREIGN KEY"]).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sqlite_file_keeps_its_own_tables_its_dates_and_its_schema_version() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let desk = Desk::with(&mut cluster, &["INSERT INTO t VALUES (1, 'old')"]).await?;
    Connection::open(desk.folder.join("notes.db"))?.execute_batch(
        "CREATE TABLE notes_content (id INTEGER PRIMARY KEY, body, made, day AS (julianday(made)));
        CREATE INDEX by_month ON notes_content (strftime('%Y-%m', made));
        CREATE VIRTUAL TABLE notes USING fts5(body, content='notes_content', content_rowid='id');
        INSERT INTO notes_content VALUES (1, 'kept', '2024-01-31');",
    )?;
    desk.expect("import notes.db --machine notes --leave-out notes --replicas 1", 0, &[]).await?;
    desk.expect("sql --machine notes 'SELECT body || day FROM notes_content'", 0, &["kept2460340.5"]).await?;

    let next = Probe { schema: 2, init: "CREATE TABLE IF NOT EXISTS t(k INTEGER PRIMARY KEY, v TEXT)", ..PROBE };
    fs::write(desk.folder.join("next.wasm"), next.build()?)?;
    desk.expect("export old.db", 0, &[]).await?;
    let import = "import old.db --module next.wasm --dry-run";
    let recorded = desk.expect(&format!("{import} --json"), 0, &[]).await?.json()?;
    ensure!(
        recorded == desk.expect(&format!("{import} --json --schema-version 1"), 0, &[]).await?.json()?,
        "{recorded}"
    );
    Connection::open(desk.folder.join("old.db"))?.execute_batch("PRAGMA application_id = 0")?;
    desk.expect(import, 1, &["which of the module's 2 schema versions", "--schema-version N"]).await?;

    fs::write(desk.folder.join("app.db.gz"), b"\x1f\x8b\x08\0\0\0\0\0\0\x03")?;
    desk.expect("import app.db.gz", 2, &["is compressed"]).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sqlite_file_gets_other_values_or_skips_a_modules_rows_only_on_request() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let desk = Desk::with(&mut cluster, &[]).await?;
    // As if another SQLite had computed the stored value.
    Connection::open(desk.folder.join("prices.db"))?.execute_batch(
        "CREATE TABLE prices(net, gross AS (net * 2) STORED); INSERT INTO prices VALUES (5);
        PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = replace(sql, '* 2', '* 3');",
    )?;
    desk.expect("import prices.db --machine prices", 1, &["10 becomes 15", "--allow-differences"]).await?;
    desk.expect("import prices.db --dry-run --allow-differences", 0, &["10 becomes 15"]).await?;

    let seeding = Probe { init: "CREATE TABLE t AS SELECT 1 AS k", ..PROBE };
    fs::write(desk.folder.join("seeding.wasm"), seeding.build()?)?;
    Connection::open(desk.folder.join("empty.db"))?.execute_batch("CREATE TABLE t(k)")?;
    let import = "import empty.db --module seeding.wasm --dry-run";
    desk.expect(import, 1, &["migrations would be skipped", "--schema-version N"]).await?;
    desk.expect(&format!("{import} --schema-version 1"), 0, &["have done none of that"]).await?;
    cluster.passed()
}
