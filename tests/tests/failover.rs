//! Whole-cluster tests of failed hosts: the cluster loses no acknowledged write, waits if that can help, and reports
//! unknown outcomes as unknown.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use prost::Message;
use telegraft_proto::{chat::SendMessageReply, v1::WriteCall};
use telegraft_tests::{
    chat::{self, Member},
    client::{Answer, HostClient, Session, reason},
    cluster::{Cluster, Plan},
    polling::{PATIENCE, until},
};
use tokio::task::JoinSet;
use tonic::{Code, Status};

/// Number of concurrent writers.
const WRITERS: usize = 6;

/// The acknowledged writes of one writer.
struct Acknowledged {
    /// Content and reply of each acknowledged message, in order.
    acknowledged: Vec<(String, Answer<SendMessageReply>)>,
    /// The longest time between two replies.
    longest_gap: Duration,
}

/// Writes until it is told to stop. Each message has a session, so that a retry on another host does not send it twice.
async fn write_until(
    over: Arc<AtomicBool>,
    hosts: Vec<HostClient>,
    member: Member,
    writer: usize,
) -> Result<Acknowledged> {
    let mut session = Session::new("writer");
    let mut own = Acknowledged { acknowledged: Vec::new(), longest_gap: Duration::ZERO };
    let mut last = Instant::now();
    for number in 0.. {
        if over.load(Ordering::Relaxed) {
            break;
        }
        let content = format!("writer {writer}, message {number}");
        let request = chat::message(&member, &content);
        let answer = session.write(&hosts, writer + number, chat::SEND_MESSAGE, &request, PATIENCE).await;
        let answer = answer.with_context(|| format!("{content:?} was never acknowledged"))?;
        own.acknowledged.push((content, answer));
        own.longest_gap = own.longest_gap.max(last.elapsed());
        last = Instant::now();
    }
    Ok(own)
}

/// Runs writers during `faults`, then checks every acknowledged write on every host.
async fn check_no_write_is_lost(
    cluster: &mut Cluster,
    faults: impl AsyncFnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let over = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(write_until(Arc::clone(&over), cluster.clients().to_vec(), alice.clone(), writer));
    }
    let outcome = faults(cluster).await;
    over.store(true, Ordering::Relaxed);
    let mut all = Vec::new();
    while let Some(own) = writers.join_next().await {
        all.push(own??);
    }
    outcome?;

    let agreement = cluster.wait_for_agreement().await?;
    let acknowledged: usize = all.iter().map(|own| own.acknowledged.len()).sum();
    let gap = all.iter().map(|own| own.longest_gap).max().unwrap_or_default();
    println!("{acknowledged} messages acknowledged, longest gap {gap:?}, {} entries", agreement.index);
    ensure!(acknowledged > 10 * WRITERS, "too few messages: {acknowledged}");

    for host in cluster.clients() {
        let seen = chat::read_all(host, &alice.user, agreement.index).await?;
        let by_content: BTreeMap<&str, &str> =
            seen.iter().map(|message| (message.content.as_str(), message.message_id.as_str())).collect();
        ensure!(
            by_content.len() == seen.len(),
            "messages were applied twice: {} of them",
            seen.len() - by_content.len()
        );
        for (content, answer) in all.iter().flat_map(|own| &own.acknowledged) {
            match by_content.get(content.as_str()) {
                None => bail!("{content:?}, acknowledged at index {}, is lost on {}", answer.index, host.address()),
                Some(id) => ensure!(*id == answer.message.message_id, "{content:?} was acknowledged under another id"),
            }
        }
        ensure!(seen.len() <= acknowledged, "{} messages, but only {acknowledged} acknowledged", seen.len());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_killed_under_load_lose_no_acknowledged_write() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    check_no_write_is_lost(&mut cluster, async |cluster| {
        for _ in 0..2 {
            cluster.wait_for_entries(100).await?;
            let old = cluster.wait_for_leader().await?;
            cluster.kill(old.id)?;
            let new = cluster.wait_for_leader().await?;
            ensure!(new.term > old.term);
            cluster.wait_for_entries(100).await?;
            cluster.start_host(old.id).await?;
        }
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_hosts_killed_under_load_lose_no_acknowledged_write() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    check_no_write_is_lost(&mut cluster, async |cluster| {
        for _ in 0..2 {
            cluster.wait_for_entries(100).await?;
            for id in cluster.ids() {
                cluster.kill(id)?;
            }
            cluster.start_all().await?;
            cluster.wait_for_leader().await?;
        }
        cluster.wait_for_entries(100).await?;
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_paused_under_load_loses_no_acknowledged_write() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    check_no_write_is_lost(&mut cluster, async |cluster| {
        for _ in 0..2 {
            cluster.wait_for_entries(100).await?;
            let old = cluster.wait_for_leader().await?;
            cluster.host_mut(old.id)?.pause()?;
            let new = cluster.wait_for_leader().await?;
            ensure!(new.term > old.term);
            // Writers that have called the paused host wait for it, so few entries come.
            tokio::time::sleep(Duration::from_millis(500)).await;
            cluster.host_mut(old.id)?.resume()?;
        }
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_succeeds_soon_after_the_leader_is_killed() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let mut times = Vec::new();
    for round in 0..3 {
        let old = cluster.wait_for_leader().await?;
        let others: Vec<HostClient> = cluster
            .ids()
            .into_iter()
            .filter(|id| *id != old.id)
            .map(|id| cluster.client(id).cloned())
            .collect::<Result<_>>()?;
        cluster.kill(old.id)?;
        let begun = Instant::now();
        chat::send(&others, 0, &alice, &format!("after kill {round}")).await?;
        times.push(begun.elapsed());
        cluster.start_host(old.id).await?;
        cluster.wait_until_applied().await?;
    }
    println!("from kill -9 to the next write: {times:?}");
    // The goal is one second on an idle computer, which the benchmark measures. Here two clusters
    // share two cores.
    ensure!(times.iter().all(|time| *time < Duration::from_secs(5)), "{times:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_wait_for_a_leader_and_succeed_when_one_is_elected() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let leader = cluster.wait_for_leader().await?.id;
    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    let follower = others[0];
    let other = others[1];
    cluster.kill(leader)?;
    cluster.kill(other)?;
    // A call to a host without a leader, with a long deadline. It is one attempt, without retries.
    let client = cluster.client(follower)?.clone();
    let call = write_of(&alice, "patience", "waiting-client", 1);
    let waiting = tokio::spawn(async move { client.request(call, Duration::from_secs(25)).await });
    until("the follower to notice that there is no leader", PATIENCE, async || {
        let machine = cluster.machine(follower).await?;
        ensure!(machine.leader_id == 0 || machine.leader_id == leader, "it follows {}", machine.leader_id);
        Ok(())
    })
    .await?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    ensure!(!waiting.is_finished(), "the write did not wait: {:?}", waiting.await?);
    cluster.start_host(other).await?;
    let reply = waiting.await?.context("the write that waited")?;
    let seen = chat::read_all(cluster.client(other)?, &alice.user, reply.index).await?;
    ensure!(chat::counted(&seen).get("patience") == Some(&1), "{seen:?}");
    cluster.passed()
}

fn write_of(member: &Member, content: &str, client_id: &str, request_id: u64) -> WriteCall {
    WriteCall {
        method: chat::SEND_MESSAGE.to_owned(),
        payload: chat::message(member, content).encode_to_vec().into(),
        client_id: client_id.to_owned(),
        request_id,
        ..Default::default()
    }
}

/// Checks that a failed write says, by its code and its ErrorInfo, whether it was applied.
fn check_error(status: &Status) -> Result<()> {
    ensure!(matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded), "{status:?}");
    let (reason, metadata) = reason(status).with_context(|| format!("no ErrorInfo in {status:?}"))?;
    let applied = metadata.get("applied").map(String::as_str);
    ensure!(matches!(applied, Some("no" | "unknown")), "applied is {applied:?} in {status:?}");
    ensure!(metadata.contains_key("leader"), "{metadata:?}");
    ensure!(matches!(reason.as_str(), "NO_LEADER" | "LEADER_CHANGED" | "DEADLINE"), "{reason}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_without_a_majority_ends_at_its_deadline_and_says_whether_it_was_applied() -> Result<()> {
    let tables = "[requests]\ntimeout = \"2s\"\n".to_owned();
    let mut cluster = Cluster::start_with(Plan { tables, ..Default::default() }).await?;
    cluster.install(telegraft_modules::CHAT).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let leader = cluster.wait_for_leader().await?.id;
    for id in cluster.ids().into_iter().filter(|id| *id != leader) {
        cluster.kill(id)?;
    }

    // The first write goes to a leader that may not have noticed yet that it is alone, the second to a host without a
    // leader.
    for (number, within) in [(1, Duration::from_secs(2)), (2, Duration::from_secs(2))] {
        let begun = Instant::now();
        let call = write_of(&alice, &format!("lonely {number}"), "lonely-client", number);
        let Err(status) = cluster.client(leader)?.request_without_deadline(call).await else {
            bail!("a write was acknowledged by one host of three");
        };
        check_error(&status)?;
        ensure!(begun.elapsed() < within + Duration::from_secs(2), "it took {:?}", begun.elapsed());
    }
    // With the client's own deadline, the call ends at that time, whichever side notices first.
    let begun = Instant::now();
    let call = write_of(&alice, "lonely 3", "lonely-client", 3);
    let Err(status) = cluster.client(leader)?.request(call, Duration::from_millis(700)).await else {
        bail!("a write was acknowledged by one host of three");
    };
    let ended = matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled);
    ensure!(ended && begun.elapsed() < Duration::from_millis(1700), "{status:?} after {:?}", begun.elapsed());

    // An "unknown" outcome may mean either, but a retry is safe: in the end each message exists once.
    cluster.start_all().await?;
    cluster.wait_for_leader().await?;
    for number in 1..=3 {
        let call = write_of(&alice, &format!("lonely {number}"), "lonely-client", number);
        until("the reply to the retry", PATIENCE, async || {
            Ok(cluster.client(leader)?.request_without_deadline(call.clone()).await?)
        })
        .await?;
    }
    let agreement = cluster.wait_for_agreement().await?;
    let seen = chat::read_all(cluster.client(leader)?, &alice.user, agreement.index).await?;
    let counts = chat::counted(&seen);
    for number in 1..=3 {
        let content = format!("lonely {number}");
        ensure!(counts.get(content.as_str()) == Some(&1), "{content:?} in {counts:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_without_a_majority_still_answers_local_reads() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let sent = chat::send(cluster.clients(), 0, &alice, "still here").await?;
    cluster.wait_until_applied().await?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    let seen = chat::read_all(cluster.client(3)?, &alice.user, 0).await?;
    ensure!(chat::counted(&seen).get("still here") == Some(&1), "{seen:?}, sent at {}", sent.index);
    cluster.passed()
}
