//! The clients of a world: what they request, which node they ask, when they give up, and what they record for the
//! checkers. One of them is the operator, who uploads and activates modules.

use std::collections::VecDeque;

use bytes::Bytes;
use fastrand::Rng;
use prost::Message as _;
use telegraft_linearizability::{
    Call, History,
    kv::{KvOp, KvRet},
};
use telegraft_ports::{Code, Outcome};
use telegraft_proto::{
    internal::{Activate, Call as GuestCall, Caller, Command, ModuleChunk, command::Body},
    kv,
};
use telegraft_raft::{Index, NodeId};

use crate::{
    scripts,
    settings::{Micros, Settings},
    trace::hash,
};

/// The consistency of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The node's current state, whatever it is.
    Local,
    /// The node's state once it has applied this index.
    AtLeast(Index),
    /// A state that reflects all writes that were acknowledged before the read.
    Linearizable,
}

/// A client's request to a node.
#[derive(Clone, Debug)]
pub enum Request {
    /// A write: the command for the log, without time and entropy.
    Write(Box<Command>),
    /// A read of a key in the store.
    Read(Consistency, u64),
    /// A read by method and payload, for an external client.
    Query(Consistency, Box<ModuleRead>),
}

/// A read of a module.
#[derive(Clone, Debug)]
pub struct ModuleRead {
    /// The full name of the method.
    pub method: String,
    /// The encoded request message.
    pub payload: Bytes,
    /// Who reads; `None` if the caller is anonymous and has no roles.
    pub caller: Option<Caller>,
}

/// The reply to a request.
#[derive(Clone, Debug)]
pub enum Reply {
    /// The write was applied.
    Applied {
        /// Index of the write's log entry.
        index: Index,
        /// The machine's outcome.
        outcome: Outcome,
        /// Hash of the proposed data.
        data: u64,
    },
    /// The read was answered.
    Read {
        /// The index that the machine had applied.
        index: Index,
        /// The machine's outcome.
        outcome: Outcome,
    },
    /// The node does not lead, or knows no leader. Nothing was proposed or read. Has the leader's id, or 0.
    Elsewhere(NodeId),
    /// The write was not applied, and will not be.
    NotApplied,
    /// The node cannot learn the outcome.
    Unknown,
}

impl Reply {
    /// A number that identifies the reply, for the digest of events.
    pub fn digest_number(&self) -> u64 {
        match self {
            Reply::Applied { index, outcome, .. } => index ^ outcome_hash(outcome),
            Reply::Read { index, outcome } => (index << 1) ^ outcome_hash(outcome),
            Reply::Elsewhere(leader) => *leader,
            Reply::NotApplied => 100,
            Reply::Unknown => 101,
        }
    }
}

/// A hash of an outcome. It is odd for a reply and even for a rejection, so that the two are never equal.
pub fn outcome_hash(outcome: &Outcome) -> u64 {
    match outcome {
        Ok(reply) => hash(reply) | 1,
        Err(rejection) => hash(rejection.to_string().as_bytes()) & !1,
    }
}

/// A read that was not linearizable. It is compared with the state at its index.
#[derive(Clone, Debug)]
pub struct NonLinearizableRead {
    /// The index at which the key was read.
    pub index: Index,
    /// The key.
    pub key: u64,
    /// The result that the client got.
    pub seen: KvRet,
    /// The consistency that the client requested.
    pub consistency: Consistency,
}

/// A write that a client knows to be applied.
#[derive(Clone, Copy, Debug)]
pub struct AcknowledgedWrite {
    /// Index of the write's log entry.
    pub index: Index,
    /// Hash of the entry's data.
    pub data: u64,
}

/// The kind of a client's operation.
enum OperationKind {
    /// An operation on the key-value store.
    Kv {
        key: u64,
        op: KvOp,
        /// The consistency of a read; `None` for a write.
        read: Option<Consistency>,
        /// The operation's call in the history; `None` for a read that is not linearizable.
        call: Option<Call>,
    },
    /// A write to the module `beacon`. Its effects are checked with the log.
    Script,
    /// A step of the operator, such as a chunk of an upload.
    Operator,
}

/// The operation that a client is trying to complete, with one attempt after the other.
struct PendingOperation {
    work: OperationKind,
    /// The command of a write; `None` for a read.
    command: Option<Box<Command>>,
    give_up_at: Micros,
    /// Whether an earlier attempt may have been applied.
    in_doubt: bool,
}

/// A client of the world, with its current operation.
pub struct Client {
    number: usize,
    rng: Rng,
    pause_max: Micros,
    key_count: u64,
    /// Number of the current attempt; incremented by everything that makes earlier timers and replies obsolete.
    pub attempt: u64,
    current: Option<PendingOperation>,
    last_request_id: u64,
    value_count: u64,
    /// The last value that the client has seen for each key.
    last_seen_values: Vec<Option<Bytes>>,
    /// The highest index in any reply to this client.
    newest_index: Index,
    /// The node that was last named as the leader.
    leader: Option<NodeId>,
    /// The operator's remaining steps, each with the pause before it.
    script: VecDeque<(Micros, Body)>,
    is_operator: bool,
    /// Whether the module is `beacon`.
    live: bool,
}

/// A client's next action.
pub enum ClientAction {
    /// Send this request to this node, and wait this long for a reply.
    Send(NodeId, Request, Micros),
    /// Do nothing for this long.
    Pause(Micros),
    /// The client has finished.
    Done,
}

/// The observations of all clients.
#[derive(Default)]
pub struct ClientObservations {
    /// Writes and linearizable reads.
    pub history: History<(u64, KvOp), KvRet>,
    /// Reads that were not linearizable.
    pub plain_reads: Vec<NonLinearizableRead>,
    /// Writes that were acknowledged.
    pub acknowledged: Vec<AcknowledgedWrite>,
    /// Number of operations that were answered.
    pub answered: u64,
    /// Number of answered operations that need a working group: writes and linearizable reads.
    pub served: u64,
    /// Number of operations whose outcome no client knows.
    pub unknown: u64,
    /// A result that no machine should give, if there was one.
    pub impossible_result: Option<String>,
    /// Number of the operator's steps that are done.
    pub operator_steps_done: usize,
}

/// The name of a key in the store.
pub fn key_name(key: u64) -> String {
    format!("k{key}")
}

impl Client {
    /// Creates the client with this number in a world. Number 0 is the operator.
    pub fn new(number: usize, settings: &Settings) -> Self {
        Client {
            number,
            rng: Rng::with_seed(settings.seed ^ ((number as u64 + 1) << 40) ^ 0xc11e47),
            pause_max: settings.think,
            key_count: settings.keys,
            attempt: 0,
            current: None,
            last_request_id: 0,
            value_count: 0,
            last_seen_values: vec![None; settings.keys as usize],
            newest_index: 0,
            leader: None,
            script: VecDeque::new(),
            is_operator: number == 0,
            live: settings.live,
        }
    }

    /// Whether the client waits for a reply, or is the operator and has more steps.
    pub fn is_busy(&self) -> bool {
        self.current.is_some() || !self.script.is_empty()
    }

    /// Adds steps for the operator. The first one begins `after` this time since the previous step, and the others
    /// follow at once.
    pub fn add_operator_steps(&mut self, after: Micros, bodies: Vec<Body>) {
        let mut pause = after;
        for body in bodies {
            self.script.push_back((pause, body));
            pause = 0;
        }
    }

    /// Handles an expired timer: retries the current operation, whose outcome is then in doubt, or starts a new one.
    /// With `should_rest`, only the operator starts new operations.
    pub fn wake(
        &mut self,
        now: Micros,
        nodes: &[NodeId],
        should_rest: bool,
        observations: &mut ClientObservations,
    ) -> ClientAction {
        self.attempt += 1;
        match self.current.take() {
            Some(current) => {
                self.leader = None;
                self.retry_or_give_up(now, nodes, PendingOperation { in_doubt: true, ..current }, observations)
            }
            None if self.is_operator => match self.script.pop_front() {
                Some((0, body)) => {
                    let has_session = true;
                    let command = Box::new(self.new_command(body, has_session));
                    let work = OperationKind::Operator;
                    let current =
                        PendingOperation { work, command: Some(command), give_up_at: Micros::MAX, in_doubt: false };
                    self.send(nodes, current)
                }
                Some((pause, body)) => {
                    self.script.push_front((0, body));
                    ClientAction::Pause(pause)
                }
                None => ClientAction::Done,
            },
            None if should_rest => ClientAction::Done,
            None if self.live => {
                let call = Body::Call(scripts::draw(&mut self.rng));
                let has_session = true;
                let command = Box::new(self.new_command(call, has_session));
                let give_up_at = now + self.rng.u64(500_000..4_000_000);
                self.send(
                    nodes,
                    PendingOperation {
                        work: OperationKind::Script,
                        command: Some(command),
                        give_up_at,
                        in_doubt: false,
                    },
                )
            }
            None => self.begin_kv_operation(now, nodes, observations),
        }
    }

    /// Draws an operation on the key-value store, and sends its first attempt.
    fn begin_kv_operation(
        &mut self,
        now: Micros,
        nodes: &[NodeId],
        observations: &mut ClientObservations,
    ) -> ClientAction {
        let key = self.rng.u64(..self.key_count);
        let op = match self.rng.u8(..10) {
            0..4 => KvOp::Get,
            4..7 => KvOp::put(self.next_unique_value()),
            7..9 => {
                let expected = self.last_seen_values.get(key as usize).cloned().flatten();
                KvOp::compare_and_set(expected.as_deref(), self.next_unique_value())
            }
            _ => KvOp::Delete,
        };
        let read = (op == KvOp::Get).then(|| match self.rng.u8(..10) {
            0 | 1 => Consistency::Local,
            2 => Consistency::AtLeast(self.newest_index),
            _ => Consistency::Linearizable,
        });
        // A read that is not linearizable stays out of the history. It is compared with the state at its index instead.
        let is_in_history = !matches!(read, Some(Consistency::Local | Consistency::AtLeast(_)));
        let call = is_in_history.then(|| observations.history.call(self.number as u64, (key, op.clone()), now));
        let command = read.is_none().then(|| {
            let has_session = self.rng.u8(..4) > 0;
            Box::new(self.new_command(Body::Call(guest_call(key, &op)), has_session))
        });
        let give_up_at = now + self.rng.u64(500_000..4_000_000);
        self.send(
            nodes,
            PendingOperation { work: OperationKind::Kv { key, op, read, call }, command, give_up_at, in_doubt: false },
        )
    }

    /// A value that no client has written before: this client's number, and a counter.
    fn next_unique_value(&mut self) -> [u8; 12] {
        self.value_count += 1;
        let mut value = [0; 12];
        value[..4].copy_from_slice(&(self.number as u32).to_be_bytes());
        value[4..].copy_from_slice(&self.value_count.to_be_bytes());
        value
    }

    /// Creates a command. With a session, it gets a new request id, so that a retry is not applied twice.
    fn new_command(&mut self, body: Body, has_session: bool) -> Command {
        let mut command = Command { body: Some(body), ..Command::default() };
        if has_session {
            self.last_request_id += 1;
            command.client_id = format!("client-{}", self.number);
            command.request_id = self.last_request_id;
            command.tracks_client = true;
        }
        command
    }

    /// Makes an attempt of an operation. Most writes go to the known leader; the others, and all reads, go to any node.
    fn send(&mut self, nodes: &[NodeId], current: PendingOperation) -> ClientAction {
        let request = match (&current.work, &current.command) {
            (OperationKind::Kv { key, read: Some(consistency), .. }, _) => Request::Read(*consistency, *key),
            (_, Some(command)) => Request::Write(command.clone()),
            _ => return ClientAction::Done,
        };
        let asks_any_node = matches!(request, Request::Read(..)) || self.rng.u8(..4) == 0;
        let to = match self.leader.filter(|leader| !asks_any_node && nodes.contains(leader)) {
            Some(leader) => leader,
            None => nodes[self.rng.usize(..nodes.len())],
        };
        self.current = Some(current);
        ClientAction::Send(to, request, self.rng.u64(250_000..1_200_000))
    }

    /// Makes another attempt of an operation, or gives it up: if its time is over, or if it is a write without a
    /// session that may already have been applied.
    fn retry_or_give_up(
        &mut self,
        now: Micros,
        nodes: &[NodeId],
        current: PendingOperation,
        observations: &mut ClientObservations,
    ) -> ClientAction {
        let has_session = current.command.as_ref().is_none_or(|command| !command.client_id.is_empty());
        let is_safe_to_retry = has_session || !current.in_doubt;
        if is_safe_to_retry && now < current.give_up_at {
            return self.send(nodes, current);
        }
        if let OperationKind::Kv { call: Some(call), read, .. } = current.work {
            if read.is_some() || !current.in_doubt {
                observations.history.no_effect(call);
            } else {
                // The operation was left without a reply. It may have been applied, or may still be.
                observations.unknown += 1;
            }
        }
        self.pause()
    }

    fn pause(&mut self) -> ClientAction {
        ClientAction::Pause(self.rng.u64(1_000..=self.pause_max))
    }

    /// Handles a reply to the current attempt, and records it for the checkers. Returns the client's next action;
    /// `None` if the client has no operation in progress.
    pub fn handle_reply(
        &mut self,
        now: Micros,
        nodes: &[NodeId],
        reply: Reply,
        seen: &mut ClientObservations,
    ) -> Option<ClientAction> {
        let mut current = self.current.take()?;
        self.attempt += 1;
        let (index, outcome) = match reply {
            Reply::Applied { index, outcome, data } => {
                seen.acknowledged.push(AcknowledgedWrite { index, data });
                (index, outcome)
            }
            Reply::Read { index, outcome } => (index, outcome),
            Reply::Elsewhere(leader) => {
                self.leader = (leader != 0).then_some(leader);
                // Retry a little later: there may be no leader at the moment.
                let pause = if leader == 0 { 100_000 } else { 5_000 };
                if now + pause < current.give_up_at {
                    self.current = Some(current);
                    return Some(ClientAction::Pause(pause));
                }
                return Some(self.retry_or_give_up(now + pause, nodes, current, seen));
            }
            Reply::NotApplied => return Some(self.retry_or_give_up(now, nodes, current, seen)),
            Reply::Unknown => {
                current.in_doubt = true;
                return Some(self.retry_or_give_up(now, nodes, current, seen));
            }
        };
        seen.answered += 1;
        self.newest_index = self.newest_index.max(index);
        match current.work {
            OperationKind::Operator => {
                seen.operator_steps_done += 1;
                Some(ClientAction::Pause(1_000))
            }
            OperationKind::Script => {
                seen.served += 1;
                Some(self.pause())
            }
            OperationKind::Kv { key, op, read, call } => {
                match interpret_outcome(&op, &outcome, call.is_none()) {
                    KvAnswer::Returned(ret) => {
                        if let KvRet::Value(value) = &ret {
                            self.last_seen_values[key as usize] =
                                value.as_ref().map(|(v, _)| Bytes::copy_from_slice(v.as_ref()));
                        }
                        seen.served += u64::from(call.is_some());
                        match (call, read) {
                            (Some(call), _) => seen.history.returned(call, ret, now),
                            (None, Some(asked)) => {
                                seen.plain_reads.push(NonLinearizableRead { index, key, seen: ret, consistency: asked })
                            }
                            (None, None) => {}
                        }
                    }
                    // Another module was active, so the operation certainly had no effect.
                    KvAnswer::NoEffect => {
                        if let Some(call) = call {
                            seen.history.no_effect(call);
                        }
                    }
                    KvAnswer::Impossible => {
                        seen.impossible_result = Some(format!("{op:?} was answered with {outcome:?}"))
                    }
                }
                Some(self.pause())
            }
        }
    }

    /// The key that attempt `attempt` reads. `None` if it is not the current attempt, or not a read.
    pub fn key_read_by(&self, attempt: u64) -> Option<u64> {
        if self.attempt != attempt {
            return None;
        }
        match &self.current.as_ref()?.work {
            OperationKind::Kv { key, read: Some(_), .. } => Some(*key),
            _ => None,
        }
    }
}

/// The meaning of a machine's outcome for an operation on the key-value store.
enum KvAnswer {
    /// The operation has returned this result.
    Returned(KvRet),
    /// The key-value module was not active, so the operation had no effect.
    NoEffect,
    /// No correct machine gives this outcome.
    Impossible,
}

/// Interprets an outcome. `may_be_stale` is set for a read that a replica may have answered from an old state.
fn interpret_outcome(op: &KvOp, outcome: &Outcome, may_be_stale: bool) -> KvAnswer {
    let reply = match outcome {
        Ok(reply) => reply.clone(),
        Err(rejection) => {
            return match (op, rejection.code()) {
                (_, Code::Unimplemented) => KvAnswer::NoEffect,
                // On a replica that is behind, the module may not be active yet.
                (KvOp::Get, Code::FailedPrecondition) if may_be_stale => KvAnswer::NoEffect,
                (KvOp::Get, Code::NotFound) => KvAnswer::Returned(KvRet::Value(None)),
                (KvOp::CompareAndSet { .. }, Code::FailedPrecondition) => KvAnswer::Returned(KvRet::Refused),
                _ => KvAnswer::Impossible,
            };
        }
    };
    let ret = match op {
        KvOp::Get => kv::GetReply::decode(reply).map(|reply| KvRet::value(&reply.value, reply.version)),
        KvOp::Put(_) | KvOp::CompareAndSet { .. } => {
            kv::PutReply::decode(reply).map(|reply| KvRet::Version(reply.version))
        }
        KvOp::Delete => kv::DeleteReply::decode(reply).map(|reply| KvRet::Existed(reply.existed)),
    };
    ret.map_or(KvAnswer::Impossible, KvAnswer::Returned)
}

/// The result of reading a key, as the client sees it. `None` if it says nothing about the key.
pub fn read_result(outcome: &Outcome) -> Option<KvRet> {
    let may_be_stale = true;
    match interpret_outcome(&KvOp::Get, outcome, may_be_stale) {
        KvAnswer::Returned(ret) => Some(ret),
        KvAnswer::NoEffect | KvAnswer::Impossible => None,
    }
}

/// The method and the payload of a read of a key.
pub fn get_call(key: u64) -> (&'static str, Vec<u8>) {
    ("kv.v1.Kv/Get", kv::GetRequest { key: key_name(key) }.encode_to_vec())
}

/// The call of the module `kv.v1` that performs `op` on the key with this number.
fn guest_call(key: u64, op: &KvOp) -> GuestCall {
    let key = key_name(key);
    let bytes = |value: &[u8]| Bytes::copy_from_slice(value);
    let (method, payload) = match op {
        KvOp::Get => ("Get", kv::GetRequest { key }.encode_to_vec()),
        KvOp::Put(value) => ("Put", kv::PutRequest { key, value: bytes(value.as_ref()) }.encode_to_vec()),
        KvOp::Delete => ("Delete", kv::DeleteRequest { key }.encode_to_vec()),
        KvOp::CompareAndSet { expected, value } => {
            let expected = expected.as_ref().map(|expected| bytes(expected.as_ref()));
            ("CompareAndSet", kv::CompareAndSetRequest { key, expected, value: bytes(value.as_ref()) }.encode_to_vec())
        }
    };
    GuestCall { method: format!("kv.v1.Kv/{method}"), payload: payload.into() }
}

/// The log's commands that upload a module, in chunks of at most `chunk_bytes` bytes.
pub fn upload(module: &[u8], chunk_bytes: usize) -> Vec<Body> {
    let digest = Bytes::copy_from_slice(&telegraft_ports::Digest::of(module).0);
    let chunk = |(number, data): (usize, &[u8])| {
        Body::ModuleChunk(ModuleChunk {
            digest: digest.clone(),
            size: module.len() as u64,
            offset: (number * chunk_bytes) as u64,
            data: Bytes::copy_from_slice(data),
            ..ModuleChunk::default()
        })
    };
    module.chunks(chunk_bytes).enumerate().map(chunk).collect()
}

/// The log's command that activates a module.
pub fn activate(module: &[u8]) -> Body {
    let digest = Bytes::copy_from_slice(&telegraft_ports::Digest::of(module).0);
    Body::Activate(Activate { digest, ..Activate::default() })
}
