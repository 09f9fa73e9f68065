//! Whole-cluster tests of what a cluster does without an operator (docs/operating/healing.md).

mod failing;
mod margin;
mod rejoining;
mod replicas;
mod stalls;
mod zones;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{Ran, at},
    polling::{PATIENCE, until},
};

/// Starts hosts on simulated disks, with the key-value module. A busy computer causes no elections among them.
async fn start(plan: Plan, heal_after: &str) -> Result<Cluster> {
    start_in_zones(plan, heal_after, "").await
}

/// Like [`start`], with a letter for the zone of each host.
async fn start_in_zones(plan: Plan, heal_after: &str, zones: &str) -> Result<Cluster> {
    let tables = format!(
        "{}[raft]\nelection_min = \"1s\"\nelection_max = \"2s\"\n[heal]\nafter = {heal_after:?}\n",
        plan.tables
    );
    let mut cluster = Cluster::prepare(Plan { tables, ..plan }).await?;
    for id in cluster.ids() {
        cluster.host_mut(id)?.simulate_disk()?;
        cluster.host(id)?.simulate("")?;
    }
    for (id, zone) in (1..).zip(zones.chars()) {
        let file = cluster.host(id)?.config();
        std::fs::write(&file, format!("zone = \"{zone}\"\n{}", std::fs::read_to_string(&file)?))?;
    }
    cluster.start_all().await?;
    cluster.install(telegraft_modules::KV).await?;
    until_status(&cluster, 1, true, "").await?;
    Ok(cluster)
}

async fn run(cluster: &Cluster, id: u64, line: &str) -> Result<Ran> {
    at(cluster.client(id)?, &line.split(' ').chain(["--json"]).collect::<Vec<_>>()).await
}

async fn until_written(cluster: &Cluster, id: u64, machine: &str, key: &str) -> Result<Value> {
    let line = format!(r#"call kv.v1.Kv/Put {{"key":"{key}","value":"cmVk"}} --machine {machine}"#);
    until("a write", PATIENCE, async || run(cluster, id, &line).await?.json()).await
}

async fn until_read(cluster: &Cluster, id: u64, machine: &str, key: &str) -> Result<Value> {
    let line = format!(r#"call kv.v1.Kv/Get {{"key":"{key}"}} --machine {machine} --consistency linearizable"#);
    until("a read", PATIENCE, async || run(cluster, id, &line).await?.json()).await
}

/// Waits until `telegraft status` has this verdict, and this text among its problems and notes.
async fn until_status(cluster: &Cluster, id: u64, is_ok: bool, text: &str) -> Result<()> {
    until("the status", 2 * PATIENCE, async || {
        let status: Value = serde_json::from_str(&run(cluster, id, "status").await?.stdout)?;
        let said = format!("{} {}", status["troubles"], status["notes"]);
        ensure!(status["ok"] == is_ok && said.contains(text), "{said}");
        Ok(())
    })
    .await
}
