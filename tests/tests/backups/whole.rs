//! Backups of a whole cluster.

use std::{io::Read as _, path::Path, process::Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use telegraft_tests::{
    chat,
    client::HostClient,
    cluster::{Cluster, Plan},
    command::{Ran, at, telegraft, telegraft_with},
    polling::{PATIENCE, until},
};

/// The machines besides `main`, with their replicas. Each has a user of its own name.
const MACHINES: [(&str, &str); 2] = [("eu/../orders", "3"), ("solo", "1")];

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("a path that is not UTF-8")
}

async fn run(host: &HostClient, arguments: &[&str]) -> Result<Value> {
    at(host, &[&["--json"], arguments].concat()).await?.json()
}

async fn add_user(host: &HostClient, machine: &str, name: &str) -> Result<()> {
    let user = json!({ "name": name }).to_string();
    let write = ["request", "chat.v1.Chat/CreateUser", &user, "--client-id", "me", "--request-id", "1"];
    until("a write", PATIENCE, async || run(host, &[&write[..], &["--machine", machine]].concat()).await)
        .await
        .map(drop)
}

async fn check_user(host: &HostClient, machine: &str, name: &str) -> Result<()> {
    until("the restored user", PATIENCE, async || {
        let users = at(host, &["sql", "--csv", "SELECT name FROM users", "--machine", machine]).await?;
        ensure!(users.code == 0 && users.stdout.contains(name), "{users:?}");
        Ok(())
    })
    .await
}

/// These fields of each machine in an answer.
fn fields(answer: &Value, names: &[&str]) -> Value {
    let machines = answer["machines"].as_array().into_iter().flatten();
    machines.map(|machine| names.iter().map(|name| machine[name].clone()).collect::<Value>()).collect()
}

fn is_refused(ran: &Ran, why: &str) -> bool {
    ran.code == 2 && ran.stderr.contains(why)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_machines_of_a_lost_cluster_come_back_from_one_file() -> Result<()> {
    let lost = Cluster::start_with_chat().await?;
    chat::user_in_chat(lost.clients(), "alice").await?;
    for (name, replicas) in MACHINES {
        run(lost.client(1)?, &["machine", "create", name, "--replicas", replicas, "--from", "main"]).await?;
        add_user(lost.client(1)?, name, name).await?;
    }
    // Through a host that has no replica of `solo`, to standard output.
    let listed = run(lost.client(1)?, &["machine", "list", "solo"]).await?;
    let other = lost.client(if listed["machines"][0]["voters"] == json!([1]) { 2 } else { 1 })?.address().to_string();
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("cluster.tar");
    let path = text(&file)?;
    let to = std::fs::File::create(&file)?;
    let sent = telegraft_with(&["--host", &other, "backup", "-"], to.into(), Stdio::piped()).await?;
    ensure!(sent.code == 0, "{sent:?}");
    lost.passed()?;
    check_offline(path).await?;
    check_damage(&file).await?;

    let mut cluster = Cluster::prepare(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.host_mut(1)?.start()?;
    let host = cluster.client(1)?;
    let created = until("the host to answer", PATIENCE, async || {
        let created = at(host, &["cluster", "init", "--from", path]).await?;
        ensure!(created.code != 3, "{created:?}");
        Ok(created)
    })
    .await?;
    ensure!(created.stdout.contains("restored 3 machines") && created.stdout.contains("no tokens"), "{created:?}");
    ensure!(created.stdout.contains("telegraft machine calls release --machine '*'"), "{created:?}");
    let listed = fields(&run(host, &["machine", "list"]).await?, &["name", "replicas"]);
    ensure!(listed == json!([["eu/../orders", 3], ["main", null], ["solo", 1]]), "{listed}");
    for (machine, user) in [("main", "alice"), ("eu/../orders", "eu/../orders"), ("solo", "solo")] {
        check_user(host, machine, user).await?;
    }
    check_running(host, path).await?;
    cluster.passed()
}

async fn check_offline(path: &str) -> Result<()> {
    let verified = telegraft(&["backup", "verify", path]).await?;
    ensure!(verified.code == 0 && verified.stdout.contains("complete and undamaged: 3 machines"), "{verified:?}");
    let names = fields(&telegraft(&["--json", "backup", "inspect", path]).await?.json()?, &["name"]);
    ensure!(names == json!([["eu/../orders"], ["main"], ["solo"]]), "{names}");
    let one = telegraft(&["backup", "inspect", path, "--machine", "solo"]).await?;
    for shown in ["the machine solo", "effect digest", "remembered answer", "activat", "sql_steps", "machine.db"] {
        ensure!(one.stdout.contains(shown), "{shown}: {one:?}");
    }
    Ok(())
}

/// Checks that a file is refused if it is cut off, lacks a machine, or has a flipped bit.
async fn check_damage(file: &Path) -> Result<()> {
    let whole = std::fs::read(file)?;
    let bad = file.with_extension("bad");
    let last = |text: &str| whole.windows(text.len()).rposition(|it| it == text.as_bytes()).context("not in the file");
    let first = |text: &str| whole.windows(text.len()).position(|it| it == text.as_bytes()).context("not in the file");
    let third = first("machines/3.tar")?;
    let contents = first("contents.json")?;
    let flipped = |at: usize| [&whole[..at], &[whole[at] ^ 1], &whole[at + 1..]].concat();
    let cases = [
        (whole[..whole.len() / 2].to_vec(), "is the file complete?"),
        (whole[..contents].to_vec(), "is the file complete?"),
        (whole[..whole.len() - 1].to_vec(), "is the file complete?"),
        ([&whole[..third], &whole[contents..]].concat(), "a machine may be missing"),
        (flipped(last("\"solo\"")? + 1), "contents.json has another SHA-256"),
    ];
    for (bytes, why) in cases {
        std::fs::write(&bad, bytes)?;
        for command in ["verify", "inspect"] {
            let refused = telegraft(&["backup", command, text(&bad)?]).await?;
            ensure!(is_refused(&refused, why), "{command}, {why}: {refused:?}");
        }
    }
    std::fs::write(&bad, flipped(first("SQLite format 3")?))?;
    let refused = telegraft(&["backup", "verify", text(&bad)?]).await?;
    ensure!(is_refused(&refused, "in machines/1.tar, machine.db has another SHA-256"), "{refused:?}");
    Ok(())
}

/// Restores one machine and all machines into a cluster that has them.
async fn check_running(host: &HostClient, path: &str) -> Result<()> {
    let unclear = at(host, &["restore", path, "--into", "copy"]).await?;
    ensure!(is_refused(&unclear, "--machine NAME: eu/../orders, main, solo"), "{unclear:?}");
    let copy = run(host, &["restore", path, "--machine", "solo", "--into", "copy"]).await?;
    ensure!(fields(&copy, &["name", "replicas"]) == json!([["copy", 1]]), "{copy}");
    check_user(host, "copy", "solo").await?;

    // As after an interrupted `cluster init`.
    run(host, &["machine", "drop", "solo", "--yes"]).await?;
    chat::user_in_chat(std::slice::from_ref(host), "newcomer").await?;
    let rest = run(host, &["restore", path, "--all"]).await?;
    ensure!(fields(&rest, &["name"]) == json!([["solo"]]) && rest["kept"] == json!(["eu/../orders", "main"]), "{rest}");
    let unconfirmed = at(host, &["restore", path, "--all", "--replace"]).await?;
    ensure!(unconfirmed.code == 1 && unconfirmed.stderr.contains("--yes"), "{unconfirmed:?}");
    check_user(host, "main", "newcomer").await?;

    run(host, &["webhook", "create", "audit", "http://127.0.0.1:1/", "--machine", "solo"]).await?;
    let replaced = at(host, &["restore", path, "--all", "--replace", "--yes"]).await?;
    ensure!(replaced.code == 0 && replaced.stderr.contains("the webhook audit"), "{replaced:?}");
    let users = at(host, &["sql", "SELECT name FROM users"]).await?;
    ensure!(users.stdout.contains("alice") && !users.stdout.contains("newcomer"), "{users:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_has_the_machines_that_exist_at_its_end() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    let host = cluster.client(1)?;
    for name in ["a", "b", "x", "y"] {
        run(host, &["machine", "create", name]).await?;
    }
    // The command waits within `main`, which is larger than a pipe's buffer: it has saved `a` and `b`, but not `x` and
    // `y`.
    let (mut reader, writer) = std::io::pipe()?;
    let arguments = ["--host".to_owned(), host.address().to_string(), "backup".to_owned(), "-".to_owned()];
    let backup = tokio::spawn(async move { telegraft_with(&arguments, writer.into(), Stdio::piped()).await });
    let mut file = Vec::new();
    tokio::task::block_in_place(|| {
        while !file.ends_with(b"machines/3.tar") {
            let mut byte = [0];
            reader.read_exact(&mut byte)?;
            file.extend(byte);
        }
        anyhow::Ok(())
    })?;
    for change in ["rename a c", "drop b --yes", "rename x z", "drop y --yes", "create x --replicas 1"] {
        run(host, &["machine"].into_iter().chain(change.split(' ')).collect::<Vec<_>>()).await?;
    }
    tokio::task::block_in_place(|| reader.read_to_end(&mut file))?;
    let ended = backup.await??;
    ensure!(ended.code == 0, "{ended:?}");
    let path = cluster.folder()?.join("cluster.tar");
    std::fs::write(&path, file)?;
    let saved = fields(&run(host, &["backup", "verify", text(&path)?]).await?, &["name", "replicas", "entry"]);
    ensure!(saved == json!([["c", 3, 1], ["main", 5, 3], ["x", 1, 5], ["z", 3, 6]]), "{saved}");
    // A machine without a module comes back too.
    run(host, &["machine", "drop", "z", "--yes"]).await?;
    let restored = run(host, &["restore", text(&path)?, "--into", "z"]).await?;
    ensure!(fields(&restored, &["name"]) == json!([["z"]]), "{restored}");
    cluster.passed()
}
