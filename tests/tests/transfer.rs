//! Whole-cluster tests of leadership transfers, by an operator and when a leader is stopped.

use std::{
    error::Error as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use prost::Message;
use telegraft_proto::v1::{TransferLeadership, TransferredLeadership, WriteCall, cluster_client::ClusterClient};
use telegraft_tests::{
    chat::{self, Member},
    client::{HostClient, reason},
    cluster::{Cluster, Leader},
    command::telegraft,
    polling::{PATIENCE, until},
};
use tokio::task::JoinSet;
use tonic::{Code, Request, Status};

/// Asks a host to transfer the leadership to `to`.
async fn transfer(host: &HostClient, to: u64, within: Duration) -> Result<TransferredLeadership, Status> {
    let mut request = Request::new(TransferLeadership { machine: String::new(), to });
    request.set_timeout(within);
    ClusterClient::new(host.channel()).transfer_leader(request).await.map(tonic::Response::into_inner)
}

/// Like [`transfer`], but retries if the computer was too busy, or if the leadership moved meanwhile.
async fn transferred(host: &HostClient, to: u64) -> Result<TransferredLeadership> {
    until("the transfer", PATIENCE, async || match transfer(host, to, PATIENCE).await {
        Err(status) if status.code() != Code::Unavailable => Ok(Err(status.into())),
        outcome => Ok(Ok(outcome?)),
    })
    .await?
}

/// Writers without sessions and retries, so that every error is visible.
struct Writers {
    over: Arc<AtomicBool>,
    tasks: JoinSet<Result<Written>>,
}

/// The writers' results.
#[derive(Default)]
struct Written {
    acknowledged: usize,
    /// The duration of the slowest write.
    longest: Duration,
    /// The errors with which writers ended.
    failures: Vec<Status>,
}

impl Writers {
    fn begin(hosts: &[HostClient], member: &Member, name: &str) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for (writer, host) in hosts.iter().cycle().take(8).enumerate() {
            let name = format!("{name}, writer {writer}");
            tasks.spawn(write_until(Arc::clone(&over), host.clone(), member.clone(), name));
        }
        Self { over, tasks }
    }

    async fn end(mut self) -> Result<Written> {
        self.over.store(true, Ordering::Relaxed);
        let mut all = Written::default();
        while let Some(outcome) = self.tasks.join_next().await {
            let one = outcome??;
            all.acknowledged += one.acknowledged;
            all.longest = all.longest.max(one.longest);
            all.failures.extend(one.failures);
        }
        Ok(all)
    }
}

async fn write_until(over: Arc<AtomicBool>, host: HostClient, member: Member, name: String) -> Result<Written> {
    let mut written = Written::default();
    while !over.load(Ordering::Relaxed) && written.failures.is_empty() {
        let content = format!("{name}, message {}", written.acknowledged);
        let call = WriteCall {
            method: chat::SEND_MESSAGE.to_owned(),
            payload: chat::message(&member, &content).encode_to_vec().into(),
            ..Default::default()
        };
        let begun = Instant::now();
        match host.request(call, Duration::from_secs(20)).await {
            Ok(_) => written.acknowledged += 1,
            Err(status) => written.failures.push(status),
        }
        written.longest = written.longest.max(begun.elapsed());
    }
    Ok(written)
}

/// Checks that each acknowledged message exists once, and that there are at most `doubtful` others.
async fn all_written(cluster: &mut Cluster, member: &Member, written: usize, doubtful: usize) -> Result<()> {
    let agreement = cluster.wait_for_agreement().await?;
    let id = cluster.live().first().copied().context("no host")?;
    let seen = chat::read_all(cluster.client(id)?, &member.user, agreement.index).await?;
    ensure!(seen.len() >= written, "{written} messages were acknowledged, but {} exist", seen.len());
    ensure!(seen.len() <= written + doubtful, "{written} messages were acknowledged, but {} exist", seen.len());
    ensure!(chat::counted(&seen).len() == seen.len(), "some messages exist twice");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_through_any_host_without_errors_for_writers() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let writers = Writers::begin(cluster.clients(), &alice, "one");
    let mut before = cluster.wait_for_leader().await?;
    for round in 0..9_u64 {
        let to = before.id % 3 + 1;
        let through = cluster.client(round % 3 + 1)?;
        let done = transferred(through, to).await?;
        ensure!(done.leader_id == to && done.term > before.term, "{done:?} after {before:?}");
        ensure!(done.leader_address == cluster.client(to)?.address().to_string(), "{done:?}");
        before = cluster.wait_for_leader().await?;
        ensure!(before == Leader { id: to, term: done.term } || before.term > done.term, "{before:?}, but {done:?}");
        // Let this leader apply some writes too.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let Written { acknowledged, longest, failures } = writers.end().await?;
    println!("{acknowledged} writes over 9 transfers, the slowest took {longest:?}");
    ensure!(failures.is_empty(), "{failures:?}");
    all_written(&mut cluster, &alice, acknowledged, 0).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_target_the_host_with_the_most_complete_log_leads() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let leader = cluster.wait_for_leader().await?;
    let followers: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader.id).collect();
    // One follower is paused, so that the other one has the more complete log, and is the only one that answers.
    cluster.host_mut(followers[0])?.pause()?;
    for number in 0..20 {
        chat::send(std::slice::from_ref(cluster.client(leader.id)?), 0, &alice, &format!("{number}")).await?;
    }
    let done = transferred(cluster.client(followers[1])?, 0).await?;
    ensure!((done.leader_id, done.previous_leader_id) == (followers[1], leader.id), "{done:?}");
    cluster.host_mut(followers[0])?.resume()?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

/// The code, the reason and the message of a refused transfer.
fn refused(outcome: Result<TransferredLeadership, Status>) -> Result<(Code, String, String)> {
    let Err(status) = outcome else { bail!("it was not refused: {outcome:?}") };
    let (reason, metadata) = reason(&status).with_context(|| format!("no ErrorInfo in {status:?}"))?;
    ensure!(metadata.contains_key("leader"), "{metadata:?}");
    Ok((status.code(), reason, status.message().to_owned()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_impossible_transfer_is_refused_with_a_reason_on_every_host() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let leader = cluster.wait_for_leader().await?;
    for host in cluster.clients() {
        let (code, _, message) = refused(transfer(host, 7, PATIENCE).await)?;
        ensure!(code == Code::NotFound && message.contains("1, 2, 3"), "{message}");
        // A transfer to the current leader is not an error, and changes nothing.
        let done = transfer(host, leader.id, PATIENCE).await?;
        ensure!((done.leader_id, done.previous_leader_id, done.term) == (leader.id, leader.id, leader.term));
    }
    let mut other = Request::new(TransferLeadership { machine: "other".to_owned(), to: 1 });
    other.set_timeout(PATIENCE);
    let answer = ClusterClient::new(cluster.client(1)?.channel()).transfer_leader(other).await;
    ensure!(refused(answer.map(tonic::Response::into_inner))?.0 == Code::NotFound);

    // A transfer to a paused or killed host is refused soon, and the leader stays.
    let followers: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader.id).collect();
    cluster.host_mut(followers[0])?.pause()?;
    // Longer than an announced pause and the silence that makes it suspect.
    tokio::time::sleep(Duration::from_secs(2)).await;
    for through in [leader.id, followers[1]] {
        let (code, reason, message) = refused(transfer(cluster.client(through)?, followers[0], PATIENCE).await)?;
        ensure!((code, reason.as_str()) == (Code::Unavailable, "NOT_TRANSFERRED"), "{message}");
    }
    cluster.host_mut(followers[0])?.resume()?;
    cluster.kill(followers[0])?;
    let (code, reason, message) = refused(transfer(cluster.client(followers[1])?, followers[0], PATIENCE).await)?;
    ensure!((code, reason.as_str()) == (Code::Unavailable, "NOT_TRANSFERRED"), "{message}");
    ensure!(cluster.wait_for_leader().await? == leader, "leadership has moved");
    chat::send(cluster.clients(), 0, &alice, "as before").await?;

    // Without a leader, the transfer is refused.
    cluster.kill(leader.id)?;
    let begun = Instant::now();
    let outcome = transfer(cluster.client(followers[1])?, 0, Duration::from_secs(2)).await;
    let (code, reason, _) = refused(outcome)?;
    ensure!((code, reason.as_str()) == (Code::Unavailable, "NO_LEADER"), "{code:?} {reason}");
    ensure!(begun.elapsed() < Duration::from_secs(3), "it took {:?}", begun.elapsed());
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_reports_the_leader_and_fails_with_a_reason() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let before = cluster.wait_for_leader().await?;
    let address = cluster.client(before.id % 3 + 1)?.address().to_string();
    let next = before.id % 3 + 1;
    let to = next.to_string();
    let arguments = |more: &[&str]| -> Vec<String> {
        let begin = ["--host", &address, "cluster", "transfer-leader"];
        begin.iter().chain(more).map(|&argument| argument.to_owned()).collect()
    };
    let done = telegraft(&arguments(&["--json", "--to", &to])).await?.json()?;
    ensure!(done["changed"] == true && done["leader_id"] == next, "{done}");
    ensure!(done["previous_leader_id"] == before.id && done["term"].as_u64() > Some(before.term), "{done}");
    let again = telegraft(&arguments(&["--to", &to])).await?;
    ensure!(again.code == 0 && again.stdout.contains("is already the leader"), "{again:?}");
    let anyone = telegraft(&arguments(&[])).await?;
    ensure!(anyone.code == 0 && anyone.stdout.contains("is now the leader"), "{anyone:?}");
    let unknown = telegraft(&arguments(&["--to", "9"])).await?;
    ensure!(unknown.code == 1 && unknown.stderr.contains("NOT_FOUND"), "{unknown:?}");
    let mistyped = telegraft(&arguments(&["--to", "me"])).await?;
    ensure!(mistyped.code == 2, "{mistyped:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_host_cannot_transfer_its_leadership_and_stops_anyway() -> Result<()> {
    let plan = telegraft_tests::cluster::Plan { hosts: 1, ..Default::default() };
    let mut cluster = Cluster::start_with(plan).await?;
    let (code, reason, _) = refused(transfer(cluster.client(1)?, 0, PATIENCE).await)?;
    ensure!((code, reason.as_str()) == (Code::Unavailable, "NOT_TRANSFERRED"), "{code:?} {reason}");
    ensure!(cluster.host_mut(1)?.terminate(PATIENCE)?.success());
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_leader_transfers_first_and_no_client_of_another_host_sees_an_error() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let mut written = 0;
    let mut doubtful = 0;
    let mut transferred_first = 0;
    for round in 0..4 {
        let old = cluster.wait_for_leader().await?;
        cluster.wait_until_applied().await?;
        let others: Vec<HostClient> = cluster
            .ids()
            .into_iter()
            .filter(|id| *id != old.id)
            .map(|id| cluster.client(id).cloned())
            .collect::<Result<_>>()?;
        let writers = Writers::begin(&others, &alice, &format!("round {round}"));
        let own = std::slice::from_ref(cluster.client(old.id)?);
        let own_writers = Writers::begin(own, &alice, &format!("round {round}, its own"));
        cluster.wait_for_entries(100).await?;
        let begun = Instant::now();
        let ended = cluster.host_mut(old.id)?.terminate(PATIENCE)?;
        ensure!(ended.success(), "{ended}");
        let stopped = begun.elapsed();
        let new = cluster.wait_for_leader().await?;
        tokio::time::sleep(Duration::from_millis(200)).await;
        let Written { acknowledged, longest, failures } = writers.end().await?;
        println!("host {} stopped in {stopped:?}; {acknowledged} writes, the slowest took {longest:?}", old.id);
        ensure!(failures.is_empty(), "{failures:?}");
        // The clients of the stopping host lose their connections, but no call gets an error reply from it.
        let own = own_writers.end().await?;
        let answered = own.failures.iter().find(|status| status.source().is_none());
        ensure!(answered.is_none(), "the host that stopped answered {answered:?}");
        // If the only election was the old leader's own transfer, no election timeout was needed.
        let output = cluster.host(old.id)?.output()?;
        let is_logged = output.contains("leadership was transferred before the stop");
        transferred_first += usize::from(is_logged && new.term == old.term + 1);
        written += acknowledged + own.acknowledged;
        doubtful += own.failures.len();
        cluster.start_host(old.id).await?;
    }
    // On a busy computer there may be other elections now and then.
    ensure!(transferred_first >= 2, "the leadership was transferred in {transferred_first} of 4 stops");
    all_written(&mut cluster, &alice, written, doubtful).await?;
    cluster.passed()
}
