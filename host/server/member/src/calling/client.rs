//! Calls of another host's service for peers. Owns what each call says of this host, how long its answer may take, and
//! how large that may be.

use std::time::Duration;

use futures::future::BoxFuture;
use telegraft_proto::internal::{self as wire, peer_client::PeerClient};
use telegraft_raft::NodeId;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Extensions, Request, Status, Streaming, metadata::MetadataMap, transport::Channel};

use super::identity::{STARTING_KEY, add_identity};
use crate::{host::state::HostState, peers::peer::PeerState};

/// Time limit for an answer that a leader or a write waits for, and that another host could give instead.
pub const URGENT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time limit for an answer from the other host's memory.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size of an answer without a machine's data, in bytes.
const SMALL_REPLY_BYTES_MAX: usize = 4 << 20;
/// The size of other answers is limited by the machine, or by the host that sends them.
const LARGE_REPLY_BYTES_MAX: usize = usize::MAX;

/// Why a call has no answer.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// This host does not know the other one: it has just joined, or has left.
    #[error("the other host is not known")]
    Unknown,
    /// The answer, or the head of a stream, did not come in time.
    #[error("the other host does not answer")]
    TimedOut,
    /// The other host has refused the call, or the connection has failed.
    #[error(transparent)]
    Status(#[from] Status),
}

/// One call to another host.
pub struct Call {
    /// `None` if the host is not known.
    channel: Option<Channel>,
    metadata: MetadataMap,
    /// Replaces the method's time limit.
    timeout: Option<Duration>,
    /// Is added to the time limit. Otherwise no call would ever succeed over a link whose round trip exceeds that
    /// limit.
    link_allowance: Duration,
}

impl Call {
    /// A call to a member of the cluster. It fails if that is not known.
    pub fn to(host: &HostState, id: NodeId) -> Self {
        match host.peer(id) {
            Some(peer) => Self::to_peer(host, &peer),
            None => Self::new(host, None),
        }
    }

    /// A call to a peer, at the address that it has in this state.
    pub fn to_peer(host: &HostState, peer: &PeerState) -> Self {
        Self { link_allowance: peer.link_allowance(), ..Self::new(host, Some(peer.channel.clone())) }
    }

    /// A call over a particular connection.
    pub fn over_channel(host: &HostState, channel: Channel) -> Self {
        Self::new(host, Some(channel))
    }

    /// A call by a host that has no identity yet.
    pub fn anonymous(channel: Channel) -> Self {
        Self { channel: Some(channel), metadata: MetadataMap::new(), timeout: None, link_allowance: Duration::ZERO }
    }

    /// A call with this host's identity. Without a channel it fails with [`Failure::Unknown`].
    fn new(host: &HostState, channel: Option<Channel>) -> Self {
        let mut metadata = MetadataMap::new();
        add_identity(&mut metadata, host);
        Self { channel, metadata, timeout: None, link_allowance: Duration::ZERO }
    }

    /// Sets another time limit than the method's.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Says that this process does not serve yet, and only asks whether its host runs already.
    pub fn before_start(mut self) -> Self {
        self.metadata.insert(STARTING_KEY, 1.into());
        self
    }
}

/// Defines each method with its time limit and its largest answer. The futures are boxed, because the tasks of
/// thousands of idle groups would each have room for one.
macro_rules! methods {
    ($($name:ident($request:ty) -> $reply:ty, $timeout:expr, $bytes_max:expr;)*) => {
        impl Call {$(
            /// Calls the method of this name.
            pub fn $name(self, message: $request) -> BoxFuture<'static, Result<$reply, Failure>> {
                Box::pin(async move {
                    let channel = self.channel.ok_or(Failure::Unknown)?;
                    let mut client = PeerClient::new(channel).max_decoding_message_size($bytes_max);
                    let request = Request::from_parts(self.metadata, Extensions::default(), message);
                    let timeout = self.timeout.unwrap_or($timeout).saturating_add(self.link_allowance);
                    let answer = tokio::time::timeout(timeout, client.$name(request)).await;
                    Ok(answer.map_err(|_| Failure::TimedOut)??.into_inner())
                })
            }
        )*}
    };
}

methods! {
    // Is answered when the stream ends.
    raft(ReceiverStream<wire::RaftFrames>) -> wire::RaftEnd, Duration::MAX, SMALL_REPLY_BYTES_MAX;
    forward(ReceiverStream<wire::ForwardRequest>) -> Streaming<wire::ForwardReply>, URGENT_TIMEOUT, LARGE_REPLY_BYTES_MAX;
    condition(wire::ConditionRequest) -> wire::ConditionReply, SHORT_TIMEOUT, SMALL_REPLY_BYTES_MAX;
    survey(wire::SurveyRequest) -> wire::SurveyReply, SHORT_TIMEOUT, SMALL_REPLY_BYTES_MAX;
    members(wire::MembersRequest) -> wire::MembersReply, SHORT_TIMEOUT, SMALL_REPLY_BYTES_MAX;
    log_ends(wire::LogEndsRequest) -> wire::LogEndsReply, SHORT_TIMEOUT, SMALL_REPLY_BYTES_MAX;
    replicas(wire::ReplicasRequest) -> wire::ReplicasReply, SHORT_TIMEOUT, LARGE_REPLY_BYTES_MAX;
    // The callers of these two ask the hosts in turn, or leave out those that do not answer.
    state_for(wire::StateForRequest) -> wire::SnapshotInfo, Duration::from_secs(1), SMALL_REPLY_BYTES_MAX;
    services(wire::ServicesRequest) -> wire::ServicesReply, Duration::from_secs(1), LARGE_REPLY_BYTES_MAX;
    join(wire::JoinRequest) -> wire::JoinReply, Duration::from_secs(5), SMALL_REPLY_BYTES_MAX;
    snapshot(wire::SnapshotRequest) -> Streaming<wire::SnapshotChunk>, Duration::from_secs(10), LARGE_REPLY_BYTES_MAX;
    // The host may have thousands of machines.
    needed_modules(wire::NeededModulesRequest) -> wire::NeededModulesReply, Duration::from_secs(20), SMALL_REPLY_BYTES_MAX;
    // The caller sets a time that fits the task. A survey describes thousands of machines.
    rollout(wire::RolloutTask) -> wire::RolloutTaskReply, SHORT_TIMEOUT, LARGE_REPLY_BYTES_MAX;
    // The caller sets a time that fits the task. A host may have backups of any number of machines.
    files(wire::FileTask) -> wire::FileTaskReply, SHORT_TIMEOUT, LARGE_REPLY_BYTES_MAX;
    // The calls wait for their turn, and for a majority. Sending them again is harmless.
    deliver(wire::DeliverRequest) -> wire::DeliverReply, Duration::from_secs(5), LARGE_REPLY_BYTES_MAX;
    attempts(wire::AttemptsRequest) -> wire::AttemptsReply, SHORT_TIMEOUT, SMALL_REPLY_BYTES_MAX;
    // The callers of these two set the time that their client has left.
    transfer(wire::TransferRequest) -> wire::TransferReply, SHORT_TIMEOUT, SMALL_REPLY_BYTES_MAX;
    read(wire::ReadRequest) -> wire::ReadReply, SHORT_TIMEOUT, LARGE_REPLY_BYTES_MAX;
}
