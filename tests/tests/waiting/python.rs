//! A module in Python waits, streams, and fails with details: in its native tests, and on a cluster. The module is
//! `python/module.py`. One component serves for all checks, because building and compiling one is slow.

use std::{fs, path::Path, process::Stdio, time::Duration};

use anyhow::{Context as _, Result, ensure};
use prost::Message as _;
use telegraft_proto::queue::{
    ClaimRequest, Completion, FollowRequest, HolderRequest, LockRequest, NewJob, QueueFull, Ticket,
    queue_client::QueueClient,
};
use telegraft_tests::{
    client::{HostClient, reason},
    command::{Ran, at, telegraft, until_end_within},
    dev::{Dev, DevPorts},
    host,
    polling::{PATIENCE, until},
    repository::in_repository,
};
use tokio::{process::Command, sync::mpsc::unbounded_channel, time::timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Code;

/// Time limit of a command that may install packages, build the module or compile it.
const BUILD: Duration = Duration::from_secs(600);

/// No lease ends during the test.
const LEASE_MS: u32 = 3_600_000;

const LOCK: &str = "door";

async fn run_in(project: &Path, program: &Path, arguments: &[&str]) -> Result<Ran> {
    let mut command = Command::new(program);
    command.args(arguments).current_dir(project).stdout(Stdio::piped()).stderr(Stdio::piped());
    let ran = until_end_within(command, &format!("{} {arguments:?}", program.display()), BUILD).await?;
    ensure!(ran.code == 0, "{ran:?}");
    Ok(ran)
}

/// Creates and builds the project as an author does.
async fn build(project: &Path) -> Result<()> {
    let made = telegraft(&["module", "new", "queue", "--language", "python", &project.to_string_lossy()]).await?;
    ensure!(made.code == 0, "{made:?}");
    for file in ["module.py", "test_module.py"] {
        fs::copy(in_repository("tests/tests/waiting/python").join(file), project.join(file))?;
    }
    fs::copy(in_repository("proto/queue/v1/queue.proto"), project.join("proto/queue.proto"))?;
    let manifest = project.join("telegraft.toml");
    fs::write(&manifest, fs::read_to_string(&manifest)?.replace("poll.proto", "queue.proto"))?;
    run_in(project, &host::binary()?, &["module", "build", "."]).await?;
    Ok(())
}

fn lock_request(owner: &str) -> LockRequest {
    LockRequest { lock: LOCK.to_owned(), owner: owner.to_owned(), lease_ms: LEASE_MS }
}

fn ticket(owner: &str) -> Ticket {
    Ticket { lock: LOCK.to_owned(), owner: owner.to_owned() }
}

/// Leaves the lock with bob.
async fn check_waiting(host: &HostClient, other_host: &HostClient) -> Result<()> {
    let mut queue = QueueClient::new(host.channel());
    let mut other_queue = QueueClient::new(other_host.channel());
    let first_grant = queue.lock(lock_request("ada")).await?.into_inner();
    let second_call = tokio::spawn(async move { other_queue.lock(lock_request("bob")).await });
    until("bob in the line", PATIENCE, async || {
        let holder = QueueClient::new(host.channel()).holder(HolderRequest { lock: LOCK.to_owned() }).await?;
        ensure!(holder.get_ref().owner == "ada" && holder.get_ref().waiting == 1, "{holder:?}");
        Ok(())
    })
    .await?;
    ensure!(!second_call.is_finished(), "bob has an answer while ada has the lock");

    queue.unlock(ticket("ada")).await?;
    let second_grant = timeout(PATIENCE, second_call).await???.into_inner();
    ensure!(second_grant.index > first_grant.index, "{second_grant:?} after {first_grant:?}");
    ensure!(second_grant.generation == first_grant.generation, "{second_grant:?} after {first_grant:?}");
    Ok(())
}

async fn check_bidirectional_stream(host: &HostClient) -> Result<()> {
    let (tickets, queued) = unbounded_channel();
    let mut queue = QueueClient::new(host.channel());
    let mut leases = queue.keep_alive(UnboundedReceiverStream::new(queued)).await?.into_inner();
    for _ in 0..2 {
        tickets.send(ticket("bob"))?;
        let lease = timeout(PATIENCE, leases.message()).await??.context("the stream has ended")?;
        ensure!(lease.remaining_ms == LEASE_MS, "{lease:?}");
    }
    tickets.send(ticket("ada"))?;
    let status = timeout(PATIENCE, leases.message()).await?.err().context("ada still has a lease")?;
    ensure!(status.code() == Code::NotFound, "{status:?}");
    Ok(())
}

/// Leaves one job in the queue.
async fn check_client_and_server_streams(host: &HostClient) -> Result<()> {
    let mut queue = QueueClient::new(host.channel());
    let mut completed_jobs = queue.follow(FollowRequest::default()).await?.into_inner();
    let new_jobs = ["a", "b", "c"].map(|payload| NewJob { payload: payload.into() });
    let enqueued = queue.enqueue_many(tokio_stream::iter(new_jobs)).await?.into_inner();
    ensure!(enqueued.jobs == 3, "{enqueued:?}");

    for completion in 1..=2 {
        let job = queue.claim(ClaimRequest { worker: "eve".to_owned(), lease_ms: LEASE_MS }).await?.into_inner();
        queue.complete(Completion { worker: "eve".to_owned(), id: job.id }).await?;
        let followed = timeout(PATIENCE, completed_jobs.message()).await??.context("the stream has ended")?;
        ensure!(followed.completion == completion && followed.payload == job.payload, "{followed:?} for {job:?}");
    }
    Ok(())
}

async fn check_status(host: &HostClient) -> Result<()> {
    let changed = at(host, &["setting", "set", "jobs_max=1"]).await?;
    ensure!(changed.code == 0, "{changed:?}");
    let mut queue = QueueClient::new(host.channel());
    let status = queue.enqueue(NewJob::default()).await.err().context("a full queue has taken a job")?;
    ensure!(status.code() == Code::Unavailable, "{status:?}");
    ensure!(reason(&status).is_some_and(|found| found.0 == "REJECTED"), "{status:?}");

    let details = tonic_types::Status::decode(status.details())?.details;
    let detail = details.last().context("no details")?;
    ensure!(detail.type_url == "type.googleapis.com/queue.v1.QueueFull", "{details:?}");
    ensure!(QueueFull::decode(detail.value.as_slice())?.jobs_max == 1, "{details:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_module_in_python_waits_streams_and_fails_with_details() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let project = folder.path().join("queue");
    build(&project).await?;
    let tested = run_in(&project, &project.join(".telegraft/venv/bin/python"), &["-m", "unittest"]).await?;
    ensure!(tested.stderr.contains("Ran 22 tests"), "{tested:?}");

    // `Cluster::install` would not wait long enough for the compilation of an interpreter.
    let ports = DevPorts::reserve()?;
    let dev = Dev::start(&ports, &project.join("queue.wasm"), folder.path(), BUILD).await?;
    dev.wait_until_active(dev.introduction["module"]["digest"].as_str().context("no digest")?).await?;
    let first_host = HostClient::new(dev.address(1).parse()?);
    let second_host = HostClient::new(dev.address(2).parse()?);
    check_waiting(&first_host, &second_host).await?;
    check_bidirectional_stream(&second_host).await?;
    check_client_and_server_streams(&first_host).await?;
    check_status(&first_host).await?;
    ensure!(dev.stop().await?.success());
    Ok(())
}
