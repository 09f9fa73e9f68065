//! The clients of a round: they read and write a few keys of both machines through all hosts, and record what they see.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use fastrand::Rng;
use prost::Message;
use telegraft_linearizability::{
    Call,
    kv::{KvOp, KvRet},
};
use telegraft_proto::{
    kv::{CompareAndSetRequest, DeleteReply, DeleteRequest, GetReply, GetRequest, PutReply, PutRequest},
    v1::{Consistency, ReadCall, WriteCall},
};
use telegraft_tests::{
    client::{ATTEMPT, HostClient, Session, decoded, reason},
    kv::{PUT, Record},
    polling::{PATIENCE, until},
};
use tokio::{task::JoinSet, time::Instant};
use tonic::{Code, Status};

/// Name of the machine that every host has.
pub const MAIN: &str = "main";
/// Name of the machine that is created in addition to `main`.
pub const SECOND: &str = "second";
/// The machines that clients call.
pub const MACHINES: [&str; 2] = [MAIN, SECOND];
/// Keys that are written once each, and never again, begin with this.
pub const WRITTEN_ONCE: &str = "once/";

/// Number of concurrent clients.
const CLIENTS: u64 = 8;
/// Number of keys in each machine that the clients share.
const KEYS: u64 = 5;
/// Longest pause between two operations of a client, in milliseconds.
const THINK_MS: u64 = 20;
/// How long a client repeats a write with a session. After that the outcome is unknown.
const WRITE: Duration = Duration::from_secs(12);

/// A key, with the name of its machine.
pub type Key = (String, String);

/// The operations on the shared keys.
type KeyRecord = Arc<Record<(Key, KvOp), KvRet>>;

/// What the clients of a round have seen.
pub struct Observed {
    pub record: KeyRecord,
    /// The keys that were written once, with their values. All of these writes were acknowledged.
    pub written_once: Vec<(Key, Bytes)>,
    /// Number of reads without an answer.
    pub unanswered: usize,
}

/// The running clients.
pub struct Load {
    record: KeyRecord,
    stop: Arc<AtomicBool>,
    answers: Arc<AtomicU64>,
    clients: JoinSet<Client>,
}

impl Load {
    /// Starts the clients. What they request is drawn from the seed.
    pub fn start(hosts: &[HostClient], seed: u64) -> Self {
        let record = Arc::new(Record::new(Instant::now()));
        let mut clients = JoinSet::new();
        let (stop, answers) = <(Arc<AtomicBool>, Arc<AtomicU64>)>::default();
        for number in 0..CLIENTS {
            let client = Client {
                number,
                record: Arc::clone(&record),
                rng: Rng::with_seed(seed ^ ((number + 1) << 40)),
                hosts: hosts.to_vec(),
                sessions: MACHINES.map(|machine| Session::with_machine("faults", machine)),
                answers: Arc::clone(&answers),
                last_read: BTreeMap::new(),
                written_once: Vec::new(),
                unanswered: 0,
            };
            clients.spawn(client.run(Arc::clone(&stop)));
        }
        Self { record, stop, answers, clients }
    }

    /// The time since the clients began.
    pub fn elapsed(&self) -> Duration {
        self.record.now()
    }

    /// Waits until more operations are answered.
    ///
    /// # Errors
    ///
    /// If it takes too long.
    pub async fn until_served(&self) -> Result<()> {
        let before = self.answers.load(Relaxed);
        until("the cluster to serve its clients", PATIENCE, async || {
            let answers = self.answers.load(Relaxed) - before;
            ensure!(answers > 4 * CLIENTS, "{answers} answers");
            Ok(())
        })
        .await
    }

    /// Stops the clients, and reads all shared keys through every host.
    ///
    /// # Errors
    ///
    /// If a host does not answer.
    pub async fn end(mut self) -> Result<Observed> {
        self.stop.store(true, Relaxed);
        let mut observed = Observed { record: self.record, written_once: Vec::new(), unanswered: 0 };
        let mut last = None;
        while let Some(client) = self.clients.join_next().await {
            let mut client = client?;
            observed.unanswered += client.unanswered;
            observed.written_once.append(&mut client.written_once);
            last = Some(client);
        }
        let Some(mut reader) = last else { return Ok(observed) };
        for host in reader.hosts.clone() {
            for machine in 0..MACHINES.len() {
                for key in 0..KEYS {
                    until("a read of the final state", PATIENCE, async || {
                        let is_answered = reader.get(&host, machine, name(key)).await;
                        ensure!(is_answered, "{} does not answer", host.address());
                        Ok(())
                    })
                    .await?;
                }
            }
        }
        Ok(observed)
    }
}

/// One client: it waits for each answer before the next operation.
struct Client {
    number: u64,
    record: KeyRecord,
    rng: Rng,
    hosts: Vec<HostClient>,
    /// One for each machine.
    sessions: [Session; MACHINES.len()],
    answers: Arc<AtomicU64>,
    /// What its last read of each key of each machine has found.
    last_read: BTreeMap<(usize, String), Option<Bytes>>,
    written_once: Vec<(Key, Bytes)>,
    unanswered: usize,
}

impl Client {
    async fn run(mut self, stop: Arc<AtomicBool>) -> Self {
        for count in 0_u64.. {
            if stop.load(Relaxed) {
                break;
            }
            let machine = self.rng.usize(..MACHINES.len());
            let key = name(self.rng.u64(..KEYS));
            let value = Bytes::from(format!("{}.{count}", self.number));
            match self.rng.u8(..10) {
                0..4 => {
                    let host = self.hosts[self.rng.usize(..self.hosts.len())].clone();
                    self.get(&host, machine, key).await;
                }
                4 => self.write_once(machine, value).await,
                5 => self.put_without_session(machine, key, value).await,
                6 => self.delete(machine, key).await,
                7 => self.compare_and_set(machine, key, value).await,
                _ => self.put(machine, key, value).await,
            }
            tokio::time::sleep(Duration::from_millis(self.rng.u64(..THINK_MS))).await;
        }
        self
    }

    fn begin(&self, machine: usize, key: &str, op: KvOp) -> Call {
        self.record.begin(self.number, ((MACHINES[machine].to_owned(), key.to_owned()), op))
    }

    /// Records the answer to an operation. Without one, its outcome stays unknown.
    fn answered(&self, call: Call, ret: Option<KvRet>) {
        if ret.is_some() {
            self.answers.fetch_add(1, Relaxed);
            self.record.end(call, ret);
        }
    }

    /// Sends a write with a session, through one host after the other.
    async fn write<T: Message + Default>(
        &mut self,
        machine: usize,
        method: &str,
        request: &impl Message,
    ) -> Result<T, Status> {
        let first = self.rng.usize(..self.hosts.len());
        let answer = self.sessions[machine].write(&self.hosts, first, method, request, WRITE).await;
        answer.map(|answer| answer.message)
    }

    /// Returns whether the host has answered.
    async fn get(&mut self, host: &HostClient, machine: usize, key: String) -> bool {
        let call = self.begin(machine, &key, KvOp::Get);
        let Ok(found) = read(host, MACHINES[machine], &key, ATTEMPT).await else {
            self.record.end(call, None);
            self.unanswered += 1;
            return false;
        };
        self.last_read.insert((machine, key), found.as_ref().map(|reply| reply.value.clone()));
        self.answered(call, Some(found.map_or(KvRet::Value(None), |reply| KvRet::value(reply.value, reply.version))));
        true
    }

    async fn put(&mut self, machine: usize, key: String, value: Bytes) {
        let call = self.begin(machine, &key, KvOp::put(value.clone()));
        let reply = self.write::<PutReply>(machine, PUT, &PutRequest { key, value }).await;
        self.answered(call, reply.ok().map(|reply| KvRet::Version(reply.version)));
    }

    async fn delete(&mut self, machine: usize, key: String) {
        let call = self.begin(machine, &key, KvOp::Delete);
        let reply = self.write::<DeleteReply>(machine, "kv.v1.Kv/Delete", &DeleteRequest { key }).await;
        self.answered(call, reply.ok().map(|reply| KvRet::Existed(reply.existed)));
    }

    /// Replaces the value that this client has seen last.
    async fn compare_and_set(&mut self, machine: usize, key: String, value: Bytes) {
        let expected = self.last_read.get(&(machine, key.clone())).cloned().flatten();
        let call = self.begin(machine, &key, KvOp::compare_and_set(expected.as_deref(), &value));
        let request = CompareAndSetRequest { key, expected, value };
        let reply = match self.write::<PutReply>(machine, "kv.v1.Kv/CompareAndSet", &request).await {
            Ok(reply) => Some(KvRet::Version(reply.version)),
            Err(status) => is_rejection(&status, Code::FailedPrecondition).then_some(KvRet::Refused),
        };
        self.answered(call, reply);
    }

    async fn put_without_session(&mut self, machine: usize, key: String, value: Bytes) {
        let call = self.begin(machine, &key, KvOp::put(value.clone()));
        let host = &self.hosts[self.rng.usize(..self.hosts.len())];
        match put_plainly(host, MACHINES[machine], &PutRequest { key, value }, ATTEMPT).await {
            Ok(None) => self.record.end(call, None),
            version => self.answered(call, version.ok().flatten().map(KvRet::Version)),
        }
    }

    /// Writes a key that no other operation writes.
    async fn write_once(&mut self, machine: usize, value: Bytes) {
        let key = format!("{WRITTEN_ONCE}{}", String::from_utf8_lossy(&value));
        let request = PutRequest { key: key.clone(), value: value.clone() };
        if self.write::<PutReply>(machine, PUT, &request).await.is_ok() {
            self.answers.fetch_add(1, Relaxed);
            self.written_once.push(((MACHINES[machine].to_owned(), key), value));
        }
    }
}

fn name(key: u64) -> String {
    format!("k{key}")
}

/// Reads a key linearizably, in one attempt and without an origin. Returns `None` if it has no value.
pub async fn read(host: &HostClient, machine: &str, key: &str, within: Duration) -> Result<Option<GetReply>, Status> {
    let call = ReadCall {
        machine: machine.to_owned(),
        method: "kv.v1.Kv/Get".to_owned(),
        payload: GetRequest { key: key.to_owned() }.encode_to_vec().into(),
        consistency: Consistency::Linearizable.into(),
        ..ReadCall::default()
    };
    match host.query(call, within).await.and_then(decoded::<GetReply>) {
        Ok(answer) => Ok(Some(answer.message)),
        Err(status) if is_rejection(&status, Code::NotFound) => Ok(None),
        Err(status) => Err(status),
    }
}

/// Sends a write once, without a session or an origin. Returns the key's new version, or `None` if the host says that
/// the write was not applied, and will not be. If it was nevertheless, the versions of later writes show it.
pub async fn put_plainly(
    host: &HostClient,
    machine: &str,
    request: &PutRequest,
    within: Duration,
) -> Result<Option<u64>, Status> {
    let machine = machine.to_owned();
    let payload = request.encode_to_vec().into();
    let call = WriteCall { machine, method: PUT.to_owned(), payload, ..WriteCall::default() };
    match host.request(call, within).await.and_then(decoded::<PutReply>) {
        Ok(answer) => Ok(Some(answer.message.version)),
        Err(status) if is_not_applied(&status) => Ok(None),
        Err(status) => Err(status),
    }
}

/// Whether the module itself has refused the call, with this code.
fn is_rejection(status: &Status, code: Code) -> bool {
    status.code() == code && reason(status).is_some_and(|(reason, _)| reason == "REJECTED")
}

fn is_not_applied(status: &Status) -> bool {
    reason(status).is_some_and(|(_, metadata)| metadata.get("applied").is_some_and(|applied| applied == "no"))
}
