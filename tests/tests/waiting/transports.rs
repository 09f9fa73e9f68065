//! Streams, calls that wait and details of failures, over the protocols besides gRPC, in the Rust library and on the
//! command line.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use http::{HeaderMap, HeaderName, HeaderValue};
use prost::Message;
use serde_json::{Value, json};
use telegraft_client::{Applied, Client, Options};
use telegraft_modules::QUEUE;
use telegraft_proto::queue::{
    ClaimRequest, FollowRequest, Grant, HolderReply, HolderRequest, Job, LockRequest, NewJob, QueueFull, Ticket,
    Unlocked,
};
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
    command::{at, telegraft},
    polling::{PATIENCE, until},
};
use tokio::{task::JoinSet, time::sleep};
use tonic::{Code, Status};

use crate::web::{
    socket::Socket,
    wire::{Answer, Call, framed, frames},
};

/// A machine with one replica, so that two of the three hosts forward its calls.
const MACHINE: &str = "solo";
/// The hosts' `requests.timeout_max`, which a call that waits must outlast.
const TIMEOUT_MAX: Duration = Duration::from_secs(5);
const LEASE_MS: u32 = 120_000;
const TRANSPORTS: [Transport; 4] =
    [Transport::ConnectJson, Transport::ConnectBinary, Transport::GrpcWeb, Transport::Socket];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transport {
    ConnectJson,
    ConnectBinary,
    GrpcWeb,
    /// Connect with binary messages, in the WebSocket.
    Socket,
}

/// A call of a method of the queue, for any transport.
#[derive(Clone)]
struct QueueCall {
    method: &'static str,
    is_stream: bool,
    binary: Vec<u8>,
    json: Value,
    headers: Vec<(&'static str, &'static str)>,
}

impl QueueCall {
    /// A unary call, with its request in both forms.
    fn new(method: &'static str, request: &impl Message, json: Value) -> Self {
        Self { method, is_stream: false, binary: request.encode_to_vec(), json, headers: Vec::new() }
    }
}

/// How a call has ended.
#[derive(Debug, Default)]
struct Outcome {
    replies: Vec<Vec<u8>>,
    /// The name of the code, in lowercase letters only. Empty after a success.
    code: String,
    message: String,
    /// The details, in Connect's form.
    details: Vec<Value>,
}

impl Outcome {
    fn from_connect(replies: Vec<Vec<u8>>, error: &Value) -> Self {
        Self {
            replies,
            code: error["code"].as_str().unwrap_or_default().replace('_', ""),
            message: error["message"].as_str().unwrap_or_default().to_owned(),
            details: error["details"].as_array().cloned().unwrap_or_default(),
        }
    }

    fn from_grpc_web(answer: Answer) -> Result<Self> {
        let mut replies = Vec::new();
        let mut headers: HeaderMap = answer.headers;
        for (flags, message) in frames(&answer.body)? {
            if flags == 0 {
                replies.push(message);
                continue;
            }
            for line in String::from_utf8(message)?.lines() {
                let (name, value) = line.split_once(':').context("a trailer without a value")?;
                headers.insert(HeaderName::try_from(name)?, HeaderValue::try_from(value.trim())?);
            }
        }
        let status = Status::from_header_map(&headers).context("no status")?;
        let code =
            if status.code() == Code::Ok { String::new() } else { format!("{:?}", status.code()).to_lowercase() };
        let details = tonic_types::pb::Status::decode(status.details())?.details.into_iter().map(|detail| {
            json!({ "type": detail.type_url.rsplit('/').next(), "value": STANDARD_NO_PAD.encode(&detail.value) })
        });
        Ok(Self { replies, code, message: status.message().to_owned(), details: details.collect() })
    }
}

impl Transport {
    async fn send(self, host: SocketAddr, call: QueueCall) -> Result<Outcome> {
        let message = if self == Self::ConnectJson { call.json.to_string().into_bytes() } else { call.binary };
        let content_type = match (self, call.is_stream) {
            (Self::GrpcWeb, _) => "application/grpc-web",
            (Self::ConnectJson, true) => "application/connect+json",
            (Self::ConnectJson, false) => "application/json",
            (_, true) => "application/connect+proto",
            (_, false) => "application/proto",
        };
        let body = if self == Self::GrpcWeb || call.is_stream { framed(0, &message) } else { message };
        let mut request = Call::post(&path_of(call.method), content_type, body).with("telegraft-machine", MACHINE);
        for (name, value) in call.headers {
            request = request.with(name, value);
        }
        let answer = match self {
            Self::Socket => Socket::open(host, "").await?.0.call(1, request).await?,
            _ => request.send(host).await?,
        };
        if self == Self::GrpcWeb {
            return Outcome::from_grpc_web(answer);
        }
        if answer.status != 200 {
            return Ok(Outcome::from_connect(Vec::new(), &serde_json::from_slice::<Value>(&answer.body)?));
        }
        if !call.is_stream {
            return Ok(Outcome { replies: vec![answer.body.to_vec()], ..Outcome::default() });
        }
        let mut replies: Vec<Vec<u8>> = frames(&answer.body)?.into_iter().map(|frame| frame.1).collect();
        let end: Value = serde_json::from_slice(&replies.pop().context("no end of the stream")?)?;
        Ok(Outcome::from_connect(replies, &end["error"]))
    }

    /// The ids of the jobs that a call has returned.
    fn job_ids(self, outcome: &Outcome) -> Result<Vec<u64>> {
        let id_of = |reply: &Vec<u8>| -> Result<u64> {
            if self != Self::ConnectJson {
                return Ok(Job::decode(reply.as_slice())?.id);
            }
            let job: Value = serde_json::from_slice(reply)?;
            Ok(job["id"].as_str().context("no id")?.parse()?)
        };
        outcome.replies.iter().map(id_of).collect()
    }
}

fn path_of(method: &str) -> String {
    format!("/queue.v1.Queue/{method}")
}

/// Starts three hosts, which all serve the queue as [`MACHINE`].
async fn cluster_with_queue() -> Result<Cluster> {
    let tables = format!("[requests]\ntimeout_max = \"{}s\"\n", TIMEOUT_MAX.as_secs());
    let cluster = Cluster::start_with(Plan { tables, ..Plan::default() }).await?;
    let file = cluster.folder()?.join("queue.wasm");
    std::fs::write(&file, QUEUE)?;
    let file = file.to_string_lossy();
    let create = ["--json", "machine", "create", MACHINE, "--replicas", "1", "--module", &*file];
    at(cluster.client(1)?, &create).await?.json()?;
    for host in cluster.clients() {
        until("the machine", PATIENCE, async || call_with_json(host.address(), "Holder", json!({})).await).await?;
    }
    Ok(cluster)
}

/// Each transport at each host.
fn routes(cluster: &Cluster) -> Vec<(Transport, SocketAddr)> {
    cluster.clients().iter().flat_map(|host| TRANSPORTS.map(|transport| (transport, host.address()))).collect()
}

async fn call_with_json(host: SocketAddr, method: &str, request: Value) -> Result<Value> {
    Call::json(&path_of(method), &request).with("telegraft-machine", MACHINE).send(host).await?.reply()
}

/// Adds a job, and completes it.
async fn complete_job(host: SocketAddr) -> Result<()> {
    call_with_json(host, "Enqueue", json!({})).await?;
    let job = call_with_json(host, "Claim", json!({ "worker": "ada", "leaseMs": LEASE_MS })).await?;
    call_with_json(host, "Complete", json!({ "worker": "ada", "id": job["id"] })).await.map(drop)
}

/// Makes each further `Enqueue` fail with UNAVAILABLE and the detail `QueueFull { jobs_max: 1 }`.
async fn fill_queue(host: &HostClient) -> Result<()> {
    at(host, &["--json", "setting", "set", "jobs_max=1", "--machine", MACHINE]).await?.json()?;
    until("a full queue", PATIENCE, async || {
        let enqueue = QueueCall::new("Enqueue", &NewJob::default(), json!({}));
        let outcome = Transport::ConnectJson.send(host.address(), enqueue).await?;
        ensure!(outcome.message.contains("the queue is full"), "{outcome:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_transport_serves_a_server_stream_and_refuses_a_stream_of_requests() -> Result<()> {
    let cluster = cluster_with_queue().await?;
    let first_host = cluster.client(1)?.address();
    for _ in 0..3 {
        complete_job(first_host).await?;
    }
    let follow = QueueCall {
        is_stream: true,
        headers: vec![("connect-timeout-ms", "4000"), ("grpc-timeout", "4S")],
        ..QueueCall::new("Follow", &FollowRequest { after_completion: 1 }, json!({ "afterCompletion": 1 }))
    };
    let mut followers = JoinSet::new();
    for (transport, host) in routes(&cluster) {
        let follow = follow.clone();
        followers.spawn(async move { (transport, transport.send(host, follow).await) });
    }
    for (transport, outcome) in followers.join_all().await {
        let outcome = outcome?;
        ensure!(transport.job_ids(&outcome)? == [2, 3], "{transport:?}: {outcome:?}");
        ensure!(outcome.code == "deadlineexceeded", "{transport:?}: {outcome:?}");
    }

    for (transport, host) in routes(&cluster) {
        for method in ["KeepAlive", "EnqueueMany"] {
            let call = QueueCall { is_stream: true, ..QueueCall::new(method, &Ticket::default(), json!({})) };
            let outcome = transport.send(host, call).await?;
            let is_refused = outcome.code == "unimplemented" && outcome.message.contains("only a gRPC client");
            ensure!(is_refused, "{transport:?} at {host}: {outcome:?}");
        }
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_waits_beyond_the_hosts_time_limit_by_every_transport() -> Result<()> {
    let cluster = cluster_with_queue().await?;
    let mut workers = JoinSet::new();
    for (transport, host) in routes(&cluster) {
        let request = ClaimRequest { worker: format!("{transport:?} at {host}"), lease_ms: LEASE_MS };
        let claim = QueueCall::new("Claim", &request, json!({ "worker": request.worker, "leaseMs": LEASE_MS }));
        workers.spawn(async move { (transport, transport.send(host, claim).await) });
    }
    sleep(TIMEOUT_MAX + Duration::from_secs(1)).await;
    let early = workers.try_join_next();
    ensure!(early.is_none(), "a call has ended without a job: {early:?}");

    let job_count = workers.len() as u64;
    for _ in 0..job_count {
        call_with_json(cluster.client(1)?.address(), "Enqueue", json!({})).await?;
    }
    let mut ids = Vec::new();
    for (transport, outcome) in workers.join_all().await {
        let outcome = outcome?;
        ensure!(outcome.code.is_empty(), "{transport:?}: {outcome:?}");
        ids.extend(transport.job_ids(&outcome)?);
    }
    ids.sort_unstable();
    ensure!(ids.iter().copied().eq(1..=job_count), "{ids:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_transport_passes_details_and_the_time_of_the_first_attempt() -> Result<()> {
    let cluster = cluster_with_queue().await?;
    fill_queue(cluster.client(1)?).await?;
    let enqueue = QueueCall::new("Enqueue", &NewJob::default(), json!({}));
    let headers = vec![
        ("telegraft-client-id", "ada"),
        ("telegraft-request-id", "1"),
        ("telegraft-first-attempt-ms", "99999999999999"),
    ];
    let from_the_future = QueueCall { headers, ..enqueue.clone() };
    for (transport, host) in routes(&cluster) {
        let full = transport.send(host, enqueue.clone()).await?;
        ensure!(full.code == "unavailable" && full.details.len() == 2, "{transport:?} at {host}: {full:?}");
        let detail = &full.details[1];
        let bytes = STANDARD_NO_PAD.decode(detail["value"].as_str().context("no value")?)?;
        ensure!(detail["type"] == "queue.v1.QueueFull" && QueueFull::decode(&bytes[..])?.jobs_max == 1, "{detail}");
        ensure!(transport != Transport::ConnectJson || detail["debug"] == json!({ "jobsMax": 1 }), "{detail}");

        let refused = transport.send(host, from_the_future.clone()).await?;
        ensure!(refused.code == "invalidargument", "{transport:?} at {host}: {refused:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_line_prints_streams_and_details() -> Result<()> {
    let cluster = cluster_with_queue().await?;
    let host = cluster.client(1)?;
    let address = host.address().to_string();
    complete_job(host.address()).await?;
    complete_job(host.address()).await?;

    let followed = telegraft(&["call", "Follow", "--machine", MACHINE, "--host", &address, "--timeout", "4s"]).await?;
    let jobs: Vec<Value> = followed.stdout.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    ensure!(jobs.len() == 2 && jobs[1]["id"] == "2", "{followed:?}");
    ensure!(followed.code == 1 && followed.stderr.contains("DEADLINE_EXCEEDED"), "{followed:?}");
    let enqueued = at(host, &["call", "EnqueueMany", "--machine", MACHINE, "--json"]).await?.json()?;
    ensure!(enqueued == json!({ "reply": { "jobs": 1 } }), "{enqueued}");
    for command in [&["watch", "--method"][..], &["query"][..]] {
        let refused = at(host, &[command, &["Follow", "--machine", MACHINE][..]].concat()).await?;
        ensure!(refused.code == 2 && refused.stderr.contains("use `telegraft call"), "{refused:?}");
    }

    fill_queue(host).await?;
    let full = at(host, &["call", "Enqueue", "--machine", MACHINE]).await?;
    ensure!(full.code == 1 && full.stderr.contains(r#"detail: queue.v1.QueueFull {"jobsMax":1}"#), "{full:?}");
    ensure!(!full.stderr.contains("what to do"), "{full:?}");
    let full = at(host, &["call", "Enqueue", "--machine", MACHINE, "--json"]).await?;
    let report: Value = serde_json::from_str(&full.stderr)?;
    let details = json!([{ "type": "queue.v1.QueueFull", "message": { "jobsMax": 1 } }]);
    ensure!(report["error"]["details"] == details, "{report}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rust_library_returns_the_failure_of_a_module_with_its_details() -> Result<()> {
    let cluster = cluster_with_queue().await?;
    let host = cluster.client(1)?;
    fill_queue(host).await?;
    for stream in [false, true] {
        let options = Options { stream, ..Options::default() };
        let client = Client::new([host.address().to_string()], options)?.machine(MACHINE);
        let outcome = client.write::<Job>("queue.v1.Queue/Enqueue", &NewJob::default()).await;
        let error = outcome.err().context("the queue is not full")?;
        assert_eq!((error.code, error.reason.as_str(), error.applied), (Code::Unavailable, "REJECTED", Applied::No));
        assert_eq!(error.detail("queue.v1.QueueFull"), Some(QueueFull { jobs_max: 1 }));
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_of_the_rust_library_waits_at_one_host_until_that_fails() -> Result<()> {
    const LOCK: &str = "queue.v1.Queue/Lock";
    let lock_for = |owner: &str| LockRequest { lock: "door".to_owned(), owner: owner.to_owned(), lease_ms: LEASE_MS };
    let mut cluster = Cluster::start().await?;
    cluster.install(QUEUE).await?;
    let leader = cluster.wait_for_leader().await?.id;
    let leader_address = cluster.client(leader)?.address().to_string();
    let mut hosts: Vec<String> = cluster.clients().iter().map(|host| host.address().to_string()).collect();
    hosts.sort_by_key(|host| *host != leader_address);
    let client = Client::new(hosts, Options { stream: true, ..Options::default() })?;
    let first_grant: Grant = client.write(LOCK, &lock_for("ada")).await?;

    // The wait is longer than an ordinary attempt, after which the client would have left its host.
    let host_before = client.host().to_owned();
    let outcome = client.with_waiting(Duration::from_secs(3)).write::<Grant>(LOCK, &lock_for("bob")).await;
    let error = outcome.err().context("two owners have the lock")?;
    assert_eq!((error.code, error.applied), (Code::DeadlineExceeded, Applied::Unknown));
    let ticket_of = |owner: &str| Ticket { lock: "door".to_owned(), owner: owner.to_owned() };
    client.write::<Unlocked>("queue.v1.Queue/Unlock", &ticket_of("bob")).await?;
    assert_eq!(client.host(), host_before);

    let waiting_client = client.with_waiting(4 * PATIENCE);
    let request = lock_for("cy");
    let waiter = tokio::spawn(async move { waiting_client.write::<Grant>(LOCK, &request).await });
    until("an owner that waits", PATIENCE, async || {
        let request = HolderRequest { lock: "door".to_owned() };
        let holder: HolderReply = client.read("queue.v1.Queue/Holder", &request).await?;
        ensure!(holder.waiting == 1, "{holder:?}");
        Ok(())
    })
    .await?;
    cluster.kill(leader)?;
    client.write::<Unlocked>("queue.v1.Queue/Unlock", &ticket_of("ada")).await?;
    let second_grant = waiter.await??;
    ensure!(second_grant.index > first_grant.index, "{first_grant:?}, then {second_grant:?}");
    cluster.passed()
}
