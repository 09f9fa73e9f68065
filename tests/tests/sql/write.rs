//! `telegraft sql --write`, and the batches of imports, which are the same entry.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use telegraft_proto::v1::{
    ChangeRows, GetImport, ImportMark, ImportRows, SqlValue, bad_row::Violation, data_client::DataClient,
    import_rows::OnConflict, sql_value,
};
use telegraft_tests::{
    client::{HostClient, reason},
    cluster::Cluster,
    command::at,
    probe::{PROBE, Probe, RUN, write},
};

use super::sql;

const SCHEMA: [&str; 5] = [
    "CREATE TABLE users(id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, age INTEGER CHECK (age > 0))",
    "CREATE TABLE posts(id INTEGER PRIMARY KEY, twice AS (2 * id), user REFERENCES users ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED, body)",
    "CREATE TRIGGER renamed AFTER UPDATE OF name ON users BEGIN INSERT INTO t(v) VALUES (old.name); END",
    "INSERT INTO users VALUES (1, 'ada', 36), (2, 'bob', NULL)",
    "INSERT INTO posts VALUES (1, 1, 'short'), (2, 2, printf('%.*c', 5000, 'x'))",
];

async fn started() -> Result<Cluster> {
    let mut cluster = Cluster::start().await?;
    cluster.install(&PROBE.build()?).await?;
    for statement in SCHEMA {
        write(cluster.client(1)?, RUN, statement).await?;
    }
    Ok(cluster)
}

/// The first value of a query.
pub async fn value(host: &HostClient, machine: &str, query: &str) -> Result<Value> {
    let query = format!("SELECT ({query}) AS v");
    Ok(sql(host, &["--json", "--consistency", "linearizable", "--machine", machine, &query]).await?.json()?["rows"][0]
        ["v"]
        .take())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_statement_is_tried_then_applied_once_and_recorded() -> Result<()> {
    let mut cluster = started().await?;
    let host = cluster.client(2)?;
    let rename = "UPDATE users SET name = upper(name) WHERE id = 1";
    let tried = sql(host, &["--write", "--dry-run", rename]).await?;
    let lines =
        ["t: 1 inserted\n  + k: 1, v: ada", "users: 1 updated\n  ~ id: 1, name: ada → ADA, age: 36", "change 1 row "];
    ensure!(tried.code == 0 && lines.iter().all(|line| tried.stdout.contains(line)), "{tried:?}");
    let tried = sql(host, &["--write", "--dry-run", "--json", "DELETE FROM users WHERE id = 1"]).await?.json()?;
    let cascaded = json!([{ "before": { "id": 1, "user": 1, "body": "short" }, "after": null }]);
    ensure!(tried["changed"] == 1 && tried["tables"][0]["rows"] == cascaded, "{tried}");
    ensure!(value(host, "main", "SELECT name FROM users WHERE id = 1").await? == "ada");

    let index = sql(host, &["--write", "--json", rename]).await?.json()?["index"].to_string();
    ensure!(value(host, "main", "SELECT group_concat(name) || (SELECT v FROM t) FROM users").await? == "ADA,bobada");
    for (command, part) in
        [(&["audit"][..], rename), (&["machine", "explain", &index], rename), (&["machine", "history"], "rows-changed")]
    {
        let shown = at(host, command).await?;
        ensure!(shown.stdout.contains(part), "{shown:?}");
    }
    // The second row is too long for the first attempt, which has changed a row by then.
    ensure!(sql(host, &["--write", "--json", "UPDATE posts SET body = body || '!'"]).await?.json()?["changed"] == 2);
    ensure!(value(host, "main", "SELECT sum(length(body)) FROM posts").await? == 5_007);

    let asked = ChangeRows {
        sql: "UPDATE users SET age = age + 1 + 0 * (random() % 2)".to_owned(),
        client_id: "operator".to_owned(),
        request_id: 1,
        ..ChangeRows::default()
    };
    for client in cluster.clients() {
        ensure!(DataClient::new(client.channel()).change(asked.clone()).await?.get_ref().changed == 2);
    }
    ensure!(value(host, "main", "SELECT sum(age) FROM users").await? == 37);
    bad_statements_change_nothing(host).await?;

    ensure!(at(host, &["machine", "create", "main2", "--from", "main"]).await?.code == 0);
    let all = sql(host, &["--write", "--json", "--machine", "main*", "INSERT INTO t(v) VALUES (hex(randomblob(8)))"])
        .await?
        .json()?;
    ensure!(all["succeeded"] == 2 && value(host, "main2", "SELECT count(*) FROM t").await? == 1, "{all}");
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

async fn bad_statements_change_nothing(host: &HostClient) -> Result<()> {
    ensure!(at(host, &["machine", "limits", "--set", "sql_steps=20000"]).await?.code == 0);
    let endless =
        "WITH RECURSIVE n(i) AS (SELECT 9 UNION ALL SELECT i + 1 FROM n) INSERT INTO users SELECT i, i, 1 FROM n";
    for (statement, part) in [
        ("DROP TABLE users", "INSERT, UPDATE or DELETE"),
        ("WITH a AS (SELECT 1) SELECT * FROM a", "INSERT, UPDATE or DELETE"),
        ("DELETE FROM users; DELETE FROM t", "one statement at a time"),
        ("DELETE FROM users WHERE id = ?", "1 parameters"),
        ("DELETE FROM _telegraft_meta", "are the host's"),
        ("UPDATE OR FAIL users SET name = 'same'", "UNIQUE constraint failed: users.name"),
        ("UPDATE OR ROLLBACK users SET name = 'same'", "UNIQUE constraint failed: users.name"),
        ("UPDATE posts SET user = 7", "FOREIGN KEY"),
        (endless, "change fewer rows at once"),
    ] {
        for flags in [&["--write"][..], &["--write", "--dry-run"]] {
            let refused = sql(host, &[flags, &[statement]].concat()).await?;
            ensure!(refused.code == 1 && refused.stderr.contains(part), "{flags:?} {statement}: {refused:?}");
        }
    }
    ensure!(value(host, "main", "SELECT group_concat(name) FROM users").await? == "ADA,bob");
    Ok(())
}

/// Hosts derive these facts from SQLite's messages, so this test fails if SQLite changes its words.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_states_what_a_row_violates_and_whether_a_table_is_missing() -> Result<()> {
    let cluster = started().await?;
    let mut data = DataClient::new(cluster.client(1)?.channel());
    let columns = vec!["body".to_owned(), "user".to_owned()];
    let orphan = ImportRows { table: "posts".to_owned(), columns, ..users(0, 1, &[("by nobody", 7)]) };
    for (batch, expected) in [
        (users(0, 1, &[("ada", 1)]), Violation::Unique),
        (users(0, 1, &[("fay", 0)]), Violation::Other),
        (orphan, Violation::ForeignKey),
    ] {
        let bad_row = data.import(batch).await?.into_inner().bad_row.context("no bad row")?;
        ensure!(bad_row.violation() == expected, "{bad_row:?}");
    }

    let table_missing = |status: Option<tonic::Status>| reason(&status?)?.1.remove("table_missing");
    for (statement, expected) in [("DELETE FROM nowhere", "true"), ("DELETE FROM users WHERE nothing_such", "false")] {
        let change = ChangeRows { sql: statement.to_owned(), ..ChangeRows::default() };
        ensure!(table_missing(data.change(change).await.err()).as_deref() == Some(expected), "{statement}");
    }
    let import = GetImport { table: "nowhere".to_owned(), id: "a file".to_owned(), ..GetImport::default() };
    ensure!(table_missing(data.progress(import).await.err()).as_deref() == Some("true"));
    Ok(())
}

/// A batch of users, from and to a position.
fn users(from: u64, position: u64, rows: &[(&str, i64)]) -> ImportRows {
    let row = |(name, age): &(&str, i64)| [sql_value::Value::Text((*name).to_owned()), sql_value::Value::Integer(*age)];
    ImportRows {
        table: "Users".to_owned(),
        id: "a file".to_owned(),
        from,
        to: Some(ImportMark { position, state: "notes".into(), ..ImportMark::default() }),
        columns: vec!["name".to_owned(), "age".to_owned()],
        values: rows.iter().flat_map(row).map(|value| SqlValue { value: Some(value) }).collect(),
        source: "users.csv".to_owned(),
        ..ImportRows::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_is_applied_only_where_its_mark_is_and_the_mark_follows_the_rows() -> Result<()> {
    let mut cluster = started().await?;
    let mut data = DataClient::new(cluster.client(1)?.channel());
    let first = users(0, 2, &[("cy", 1), ("di", 2)]);
    ensure!(data.import(first.clone()).await?.get_ref().applied);
    for client in cluster.clients() {
        let mut data = DataClient::new(client.channel());
        let early = data.import(users(4, 5, &[("early", 1)])).await?.into_inner();
        ensure!(!early.applied && early.mark.is_some_and(|mark| (mark.position, mark.changed) == (2, 2)));
        for (bad, column) in [(("cy", 1), "name"), (("fay", 0), "age")] {
            let bad = data.import(users(2, 4, &[("ed", 1), bad])).await?.into_inner().bad_row.context("no bad row")?;
            ensure!(bad.row == 1 && bad.columns == [column], "{bad:?}");
        }
    }
    ensure!(data.import(users(2, 2, &[("ed", 1)])).await.is_err(), "it could be applied twice");
    let audit = at(cluster.client(1)?, &["audit"]).await?.stdout;
    ensure!(audit.matches("into Users from users.csv").count() == 1, "{audit}");
    ensure!(!data.import(first).await?.get_ref().applied);

    let risen = Probe { version: "2", schema: 2, init: "ALTER TABLE t ADD COLUMN extra", ..PROBE };
    cluster.install(&risen.build()?).await?;
    for ((from, position), on_conflict, changed) in [((2, 4), OnConflict::Skip, 1), ((4, 6), OnConflict::Update, 2)] {
        let batch = ImportRows { on_conflict: on_conflict.into(), ..users(from, position, &[("cy", 50), ("ed", 60)]) };
        ensure!(data.import(batch).await?.get_ref().changed == changed);
    }
    let host = cluster.client(3)?;
    ensure!(value(host, "main", "SELECT sum(age) FROM users").await? == 148);
    let back = at(host, &["module", "rollback", "--discard-since-activation", "--yes"]).await?;
    ensure!(back.code == 0, "{back:?}");
    let asked = GetImport { table: "USERS".to_owned(), id: "a file".to_owned(), ..GetImport::default() };
    let progress = data.progress(asked).await?.into_inner();
    let columns: Vec<_> =
        progress.columns.iter().map(|column| (&*column.name, column.rowid, column.not_null)).collect();
    ensure!(columns == [("id", true, false), ("name", false, true), ("age", false, false)], "{progress:?}");
    ensure!(progress.mark.as_ref().is_some_and(|mark| mark.position == 2 && mark.state == "notes"), "{progress:?}");

    let file = cluster.folder()?.join("main.tar").display().to_string();
    for command in [["backup", &file, "--machine", "main"], ["restore", &file, "--into", "copy"]] {
        let ran = at(host, &command).await?;
        ensure!(ran.code == 0, "{ran:?}");
    }
    let again = ImportRows { machine: "copy".to_owned(), ..users(0, 1, &[("again", 1)]) };
    ensure!(!data.import(again.clone()).await?.get_ref().applied);
    // What is meant for `main` does not run in another machine.
    let origin = progress.origin;
    let sql = "DELETE FROM posts".to_owned();
    let change = ChangeRows { machine: "copy".to_owned(), sql, origin: origin.clone(), ..ChangeRows::default() };
    for refused in [data.import(ImportRows { origin, ..again }).await.err(), data.change(change).await.err()] {
        ensure!(refused.as_ref().is_some_and(|status| status.message().contains("another log")), "{refused:?}");
    }
    cluster.wait_for_agreement().await?;
    cluster.passed()
}
