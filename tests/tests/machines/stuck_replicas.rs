//! A replica whose start hangs is reported, and holds up no other machine.

use std::fs;

use anyhow::{Result, ensure};
use nix::{sys::stat::Mode, unistd::mkfifo};
use telegraft_tests::{
    cluster::Cluster,
    command::at,
    polling::{PATIENCE, until},
};

/// The groups of the first two machines after `main`.
const STUCK_GROUP: u64 = 2;
const OTHER_GROUP: u64 = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_that_hangs_is_a_condition_until_it_ends_and_other_machines_start() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    // This only shortens the time after which a start counts as hanging.
    cluster.host(3)?.simulate("controllers.replica_jobs = 'hang'")?;
    cluster.kill(3)?;
    cluster.start_host(3).await?;
    cluster.wait_for_leader().await?;
    // A start first reads the promises of an earlier replica, and waits at this pipe as at a stalled disk.
    let data_dir = cluster.host(3)?.data_dir();
    let pipe = data_dir.join(format!("given-up/{STUCK_GROUP}"));
    fs::create_dir_all(data_dir.join("given-up"))?;
    mkfifo(&pipe, Mode::S_IRWXU)?;
    for name in ["stuck", "other"] {
        at(cluster.client(1)?, &["machine", "create", name, "--replicas", "3", "--json"]).await?.json()?;
    }

    let has_started = |group: u64| data_dir.join(format!("machines/{group}/machine.db")).exists();
    let status = async || anyhow::Ok(at(cluster.client(3)?, &["status", "--json"]).await?.stdout);
    let message = "starting the replica of the machine stuck has taken more than";
    until("the condition, and the other machine's start", PATIENCE, async || {
        let status = status().await?;
        ensure!(status.contains("replica_change_stuck") && status.contains(message), "{status}");
        ensure!(has_started(OTHER_GROUP) && !has_started(STUCK_GROUP));
        Ok(())
    })
    .await?;

    let writer = fs::OpenOptions::new().read(true).write(true).open(&pipe)?;
    fs::remove_file(&pipe)?;
    drop(writer);
    until("the start, and the condition's end", PATIENCE, async || {
        ensure!(has_started(STUCK_GROUP));
        let status = status().await?;
        ensure!(status.contains("conditions") && !status.contains("replica_change_stuck"), "{status}");
        Ok(())
    })
    .await?;
    cluster.passed()
}
