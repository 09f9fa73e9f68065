//! The clients of a round: they read and write a few keys of both machines through all hosts, and record what they see.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use fastrand::Rng;
use prost::Message;
use telegraft_linearizability::{
    History,
    kv::{KvOp, KvRet},
};
use telegraft_proto::{
    kv::{CompareAndSetRequest, DeleteReply, DeleteRequest, GetReply, GetRequest, PutReply, PutRequest},
    v1::{Consistency, ReadCall, WriteCall},
};
use telegraft_tests::{
    client::{ATTEMPT, HostClient, Session, decoded, reason},
    polling::{PATIENCE, until},
};
use tokio::task::JoinSet;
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

/// An operation on a key, its call and, if there was an answer, its return; in microseconds since the round began.
type Seen = (Key, KvOp, u64, Option<(KvRet, u64)>);

/// What the clients of a round have seen.
#[derive(Default)]
pub struct Observed {
    /// The operations on the shared keys.
    pub history: History<(Key, KvOp), KvRet>,
    /// The keys that were written once, with their values. All of these writes were acknowledged.
    pub written_once: Vec<(Key, Bytes)>,
    /// Number of writes whose outcome is unknown.
    pub unknown: usize,
    /// Number of reads without an answer.
    pub unanswered: usize,
}

/// The running clients.
pub struct Load {
    begun: Instant,
    stop: Arc<AtomicBool>,
    answers: Arc<AtomicU64>,
    clients: JoinSet<Client>,
}

impl Load {
    /// Starts the clients. What they request is drawn from the seed.
    pub fn start(hosts: &[HostClient], seed: u64) -> Self {
        let (begun, mut clients) = (Instant::now(), JoinSet::new());
        let (stop, answers) = <(Arc<AtomicBool>, Arc<AtomicU64>)>::default();
        for number in 0..CLIENTS {
            let client = Client {
                number,
                begun,
                rng: Rng::with_seed(seed ^ ((number + 1) << 40)),
                hosts: hosts.to_vec(),
                sessions: MACHINES.map(|machine| Session::with_machine("faults", machine)),
                answers: Arc::clone(&answers),
                seen: Vec::new(),
                written_once: Vec::new(),
                unanswered: 0,
            };
            clients.spawn(client.run(Arc::clone(&stop)));
        }
        Self { begun, stop, answers, clients }
    }

    /// The time since the clients began.
    pub fn elapsed(&self) -> Duration {
        self.begun.elapsed()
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
        let mut observed = Observed::default();
        let mut last = None;
        while let Some(client) = self.clients.join_next().await {
            let mut client = client?;
            observed.unanswered += client.unanswered;
            observed.written_once.append(&mut client.written_once);
            observed.add(client.number, std::mem::take(&mut client.seen));
            last = Some(client);
        }
        let Some(mut reader) = last else { return Ok(observed) };
        for host in reader.hosts.clone() {
            for machine in 0..MACHINES.len() {
                for key in 0..KEYS {
                    until("a read of the final state", PATIENCE, async || {
                        let before = reader.seen.len();
                        reader.get(&host, machine, name(key)).await;
                        ensure!(reader.seen.len() > before, "{} does not answer", host.address());
                        Ok(())
                    })
                    .await?;
                }
            }
        }
        observed.add(CLIENTS, reader.seen);
        Ok(observed)
    }
}

impl Observed {
    fn add(&mut self, client: u64, seen: Vec<Seen>) {
        for (key, op, called, returned) in seen {
            self.unknown += usize::from(returned.is_none());
            self.history.push(client, (key, op), called, returned);
        }
    }
}

/// One client: it waits for each answer before the next operation.
struct Client {
    number: u64,
    begun: Instant,
    rng: Rng,
    hosts: Vec<HostClient>,
    /// One for each machine.
    sessions: [Session; MACHINES.len()],
    answers: Arc<AtomicU64>,
    seen: Vec<Seen>,
    written_once: Vec<(Key, Bytes)>,
    unanswered: usize,
}

impl Client {
    async fn run(mut self, stop: Arc<AtomicBool>) -> Self {
        for count in 0_u64.. {
            if stop.load(Relaxed) {
                break;
            }
            let (machine, key) = (self.rng.usize(..MACHINES.len()), name(self.rng.u64(..KEYS)));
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

    fn now(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Records an operation that was called at `called`, and has just returned.
    fn record(&mut self, machine: usize, key: String, op: KvOp, called: u64, ret: Option<KvRet>) {
        self.answers.fetch_add(u64::from(ret.is_some()), Relaxed);
        let now = self.now();
        self.seen.push(((MACHINES[machine].to_owned(), key), op, called, ret.map(|ret| (ret, now))));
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

    async fn get(&mut self, host: &HostClient, machine: usize, key: String) {
        let called = self.now();
        let read = ReadCall {
            machine: MACHINES[machine].to_owned(),
            method: "kv.v1.Kv/Get".to_owned(),
            payload: GetRequest { key: key.clone() }.encode_to_vec().into(),
            consistency: Consistency::Linearizable.into(),
            min_index: 0,
            origin: String::new(),
        };
        let reply = host.query(read, ATTEMPT).await.and_then(decoded::<GetReply>);
        let seen = match reply.map(|answer| answer.message) {
            Ok(GetReply { value, version }) => KvRet::value(value, version),
            Err(status) if is_rejection(&status, Code::NotFound) => KvRet::Value(None),
            Err(_) => {
                self.unanswered += 1;
                return;
            }
        };
        self.record(machine, key, KvOp::Get, called, Some(seen));
    }

    async fn put(&mut self, machine: usize, key: String, value: Bytes) {
        let called = self.now();
        let request = PutRequest { key: key.clone(), value: value.clone() };
        let reply = self.write::<PutReply>(machine, "kv.v1.Kv/Put", &request).await;
        self.record(machine, key, KvOp::put(value), called, reply.ok().map(|reply| KvRet::Version(reply.version)));
    }

    async fn delete(&mut self, machine: usize, key: String) {
        let called = self.now();
        let request = DeleteRequest { key: key.clone() };
        let reply = self.write::<DeleteReply>(machine, "kv.v1.Kv/Delete", &request).await;
        self.record(machine, key, KvOp::Delete, called, reply.ok().map(|reply| KvRet::Existed(reply.existed)));
    }

    /// Replaces the value that this client has seen last.
    async fn compare_and_set(&mut self, machine: usize, key: String, value: Bytes) {
        let called = self.now();
        let is_it = |(name, key_seen): &Key| name == MACHINES[machine] && *key_seen == key;
        let last = self.seen.iter().rev().find_map(|(key, op, _, returned)| match (op, returned) {
            (KvOp::Get, Some((KvRet::Value(value), _))) if is_it(key) => Some(value.as_ref().map(|(value, _)| value)),
            _ => None,
        });
        let expected = last.flatten().map(|value| Bytes::copy_from_slice(value));
        let op = KvOp::compare_and_set(expected.as_deref(), &value);
        let request = CompareAndSetRequest { key: key.clone(), expected, value };
        let reply = match self.write::<PutReply>(machine, "kv.v1.Kv/CompareAndSet", &request).await {
            Ok(reply) => Some(KvRet::Version(reply.version)),
            Err(status) => is_rejection(&status, Code::FailedPrecondition).then_some(KvRet::Refused),
        };
        self.record(machine, key, op, called, reply);
    }

    /// Sends a write once, without a session. Hosts say whether a write that failed may have been applied.
    async fn put_without_session(&mut self, machine: usize, key: String, value: Bytes) {
        let called = self.now();
        let call = WriteCall {
            machine: MACHINES[machine].to_owned(),
            method: "kv.v1.Kv/Put".to_owned(),
            payload: PutRequest { key: key.clone(), value: value.clone() }.encode_to_vec().into(),
            ..WriteCall::default()
        };
        let host = &self.hosts[self.rng.usize(..self.hosts.len())];
        let ret = match host.request(call, ATTEMPT).await.and_then(decoded::<PutReply>) {
            Ok(answer) => Some(KvRet::Version(answer.message.version)),
            // If it was applied nevertheless, the versions of later writes show it.
            Err(status) if is_not_applied(&status) => return,
            Err(_) => None,
        };
        self.record(machine, key, KvOp::put(value), called, ret);
    }

    /// Writes a key that no other operation writes.
    async fn write_once(&mut self, machine: usize, value: Bytes) {
        let key = format!("{WRITTEN_ONCE}{}", String::from_utf8_lossy(&value));
        let request = PutRequest { key: key.clone(), value: value.clone() };
        if self.write::<PutReply>(machine, "kv.v1.Kv/Put", &request).await.is_ok() {
            self.answers.fetch_add(1, Relaxed);
            self.written_once.push(((MACHINES[machine].to_owned(), key), value));
        }
    }
}

fn name(key: u64) -> String {
    format!("k{key}")
}

/// Whether the module itself has refused the call, with this code.
pub fn is_rejection(status: &Status, code: Code) -> bool {
    status.code() == code && reason(status).is_some_and(|(reason, _)| reason == "REJECTED")
}

/// Whether the host says that the write was not applied, and will not be.
pub fn is_not_applied(status: &Status) -> bool {
    reason(status).is_some_and(|(_, metadata)| metadata.get("applied").is_some_and(|applied| applied == "no"))
}
