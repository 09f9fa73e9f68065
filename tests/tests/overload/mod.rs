//! Whole-cluster tests of the bounds in docs/operating/overload.md: hostile clients, hostile peers, too much load, and
//! stopping in spite of it.

mod clients;
mod load;
mod peers;
mod process;
mod relayed;
mod system;

use anyhow::{Context, Result, ensure};
use telegraft_tests::{
    client::reason,
    cluster::{Cluster, Plan},
    polling::{PATIENCE, until},
};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// Starts hosts with further settings, and activates a module.
async fn cluster_with(hosts: u64, tables: &str, module: &[u8]) -> Result<Cluster> {
    let mut cluster = Cluster::start_with(Plan { hosts, tables: tables.to_owned(), ..Plan::default() }).await?;
    cluster.install(module).await?;
    Ok(cluster)
}

/// A metric of one host. `name` includes the labels.
async fn metric(cluster: &Cluster, id: u64, name: &str) -> Result<u64> {
    let page = telegraft_tests::http::get(cluster.host(id)?.addresses().http, "/metrics").await?.body;
    let line = page.lines().find_map(|line| line.strip_prefix(&format!("telegraft_{name} ")));
    Ok(line.with_context(|| format!("there is no metric {name}"))?.parse()?)
}

/// Waits until a metric of one host fulfills a condition.
async fn until_metric(cluster: &Cluster, id: u64, name: &str, holds: impl Fn(u64) -> bool) -> Result<()> {
    until(name, PATIENCE, async || {
        let value = metric(cluster, id, name).await?;
        ensure!(holds(value), "it is {value} on host {id}");
        Ok(())
    })
    .await
}

/// Waits until a bound of one host has refused at least `count` times.
async fn until_refused(cluster: &Cluster, id: u64, bound: &str, count: u64) -> Result<()> {
    until_metric(cluster, id, &format!("refused_total{{bound=\"{bound}\"}}"), |refused| refused >= count).await
}

/// Checks that a status says that the host is overloaded, that the call had no effect, and when to try again.
fn is_overload(status: &Status) -> Result<()> {
    let (reason, metadata) = reason(status).with_context(|| format!("{status:?}"))?;
    ensure!(status.code() == Code::ResourceExhausted && reason == "OVERLOADED", "{status:?}");
    ensure!(metadata["applied"] == "no", "{metadata:?}");
    let pause = status.get_details_retry_info().and_then(|info| info.retry_delay);
    ensure!(pause.is_some_and(|pause| !pause.is_zero()), "no RetryInfo in {status:?}");
    Ok(())
}
