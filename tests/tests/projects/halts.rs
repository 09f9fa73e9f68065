//! Deployments to a machine that has halted on one host.

use std::fs;

use anyhow::{Result, ensure};
use telegraft_modules::KV;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
};

/// Lets a write crash host 3, until that has halted its replica of `orders`.
async fn halt(cluster: &mut Cluster) -> Result<()> {
    until("crashes to halt the machine", 3 * PATIENCE, async || {
        let host = cluster.host_mut(3)?;
        if !host.is_running() {
            host.end();
            host.start()?;
        }
        at(cluster.client(1)?, &["call", "kv.v1.Kv/Put", r#"{"key": "boom"}"#, "--machine", "orders"]).await?;
        let machines = cluster.client(3)?.status(false).await?.machines;
        ensure!(machines.iter().any(|one| one.machine == "orders" && !one.halted.is_empty()), "{machines:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_whose_replica_has_halted_drives_a_revision_to_its_end() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan { hosts: 3, ..Plan::default() }).await?;
    cluster.host(3)?.simulate("crash_on = \"boom\"\ncrash_by = \"abort\"")?;
    cluster.start_all().await?;
    cluster.wait_for_members(3).await?;
    let folder = tempfile::tempdir()?;
    let first = cluster.client(1)?.clone();
    fs::write(folder.path().join("kv.wasm"), KV)?;
    let path = folder.path().display().to_string();
    let deploy = async |round: u64| {
        let project = format!("name = 'shop'\nmachines.orders = {{ module = 'kv.wasm', settings.round = '{round}' }}");
        fs::write(folder.path().join("telegraft.toml"), project)?;
        until("a deployment", 2 * PATIENCE, async || at(&first, &["deploy", &path, "--json"]).await?.json()).await
    };
    deploy(0).await?;
    halt(&mut cluster).await?;
    // The others restart in turn, until host 3 wins an election of the directory.
    for round in 1..=60 {
        let number = format!("number={}", deploy(round).await?["revision"]);
        let is_end = |line: &str| ["a revision has ended", "DONE", &number].iter().all(|part| line.contains(*part));
        if cluster.host(3)?.output()?.lines().any(is_end) {
            return cluster.passed();
        }
        cluster.kill(round % 2 + 1)?;
        until("a leader of the directory", PATIENCE, async || {
            at(cluster.client(3)?, &["machine", "list", "--json"]).await?.json()
        })
        .await?;
        cluster.start_host(round % 2 + 1).await?;
    }
    anyhow::bail!("host 3 has driven no revision")
}
