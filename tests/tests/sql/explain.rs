//! `telegraft machine explain`, and the outcomes that a host remembers of its entries.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use telegraft_proto::v1::{GetEntries, LogEntry, monitor_client::MonitorClient};
use telegraft_tests::{
    client::HostClient,
    cluster::Cluster,
    command::{Ran, at},
    polling::{PATIENCE, until},
};

/// The machine of these tests. It has one replica, so two hosts forward its calls.
const MACHINE: &str = "solo";
const ENDLESS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) INSERT INTO links SELECT max(i), 1 FROM n";

async fn run(host: &HostClient, arguments: &[&str]) -> Result<Ran> {
    at(host, &[arguments, &["--machine", MACHINE]].concat()).await
}

/// Sends a write with these steps. Returns its index, also if it is rejected.
async fn write(host: &HostClient, steps: Value, flags: &[&str]) -> Result<u64> {
    let ran = run(host, &[&["--json", "call", "Run", &json!({ "steps": steps }).to_string()], flags].concat()).await?;
    let told = if ran.code == 0 { ran.json()? } else { serde_json::from_str::<Value>(&ran.stderr)?["error"].take() };
    told["index"].as_u64().with_context(|| format!("{ran:?}"))
}

async fn explain(host: &HostClient, index: u64) -> Result<Value> {
    run(host, &["--json", "machine", "explain", &index.to_string()]).await?.json()
}

/// Waits for an entry in the host's list.
async fn entry(host: &HostClient, is_wanted: impl Fn(&LogEntry) -> bool) -> Result<LogEntry> {
    until("the entry", PATIENCE, async || {
        let asked = GetEntries { machine: MACHINE.to_owned(), ..GetEntries::default() };
        let log = MonitorClient::new(host.channel()).entries(asked).await?.into_inner();
        log.entries.into_iter().find(&is_wanted).context("no such entry")
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_is_explained_through_every_host_and_nothing_changes() -> Result<()> {
    let cluster = Cluster::start().await?;
    let host = cluster.client(1)?;
    let module = cluster.folder()?.join("beacon.wasm");
    fs::write(&module, telegraft_modules::BEACON)?;
    let create = ["--json", "machine", "create", MACHINE, "--replicas", "1", "--module", &module.to_string_lossy()];
    at(host, &create).await?.json()?;
    run(host, &["--json", "machine", "limits", "--set", "sql_steps=50000"]).await?.json()?;
    run(host, &["--json", "machine", "events", "--add-table", "links"]).await?.json()?;

    a_write_shows_what_it_did_to_the_state_before_it(&cluster).await?;
    a_failure_shows_the_statement_that_caused_it(host).await?;
    other_entries_say_what_they_are(host).await?;

    let rows = run(host, &["sql", "--csv", "SELECT * FROM links", "--consistency", "linearizable"]).await?;
    ensure!(rows.stdout == "\"key\",\"other\"\n\"a\",\"b\"\n", "{rows:?}");
    let logged = run(host, &["logs"]).await?;
    ensure!(logged.stdout.matches("linking").count() == 1, "{logged:?}");
    let beyond = run(host, &["machine", "explain", "1000"]).await?;
    ensure!(beyond.code == 1 && beyond.stderr.contains("the newest entry that this host has applied is"), "{beyond:?}");
    cluster.passed()
}

async fn a_write_shows_what_it_did_to_the_state_before_it(cluster: &Cluster) -> Result<()> {
    let steps = json!([{ "log": "linking" }, { "follow": { "key": "a", "other": "b" } }, { "send": { "key": "a", "text": "hi" } }]);
    let index = write(cluster.client(1)?, steps.clone(), &["--client-id", "me", "--request-id", "1"]).await?;
    let recorded = entry(cluster.client(2)?, |entry| entry.index == index).await?;
    let outcome = recorded.outcome.clone().context("no outcome")?;
    ensure!(outcome.code == 0 && outcome.fuel > 0 && outcome.time_ns > 0, "{recorded:?}");
    ensure!(recorded.lines.iter().map(|line| &line.text).eq(["linking"]), "{recorded:?}");
    for host in cluster.clients() {
        let told = explain(host, index).await?;
        ensure!(told["request"]["message"]["steps"][1]["follow"]["other"] == "b", "{told}");
        // In the newest state the row is there, and the statement would change nothing.
        let insert = &told["statements"][0];
        ensure!(insert["parameters"] == json!(["a", "b"]) && insert["changed"] == 1, "{told}");
        ensure!(insert["steps"].as_u64() > Some(0) && insert["steps"] == told["outcome"]["sql_steps"], "{told}");
        ensure!(told["lines"] == json!([{ "level": "info", "text": "linking" }]), "{told}");
        let outputs = &told["outputs"];
        ensure!(outputs[0]["kind"] == "follow" && outputs[1]["payload"]["message"]["text"] == "hi", "{told}");
        ensure!(outputs[2]["payload"]["change"]["new"] == json!({ "key": "a", "other": "b" }), "{told}");
        ensure!(told["outcome"]["reply"]["message"]["index"].as_str() == Some(&index.to_string()), "{told}");
        ensure!(told["outcome"]["fuel"] == outcome.fuel && told["oldest_index"] == 1, "{told}");
    }
    let again = write(cluster.client(1)?, steps, &["--client-id", "me", "--request-id", "1"]).await?;
    ensure!(again == index, "the retry reports the index {again}");
    let retry = entry(cluster.client(2)?, |entry| entry.index > index && entry.kind == "write").await?;
    let told = explain(cluster.client(1)?, retry.index).await?;
    ensure!(
        told["repeats_index"] == index && told["statement_count"] == 0 && told["outcome"]["code"] == "OK",
        "{told}"
    );
    Ok(())
}

async fn a_failure_shows_the_statement_that_caused_it(host: &HostClient) -> Result<()> {
    let steps = json!([
        { "sql": "SELECT nothing FROM links" }, { "sql": "SELECT 1", "repeats": 299 }, { "emit": { "topic": "t" } }, { "sql": ENDLESS },
    ]);
    let index = write(host, steps, &[]).await?;
    let told = explain(host, index).await?;
    let statements = told["statements"].as_array().context("no statements")?;
    ensure!(statements.len() == 200 && told["statement_count"] == 302, "{told}");
    ensure!(statements[0]["error"].to_string().contains("syntax error"), "{}", statements[0]);
    let last = &statements[199];
    ensure!(last["sql"] == ENDLESS && last["error"] == told["outcome"]["message"], "{last}");
    ensure!(last["steps"].as_u64() > Some(25_000) && told["outcome"]["cause"] == "LIMIT_REACHED", "{last}");
    let recorded = entry(host, |entry| entry.index == index).await?.outcome.context("no outcome")?;
    ensure!(told["outcome"]["message"] == recorded.message && told["outcome"]["fuel"] == recorded.fuel, "{recorded:?}");

    let steps =
        json!([{ "log": "one\ntwo \u{1b}[2J" }, { "emit": { "topic": "t" } }, { "trapIf": "SELECT * FROM links" }]);
    let refused = run(host, &["call", "Run", &json!({ "steps": steps }).to_string()]).await?;
    let command = refused.stderr.split('`').find_map(|part| part.strip_prefix("telegraft machine explain "));
    let arguments = command.with_context(|| format!("{refused:?}"))?.split(' ');
    let text = at(host, &["machine", "explain"].into_iter().chain(arguments).collect::<Vec<_>>()).await?;
    let parts = ["> key = a, other = b", "one\n    | two", "undone", "ABORTED: the module trapped", "the entries 1 to"];
    ensure!(text.code == 0 && parts.iter().all(|part| text.stdout.contains(part)), "{text:?}");
    ensure!(!text.stdout.contains('\u{1b}'), "{text:?}");
    Ok(())
}

async fn other_entries_say_what_they_are(host: &HostClient) -> Result<()> {
    let set = write(host, json!([{ "setAlarm": { "name": "bell", "inUs": 1 } }]), &[]).await?;
    let told = explain(host, set).await?;
    ensure!(told["outputs"][0]["kind"] == "set-alarm" && told["outputs"][0]["name"] == "bell", "{told}");
    let fired =
        entry(host, |entry| entry.kind == "alarm" && entry.outcome.as_ref().is_some_and(|ended| ended.fuel > 0));
    let told = explain(host, fired.await?.index).await?;
    ensure!(told["alarm"]["name"] == "bell" && told["statements"][0]["parameters"][2] == "bell", "{told}");

    let told = explain(host, entry(host, |entry| entry.kind == "activation").await?.index).await?;
    ensure!(told["statements"][0]["sql"].to_string().contains("CREATE TABLE links"), "{told}");
    for index in [1, entry(host, |entry| entry.kind == "limits").await?.index] {
        let told = explain(host, index).await?;
        ensure!(told["notes"] == json!(["no module has run for this entry"]) && told["request"].is_null(), "{told}");
    }
    Ok(())
}
