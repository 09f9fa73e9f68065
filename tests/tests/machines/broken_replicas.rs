//! Calls of a machine of which one replica cannot start, has halted or hangs, through hosts that have to forward them.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use prost::Message as _;
use serde_json::Value;
use telegraft_modules::KV;
use telegraft_proto::{
    MACHINE_METADATA,
    kv::{GetReply, GetRequest, PutReply, PutRequest, kv_client::KvClient},
    v1::{Consistency, GetLimits, ListHosts, ReadCall, WriteCall, stream_call::Call},
};
use telegraft_tests::{
    client::{HostClient, decoded},
    cluster::Cluster,
    command::at,
    polling::{PATIENCE, until},
    stream::{self, CallStream},
};
use tonic::Request;

const PUT: &str = "kv.v1.Kv/Put";
const NAME: &str = "orders";

/// A cluster whose project has the machine [`NAME`].
struct Orders {
    cluster: Cluster,
    project: String,
    group: u64,
    voters: Vec<u64>,
}

impl Orders {
    async fn deployed(hosts: u64) -> Result<Self> {
        let mut cluster = Cluster::start().await?;
        for _ in 3..hosts {
            let id = cluster.join(1)?;
            until("the new host to be a member", PATIENCE, async || {
                let status = cluster.client(id)?.status(false).await?;
                ensure!(status.host_id == id && !status.machines.is_empty(), "{status:?}");
                Ok(())
            })
            .await?;
        }
        let folder = cluster.folder()?.join("project");
        fs::create_dir(&folder)?;
        fs::write(folder.join("kv.wasm"), KV)?;
        let mut orders = Self { cluster, project: folder.display().to_string(), group: 0, voters: Vec::new() };
        until("the first deployment", PATIENCE, async || orders.deploy(1, 0).await).await?;
        let listed = at(orders.cluster.client(1)?, &["machine", "list", NAME, "--json"]).await?.json()?;
        let machine = &listed["machines"][0];
        orders.group = machine["group"].as_u64().context("no group")?;
        orders.voters = machine["voters"].as_array().context("no voters")?.iter().filter_map(Value::as_u64).collect();
        Ok(orders)
    }

    async fn deploy(&self, host: u64, round: u64) -> Result<()> {
        let file = format!("name = 'shop'\nmachines.{NAME} = {{ module = 'kv.wasm', settings.round = '{round}' }}");
        fs::write(format!("{}/telegraft.toml", self.project), file)?;
        at(self.cluster.client(host)?, &["deploy", &self.project, "--json"]).await?.json().map(drop)
    }

    fn outsider(&self) -> Result<u64> {
        self.cluster.ids().into_iter().find(|id| !self.voters.contains(id)).context("all hosts have the machine")
    }

    /// Restarts a host with a file in place of the machine's folder, and waits until the two other replicas take
    /// writes.
    async fn break_replica(&mut self, id: u64) -> Result<()> {
        self.cluster.kill(id)?;
        let folder = self.cluster.host(id)?.data_dir().join(format!("machines/{}", self.group));
        if folder.exists() {
            fs::remove_dir_all(&folder)?;
        }
        fs::write(&folder, "")?;
        self.cluster.host_mut(id)?.start()?;
        until("the failed start", PATIENCE, async || {
            let machines = self.cluster.client(id)?.status(false).await?.machines;
            ensure!(machines.iter().any(|one| one.halted.contains("cannot be started")), "{machines:?}");
            // The host forwards calls only to peers that have connected to it.
            let hosts = self.cluster.client(id)?.cluster().hosts(ListHosts {}).await?.into_inner().hosts;
            let is_connected = |voter: &u64| hosts.iter().any(|one| one.host_id == *voter && one.connected);
            ensure!(self.voters.iter().all(is_connected), "{hosts:?}");
            Ok(())
        })
        .await?;
        for other in self.voters.iter().filter(|other| **other != id) {
            self.cluster.client(*other)?.write(put("ready"), PATIENCE).await?;
        }
        Ok(())
    }

    /// Restarts a host, so that it forgets which replicas have failed, and waits until it is connected to all others.
    async fn restart(&mut self, id: u64) -> Result<HostClient> {
        self.cluster.kill(id)?;
        self.cluster.host_mut(id)?.start()?;
        let host = self.cluster.client(id)?.clone();
        until("its connections", PATIENCE, async || {
            let hosts = host.cluster().hosts(ListHosts {}).await?.into_inner().hosts;
            ensure!(hosts.len() == self.cluster.ids().len() && hosts.iter().all(|one| one.connected), "{hosts:?}");
            at(&host, &["machine", "list", "--json"]).await?.json()
        })
        .await?;
        Ok(host)
    }
}

fn put_request(key: &str) -> PutRequest {
    PutRequest { key: key.to_owned(), value: "red".into() }
}

/// A write without a session, which a repetition would apply again.
fn put(key: &str) -> WriteCall {
    let payload = put_request(key).encode_to_vec().into();
    WriteCall { machine: NAME.to_owned(), method: PUT.to_owned(), payload, ..WriteCall::default() }
}

fn get(key: &str) -> ReadCall {
    ReadCall {
        machine: NAME.to_owned(),
        method: "kv.v1.Kv/Get".to_owned(),
        payload: GetRequest { key: key.to_owned() }.encode_to_vec().into(),
        consistency: Consistency::Linearizable.into(),
        ..ReadCall::default()
    }
}

fn for_machine<T>(message: T) -> Result<Request<T>> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(MACHINE_METADATA, NAME.parse()?);
    request.set_timeout(PATIENCE);
    Ok(request)
}

/// Makes one kind of call, without any retry.
async fn call_once(host: &HostClient, kind: &str) -> Result<()> {
    let mut native = KvClient::new(host.channel());
    match kind {
        "write" => ensure!(decoded::<PutReply>(host.request(put(kind), PATIENCE).await?)?.message.version == 1),
        "native write" => ensure!(native.put(for_machine(put_request(kind))?).await?.into_inner().version == 1),
        "read" => drop(host.query(get("ready"), PATIENCE).await?),
        "native read" => drop(native.get(for_machine(GetRequest { key: "ready".to_owned() })?).await?),
        "stream" => drop(CallStream::open(host).await?.call(stream::write(NAME, PUT, &put_request(kind), 1)).await??),
        _ => drop(host.machines().limits(GetLimits { machine: NAME.to_owned() }).await?),
    }
    Ok(())
}

const KINDS: [&str; 6] = ["read", "write", "native read", "native write", "stream", "command"];

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_call_passes_a_replica_that_cannot_start() -> Result<()> {
    let mut orders = Orders::deployed(4).await?;
    let outsider = orders.outsider()?;
    // A host without a replica asks this one first.
    let preferred = orders.voters[usize::try_from(outsider)? % orders.voters.len()];
    orders.break_replica(preferred).await?;
    for kind in KINDS {
        let host = orders.restart(outsider).await?;
        call_once(&host, kind).await.with_context(|| format!("the first {kind}"))?;
    }
    orders.deploy(outsider, 1).await?;
    orders.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_whose_own_replica_cannot_start_forwards_calls_and_deploys() -> Result<()> {
    let mut orders = Orders::deployed(3).await?;
    orders.break_replica(3).await?;
    for kind in KINDS.into_iter().filter(|kind| *kind != "command") {
        call_once(orders.cluster.client(3)?, kind).await.context(kind)?;
    }
    orders.deploy(3, 1).await?;
    orders.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_whose_own_replica_has_halted_forwards_the_calls_of_applications() -> Result<()> {
    let mut orders = Orders::deployed(3).await?;
    orders.cluster.kill(3)?;
    orders.cluster.host(3)?.simulate("crash_on = \"boom\"\ncrash_by = \"abort\"")?;
    orders.cluster.host_mut(3)?.start()?;
    orders.cluster.client(1)?.write(put("ready"), PATIENCE).await?;
    until("crashes to halt the machine", 3 * PATIENCE, async || {
        let host = orders.cluster.host_mut(3)?;
        if !host.is_running() {
            host.end();
            host.start()?;
        }
        orders.cluster.client(1)?.write(put("boom"), PATIENCE).await?;
        let machines = orders.cluster.client(3)?.status(false).await?.machines;
        ensure!(machines.iter().any(|one| one.machine == NAME && !one.halted.is_empty()), "{machines:?}");
        Ok(())
    })
    .await?;
    let host = orders.cluster.client(3)?.clone();
    until("a read", PATIENCE, async || call_once(&host, "read").await).await?;
    for kind in KINDS.into_iter().filter(|kind| *kind != "command") {
        call_once(&host, kind).await.context(kind)?;
    }
    CallStream::open(&host).await?.call(Call::Read(get("ready"))).await??;
    // An operator still learns of the halt.
    let refused = at(&host, &["setting", "set", "round=9", "--machine", NAME]).await?;
    ensure!(refused.stderr.contains("HALTED"), "{refused:?}");
    orders.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_passes_a_replica_that_hangs_and_a_write_of_unknown_outcome_is_not_repeated() -> Result<()> {
    let mut orders = Orders::deployed(4).await?;
    let outsider = orders.outsider()?;
    let host = orders.cluster.client(outsider)?.clone();
    for id in orders.voters.clone() {
        let key = format!("while {id} hangs");
        host.write(put("ready"), PATIENCE).await?;
        orders.cluster.host_mut(id)?.pause()?;
        let local_read = ReadCall { consistency: Consistency::Local.into(), ..get("ready") };
        let (read, written) = tokio::join!(host.query(local_read, PATIENCE), host.request(put(&key), PATIENCE));
        orders.cluster.host_mut(id)?.resume()?;
        // A follower may not have applied the key yet, which is an answer too.
        ensure!(read.as_ref().err().is_none_or(|status| status.code() == tonic::Code::NotFound), "{read:?}");
        host.write(put("ready"), PATIENCE).await?;
        let version = until("the key", PATIENCE, async || match host.query(get(&key), PATIENCE).await {
            Err(status) if status.code() == tonic::Code::NotFound => Ok(0),
            reply => Ok(decoded::<GetReply>(reply?)?.message.version),
        });
        let version = version.await?;
        ensure!(version == 1 || (version == 0 && written.is_err()), "version {version} after {written:?}");
    }
    orders.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_is_repeated_as_a_read_is_refused_if_its_method_is_a_write() -> Result<()> {
    let orders = Orders::deployed(3).await?;
    let host = orders.cluster.client(1)?;
    let mut repeated = for_machine(put_request("once"))?;
    repeated.metadata_mut().insert("telegraft-forwarded-read", "1".parse()?);
    let refusal = KvClient::new(host.channel()).put(repeated).await.err().context("the write was applied")?;
    ensure!(refusal.message().contains("another replica may have applied"), "{refusal:?}");
    ensure!(decoded::<PutReply>(host.write(put("once"), PATIENCE).await?)?.message.version == 1);
    orders.cluster.passed()
}
