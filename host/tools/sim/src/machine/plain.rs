//! A plain in-memory machine, for worlds without a guest: the commands of the key-value module (`kv.v1`) with the
//! outcomes of that module, and the sessions of the real machine. Module uploads and activations are accepted and have
//! no effect: the key-value store is always active.
//!
//! The state outlives its process: a [`PlainDisk`] shares it with the running machine. For each commit that is not
//! durable, the values that it replaced are recorded as undo information. So neither a commit nor a power loss copies
//! the state.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use telegraft_machine::{CLIENT_ID_BYTES_MAX, SESSION_ENTRIES};
use telegraft_ports::{Cause, Code, Machine, MachineFault, Outcome, Rejection};
use telegraft_proto::{
    internal::{Call, Caller, Command, command::Body},
    kv,
};
use telegraft_raft::{Entry, EntryKind, Index, Snapshot, SnapshotMeta};

use super::{MachineDisk, RunningMachine};

mod snapshot;

/// Maximum length of a key, in bytes.
const KEY_BYTES_MAX: usize = 1_024;

/// Maximum length of a value, in bytes.
const VALUE_BYTES_MAX: usize = 65_536;

/// The disk of a plain machine, which holds its state.
#[derive(Debug, Default)]
pub struct PlainDisk {
    state: Arc<Mutex<State>>,
}

/// A plain machine's process.
struct PlainMachine {
    state: Arc<Mutex<State>>,
}

/// A hash of one item of the state, or the sum of such hashes.
type StateHash = u64;

#[derive(Clone, Debug)]
struct StoredValue {
    version: u64,
    value: Bytes,
    /// Hash of the pair's key, version and value.
    hash: StateHash,
}

/// The stored reply to a session's request.
#[derive(Clone, Debug)]
struct StoredReply {
    /// The index of the entry that was answered.
    index: Index,
    client: Arc<str>,
    request: u64,
    /// Hash of the request.
    call_hash: StateHash,
    outcome: Outcome,
    /// Hash of all other fields.
    hash: StateHash,
}

#[derive(Debug, Default)]
struct State {
    applied: Index,
    /// The sum of the hashes of all pairs and stored replies. It does not depend on the history, and an entry changes
    /// it only by what the entry changes in the state.
    digest: StateHash,
    pairs: BTreeMap<String, StoredValue>,
    /// The stored replies, oldest first.
    stored_replies: VecDeque<StoredReply>,
    /// Indexes of stored replies by client and request. Never iterated.
    by_request: HashMap<(Arc<str>, u64), Index>,
    restored_from: Option<SnapshotMeta>,
    /// The commits since the newest durable state.
    commits: Vec<Commit>,
    undo: Vec<Undo>,
}

/// A commit that is not durable yet.
#[derive(Debug)]
struct Commit {
    /// The applied index before the commit.
    applied: Index,
    digest: StateHash,
    /// Where the commit's undo information begins.
    undo: usize,
}

/// Undo information of one change.
#[derive(Debug)]
enum Undo {
    /// The previous value of a key, or its absence.
    Pair(String, Option<StoredValue>),
    /// The newest stored reply must be removed.
    Remembered,
    /// The oldest stored reply, which must be restored.
    Forgotten(StoredReply),
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock()
}

impl MachineDisk for PlainDisk {
    fn open(&mut self) -> Result<Box<dyn RunningMachine>, MachineFault> {
        Ok(Box::new(PlainMachine { state: Arc::clone(&self.state) }))
    }

    fn lose_power(&mut self, rng: &mut fastrand::Rng) {
        let mut state = lock(&self.state);
        // A commit that is only partly on the disk is lost entirely, as in SQLite's write-ahead log.
        let kept = rng.usize(..=state.commits.len());
        state.undo_to(kept);
        state.make_durable();
    }
}

impl Machine for PlainMachine {
    fn applied_index(&self) -> Index {
        lock(&self.state).applied
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, MachineFault> {
        lock(&self.state).apply(entries)
    }

    fn make_durable(&mut self) -> Result<Index, MachineFault> {
        let mut state = lock(&self.state);
        state.make_durable();
        Ok(state.applied)
    }

    fn restore(&mut self, snapshot: &Snapshot) -> Result<(), MachineFault> {
        let mut state = lock(&self.state);
        if snapshot.meta.index <= state.applied {
            return Ok(());
        }
        let mut restored = State::decode(&snapshot.data)
            .ok_or_else(|| MachineFault::new("the snapshot's bytes are not a plain machine's state"))?;
        if restored.applied != snapshot.meta.index {
            let declared_index = snapshot.meta.index;
            let actual_index = restored.applied;
            return Err(MachineFault::new(format!(
                "the snapshot at index {declared_index} holds a state at index {actual_index}"
            )));
        }
        restored.restored_from = Some(snapshot.meta.clone());
        *state = restored;
        Ok(())
    }

    fn restored_from(&self) -> Option<SnapshotMeta> {
        lock(&self.state).restored_from.clone()
    }
}

impl RunningMachine for PlainMachine {
    fn query(&mut self, method: &str, payload: &[u8], _: Option<&Caller>) -> Result<(Index, Outcome), MachineFault> {
        let state = lock(&self.state);
        let outcome = match method {
            "kv.v1.Kv/Get" => call_handler(payload, |request: kv::GetRequest| state.get(&request)),
            _ => Err(unknown_method("queries", method)),
        };
        Ok((state.applied, outcome))
    }

    fn state_digest(&mut self) -> Result<(Index, String), MachineFault> {
        let state = lock(&self.state);
        Ok((state.applied, format!("{:016x}", state.digest)))
    }

    fn pack_snapshot(&mut self) -> Result<Option<Bytes>, MachineFault> {
        Ok(Some(lock(&self.state).encode()))
    }
}

impl State {
    /// Applies a batch of entries as one commit. Entries that are already applied are skipped, with an empty reply.
    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, MachineFault> {
        let commit = Commit { applied: self.applied, digest: self.digest, undo: self.undo.len() };
        let skipped_count = entries.iter().take_while(|entry| entry.index <= commit.applied).count();
        let new_entries = entries.get(skipped_count..).unwrap_or_default();
        if let Some((entry, expected_index)) =
            new_entries.iter().zip(commit.applied + 1..).find(|(entry, expected_index)| entry.index != *expected_index)
        {
            let index = entry.index;
            return Err(MachineFault::new(format!("entry {index} was handed in where entry {expected_index} is due")));
        }
        let mut outcomes = vec![Ok(Bytes::new()); skipped_count];
        outcomes.reserve_exact(new_entries.len());
        for entry in new_entries {
            outcomes.push(self.apply_entry(entry));
            self.applied = entry.index;
            self.expire_stored_replies();
        }
        if !new_entries.is_empty() {
            self.commits.push(commit);
        }
        Ok(outcomes)
    }

    /// Applies one entry. A request that its session has seen before gets the stored reply, and does not run again.
    fn apply_entry(&mut self, entry: &Entry) -> Outcome {
        if entry.kind != EntryKind::Normal || entry.data.is_empty() {
            return Ok(Bytes::new());
        }
        let Ok(command) = Command::decode(entry.data.clone()) else {
            return Err(Cause::MalformedEntry.into());
        };
        let Some(body) = command.body else {
            return Err(Cause::EmptyCommand.into());
        };
        let client = command.client_id.as_str();
        let request = command.request_id;
        if client.is_empty() {
            return self.run_command(body);
        }
        if client.len() > CLIENT_ID_BYTES_MAX {
            let bytes = client.len() as u64;
            let max = CLIENT_ID_BYTES_MAX as u64;
            return Err(Cause::ClientIdTooLong { bytes, max }.into());
        }
        let call_hash = body_hash(&body);
        let key = (Arc::from(client), request);
        if let Some(first_index) = self.by_request.get(&key)
            && let Some(stored) = self.stored_reply_at(*first_index)
        {
            if stored.call_hash == call_hash {
                return stored.outcome.clone();
            }
            return Err(Cause::RequestReused { client: client.to_owned(), request, first: *first_index }.into());
        }
        let outcome = self.run_command(body);
        let remembered = StoredReply::new(entry.index, Arc::clone(&key.0), request, call_hash, outcome.clone());
        self.digest = self.digest.wrapping_add(remembered.hash);
        self.stored_replies.push_back(remembered);
        self.by_request.insert(key, entry.index);
        self.undo.push(Undo::Remembered);
        outcome
    }

    /// Runs a command's body on the key-value store. The caller deals with sessions. A body that is no call succeeds
    /// with an empty reply.
    fn run_command(&mut self, body: Body) -> Outcome {
        match body {
            Body::Call(Call { method, payload }) => match &*method {
                "kv.v1.Kv/Put" => call_handler(&payload, |request| self.put(request)),
                "kv.v1.Kv/Delete" => call_handler(&payload, |request| self.delete(request)),
                "kv.v1.Kv/CompareAndSet" => call_handler(&payload, |request| self.compare_and_set(request)),
                _ => Err(unknown_method("commands", &method)),
            },
            // A plain machine has no module to install, to limit or to audit.
            _ => Ok(Bytes::new()),
        }
    }

    fn put(&mut self, request: kv::PutRequest) -> Result<kv::PutReply, Rejection> {
        check_key(&request.key)?;
        check_value("value", &request.value)?;
        Ok(self.write(request.key, request.value))
    }

    fn delete(&mut self, request: kv::DeleteRequest) -> Result<kv::DeleteReply, Rejection> {
        check_key(&request.key)?;
        let before = self.set(request.key, None);
        Ok(kv::DeleteReply { existed: before.is_some() })
    }

    /// Writes the value only if the key has the `expected` one. If `expected` is `None`, the key must not exist.
    fn compare_and_set(&mut self, request: kv::CompareAndSetRequest) -> Result<kv::PutReply, Rejection> {
        let key = &request.key;
        check_key(key)?;
        if let Some(expected) = &request.expected {
            check_value("expected", expected)?;
        }
        check_value("value", &request.value)?;
        let mismatch = match (self.pairs.get(key), &request.expected) {
            (None, None) => None,
            (Some(present), Some(expected)) if present.value == *expected => None,
            (None, Some(_)) => Some(format!("there is no key {key:?}")),
            (Some(StoredValue { version, .. }), None) => Some(format!("key {key:?} exists, at version {version}")),
            (Some(StoredValue { version, .. }), Some(_)) => {
                Some(format!("key {key:?} has another value, at version {version}"))
            }
        };
        match mismatch {
            Some(message) => Err(Rejection::module(Code::FailedPrecondition, message)),
            None => Ok(self.write(request.key, request.value)),
        }
    }

    fn get(&self, request: &kv::GetRequest) -> Result<kv::GetReply, Rejection> {
        check_key(&request.key)?;
        match self.pairs.get(&request.key) {
            Some(pair) => Ok(kv::GetReply { value: pair.value.clone(), version: pair.version }),
            None => Err(Rejection::module(Code::NotFound, format!("there is no key {:?}", request.key))),
        }
    }

    fn write(&mut self, key: String, value: Bytes) -> kv::PutReply {
        let version = self.pairs.get(&key).map_or(0, |pair| pair.version) + 1;
        let pair = StoredValue::new(&key, version, value);
        self.set(key, Some(pair));
        kv::PutReply { version }
    }

    /// Sets or removes a key. Returns the previous value.
    fn set(&mut self, key: String, pair: Option<StoredValue>) -> Option<StoredValue> {
        if let Some(pair) = &pair {
            self.digest = self.digest.wrapping_add(pair.hash);
        }
        let before = match pair {
            Some(pair) => self.pairs.insert(key.clone(), pair),
            None => self.pairs.remove(&key),
        };
        if let Some(before) = &before {
            self.digest = self.digest.wrapping_sub(before.hash);
        }
        self.undo.push(Undo::Pair(key, before.clone()));
        before
    }

    fn stored_reply_at(&self, index: Index) -> Option<&StoredReply> {
        let i = self.stored_replies.partition_point(|remembered| remembered.index < index);
        self.stored_replies.get(i).filter(|remembered| remembered.index == index)
    }

    /// Drops the stored replies that are too old at the applied index.
    fn expire_stored_replies(&mut self) {
        let through = self.applied.saturating_sub(SESSION_ENTRIES);
        while self.stored_replies.front().is_some_and(|oldest| oldest.index <= through) {
            let Some(oldest) = self.stored_replies.pop_front() else { return };
            self.digest = self.digest.wrapping_sub(oldest.hash);
            self.by_request.remove(&(Arc::clone(&oldest.client), oldest.request));
            self.undo.push(Undo::Forgotten(oldest));
        }
    }

    fn make_durable(&mut self) {
        self.commits.clear();
        self.undo.clear();
    }

    /// Undoes all commits that are not durable, except for the first `kept`.
    fn undo_to(&mut self, kept: usize) {
        let Some(Commit { applied, digest, undo }) = self.commits.drain(kept..).next() else { return };
        for change in self.undo.drain(undo..).rev() {
            match change {
                Undo::Pair(key, Some(pair)) => drop(self.pairs.insert(key, pair)),
                Undo::Pair(key, None) => drop(self.pairs.remove(&key)),
                Undo::Remembered => {
                    if let Some(newest) = self.stored_replies.pop_back() {
                        self.by_request.remove(&(newest.client, newest.request));
                    }
                }
                Undo::Forgotten(oldest) => {
                    self.by_request.insert((Arc::clone(&oldest.client), oldest.request), oldest.index);
                    self.stored_replies.push_front(oldest);
                }
            }
        }
        self.applied = applied;
        self.digest = digest;
    }
}

impl StoredValue {
    fn new(key: &str, version: u64, value: Bytes) -> StoredValue {
        StoredValue { hash: hash(&("pair", key, version, &*value)), version, value }
    }
}

impl StoredReply {
    fn new(at: Index, client: Arc<str>, request: u64, call: StateHash, outcome: Outcome) -> StoredReply {
        let (code, text) = code_and_text(&outcome);
        let hash = hash(&("remembered", at, &*client, request, call, code, &*text));
        StoredReply { index: at, client, request, call_hash: call, outcome, hash }
    }
}

/// The status code (0 for a reply), and the reply or message.
fn code_and_text(outcome: &Outcome) -> (u64, Bytes) {
    match outcome {
        Ok(reply) => (0, reply.clone()),
        Err(rejection) => (rejection.code() as u64, rejection.message().into()),
    }
}

/// SipHash with fixed keys, so that hashes are the same in every run.
fn hash(value: &impl Hash) -> StateHash {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Hash of a request without its stamps, which differ in a retry.
fn body_hash(body: &Body) -> StateHash {
    match body {
        Body::Call(call) => hash(&("call", &*call.method, &*call.payload)),
        Body::ModuleChunk(chunk) => hash(&("chunk", chunk.encode_to_vec())),
        Body::Activate(activate) => hash(&("activate", activate.encode_to_vec())),
        other => hash(&("other", Command { body: Some(other.clone()), ..Command::default() }.encode_to_vec())),
    }
}

/// Decodes a request, passes it to `handler`, and encodes the reply.
fn call_handler<Request: Message + Default, Reply: Message>(
    payload: &[u8],
    handler: impl FnOnce(Request) -> Result<Reply, Rejection>,
) -> Outcome {
    let request = Request::decode(payload)
        .map_err(|error| Rejection::module(Code::InvalidArgument, format!("the request is malformed: {error}")))?;
    Ok(handler(request)?.encode_to_vec().into())
}

fn unknown_method(kind: &str, method: &str) -> Rejection {
    let shown: String = method.chars().take(128).collect();
    Rejection::module(Code::Unimplemented, format!("module kv has no method {shown:?} among its {kind}"))
}

fn check_key(key: &str) -> Result<(), Rejection> {
    let message = match key.len() {
        0 => format!("key is empty: it must have 1 to {KEY_BYTES_MAX} bytes"),
        1..=KEY_BYTES_MAX => return Ok(()),
        bytes => format!("key has {bytes} bytes: it may have 1 to {KEY_BYTES_MAX}"),
    };
    Err(Rejection::module(Code::InvalidArgument, message))
}

fn check_value(field: &str, value: &[u8]) -> Result<(), Rejection> {
    match value.len() {
        0..=VALUE_BYTES_MAX => Ok(()),
        bytes => Err(Rejection::module(
            Code::InvalidArgument,
            format!("{field} has {bytes} bytes: it may have at most {VALUE_BYTES_MAX}"),
        )),
    }
}
