//! Whole-cluster tests of copied disks: a copy takes no member's place, and can become a separate cluster.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use telegraft_tests::{
    cluster::Cluster,
    command::{at, telegraft},
    polling::{PATIENCE, until},
};

/// The place of the copy among the cluster's processes.
const COPY: u64 = 4;

/// Three hosts, and a stopped process at other addresses that has a copy of the data folder of host 3.
async fn with_a_copy() -> Result<Cluster> {
    let mut cluster = Cluster::start().await?;
    cluster.kill(3)?;
    // With a host that cannot answer, the new process is not admitted before it gets the copy.
    cluster.join(3)?;
    cluster.kill(COPY)?;
    let from = cluster.host(3)?.data_dir();
    let to = cluster.host(COPY)?.data_dir();
    fs::remove_dir_all(&to)?;
    ensure!(Command::new("cp").arg("-a").args([&from, &to]).status()?.success());
    let config = cluster.host(COPY)?.config();
    let settings = fs::read_to_string(&config)?.replace("\"ignored\"", "\"test\"");
    fs::write(&config, settings)?;
    cluster.start_host(3).await?;
    until_status(&cluster, 1, 0, "").await?;
    Ok(cluster)
}

async fn until_status(cluster: &Cluster, id: u64, code: i32, text: &str) -> Result<()> {
    until(text, PATIENCE, async || {
        let status = at(cluster.client(id)?, &["status"]).await?;
        ensure!(status.code == code && status.stdout.contains(text), "{status:?}");
        Ok(())
    })
    .await
}

/// Follows the steps of docs/operating/repair/copied-disk.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_stays_out_until_it_is_made_a_separate_cluster() -> Result<()> {
    let mut cluster = with_a_copy().await?;
    cluster.host_mut(COPY)?.start()?;
    until_status(&cluster, COPY, 1, "is a duplicate").await?;
    until_status(&cluster, 1, 0, "has a copy of the data folder of host 3").await?;
    cluster.kill(3)?;
    cluster.kill(COPY)?;
    cluster.host_mut(COPY)?.start()?;
    until_status(&cluster, COPY, 1, "is a duplicate").await?;
    cluster.start_host(3).await?;
    until_status(&cluster, 1, 0, &cluster.client(3)?.address().to_string()).await?;

    cluster.kill(COPY)?;
    let config = cluster.host(COPY)?.config().display().to_string();
    telegraft(&["--json", "cluster", "recover", "--copy", "--yes", "--config", &config]).await?.json()?;
    cluster.host_mut(COPY)?.start()?;
    until_status(&cluster, COPY, 0, "leader").await?;
    for id in 1..=3 {
        ensure!(!cluster.host(id)?.output()?.contains("another cluster"), "the copy has called host {id}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_that_cannot_find_its_original_is_stopped_by_the_other_hosts() -> Result<()> {
    let mut cluster = with_a_copy().await?;
    let data_dir = cluster.host(COPY)?.data_dir();
    let mut identity: serde_json::Value = serde_json::from_slice(&fs::read(data_dir.join("identity"))?)?;
    identity["last_address"].take();
    fs::write(data_dir.join("identity"), identity.to_string())?;
    let copy = cluster.host_mut(COPY)?;
    copy.start()?;
    ensure!(!copy.wait_for_end(PATIENCE)?.success() && copy.output()?.contains("is a duplicate"), "{}", copy.tail(5));
    ensure!(data_dir.join("duplicate").exists());
    until_status(&cluster, 1, 0, "has a copy of the data folder of host 3").await?;
    cluster.passed()
}
