//! A machine whose migration makes all hosts keep a state, for the failpoints of that.

use std::{fs, slice};

use anyhow::Result;
use telegraft_tests::{
    client::HostClient,
    cluster::Cluster,
    probe::{PROBE, Probe},
};

use crate::operations::succeed;

const MACHINE: &str = "migrated";
const NEXT: Probe = Probe { version: "2.0.0", schema: 2, init: "DROP TABLE t", ..PROBE };

async fn run(hosts: &[HostClient], words: &[&str]) -> Result<()> {
    succeed(hosts, &words.iter().copied().map(str::to_owned).collect::<Vec<_>>()).await
}

/// Creates the machine, and migrates it.
pub async fn begin(cluster: &Cluster) -> Result<()> {
    let hosts = cluster.clients();
    let file = cluster.folder()?.join("migrated.wasm");
    run(hosts, &["machine", "create", MACHINE, "--replicas", &hosts.len().to_string()]).await?;
    for module in [PROBE.build()?, NEXT.build_after(&PROBE)?] {
        fs::write(&file, module)?;
        run(hosts, &["module", "activate", &file.to_string_lossy(), "--machine", MACHINE]).await?;
    }
    Ok(())
}

/// Checks that a host can return to the kept state, and drops the machine.
pub async fn end(cluster: &Cluster, host: u64) -> Result<()> {
    let host = slice::from_ref(cluster.client(host)?);
    let read = async |sql| run(host, &["sql", sql, "--consistency", "linearizable", "--machine", MACHINE]).await;
    read("SELECT 1").await?;
    run(host, &["module", "rollback", "--discard-since-activation", "--yes", "--machine", MACHINE]).await?;
    read("SELECT * FROM t").await?;
    run(cluster.clients(), &["machine", "drop", MACHINE, "--yes"]).await
}
