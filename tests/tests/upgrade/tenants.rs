//! Continues the work that a release has left unfinished in its cluster `tenants`, and updates its projects. `stored`
//! opens the files.

use std::{fs, path::Path};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_tests::{
    client::HostClient,
    command::telegraft,
    polling::{PATIENCE, until},
    ports,
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpListener,
    time::timeout,
};

use super::stored::{Release, ask, compare};

/// Answers the pending HTTP call, which must come with the key that it had in the release, and with its secret.
async fn take_call(call: &Value) -> Result<()> {
    let listener = TcpListener::bind(call["address"].as_str().context("no address")?).await?;
    let (socket, _) = timeout(PATIENCE, listener.accept()).await.context("the pending call does not come")??;
    let mut socket = BufReader::new(socket);
    let mut head = String::new();
    while socket.read_line(&mut head).await? > "\r\n".len() {}
    for (header, recorded) in [("idempotency-key", "key"), ("authorization", "authorization")] {
        let line = format!("{header}: {}", call[recorded].as_str().context("not recorded")?);
        ensure!(head.lines().any(|sent| sent == line), "no {line} in {head}");
    }
    Ok(socket.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?)
}

/// Releases all machines. Checks that both pending calls are made once, and that a write creates a machine from the
/// template.
async fn finish(host: &HostClient, reported: &Value) -> Result<()> {
    compare(host, "", &reported["records"]).await?;
    compare(host, "main", &reported["main"]).await?;
    let released = ask(host, "*", &["machine", "calls", "release", "--yes"]).await?;
    // From 0.5.0 on, a backup says that a machine was held already. Such a machine is released only by its name.
    if released["held_before"] == json!(["held"]) {
        ask(host, "held", &["machine", "calls", "release", "--yes"]).await?;
    }
    take_call(&reported["call"]).await?;
    until("the results of both calls", PATIENCE, async || {
        let main = ask(host, "main", &["call", "GetTotals"]).await?;
        let held = ask(host, "held", &["call", "GetTotals"]).await?;
        let main = &main["reply"];
        let held = &held["reply"];
        ensure!(main["balance"] == "12" && main["credits"] == "1" && main["results"] == "1", "{main}");
        // Its copy of the HTTP call was canceled.
        ensure!(held["results"] == "2", "{held}");
        Ok(())
    })
    .await?;
    // The paused rollout of 9eb2c300 has changed the template. Those of later releases do so when they are resumed.
    let write = match reported["records"][2]["output"]["templates"][0]["module"]["name"].as_str() {
        Some("kv") => ["call", "kv.v1.Kv/Put", r#"{"key": "a"}"#],
        _ => ["call", "poll.v1.Polls/CreatePoll", r#"{"question": "Tea?", "options": ["yes", "no"]}"#],
    };
    ask(host, "venue/new", &write).await?;
    let limits = ask(host, "venue/new", &["machine", "limits"]).await?;
    ensure!(limits.to_string().contains("1234"), "{limits}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pending_calls_a_secret_a_template_and_a_rollout_go_on() -> Result<()> {
    // The calls' address is in the files, so only one run of this test can listen there.
    let _only = until("another run to end", 4 * PATIENCE, async || ports::claim("tenants")?.context("in use")).await?;
    for release in Release::with_cluster("tenants")? {
        let reported = &release.reported["tenants"];
        let cluster = release.start("tenants").await?;
        let host = cluster.client(1)?;
        compare(host, "", &reported["rollout"]).await?;
        finish(host, reported).await?;
        let number = reported["rollout"][0]["output"]["rollout"].to_string();
        ask(host, "", &["rollout", "resume", &number]).await?;
        ask(host, "", &["rollout", "watch", &number]).await?;
        for number in 0..6 {
            let poll = r#"{"question": "Tea?", "options": ["yes", "no"]}"#;
            ask(host, &format!("venue/{number}"), &["call", "CreatePoll", poll]).await?;
        }
        let templates = ask(host, "", &["template", "list"]).await?;
        ensure!(templates["templates"][0]["module"]["name"] == "poll", "{templates}");
        let replayed = release.restore("tenants", host, &reported["index"], "replayed").await?;
        ensure!(replayed.code == 0, "{replayed:?}");
        compare(host, "replayed", &reported["main"]).await?;
        cluster.passed()?;

        let cluster = release.start_from_backup("tenants").await?;
        finish(cluster.client(1)?, reported).await?;
        cluster.passed()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn projects_get_the_library_of_a_new_one() -> Result<()> {
    for release in Release::with_cluster("tenants")? {
        for language in ["javascript", "python", "rust", "typescript"] {
            let [old, new] = ["projects", "new"].map(|folder| release.path(&format!("{folder}/{language}")));
            telegraft(&["--json", "module", "new", "poll", "--language", language, &new]).await?.json()?;
            let updated = telegraft(&["--json", "module", "update", &old]).await?.json()?;
            ensure!(updated["set_aside"] == Value::Array(Vec::new()), "{updated}");
            let contract = |project: &str| fs::read(Path::new(project).join(".telegraft/library/wit/machine.wit"));
            ensure!(contract(&old)? == contract(&new)?, "{language} has another library");
            ensure!(!Path::new(&old).join("telegraft/digests.txt").exists(), "{language} still has its copy");
        }
    }
    Ok(())
}
