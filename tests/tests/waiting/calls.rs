//! Calls that wait: what they cost, how they end, and how they are retried.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use prost::Message;
use telegraft_modules::QUEUE;
use telegraft_proto::{
    queue::{ClaimRequest, Grant, HolderRequest, Worker},
    v1::{ReadCall, stream_call::Call},
};
use telegraft_tests::{
    cluster::Cluster,
    http,
    polling::{PATIENCE, stretched, until},
    stream::{self, CallStream},
};
use tokio::{task::JoinSet, time::timeout};
use tonic::Code;

use super::caller::{
    Caller, LONG_LEASE_MS, MACHINES, callers, failure, index_of, outcome, plan, start, start_with_solo, ticket,
};

fn claim(worker: &str) -> ClaimRequest {
    ClaimRequest { worker: worker.to_owned(), lease_ms: LONG_LEASE_MS }
}

fn read(machine: &str, method: &str, request: &impl Message) -> Call {
    let payload = request.encode_to_vec().into();
    Call::Read(ReadCall { machine: machine.to_owned(), method: method.to_owned(), payload, ..ReadCall::default() })
}

/// Waits until host 1 has so many different live reads. A call that waits is one.
async fn until_live_reads(cluster: &Cluster, count: usize) -> Result<()> {
    let expected = format!("telegraft_live_reads {count}");
    until("the live reads", PATIENCE, async || {
        let page = http::get(cluster.host(1)?.addresses().http, "/metrics").await?.body;
        let line = page.lines().find(|line| line.starts_with("telegraft_live_reads "));
        ensure!(line == Some(expected.as_str()), "{line:?} instead of {expected}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_passes_to_its_waiters_in_order_through_any_host() -> Result<()> {
    let cluster = start_with_solo(plan(3), QUEUE).await?;
    for machine in MACHINES {
        let callers = callers(&cluster, machine);
        let operator = &callers[0];
        let mut owner = "first";
        let mut grant = operator.lock("door", owner).await?;
        let mut waiters = Vec::new();
        for (count, caller) in (1..).zip(&callers) {
            waiters.push(caller.in_new_session().begin_lock("door", &caller.name));
            operator.until_waiting("door", count).await?;
        }
        for (caller, waiter) in callers.iter().zip(waiters) {
            ensure!(!waiter.is_finished(), "{} was answered while {owner} had the lock", caller.name);
            let unlocked_index = operator.unlock("door", owner).await?;
            let reply = outcome(waiter).await??;
            ensure!(index_of(&reply)? >= unlocked_index, "{}: {reply:?}", caller.name);
            ensure!(reply.get_ref().index > grant.index, "{}: {reply:?} after {grant:?}", caller.name);
            grant = reply.into_inner();
            owner = &caller.name;
        }
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_write_is_retried_in_its_session_after_its_leader_is_killed_and_applies_nothing() -> Result<()> {
    let mut cluster = start(plan(3), QUEUE).await?;
    let leader = cluster.wait_for_leader().await?.id;
    let at_leader = Caller::new(cluster.client(leader)?, "main");
    let survivor = Caller::new(cluster.client(leader % 3 + 1)?, "main");
    survivor.lock("door", "ada").await?;
    let broken = at_leader.in_session("grace").begin_lock("door", "grace");
    survivor.until_waiting("door", 1).await?;
    let unbroken = survivor.in_session("alan").begin_lock("door", "alan");
    survivor.until_waiting("door", 2).await?;

    cluster.kill(leader)?;
    ensure!(outcome(broken).await?.is_err(), "a killed host has granted a lock");
    cluster.wait_for_leader().await?;
    let retry = survivor.in_session("grace").begin_lock("door", "grace");
    survivor.unlock("door", "ada").await?;
    let of_grace = outcome(retry).await??.into_inner();
    ensure!(!unbroken.is_finished(), "the call at the surviving host has ended early");
    survivor.unlock("door", "grace").await?;
    let of_alan = outcome(unbroken).await??.into_inner();
    ensure!(of_alan.index > of_grace.index, "{of_alan:?} after {of_grace:?}");

    // If this retry were applied, it would take the free lock. Instead, only its read runs again.
    survivor.unlock("door", "alan").await?;
    let late_retry = outcome(survivor.in_session("grace").begin_lock("door", "grace")).await?;
    let info = failure(late_retry, Code::NotFound)?;
    ensure!(info["applied"] == "yes", "{info:?}");
    ensure!(survivor.holder("door").await?.owner.is_empty());
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_workers_cost_one_entry_each_and_leave_nothing_on_the_host_when_they_go() -> Result<()> {
    const WORKERS: usize = 30;
    const JOBS: usize = 10;
    // After an activation, the host adds a few entries of its own.
    const HOST_ENTRIES_MAX: usize = 3;
    let cluster = start(plan(1), QUEUE).await?;
    let caller = Caller::new(cluster.client(1)?, "main");
    let first_index = cluster.machine(1).await?.last_index;
    let mut workers = JoinSet::new();
    for number in 0..WORKERS {
        let mut queue = caller.queue();
        let request = claim(&format!("worker-{number}"));
        workers.spawn(async move { queue.claim(request).await });
    }
    until_live_reads(&cluster, WORKERS).await?;

    let mut job_ids = BTreeSet::new();
    for _ in 0..JOBS {
        caller.enqueue().await?;
        let claimed = timeout(stretched(PATIENCE), workers.join_next()).await?.context("no worker is left")?;
        job_ids.insert(claimed??.into_inner().id);
    }
    ensure!(job_ids.len() == JOBS, "a job has gone to two workers: {job_ids:?}");
    until_live_reads(&cluster, WORKERS - JOBS).await?;
    ensure!(workers.try_join_next().is_none(), "a worker without a job was answered");

    workers.shutdown().await;
    until_live_reads(&cluster, 0).await?;
    let entries = usize::try_from(cluster.machine(1).await?.last_index - first_index)?;
    ensure!(entries <= WORKERS + JOBS + HOST_ENTRIES_MAX, "{entries} entries");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_call_ends_at_its_deadline_and_its_retry_gets_the_job() -> Result<()> {
    const DEADLINE: Duration = Duration::from_millis(500);
    let cluster = start(plan(1), QUEUE).await?;
    let caller = Caller::new(cluster.client(1)?, "main");
    // A stub would cancel a call at its deadline. In a stream of calls, only the host watches the time.
    let mut calls = CallStream::open(cluster.client(1)?).await?;
    let write = stream::write("main", "queue.v1.Queue/Claim", &claim("ada"), 1);
    let worker = Worker { worker: "ada".to_owned() };

    // A first attempt without a deadline puts the worker in line, however slow the computer is.
    let mut queue = caller.in_session("stream").queue();
    let first_attempt = tokio::spawn(async move { queue.claim(claim("ada")).await });
    until_live_reads(&cluster, 1).await?;
    first_attempt.abort();

    for (call, is_write) in [(write.clone(), true), (read("main", "queue.v1.Queue/Claimed", &worker), false)] {
        let started_at = Instant::now();
        calls.send(call, DEADLINE);
        let (_, answer) = calls.reply().await?.context("the stream has ended")?;
        let info = failure(answer, Code::DeadlineExceeded)?;
        ensure!(started_at.elapsed() >= DEADLINE / 2, "the call has not waited: {info:?}");
        ensure!(!is_write || info["applied"] == "unknown", "{info:?}");
    }
    until_live_reads(&cluster, 0).await?;

    // The job arrives while no call waits for it.
    let job = caller.enqueue().await?;
    ensure!(calls.call(write).await??.payload == job.encode_to_vec());
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_calls_do_not_block_their_stream_of_calls() -> Result<()> {
    // Only one of the two hosts has a replica, and the other forwards the calls.
    let cluster = start_with_solo(plan(2), QUEUE).await?;
    for host in cluster.ids() {
        check_waiting_calls_in_a_stream(&cluster, host).await.with_context(|| format!("through host {host}"))?;
    }
    cluster.passed()
}

async fn check_waiting_calls_in_a_stream(cluster: &Cluster, host: u64) -> Result<()> {
    // A host reads no further calls from a stream in which 128 reads are running.
    const WAITING_CALLS: u64 = 300;
    let caller = Caller::new(cluster.client(host)?, "solo");
    caller.lock("door", "ada").await?;
    let waiter = caller.begin_lock("door", "grace");
    caller.until_waiting("door", 1).await?;

    let mut calls = CallStream::open(cluster.client(host)?).await?;
    for _ in 0..WAITING_CALLS {
        calls.send(read("solo", "queue.v1.Queue/Granted", &ticket("door", "grace")), stretched(PATIENCE));
    }
    calls.call(read("solo", "queue.v1.Queue/Holder", &HolderRequest { lock: "door".to_owned() })).await??;
    calls.send(stream::write("solo", "queue.v1.Queue/Unlock", &ticket("door", "ada"), host), PATIENCE);

    let replies = calls.finish().await?;
    let grant = outcome(waiter).await??.into_inner();
    for id in 1..=WAITING_CALLS {
        let reply = replies.get(&id).with_context(|| format!("call {id} has no reply"))?;
        ensure!(Grant::decode(reply.payload.clone())? == grant, "call {id}: {reply:?}");
    }
    caller.unlock("door", "grace").await.map(drop)
}
