//! Forwards writes to their leaders, over one long-lived stream to each peer. Many writes share a stream,
//! and replies are matched by id. Owns the sender's end; the leader's end is in `from_peers`.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use telegraft_proto::internal::{Command, ForwardReply, ForwardRequest, RelayedWrite, forward_reply::Outcome};
use telegraft_raft::{Index, NodeId};
use telegraft_server_base::{
    process::faults::{Faults, spawn_task},
    refusal::Refusal,
    telemetry::{context::ParentSpan, traces::Span},
};
use telegraft_server_member::{
    calling::{client::Call, refusals},
    host::state::HostState,
    peers::peer::PeerState,
};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// Maximum number of writes that wait to be forwarded to one peer.
const QUEUE_MAX: usize = 4_096;
/// Maximum number of writes that are buffered in a stream.
const REQUESTS_IN_FLIGHT_MAX: usize = 64;
/// Number of callers that wait for one peer's replies, above which those that are gone are removed.
const CALLERS_MAX: usize = 16_384;

/// The result of forwarding a write.
pub enum ForwardResult {
    /// The leader answered.
    Answered(Result<(Index, Bytes), Refusal>),
    /// The other host does not lead, and proposed nothing.
    NotLeader,
    /// The write did not leave this host.
    NotSent,
    /// The write was sent, and the stream broke before the answer came.
    Lost,
    /// The deadline passed.
    TimedOut {
        /// Whether the write may have left this host, and may have been applied.
        sent: bool,
    },
}

/// A write in the queue to a peer.
struct ForwardJob {
    /// The stream fills in the request's id and its time limit when it sends the request.
    request: ForwardRequest,
    deadline: Instant,
    answer: oneshot::Sender<ForwardResult>,
}

/// The queue to each host to which writes were forwarded.
type PeerQueues = BTreeMap<NodeId, (Arc<PeerState>, mpsc::Sender<ForwardJob>)>;

/// Forwards writes of all groups to other hosts. Cheap to clone.
#[derive(Clone)]
pub struct Forwarder {
    host: Arc<HostState>,
    faults: Faults,
    queues: Arc<Mutex<PeerQueues>>,
}

impl Forwarder {
    /// Creates the forwarder. It connects to a peer when there is something to send.
    pub fn new(host: Arc<HostState>, faults: Faults) -> Self {
        Self { host, faults, queues: Arc::default() }
    }

    /// Sends a write of a group to `leader`, and waits for the answer until the deadline.
    pub async fn call(&self, group: u64, leader: NodeId, command: &Command, deadline: Instant) -> ForwardResult {
        let command = command.encode_to_vec().into();
        self.send(leader, ForwardRequest { group, command, ..ForwardRequest::default() }, deadline).await
    }

    /// Like [`Self::call`], for a machine that has no replica on this host.
    pub async fn relay(&self, leader: NodeId, write: RelayedWrite, deadline: Instant) -> ForwardResult {
        self.send(leader, ForwardRequest { relayed: Some(Box::new(write)), ..ForwardRequest::default() }, deadline)
            .await
    }

    /// Queues a request for the task of that peer. A full queue counts as not sent, so the caller may retry.
    async fn send(&self, leader: NodeId, mut request: ForwardRequest, deadline: Instant) -> ForwardResult {
        let Some(queue) = self.queue_to(leader) else { return ForwardResult::NotSent };
        let (answer, receiver) = oneshot::channel();
        let mut span = Span::child_of_current("forward");
        span.set_number("telegraft.leader", leader);
        request.parent = span.as_parent().map(ParentSpan::to_bytes).unwrap_or_default();
        if queue.try_send(ForwardJob { request, deadline, answer }).is_err() {
            return ForwardResult::NotSent;
        }
        match tokio::time::timeout_at(deadline.into(), receiver).await {
            Ok(Ok(forwarded)) => forwarded,
            Ok(Err(_)) => ForwardResult::Lost,
            // The caller cannot tell whether the job has left the queue, so it must assume that it has.
            Err(_) => ForwardResult::TimedOut { sent: true },
        }
    }

    /// The queue to a host. Creates a new one if the host's address has changed.
    fn queue_to(&self, id: NodeId) -> Option<mpsc::Sender<ForwardJob>> {
        let peer = self.host.peer(id)?;
        let mut queues = self.queues.lock();
        if let Some((queue_peer, queue)) = queues.get(&id)
            && Arc::ptr_eq(queue_peer, &peer)
        {
            return Some(queue.clone());
        }
        let (queue, jobs) = mpsc::channel(QUEUE_MAX);
        spawn_task("forward", self.faults.clone(), run_forward_task(self.host.clone(), peer.clone(), jobs));
        queues.insert(id, (peer, queue.clone()));
        Some(queue)
    }
}

/// Forwards writes to one peer until `jobs` is closed. Opens a stream whenever there is a write to send.
async fn run_forward_task(host: Arc<HostState>, peer: Arc<PeerState>, mut jobs: mpsc::Receiver<ForwardJob>) {
    while let Some(first) = jobs.recv().await {
        let (requests, stream) = mpsc::channel(REQUESTS_IN_FLIGHT_MAX);
        let opened = Call::to_peer(&host, &peer).forward(ReceiverStream::new(stream)).await.ok();
        if let Some(replies) = opened {
            ForwardStream::new(requests).run(first, replies, &mut jobs).await;
            continue;
        }
        // The leader has not accepted the stream at once. This write and those that arrived meanwhile return for
        // another attempt.
        for job in std::iter::once(first).chain(std::iter::from_fn(|| jobs.try_recv().ok())) {
            let _ = job.answer.send(ForwardResult::NotSent);
        }
    }
}

/// One open stream: its requests, and the callers that wait for replies.
struct ForwardStream {
    requests: mpsc::Sender<ForwardRequest>,
    /// By the id of the request.
    callers: BTreeMap<u64, oneshot::Sender<ForwardResult>>,
    next_id: u64,
    /// Number of callers at which those that are gone are removed next.
    prune_threshold: usize,
}

/// The stream has broken.
struct StreamBrokenError;

impl ForwardStream {
    fn new(requests: mpsc::Sender<ForwardRequest>) -> Self {
        Self { requests, callers: BTreeMap::new(), next_id: 0, prune_threshold: CALLERS_MAX }
    }

    /// Forwards jobs until the stream breaks or `jobs` is closed. Then tells all waiting callers that their answers are
    /// lost.
    async fn run(
        mut self,
        first: ForwardJob,
        mut replies: Streaming<ForwardReply>,
        jobs: &mut mpsc::Receiver<ForwardJob>,
    ) {
        let mut stream_state = self.send(first, &mut replies).await;
        while stream_state.is_ok() {
            stream_state = tokio::select! {
                job = jobs.recv() => match job {
                    Some(job) => self.send(job, &mut replies).await,
                    None => break,
                },
                reply = replies.message() => self.deliver_reply(reply),
            };
            // A caller whose deadline has passed is removed when the leader answers. If the leader does not, remove it
            // here.
            if self.callers.len() > self.prune_threshold {
                self.callers.retain(|_, answer| !answer.is_closed());
                self.prune_threshold = CALLERS_MAX.max(self.callers.len() * 2);
            }
        }
        for (_, answer) in self.callers {
            let _ = answer.send(ForwardResult::Lost);
        }
    }

    /// Puts one write on the stream, and registers its caller. If the stream is full, this waits for room only until
    /// the next reply arrives: replies must be read meanwhile, so the write then returns to its caller as not sent.
    async fn send(&mut self, job: ForwardJob, replies: &mut Streaming<ForwardReply>) -> Result<(), StreamBrokenError> {
        let timeout = job.deadline.saturating_duration_since(Instant::now());
        if timeout.is_zero() {
            let _ = job.answer.send(ForwardResult::TimedOut { sent: false });
            return Ok(());
        }
        self.next_id += 1;
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let request = ForwardRequest { id: self.next_id, timeout_ms, ..job.request };
        self.callers.insert(self.next_id, job.answer);
        tokio::select! {
            biased;
            sent = self.requests.send(request) => sent.map_err(|_| StreamBrokenError),
            reply = replies.message() => {
                self.deliver_reply(reply)?;
                // The stream did not take the request, so it has not left this host.
                if let Some(answer) = self.callers.remove(&self.next_id) {
                    let _ = answer.send(ForwardResult::NotSent);
                }
                Ok(())
            }
        }
    }

    /// Passes a reply to the caller that waits for it, if there still is one. Fails if the stream has ended instead.
    fn deliver_reply<E>(&mut self, reply: Result<Option<ForwardReply>, E>) -> Result<(), StreamBrokenError> {
        let Ok(Some(reply)) = reply else { return Err(StreamBrokenError) };
        let Some(answer) = self.callers.remove(&reply.id) else { return Ok(()) };
        let forwarded = match reply.outcome {
            Some(Outcome::Payload(payload)) => ForwardResult::Answered(Ok((reply.index, payload))),
            Some(Outcome::Failure(failure)) if failure.not_leader => ForwardResult::NotLeader,
            Some(Outcome::Failure(failure)) => ForwardResult::Answered(Err(refusals::from_forward_failure(failure))),
            None => ForwardResult::Lost,
        };
        let _ = answer.send(forwarded);
        Ok(())
    }
}
