//! This host as a member of its cluster: who it is, what it knows of the other hosts, and its condition.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_conditions::Condition;
use telegraft_config::settings::{FixedSettings, HostAddress, Settings};
use telegraft_directory::{REPLICAS_DEFAULT, State, machine_name_mistake};
use telegraft_machine::Limits;
use telegraft_ports::Digest;
use telegraft_proto::internal::KeyFingerprints;
use telegraft_raft::NodeId;
use telegraft_server_base::{
    disk::space::{Level, Space},
    process::thread_safe::thread_safe,
    refusal::{Cause, Refusal},
};
use telegraft_server_transport::connections::Ports;

use super::{
    authorities::AuthoritiesAnnouncement,
    backups::BackupsAnnouncement,
    confirmations::Confirmations,
    delays::Delays,
    directory::DirectoryCopy,
    findings::FailureFindings,
    fingerprints::{self, OwnFingerprints},
    hints::Hints,
    leading::LeadershipState,
    live_settings::LiveSettings,
    outsiders::Outsiders,
};
use crate::{
    clock::HostClock,
    folder::identity::{Id, Membership},
    peers::{
        list::Peers,
        liveness::{ClusterLoad, Verdict},
        peer::PeerState,
    },
};

/// The state of a host.
pub struct HostState {
    /// The settings that never change while the host runs. [`Self::live_settings`] has the others.
    pub settings: FixedSettings,
    /// All settings, with those that the cluster stores.
    pub live: Arc<LiveSettings>,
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
    /// The other hosts.
    pub peers: Peers,
    /// The processes that call this host, and are no members.
    pub outsiders: Outsiders,
    /// The host's ports and their connections.
    pub ports: Arc<Ports>,
    /// The free disk space.
    pub space: Space,
    /// What is overdue or slow.
    pub delays: Delays,
    /// The replicas and hosts that it has seen failing.
    pub findings: FailureFindings,
    /// This host's clock.
    pub clock: HostClock,
    /// How much this host leads, and whether it should.
    pub leading: LeadershipState,
    /// Where to forward the calls of machines that have no replica here.
    pub hints: Hints,
    /// What other hosts hear of this host's `backups.folder`.
    pub backups: BackupsAnnouncement,
    /// What other hosts hear of the CAs that this host uses.
    pub authorities: AuthoritiesAnnouncement,
    /// What this host tells the others of its configuration.
    pub fingerprints: OwnFingerprints,
}

thread_safe!(
    HostState: settings, live, folder_id, member, address, started, directory, confirmations, peers, outsiders, ports,
    space, delays, findings, clock, leading, hints, backups, authorities, fingerprints
);

/// The number that stands for an origin in entries. Never 0.
pub fn origin_to_number(origin: &str) -> u64 {
    let Digest(digest) = Digest::of(origin.as_bytes());
    digest.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte)).max(1)
}

impl HostState {
    /// Creates the state of a host that has not heard from any other.
    pub fn new(
        live: Arc<LiveSettings>,
        folder_id: Id,
        member: Membership,
        address: HostAddress,
        ports: Arc<Ports>,
    ) -> Arc<Self> {
        let directory = DirectoryCopy::default();
        let settings = live.own().settings;
        Arc::new(Self {
            confirmations: Arc::new(Confirmations::new(settings.access.revocation_time, directory.subscribe())),
            fingerprints: OwnFingerprints::new(&settings),
            settings: settings.into(),
            live,
            folder_id,
            member,
            address,
            started: Instant::now(),
            directory,
            peers: Peers::default(),
            outsiders: Outsiders::default(),
            ports,
            space: Space::default(),
            delays: Delays::default(),
            findings: FailureFindings::default(),
            clock: HostClock::default(),
            leading: LeadershipState::default(),
            hints: Hints::default(),
            backups: BackupsAnnouncement::default(),
            authorities: AuthoritiesAnnouncement::default(),
        })
    }

    /// Creates a host without others, for tests.
    #[doc(hidden)]
    pub fn standalone_for_tests(settings: Settings) -> Arc<Self> {
        let member = Membership {
            cluster_id: Id::random(),
            cluster: settings.cluster.clone(),
            host_id: 1,
            listed_id: 0,
            listed_cluster: settings.cluster.clone(),
            founder: 1,
            hosts: Vec::new(),
            as_of: 0,
            certificate_names: Default::default(),
        };
        let address = HostAddress { id: 1, client: "127.0.0.1:7400".into(), peer: "127.0.0.1:7401".into() };
        let ports = Arc::new(Ports::new(&settings));
        Self::new(LiveSettings::new(settings.into()), Id::random(), member, address, ports)
    }

    /// All settings as they are now. Use them for one decision, and do not keep them.
    pub fn live_settings(&self) -> Arc<Settings> {
        self.live.current()
    }

    /// Makes a state of the directory the one that this host sees. Its stored configuration takes effect first.
    pub fn publish_directory(&self, state: Arc<State>) {
        if let Some(applied) = self.live.follow(&state.configuration) {
            self.confirmations.set_revocation_time(applied.effective.settings.access.revocation_time);
            self.fingerprints.set_values(&applied);
        }
        self.directory.replace(state);
    }

    /// The current name of a group's machine. Empty for the directory and for a dropped machine.
    pub fn machine_name(&self, group: u64) -> String {
        self.directory.current().machines.get(&group).map(|machine| machine.name.clone()).unwrap_or_default()
    }

    /// The origin of a machine, which names its log. A machine that is restored or recovered has another one.
    pub fn origin(&self, group: u64) -> String {
        format!("{}.{group}", self.cluster_prefix())
    }

    /// The beginning of the cluster's id, as origins have it.
    pub fn cluster_prefix(&self) -> String {
        self.member.cluster_id.to_string().chars().take(8).collect()
    }

    /// Stands for the origin of a machine in its entries. Never 0.
    pub fn origin_number(&self, group: u64) -> u64 {
        origin_to_number(&self.origin(group))
    }

    /// The refusal of a call to a machine that does not exist. It suggests similar names only if every caller may know
    /// them.
    pub fn unknown_machine(&self, name: &str) -> Refusal {
        if !name.is_empty()
            && let Some(rule) = machine_name_mistake(name)
        {
            return Refusal::bad_call(rule);
        }
        let directory = if self.live_settings().access.required { Arc::default() } else { self.directory.current() };
        Refusal::new(Cause::NoSuchTarget, directory.unknown_machine_message(name))
    }

    /// The limits of a machine that has none yet: the cluster's defaults, and else those in this host's settings.
    pub fn initial_limits(&self) -> Limits {
        let of_cluster = self.directory.current().default_limits.unwrap_or_default();
        Limits::from(&of_cluster).or(Limits::from(&self.settings.machine.limits()).effective())
    }

    /// One condition for each key that must be equal on all hosts, and differs among this host and its connected peers.
    pub fn configuration_differences(&self) -> Vec<Condition> {
        fingerprints::differences(&self.configuration_reports())
    }

    /// What this host and its connected peers say of their configuration. A peer that has applied another version of
    /// the stored keys is left out, so that a change that is under way is no difference.
    pub fn configuration_reports(&self) -> BTreeMap<NodeId, Vec<KeyFingerprints>> {
        let own = self.fingerprints.all();
        let version = own.first().map(|key| key.version);
        let peers = self.peers.all();
        let connected = peers.iter().filter(|(_, peer)| peer.connected()).map(|(id, peer)| (*id, peer.fingerprints()));
        let current = connected.filter(|(_, keys)| keys.first().map(|key| key.version) == version);
        current.chain([(self.id(), own)]).collect()
    }

    /// This host's id.
    pub fn id(&self) -> NodeId {
        self.member.host_id
    }

    /// The peer's state, if `id` is another host of the cluster.
    pub fn peer(&self, id: NodeId) -> Option<Arc<PeerState>> {
        self.peers.get(id)
    }

    /// The ids of the other hosts.
    pub fn peer_ids(&self) -> Vec<NodeId> {
        self.peers.all().keys().copied().collect()
    }

    /// The client address of a host. Empty if the host is unknown.
    pub fn client_address(&self, id: NodeId) -> String {
        if id == self.id() {
            return self.address.client.clone();
        }
        self.peer(id).map(|peer| peer.address.client.clone()).unwrap_or_default()
    }

    /// The free space, in bytes, that a copy of a machine's data must leave on this host's disk.
    pub fn reserve_bytes_for_copies(&self) -> u64 {
        self.space.reserve_bytes_for_copies(&self.settings.disk)
    }

    /// The failure detector's verdict on a host. This host is up, and one that is not known is down.
    pub fn verdict(&self, id: NodeId) -> Verdict {
        if id == self.id() {
            return Verdict::Up;
        }
        let Some(peer) = self.peer(id) else { return Verdict::Down };
        let load = || ClusterLoad { stretch: self.peers.stretch(), machines: self.directory.current().machines.len() };
        // On a slow link, a single lost packet delays the heartbeats by more than an election timeout.
        peer.liveness().verdict(Instant::now(), peer.slowness.scale(self.settings.raft.election_min), load)
    }

    /// The time limit for a majority's answer, given the limit on fast links.
    ///
    /// A call needs one round trip, but a linearizable read or a write needs two: one to the leader, and one from the
    /// leader to a majority. So the limit grows by twice the allowance of a call, on the slowest link to a host that is
    /// not down.
    pub fn majority_timeout(&self, on_fast_links: Duration) -> Duration {
        let connected = self.peer_ids().into_iter().filter(|id| !self.is_down(*id)).filter_map(|id| self.peer(id));
        let allowance = connected.map(|peer| peer.link_allowance()).max().unwrap_or_default();
        on_fast_links + allowance * 2
    }

    /// The hosts that a new machine should avoid.
    ///
    /// A host is always avoided if it is suspect or down, stalled, held up, or out of disk space. A host that is only
    /// low on disk space is avoided if there are enough good hosts for a machine's replicas, and one of them is in the
    /// same zone.
    pub fn hosts_to_avoid(&self) -> Vec<NodeId> {
        let directory = self.directory.current();
        let is_unusable = |id| {
            self.verdict(id) >= Verdict::Suspect
                || self.is_stalled(id)
                || self.is_held_up(id)
                || self.disk_level(id) >= Level::Full
        };
        let (good, mut others): (Vec<_>, Vec<_>) = directory
            .active_hosts()
            .partition(|host| !is_unusable(host.id) && self.disk_level(host.id) == Level::Enough);
        let has_enough_good_hosts = good.len() >= REPLICAS_DEFAULT as usize;
        others.retain(|host| {
            is_unusable(host.id) || has_enough_good_hosts && good.iter().any(|other| other.zone == host.zone)
        });
        others.iter().map(|host| host.id).collect()
    }

    /// Like [`Self::verdict`], but a host that has been down so briefly that it may only be reconnecting counts as
    /// late. For conditions that must not flicker.
    pub fn steady_verdict(&self, id: NodeId) -> Verdict {
        let may_reconnect = self.peer(id).is_some_and(|peer| peer.liveness().may_reconnect(Instant::now()));
        if may_reconnect { Verdict::Late } else { self.verdict(id) }
    }

    /// Whether a host says that its disk has stalled.
    pub fn is_stalled(&self, id: NodeId) -> bool {
        if id == self.id() {
            self.delays.is_stalled()
        } else {
            self.peer(id).is_some_and(|peer| peer.condition().disk_stalled)
        }
    }

    /// Whether a host says that its disk or its links are far slower than those of the others.
    fn is_held_up(&self, id: NodeId) -> bool {
        if id == self.id() {
            self.delays.is_held_up()
        } else {
            self.peer(id).is_some_and(|peer| peer.condition().held_up)
        }
    }

    /// Whether a host says that it has been told to stop. It still answers for a while.
    pub fn is_stopping(&self, id: NodeId) -> bool {
        if id == self.id() {
            self.leading.is_stopping()
        } else {
            self.peer(id).is_some_and(|peer| peer.condition().stopping)
        }
    }

    /// Whether a host stores no entries now: it is down, or its disk has stalled.
    pub fn is_down_or_stalled(&self, id: NodeId) -> bool {
        self.is_down(id) || self.is_stalled(id)
    }

    /// How much disk space a host has. Other hosts do not report [`Level::Reserve`], which counts as [`Level::Full`].
    pub fn disk_level(&self, id: NodeId) -> Level {
        if id == self.id() {
            return self.space.level();
        }
        match self.peer(id).map(|peer| peer.condition()) {
            Some(condition) if condition.disk_full => Level::Full,
            Some(condition) if condition.disk_low => Level::Low,
            _ => Level::Enough,
        }
    }

    /// Whether the [verdict](Self::verdict) on a host is [`Verdict::Down`].
    pub fn is_down(&self, id: NodeId) -> bool {
        self.verdict(id) == Verdict::Down
    }
}
