//! The bounded queues into a node's turns, and the channels for the answers.

use std::{ops::Deref, sync::Arc, time::Instant};

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, unbounded};
use telegraft_node::{AppliedEntry, Input, ReadOutcome, Responder, WriteOutcome};
use telegraft_raft::{ConfChangeV2, Entry, Index, NodeId, Snapshot, SnapshotMeta};
use tokio::sync::{Notify, oneshot};

pub use super::queue::EnqueueError;
use super::{queue::Queue, state::GroupState, successor::TransferError};

/// Maximum number of peers' messages that wait for a turn. When it is reached, the peers' streams wait.
pub const PEER_INBOX_MAX: usize = 4_096;
/// Maximum number of clients' writes that wait for a turn, and of reads. Further ones are refused as overload.
const CLIENT_INBOX_MAX: usize = 16_384;
/// Maximum number of requests to transfer leadership that wait for a turn.
const TRANSFER_INBOX_MAX: usize = 16;

/// The answer to a waiting caller.
#[derive(Debug)]
pub enum NodeAnswer<T> {
    /// The node's outcome.
    Outcome(T),
    /// The deadline passed before anything was done.
    Expired,
}

/// The channel for the answer to one call. Its receiver is dropped when the caller is gone.
pub enum Waiter {
    /// Waits for a write, which is applied even if the caller is gone.
    Write(oneshot::Sender<NodeAnswer<WriteOutcome>>),
    /// Waits for a read.
    Read(oneshot::Sender<NodeAnswer<ReadOutcome>>),
    /// Waits for the description of a snapshot.
    Snapshot(oneshot::Sender<Option<SnapshotMeta>>),
}

impl Waiter {
    /// Answers a call whose deadline passed before anything was done.
    pub fn answer_expired(self) {
        match self {
            Self::Write(sender) => drop(sender.send(NodeAnswer::Expired)),
            Self::Read(sender) => drop(sender.send(NodeAnswer::Expired)),
            Self::Snapshot(sender) => drop(sender.send(None)),
        }
    }
}

impl Responder for Waiter {
    fn respond(self, outcome: WriteOutcome) {
        if let Self::Write(sender) = self {
            let _ = sender.send(NodeAnswer::Outcome(outcome));
        }
    }

    fn respond_read(self, outcome: ReadOutcome) {
        if let Self::Read(sender) = self {
            let _ = sender.send(NodeAnswer::Outcome(outcome));
        }
    }

    fn respond_snapshot(self, meta: Option<SnapshotMeta>) {
        if let Self::Snapshot(sender) = self {
            let _ = sender.send(meta);
        }
    }
}

/// A client's write that waits for a turn.
pub struct QueuedWrite {
    /// Data of the entry to propose.
    pub data: Bytes,
    /// The time after which the caller is gone.
    pub deadline: Instant,
    /// Receives the answer.
    pub waiter: Waiter,
}

/// A client's read that waits for a turn.
pub struct QueuedRead {
    /// The time after which the caller is gone.
    pub deadline: Instant,
    /// Receives the answer.
    pub waiter: Waiter,
}

/// A request to transfer leadership.
pub struct TransferOrder {
    /// The new leader. `None`: any suitable host.
    pub to: Option<NodeId>,
    /// Receives the host that the leader has chosen.
    pub answer: oneshot::Sender<Result<NodeId, TransferError>>,
}

/// Notifies a node that a queue has a new item, so that its next turn is due.
#[derive(Clone, Default)]
pub struct Bell(Arc<Notify>);

impl Bell {
    /// Makes the node take a turn: now, or after the turn that is running.
    pub fn ring(&self) {
        self.0.notify_one();
    }

    /// Whether anyone else has this bell: false once its node has stopped.
    pub fn has_listener(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Waits until the bell has rung since the last return of this method.
    pub async fn rung(&self) {
        self.0.notified().await;
    }
}

/// Work that the log or the machine has completed.
pub enum Completion {
    /// This number of the log writes that the node has requested are now durable, counted from the oldest.
    Persisted(usize),
    /// The entries that were applied.
    Applied(Vec<AppliedEntry>),
    /// A snapshot was restored.
    Restored,
}

impl From<Completion> for Input<Waiter> {
    fn from(done: Completion) -> Self {
        match done {
            Completion::Persisted(count) => Input::Persisted { count },
            Completion::Applied(entries) => Input::Applied(entries),
            Completion::Restored => Input::Restored,
        }
    }
}

/// Reports completed work to the node.
#[derive(Clone)]
pub struct CompletionSender {
    done: Sender<Completion>,
    bell: Bell,
}

/// Creates the channel for completed work. The work that the node has requested bounds its length.
pub fn completion_channel(bell: Bell) -> (CompletionSender, Receiver<Completion>) {
    let (done, receiver) = unbounded();
    (CompletionSender { done, bell }, receiver)
}

impl CompletionSender {
    /// Reports completed work. Has no effect if the node has stopped.
    pub fn send(&self, done: Completion) {
        if self.done.send(done).is_ok() {
            self.bell.ring();
        }
    }
}

/// Work for the machine.
pub enum MachineWork {
    /// Apply these entries.
    Apply(Vec<Entry>),
    /// Restore this snapshot.
    Restore(Box<Snapshot>),
}

/// A node's queues. They are one allocation, because with many groups each further one is a cache miss for every
/// message.
pub struct Queues {
    group: Arc<GroupState>,
    /// Rung when a queue has a new item.
    pub(crate) bell: Bell,
    /// Messages from peers, and reports about peers.
    pub(crate) peers: Queue<Input<Waiter>>,
    /// Clients' writes.
    pub(crate) writes: Queue<QueuedWrite>,
    /// Clients' reads.
    pub(crate) reads: Queue<QueuedRead>,
    /// Operators' requests to transfer leadership.
    pub(crate) transfers: Queue<TransferOrder>,
}

/// The receiving end of a node's queues. Dropping it closes them.
pub struct Inboxes(Arc<Queues>);

impl Inboxes {
    /// Frees the buffers of a node that has become quiescent.
    pub fn shrink(&self) {
        self.peers.shrink();
        self.writes.shrink();
        self.reads.shrink();
        self.transfers.shrink();
    }
}

impl Deref for Inboxes {
    type Target = Queues;

    fn deref(&self) -> &Queues {
        &self.0
    }
}

impl Drop for Inboxes {
    fn drop(&mut self) {
        self.peers.close();
        self.writes.close();
        self.reads.close();
        self.transfers.close();
    }
}

/// The sending end of a node's queues: the rest of the host uses it to reach the node. Cheap to clone.
#[derive(Clone)]
pub struct NodeHandle(Arc<Queues>);

impl NodeHandle {
    /// Creates the queues of a group's node.
    pub fn new(group: Arc<GroupState>) -> (Self, Inboxes) {
        let queues = Arc::new(Queues {
            group,
            bell: Bell::default(),
            peers: Queue::new(PEER_INBOX_MAX),
            writes: Queue::new(CLIENT_INBOX_MAX),
            reads: Queue::new(CLIENT_INBOX_MAX),
            transfers: Queue::new(TRANSFER_INBOX_MAX),
        });
        (Self(queues.clone()), Inboxes(queues))
    }

    /// The group's state.
    pub fn group(&self) -> &Arc<GroupState> {
        &self.0.group
    }

    /// Whether the node is quiescent, so that it ignores ticks.
    pub fn is_quiescent(&self) -> bool {
        self.0.group.is_quiescent()
    }

    /// Passes a peer's message, or a report about a peer, to the node. Waits while the queue is full, which slows down
    /// the peer's stream.
    pub async fn send_input(&self, input: Input<Waiter>) -> Result<(), EnqueueError> {
        self.0.peers.send(input).await?;
        self.0.bell.ring();
        Ok(())
    }

    /// Passes a write to the node, which proposes it if it leads. The receiver gets the answer; it fails if the host
    /// stops first.
    pub fn write(
        &self,
        data: Bytes,
        deadline: Instant,
    ) -> Result<oneshot::Receiver<NodeAnswer<WriteOutcome>>, EnqueueError> {
        let (sender, receiver) = oneshot::channel();
        self.0.writes.try_send(QueuedWrite { data, deadline, waiter: Waiter::Write(sender) })?;
        self.0.bell.ring();
        Ok(receiver)
    }

    /// Asks the node to change the group's members, which it does if it leads. The answer is that of a write.
    pub async fn change_members(
        &self,
        change: ConfChangeV2,
    ) -> Result<oneshot::Receiver<NodeAnswer<WriteOutcome>>, EnqueueError> {
        let (sender, receiver) = oneshot::channel();
        self.send_input(Input::ChangeMembers { change, responder: Waiter::Write(sender) }).await?;
        Ok(receiver)
    }

    /// The term and the members that belong to a snapshot of this host's machine at `index`. `None` if they are no
    /// longer known, or if the host is stopping.
    pub async fn snapshot_meta(&self, index: Index) -> Option<SnapshotMeta> {
        let (sender, receiver) = oneshot::channel();
        let responder = Waiter::Snapshot(sender);
        self.send_input(Input::DescribeSnapshot { index, responder }).await.ok()?;
        receiver.await.ok().flatten()
    }

    /// Asks the node for a read index: the index from which on a read of this host's machine is linearizable. All reads
    /// that wait at a turn share one request to the leader.
    pub fn read(&self, deadline: Instant) -> Result<oneshot::Receiver<NodeAnswer<ReadOutcome>>, EnqueueError> {
        let (sender, receiver) = oneshot::channel();
        self.0.reads.try_send(QueuedRead { deadline, waiter: Waiter::Read(sender) })?;
        self.0.bell.ring();
        Ok(receiver)
    }

    /// Asks the node to transfer leadership. The outer error says that the node did not get the request. The inner
    /// result is the host that the node has chosen, or why there is none. The transfer has only begun then:
    /// [`GroupState::leadership()`] shows when that host leads.
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<Result<NodeId, TransferError>, EnqueueError> {
        let (answer, receiver) = oneshot::channel();
        self.0.transfers.try_send(TransferOrder { to, answer })?;
        self.0.bell.ring();
        receiver.await.map_err(|_| EnqueueError::Stopped)
    }
}
