//! Whole-cluster tests of logs that contradict each other: a host that cannot follow the others reports it, and a host
//! whose log has forked leaves consensus.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use telegraft_tests::{
    chat,
    cluster::Cluster,
    command::{at, telegraft},
    http,
    polling::{PATIENCE, until},
};

/// The troubles of a host according to `telegraft status`, and the command's exit code.
async fn troubles(cluster: &Cluster, id: u64) -> Result<(String, i32)> {
    let address = cluster.client(id)?.address().to_string();
    let ran = telegraft(&["--host", &address, "--json", "status"]).await?;
    let status: Value = serde_json::from_str(&ran.stdout).with_context(|| format!("not JSON: {ran:?}"))?;
    let troubles = status["troubles"].as_array().context("no troubles")?;
    let of_host = troubles.iter().filter_map(Value::as_str).filter(|text| text.starts_with(&format!("host {id}")));
    Ok((of_host.collect::<Vec<_>>().join("\n"), ran.code))
}

/// Makes a host the leader, in a term that all hosts know, so that the next leader has another term.
async fn lead(cluster: &mut Cluster, id: u64) -> Result<()> {
    let leader = cluster.wait_for_leader().await?.id;
    if leader != id {
        let address = cluster.client(leader)?.address().to_string();
        let ran = telegraft(&["--host", &address, "cluster", "transfer-leader", "--to", &id.to_string()]).await?;
        ensure!(ran.code == 0, "{ran:?}");
    }
    cluster.wait_until_applied().await.map(drop)
}

/// Copies a host's data folder while the host is stopped.
async fn copy_data(cluster: &mut Cluster, id: u64) -> Result<PathBuf> {
    let copy = cluster.folder()?.join(format!("copy-{id}"));
    cluster.kill(id)?;
    copy_folder(&cluster.host(id)?.data_dir(), &copy)?;
    cluster.start_host(id).await?;
    cluster.wait_until_applied().await?;
    Ok(copy)
}

/// Replaces a host's data folder by an old copy, like an operator who restores a backup.
fn put_back(cluster: &Cluster, id: u64, copy: &Path) -> Result<()> {
    let data = cluster.host(id)?.data_dir();
    fs::remove_dir_all(&data)?;
    Ok(fs::rename(copy, data)?)
}

fn copy_folder(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_folder(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

/// Waits until a host reports this trouble, and reports that it is not ready.
async fn until_it_says(cluster: &Cluster, id: u64, trouble: &str) -> Result<()> {
    until(trouble, PATIENCE, async || {
        let (troubles, code) = troubles(cluster, id).await?;
        ensure!(troubles.contains(trouble) && code == 1, "status exits with {code}: {troubles}");
        let ready = http::get(cluster.host(id)?.addresses().http, "/readyz").await?;
        ensure!(ready.status == 503 && ready.body.contains(trouble), "{ready:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_whose_log_has_forked_says_so_and_takes_no_part() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    cluster.wait_until_applied().await?;
    let copy = copy_data(&mut cluster, 2).await?;
    lead(&mut cluster, 1).await?;
    // Host 3 misses a write, and host 2 loses it. Only host 1 has it, and has applied it.
    cluster.kill(3)?;
    chat::send(&cluster.clients()[..2], 0, &alice, "forgotten").await?;
    cluster.wait_until_applied().await?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    put_back(&cluster, 2, &copy)?;
    cluster.start_host(2).await?;
    cluster.start_host(3).await?;
    // Entries are compared by their terms, so this one must be of a later term than any that host 1 has had.
    lead(&mut cluster, 3).await?;
    lead(&mut cluster, 2).await?;
    chat::send(&cluster.clients()[1..], 0, &alice, "instead").await?;
    cluster.wait_until_applied().await?;

    // Only one host contradicts host 1, which halts nothing.
    cluster.kill(3)?;
    cluster.start_host(1).await?;
    until_it_says(&cluster, 1, "the logs have forked").await?;
    ensure!(cluster.machine(1).await?.halted.is_empty(), "the word of one host halted it");

    cluster.start_host(3).await?;
    until_it_says(&cluster, 1, "its log has forked").await?;
    let halted = cluster.machine(1).await?.halted;
    ensure!(halted.contains("Keep this host's data folder"), "it may be the last to have a write: {halted}");
    let metrics = http::get(cluster.host(1)?.addresses().http, "/metrics").await?.body;
    ensure!(metrics.contains("telegraft_machine_halted{machine=\"main\"} 1"), "{metrics}");
    ensure!(!metrics.contains("telegraft_raft_contradictions_total{machine=\"main\"} 0"), "{metrics}");
    ensure!(cluster.machine(1).await?.alarms.iter().any(|alarm| alarm.contains("have contradicted this one")));
    cluster.host(1)?.until_logged("this host's log has forked").await?;
    let address = cluster.client(2)?.address().to_string();
    let replaced = telegraft(&["--host", &address, "cluster", "replace", "1"]).await?;
    ensure!(replaced.code == 1 && replaced.stderr.contains("move its data folder away"), "{replaced:?}");

    // Host 1 still knows this after a restart, even without a majority.
    cluster.kill(1)?;
    cluster.kill(3)?;
    cluster.start_host(1).await?;
    until_it_says(&cluster, 1, "its log has forked").await?;
    cluster.start_host(3).await?;

    // The other hosts are a majority, and continue.
    chat::send(&cluster.clients()[1..], 0, &alice, "after").await?;
    for id in [2, 3] {
        ensure!(cluster.machine(id).await?.halted.is_empty(), "host {id} has halted as well");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_with_an_old_copy_of_its_data_says_so_until_it_is_replaced() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let leader = cluster.wait_for_leader().await?.id;
    let victim = leader % 3 + 1;
    let copy = copy_data(&mut cluster, victim).await?;
    chat::send(cluster.clients(), 0, &alice, "before").await?;
    cluster.wait_until_applied().await?;
    cluster.kill(victim)?;
    put_back(&cluster, victim, &copy)?;
    cluster.start_host(victim).await?;
    until_it_says(&cluster, victim, "this host has lost entries that it had acknowledged").await?;
    ensure!(cluster.machine(victim).await?.halted.contains("no longer votes"), "it is not quarantined");
    let metrics = http::get(cluster.host(victim)?.addresses().http, "/metrics").await?.body;
    ensure!(!metrics.contains("telegraft_machines_contradicted 0"), "{metrics}");
    ensure!(metrics.contains("telegraft_alarms{machine=\"main\"} 1"), "{metrics}");
    let record = cluster.host(victim)?.data_dir().join("forked-1");
    until("the record", PATIENCE, async || {
        ensure!(fs::read_to_string(&record)?.contains("lost entries"));
        Ok(())
    })
    .await?;

    // It stays quarantined without the leader that has noticed it.
    let third = victim % 3 + 1;
    cluster.kill(victim)?;
    cluster.kill(leader)?;
    cluster.start_host(victim).await?;
    until_it_says(&cluster, victim, "no longer votes").await?;
    cluster.start_host(leader).await?;
    ensure!(cluster.machine(third).await?.halted.is_empty());

    // Rebuild the host, as the message recommends.
    cluster.kill(victim)?;
    cluster.host(victim)?.wipe()?;
    cluster.host_mut(victim)?.start()?;
    let address = cluster.client(leader)?.address().to_string();
    until("the replacement", PATIENCE, async || {
        let ran = telegraft(&["--host", &address, "cluster", "replace", &victim.to_string()]).await?;
        ensure!(ran.code == 0, "{ran:?}");
        Ok(())
    })
    .await?;
    cluster.wait_for_members(3).await?;
    cluster.wait_for_agreement().await?;
    until("the end of its trouble", PATIENCE, async || {
        let (troubles, _) = troubles(&cluster, victim).await?;
        ensure!(troubles.is_empty(), "{troubles}");
        Ok(())
    })
    .await?;
    cluster.passed()
}

/// Runs a command at a host until it exits with this code, and prints all of these texts.
async fn expect(cluster: &Cluster, id: u64, line: &str, code: i32, texts: &[&str]) -> Result<()> {
    let arguments: Vec<&str> = line.split(' ').collect();
    until(line, PATIENCE, async || {
        let ran = at(cluster.client(id)?, &arguments).await?;
        let printed = format!("{}{}", ran.stdout, ran.stderr);
        ensure!(ran.code == code && texts.iter().all(|text| printed.contains(text)), "{ran:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_with_a_quarantined_directory_serves_only_its_rescue_until_it_is_recovered() -> Result<()> {
    const PUT: &str = r#"call Kv/Put {"key":"a"}"#;
    let mut cluster = Cluster::start().await?;
    cluster.install(telegraft_modules::KV).await?;
    cluster.wait_until_applied().await?;
    let data = cluster.host(3)?.data_dir();
    let file = cluster.folder()?.join("backup.tar");
    let backup = format!("backup {}", file.display());
    cluster.kill(3)?;
    fs::write(data.join("forked-0"), "the directory has lost entries. Replace the host")?;
    cluster.start_host(3).await?;

    until_it_says(&cluster, 3, "the directory has lost entries").await?;
    for path in ["/readyz?sync", "/readyz?machine=unknown"] {
        let ready = http::get(cluster.host(3)?.addresses().http, path).await?;
        ensure!(ready.status == 503 && ready.body.contains("quarantined"), "{ready:?}");
    }
    for refused in [PUT, "machine list", &backup] {
        expect(&cluster, 3, refused, 1, &["UNAVAILABLE", "directory is quarantined", "--machine NAME"]).await?;
    }
    ensure!(!file.exists());
    expect(&cluster, 3, &format!("{backup} --machine main"), 0, &[]).await?;
    expect(&cluster, 1, PUT, 0, &[]).await?;

    // The directory has no majority now, but `main` has one. Host 1 cannot know whether it has heard of all machines.
    cluster.kill(2)?;
    expect(&cluster, 1, &format!("{backup} --machine main"), 0, &[]).await?;
    expect(&cluster, 1, "machine list", 0, &["main"]).await?;
    expect(&cluster, 1, &format!("{backup} --timeout 1s"), 1, &["listing the machines", "needs a majority"]).await?;

    [1, 3].into_iter().try_for_each(|id| cluster.kill(id))?;
    fs::write(data.join("forked-1"), "main has lost entries. Replace the host")?;
    let recover = format!("cluster recover --config {}", cluster.host(3)?.config().display());
    let findings = ["quarantined (forked-0)", "quarantined (forked-1)"];
    expect(&cluster, 3, &format!("{recover} --dry-run --json"), 0, &findings).await?;
    ensure!(data.join("forked-0").exists() && data.join("forked-1").exists());
    expect(&cluster, 3, &format!("{recover} --yes"), 0, &findings[..1]).await?;
    cluster.start_host(3).await?;
    for served in [PUT, "token create new --role read", &backup] {
        expect(&cluster, 3, served, 0, &[]).await?;
    }
    cluster.passed()
}
