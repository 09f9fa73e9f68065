//! Streams of the three kinds, each beside a waiting call: what they outlast, and what ends them.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use telegraft_modules::{KV, QUEUE};
use telegraft_proto::queue::{ClaimRequest, Completion, Enqueued, FollowRequest, Grant, Job, Lease, NewJob, Ticket};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
};
use tokio::sync::mpsc::{self, UnboundedSender};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Streaming};

use super::caller::{
    Caller, LONG_LEASE_MS, MACHINES, PendingCall, callers, failure, next_item, next_message, outcome, plan, start,
    start_with_solo, ticket,
};
use crate::access::closed::{ADMIN, Closed};

const HOLDER: &str = "holder";

/// One caller's stream of each kind, and its call that waits for the lock with the caller's name.
struct OpenCalls {
    caller: Caller,
    /// The replies of `Follow`, which streams only those.
    completed_jobs: Streaming<Job>,
    /// The requests and the reply of `EnqueueMany`, which streams only its requests.
    new_jobs: UnboundedSender<NewJob>,
    enqueued: PendingCall<Enqueued>,
    /// The requests and the replies of `KeepAlive`, which streams both.
    tickets: UnboundedSender<Ticket>,
    leases: Streaming<Lease>,
    waiter: PendingCall<Grant>,
}

impl OpenCalls {
    /// No stream has a message yet, so this returns only if the host sends the heads of its responses at once.
    async fn open(caller: Caller) -> Result<Self> {
        caller.lock(&caller.name, HOLDER).await?;
        let waiter = caller.in_new_session().begin_lock(&caller.name, "waiter");
        caller.until_waiting(&caller.name, 1).await?;

        let (new_jobs, queued_jobs) = mpsc::unbounded_channel::<NewJob>();
        let mut queue = caller.queue();
        let enqueued = tokio::spawn(async move { queue.enqueue_many(UnboundedReceiverStream::new(queued_jobs)).await });

        let mut queue = caller.queue();
        let following = tokio::spawn(async move { queue.follow(FollowRequest::default()).await });
        let completed_jobs = outcome(following).await??.into_inner();

        let (tickets, queued_tickets) = mpsc::unbounded_channel::<Ticket>();
        let mut queue = caller.queue();
        let renewing =
            tokio::spawn(async move { queue.keep_alive(UnboundedReceiverStream::new(queued_tickets)).await });
        let leases = outcome(renewing).await??.into_inner();
        Ok(Self { caller, completed_jobs, new_jobs, enqueued, tickets, leases, waiter })
    }

    /// Renews the holder's lease, and adds a job, both in streams. Then claims and completes the job.
    async fn work(&mut self) -> Result<Job> {
        self.tickets.send(ticket(&self.caller.name, HOLDER))?;
        ensure!(next_message(&mut self.leases).await?.remaining_ms == LONG_LEASE_MS);

        self.new_jobs.send(NewJob { payload: self.caller.name.clone().into() })?;
        let mut queue = self.caller.in_new_session().queue();
        let claim = ClaimRequest { worker: "worker".to_owned(), lease_ms: LONG_LEASE_MS };
        let job = outcome(tokio::spawn(async move { queue.claim(claim).await })).await??.into_inner();
        ensure!(job.payload == self.caller.name.as_bytes(), "{job:?}");

        let completion = Completion { worker: "worker".to_owned(), id: job.id };
        Ok(self.caller.in_new_session().queue().complete(completion).await?.into_inner())
    }

    /// Ends the streams of requests, and lets the waiter have the lock. Returns the replies of `Follow`.
    async fn finish(mut self, jobs: u32) -> Result<Streaming<Job>> {
        drop(self.new_jobs);
        let enqueued = outcome(self.enqueued).await??.into_inner();
        ensure!(enqueued.jobs == jobs, "{enqueued:?}");

        drop(self.tickets);
        ensure!(next_item(&mut self.leases).await??.is_none(), "a lease without a ticket");

        ensure!(!self.waiter.is_finished(), "the waiting call has ended early");
        self.caller.unlock(&self.caller.name, HOLDER).await?;
        outcome(self.waiter).await??;
        Ok(self.completed_jobs)
    }
}

/// Has each caller of one machine do a job, and checks that all of them see each job once, in order.
async fn work_and_follow(all_calls: &mut [OpenCalls]) -> Result<()> {
    let mut jobs = Vec::new();
    for calls in all_calls.iter_mut() {
        jobs.push(calls.work().await.context(calls.caller.name.clone())?);
    }
    for calls in all_calls {
        for job in &jobs {
            let followed = next_message(&mut calls.completed_jobs).await.context(calls.caller.name.clone())?;
            ensure!(followed == *job, "{}: {followed:?} instead of {job:?}", calls.caller.name);
        }
    }
    Ok(())
}

async fn activate(cluster: &Cluster, machine: &str, module: &[u8]) -> Result<()> {
    let file = cluster.folder()?.join("next.wasm").display().to_string();
    fs::write(&file, module)?;
    // The queue has an alarm for each lease.
    let line = ["--json", "module", "activate", &file, "--machine", machine, "--allow-data-loss", "pending-work"];
    at(cluster.client(1)?, &line).await?.json()?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_and_waiting_calls_outlast_silence_and_a_swap_through_any_host() -> Result<()> {
    // Longer than `transfer_time`, and than the 5 s that a call without a deadline gets.
    const SILENCE: Duration = Duration::from_secs(6);
    // A custom section gives the same module another digest.
    const CUSTOM_SECTION: &[u8] = b"\x00\x05\x04next";
    let tables = "[overload]\ntransfer_time = \"3s\"\n".to_owned();
    let cluster = start_with_solo(Plan { tables, ..Plan::default() }, QUEUE).await?;
    let mut calls_by_machine = Vec::new();
    for machine in MACHINES {
        let mut all_calls = Vec::new();
        for caller in callers(&cluster, machine) {
            all_calls.push(OpenCalls::open(caller).await.context(machine)?);
        }
        work_and_follow(&mut all_calls).await.context("at first")?;
        calls_by_machine.push((machine, all_calls));
    }

    tokio::time::sleep(SILENCE).await;
    for (machine, mut all_calls) in calls_by_machine {
        work_and_follow(&mut all_calls).await.context("after the silence")?;
        activate(&cluster, machine, &[QUEUE, CUSTOM_SECTION].concat()).await?;
        work_and_follow(&mut all_calls).await.context("after the swap")?;

        let mut followers = Vec::new();
        for calls in all_calls {
            followers.push(calls.finish(3).await.context(machine)?);
        }
        // This module lacks the method.
        activate(&cluster, machine, KV).await?;
        for mut completed_jobs in followers {
            let info = failure(next_item(&mut completed_jobs).await?, Code::Unavailable)?;
            ensure!(info["reason"] == "RESUME", "{machine}: {info:?}");
        }
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_at_a_follower_applies_each_message_once_while_the_leader_is_killed() -> Result<()> {
    const JOBS: u32 = 200;
    let mut cluster = start(plan(3), QUEUE).await?;
    let leader = cluster.wait_for_leader().await?.id;
    let caller = Caller::new(cluster.client(leader % 3 + 1)?, "main");
    let mut calls = OpenCalls::open(caller.clone()).await?;
    calls.work().await?;

    let first_index = cluster.machine(leader).await?.commit_index;
    for _ in 1..JOBS {
        calls.new_jobs.send(NewJob::default())?;
    }
    until("the first of these jobs", PATIENCE, async || {
        ensure!(cluster.machine(leader).await?.commit_index > first_index);
        Ok(())
    })
    .await?;
    cluster.kill(leader)?;

    // A module's failure ends a stream.
    calls.tickets.send(ticket("no-such-lock", HOLDER))?;
    failure(next_item(&mut calls.leases).await?, Code::NotFound)?;
    drop(calls.new_jobs);
    ensure!(outcome(calls.enqueued).await??.into_inner().jobs == JOBS);
    let next_job = caller.enqueue().await?;
    ensure!(next_job.id == u64::from(JOBS) + 1, "{next_job:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_without_a_majority_ends_its_waits_and_answers_no_linearizable_method() -> Result<()> {
    // With the default time limits, the calls that need a majority fail after 5 s.
    let cluster = start(Plan { network: true, ..Plan::default() }, QUEUE).await?;
    let isolated = Caller::new(cluster.client(3)?, "main");
    let lock = isolated.name.clone();
    let mut calls = OpenCalls::open(isolated.clone()).await?;
    work_and_follow(std::slice::from_mut(&mut calls)).await?;

    cluster.cut([(1, 3), (3, 1), (2, 3), (3, 2)])?;
    let session = Caller::new(cluster.client(1)?, "main").in_new_session();
    until("a write", PATIENCE, async || Ok(session.queue().unlock(ticket(&lock, HOLDER)).await?)).await?;

    // The host still has the old holder, but `Holder` is linearizable whatever the client asks for.
    let local = isolated.with("telegraft-consistency", "local");
    local.queue().granted(ticket(&lock, HOLDER)).await?;
    calls.tickets.send(ticket(&lock, HOLDER))?;
    let holders = tokio::join!(isolated.holder(&lock), local.holder(&lock));
    failure(holders.0, Code::Unavailable)?;
    failure(holders.1, Code::Unavailable)?;

    failure(next_item(&mut calls.completed_jobs).await?, Code::Unavailable)?;
    let renewal = next_item(&mut calls.leases).await?;
    let codes = [Code::Unavailable, Code::DeadlineExceeded];
    ensure!(renewal.as_ref().is_err_and(|status| codes.contains(&status.code())), "{renewal:?}");
    let info = failure(outcome(calls.waiter).await?, Code::Unavailable)?;
    ensure!(info["applied"] == "unknown", "{info:?}");

    cluster.heal()?;
    let holder = until("a read", PATIENCE, async || Ok(isolated.holder(&lock).await?)).await?;
    ensure!(holder.owner == "waiter", "{holder:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_caller_gets_no_answer_and_its_streams_apply_nothing() -> Result<()> {
    let closed = Closed::start(1, "", &[]).await?;
    fs::write(closed.file("queue.wasm"), QUEUE)?;
    closed.json(1, ADMIN, "module activate FOLDER/queue.wasm").await?;
    let token = closed.token("grace --role write").await?;
    let anonymous = Caller::new(closed.cluster.client(1)?, "main");
    let admin = anonymous.with("authorization", format!("Bearer {ADMIN}"));
    let mut calls = OpenCalls::open(anonymous.with("authorization", format!("Bearer {token}"))).await?;
    work_and_follow(std::slice::from_mut(&mut calls)).await?;

    let failing_waiter = anonymous.with("authorization", format!("Bearer {token}")).begin_lock(&anonymous.name, "alan");
    admin.until_waiting(&anonymous.name, 2).await?;

    closed.json(1, ADMIN, "token revoke grace").await?;
    admin.unlock(&anonymous.name, "alan").await?;
    // The host may have ended these streams already. Their statuses show that.
    let _ = calls.tickets.send(ticket(&anonymous.name, HOLDER));
    let _ = calls.new_jobs.send(NewJob::default());
    admin.unlock(&anonymous.name, HOLDER).await?;

    failure(outcome(calls.waiter).await?, Code::Unauthenticated).context("the waiting call")?;
    failure(next_item(&mut calls.completed_jobs).await?, Code::Unauthenticated).context("Follow")?;
    failure(next_item(&mut calls.leases).await?, Code::Unauthenticated).context("KeepAlive")?;
    let refusal = failure(outcome(calls.enqueued).await?, Code::Unauthenticated).context("EnqueueMany")?;
    ensure!(refusal["applied"] == "unknown", "its first job was applied: {refusal:?}");
    let refusal = failure(outcome(failing_waiter).await?, Code::Unauthenticated).context("a wait that fails")?;
    ensure!(refusal["applied"] == "unknown", "{refusal:?}");
    ensure!(admin.enqueue().await?.id == 2, "the revoked caller has added a job");
    closed.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_fails_after_a_write_does_not_claim_to_have_had_no_effect() -> Result<()> {
    let cluster = start(plan(1), QUEUE).await?;
    let caller = Caller::new(cluster.client(1)?, "main");
    caller.lock("door", HOLDER).await?;
    for (owners, applied) in [(&["nobody"][..], "no"), (&[HOLDER, "nobody"], "unknown")] {
        let tickets: Vec<_> = owners.iter().map(|owner| ticket("door", owner)).collect();
        let mut leases = caller.queue().keep_alive(tokio_stream::iter(tickets)).await?.into_inner();
        for _ in 1..owners.len() {
            next_message(&mut leases).await?;
        }
        let refusal = failure(next_item(&mut leases).await?, Code::NotFound)?;
        ensure!(refusal["applied"] == applied, "{owners:?}: {refusal:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_does_not_report_writes_that_a_rollback_has_discarded() -> Result<()> {
    let cluster = start(plan(1), KV).await?;
    activate(&cluster, "main", QUEUE).await?;
    let (new_jobs, requests) = mpsc::unbounded_channel();
    let mut queue = Caller::new(cluster.client(1)?, "main").queue();
    let mut worker_client = queue.clone();
    let enqueued = tokio::spawn(async move { queue.enqueue_many(UnboundedReceiverStream::new(requests)).await });
    new_jobs.send(NewJob::default())?;
    worker_client.claim(ClaimRequest { worker: "ada".to_owned(), lease_ms: LONG_LEASE_MS }).await?;

    at(cluster.client(1)?, &["--json", "module", "rollback", "--discard-since-activation", "--yes"]).await?.json()?;
    activate(&cluster, "main", QUEUE).await?;
    drop(new_jobs);
    ensure!(failure(outcome(enqueued).await?, Code::Unavailable)?["reason"] == "RESUME");
    cluster.passed()
}
