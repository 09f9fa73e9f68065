//! What keeps a host without its log from joining as a new one, and what does not.

use std::fs;

use super::{replicas::create, *};
use crate::hosts::until_waiting;

fn lose_log(cluster: &mut Cluster, id: u64) -> Result<()> {
    cluster.kill(id)?;
    Ok(fs::remove_dir_all(cluster.host(id)?.data_dir().join("log"))?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_without_a_majority_holds_up_only_the_hosts_that_may_have_its_data() -> Result<()> {
    let mut cluster = start(Plan::default(), "1s").await?;
    let holder = create(&cluster, "a", 1).await?[0];
    let other = create(&cluster, "b", 1).await?[0];
    ensure!(holder != other);
    let folder = cluster.host(holder)?.data_dir().join("machines/2");
    cluster.kill(holder)?;
    fs::remove_dir_all(&folder)?;
    fs::write(&folder, "")?;
    cluster.start_host(holder).await?;
    lose_log(&mut cluster, other)?;
    cluster.host_mut(other)?.start()?;
    until_waiting(&cluster, other, &format!("b has no majority without host {other}")).await?;
    run(&cluster, holder, "machine drop b --yes --force --timeout 30s").await?.json()?;
    until("a new member", PATIENCE, async || {
        ensure!(cluster.client(other)?.status(false).await?.host_id == 4);
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_with_data_on_another_disk_and_a_drained_one_are_left_to_the_operator() -> Result<()> {
    let mut cluster = start(Plan::default(), "1s").await?;
    run(&cluster, 1, "cluster drain 3 --timeout 30s").await?.json()?;
    lose_log(&mut cluster, 3)?;
    let host = cluster.host_mut(3)?;
    let [machines, elsewhere, aside] = ["machines", "second-disk", "replaced-3"].map(|name| host.data_dir().join(name));
    host.start()?;
    ensure!(!host.wait_for_end(PATIENCE)?.success() && host.output()?.contains("it is asking the others"));
    fs::rename(&machines, &elsewhere)?;
    std::os::unix::fs::symlink(&elsewhere, &machines)?;
    host.start()?;
    ensure!(!host.wait_for_end(PATIENCE)?.success() && host.output()?.contains("is a link or a mount point"));
    ensure!(!aside.exists() && !run(&cluster, 1, "audit").await?.stdout.contains("host.remove"));
    cluster.passed()
}
