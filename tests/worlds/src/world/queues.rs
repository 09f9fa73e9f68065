//! The module `queue`, whose clients wait for a lock and for jobs, and use streams, through any host. Owns the checks
//! that the lock has one holder, that each job is completed once, and that all waiting ends after a fault.
//!
//! No lease ends within a world, so the checks do not depend on clocks.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    fs,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use prost::Message;
use telegraft_client::{Client, Code, Consistency};
use telegraft_proto::{
    MACHINE_METADATA,
    queue::{
        ClaimRequest, Completion, FollowRequest, Grant, HolderReply, HolderRequest, Job, LockRequest, NewJob, Ticket,
        Unlocked, queue_client::QueueClient,
    },
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Status, metadata::MetadataValue};

use super::{
    clients::{connect, connect_for_attempts, is_final},
    episode::Episode,
    hosts::ADMIN_TOKEN,
    operator::{Operator, as_admin, channel},
};
use crate::plan::Feature;

const MACHINE: &str = "queue";
/// The lock for which clients compete.
const CONTESTED_LOCK: &str = "contested";
/// The lock whose only owner renews its lease in a stream.
const RENEWED_LOCK: &str = "renewed";
/// A day, which is longer than any world.
const LEASE_MS: u32 = 24 * 3_600 * 1_000;
/// The time after the fault within which all calls must be answered. It allows for elections, and for the turns of the
/// clients that wait in line.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(40);
/// The time limit of a patient call. It outlasts the episode, so no retry hides an answer that a host has missed.
const PATIENT_TIME_MAX: Duration = Duration::from_secs(600);

/// What the clients have seen.
#[derive(Default)]
struct Observations {
    /// The owner that has got the contested lock, and has not begun to give it up.
    holder: Option<String>,
    /// The generation and the index of the newest grant.
    token: (u64, u64),
    /// The owners that have given up the contested lock.
    former_owners: BTreeSet<String>,
    /// The clients that must still finish their last call.
    unfinished_clients: BTreeSet<&'static str>,
    /// The ids of the jobs that were acknowledged, that workers have got, and that the follower has got.
    enqueued_jobs: BTreeSet<u64>,
    claimed_jobs: BTreeSet<u64>,
    followed_jobs: BTreeSet<u64>,
    renewals: u64,
}

struct Queue<'a> {
    episode: &'a Episode<'a>,
    seen: RefCell<Observations>,
    has_fault_ended: Cell<bool>,
}

/// Creates the machine.
pub async fn create(operator: &Operator) -> Result<()> {
    fs::write("queue.wasm", telegraft_modules::QUEUE)?;
    operator.run(&format!("machine create {MACHINE} --module queue.wasm")).await.map(drop)
}

/// Creates the machine, runs its clients through the fault, and drops it.
pub async fn play(episode: &Episode<'_>, operator: &Operator) -> Result<()> {
    create(operator).await?;
    let queue = Queue { episode, seen: RefCell::default(), has_fault_ended: Cell::new(false) };
    tokio::select! {
        biased;
        result = Box::pin(queue.run_clients()) => result?,
        result = Box::pin(queue.endure_fault()) => result?,
    }
    operator.until_gone(MACHINE, &format!("machine drop {MACHINE} --yes")).await
}

/// A request for the machine's own service, with the admin's token.
fn for_machine<T>(message: T) -> Result<Request<T>> {
    let mut request = as_admin(message)?;
    request.metadata_mut().insert(MACHINE_METADATA, MetadataValue::from_static(MACHINE));
    Ok(request)
}

impl Queue<'_> {
    /// Runs until a check fails.
    async fn run_clients(&self) -> Result<()> {
        tokio::try_join!(
            Box::pin(self.take_turns("ada")),
            Box::pin(self.take_turns("bob")),
            Box::pin(self.take_turns("eve")),
            Box::pin(self.unlock_for_former_owners()),
            Box::pin(self.enqueue_jobs()),
            Box::pin(self.work("first")),
            Box::pin(self.work("second")),
            Box::pin(self.follow()),
            Box::pin(self.keep_alive()),
        )?;
        Ok(())
    }

    async fn endure_fault(&self) -> Result<()> {
        let stage = self.episode.stage;
        stage.pause(500..2_000).await;
        self.episode.during_fault(stage.pause(1_000..6_000)).await?;
        self.has_fault_ended.set(true);
        let earlier_renewals = self.seen.borrow().renewals;
        let are_done = async || self.check_done(earlier_renewals);
        stage.within(ANSWER_TIME_MAX, "a call or a stream still waits after the fault", are_done).await
    }

    fn check_done(&self, earlier_renewals: u64) -> Result<()> {
        let seen = self.seen.borrow();
        ensure!(seen.unfinished_clients.is_empty(), "{:?} have no answer", seen.unfinished_clients);
        ensure!(seen.renewals > earlier_renewals, "the lease is not renewed");
        for id in &seen.enqueued_jobs {
            ensure!(seen.claimed_jobs.contains(id), "no worker has got job {id}");
            ensure!(seen.followed_jobs.contains(id), "the follower has not got job {id}");
        }
        Ok(())
    }

    /// Takes the contested lock again and again. Each turn has an owner of its own, so that a late `Unlock` is
    /// harmless.
    async fn take_turns(&self, client: &'static str) -> Result<()> {
        let stage = self.episode.stage;
        self.seen.borrow_mut().unfinished_clients.insert(client);
        let mut turn = 0_u32;
        while !self.has_fault_ended.get() {
            turn += 1;
            let owner = format!("{client}-{turn}");
            let request = LockRequest { lock: CONTESTED_LOCK.to_owned(), owner: owner.clone(), lease_ms: LEASE_MS };
            let grant: Grant = self.write("Lock", &request).await?;
            self.record_grant(&owner, &grant)?;
            if let Some(holder) = self.read_holder().await? {
                ensure!(holder == owner, "{owner} has the lock, but a linearizable method names {holder:?}");
            }
            stage.pause(50..600).await;
            self.seen.borrow_mut().holder = None;
            self.unlock(&owner).await?;
            self.seen.borrow_mut().former_owners.insert(owner);
        }
        self.seen.borrow_mut().unfinished_clients.remove(client);
        Ok(())
    }

    fn record_grant(&self, owner: &str, grant: &Grant) -> Result<()> {
        let token = (grant.generation, grant.index);
        self.episode.stage.note(format_args!("{owner} has the lock, with the token {token:?}"));
        let mut seen = self.seen.borrow_mut();
        ensure!(seen.holder.is_none(), "{owner} has got the lock while {:?} has it", seen.holder);
        ensure!(token > seen.token, "{owner} has got the token {token:?} after {:?}", seen.token);
        seen.holder = Some(owner.to_owned());
        seen.token = token;
        Ok(())
    }

    /// Asks one host for the holder. The request is for a local read, which the method's option must overrule. `None`
    /// if there is no answer.
    async fn read_holder(&self) -> Result<Option<String>> {
        let client = connect(self.episode.stage, &[self.any_host()], ADMIN_TOKEN)?;
        let client = client.machine(MACHINE).with_consistency(Consistency::Local);
        let request = HolderRequest { lock: CONTESTED_LOCK.to_owned() };
        Ok(client.read::<HolderReply>("queue.v1.Queue/Holder", &request).await.ok().map(|reply| reply.owner))
    }

    async fn unlock(&self, owner: &str) -> Result<()> {
        let ticket = Ticket { lock: CONTESTED_LOCK.to_owned(), owner: owner.to_owned() };
        self.write_or_find_done::<Unlocked>("Unlock", &ticket, None).await.map(drop)
    }

    /// A `Lock` that its client has given up and repeated may be applied after the `Unlock`. In a real cluster, the
    /// end of that lease would free the lock.
    async fn unlock_for_former_owners(&self) -> Result<()> {
        loop {
            self.episode.stage.pause(1_000..2_000).await;
            let holder = self.read_holder().await?.unwrap_or_default();
            let is_former_owner = self.seen.borrow().former_owners.contains(&holder);
            if is_former_owner {
                self.unlock(&holder).await?;
            }
        }
    }

    /// Adds jobs, the last one after the fault. A repeated call may add a second job, whose id nobody learns.
    async fn enqueue_jobs(&self) -> Result<()> {
        const CLIENT: &str = "the producer";
        self.seen.borrow_mut().unfinished_clients.insert(CLIENT);
        let mut is_last_job = false;
        while !is_last_job {
            self.episode.stage.pause(200..1_200).await;
            is_last_job = self.has_fault_ended.get();
            let job: Job = self.write("Enqueue", &NewJob::default()).await?;
            let is_new = self.seen.borrow_mut().enqueued_jobs.insert(job.id);
            ensure!(is_new, "two jobs have the id {}", job.id);
        }
        self.seen.borrow_mut().unfinished_clients.remove(CLIENT);
        Ok(())
    }

    async fn work(&self, worker: &str) -> Result<()> {
        loop {
            let job: Job = self.write("Claim", &ClaimRequest { worker: worker.to_owned(), lease_ms: LEASE_MS }).await?;
            let is_new = self.seen.borrow_mut().claimed_jobs.insert(job.id);
            ensure!(is_new, "the {worker} worker has got job {}, which was claimed before", job.id);
            self.episode.stage.pause(0..200).await;
            let completion = Completion { worker: worker.to_owned(), id: job.id };
            self.write_or_find_done::<Job>("Complete", &completion, Some(Code::FailedPrecondition)).await?;
        }
    }

    /// Follows the completed jobs, and resumes at any host after each break.
    async fn follow(&self) -> Result<()> {
        let mut is_resumed = false;
        loop {
            let host = self.any_host();
            let Err(error) = self.follow_at(host, is_resumed).await else {
                bail!("host {host} has ended the stream of Follow without a failure");
            };
            self.handle_break("Follow", host, error).await?;
            is_resumed = true;
        }
    }

    async fn follow_at(&self, host: u8, is_resumed: bool) -> Result<()> {
        let stage = self.episode.stage;
        let after_completion = self.seen.borrow().followed_jobs.len() as u64;
        let mut client = QueueClient::new(channel(host).await?);
        let mut jobs = client.follow(for_machine(FollowRequest { after_completion })?).await?.into_inner();
        let mut last_completion = after_completion;
        while let Some(job) = jobs.message().await? {
            let is_new = self.seen.borrow_mut().followed_jobs.insert(job.id);
            ensure!(job.completion == last_completion + 1, "{job:?} follows completion {last_completion}");
            ensure!(is_new, "job {} is completed twice", job.id);
            if is_resumed && after_completion > 0 && last_completion == after_completion {
                stage.occurs(Feature::ResumedFollower);
            }
            last_completion = job.completion;
        }
        Ok(())
    }

    /// Takes a lock, and renews its lease in a stream, at another host after each break.
    async fn keep_alive(&self) -> Result<()> {
        let ticket = Ticket { lock: RENEWED_LOCK.to_owned(), owner: "keeper".to_owned() };
        let request = LockRequest { lock: ticket.lock.clone(), owner: ticket.owner.clone(), lease_ms: LEASE_MS };
        self.write::<Grant>("Lock", &request).await?;
        loop {
            let host = self.any_host();
            if let Err(error) = self.renew_at(host, &ticket).await {
                self.handle_break("KeepAlive", host, error).await?;
            }
        }
    }

    /// Renews the lease a few times in one stream, and ends that.
    async fn renew_at(&self, host: u8, ticket: &Ticket) -> Result<()> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut client = QueueClient::new(channel(host).await?);
        let mut leases = client.keep_alive(for_machine(UnboundedReceiverStream::new(receiver))?).await?.into_inner();
        for _ in 0..8 {
            // If the stream has broken, reading it says why.
            let _ = sender.send(ticket.clone());
            let lease = leases.message().await?.context("the stream has ended without a failure")?;
            ensure!(lease.remaining_ms > LEASE_MS / 2, "a renewal has left {lease:?}");
            self.seen.borrow_mut().renewals += 1;
            self.episode.stage.pause(300..1_000).await;
        }
        Ok(())
    }

    /// Pauses after a stream has broken. Fails if the error is that of a check, or tells the client not to try again.
    async fn handle_break(&self, method: &str, host: u8, error: anyhow::Error) -> Result<()> {
        let is_temporary = match error.downcast_ref::<Status>() {
            Some(status) => !is_final(status.code()),
            None => error.is::<tonic::transport::Error>(),
        };
        let error = error.context(format!("the stream of {method} at host {host}"));
        if !is_temporary {
            return Err(error);
        }
        self.episode.stage.note(format_args!("{error:#}"));
        self.episode.stage.pause(100..500).await;
        Ok(())
    }

    /// Repeats a write until it is answered. The module must not reject it.
    async fn write<R: Message + Default>(&self, method: &str, request: &impl Message) -> Result<R> {
        self.write_or_find_done(method, request, None).await?.context("there is no reply")
    }

    /// Does that, but returns `None` if the module rejects a repetition with `done_code`. That says that an earlier
    /// call was applied.
    async fn write_or_find_done<R: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
        done_code: Option<Code>,
    ) -> Result<Option<R>> {
        let full_name = format!("queue.v1.Queue/{method}");
        let mut is_repetition = false;
        loop {
            let client = self.draw_client()?;
            let error = match client.write::<R>(&full_name, request).await {
                Ok(reply) => return Ok(Some(reply)),
                Err(error) => error,
            };
            let is_rejected = error.reason == "REJECTED";
            if is_rejected && is_repetition && done_code == Some(error.code) {
                return Ok(None);
            }
            ensure!(!is_rejected && !is_final(error.code), "{method} has a final error: {error}");
            self.episode.stage.note(format_args!("{method}: {error}"));
            self.episode.stage.pause(50..300).await;
            is_repetition = true;
        }
    }

    /// A client that waits patiently at one host, or one that retries in its session at the others: either soon, or
    /// when its host fails.
    fn draw_client(&self) -> Result<Client> {
        let stage = self.episode.stage;
        if stage.one_in(3) {
            return Ok(connect_for_attempts(stage, self.any_host(), PATIENT_TIME_MAX)?.machine(MACHINE));
        }
        let mut hosts = self.episode.hosts.members();
        stage.draw(|rng| rng.shuffle(&mut hosts));
        let client = connect(stage, &hosts, ADMIN_TOKEN)?.machine(MACHINE);
        Ok(if stage.one_in(3) { client.with_waiting(PATIENT_TIME_MAX) } else { client })
    }

    /// Any member, which may have no replica of the machine.
    fn any_host(&self) -> u8 {
        self.episode.stage.pick(&self.episode.hosts.members())
    }
}
