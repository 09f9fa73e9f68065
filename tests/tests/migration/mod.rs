//! Data folders that the release 21d23c1 wrote: they are migrated with all of their data, and are then an ordinary
//! cluster.

mod old;
mod trouble;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_tests::{
    client::HostClient,
    cluster::Cluster,
    dev::{Dev, DevPorts},
    polling::PATIENCE,
};

use self::old::{Old, insist};

async fn start(old: &Old) -> Result<Cluster> {
    let mut cluster = old.prepare().await?;
    for id in cluster.ids() {
        cluster.host_mut(id)?.start()?;
    }
    Ok(cluster)
}

/// Rolls back through the old activations, to the state that the release kept.
async fn rolls_back(old: &Old, cluster: &mut Cluster) -> Result<()> {
    let host = cluster.client(1)?.clone();
    let digest = |name: &str| {
        let module = old.expected["modules"].as_array()?.iter().find(|module| module["name"] == name)?;
        module["digest"].as_str()
    };
    let chat = digest("chat").context("no chat")?;
    let kv = digest("kv").context("no kv")?;
    insist(&host, &["module", "rollback", "--from", kv]).await?;
    old.answers("messages", &host).await?;
    insist(&host, &["module", "rollback", "--from", chat]).await?;
    insist(&host, &["module", "rollback", "--from", kv, "--discard-since-activation", "--yes"]).await?;
    for id in cluster.live() {
        old.has_rows("kept_rows", &cluster.host(id)?.data_dir()).await?;
    }
    cluster.wait_for_agreement().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_host_keeps_everything_and_can_grow() -> Result<()> {
    let old = Old::named("one-host-stopped")?;
    let mut cluster = start(&old).await?;
    old.is_all_in(&mut cluster).await?;
    let second = cluster.join(1)?;
    cluster.wait_for_members(2).await?;
    old.answers("keys", cluster.client(second)?).await?;
    rolls_back(&old, &mut cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_host_applies_the_entries_that_a_power_loss_has_undone() -> Result<()> {
    let old = Old::named("one-host-power-loss")?;
    let mut cluster = start(&old).await?;
    old.is_all_in(&mut cluster).await?;
    rolls_back(&old, &mut cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_hosts_agree_on_the_entries_that_none_has_applied() -> Result<()> {
    let old = Old::named("three-hosts-power-loss")?;
    let mut cluster = start(&old).await?;
    old.is_all_in(&mut cluster).await?;
    insist(cluster.client(3)?, &["status", "--digest"]).await?;
    rolls_back(&old, &mut cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_hosts_become_an_ordinary_cluster_also_if_one_comes_late() -> Result<()> {
    let old = Old::named("three-hosts-killed")?;
    let mut cluster = old.prepare().await?;
    cluster.start_host(2).await?;
    cluster.start_host(3).await?;
    old.answers("keys", cluster.client(3)?).await?;
    let host = cluster.client(2)?.clone();
    insist(&host, &["machine", "create", "new"]).await?;
    cluster.start_host(1).await?;
    old.is_all_in(&mut cluster).await?;
    cluster.wait_for_members(3).await?;
    for id in cluster.ids() {
        let hosts = insist(cluster.client(id)?, &["cluster", "hosts"]).await?.to_string();
        ensure!(cluster.clients().iter().all(|one| hosts.contains(&one.address().to_string())), "{hosts}");
    }

    let backup = cluster.folder()?.join("main.backup").display().to_string();
    insist(&host, &["backup", &backup, "--machine", "main"]).await?;
    insist(&host, &["restore", &backup, "--into", "copy"]).await?;
    let copied =
        insist(&host, &["query", "kv.v1.Kv/Scan", "--machine", "copy", "--consistency", "linearizable"]).await?;
    ensure!(copied["reply"] == old.expected["keys"]["reply"], "{copied}");

    let fourth = cluster.join(2)?;
    insist(cluster.client(fourth)?, &["cluster", "hosts"]).await?;
    insist(&host, &["cluster", "remove", "1"]).await?;
    cluster.host_mut(1)?.end();
    cluster.kill(2)?;
    let put = insist(cluster.client(fourth)?, &["request", "kv.v1.Kv/Put", r#"{"key": "new"}"#]).await?;
    ensure!(put["reply"]["version"].is_string(), "{put}");
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_continues_with_its_old_folder() -> Result<()> {
    let old = Old::named("three-hosts-power-loss")?;
    let folder = tempfile::tempdir()?;
    let ports = DevPorts::reserve()?;
    old.unpack(&folder.path().join("data"))?;
    let module = folder.path().join("kv.wasm");
    std::fs::write(&module, telegraft_modules::KV)?;
    let dev = Dev::start(&ports, &module, folder.path(), PATIENCE * 2).await?;
    ensure!(dev.introduction["module"]["engine"] != old.expected["modules"][0]["engine"], "{}", dev.introduction);
    ensure!(dev.introduction["module"] != Value::Null && dev.errors().is_empty(), "{}", dev.errors());
    old.answers("keys", &HostClient::new(dev.address(3).parse()?)).await?;
    ensure!(dev.stop().await?.success());
    Ok(())
}
