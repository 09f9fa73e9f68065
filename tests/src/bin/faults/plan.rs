//! What a seed decides: a round's cluster, and its steps of faults, operations, failpoints and damage. The same seed
//! gives the same plan; the processes' timing is their own.

use std::{fmt, ops::Range, time::Duration};

use fastrand::Rng;
use telegraft_disk::{Failure, FileKind};

use crate::points::{Point, cells};

/// Number of consecutive seeds that together have everything.
const SEEDS: usize = 5;
/// Number of steps with faults in a round.
const FAULTS: usize = 5;
/// Number of operations in a round.
const OPERATIONS: usize = 3;
/// Time under load before a step, in milliseconds.
const PAUSE_MS: Range<u64> = 100..800;
/// Duration of most faults, in milliseconds. An election takes 300 to 600 ms.
const FAULT_MS: Range<u64> = 200..2_500;
/// Duration of the others: hosts then find the log compacted that they have missed.
const LONG_FAULT_MS: Range<u64> = 4_000..7_000;

/// What happens to hosts, their network or their disks, until it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The leader is killed (`kill -9`), and started again at the end.
    KillLeader,
    /// The same with a follower.
    KillFollower,
    /// The same with more than half of the hosts, and the leader among them.
    KillMajority,
    /// The same with all hosts.
    KillAll,
    /// A host is killed, and then killed again several times while it starts.
    KillStarting,
    /// The leader is killed, and loses all or a part of what it has not synced.
    PowerOffLeader,
    /// The same with all hosts at once.
    PowerOffAll,
    /// The same, after the logs' syncs did nothing for a moment. No seed has this: it shows that the checks can fail.
    IgnoreLogSyncs,
    /// The leader is paused (SIGSTOP): it neither answers nor closes its connections.
    PauseLeader,
    /// The same with more than half of the hosts, and the leader among them.
    PauseMajority,
    /// The leader and the others cannot reach each other.
    IsolateLeader,
    /// Less than half of the hosts, and the leader among them, are cut off from the others.
    Split,
    /// The leader and one other host cannot reach each other.
    CutPair,
    /// Nothing that the leader sends to the others arrives.
    MuteLeader,
    /// Nothing that the others send to the leader arrives.
    DeafenLeader,
    /// More than half of the hosts report a full disk.
    FullDisks,
    /// The leader's clock is ahead.
    WrongClock,
}

/// What a fault affects. Faults of different kinds can happen at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Processes,
    Network,
    /// Conditions that hosts simulate.
    Conditions,
}

impl Fault {
    /// All faults that a cluster must survive.
    pub const ALL: [Self; 16] = [
        Self::KillLeader,
        Self::IsolateLeader,
        Self::PauseLeader,
        Self::MuteLeader,
        Self::KillAll,
        Self::KillFollower,
        Self::Split,
        Self::PowerOffLeader,
        Self::FullDisks,
        Self::KillStarting,
        Self::DeafenLeader,
        Self::KillMajority,
        Self::CutPair,
        Self::PauseMajority,
        Self::WrongClock,
        Self::PowerOffAll,
    ];

    /// What the fault affects.
    pub fn kind(self) -> Kind {
        match self {
            Self::KillLeader
            | Self::KillFollower
            | Self::KillMajority
            | Self::KillAll
            | Self::KillStarting
            | Self::PowerOffLeader
            | Self::PowerOffAll
            | Self::IgnoreLogSyncs
            | Self::PauseLeader
            | Self::PauseMajority => Kind::Processes,
            Self::IsolateLeader | Self::Split | Self::CutPair | Self::MuteLeader | Self::DeafenLeader => Kind::Network,
            Self::FullDisks | Self::WrongClock => Kind::Conditions,
        }
    }

    /// The fault in words.
    pub fn name(self) -> &'static str {
        match self {
            Self::KillLeader => "kill the leader",
            Self::KillFollower => "kill a follower",
            Self::KillMajority => "kill a majority",
            Self::KillAll => "kill all hosts",
            Self::KillStarting => "kill a host while it starts",
            Self::PowerOffLeader => "cut the leader's power",
            Self::PowerOffAll => "cut the power of all hosts",
            Self::IgnoreLogSyncs => "ignore the logs' syncs, then cut the power of all hosts",
            Self::PauseLeader => "pause the leader",
            Self::PauseMajority => "pause a majority",
            Self::IsolateLeader => "cut off the leader",
            Self::Split => "split the network",
            Self::CutPair => "cut the leader's link to one host",
            Self::MuteLeader => "lose what the leader sends",
            Self::DeafenLeader => "lose what the leader should get",
            Self::FullDisks => "fill the disks of a majority",
            Self::WrongClock => "set the leader's clock ahead",
        }
    }
}

/// What an operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// `telegraft cluster transfer-leader`.
    Transfer,
    /// `telegraft machine snapshot`, of both machines.
    Snapshot,
    /// `telegraft cluster drain`, then `resume`.
    Drain,
    /// `telegraft cluster remove`; then the host joins again with an empty data folder.
    Remove,
    /// A host loses its data folder, and `telegraft cluster replace` replaces it.
    Replace,
    /// A bit flips in the log, a snapshot or a module of a host, or the file is truncated. After a while the host is
    /// replaced.
    Damage,
    /// A host loses its machines' databases, and rebuilds them from its snapshots and its log.
    Rebuild,
    /// A host is stopped (SIGTERM), and started again.
    Restart,
    /// `telegraft module activate`.
    Activate,
    /// All hosts get another version, one after the other.
    Upgrade,
}

impl Operation {
    /// All operations.
    pub const ALL: [Self; 10] = [
        Self::Snapshot,
        Self::Replace,
        Self::Transfer,
        Self::Drain,
        Self::Damage,
        Self::Rebuild,
        Self::Upgrade,
        Self::Remove,
        Self::Restart,
        Self::Activate,
    ];

    /// The operation in words.
    pub fn name(self) -> &'static str {
        match self {
            Self::Transfer => "transfer the leadership",
            Self::Snapshot => "take snapshots",
            Self::Drain => "drain and resume a host",
            Self::Remove => "remove a host, and let a new one join",
            Self::Replace => "replace a host that lost its data",
            Self::Damage => "damage a file of a host",
            Self::Rebuild => "rebuild a host's databases",
            Self::Restart => "restart a host",
            Self::Activate => "activate a module",
            Self::Upgrade => "upgrade all hosts",
        }
    }

    /// Whether the operation may begin only if the cluster is complete, because it removes data, or because the
    /// documentation demands it.
    pub fn needs_all_hosts(self) -> bool {
        matches!(self, Self::Replace | Self::Damage | Self::Upgrade)
    }
}

/// How an operator gives a name another machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// `telegraft restore --replace`.
    Restore,
    /// `telegraft machine rename`.
    Rename,
    /// `telegraft machine rename --replace`.
    RenameOver,
}

impl Change {
    /// All changes. Every round has each of them once.
    pub const ALL: [Self; 3] = [Self::Restore, Self::Rename, Self::RenameOver];

    /// The change in words.
    pub fn name(self) -> &'static str {
        match self {
            Self::Restore => "replace a machine by a backup",
            Self::Rename => "rename a machine",
            Self::RenameOver => "rename a machine over another",
        }
    }
}

/// Damage that a host must notice.
#[derive(Clone, Copy, Debug)]
pub struct Damage {
    pub file: FileKind,
    /// Otherwise a bit flips.
    pub truncates: bool,
}

impl Damage {
    /// All kinds of damage. A host cannot distinguish a truncated write-ahead file from a torn write, and does not read
    /// all bits of a table.
    pub const ALL: [Self; 10] = [
        Self { file: FileKind::LogWal, truncates: false },
        Self { file: FileKind::LogTable, truncates: true },
        Self { file: FileKind::Database, truncates: false },
        Self { file: FileKind::Database, truncates: true },
        Self { file: FileKind::Snapshot, truncates: false },
        Self { file: FileKind::Snapshot, truncates: true },
        Self { file: FileKind::Chunks, truncates: false },
        Self { file: FileKind::Chunks, truncates: true },
        Self { file: FileKind::Directory, truncates: false },
        Self { file: FileKind::Directory, truncates: true },
    ];
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "damage/{}/{}", self.file.name(), if self.truncates { "truncated" } else { "flipped" })
    }
}

/// What happens to the disk of one host of a complete cluster.
#[derive(Clone, Copy, Debug)]
pub enum DiskFault {
    Failpoint(Point, Failure),
    Damage(Damage),
}

impl DiskFault {
    fn all() -> impl Iterator<Item = Self> {
        cells().map(|(point, failure)| Self::Failpoint(point, failure)).chain(Damage::ALL.map(Self::Damage))
    }

    /// The fault's name in the output and for `--only`.
    pub fn name(self) -> String {
        match self {
            Self::Failpoint(point, failure) => point.with(failure).to_string(),
            Self::Damage(damage) => damage.to_string(),
        }
    }
}

/// Faults that begin and end together, an operation and a change of names, or some of these; or only the fault of a
/// disk.
#[derive(Clone, Debug, Default)]
pub struct Step {
    /// Time under load before it.
    pub pause: Duration,
    /// At most one of each kind.
    pub faults: Vec<Fault>,
    /// How long the faults last.
    pub lasts: Duration,
    pub operation: Option<Operation>,
    pub change: Option<Change>,
    pub disk: Option<DiskFault>,
}

impl Step {
    /// A step with only this fault.
    pub fn of(fault: Fault) -> Self {
        let pause = Duration::from_millis(PAUSE_MS.end);
        let lasts = Duration::from_millis(FAULT_MS.end / 2);
        Self { pause, faults: vec![fault], lasts, ..Self::default() }
    }

    /// A step for each fault, operation, change, failpoint and damage whose name contains `text`.
    pub fn named(text: &str) -> Vec<Self> {
        let faults = Fault::ALL.into_iter().filter(|fault| fault.name().contains(text));
        let operations = Operation::ALL.into_iter().filter(|operation| operation.name().contains(text));
        let changes = Change::ALL.into_iter().filter(|change| change.name().contains(text));
        let disks = DiskFault::all().filter(|fault| fault.name().contains(text));
        faults
            .map(Self::of)
            .chain(operations.map(|operation| Self { operation: Some(operation), ..Self::default() }))
            .chain(changes.map(|change| Self { change: Some(change), ..Self::default() }))
            .chain(disks.map(|fault| Self { disk: Some(fault), ..Self::default() }))
            .collect()
    }
}

/// What happens in a round.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Number of hosts: three or five.
    pub hosts: u64,
    /// How linearizable reads are confirmed: the setting `raft.read`.
    pub read: &'static str,
    /// Entries after which a snapshot is taken: the setting `snapshots.entries`.
    pub snapshot_entries: u64,
    /// Whether the hosts are in network namespaces, and not behind proxies.
    pub namespaces: bool,
    pub steps: Vec<Step>,
}

impl Plan {
    /// The plan of a seed. Five consecutive seeds have every fault, operation, failpoint and damage.
    pub fn of(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let mut steps = Vec::new();
        for fault in of_turn(&Fault::ALL, seed, FAULTS) {
            let mut faults = vec![fault];
            let second = Fault::ALL[rng.usize(..Fault::ALL.len())];
            if rng.u8(..3) == 0 && second.kind() != fault.kind() {
                faults.push(second);
            }
            let lasts = if rng.u8(..8) == 0 { LONG_FAULT_MS } else { FAULT_MS };
            steps.push(Step { faults, lasts: Duration::from_millis(rng.u64(lasts)), ..Step::default() });
        }
        rng.shuffle(&mut steps);
        for (position, operation) in of_turn(&Operation::ALL, seed, OPERATIONS).enumerate() {
            // An upgrade is safe only if no other host fails meanwhile (docs/operating/upgrade.md).
            if operation != Operation::Upgrade && rng.u8(..4) > 0 {
                steps[position].operation = Some(operation);
            } else {
                steps.push(Step { operation: Some(operation), ..Step::default() });
            }
        }
        // The last two steps with faults have no operation, which could remove the only copy of a machine that is being
        // restored.
        for (step, change) in steps[..FAULTS].iter_mut().rev().zip(Change::ALL) {
            step.change = Some(change);
        }
        rng.shuffle(&mut steps);
        for step in &mut steps {
            step.pause = Duration::from_millis(rng.u64(PAUSE_MS));
        }
        for fault in DiskFault::all().skip((seed % SEEDS as u64) as usize).step_by(SEEDS) {
            steps.insert(rng.usize(..=steps.len()), Step { disk: Some(fault), ..Step::default() });
        }
        Self {
            hosts: if rng.u8(..3) == 0 { 5 } else { 3 },
            read: if rng.bool() { "lease" } else { "read-index" },
            snapshot_entries: rng.u64(20..400),
            namespaces: seed % 2 == 1,
            steps,
        }
    }
}

/// The elements whose turn it is with this seed: consecutive seeds take consecutive ones.
fn of_turn<T: Copy>(all: &[T], seed: u64, count: usize) -> impl Iterator<Item = T> {
    let length = all.len() as u64;
    let first = (seed % length) * count as u64;
    (first..).take(count).map(move |turn| all[(turn % length) as usize])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::points::Occasion;

    #[test]
    fn every_round_replaces_a_host_and_has_each_change_once_during_a_fault() {
        for seed in 0..200 {
            let steps = Plan::of(seed).steps;
            for change in Change::ALL {
                let with_it: Vec<&Step> = steps.iter().filter(|step| step.change == Some(change)).collect();
                let [step] = with_it[..] else { panic!("{change:?} with seed {seed}") };
                assert!(!step.faults.is_empty() && (change != Change::Restore || step.operation.is_none()), "{step:?}");
            }
            // A host reaches these failpoints while it replaces one.
            let joins = |step: &Step| {
                matches!(step.disk, Some(DiskFault::Failpoint(Point { occasion: Occasion::Join, .. }, _)))
            };
            assert!(steps.iter().any(joins), "seed {seed}");
        }
    }

    #[test]
    fn five_consecutive_seeds_have_every_fault_and_operation() {
        for first in 0..200 {
            let steps: Vec<Step> = (first..first + 5).flat_map(|seed| Plan::of(seed).steps).collect();
            for fault in Fault::ALL {
                assert!(steps.iter().any(|step| step.faults.contains(&fault)), "{fault:?} after seed {first}");
            }
            let disks: Vec<String> = steps.iter().filter_map(|step| step.disk).map(DiskFault::name).collect();
            for fault in DiskFault::all() {
                assert!(disks.contains(&fault.name()), "{fault:?} after seed {first}");
            }
            for operation in Operation::ALL {
                let is_it = |step: &&Step| step.operation == Some(operation);
                let step = steps.iter().find(is_it).unwrap_or_else(|| panic!("{operation:?} after seed {first}"));
                assert!(operation != Operation::Upgrade || step.faults.is_empty(), "a fault during an upgrade");
            }
        }
    }
}
