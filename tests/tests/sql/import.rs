//! `telegraft import` of SQLite files.

use std::{fs, path::Path};

use anyhow::{Result, ensure};
use rusqlite::Connection;
use serde_json::{Value, json};
use telegraft_tests::{
    client::HostClient,
    cluster::Cluster,
    command::{Ran, at, shell},
    polling::{PATIENCE, until},
    probe::{PROBE, Probe, RUN, write},
};

use super::{sql, write::value};

/// What applications have, and a module may use.
const USUAL: &str = r#"
CREATE TABLE "shop_book" ("id" integer NOT NULL PRIMARY KEY AUTOINCREMENT, "title" varchar(80) NOT NULL COLLATE NOCASE UNIQUE,
    "author_id" bigint REFERENCES "shop_author" ("id") DEFERRABLE INITIALLY DEFERRED, "added" datetime DEFAULT CURRENT_TIMESTAMP,
    "length" integer GENERATED ALWAYS AS (length(title)) STORED);
CREATE TABLE "shop_author" ("id" integer PRIMARY KEY, "name" text);
CREATE INDEX "by_author" ON "shop_book" ("author_id");
CREATE TABLE log(what);
CREATE TABLE tags(name TEXT PRIMARY KEY, n ANY) STRICT, WITHOUT ROWID;
CREATE VIEW titles AS SELECT title FROM shop_book;
INSERT INTO shop_author VALUES (7, 'Zoë');
INSERT INTO shop_book(title, author_id) VALUES ('one', 7), ('two', 7), ('gone', NULL);
DELETE FROM shop_book WHERE title = 'gone';
INSERT INTO log(rowid, what) VALUES (5, x'00ff'), (9, 0.1), (12, -9223372036854775808), (13, '007');
INSERT INTO tags VALUES ('a', '1');
CREATE TRIGGER logged AFTER INSERT ON shop_book BEGIN INSERT INTO log VALUES (new.title); END;
ANALYZE;"#;

/// What a module may not use.
const REFUSED: &str = "
PRAGMA foreign_keys = OFF;
CREATE TABLE posts(id INTEGER PRIMARY KEY, body, parent REFERENCES posts);
INSERT INTO posts VALUES (1, zeroblob(2000000), NULL), (2, CAST(x'ff' AS TEXT), 99);
CREATE VIRTUAL TABLE search USING fts5(body, content = posts);
CREATE TABLE search_node(id);
INSERT INTO search_node VALUES (1);
CREATE TRIGGER indexed AFTER INSERT ON posts BEGIN INSERT INTO search(rowid, body) VALUES (new.id, new.body); END;
CREATE TRIGGER harmless AFTER INSERT ON posts BEGIN SELECT 1; END;
CREATE TABLE visits(at DEFAULT (datetime('now', 'localtime')));
CREATE TABLE last(id INTEGER PRIMARY KEY);
INSERT INTO last VALUES (9223372036854775807);
CREATE VIEW newest AS SELECT last_insert_rowid();";

fn create(folder: &Path, name: &str, script: &str) -> Result<Connection> {
    let conn = Connection::open(folder.join(name))?;
    conn.execute_batch(script)?;
    Ok(conn)
}

fn has(ran: &Ran, code: i32, parts: &[&str]) -> Result<()> {
    let said = format!("{}{}", ran.stdout, ran.stderr);
    ensure!(ran.code == code && parts.iter().all(|part| said.contains(part)), "expected {parts:?}: {ran:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sqlite_file_becomes_a_machine_or_all_its_problems_are_named() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let folder = tempfile::tempdir()?;
    let host = cluster.client(2)?;
    let folder = folder.path();
    a_file_in_use_arrives_as_it_is(host, folder).await?;
    problems_leave_no_machine(host, folder).await?;
    a_module_takes_the_schema(host, folder).await?;
    a_backfill_continues_in_the_cluster(host, folder).await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

async fn a_file_in_use_arrives_as_it_is(host: &HostClient, folder: &Path) -> Result<()> {
    let pragmas = "PRAGMA page_size = 1024; PRAGMA encoding = 'UTF-16le'; PRAGMA journal_mode = WAL;";
    // While it is open, all rows are in the WAL.
    let open = create(folder, "app data", &format!("{pragmas}{USUAL}"))?;
    let imported = shell(host, folder, "telegraft import 'app data' --machine shop --json").await?.json()?;
    ensure!(imported["rows"] == 8 && imported["notes"][0].to_string().contains("ANALYZE"), "{imported}");
    drop(open);
    let before = fs::read(folder.join("app data"))?;
    has(
        &shell(host, folder, "telegraft import 'app data' --machine shop").await?,
        1,
        &["already exists", "--replace"],
    )?;
    has(&shell(host, folder, "telegraft import 'app data' --dry-run").await?, 0, &["8 rows in 4 tables"])?;
    ensure!(fs::read(folder.join("app data"))? == before && fs::read_dir(folder)?.count() == 1);

    let log = "SELECT group_concat(rowid || '=' || quote(what), ' ') FROM log";
    ensure!(value(host, "shop", log).await? == "5=X'00FF' 9=0.1 12=-9223372036854775808 13='007'");
    let write = async |statement| sql(host, &["--machine", "shop", "--write", statement]).await;
    has(&write("INSERT INTO shop_book(title) VALUES ('ONE')").await?, 1, &["UNIQUE"])?;
    has(&write("DELETE FROM shop_author").await?, 1, &["FOREIGN KEY"])?;
    has(&write("INSERT INTO shop_book(title) VALUES ('three')").await?, 0, &["changed 1 row"])?;
    for (query, expected) in [
        ("SELECT id || ' ' || length || ' ' || (added > '2020') FROM shop_book WHERE title = 'three'", json!("4 5 1")),
        ("SELECT what FROM log WHERE rowid = 14", json!("three")),
        ("SELECT count(*) FROM titles, shop_book INDEXED BY by_author WHERE author_id = 7", json!(6)),
        ("SELECT name || (SELECT typeof(n) FROM tags) FROM shop_author", json!("Zoëtext")),
    ] {
        ensure!(value(host, "shop", query).await? == expected, "{query}");
    }
    let calls = at(host, &["machine", "calls", "--machine", "shop", "--json"]).await?.json()?;
    ensure!(calls["held"] == false, "{calls}");
    // The size that was counted is the one that deletions subtract.
    let used = async || {
        anyhow::Ok(
            at(host, &["machine", "limits", "--machine", "shop", "--json"]).await?.json()?["database_bytes_used"]
                .take(),
        )
    };
    let with_tag = used().await?.as_u64();
    has(&write("DELETE FROM tags").await?, 0, &[])?;
    ensure!(used().await?.as_u64().is_some_and(|bytes| bytes > 200 && Some(bytes + 10) == with_tag));
    Ok(())
}

async fn problems_leave_no_machine(host: &HostClient, folder: &Path) -> Result<()> {
    drop(create(folder, "blog.db", REFUSED)?);
    let import = async |rest: &str| shell(host, folder, &format!("telegraft import {rest} --machine blog")).await;
    let refused: Value = serde_json::from_str(&import("blog.db --json").await?.stderr)?;
    let problems = refused["error"]["problems"].as_array().into_iter().flatten();
    let names: Vec<&str> = problems.filter_map(|problem| problem["name"].as_str()).collect();
    ensure!(names == ["posts", "search", "visits", "last", "posts", "newest", "indexed"], "{refused}");
    let rest = "--leave-out indexed --leave-out last --leave-out newest --leave-out search --leave-out visits";
    has(&import("blog.db").await?, 1, &["rowid 1", "value_bytes", "--allow-orphans", rest])?;
    has(&import("blog.db --leave-out nothing").await?, 2, &["no table, index, view or trigger"])?;

    let orphaned = ["table shop_book: it has a foreign key to the table shop_author", "--leave-out shop_book"];
    has(&import("'app data' --leave-out shop_author").await?, 1, &orphaned)?;

    let whole = fs::read(folder.join("app data"))?;
    let mut damaged = whole.clone();
    damaged[1024..2048].fill(0xff);
    for (content, part) in
        [(&damaged[..], ".recover"), (&whole[..whole.len() / 2], ".recover"), (&[], "empty"), (b"a,b", "encrypted")]
    {
        fs::write(folder.join("bad.db"), content)?;
        has(&import("bad.db").await?, 2, &[part])?;
    }
    ensure!(!at(host, &["machine", "list"]).await?.stdout.contains("blog"));

    let flags = format!("blog.db {rest} --allow-orphans --limit value_bytes=2MiB");
    has(&import(&flags).await?, 0, &["3 rows in 2 tables", "not UTF-8", "search_data"])?;
    let posts = "SELECT group_concat(typeof(body) || octet_length(body)) FROM posts";
    ensure!(value(host, "blog", posts).await? == "blob2000000,text1");
    Ok(())
}

async fn a_module_takes_the_schema(host: &HostClient, folder: &Path) -> Result<()> {
    drop(create(
        folder,
        "old.db",
        r#"CREATE TABLE "t" ("k" integer PRIMARY KEY, "v" varchar(9)); INSERT INTO t VALUES (1, 'x')"#,
    )?);
    // Its `init` would fail, because the table exists.
    fs::write(folder.join("same.wasm"), PROBE.build()?)?;
    fs::write(folder.join("newer.wasm"), Probe { schema: 2, init: "CREATE TABLE more(x)", ..PROBE }.build()?)?;
    let import = async |rest: &str| shell(host, folder, &format!("telegraft import old.db {rest}")).await;
    has(
        &import("--module same.wasm --replace --yes").await?,
        0,
        &["takes the schema as it is", "created the machine main"],
    )?;
    write(host, RUN, "UPDATE t SET v = v || 'y'").await?;
    has(&shell(host, folder, "telegraft module activate newer.wasm --allow-edited-migrations").await?, 0, &[])?;
    ensure!(value(host, "main", "SELECT v || (SELECT count(*) FROM more) FROM t").await? == "xy0");

    let newer = async |rest: &str| import(&format!("--module newer.wasm --machine new {rest}")).await;
    has(&newer("--dry-run").await?, 0, &["runs all of its migrations", "does not create them: t"])?;
    has(&newer("--schema-version 2").await?, 1, &["table more: the module has it", "--allow-differences"])?;
    has(&newer("--schema-version 2 --dry-run --allow-differences").await?, 0, &["note: the table more differs"])?;
    has(&newer("--schema-version 1").await?, 0, &["from schema version 1"])?;
    ensure!(value(host, "new", "SELECT v || (SELECT count(*) FROM more) FROM t").await? == "x0");

    fs::write(folder.join("lossy.wasm"), Probe { schema: 2, init: "DROP TABLE IF EXISTS t", ..PROBE }.build()?)?;
    let lossy =
        async |rest: &str| import(&format!("--module lossy.wasm --schema-version 1 --machine lossy {rest}")).await;
    has(&lossy("").await?, 1, &["1 row of t", "--allow-data-loss t"])?;
    has(&lossy("--allow-data-loss t").await?, 0, &["created the machine lossy"])?;

    // A machine's first module meets the gate too.
    has(&import("--machine bare/1 --replicas 1").await?, 0, &[])?;
    for line in ["module activate lossy.wasm --machine bare/1", "module activate lossy.wasm --machine 'bare/*'"] {
        has(&shell(host, folder, &format!("telegraft {line}")).await?, 1, &["1 row of t", "--allow-data-loss t"])?;
    }
    ensure!(value(host, "bare/1", "SELECT v FROM t").await? == "x");
    has(
        &shell(host, folder, "telegraft module activate lossy.wasm --machine bare/1 --allow-data-loss t").await?,
        0,
        &[],
    )?;
    Ok(())
}

async fn a_backfill_continues_in_the_cluster(host: &HostClient, folder: &Path) -> Result<()> {
    let first =
        "CREATE TABLE orders (id INTEGER PRIMARY KEY, quantity INTEGER NOT NULL); INSERT INTO orders VALUES (1, 2);
                 CREATE TABLE rings (count INTEGER NOT NULL)";
    drop(create(folder, "orders.db", first)?);
    fs::write(folder.join("orders.wasm"), telegraft_fixtures::ORDERS)?;
    let line = "telegraft import orders.db --machine orders --module orders.wasm --schema-version 1";
    let imported = shell(host, folder, line).await?;
    ensure!(imported.code == 0 && !imported.stdout.contains("telegraft_backfill"), "{imported:?}");
    until("the backfill", PATIENCE, async || {
        ensure!(value(host, "orders", "SELECT total FROM orders").await? == 6);
        Ok(())
    })
    .await
}
