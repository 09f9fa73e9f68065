//! The parameters of a world, which are drawn from the seed before the world starts. Every seed emphasizes some and
//! disables others ("swarm testing", Groce et al., ISSTA 2012): a world with a little of everything hides what a world
//! with much of one thing reveals.

use fastrand::Rng;
use telegraft_raft::NodeId;

/// Simulated time, in microseconds.
pub type Micros = u64;

/// Duration of one tick of the core.
pub const TICK: Micros = 50_000;
/// Minimum number of ticks without a leader before an election.
pub const ELECTION_TICKS: u32 = 10;
/// Limit on the difference between the rates of two hosts' clocks, in parts per million, if reads use leases.
pub const LEASE_DRIFT_PPM: u64 = 50_000;

/// One in so many worlds with the Wasm machine has events and alarms. Which ones depends on the seed alone, so that the
/// others are drawn as they always were.
const LIVE_ONE_IN: u64 = 4;

/// The machine of the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineKind {
    /// The real one: a Wasm guest with SQLite.
    Wasm,
    /// A plain map in the simulator's own process, many times faster.
    Plain,
}

/// The subject of a second period of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "campaigns", derive(clap::ValueEnum))]
pub enum Focus {
    /// Leaders that are isolated or crash as soon as they are elected.
    Elections,
    /// Changes of members in quick succession.
    Changes,
    /// Streamed snapshots, backups, and damaged data. Needs the Wasm machine.
    Repair,
    /// Streamed snapshots, and a rolling upgrade to another engine. Needs the Wasm machine.
    Upgrade,
}

/// A second period of faults, after the world has recovered from the first.
#[derive(Clone, Copy, Debug)]
pub struct Second {
    /// Its subject.
    pub focus: Focus,
    /// How long faults are injected.
    pub lasting: Micros,
}

/// The settings of one node.
#[derive(Clone, Debug)]
pub struct NodeSettings {
    /// Whether the node uses pre-vote.
    pub pre_vote: bool,
    /// Whether the node uses check-quorum.
    pub check_quorum: bool,
    /// Rate of the node's clock relative to the world's, in parts per million.
    pub clock_ppm: u64,
}

/// The parameters of a world.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The seed from which the parameters are drawn.
    pub seed: u64,
    /// The machine of the nodes.
    pub machine: MachineKind,
    /// Whether the module is `beacon`, with events, alarms and subscribers, instead of the key-value store.
    pub live: bool,
    /// Number of first voters. Their ids begin with 1.
    pub voters: u64,
    /// Number of further nodes that may join.
    pub spares: u64,
    /// The settings of each node, including spares, by id.
    pub nodes: Vec<NodeSettings>,
    /// Whether leaders answer reads by lease.
    pub lease: bool,
    /// Idle ticks after which the group becomes quiescent; `None`: never.
    pub quiesce_after_ticks: Option<u32>,
    /// Maximum number of unacknowledged appends to one follower.
    pub inflight_messages_max: usize,
    /// Maximum size of unacknowledged appends to one follower, in bytes; 0: no limit.
    pub inflight_bytes_max: u64,
    /// Maximum size of the entries in one append, in bytes.
    pub message_bytes_max: u64,
    /// Maximum size of the entries that are passed to the machine at once, in bytes.
    pub committed_bytes_max: u64,
    /// Whether a removed leader steps down.
    pub step_down_on_removal: bool,
    /// How long faults are injected.
    pub faults_for: Micros,
    /// Number of clients.
    pub clients: u64,
    /// Maximum pause of a client between two operations.
    pub think: Micros,
    /// Number of keys in the store.
    pub keys: u64,
    /// Whether some links stay cut after the faults have ended, until the clients have completed operations
    /// nevertheless.
    pub permanent_cut: bool,
    /// Whether a node is lost permanently after the faults, until the operator has removed it.
    pub loss: bool,
    /// Rates of each kind of fault, in events per ten seconds; 0: never.
    pub rates: Rates,
    /// The second period of faults, if the world has one.
    pub second: Option<Second>,
}

/// Rates of faults, in events per ten seconds.
#[derive(Clone, Debug, Default)]
pub struct Rates {
    /// Crashes of processes, and power losses.
    pub crashes: u32,
    /// Pauses of processes.
    pub pauses: u32,
    /// Cut links.
    pub partitions: u32,
    /// Periods in which the network loses, delays and duplicates messages.
    pub bad_network: u32,
    /// Periods in which disks and machines are slow.
    pub slowness: u32,
    /// Disks that fail or are full.
    pub disk_errors: u32,
    /// Flipped bits on disks.
    pub flips: u32,
    /// Membership changes.
    pub membership: u32,
    /// Leadership transfers.
    pub transfers: u32,
    /// Snapshots and compactions.
    pub snapshots: u32,
    /// Module swaps.
    pub swaps: u32,
    /// Leaders that crash as soon as they lead.
    pub churn: u32,
    /// Combined faults: a transfer or two changes followed by a cut, a cut followed by a pause.
    pub combined: u32,
}

impl Settings {
    /// Draws the parameters from `seed`. If `voters` is 0, the seed also decides their number.
    pub fn draw(seed: u64, machine: MachineKind, voters: u64) -> Self {
        let mut rng = Rng::with_seed(seed ^ 0x5e77_1265);
        let drawn_voters = [3, 3, 3, 3, 3, 3, 3, 5, 5, 1][rng.usize(..10)];
        let voters = if voters == 0 { drawn_voters } else { voters };
        let spares = 2;
        let lease = rng.u8(..10) < 3;
        // In most worlds, all nodes agree on pre-vote and check-quorum.
        let is_uniform = rng.u8(..4) > 0;
        let common_pre_vote = rng.u8(..10) < 8;
        let common_check_quorum = rng.u8(..10) < 8;
        let nodes = (0..voters + spares)
            .map(|_| {
                let pre_vote = if is_uniform { common_pre_vote } else { rng.bool() };
                let check_quorum = if is_uniform { common_check_quorum } else { rng.bool() };
                let drift = if lease { LEASE_DRIFT_PPM / 2 } else { 100_000 };
                NodeSettings {
                    pre_vote,
                    check_quorum: check_quorum || lease,
                    clock_ppm: rng.u64(1_000_000 - drift..=1_000_000 + drift),
                }
            })
            .collect();
        // Each kind of fault is absent from half of the worlds.
        let mut rate = |rate_max: u32| if rng.bool() { 0 } else { rng.u32(1..=rate_max) };
        let mut rates = Rates {
            crashes: rate(8),
            pauses: rate(6),
            partitions: rate(8),
            bad_network: rate(4),
            slowness: rate(4),
            disk_errors: rate(3),
            flips: if rate(8) == 1 { 1 } else { 0 },
            membership: rate(10),
            transfers: rate(6),
            snapshots: rate(12),
            swaps: if rate(3) == 1 { 1 } else { 0 },
            churn: if rate(2) == 1 { 30 } else { 0 },
            combined: rate(5),
        };
        // A damaged node never comes back, and a group that became smaller meanwhile could not work without it.
        if rates.flips > 0 {
            rates.membership = 0;
        }
        Settings {
            seed,
            machine,
            live: machine == MachineKind::Wasm && seed.is_multiple_of(LIVE_ONE_IN),
            voters,
            spares,
            nodes,
            lease,
            quiesce_after_ticks: [None, Some(2), Some(3), Some(8)][rng.usize(..4)],
            inflight_messages_max: [256, 256, 1, 2, 4][rng.usize(..5)],
            inflight_bytes_max: [0, 0, 0, 600, 2_000][rng.usize(..5)],
            message_bytes_max: [1 << 20, 1 << 20, 300, 1][rng.usize(..4)],
            committed_bytes_max: [16 << 20, 16 << 20, 400, 1][rng.usize(..4)],
            step_down_on_removal: rng.u8(..5) > 0,
            faults_for: rng.u64(4_000_000..12_000_000),
            clients: rng.u64(2..=5),
            think: [60_000, 150_000, 300_000][rng.usize(..3)],
            keys: rng.u64(1..=6),
            // Only pre-vote and check-quorum together guarantee anything under partial connectivity.
            permanent_cut: is_uniform
                && common_pre_vote
                && (common_check_quorum || lease)
                && rates.membership == 0
                && rates.flips == 0
                && rng.u8(..3) == 0,
            // If a membership change is in progress when the node is lost, there might be no majority.
            loss: rates.flips == 0 && rates.membership == 0 && rng.u8(..4) == 0,
            rates,
            second: None,
        }
        .finalize()
    }

    /// Whether a write may wake a quiescent group for only one round.
    pub(crate) fn has_lone_writes(&self) -> bool {
        self.seed.is_multiple_of(3)
    }

    /// Draws the second period from a stream of its own. A world that may lose a node has none.
    fn with_second_period(mut self) -> Self {
        let mut rng = Rng::with_seed(self.seed ^ 0x5ec0_4d00_0000_0000);
        // The first period's snapshots are bytes, which lack the state that a swap keeps for a rollback.
        let has_files = self.machine == MachineKind::Wasm && self.rates.swaps == 0;
        let focus = match rng.u8(..8) {
            0 | 1 if has_files => Focus::Repair,
            2 | 3 if has_files => Focus::Upgrade,
            0 | 4 => Focus::Elections,
            2 | 5 => Focus::Changes,
            _ => return self,
        };
        let lasting = rng.u64(3_000_000..6_000_000);
        self.second = (self.rates.flips == 0 && !self.loss).then_some(Second { focus, lasting });
        self
    }

    /// Makes limits that depend on each other consistent, and adds the second period.
    fn finalize(mut self) -> Self {
        if self.inflight_bytes_max != 0 {
            self.message_bytes_max = self.message_bytes_max.min(self.inflight_bytes_max);
        }
        self.with_second_period()
    }

    /// The settings of node `id`.
    pub fn node(&self, id: NodeId) -> &NodeSettings {
        let at = usize::try_from(id.saturating_sub(1)).unwrap_or(0).min(self.nodes.len() - 1);
        &self.nodes[at]
    }

    /// The ids of all nodes that the world may have.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> + use<> {
        1..=self.voters + self.spares
    }
}
