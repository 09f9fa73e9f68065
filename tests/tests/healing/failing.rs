//! Replicas that fail although their hosts run, and hosts that keep crashing.

use std::{fs, time::Duration};

use telegraft_disk::Call;
use telegraft_proto::kv::PutRequest;
use telegraft_tests::{
    client::Session,
    probe::{self, PROBE},
};

use super::{
    replicas::{create, until_audited, until_voters},
    *,
};

/// The first voter of a machine that is not host 1, through which the tests send their commands.
fn other_than_first_host(voters: &[u64]) -> Result<u64> {
    voters.iter().copied().find(|id| *id != 1).context("too few voters")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_cannot_start_is_replaced_so_that_its_idle_machine_survives_a_death() -> Result<()> {
    let mut cluster = start(Plan { hosts: 5, ..Plan::default() }, "2s").await?;
    let broken = other_than_first_host(&create(&cluster, "shop", 3).await?)?;
    // On a busy computer, the restart could take so long that the host is lost.
    run(&cluster, 1, "cluster healing pause").await?.json()?;
    cluster.kill(broken)?;
    let folder = cluster.host(broken)?.data_dir().join("machines/2");
    fs::remove_dir_all(&folder)?;
    fs::write(&folder, "")?;
    cluster.start_host(broken).await?;
    until_status(&cluster, 1, false, "it cannot be started").await?;
    until("healing", PATIENCE, async || run(&cluster, 1, "cluster healing resume").await?.json()).await?;

    let voters = until_voters(&cluster, "shop", |now| now.len() == 3 && !now.contains(&broken)).await?;
    until_audited(&cluster, 1, &[&format!("because host {broken} cannot start it")]).await?;
    until_status(&cluster, 1, true, "").await?;
    cluster.kill(other_than_first_host(&voters)?)?;
    until_read(&cluster, 1, "shop", "first").await?;
    until_written(&cluster, 1, "shop", "second").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_crashes_soon_after_each_start_loses_its_replicas() -> Result<()> {
    let mut cluster = start(Plan { hosts: 5, ..Plan::default() }, "4s").await?;
    let crashing = other_than_first_host(&create(&cluster, "shop", 3).await?)?;
    until("a move", 2 * PATIENCE, async || {
        cluster.kill(crashing)?;
        cluster.start_host(crashing).await?;
        until_written(&cluster, crashing, "main", "alive").await?;
        let audit = run(&cluster, 1, "audit").await?.stdout;
        ensure!(audit.contains("host.lose") && audit.contains("\"shop\"") && audit.contains("replica.move"), "{audit}");
        Ok(())
    })
    .await?;
    // A host that stayed up would soon get its share again.
    cluster.kill(crashing)?;
    until_voters(&cluster, "shop", |now| now.len() == 3 && !now.contains(&crashing)).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_stays_behind_is_replaced() -> Result<()> {
    let cluster = start(Plan { hosts: 5, network: true, ..Plan::default() }, "2s").await?;
    let voters = create(&cluster, "shop", 3).await?;
    let leader = voters[0];
    let slow = voters[2];
    let transfer = format!("cluster transfer-leader --machine shop --to {leader}");
    until("the transfer", PATIENCE, async || run(&cluster, leader, &transfer).await?.json()).await?;
    cluster.network()?.crawl([(leader, slow)]);
    let request = PutRequest { key: "large".to_owned(), value: vec![7; 60_000].into() };
    let hosts = [cluster.client(leader)?.clone()];
    for name in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        Session::with_machine(name, "shop").write::<()>(&hosts, 0, "kv.v1.Kv/Put", &request, PATIENCE).await?;
    }
    until_voters(&cluster, "shop", |now| now.len() == 3 && !now.contains(&slow)).await?;
    until_audited(&cluster, leader, &[&format!("because host {slow} makes no progress with it")]).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_replica_does_not_go_to_a_host_with_a_slow_disk() -> Result<()> {
    let mut cluster = start(Plan { hosts: 5, ..Plan::default() }, "2s").await?;
    let voters = create(&cluster, "shop", 3).await?;
    let free: Vec<u64> = cluster.ids().into_iter().filter(|id| !voters.contains(id)).collect();
    // Of two hosts with equal loads, the planner would choose the first.
    let [slow, sound] = free[..] else { anyhow::bail!("the free hosts are {free:?}") };
    cluster.host(slow)?.disk()?.slow(Call::Sync, Duration::from_millis(900), "log/")?;
    until_status(&cluster, sound, false, &format!("host {slow}: the disk is slow")).await?;
    cluster.kill(voters[2])?;
    let healed = until_voters(&cluster, "shop", |now| !now.contains(&voters[2])).await?;
    ensure!(healed.contains(&sound) && !healed.contains(&slow), "{healed:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_fails_until_a_restarted_voter_has_applied_what_it_missed() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.install(&PROBE.build()?).await?;
    let leader = cluster.wait_for_leader().await?.id;
    let follower = leader % 3 + 1;
    cluster.kill(follower)?;
    for _ in 0..2 {
        // Each of these writes computes until its fuel is gone, on every replica.
        ensure!(probe::write(cluster.client(leader)?, probe::LOOP, "").await.is_err());
    }
    let missed = until("the leader's status", PATIENCE, async || cluster.machine(leader).await).await?.commit_index;
    cluster.start_host(follower).await?;
    until("the follower to hear of what it has missed", PATIENCE, async || {
        ensure!(cluster.machine(follower).await?.commit_index >= missed);
        Ok(())
    })
    .await?;
    until_status(&cluster, leader, true, "").await?;
    let applied =
        until("the follower's status", PATIENCE, async || cluster.machine(follower).await).await?.applied_index;
    ensure!(applied >= missed, "the status is fine with {applied} of {missed} entries");
    cluster.passed()
}
