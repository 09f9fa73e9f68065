//! Whole-cluster tests of linearizable reads: each reflects every write that any host acknowledged before, or fails.
//! Tests both kinds: with a round of messages per read, and with leases.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use prost::Message;
use telegraft_proto::{
    chat::{GetMessagesReply, GetMessagesRequest},
    v1::{Consistency, ReadCall},
};
use telegraft_tests::{
    chat::{self, Member},
    client::{HostClient, decoded, reason},
    cluster::{Cluster, Plan},
    polling::{PATIENCE, until},
};
use tonic::{Code, Request, Status};

/// The ways in which a leader can prove that it leads.
const KINDS: [&str; 2] = ["read-index", "lease"];

/// Starts three hosts with the chat.
async fn cluster(read: &str) -> Result<Cluster> {
    let tables = format!("[raft]\nread = \"{read}\"\n");
    let mut cluster = Cluster::start_with(Plan { tables, ..Default::default() }).await?;
    cluster.install(telegraft_modules::CHAT).await?;
    Ok(cluster)
}

fn read_of(member: &Member) -> ReadCall {
    let request = GetMessagesRequest { user_id: member.user.clone(), limit: 500, ..Default::default() };
    ReadCall {
        method: chat::GET_MESSAGES.to_owned(),
        payload: request.encode_to_vec().into(),
        consistency: Consistency::Linearizable.into(),
        ..Default::default()
    }
}

/// Counts the messages that a linearizable read on this host returns.
async fn count(host: &HostClient, member: &Member, within: Duration) -> Result<usize, Status> {
    let reply: GetMessagesReply = decoded(host.query(read_of(member), within).await?)?.message;
    Ok(reply.messages.len())
}

/// Like [`count`], with the module's own service.
async fn count_natively(host: &HostClient, member: &Member) -> Result<usize, Status> {
    let message = GetMessagesRequest { user_id: member.user.clone(), limit: 500, ..Default::default() };
    let mut request = Request::new(message);
    request.set_timeout(PATIENCE);
    let level = "linearizable".parse().map_err(|_| Status::internal("no metadata"))?;
    request.metadata_mut().insert("telegraft-consistency", level);
    Ok(host.chat().get_messages(request).await?.into_inner().messages.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_host_shows_every_write_that_any_host_has_acknowledged() -> Result<()> {
    for kind in KINDS {
        let cluster = cluster(kind).await?;
        let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
        for written in 1..=60_usize {
            chat::send(cluster.clients(), written, &alice, &format!("message {written}")).await?;
            // Read on all three hosts at once, mostly before they have applied the entry.
            let [one, two, three] = cluster.clients() else { bail!("not three hosts") };
            let (one, two, three) = tokio::join!(
                count(one, &alice, PATIENCE),
                count(two, &alice, PATIENCE),
                count(three, &alice, PATIENCE)
            );
            let seen = [one?, two?, three?];
            ensure!(seen == [written; 3], "{kind}: the hosts show {seen:?} of {written} messages");
            let host = &cluster.clients()[written % 3];
            ensure!(
                count_natively(host, &alice).await? == written,
                "{kind}: the module's own service, message {written}"
            );
        }
        cluster.passed()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_readers_and_writers_never_see_an_old_state() -> Result<()> {
    for kind in KINDS {
        let cluster = cluster(kind).await?;
        let mut tasks = tokio::task::JoinSet::new();
        for task in 0..16_usize {
            let hosts = cluster.clients().to_vec();
            tasks.spawn(async move {
                let member = chat::user_in_chat(&hosts, &format!("user {task}")).await?;
                for written in 1..=25 {
                    chat::send(&hosts, task + written, &member, &format!("{written}")).await?;
                    let host = &hosts[(task + written + 1) % 3];
                    let seen = count(host, &member, PATIENCE).await?;
                    ensure!(seen == written, "{seen} messages of {written} on {}", host.address());
                }
                Ok(())
            });
        }
        while let Some(outcome) = tasks.join_next().await {
            outcome?.context(kind)?;
        }
        cluster.passed()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_was_paused_catches_up_before_it_answers() -> Result<()> {
    let mut cluster = cluster("read-index").await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    for round in 1..=5_usize {
        let leader = cluster.wait_for_leader().await?.id;
        let paused = cluster.ids().into_iter().find(|id| *id != leader).context("no follower")?;
        cluster.host_mut(paused)?.pause()?;
        let running = others(&mut cluster, paused)?;
        for message in 0..40 {
            chat::send(&running, message, &alice, &format!("{round}, {message}")).await?;
        }
        // Send the read during the pause, so that the host answers it as soon as it resumes.
        let host = cluster.client(paused)?.clone();
        let asked = tokio::spawn({
            let alice = alice.clone();
            async move { count(&host, &alice, PATIENCE).await }
        });
        tokio::time::sleep(Duration::from_millis(50)).await;
        cluster.host_mut(paused)?.resume()?;
        let seen = asked.await??;
        ensure!(seen == 40 * round, "{seen} messages of {} on the host that was paused", 40 * round);
    }
    cluster.passed()
}

/// The clients of all live hosts but one.
fn others(cluster: &mut Cluster, one: u64) -> Result<Vec<HostClient>> {
    let ids: Vec<u64> = cluster.live().into_iter().filter(|id| *id != one).collect();
    ids.into_iter().map(|id| cluster.client(id).cloned()).collect()
}

/// The old leader is paused while another one is elected and gets writes. Reads wait in its sockets, and more arrive
/// when it resumes. Its state is old then, and its tick counter has not noticed the pause.
async fn an_old_leader_never_shows_an_old_state(kind: &str) -> Result<()> {
    let mut cluster = cluster(kind).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let mut answered = 0;
    for round in 1..=8_usize {
        let old = cluster.wait_for_leader().await?;
        let paused = cluster.client(old.id)?.clone();
        // This read begins a fresh lease, if there are leases.
        ensure!(count(&paused, &alice, PATIENCE).await? == round - 1);
        cluster.host_mut(old.id)?.pause()?;
        let new = cluster.wait_for_leader().await?;
        ensure!(new.id != old.id && new.term > old.term);
        chat::send(&others(&mut cluster, old.id)?, 0, &alice, &format!("round {round}")).await?;

        let mut reads = tokio::task::JoinSet::new();
        let read = |reads: &mut tokio::task::JoinSet<_>| {
            let host = paused.clone();
            let alice = alice.clone();
            reads.spawn(async move { count(&host, &alice, Duration::from_secs(5)).await });
        };
        (0..8).for_each(|_| read(&mut reads));
        tokio::time::sleep(Duration::from_millis(50)).await;
        cluster.host_mut(old.id)?.resume()?;
        for _ in 0..40 {
            read(&mut reads);
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        while let Some(seen) = reads.join_next().await {
            match seen? {
                Ok(seen) => {
                    ensure!(seen == round, "{kind}: the old leader returned {seen} of {round} messages");
                    answered += 1;
                }
                Err(status) => ensure!(status.code() == Code::Unavailable, "{status:?}"),
            }
        }
    }
    println!("{kind}: {answered} reads answered");
    ensure!(answered > 100, "too few replies: {answered}");
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_leader_never_shows_an_old_state_with_read_index() -> Result<()> {
    an_old_leader_never_shows_an_old_state("read-index").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_leader_never_shows_an_old_state_with_a_lease() -> Result<()> {
    an_old_leader_never_shows_an_old_state("lease").await
}

/// Whether the leader answers a read while both of its followers are paused: at once, and after it has had time to
/// notice.
async fn answers_alone(cluster: &mut Cluster, member: &Member) -> Result<(bool, bool)> {
    let leader = cluster.wait_for_leader().await?.id;
    let client = cluster.client(leader)?.clone();
    let followers: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    // This read opens the connection, and begins a fresh lease if there are leases.
    count(&client, member, PATIENCE).await?;
    for id in &followers {
        cluster.host_mut(*id)?.pause()?;
    }
    let at_once = count(&client, member, Duration::from_millis(500)).await.is_ok();
    let later = until("the leader to step down", PATIENCE, async || {
        let machine = cluster.machine(leader).await?;
        ensure!(machine.leader_id == 0, "it still follows {}", machine.leader_id);
        Ok(())
    });
    later.await?;
    let begun = Instant::now();
    let refusal = count(&client, member, Duration::from_secs(1)).await;
    ensure!(begun.elapsed() < Duration::from_secs(2), "it took {:?}", begun.elapsed());
    if let Err(status) = &refusal {
        ensure!(status.code() == Code::Unavailable, "{status:?}");
        let (reason, metadata) = reason(status).context("no ErrorInfo")?;
        ensure!(reason == "NO_LEADER" && metadata.contains_key("leader"), "{reason} {metadata:?}");
    }
    // Local reads are still answered.
    chat::read_all(&client, &member.user, 0).await?;
    for id in &followers {
        cluster.host_mut(*id)?.resume()?;
    }
    Ok((at_once, refusal.is_ok()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_leader_answers_until_its_lease_expires() -> Result<()> {
    let mut by_read_index = cluster("read-index").await?;
    let alice = chat::user_in_chat(by_read_index.clients(), "alice").await?;
    for _ in 0..3 {
        ensure!(
            answers_alone(&mut by_read_index, &alice).await? == (false, false),
            "no majority can have confirmed it"
        );
    }
    by_read_index.passed()?;

    let mut by_lease = cluster("lease").await?;
    let alice = chat::user_in_chat(by_lease.clients(), "alice").await?;
    // A busy computer may need longer than a lease lasts, so repeat the test.
    for attempt in 1.. {
        let (at_once, later) = answers_alone(&mut by_lease, &alice).await?;
        ensure!(!later, "the lease never expires");
        if at_once {
            break;
        }
        ensure!(attempt < 20, "no lease was ever used");
    }
    by_lease.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_a_linearizable_read_is_unavailable_within_its_deadline() -> Result<()> {
    let mut cluster = cluster("read-index").await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    let host = cluster.client(3)?.clone();
    // The first read may go to a host that still follows a killed leader.
    for _ in 0..3 {
        let begun = Instant::now();
        let Err(status) = count(&host, &alice, Duration::from_secs(1)).await else {
            bail!("one host of three answered a linearizable read");
        };
        ensure!(begun.elapsed() < Duration::from_secs(2), "it took {:?}", begun.elapsed());
        ensure!(status.code() == Code::Unavailable, "{status:?}");
        let (reason, _) = reason(&status).context("no ErrorInfo")?;
        ensure!(reason == "NO_LEADER", "{status:?}");
    }
    // A read that waits is answered when there is a majority again.
    let waiting = tokio::spawn(async move { count(&host, &alice, Duration::from_secs(25)).await });
    cluster.start_host(1).await?;
    ensure!(waiting.await?? == 0);
    cluster.passed()
}
