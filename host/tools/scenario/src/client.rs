//! What a client of a simulated cluster has: its request, the reply, and its streams.

use telegraft_ports::Outcome;
use telegraft_proto::internal::{Caller, Command, command::Body};
use telegraft_raft::{Index, NodeId};
use telegraft_sim::{clients::ModuleRead, settings::Micros};

use crate::{event::Host, service::Method};

/// How long a client retries a request, in simulated microseconds.
pub(crate) const ANSWER_TIMEOUT_US: Micros = 60_000_000;
/// The owner number of the clients' timers.
pub(crate) const CLIENT_TIMERS: u64 = 0;

/// A client's request.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "most of them are writes")]
pub(crate) enum ClientRequest {
    /// A write: its description, the body of the log entry's command, and its caller.
    Write(String, Body, Option<Box<Caller>>),
    /// A read of this host's current state, which may be outdated.
    Local(Host, Box<ModuleRead>),
    /// A linearizable read.
    Linearizable(Box<ModuleRead>),
}

impl ClientRequest {
    pub fn describe(&self) -> &str {
        match self {
            ClientRequest::Write(words, ..) => words,
            ClientRequest::Local(_, call) | ClientRequest::Linearizable(call) => &call.method,
        }
    }
}

/// The reply that a client received.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    /// The index of the write, or of the state that was read.
    pub index: Index,
    /// The machine's outcome.
    pub outcome: Outcome,
}

/// A write that was acknowledged.
#[derive(Clone, Debug)]
pub(crate) struct AcknowledgedWrite {
    pub client: String,
    pub request: u64,
    pub index: Index,
    /// Hash of the log entry's data.
    pub data: u64,
    /// Hash of the outcome.
    pub outcome: u64,
}

/// A client of the cluster, with its current request.
#[derive(Debug)]
pub(crate) struct Client {
    pub name: String,
    /// Number of writes so far, which is the request id of the newest one.
    pub requests: u64,
    /// The number of the newest attempt, over all requests. Replies and timers of older attempts are ignored.
    pub attempt: u64,
    /// The host that the client takes for the leader; 0 if it knows none.
    pub leader: NodeId,
    pub current: Option<ActiveRequest>,
    /// Whether the client belongs to an open call. Its requests then have no time limit.
    pub has_open_call: bool,
    /// The reply that the client's open call has not taken yet.
    pub held_answer: Option<Answer>,
}

/// A request that has no reply yet.
#[derive(Debug)]
pub(crate) struct ActiveRequest {
    /// The number of the machine that is asked.
    pub machine: usize,
    pub request: ClientRequest,
    /// For a write: the command with its session, which every attempt sends unchanged.
    pub command: Option<Box<Command>>,
    pub started_at: Micros,
    pub tries: u32,
    /// Whether the client pauses before its next attempt.
    pub pausing: bool,
    /// Whether the story already says that the client must try again later.
    pub told_to_wait: bool,
    /// If the module lets the call wait: the newest index at which it has no answer. 0 if its read has yet to run.
    pub waits_at: Option<Index>,
}

impl Client {
    pub fn new(number: usize) -> Self {
        let name = if number == 0 { "operator".to_owned() } else { format!("client-{number}") };
        Client { name, requests: 0, attempt: 0, leader: 0, current: None, has_open_call: false, held_answer: None }
    }
}

/// A subscription to a streaming method; see [`Cluster::subscribe`](crate::Cluster::subscribe).
#[derive(Clone, Debug)]
pub struct Stream {
    /// The number of its machine, and that of its subscriber in the machine's world.
    pub(crate) machine: usize,
    pub(crate) subscriber: usize,
    pub(crate) method: Method,
    /// Number of messages that the test has had.
    pub(crate) taken: usize,
}
