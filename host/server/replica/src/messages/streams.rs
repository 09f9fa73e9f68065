//! Raft messages between hosts. Owns two long-lived streams to each peer, which all groups share
//! ([`outboxes`](telegraft_server_member::peers::outboxes)), and receives the streams that peers open.
//!
//! A silent peer never blocks a node: the queue to it is bounded, messages that do not fit are dropped and reported to
//! the core, and a broken stream is opened again after increasing pauses.

use std::{
    error::Error as _,
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_config::tls::dial::HandshakeError;
use telegraft_directory::ClusterFeature;
use telegraft_node::Input;
use telegraft_proto::internal::{HostState as Standing, KeyFingerprints, RaftFrame, RaftFrames};
use telegraft_raft::{MessageKind, NodeId};
use telegraft_retry::Backoff;
use telegraft_server_base::refusal::{Cause, ORIGINAL_KEY, REMOVED_KEY, Refusal};
use telegraft_server_member::{
    calling::{
        client::{Call, Failure},
        dial::Callee,
        identity::{append_channel, removed_host_refusal},
        refusals,
    },
    host::{condition, state::HostState},
    peers::{
        frame,
        heartbeats::{self, Heartbeats},
        liveness::IDLE_HEARTBEAT,
        outboxes::{OutboxReceivers, OutgoingMessage},
        peer::PeerState,
        wire,
    },
};
use tokio::sync::{SetOnce, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::{plausible, silence};
use crate::{group::groups::Groups, integrity::exchange, records::entries, snapshots::fetch::SnapshotFetcher};

/// Maximum number of messages in one frame.
const FRAME_MESSAGES_MAX: usize = 256;
/// Maximum number of frames that are buffered in a stream.
const FRAMES_IN_FLIGHT_MAX: usize = 8;
/// Shortest and longest pause before a broken stream is opened again.
const RECONNECT_PAUSES: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
/// Duration after which a stream counts as accepted, so that the next pause is the shortest one. Longer than
/// [`CONNECT_TIMEOUT`](telegraft_server_member::calling::identity::CONNECT_TIMEOUT).
const STREAM_LIFE_MIN: Duration = Duration::from_secs(1);

/// Number of failed attempts to open a stream to a peer that has opened its own, at which that is logged.
const ONE_WAY_ATTEMPTS: u32 = 8;

/// Sends Raft messages to one peer.
pub struct PeerSender {
    host: Arc<HostState>,
    groups: Groups,
    peer: Arc<PeerState>,
    /// The connection for urgent messages.
    channel: Channel,
}

/// Groups whose snapshots were in a frame that could not be sent.
type UnsentSnapshots = Vec<u64>;

/// What one stream has told the peer of this host's configuration.
struct SentFingerprints {
    /// Whether the stream carries fingerprints at all.
    is_carrier: bool,
    version: Option<u64>,
}

impl SentFingerprints {
    /// All fingerprints, if the stream has not carried their newest version. Otherwise none.
    fn take_unsent(&mut self, host: &HostState) -> Vec<KeyFingerprints> {
        let version = host.fingerprints.version();
        let is_sent = self.version.replace(version) == Some(version);
        if self.is_carrier && !is_sent { host.fingerprints.all() } else { Vec::new() }
    }
}

impl PeerSender {
    /// Creates the sender. It connects when it [runs](Self::run).
    pub fn new(host: Arc<HostState>, groups: Groups, peer: Arc<PeerState>, channel: Channel) -> Self {
        Self { host, groups, peer, channel }
    }

    fn id(&self) -> NodeId {
        self.peer.address.id
    }

    /// Sends messages until the host stops, or the peer leaves or moves.
    pub async fn run(self, OutboxReceivers { mut urgent, mut appends, has_sent: first }: OutboxReceivers) {
        let mut pauses = RECONNECT_PAUSES;
        let mut failed_attempts = 0_u32;
        while !urgent.is_closed() {
            let started_at = Instant::now();
            let mut lost = UnsentSnapshots::new();
            let returned = self.peer.next_reconnection();
            let callee = Callee::member(&self.host, self.id()).with_slowness(self.peer.slowness);
            // The address was checked when the other channel was created.
            let Ok(channel) = append_channel(&self.peer.address.peer, callee) else { return };
            let carry_appends = async {
                // Wait for the first Raft message. A peer that has got none needs no second connection.
                first.wait().await;
                self.run_stream(channel, &mut appends, &first, Some(&mut lost)).await;
            };
            // If one stream ends, so does the other: the connection for appends is rarely probed.
            tokio::select! {
                () = self.run_stream(self.channel.clone(), &mut urgent, &first, None) => {}
                () = carry_appends => {}
            }
            // The stream may have failed only because its time limits are too short for the link.
            self.peer.link_check.notify_one();
            let lasted = started_at.elapsed() >= self.peer.slowness.scale(STREAM_LIFE_MIN);
            silence::stream_ended(&self.host, &self.groups, &self.peer, lasted).await;
            if lasted {
                pauses.reset();
            }
            failed_attempts = if lasted || !self.peer.connected() { 0 } else { failed_attempts.saturating_add(1) };
            if failed_attempts == ONE_WAY_ATTEMPTS {
                let peer = self.id();
                let address = &self.peer.address.peer;
                tracing::warn!(
                    peer,
                    address,
                    "this host cannot reach a host that reaches it: check that one's `peer_address`"
                );
            }
            // A peer that is back must hear from this host at once: it may have to learn that this one leads.
            let _ = tokio::time::timeout(pauses.next_pause(), returned).await;
            // Drop the messages that waited meanwhile: they are outdated, and the core sends what is needed now.
            while urgent.try_recv().is_ok() {}
            while let Ok((group, message)) = appends.try_recv() {
                lost.extend((message.kind == MessageKind::Snapshot).then_some(group));
            }
            self.report_lost(&lost).await;
        }
    }

    /// Runs one stream until it ends. The stream of appends is given `unsent`, which afterward lists the groups whose
    /// snapshot messages were taken from the queue but not sent. The urgent stream has no `unsent`, and also carries
    /// this host's heartbeats.
    async fn run_stream(
        &self,
        channel: Channel,
        outbox: &mut mpsc::Receiver<OutgoingMessage>,
        first: &SetOnce<()>,
        mut unsent: Option<&mut UnsentSnapshots>,
    ) {
        let (frames, stream) = mpsc::channel(FRAMES_IN_FLIGHT_MAX);
        // Only one of the two streams carries fingerprints, so that old ones cannot overtake new ones.
        let mut fingerprints = SentFingerprints { is_carrier: unsent.is_none(), version: None };
        // Send an empty frame to open the stream, so that the peer learns that this host is up.
        let _ = frames.try_send(self.pack_frames(std::iter::empty(), Duration::ZERO, &mut fingerprints));
        let mut call = Call::over_channel(&self.host, channel).raft(ReceiverStream::new(stream));
        let mut messages = Vec::with_capacity(FRAME_MESSAGES_MAX);
        let mut carried = frame::RecentLargeAppends::default();
        let mut heartbeats = Heartbeats::new(self.host.settings.raft.host_heartbeat());
        loop {
            let count = tokio::select! {
                biased;
                end = &mut call => return self.record_stream_end(end),
                count = outbox.recv_many(&mut messages, FRAME_MESSAGES_MAX) => count,
                pause = heartbeats.next(|| self.idle_heartbeat(first.initialized())), if unsent.is_none() => {
                    // If the queue is full, another frame is on its way.
                    if let Ok(place) = frames.try_reserve() {
                        place.send(self.pack_frames(std::iter::empty(), pause, &mut fingerprints));
                    }
                    continue;
                }
            };
            if count == 0 {
                return;
            }
            heartbeats.note_messages();
            if frame::can_wait(&messages) {
                let _ = tokio::time::timeout(frame::EMPTY_APPEND_DELAY, fill_frame(outbox, &mut messages)).await;
            }
            frame::drop_superseded_empty_appends(&mut messages);
            carried.drop_copies(&mut messages);
            let group_of_snapshot =
                |(group, message): &OutgoingMessage| (message.kind == MessageKind::Snapshot).then_some(*group);
            if let Some(unsent) = &mut unsent {
                unsent.extend(messages.iter().filter_map(group_of_snapshot));
            }
            let frame = self.pack_frames(messages.drain(..), Duration::ZERO, &mut fingerprints);
            tokio::select! {
                biased;
                end = &mut call => return self.record_stream_end(end),
                sent = frames.send(frame) => if sent.is_err() { return },
            }
            if let Some(unsent) = &mut unsent {
                unsent.clear();
            }
        }
    }

    /// The interval of heartbeats while there are no messages.
    fn idle_heartbeat(&self, is_partner: bool) -> Duration {
        let peers = &self.host.peers;
        if !self.peer.allows_pauses() {
            Duration::ZERO
        } else if is_partner
            || peers.own_stretch() > 1
            || !self.host.directory.current().supports(ClusterFeature::LongHeartbeatPauses)
        {
            // All hosts must follow a stretch together.
            IDLE_HEARTBEAT
        } else {
            heartbeats::interval_for_strangers(peers.all().len())
        }
    }

    /// Packs messages into a frame, grouped by their Raft groups, with this host's condition and the digests that wait.
    fn pack_frames(
        &self,
        messages: impl Iterator<Item = OutgoingMessage>,
        pause: Duration,
        fingerprints: &mut SentFingerprints,
    ) -> RaftFrames {
        let mut frames: Vec<RaftFrame> = Vec::new();
        for (group, message) in messages {
            let message = wire::to_wire(message);
            match frames.last_mut() {
                Some(last) if last.group == group => last.messages.push(message),
                _ => frames.push(RaftFrame { group, messages: vec![message] }),
            }
        }
        RaftFrames {
            frames,
            condition: Some(condition::own_condition(&self.host, pause)),
            traced: entries::take_unsent(self.id()),
            digests: self.peer.digests.take(),
            configuration: fingerprints.take_unsent(&self.host),
        }
    }

    /// Records why a stream has ended, if the peer has refused this host: as no member, as of another cluster, or in
    /// the TLS handshake.
    fn record_stream_end<T>(&self, end: Result<T, Failure>) {
        if let Err(Failure::Status(status)) = end {
            let refusal = refusals::from_status_if_sent_by_host(&status);
            if let Some(refusal) =
                refusal.filter(|refusal| matches!(refusal.cause, Cause::NoMember | Cause::WrongCluster))
            {
                self.peer.record_refusal(&refusal.message);
                if let Some(original) = refusal.metadata.get(ORIGINAL_KEY) {
                    self.host.outsiders.record_refusal_as_duplicate(original);
                }
                if refusal.metadata.contains_key(REMOVED_KEY) {
                    self.host.outsiders.record_refusal_as_removed(&self.peer.address.client);
                }
            }
            if let Some(error @ HandshakeError::Refused(_)) = status.source().and_then(HandshakeError::find_in) {
                self.peer.record_refusal(&error.to_string());
            }
            tracing::debug!(peer = self.id(), %status, "the stream to a peer ended");
        }
    }

    /// Tells the cores that their snapshots were not sent. Whether a snapshot has arrived, the peer itself says: it
    /// fetches the files first.
    async fn report_lost(&self, groups: &[u64]) {
        for group in groups {
            if let Some(node) = self.groups.get(*group) {
                // A node that has stopped does not need the report.
                let _ = node.send_input(Input::SnapshotSent { to: self.id(), arrived: false }).await;
            }
        }
    }
}

/// Adds messages to a frame until one cannot wait, or the frame is full.
async fn fill_frame(outbox: &mut mpsc::Receiver<OutgoingMessage>, messages: &mut Vec<OutgoingMessage>) {
    while frame::can_wait(messages) {
        let room = FRAME_MESSAGES_MAX - messages.len();
        if outbox.recv_many(messages, room).await == 0 {
            return;
        }
    }
}

/// Receives one peer's messages until its stream ends.
///
/// # Errors
///
/// Returns the refusal with which this host ended the stream.
pub async fn run_inbound(
    host: &HostState,
    groups: &Groups,
    fetches: &SnapshotFetcher,
    from: NodeId,
    stream: tonic::Streaming<RaftFrames>,
) -> Result<(), Refusal> {
    let Some(peer) = host.peer(from) else { return Err(Refusal::new(Cause::NoMember, "an unknown host")) };
    if peer.record_stream_opened() {
        tracing::info!(peer = from, "a peer's stream is open");
    }
    let open = OpenStream { peer, from };
    receive_frames(host, groups, fetches, &open, stream).await
}

/// Counts a peer's open stream. The count is corrected however the stream ends.
struct OpenStream {
    peer: Arc<PeerState>,
    from: NodeId,
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        if self.peer.record_stream_closed() {
            tracing::warn!(peer = self.from, "a peer's stream ended");
        }
    }
}

/// Passes the messages of a peer's stream to their groups, and records the rest of each frame, until the stream ends.
async fn receive_frames(
    host: &HostState,
    groups: &Groups,
    fetches: &SnapshotFetcher,
    open: &OpenStream,
    mut stream: tonic::Streaming<RaftFrames>,
) -> Result<(), Refusal> {
    let from = open.from;
    let mut removals = host.directory.watch_removals();
    loop {
        let message = tokio::select! {
            message = stream.message() => message.map_err(|status| refusals::from_status(&status))?,
            // A host that was removed may send nothing more, and must still be informed.
            Ok(()) = removals.changed() => {
                let known = host.directory.current().hosts.get(&from).map(|host| host.state());
                if known == Some(Standing::Removed) {
                    return Err(removed_host_refusal(from));
                }
                continue;
            }
        };
        let Some(frames) = message else { return Ok(()) };
        match &frames.condition {
            Some(condition) => condition::record_peer_condition(host, &open.peer, condition),
            None => open.peer.record_frame_without_condition(),
        }
        if !frames.configuration.is_empty() {
            open.peer.set_fingerprints(frames.configuration);
        }
        entries::record_received(&frames.traced);
        exchange::receive_digests(host, groups, from, &frames.digests);
        for frame in frames.frames {
            let node = groups.get(frame.group);
            for message in frame.messages {
                if message.from != from || message.to != host.id() {
                    return Err(Refusal::bad_call(format!(
                        "host {from} sent a message from {} to {}; this is host {}",
                        message.from,
                        message.to,
                        host.id()
                    )));
                }
                let Some(message) = wire::from_wire(message) else {
                    tracing::warn!(from, "a peer sent a message of an unknown kind: is it of another version?");
                    continue;
                };
                let own_term = || node.as_ref().map_or(0, |node| node.group().leadership().term);
                if !plausible::is_plausible(host, frame.group, &message, own_term) {
                    continue;
                }
                match &node {
                    Some(_) if message.kind == MessageKind::Snapshot => fetches.begin(frame.group, message),
                    // If one group has stopped, the stream continues for the others.
                    Some(node) => drop(node.send_input(Input::Peer(message)).await),
                    None => groups.request_start(frame.group, Some(message)),
                }
            }
        }
    }
}
