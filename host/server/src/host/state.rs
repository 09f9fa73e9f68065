//! The state of the host as a whole: its settings, its membership, and the other hosts. `replica::state` has the state of
//! each group.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::{Mutex, RwLock};
use telegraft_config::settings::{HostAddress, Settings};
use telegraft_directory::bad_name;
use telegraft_machine::Limits;
use telegraft_raft::{Index, NodeId};
use tokio::sync::watch;
use tonic::transport::Channel;

use super::{
    clock::{HostClock, Origin},
    confirmations::Confirmations,
    directory::DirectoryCopy,
    identity::{Id, Membership},
    outsiders::Outsiders,
    space::Space,
};
use crate::{
    backup::status::Backups,
    events::bounds::Subscribers,
    membership::moves::Moves,
    refusal::{Cause, Refusal},
    replica::integrity::damage::Damage,
    transport::{
        connections::Ports,
        peers::{
            liveness::{Liveness, Load, Verdict},
            outboxes::Outboxes,
        },
    },
};

/// How long a refusal by another host stays valid. That host is asked again at least every second.
const REFUSAL_LASTS: Duration = Duration::from_secs(2);

/// The origin of a clock that is not known.
const UNKNOWN: Origin = Origin::MIN;

/// Another host of the cluster, as seen from this one.
pub struct PeerState {
    /// The host's id and addresses.
    pub address: HostAddress,
    /// Index of the directory's entry that the addresses come from.
    pub as_of: Index,
    /// A connection for calls. Raft messages have a connection of their own.
    pub channel: Channel,
    /// A connection for the calls of this host's clients, which may read their answers slowly. Made when it is needed.
    pub for_clients: OnceLock<Channel>,
    /// The peer's signs of life; see [`HostState::verdict`].
    pub liveness: Arc<Mutex<Liveness>>,
    /// Whether the peer has too little disk space for clients' writes.
    full: Arc<AtomicBool>,
    /// The peer's clock, or [`UNKNOWN`].
    clock: Arc<AtomicI64>,
    /// The name of the peer's engine. Empty until it has opened a stream.
    engine: Arc<Mutex<Arc<str>>>,
    /// Number of groups that the peer leads; `u32::MAX` if it wants no more of them.
    pub leads: AtomicU32,
    /// Entries a second of these groups; `u32::MAX` if the peer has not said it.
    pub load: AtomicU32,
    /// Set when a stream to the peer ends that it had accepted, until the quiescent nodes are taken care of.
    pub stream_has_ended: AtomicBool,
    /// Set while the peer is lost, if the groups in which it is a learner will be woken when it is back.
    pub is_away: AtomicBool,
    /// Whether the peer knows that heartbeats may pause.
    pub allows_pauses: AtomicBool,
    /// Why the peer refuses this host, and when it last did.
    refusal: Mutex<Option<(Arc<str>, Instant)>>,
}

impl PeerState {
    /// Creates the state of a peer that has not been heard from.
    pub fn new(address: HostAddress, as_of: Index, channel: Channel) -> Self {
        Self {
            address,
            as_of,
            channel,
            for_clients: OnceLock::new(),
            liveness: Arc::new(Mutex::new(Liveness::new(Instant::now()))),
            full: Arc::default(),
            clock: Arc::new(AtomicI64::new(UNKNOWN)),
            engine: Arc::default(),
            leads: AtomicU32::new(u32::MAX),
            load: AtomicU32::new(u32::MAX),
            stream_has_ended: AtomicBool::new(false),
            is_away: AtomicBool::new(false),
            allows_pauses: AtomicBool::new(false),
            refusal: Mutex::default(),
        }
    }

    /// The same peer with a new address. The streams that it has opened stay.
    pub fn moved(&self, address: HostAddress, as_of: Index, channel: Channel) -> Self {
        let (liveness, engine) = (self.liveness.clone(), self.engine.clone());
        let (full, clock) = (self.full.clone(), self.clock.clone());
        Self { liveness, full, clock, engine, ..Self::new(address, as_of, channel) }
    }

    /// Records the name of the peer's engine.
    pub fn runs_on(&self, engine: &str) {
        *self.engine.lock() = engine.into();
    }

    /// The name of the peer's engine; `None` while the peer is not connected.
    pub fn engine(&self) -> Option<Arc<str>> {
        self.connected().then(|| self.engine.lock().clone())
    }

    /// Whether the peer is not [`Verdict::Down`].
    pub fn connected(&self) -> bool {
        !self.liveness.lock().is_down()
    }

    /// Records whether the peer has too little disk space for clients' writes.
    pub fn set_full(&self, full: bool) {
        self.full.store(full, Relaxed);
    }

    /// Records the peer's clock. Returns the one that was known before.
    pub fn set_clock(&self, clock: Origin) -> Option<Origin> {
        Some(self.clock.swap(clock, Relaxed)).filter(|before| *before != UNKNOWN)
    }

    /// Forgets the peer's clock, so that the clocks are compared with its next frame.
    pub fn forget_clock(&self) {
        self.clock.store(UNKNOWN, Relaxed);
    }

    /// The peer's clock; `None` if it has not said it.
    pub fn clock(&self) -> Option<Origin> {
        Some(self.clock.load(Relaxed)).filter(|clock| *clock != UNKNOWN)
    }

    /// Whether the peer has too little disk space for clients' writes.
    pub fn is_full(&self) -> bool {
        self.full.load(Relaxed)
    }

    /// Records that the peer refuses this host.
    pub fn refuses(&self, why: &str) {
        let mut refusal = self.refusal.lock();
        if refusal.as_ref().is_none_or(|(known, at)| **known != *why || at.elapsed() > REFUSAL_LASTS) {
            tracing::error!(peer = self.address.id, why, "another host refuses this one");
        }
        *refusal = Some((why.into(), Instant::now()));
    }

    /// Why the peer refuses this host; `None` if it does not.
    fn refusal(&self) -> Option<Arc<str>> {
        let refusal = self.refusal.lock();
        refusal.as_ref().filter(|(_, at)| at.elapsed() < REFUSAL_LASTS).map(|(why, _)| why.clone())
    }
}

/// Maximum factor by which ticks are longer.
pub const STRETCH_MAX: u32 = 8;

/// The other hosts by id, with the queues of messages to them.
pub type Peers = BTreeMap<NodeId, (Arc<PeerState>, Outboxes)>;

/// The state of a host.
pub struct HostState {
    /// The host's settings.
    pub settings: Settings,
    /// The id of the host's data folder.
    pub folder_id: Id,
    /// The host's membership of its cluster.
    pub member: Membership,
    /// The addresses at which others reach this host.
    pub address: HostAddress,
    /// When the process started.
    pub started: Instant,
    /// The newest state of the directory that this host has applied. Empty until the host has applied as much as the
    /// hosts that admitted it had.
    pub directory: DirectoryCopy,
    /// When that state was last known to be current.
    pub confirmations: Arc<Confirmations>,
    /// The other hosts. Only `transport::peers::roster` changes them.
    pub peers: RwLock<Arc<Peers>>,
    /// The processes that call this host, and are no members.
    pub outsiders: Outsiders,
    /// The host's ports and their connections.
    pub ports: Arc<Ports>,
    /// What the subscribers of events hold.
    pub subscribers: Arc<Subscribers>,
    /// The free disk space.
    pub space: Space,
    /// This host's clock.
    pub clock: HostClock,
    /// The backups that this host writes at intervals.
    pub backups: Backups,
    /// The logs that this host archives.
    pub archives: Backups,
    /// Machines whose data is damaged on this host.
    pub damage: Damage,
    /// What RocksDB has found in a table of the log that it could not merge.
    pub damaged_table: watch::Sender<Option<String>>,
    /// The groups that this host leads, and in which a new voter is catching up.
    pub moves: Moves,
    /// Number of groups that this host leads, as of a moment ago.
    pub leads: AtomicU32,
    /// Entries a second that these groups have had lately; `u32::MAX` until that is measured.
    pub load: AtomicU32,
    /// The factor by which this host wants ticks to be longer; see [`Self::stretch`].
    pub own_stretch: AtomicU32,
    /// Whether this host was told to stop. Then it must not get leadership again.
    pub stopping: AtomicBool,
    /// Whether other hosts should lead instead of this one.
    pub unfit: watch::Sender<bool>,
    /// Notified when [`PeerState::stream_has_ended`] is set.
    pub stream_ended: tokio::sync::Notify,
}

impl HostState {
    /// Creates the state of a host that has not heard from any other.
    pub fn new(
        settings: Settings,
        folder_id: Id,
        member: Membership,
        address: HostAddress,
        ports: Arc<Ports>,
    ) -> Arc<Self> {
        Arc::new(Self {
            own_stretch: AtomicU32::new(1),
            confirmations: Arc::new(Confirmations::new(settings.access.revocation_time)),
            subscribers: Subscribers::new(&settings),
            moves: Moves::new(settings.machine.move_rate_max),
            settings,
            folder_id,
            member,
            address,
            started: Instant::now(),
            directory: DirectoryCopy::default(),
            peers: RwLock::default(),
            outsiders: Outsiders::default(),
            ports,
            space: Space::default(),
            clock: HostClock::default(),
            backups: Backups::new("backup"),
            archives: Backups::new("log archive"),
            damage: Damage::default(),
            damaged_table: watch::Sender::new(None),
            leads: AtomicU32::new(0),
            load: AtomicU32::new(u32::MAX),
            stopping: AtomicBool::new(false),
            unfit: watch::Sender::default(),
            stream_ended: tokio::sync::Notify::new(),
        })
    }

    /// Creates a host without others, for tests.
    #[cfg(test)]
    pub fn alone(settings: Settings) -> Arc<Self> {
        let member = Membership {
            cluster_id: Id::random(),
            cluster: settings.cluster.clone(),
            host_id: 1,
            listed_id: 0,
            listed_cluster: settings.cluster.clone(),
            founder: 1,
            hosts: Vec::new(),
            as_of: 0,
            certificate_names: BTreeMap::new(),
        };
        let address = HostAddress { id: 1, client: "127.0.0.1:7400".into(), peer: "127.0.0.1:7401".into() };
        let ports = Arc::new(Ports::new(&settings));
        Self::new(settings, Id::random(), member, address, ports)
    }

    /// The current name of a group's machine. Empty for the directory and for a dropped machine.
    pub fn machine_name(&self, group: u64) -> String {
        self.directory.current().machines.get(&group).map(|machine| machine.name.clone()).unwrap_or_default()
    }

    /// The origin of a machine, which names its log. A machine that is restored or recovered has another one.
    pub fn origin(&self, group: u64) -> String {
        let cluster: String = self.member.cluster_id.to_string().chars().take(8).collect();
        format!("{cluster}.{group}")
    }

    /// The refusal of a call to a machine that does not exist. It suggests similar names only if every caller may know them.
    pub fn unknown_machine(&self, name: &str) -> Refusal {
        if let Some(rule) = bad_name(name).filter(|_| !name.is_empty()) {
            return Refusal::bad_call(rule);
        }
        let directory = if self.settings.access.required { Arc::default() } else { self.directory.current() };
        Refusal::new(Cause::NoSuchTarget, directory.unknown_machine(name))
    }

    /// The limits of a machine that has none yet: the cluster's defaults, and else those in this host's settings.
    pub fn initial_limits(&self) -> Limits {
        let of_cluster = self.directory.current().default_limits.unwrap_or_default();
        Limits::from(&of_cluster).or(Limits::from(&self.settings.machine.limits()).effective())
    }

    /// This host's id.
    pub fn id(&self) -> NodeId {
        self.member.host_id
    }

    /// The other hosts.
    pub fn peers(&self) -> Arc<Peers> {
        self.peers.read().clone()
    }

    /// The peer's state, if `id` is another host of the cluster.
    pub fn peer(&self, id: NodeId) -> Option<Arc<PeerState>> {
        let peers = self.peers.read();
        peers.get(&id).map(|(peer, _)| peer.clone())
    }

    /// The ids of the other hosts.
    pub fn peer_ids(&self) -> Vec<NodeId> {
        self.peers.read().keys().copied().collect()
    }

    /// The client address of a host. Empty if the host is unknown.
    pub fn client_address(&self, id: NodeId) -> String {
        if id == self.id() {
            return self.address.client.clone();
        }
        self.peer(id).map(|peer| peer.address.client.clone()).unwrap_or_default()
    }

    /// Why another host refuses this one; `None` if none does.
    pub fn refused(&self) -> Option<String> {
        let peers = self.peers();
        let mut refusals = peers.iter().filter_map(|(id, (peer, _))| Some((*id, peer.refusal()?)));
        refusals.next().map(|(id, why)| format!("host {id} refuses this host: {why}"))
    }

    /// Why this host must not answer from its own data; `None` if it may. It must not if most of the hosts that it
    /// knows refuse it: then its data belongs to another cluster, or is outdated. With fewer refusals this host may be
    /// right, since a host that all others refuse refuses each of them too.
    pub fn shut_out(&self) -> Option<String> {
        let peers = self.peers();
        let hosts = peers.len() + 1;
        let majority = hosts / 2 + 1;
        let refusing = peers.values().filter(|(peer, _)| peer.refusal().is_some()).count();
        if refusing < majority { None } else { self.refused() }
    }

    /// The free space, in bytes, that a copy of a machine's data must leave on this host's disk.
    pub fn left_by_copies(&self) -> u64 {
        self.space.left_by_copies(&self.settings.disk)
    }

    /// The failure detector's verdict on a host. This host is up, and one that is not known is down.
    pub fn verdict(&self, id: NodeId) -> Verdict {
        if id == self.id() {
            return Verdict::Up;
        }
        // A copy, because the stretch needs the lock too.
        let Some(liveness) = self.peer(id).map(|peer| *peer.liveness.lock()) else { return Verdict::Down };
        let load = || Load { stretch: self.stretch(), machines: self.directory.current().machines.len() };
        liveness.verdict(Instant::now(), self.settings.raft.election_min, load)
    }

    /// Like [`Self::verdict`], but a host that may only be reconnecting is late. For conditions that must not flicker.
    pub fn steady_verdict(&self, id: NodeId) -> Verdict {
        let may_reconnect = self.peer(id).is_some_and(|peer| peer.liveness.lock().may_reconnect(Instant::now()));
        if may_reconnect { Verdict::Late } else { self.verdict(id) }
    }

    /// Whether the [verdict](Self::verdict) on a host is [`Verdict::Down`].
    pub fn is_down(&self, id: NodeId) -> bool {
        self.verdict(id) == Verdict::Down
    }

    /// The factor by which ticks are longer than `raft.tick`, because a host has many groups awake (`replica::ticks`). It is the
    /// largest that a connected host wants: a leader's heartbeats must fit its followers' timeouts.
    pub fn stretch(&self) -> u32 {
        let peers = self.peers.read();
        let wanted = peers.values().map(|(peer, _)| peer.liveness.lock().stretch());
        wanted.fold(self.own_stretch.load(Relaxed), u32::max).min(STRETCH_MAX)
    }
}

#[cfg(test)]
mod tests {
    use tonic::transport::Endpoint;

    use super::*;

    #[tokio::test]
    async fn a_host_is_shut_out_by_a_majority_alone() {
        let host = HostState::alone(Settings::default());
        let channel = Endpoint::from_static("http://127.0.0.1:1").connect_lazy();
        let peer = |id| {
            let address = HostAddress { id, ..host.address.clone() };
            (id, (Arc::new(PeerState::new(address, 0, channel.clone())), Outboxes::new().0))
        };
        *host.peers.write() = Arc::new([2, 3].map(peer).into());
        assert_eq!(host.shut_out(), None);
        host.peer(3).unwrap().refuses("the caller is of another cluster");
        assert!(host.refused().is_some() && host.shut_out().is_none(), "host 3 may be the one of another cluster");
        host.peer(2).unwrap().refuses("the caller is of another cluster");
        assert_eq!(host.shut_out().as_deref(), Some("host 2 refuses this host: the caller is of another cluster"));
    }
}
