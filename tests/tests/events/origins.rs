//! Positions from before a restore or a recovery, whose indexes the new log uses again, and from before a rollback.

use anyhow::{Context as _, Result, ensure};
use telegraft_proto::beacon::beacon_client::BeaconClient;
use telegraft_tests::{
    cluster::Cluster,
    command::{at, telegraft},
    polling::{PATIENCE, until},
};
use tonic::Code;

use super::beacon::*;

/// Checks that all kinds of subscribers are refused after `stale`, although the log has passed it. Returns a position
/// that is accepted.
async fn refuses(cluster: &Cluster, stale: &str) -> Result<String> {
    let host = cluster.client(1)?;
    let (index, old) = stale.split_once('@').context("no origin")?;
    let mut newest = 0;
    while newest <= index.parse()? {
        newest = write(cluster, [emit("t", "other")]).await?;
    }
    let said = refused(watch(host, topics(&["t"], stale)).await, Code::OutOfRange, "OTHER_ORIGIN")?;
    ensure!(said["origin"] != old && said["index"].parse::<u64>()? >= newest, "{said:?}");
    refused(watch(host, of_method("k", stale)).await, Code::OutOfRange, "OTHER_ORIGIN")?;
    refused(BeaconClient::new(host.channel()).listen(listening("k", stale)).await, Code::OutOfRange, "OTHER_ORIGIN")?;
    let ran = at(host, &["watch", "--after", stale]).await?;
    ensure!(ran.code == 1 && ran.stderr.contains("Read the state again") && !ran.stderr.contains("written"), "{ran:?}");

    let current = format!("{newest}@{}", said["origin"]);
    write(cluster, [emit("t", "next")]).await?;
    let ran = at(host, &["watch", "--after", &current, "--count", "1"]).await?;
    ensure!(ran.stdout.ends_with("next\n") && ran.stderr.contains(&format!("watching after {current}")), "{ran:?}");
    Ok(current)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_position_with_its_origin_is_refused_after_a_restore_and_after_a_recovery() -> Result<()> {
    let mut cluster = start(one_host("")).await?;
    let host = cluster.client(1)?.clone();
    let file = cluster.folder()?.join("main.tar").display().to_string();
    at(&host, &["backup", &file, "--json"]).await?.json()?;
    let undone = write(&cluster, [emit("t", "undone")]).await?;
    let origin = next(&mut watch(&host, topics(&["t"], "")).await?).await?.origin;
    at(&host, &["restore", &file, "--into", "main", "--replace", "--yes", "--json"]).await?.json()?;
    refused(watch(&host, topics(&["t"], undone)).await, Code::OutOfRange, "POSITION_TOO_OLD")?;
    let restored = refuses(&cluster, &format!("{undone}@{origin}")).await?;

    // A webhook has a position too. Nothing needs to listen at its address.
    at(&host, &["webhook", "create", "hook", "http://127.0.0.1:1", "--topic", "none", "--json"]).await?.json()?;
    cluster.kill(1)?;
    let config = cluster.host(1)?.config().display().to_string();
    telegraft(&["--json", "cluster", "recover", "--config", &config, "--yes"]).await?.json()?;
    cluster.start_host(1).await?;
    refuses(&cluster, &restored).await?;
    until("the webhook to stop", PATIENCE, async || {
        let hook = &at(&host, &["webhook", "list", "--json"]).await?.json()?["webhooks"][0];
        ensure!(hook["stopped"] == true && hook["failure"].to_string().contains("was recovered"), "{hook}");
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_that_discards_writes_ends_the_subscriptions_of_topics() -> Result<()> {
    let cluster = start(one_host("")).await?;
    let host = cluster.client(1)?;
    let file = cluster.folder()?.join("kv.wasm");
    let mut stream = watch(host, topics(&["t"], "")).await?;
    write(&cluster, [emit("t", "kept")]).await?;
    ensure!(texts(&mut stream, 1).await? == ["kept"]);
    std::fs::write(&file, telegraft_modules::KV)?;
    at(host, &["module", "activate", &file.to_string_lossy(), "--json"]).await?.json()?;
    at(host, &["module", "rollback", "--discard-since-activation", "--yes", "--json"]).await?.json()?;
    because(&rest(stream).await?.1, Code::OutOfRange, "POSITION_TOO_OLD")?;
    cluster.passed()
}
