//! The plan of a world's faults and their times. It is drawn from the seed before the world starts, so that a failing
//! run can be repeated with fewer faults.

use std::fmt;

use fastrand::Rng;
use telegraft_raft::NodeId;

use crate::settings::{Micros, Settings};

/// The node that a fault affects. It is chosen when the fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The node that leads in the highest term, or any node if none leads.
    Leader,
    /// A node that does not lead.
    Follower(u64),
    /// The node with this id.
    Node(NodeId),
}

/// The links that are cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Between one node and all others.
    Isolate(Target),
    /// Between two sets of nodes. For each node, one bit of this number decides its set.
    Split(u64),
    /// From one node to all others, or, if `inbound`, from all others to the node.
    OneWay(Target, bool),
    /// Between two halves that stay connected only through one node.
    Bridge(Target),
    /// From one node to another, in this direction only.
    Link(Target, NodeId),
    /// Between the leader and all nodes that are not among the first voters.
    NewMembers,
}

/// A membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Add a spare or removed node as a learner.
    AddLearner,
    /// Make a learner a voter.
    Promote,
    /// Add a spare or removed node as a voter directly.
    AddVoter,
    /// Remove a voter, sometimes the leader.
    Remove(Target),
    /// Make a voter a learner.
    Demote(Target),
    /// Replace a voter with another node, through a joint configuration.
    Replace(Target, LeaveMode),
    /// Leave a joint configuration.
    Leave,
}

/// How a joint configuration is left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaveMode {
    /// The core decides.
    Auto,
    /// The leader leaves it immediately.
    Implicit,
    /// The operator leaves it with a [`MembershipChange::Leave`].
    Explicit,
}

/// A point between two steps of a process that belong together, at which it may crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashPoint {
    /// The node has just become the leader, and its first messages have been sent.
    Leads,
    /// The turn's messages have been sent, but nothing of the turn has been written.
    Sent,
    /// The turn's data has been written, but not synced.
    Written,
    /// The turn's data has been synced, but this has not been reported to the node.
    Synced,
    /// The machine has applied entries, but this has not been reported to the node.
    Applied,
    /// The machine has been restored from a snapshot, but the log does not have it yet.
    Restored,
}

/// What happens to a machine's database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamageKind {
    /// The file is missing.
    Missing,
    /// The file has lost its end.
    Truncated,
    /// A bit of the file is flipped.
    Flipped,
}

/// A fault, or an action of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub enum Fault {
    Kill { target: Target, down_for: Micros },
    LosePower { target: Target, down_for: Micros },
    LoseAllPower { down_for: Micros },
    CrashAt { point: CrashPoint, power: bool, down_for: Micros },
    Pause { target: Target, lasting: Micros },
    Cut { cut: Cut, lasting: Micros },
    BadNetwork { loss_percent: u8, repeat_percent: u8, delay_max: Micros, lasting: Micros },
    SlowDisk { target: Target, delay_max: Micros, lasting: Micros },
    SlowMachine { target: Target, delay_max: Micros, lasting: Micros },
    FailDisk { target: Target, down_for: Micros },
    FillDisk { target: Target, lasting: Micros },
    FlipBit { target: Target },
    ChangeMembers(MembershipChange),
    Transfer { to: Target, lost: bool },
    Snapshot { target: Target, compact_behind: u64 },
    MakeDurable { target: Target },
    SwapModule,
    IsolateLeaders { elections: u32, lasting: Micros },
    DamageData { target: Target, harm: DamageKind, while_running: bool, snapshots_too: bool },
    DamageSnapshots { target: Target },
    BackUp { target: Target },
    Upgrade { is_hasty: bool },
    RollBack { to_kept_state: bool, after: Micros },
    WatchTables,
    SnapshotWhenRestored,
}

/// A fault and its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedFault {
    /// When the fault is injected.
    pub at: Micros,
    /// Whether the fault belongs to the second period. Then its time counts from the beginning of that period.
    pub is_second: bool,
    /// The fault.
    pub fault: Fault,
}

impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let period = if self.is_second { " into the second period" } else { "" };
        write!(f, "{:>10.6} s{period}  {:?}", self.at as f64 / 1e6, self.fault)
    }
}

/// Adds faults that are most effective in combination, a few milliseconds apart.
fn add_combined_faults(settings: &Settings, plan: &mut Vec<PlannedFault>) {
    let mut rng = Rng::with_seed(settings.seed ^ 0xc0_3b1e);
    let rate = u64::from(settings.rates.combined) * settings.faults_for / 10_000_000;
    let count = if settings.rates.combined == 0 { 0 } else { rng.u64(..=2 * rate.max(1)) };
    for _ in 0..count {
        let at = rng.u64(300_000..settings.faults_for);
        let lasting = rng.u64(400_000..3_000_000);
        let mut add = |after: Micros, fault| plan.push(PlannedFault { at: at + after, is_second: false, fault });
        let isolated = Fault::Cut { cut: Cut::Isolate(Target::Leader), lasting };
        match rng.u8(..3) {
            0 => {
                add(0, Fault::Transfer { to: Target::Follower(rng.u64(..)), lost: false });
                add(rng.u64(500..4_000), isolated);
            }
            1 => {
                add(0, isolated);
                add(rng.u64(1..50_000), Fault::Pause { target: Target::Leader, lasting: rng.u64(300_000..1_500_000) });
            }
            _ if settings.rates.membership > 0 => {
                add(0, Fault::ChangeMembers(MembershipChange::AddVoter));
                add(rng.u64(1..20_000), Fault::ChangeMembers(MembershipChange::AddVoter));
                add(rng.u64(4_000..60_000), Fault::Cut { cut: Cut::NewMembers, lasting });
            }
            _ => {}
        }
    }
}

/// Draws the faults of a world's first period, in the order of their times.
pub fn draw(settings: &Settings) -> Vec<PlannedFault> {
    let mut drawing = PlanBuilder { settings, plan: Vec::new() };
    drawing.process_faults();
    drawing.network_faults();
    drawing.disk_faults();
    drawing.operations();
    drawing.leader_crashes();
    let mut plan = drawing.plan;
    add_combined_faults(settings, &mut plan);
    plan.sort_by_key(|planned| planned.at);
    plan
}

/// The plan while it is drawn.
struct PlanBuilder<'a> {
    settings: &'a Settings,
    plan: Vec<PlannedFault>,
}

impl PlanBuilder<'_> {
    /// Adds faults of one kind, `rate` of them per ten seconds on average. Each kind has its own random stream, which
    /// `salt` chooses, so that a change to one kind does not affect the others.
    fn add(&mut self, salt: u64, rate: u32, make: impl Fn(&mut Rng) -> Fault) {
        let mut rng = Rng::with_seed(self.settings.seed ^ (salt << 56) ^ 0xfa17);
        let mean = u64::from(rate) * self.settings.faults_for / 10_000_000;
        let count = if rate == 0 { 0 } else { rng.u64(..=2 * mean.max(1)) };
        for _ in 0..count {
            let at = rng.u64(200_000..self.settings.faults_for);
            self.plan.push(PlannedFault { at, is_second: false, fault: make(&mut rng) });
        }
    }

    /// Returns a function that draws the node that a fault affects.
    fn target_drawer(&self) -> impl Fn(&mut Rng) -> Target + Copy + use<> {
        let ids = self.settings.voters + self.settings.spares;
        move |rng| match rng.u8(..5) {
            0 | 1 => Target::Leader,
            2 => Target::Follower(rng.u64(..)),
            _ => Target::Node(rng.u64(1..=ids)),
        }
    }

    /// Adds crashes, losses of power and pauses of processes to the plan.
    fn process_faults(&mut self) {
        let rates = &self.settings.rates;
        let target = self.target_drawer();
        self.add(1, rates.crashes, |rng| match rng.u8(..10) {
            0..3 => Fault::Kill { target: target(rng), down_for: downtime(rng) },
            3..6 => Fault::LosePower { target: target(rng), down_for: downtime(rng) },
            6..9 => {
                use CrashPoint::{Applied, Restored, Sent, Synced, Written};
                let point = [Sent, Written, Synced, Applied, Restored, Restored][rng.usize(..6)];
                Fault::CrashAt { point, power: rng.u8(..4) > 0, down_for: downtime(rng) }
            }
            _ => Fault::LoseAllPower { down_for: short_duration(rng) },
        });
        self.add(2, rates.pauses, |rng| Fault::Pause {
            target: target(rng),
            lasting: if rng.bool() { short_duration(rng) } else { long_duration(rng) },
        });
    }

    /// Adds partitions to the plan, and periods in which the network loses, repeats and delays messages.
    fn network_faults(&mut self) {
        let rates = &self.settings.rates;
        let target = self.target_drawer();
        let ids = self.settings.voters + self.settings.spares;
        self.add(3, rates.partitions, |rng| {
            let cut = match rng.u8(..8) {
                0 | 1 => Cut::Isolate(target(rng)),
                2 | 3 => Cut::Split(rng.u64(..)),
                4 => Cut::OneWay(target(rng), rng.bool()),
                5 => Cut::Bridge(target(rng)),
                _ => Cut::Link(target(rng), rng.u64(1..=ids)),
            };
            Fault::Cut { cut, lasting: long_duration(rng) }
        });
        self.add(4, rates.bad_network, |rng| Fault::BadNetwork {
            loss_percent: [0, 2, 10, 30, 50][rng.usize(..5)],
            repeat_percent: [0, 5, 30][rng.usize(..3)],
            delay_max: [2_000, 20_000, 200_000, 900_000][rng.usize(..4)],
            lasting: long_duration(rng),
        });
    }

    /// Adds slow disks and slow machines to the plan, disks that fail or are full, and flipped bits.
    fn disk_faults(&mut self) {
        let rates = &self.settings.rates;
        let target = self.target_drawer();
        self.add(5, rates.slowness, |rng| {
            let target = target(rng);
            let delay_max = [10_000, 100_000, 1_000_000][rng.usize(..3)];
            let lasting = long_duration(rng);
            if rng.bool() {
                Fault::SlowDisk { target, delay_max, lasting }
            } else {
                Fault::SlowMachine { target, delay_max, lasting }
            }
        });
        self.add(6, rates.disk_errors, |rng| {
            if rng.bool() {
                Fault::FailDisk { target: target(rng), down_for: downtime(rng) }
            } else {
                Fault::FillDisk { target: target(rng), lasting: long_duration(rng) }
            }
        });
        self.add(7, rates.flips, |rng| Fault::FlipBit { target: target(rng) });
    }

    /// Adds to the plan what an operator or a host does on purpose: changes of members, transfers of leadership,
    /// snapshots, and swaps of the module.
    fn operations(&mut self) {
        let rates = &self.settings.rates;
        let target = self.target_drawer();
        self.add(8, rates.membership, |rng| {
            let leave = [LeaveMode::Auto, LeaveMode::Auto, LeaveMode::Implicit, LeaveMode::Explicit][rng.usize(..4)];
            Fault::ChangeMembers(match rng.u8(..12) {
                0..=2 => MembershipChange::AddLearner,
                3 | 4 => MembershipChange::Promote,
                5 | 6 => MembershipChange::AddVoter,
                7 => MembershipChange::Remove(target(rng)),
                8 => MembershipChange::Demote(target(rng)),
                9 | 10 => MembershipChange::Replace(target(rng), leave),
                _ => MembershipChange::Leave,
            })
        });
        self.add(9, rates.transfers, |rng| Fault::Transfer { to: target(rng), lost: rng.u8(..3) == 0 });
        self.add(10, rates.snapshots, |rng| match rng.u8(..4) {
            0 => Fault::MakeDurable { target: target(rng) },
            _ => Fault::Snapshot { target: target(rng), compact_behind: [0, 0, 1, 5, 20][rng.usize(..5)] },
        });
        self.add(11, rates.swaps, |_| Fault::SwapModule);
    }

    fn leader_crashes(&mut self) {
        self.add(12, self.settings.rates.churn, |rng| Fault::CrashAt {
            point: CrashPoint::Leads,
            power: rng.bool(),
            down_for: rng.u64(1_000..900_000),
        });
    }
}

/// Draws the duration of a short fault.
fn short_duration(rng: &mut Rng) -> Micros {
    rng.u64(50_000..1_500_000)
}

/// Draws the duration of a long fault.
fn long_duration(rng: &mut Rng) -> Micros {
    rng.u64(300_000..4_000_000)
}

/// Draws how long a process stays down.
fn downtime(rng: &mut Rng) -> Micros {
    if rng.bool() { rng.u64(1_000..200_000) } else { long_duration(rng) }
}
