//! One other host: its addresses, the connections for calls to it, and what this host has last heard from it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_config::settings::HostAddress;
use telegraft_machine::engine_name;
use telegraft_proto::internal::{HostCondition, KeyFingerprints};
use telegraft_raft::Index;
use telegraft_server_transport::slowness::Slowness;
use tokio::sync::{Notify, futures::Notified};
use tonic::transport::Channel;

use super::{digests::WaitingDigests, liveness::Liveness};
use crate::clock::ClockOrigin;

/// How long a refusal by another host stays valid. That host is asked again at least every second.
const REFUSAL_TTL: Duration = Duration::from_secs(2);
/// Maximum time by which a slow link extends a time limit. It grows with the limits of the link's connections.
const LINK_ALLOWANCE_MAX: Duration = Duration::from_secs(2);

/// What was measured of the link to a peer.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    /// The time of a call that the peer answers from memory.
    pub round_trip: Duration,
    /// The factor for time limits that fits this round trip.
    pub slowness: Slowness,
}

impl Link {
    /// A link counts as fast until it is measured.
    pub const UNMEASURED: Self = Self { round_trip: Duration::ZERO, slowness: Slowness::NONE };
}

/// Another host of the cluster, as seen from this one.
pub struct PeerState {
    /// The host's id and addresses.
    pub address: HostAddress,
    /// Index of the directory's entry that the addresses come from.
    pub as_of: Index,
    /// A connection for calls. Raft messages have a connection of their own.
    pub channel: Channel,
    /// A connection for the calls of this host's clients, which may read their answers slowly.
    pub relay_channel: Channel,
    /// What the next frames to the peer say about replicas.
    pub digests: WaitingDigests,
    /// The time of the last call that the peer has answered from memory. Zero until one was measured.
    pub round_trip: Mutex<Duration>,
    /// The factor for the time limits of the connections to the peer. Another factor needs new connections, and so a
    /// new state.
    pub slowness: Slowness,
    /// Notified when `slowness` may be wrong, so that `slow_links` measures the link.
    pub link_check: Notify,
    /// What is known from the peer's streams. It is shared with the states of the peer's earlier addresses, because the
    /// streams that the peer has opened stay open when its address changes.
    inbound: Arc<Mutex<InboundState>>,
    /// Notified when the peer opens a stream after it was down. It is shared in the same way.
    reconnected: Arc<Notify>,
    /// Whether the peer is lost, and the groups in which it is a learner will be woken when it is back.
    is_away: AtomicBool,
    /// Why the peer refuses this host, and when it last did.
    refusal: Mutex<Option<(Arc<str>, Instant)>>,
}

/// What is known from the streams that the peer opens.
struct InboundState {
    liveness: Liveness,
    /// The name of its engine. Empty until it has opened a stream.
    engine: Arc<str>,
    condition: HostCondition,
    /// Whether its disk has stalled, and the groups in which it falls behind will be woken afterward.
    is_excused: bool,
    /// How often it has opened a stream after it was down.
    reconnection_count: u64,
    clock: Option<ClockOrigin>,
    /// What it has said of its configuration. Empty if its release sends nothing.
    fingerprints: Vec<KeyFingerprints>,
}

impl PeerState {
    /// Creates the state of a peer that has not been heard from.
    pub fn new(address: HostAddress, as_of: Index, channel: Channel, for_clients: Channel) -> Self {
        let liveness = Liveness::new(Instant::now());
        let inbound = InboundState {
            liveness,
            engine: Arc::default(),
            condition: HostCondition::default(),
            is_excused: false,
            reconnection_count: 0,
            clock: None,
            fingerprints: Vec::new(),
        };
        let inbound = Arc::new(Mutex::new(inbound));
        let returns = Arc::default();
        Self {
            address,
            as_of,
            channel,
            relay_channel: for_clients,
            digests: WaitingDigests::default(),
            round_trip: Mutex::default(),
            slowness: Slowness::NONE,
            link_check: Notify::new(),
            inbound,
            reconnected: returns,
            is_away: false.into(),
            refusal: Mutex::default(),
        }
    }

    /// Records the link for which the connections were created.
    pub fn with_link(self, link: Link) -> Self {
        Self { slowness: link.slowness, round_trip: Mutex::new(link.round_trip), ..self }
    }

    /// The time that is added to the limit of a call to this peer: two round trips.
    pub fn link_allowance(&self) -> Duration {
        self.slowness.scale(LINK_ALLOWANCE_MAX).min(*self.round_trip.lock() * 2)
    }

    /// Takes over what was heard from the same peer at its earlier address.
    pub fn moved_from(self, earlier: &Self) -> Self {
        Self { inbound: earlier.inbound.clone(), reconnected: earlier.reconnected.clone(), ..self }
    }

    /// Records the name of the peer's engine.
    pub fn set_engine(&self, engine: &str) {
        self.inbound.lock().engine = engine.into();
    }

    /// Records that the peer has opened a stream. Returns whether it was down.
    pub fn record_stream_opened(&self) -> bool {
        let mut inbound = self.inbound.lock();
        let was_down = inbound.liveness.record_stream_opened(Instant::now());
        if was_down {
            // The clocks are then compared with its next frame.
            inbound.clock = None;
            // It may have restarted with a release that sends none.
            inbound.fingerprints.clear();
            inbound.reconnection_count += 1;
            self.reconnected.notify_waiters();
        }
        was_down
    }

    /// How often the peer has opened a stream after it was down. It shows restarts that are too quick to be seen
    /// otherwise.
    pub fn reconnection_count(&self) -> u64 {
        self.inbound.lock().reconnection_count
    }

    /// Ends when the peer opens a stream after it was down, counted from this call.
    pub fn next_reconnection(&self) -> Notified<'_> {
        self.reconnected.notified()
    }

    /// Records the end of a stream that was [opened](Self::record_stream_opened). Returns whether the peer is down.
    pub fn record_stream_closed(&self) -> bool {
        self.inbound.lock().liveness.record_stream_closed()
    }

    /// Records a frame with the peer's condition, whose clock has this origin. Returns the clock that was known before.
    pub fn record_frame(&self, condition: &HostCondition, clock: ClockOrigin) -> Option<ClockOrigin> {
        let mut inbound = self.inbound.lock();
        let pause = Duration::from_millis(condition.pause_ms.unwrap_or(0).into());
        inbound.liveness.record_frame(Instant::now(), pause, condition.stretch);
        inbound.condition = *condition;
        inbound.clock.replace(clock)
    }

    /// Records the fingerprints of the peer's configuration.
    pub fn set_fingerprints(&self, fingerprints: Vec<KeyFingerprints>) {
        self.inbound.lock().fingerprints = fingerprints;
    }

    /// The fingerprints of the peer's configuration.
    pub fn fingerprints(&self) -> Vec<KeyFingerprints> {
        self.inbound.lock().fingerprints.clone()
    }

    /// Records a frame without a condition.
    pub fn record_frame_without_condition(&self) {
        self.inbound.lock().liveness.record_frame(Instant::now(), Duration::ZERO, 1);
    }

    /// The peer's signs of life until now.
    pub fn liveness(&self) -> Liveness {
        self.inbound.lock().liveness
    }

    /// Whether the peer is not [down](super::liveness::Verdict::Down).
    pub fn connected(&self) -> bool {
        !self.liveness().is_down()
    }

    /// The name of the peer's engine; `None` while the peer is not connected.
    pub fn engine(&self) -> Option<Arc<str>> {
        self.connected().then(|| self.inbound.lock().engine.clone())
    }

    /// Whether the peer is connected, and has this host's engine.
    pub fn has_same_engine(&self) -> bool {
        self.engine().is_some_and(|name| *name == *engine_name())
    }

    /// What the peer has last said of its condition.
    pub fn condition(&self) -> HostCondition {
        self.inbound.lock().condition
    }

    /// Whether the peer has too little disk space for clients' writes.
    pub fn is_full(&self) -> bool {
        self.condition().disk_full
    }

    /// Whether the peer knows that heartbeats may pause.
    pub fn allows_pauses(&self) -> bool {
        self.condition().pause_ms.is_some()
    }

    /// The peer's clock; `None` if it has not said it.
    pub fn clock(&self) -> Option<ClockOrigin> {
        self.inbound.lock().clock
    }

    /// Whether the groups in which the peer is a learner need not wait for it: they will be woken when it is back.
    pub fn is_away(&self) -> bool {
        self.is_away.load(Relaxed)
    }

    /// Sets [`Self::is_away`].
    pub fn set_away(&self, is_away: bool) {
        self.is_away.store(is_away, Relaxed);
    }

    /// Whether groups need not wait for the peer's stalled disk.
    pub fn is_excused(&self) -> bool {
        self.inbound.lock().is_excused
    }

    /// Sets [`Self::is_excused`] to whether the peer says that its disk is stalled. Returns `true` if the stall has
    /// just ended. Then the caller must wake the groups in which the peer has fallen behind.
    pub fn update_excuse(&self) -> bool {
        let inbound = &mut *self.inbound.lock();
        let was_excused = inbound.is_excused;
        inbound.is_excused = inbound.condition.disk_stalled;
        was_excused && !inbound.is_excused
    }

    /// Records that the peer refuses this host. Logs it unless the peer has just given the same reason.
    pub fn record_refusal(&self, why: &str) {
        let mut refusal = self.refusal.lock();
        if refusal.as_ref().is_none_or(|(known, at)| **known != *why || at.elapsed() > REFUSAL_TTL) {
            tracing::error!(peer = self.address.id, why, "another host refuses this one");
        }
        *refusal = Some((why.into(), Instant::now()));
    }

    /// Why the peer refuses this host; `None` if it does not.
    pub(super) fn refusal(&self) -> Option<Arc<str>> {
        let refusal = self.refusal.lock();
        refusal.as_ref().filter(|(_, at)| at.elapsed() < REFUSAL_TTL).map(|(why, _)| why.clone())
    }
}
