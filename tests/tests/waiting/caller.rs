//! Generated stubs that send the same metadata with each call, the clusters that they call, and checks of their errors.

use std::{
    collections::HashMap,
    fmt::Debug,
    sync::atomic::{AtomicU64, Ordering},
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, bail, ensure};
use telegraft_proto::{
    MACHINE_METADATA,
    beacon::beacon_client::BeaconClient,
    kv::kv_client::KvClient,
    queue::{Grant, HolderReply, HolderRequest, Job, LockRequest, NewJob, Ticket, queue_client::QueueClient},
    v1::telegraft_client::TelegraftClient,
};
use telegraft_tests::{
    client::{HostClient, reason},
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, stretched, until},
};
use tokio::task::JoinHandle;
use tonic::{
    Code, Request, Response, Status, Streaming,
    metadata::AsciiMetadataValue,
    service::{Interceptor, interceptor::InterceptedService},
    transport::Channel,
};

/// A lease that no test outlasts.
pub const LONG_LEASE_MS: u32 = 600_000;

/// The machines of [`start_with_solo`]: one with a replica on each host, and one with a single replica.
pub const MACHINES: [&str; 2] = ["main", "solo"];

/// A call without a deadline has time to finish on a busy computer, and no checkpoint adds an entry to a log.
const TABLES: &str = "[requests]\ntimeout = \"30s\"\n[machine]\ndigest_interval = \"1h\"\n";

/// A call that runs while the test continues.
pub type PendingCall<T> = JoinHandle<Result<Response<T>, Status>>;

type Transport = InterceptedService<Channel, Caller>;

/// A client of one machine through one host.
#[derive(Clone)]
pub struct Caller {
    /// Names the machine and the host. It also serves as a key that no other caller uses.
    pub name: String,
    channel: Channel,
    metadata: Vec<(&'static str, String)>,
}

impl Interceptor for Caller {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (key, text) in &self.metadata {
            let value: AsciiMetadataValue = text.parse().map_err(|_| Status::internal("metadata must be ASCII"))?;
            request.metadata_mut().insert(*key, value);
        }
        Ok(request)
    }
}

impl Caller {
    pub fn new(host: &HostClient, machine: &str) -> Self {
        Self {
            name: format!("{machine}-through-{}", host.address().port()),
            channel: host.channel(),
            metadata: vec![(MACHINE_METADATA, machine.to_owned())],
        }
    }

    /// The same caller, on the same connection, with further metadata.
    pub fn with(&self, key: &'static str, value: impl ToString) -> Self {
        let mut caller = self.clone();
        caller.metadata.push((key, value.to_string()));
        caller
    }

    /// A caller whose writes are all attempts of this client's first one.
    pub fn in_session(&self, client_id: &str) -> Self {
        self.with("telegraft-client-id", client_id).with("telegraft-request-id", 1)
    }

    /// A caller for one new write. It has a session, so that its host repeats it after an election.
    pub fn in_new_session(&self) -> Self {
        static SESSIONS: AtomicU64 = AtomicU64::new(0);
        self.in_session(&format!("session-{}", SESSIONS.fetch_add(1, Ordering::Relaxed)))
    }

    pub fn beacon(&self) -> BeaconClient<Transport> {
        BeaconClient::with_interceptor(self.channel.clone(), self.clone())
    }

    pub fn kv(&self) -> KvClient<Transport> {
        KvClient::with_interceptor(self.channel.clone(), self.clone())
    }

    pub fn queue(&self) -> QueueClient<Transport> {
        QueueClient::with_interceptor(self.channel.clone(), self.clone())
    }

    pub fn telegraft(&self) -> TelegraftClient<Transport> {
        TelegraftClient::with_interceptor(self.channel.clone(), self.clone())
    }

    /// Asks for a lock with a long lease and without a deadline.
    pub fn begin_lock(&self, lock: &str, owner: &str) -> PendingCall<Grant> {
        let request = LockRequest { lock: lock.to_owned(), owner: owner.to_owned(), lease_ms: LONG_LEASE_MS };
        let mut queue = self.queue();
        tokio::spawn(async move { queue.lock(request).await })
    }

    /// Takes a lock that is free.
    pub async fn lock(&self, lock: &str, owner: &str) -> Result<Grant> {
        Ok(outcome(self.in_new_session().begin_lock(lock, owner)).await??.into_inner())
    }

    /// Gives up a lock, and returns the index of that write.
    pub async fn unlock(&self, lock: &str, owner: &str) -> Result<u64> {
        index_of(&self.in_new_session().queue().unlock(ticket(lock, owner)).await?)
    }

    pub async fn holder(&self, lock: &str) -> Result<HolderReply, Status> {
        Ok(self.queue().holder(HolderRequest { lock: lock.to_owned() }).await?.into_inner())
    }

    /// Waits until so many owners wait for a lock.
    pub async fn until_waiting(&self, lock: &str, owners: u32) -> Result<()> {
        until("owners that wait", PATIENCE, async || {
            let holder = self.holder(lock).await?;
            ensure!(holder.waiting == owners, "{holder:?}");
            Ok(())
        })
        .await
    }

    pub async fn enqueue(&self) -> Result<Job> {
        Ok(self.in_new_session().queue().enqueue(NewJob::default()).await?.into_inner())
    }
}

pub fn ticket(lock: &str, owner: &str) -> Ticket {
    Ticket { lock: lock.to_owned(), owner: owner.to_owned() }
}

/// The plan of a cluster with so many hosts.
pub fn plan(hosts: u64) -> Plan {
    Plan { hosts, tables: TABLES.to_owned(), ..Plan::default() }
}

/// Starts a cluster whose machine `main` has this module.
pub async fn start(plan: Plan, module: &[u8]) -> Result<Cluster> {
    let mut cluster = Cluster::start_with(plan).await?;
    cluster.install(module).await?;
    Ok(cluster)
}

/// Starts a cluster in which both [`MACHINES`] have this module.
pub async fn start_with_solo(plan: Plan, module: &[u8]) -> Result<Cluster> {
    let cluster = start(plan, module).await?;
    let create = ["--json", "machine", "create", "solo", "--replicas", "1", "--from", "main"];
    at(cluster.client(1)?, &create).await?.json()?;
    Ok(cluster)
}

/// A caller at each host. For both [`MACHINES`], these are leaders, followers, and hosts without a replica.
pub fn callers(cluster: &Cluster, machine: &str) -> Vec<Caller> {
    cluster.clients().iter().map(|host| Caller::new(host, machine)).collect()
}

/// Waits for the end of a call.
pub async fn outcome<T>(call: PendingCall<T>) -> Result<Result<Response<T>, Status>> {
    Ok(tokio::time::timeout(stretched(PATIENCE), call).await.context("the call does not end")??)
}

/// Waits for a stream's next message, its end, or its failure.
pub async fn next_item<T>(stream: &mut Streaming<T>) -> Result<Result<Option<T>, Status>> {
    tokio::time::timeout(stretched(PATIENCE), stream.message()).await.context("the stream is silent")
}

/// Waits for a stream's next message.
pub async fn next_message<T>(stream: &mut Streaming<T>) -> Result<T> {
    next_item(stream).await??.context("the stream has ended")
}

/// The log index in a reply's metadata.
pub fn index_of<T>(response: &Response<T>) -> Result<u64> {
    Ok(response.metadata().get("telegraft-index").context("the reply has no index")?.to_str()?.parse()?)
}

/// Checks that a host has failed a call with this code. Returns its ErrorInfo's metadata, and its reason as `reason`.
pub fn failure<T: Debug>(result: Result<T, Status>, code: Code) -> Result<HashMap<String, String>> {
    let status = match result {
        Ok(reply) => bail!("expected {code:?}, but got {reply:?}"),
        Err(status) => status,
    };
    ensure!(status.code() == code, "expected {code:?}, but got {status:?}");
    let (name, mut metadata) = reason(&status).with_context(|| format!("no ErrorInfo in {status:?}"))?;
    metadata.insert("reason".to_owned(), name);
    Ok(metadata)
}

/// This computer's time, in microseconds since the Unix epoch.
pub fn now_us() -> Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros().try_into()?)
}
