//! Modules in TypeScript wait, stream, and fail with details on a cluster: one with a derived service, and one with a
//! `.proto` file. Both are in `typescript/`, and serve the same part of `queue.v1.Queue`. Needs node and npm.

use std::{fs, path::Path, process::Stdio, time::Duration};

use anyhow::{Context as _, Result, ensure};
use prost::Message as _;
use telegraft_proto::queue::{FollowRequest, NewJob, QueueFull, Ticket};
use telegraft_tests::{
    command::{telegraft, until_end_within},
    host,
    polling::{PATIENCE, until},
    repository::in_repository,
};
use tokio::{process::Command, sync::mpsc::unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Code;

use super::caller::{Caller, failure, next_item, next_message, outcome, plan, start, ticket};

/// Time limit of a build, which installs packages.
const BUILD: Duration = Duration::from_secs(600);

const MANIFEST: &str = "name = 'queue'\nversion = '0.1.0'\nlanguage = 'typescript'\nsql = 'checked'\n";

const LOCK: &str = "door";

/// The number of jobs with which the queue of `typescript/tables.ts` is full.
const JOBS_MAX: u32 = 3;

/// Creates a project whose main file is the fixture `source`, and returns its component. Without `proto`, which is a
/// path in the repository, the build derives the service.
async fn build(source: &str, proto: Option<&str>) -> Result<Vec<u8>> {
    let folder = tempfile::tempdir()?;
    let project = folder.path().join("queue");
    let made = telegraft(&["module", "new", "queue", "--language", "typescript", &project.to_string_lossy()]).await?;
    ensure!(made.code == 0, "{made:?}");

    let fixtures = in_repository("tests/tests/waiting/typescript");
    fs::copy(fixtures.join(source), project.join("module.ts"))?;
    fs::copy(fixtures.join("tables.ts"), project.join("tables.ts"))?;
    fs::remove_file(project.join("proto/poll.proto"))?;
    let mut manifest = MANIFEST.to_owned();
    if let Some(proto) = proto {
        fs::copy(in_repository(proto), project.join("proto/queue.proto"))?;
        manifest.push_str("proto = 'proto/queue.proto'\n");
    }
    fs::write(project.join("telegraft.toml"), manifest)?;
    run_build(&project).await?;
    Ok(fs::read(project.join("queue.wasm"))?)
}

async fn run_build(project: &Path) -> Result<()> {
    let mut command = Command::new(host::binary()?);
    command.args(["module", "build"]).arg(project).stdout(Stdio::piped()).stderr(Stdio::piped());
    let built = until_end_within(command, "the build", BUILD).await?;
    ensure!(built.code == 0, "{built:?}");
    Ok(())
}

/// Leaves the lock with bob.
async fn check_waiting(caller: &Caller) -> Result<()> {
    let first_grant = caller.lock(LOCK, "ada").await?;
    let waiter = caller.in_new_session().begin_lock(LOCK, "bob");
    // `KeepAlive` succeeds only for an owner in the line.
    until("bob in the line", PATIENCE, async || {
        let mut leases = caller.queue().keep_alive(tokio_stream::iter([ticket(LOCK, "bob")])).await?.into_inner();
        next_message(&mut leases).await
    })
    .await?;
    ensure!(caller.holder(LOCK).await?.owner == "ada");
    ensure!(!waiter.is_finished(), "bob has an answer while ada has the lock");

    caller.unlock(LOCK, "ada").await?;
    let second_grant = outcome(waiter).await??.into_inner();
    ensure!(second_grant.index > first_grant.index, "{second_grant:?} after {first_grant:?}");
    ensure!(second_grant.generation == first_grant.generation, "{second_grant:?} after {first_grant:?}");
    Ok(())
}

async fn check_bidirectional_stream(caller: &Caller) -> Result<()> {
    let (tickets, queued_tickets) = unbounded_channel::<Ticket>();
    let mut leases = caller.queue().keep_alive(UnboundedReceiverStream::new(queued_tickets)).await?.into_inner();
    for _ in 0..2 {
        tickets.send(ticket(LOCK, "bob"))?;
        let lease = next_message(&mut leases).await?;
        ensure!(lease.remaining_ms == 1000, "{lease:?}");
    }
    tickets.send(ticket(LOCK, "ada"))?;
    failure(next_item(&mut leases).await?, Code::NotFound)?;
    Ok(())
}

/// Leaves the queue full.
async fn check_client_and_server_streams(caller: &Caller) -> Result<()> {
    let mut jobs = caller.queue().follow(FollowRequest { after_completion: 1 }).await?.into_inner();
    let new_jobs = vec![NewJob::default(); 2];
    let enqueued = caller.queue().enqueue_many(tokio_stream::iter(new_jobs)).await?.into_inner();
    ensure!(enqueued.jobs == 2, "{enqueued:?}");
    ensure!(next_message(&mut jobs).await?.id == 2);
    caller.enqueue().await?;
    ensure!(next_message(&mut jobs).await?.id == 3);
    Ok(())
}

async fn check_status(caller: &Caller) -> Result<()> {
    let status = caller.queue().enqueue(NewJob::default()).await.err().context("a full queue has taken a job")?;
    let details = tonic_types::Status::decode(status.details())?.details;
    let detail = details.last().context("no details")?;
    ensure!(detail.type_url == "type.googleapis.com/queue.v1.QueueFull", "{details:?}");
    ensure!(QueueFull::decode(detail.value.as_slice())?.jobs_max == JOBS_MAX, "{details:?}");
    let info = failure::<()>(Err(status), Code::Unavailable)?;
    ensure!(info["reason"] == "REJECTED", "{info:?}");
    Ok(())
}

/// Uses one host, because each host compiles the interpreter.
async fn check_component(component: &[u8]) -> Result<()> {
    let cluster = start(plan(1), component).await?;
    let caller = Caller::new(cluster.client(1)?, "main");
    check_waiting(&caller).await?;
    check_bidirectional_stream(&caller).await?;
    check_client_and_server_streams(&caller).await?;
    check_status(&caller).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_derived_service_waits_streams_and_fails_with_details() -> Result<()> {
    check_component(&build("derived.ts", None).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_written_service_waits_streams_and_fails_with_details() -> Result<()> {
    check_component(&build("written.ts", Some("proto/queue/v1/queue.proto")).await?).await
}
