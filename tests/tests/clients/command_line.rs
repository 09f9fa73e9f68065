//! What the command line's calls have from the Rust library: a write is retried, and applied once.

use std::fs;

use anyhow::{Result, ensure};
use prost::Message as _;
use serde_json::Value;
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
    command::{at, telegraft},
    polling::{PATIENCE, until},
};

use crate::{
    cluster_with_kv,
    kv::PutRequest,
    proxy::{Proxy, TOKEN},
};

/// The arguments of a write that needs no descriptors.
fn put(hosts: &str, key: &str) -> Vec<String> {
    let request = PutRequest { key: key.to_owned(), ..PutRequest::default() }.encode_to_vec();
    let hex: String = request.iter().map(|byte| format!("{byte:02x}")).collect();
    ["--json", "--host", hosts, "request", "kv.v1.Kv/Put", "--raw", &hex].map(str::to_owned).into()
}

/// How often a key was written.
async fn version(host: &HostClient, key: &str) -> Result<Value> {
    let request = format!(r#"{{"key": "{key}"}}"#);
    let read = at(host, &["--json", "call", "Get", &request, "--consistency", "linearizable"]).await?;
    Ok(read.json()?["reply"]["version"].clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_reply_is_lost_is_applied_once() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    let host = cluster.client(1)?;
    let token = cluster.folder()?.join("token");
    fs::write(&token, TOKEN)?;
    let proxy = Proxy::start(host.clone()).await?;
    let token = token.to_string_lossy();
    let run = async |key: &str, more: &[&str]| {
        proxy.take_seen().await;
        let mut arguments = put(&proxy.address, key);
        arguments
            .extend(["--timeout", "20s", "--token-file", &token].iter().chain(more).map(|word| (*word).to_owned()));
        telegraft(&arguments).await
    };
    run("lost:1", &[]).await?.json()?;
    ensure!(proxy.take_seen().await.len() == 2 && version(host, "lost:1").await? == "1");

    // The user's session also covers a second command.
    let session = ["--client-id", "me", "--request-id", "1"];
    let first = run("lost:2", &session).await?.json()?;
    ensure!(run("lost:2", &session).await?.json()?["reply"] == first["reply"]);
    ensure!(version(host, "lost:2").await? == "1");

    // A refusal of the last attempt does not hide that an earlier one may have been applied.
    for (key, applied) in [("full:3", "no"), ("lost full:4", "unknown")] {
        let ran = run(key, &[]).await?;
        let error = &serde_json::from_str::<Value>(&ran.stderr)?["error"];
        ensure!(ran.code == 1 && error["reason"] == "DISK_FULL" && error["applied"] == applied, "{ran:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_survives_the_end_of_its_leader() -> Result<()> {
    let mut cluster = cluster_with_kv().await?;
    let leader = cluster.wait_for_leader().await?.id;
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let address = |id| anyhow::Ok(cluster.client(id)?.address().to_string());
    let mut arguments = put(&[address(leader)?, address(followers[0])?].join(","), "a");
    arguments.push("--timeout=40s".to_owned());
    let before = cluster.machine(leader).await?.last_index;

    followers.iter().try_for_each(|id| cluster.host_mut(*id)?.pause())?;
    let running = tokio::spawn(async move { telegraft(&arguments).await });
    // If the command starts slowly, the leader steps down before it gets the write.
    until("the write's entry", PATIENCE, async || {
        let status = cluster.machine(leader).await?;
        ensure!(status.last_index > before || status.leader_id != leader, "{status:?}");
        Ok(())
    })
    .await?;
    cluster.kill(leader)?;
    followers.iter().try_for_each(|id| cluster.host_mut(*id)?.resume())?;

    running.await??.json()?;
    ensure!(version(cluster.client(followers[0])?, "a").await? == "1");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_do_not_hide_why_a_write_has_failed() -> Result<()> {
    let mut cluster = cluster_with_kv().await?;
    let address = |id| anyhow::Ok(cluster.client(id)?.address().to_string());
    let mut arguments = put(&[address(1)?, address(2)?].join(","), "a");
    arguments.push("--timeout=2s".to_owned());
    [2, 3].into_iter().try_for_each(|id| cluster.kill(id))?;
    until("the host's own answer", PATIENCE, async || {
        let ran = telegraft(&arguments).await?;
        let error = &serde_json::from_str::<Value>(&ran.stderr)?["error"];
        ensure!(ran.code == 1 && error["reason"] == "NO_LEADER" && error["applied"] == "no", "{ran:?}");
        Ok(())
    })
    .await?;
    cluster.passed()
}
