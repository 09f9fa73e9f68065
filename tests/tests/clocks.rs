//! Whole-cluster tests of clocks that are wrong: a machine's time follows the majority of the clocks.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use telegraft_tests::{
    chat::{self, Member},
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
};

/// Seconds from 2026 to 2099.
const TO_2099: i64 = 73 * 365 * 86_400;

/// Starts hosts with the chat, some of them with clocks that are ahead or behind, in seconds.
async fn cluster(ahead_s: &[i64]) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(Plan { hosts: ahead_s.len() as u64, ..Plan::default() }).await?;
    for (id, ahead_s) in (1..).zip(ahead_s) {
        set_clock(&cluster, id, *ahead_s)?;
    }
    cluster.start_all().await?;
    cluster.install(telegraft_modules::CHAT).await?;
    Ok(cluster)
}

fn set_clock(cluster: &Cluster, id: u64, ahead_s: i64) -> Result<()> {
    cluster.host(id)?.set_clock(ahead_s)
}

/// Sends a message through each host, and checks that all messages so far have the time of this computer.
async fn time_is_right(cluster: &mut Cluster, alice: &Member) -> Result<()> {
    for id in cluster.live() {
        chat::send(&[cluster.client(id)?.clone()], 0, alice, "what time is it?").await?;
    }
    let index = cluster.wait_until_applied().await?;
    let now = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?;
    for message in chat::read_all(cluster.client(1)?, &alice.user, index).await? {
        let time = i64::try_from(message.time_us / 1_000_000)?;
        ensure!((time - now).abs() < 120, "it is {now}, but a message is of {time}");
    }
    Ok(())
}

/// Waits until another host leads.
async fn until_replaced(cluster: &Cluster, leader: u64) -> Result<()> {
    until("another leader", PATIENCE, async || {
        let now = cluster.machine(leader).await?.leader_id;
        ensure!(now != 0 && now != leader, "host {now} leads");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_clock_in_2099_does_not_move_the_machines_time() -> Result<()> {
    // From the start on, and then on a host that leads.
    let mut cluster = cluster(&[TO_2099, 0, 0]).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    time_is_right(&mut cluster, &alice).await?;
    let status = at(cluster.client(2)?, &["status"]).await?;
    let told = "! host 1: the clock of host 1 is 72 years 11 months ahead of the median";
    ensure!(status.code == 1 && status.stdout.contains(told), "{status:?}");

    set_clock(&cluster, 1, 0)?;
    until("a healthy cluster", PATIENCE, async || {
        let status = at(cluster.client(2)?, &["status"]).await?;
        ensure!(status.code == 0, "{status:?}");
        Ok(())
    })
    .await?;
    for ahead_s in [TO_2099, -3_600, 60] {
        let leader = cluster.wait_for_leader().await?.id;
        set_clock(&cluster, leader, ahead_s)?;
        time_is_right(&mut cluster, &alice).await?;
        until_replaced(&cluster, leader).await?;
        time_is_right(&mut cluster, &alice).await?;
        cluster.host(leader)?.until_logged("more than clock.max_offset (10s)").await?;
        set_clock(&cluster, leader, 0)?;
    }
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_clocks_the_earlier_one_counts() -> Result<()> {
    let mut cluster = cluster(&[0, 0]).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    for (id, other) in [(2, 1), (1, 2)] {
        set_clock(&cluster, id, TO_2099)?;
        time_is_right(&mut cluster, &alice).await?;
        until("the other host to lead", PATIENCE, async || {
            let now = cluster.machine(1).await?.leader_id;
            ensure!(now == other, "host {now} leads");
            Ok(())
        })
        .await?;
        time_is_right(&mut cluster, &alice).await?;
        set_clock(&cluster, id, 0)?;
        // The other host must have heard of that before its own clock jumps, or it would see two clocks in 2099.
        time_is_right(&mut cluster, &alice).await?;
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_is_down_does_not_decide_which_clock_is_right() -> Result<()> {
    let mut cluster = cluster(&[0, 0, 0]).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    // Its clock was between the others'. If it still counted, neither of them could lead.
    cluster.kill(3)?;
    set_clock(&cluster, 1, 600)?;
    set_clock(&cluster, 2, -600)?;
    until("the host with the earlier clock to lead, and to take writes", PATIENCE, async || {
        ensure!(cluster.machine(1).await?.leader_id == 2, "host 1 leads");
        Ok(chat::send(&cluster.clients()[..2], 0, &alice, "when?").await?)
    })
    .await?;
    // The cluster can still be administered.
    let created = at(cluster.client(1)?, &["machine", "create", "other"]).await?;
    ensure!(created.code == 0, "{created:?}");
    cluster.passed()
}
