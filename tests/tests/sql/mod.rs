//! Whole-cluster tests of `telegraft sql`: what people see of a machine's data, and what they are told if they cannot.
//! `explain` has those of `telegraft machine explain`, `write` those of `--write`, and `import` those of SQLite files.

mod explain;
mod files;
mod freshness;
mod import;
mod round_trip;
mod write;

use std::{
    io::Write as _,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use telegraft_tests::{
    chat,
    client::HostClient,
    cluster::{Cluster, Plan},
    command::{Ran, at, telegraft_with},
    host::binary,
    probe::{PROBE, RUN, write},
};

async fn sql(host: &HostClient, arguments: &[&str]) -> Result<Ran> {
    at(host, &[&["sql"], arguments].concat()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn people_read_the_data_of_a_chat_on_every_host() -> Result<()> {
    let cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let mut index = 0;
    for content in ["hello", "two\nlines \u{1b}[31m", "42", "NULL"] {
        index = chat::send(cluster.clients(), 0, &alice, content).await?.index;
    }
    let newest = format!("at-least:{index}");
    let messages = "SELECT name, content FROM messages JOIN users ON users.id = sender ORDER BY time_us, entry";
    for host in cluster.clients() {
        for level in [&newest, "linearizable"] {
            let table = sql(host, &[messages, "--consistency", level]).await?;
            let lines: Vec<&str> = table.stdout.lines().map(str::trim_end).collect();
            let expected = [
                "NAME   CONTENT",
                "alice  hello",
                r#"alice  "two\nlines \u{1b}[31m""#,
                r#"alice  "42""#,
                r#"alice  "NULL""#,
            ];
            ensure!(table.code == 0 && lines == expected, "{table:?}");
            ensure!(table.stderr.starts_with("4 rows at index "), "{table:?}");
        }
    }
    let host = cluster.client(2)?;
    let read = sql(host, &["--json", messages]).await?.json()?;
    ensure!(read["rows"][1] == json!({ "name": "alice", "content": "two\nlines \u{1b}[31m" }), "{read}");
    ensure!(read["index"].as_u64() >= Some(index) && read["truncated"] == false, "{read}");
    let csv = sql(host, &["--csv", "SELECT id, NULL AS n, 1.0 AS r FROM users"]).await?;
    let id = alice.user.replace('-', "");
    ensure!(csv.code == 0 && csv.stdout == format!("\"id\",\"n\",\"r\"\nx'{id}',,1.0\n"), "{csv:?} {id}");

    let schema = sql(host, &["--schema"]).await?;
    ensure!(schema.code == 0 && schema.stdout.contains("messages   content"), "{schema:?}");
    ensure!(!schema.stdout.contains("_telegraft"), "{schema:?}");
    let empty = sql(host, &["SELECT name FROM users WHERE name = 'bob'"]).await?;
    ensure!(empty.code == 0 && empty.stdout == "NAME\n" && empty.stderr.starts_with("0 rows"), "{empty:?}");

    let created = at(host, &["machine", "create", "other"]).await?;
    ensure!(created.code == 0, "{created:?}");
    let other = sql(host, &["--machine", "other", "--schema", "--json"]).await?.json()?;
    ensure!(other["rows"] == json!([]), "{other}");
    let nowhere = sql(host, &["--machine", "nowhere", "SELECT 1"]).await?;
    ensure!(nowhere.code == 1 && nowhere.stderr.contains("NOT_FOUND"), "{nowhere:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_statement_without_a_result_is_explained_and_changes_nothing() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.install(&PROBE.build()?).await?;
    write(cluster.client(1)?, RUN, "INSERT INTO t VALUES (1, 'one')").await?;
    let host = cluster.client(1)?;
    for (statement, code, parts) in [
        ("DELETE FROM t", 1, ["a query cannot write", "telegraft call METHOD"]),
        ("SELECT * FROM _telegraft_meta", 1, ["are the host's", "--schema"]),
        ("SELECT * FROM u", 1, ["no such table: u", "--schema"]),
        ("SELECT k FORM t", 1, ["syntax error", "--schema"]),
        ("SELECT 1; SELECT 2", 1, ["one statement at a time", ""]),
        (" ", 2, ["there is no statement", "telegraft sql \"SELECT 1\""]),
    ] {
        let refused = sql(host, &[statement]).await?;
        ensure!(refused.code == code && refused.stdout.is_empty(), "{statement}: {refused:?}");
        ensure!(parts.iter().all(|part| refused.stderr.contains(part)), "{statement}: {refused:?}");
    }
    let both = sql(host, &["SELECT 1", "--csv", "--json"]).await?;
    ensure!(both.code == 2, "{both:?}");
    let kept = sql(host, &["--csv", "SELECT * FROM t", "--consistency", "linearizable"]).await?;
    ensure!(kept.stdout == "\"k\",\"v\"\n1,\"one\"\n", "{kept:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_result_is_cut_and_says_so_and_a_pager_may_close() -> Result<()> {
    let cluster = Cluster::start().await?;
    let address = cluster.client(1)?.address().to_string();
    let numbers = |to: u32| {
        format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {to}) SELECT i, 'x' FROM n")
    };
    let many = sql(cluster.client(1)?, &[&numbers(5_000)]).await?;
    ensure!(many.code == 0 && many.stdout.lines().count() == 5_001, "{}", many.stderr);
    for form in [&["--csv"][..], &["--json"], &[]] {
        let cut = sql(cluster.client(1)?, &[form, &[&numbers(100_001)]].concat()).await?;
        ensure!(cut.code == 1 && cut.stderr.contains("only the first 100,000 rows"), "{form:?}: {}", cut.stderr);
        ensure!(cut.stdout.contains("100000") && !cut.stdout.contains("100001"), "{form:?}");
    }
    // From standard input, into a pipe that nobody reads.
    let (reader, writer) = std::io::pipe()?;
    drop(reader);
    let mut command = Command::new(binary()?);
    command.args(["--host", &address, "sql", "-"]).stdin(Stdio::piped()).stdout(writer).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    child.stdin.take().context("no standard input")?.write_all(numbers(5_000).as_bytes())?;
    let ended = tokio::task::spawn_blocking(move || child.wait_with_output()).await??;
    ensure!(ended.status.success() && ended.stderr.starts_with(b"5,000 rows"), "{ended:?}");
    let help = telegraft_with(&["sql", "--help"], Stdio::piped(), Stdio::piped()).await?;
    ensure!(help.stdout.contains("telegraft sql --schema"), "{help:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_state_is_read_as_far_back_as_the_host_can_go() -> Result<()> {
    let tables = "[snapshots]\nentries = 20\n".to_owned();
    let mut cluster = Cluster::start_with(Plan { tables, ..Plan::default() }).await?;
    cluster.install(&PROBE.build()?).await?;
    let mut indexes = Vec::new();
    let count = "SELECT count(*) AS n FROM t";
    let at_index =
        async |index: u64| sql(cluster.client(2)?, &["--json", count, "--at-index", &index.to_string()]).await;
    for k in 0..10 {
        indexes.push(write(cluster.client(1)?, RUN, &format!("INSERT INTO t VALUES ({k}, 'x')")).await?.index);
    }
    let newest = indexes[9];
    sql(cluster.client(2)?, &[count, "--consistency", &format!("at-least:{newest}")]).await?;
    for (rows, index) in (1..).zip(&indexes) {
        let read = at_index(*index).await?.json()?;
        ensure!(read["rows"] == json!([{ "n": rows }]) && read["index"] == *index, "{read}");
    }
    let beyond = at_index(newest + 1_000).await?;
    ensure!(beyond.code == 1 && beyond.stderr.contains("from index 1 to "), "{beyond:?}");

    // With a compacted log, the oldest snapshot is the limit.
    let first = indexes[0];
    let refused = loop {
        write(cluster.client(1)?, RUN, "INSERT INTO t(v) VALUES ('more')").await?;
        let read = at_index(first).await?;
        if read.code != 0 {
            break read;
        }
        ensure!(read.json()?["rows"] == json!([{ "n": 1 }]), "{read:?}");
    };
    let oldest = refused.stderr.split("from index ").nth(1).and_then(|text| text.split(' ').next());
    let oldest: u64 = oldest.with_context(|| format!("{refused:?}"))?.parse()?;
    ensure!(oldest > first, "{refused:?}");
    let read = at_index(oldest).await?.json()?;
    ensure!(read["index"] == oldest, "{read}");
    // An entry needs the state before it.
    let too_old = at(cluster.client(2)?, &["machine", "explain", &oldest.to_string()]).await?;
    ensure!(too_old.code == 1 && too_old.stderr.contains(&format!("from entry {} to ", oldest + 1)), "{too_old:?}");
    let explained =
        at(cluster.client(2)?, &["--json", "machine", "explain", &(oldest + 1).to_string()]).await?.json()?;
    ensure!(explained["oldest_index"] == oldest + 1, "{explained}");
    cluster.passed()
}
