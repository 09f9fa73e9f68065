//! What one world is about. It draws a few of the operations and faults, and only the loads that these need and
//! sometimes others. So it is cheap, and repeats and combines its few operations, which a world with all of them seldom
//! would.

use super::stage::Stage;
use crate::plan::{Fault, Load, Operation, Plan};

/// Maximum numbers of the kinds of operations and faults in one world.
const OPERATIONS_MAX: usize = 3;
const FAULTS_MAX: usize = 4;
/// One in so many worlds is [large](Script::is_large). It takes longer than the others.
const LARGE_RARITY: u32 = 8;
/// One in so many worlds has managed certificates, unless the command line names the operations.
const MANAGED_RARITY: u32 = 8;
/// Such a world has up to so many kinds of operations that need them, and as many others.
const MANAGED_OPERATIONS_MAX: usize = 2;

#[derive(Debug)]
pub struct Script {
    /// Number of hosts at the beginning.
    pub hosts: u8,
    /// Whether the cluster has managed certificates.
    pub is_managed: bool,
    /// Those that lose acknowledged writes come last, because only the shops' checks allow for that. Those that break
    /// replicas come just before them if the cluster heals soon, because it then moves replicas at unforeseen times.
    pub episodes: Vec<(Operation, Fault)>,
    loads: Vec<Load>,
}

/// Between one and `most` of these.
fn some_of<T>(stage: &Stage, mut all: Vec<T>, most: usize) -> Vec<T> {
    stage.draw(|rng| rng.shuffle(&mut all));
    all.truncate(stage.draw(|rng| rng.usize(1..=most)));
    all
}

/// Draws whether the cluster has managed certificates.
fn draw_is_managed(stage: &Stage, plan: &Plan) -> bool {
    // A world without episodes compiles the modules of all operations.
    let has_choice = plan.operations.is_empty() && !plan.no_deferrals && plan.episodes > 0;
    plan.is_managed() || (has_choice && stage.one_in(MANAGED_RARITY))
}

/// Draws the kinds of operations.
fn draw_operations(stage: &Stage, plan: &Plan, is_managed: bool) -> Vec<Operation> {
    if !plan.operations.is_empty() {
        return some_of(stage, plan.operations(), OPERATIONS_MAX);
    }
    let (only_managed, mut others): (Vec<Operation>, Vec<Operation>) =
        plan.operations().into_iter().partition(|operation| operation.needs_managed());
    if !is_managed {
        return some_of(stage, others, OPERATIONS_MAX);
    }
    others.retain(|operation| operation.suits_managed());
    [some_of(stage, only_managed, MANAGED_OPERATIONS_MAX), some_of(stage, others, MANAGED_OPERATIONS_MAX)].concat()
}

fn needs_quick_healing(episode: &(Operation, Fault)) -> bool {
    let (operation, fault) = episode;
    operation.awaits_healing() || *fault == Fault::Lost
}

impl Script {
    pub fn draw(stage: &Stage, plan: &Plan) -> Self {
        let is_managed = draw_is_managed(stage, plan);
        let operations = draw_operations(stage, plan, is_managed);
        let faults = some_of(stage, plan.faults().to_vec(), FAULTS_MAX);
        let episode = |_| match (stage.pick(&operations), stage.pick(&faults)) {
            // It needs the clients that have finished by then.
            (operation, Fault::Forget) if operation.loses_writes() => (operation, Fault::Mute),
            drawn => drawn,
        };
        let mut episodes: Vec<_> = (0..plan.episodes).map(episode).collect();
        // It has the hosts compile dozens of modules.
        let repeated = episodes.iter_mut().filter(|(operation, _)| *operation == Operation::OutdateModules).skip(1);
        repeated.for_each(|(operation, _)| *operation = Operation::RollBack);
        let heals_soon = episodes.iter().any(needs_quick_healing);
        episodes.sort_by_key(|(operation, _)| (operation.loses_writes(), heals_soon && operation.breaks_replica()));

        let is_needed = |load| {
            episodes
                .iter()
                .any(|(one, fault)| one.load() == Some(load) || (load, *fault) == (Load::Names, Fault::Forget))
        };
        let possible = [Load::Names, Load::Signals, Load::Tellers, Load::Shops].into_iter();
        let possible = possible.filter(|load| !(plan.no_calls && load.has_calls()));
        // The checks of the other loads are not made for a cluster that is off for a minute.
        let has_long_outage = episodes.iter().any(|(operation, _)| *operation == Operation::OutliveCertificates);
        let loads =
            possible.filter(|load| is_needed(*load) || (!has_long_outage && stage.one_in(load.rarity()))).collect();
        let needs_five = episodes.iter().any(|(operation, _)| {
            matches!(operation, Operation::RecoverMachine | Operation::Crowd | Operation::DeployBesideBroken)
                || *operation == Operation::ExpelHost
                || operation.awaits_healing()
        });
        let hosts = plan.hosts.unwrap_or(if needs_five || stage.one_in(3) { 5 } else { 3 });
        let is_large = plan.hosts.is_none() && stage.one_in(LARGE_RARITY);
        Self { hosts: if is_large { stage.pick(&[7, 7, 9]) } else { hosts }, is_managed, episodes, loads }
    }

    pub fn has(&self, load: Load) -> bool {
        self.loads.contains(&load)
    }

    pub fn plays(&self, operation: Operation) -> bool {
        self.episodes.iter().any(|(one, _)| *one == operation)
    }

    /// Whether the hosts are so many that they have zones, most are strangers to each other, and most lack any one
    /// machine.
    pub fn is_large(&self) -> bool {
        self.hosts >= 7
    }

    /// The numbers of zones from which the world draws; 0 stands for hosts without zones.
    pub fn zones(&self) -> &'static [u8] {
        if self.plays(Operation::RestartZone) {
            // With more zones than replicas, a machine could do without the one that restarts.
            &[3]
        } else if self.is_large() {
            &[0, 3, 3, 4]
        } else {
            &[0]
        }
    }

    /// The numbers of replicas that the machines which clients call by name may have. A single one needs its disk, and
    /// its host.
    pub fn replicas(&self) -> &'static [u8] {
        let needs_two = |(operation, fault): &(Operation, Fault)| {
            matches!(operation, Operation::Replace | Operation::MountLate)
                || operation.loses_writes()
                || operation.awaits_healing()
                || matches!(fault, Fault::Afterward | Fault::Forget)
        };
        match (self.is_large(), self.episodes.iter().any(needs_two)) {
            (false, _) => &[3],
            (true, true) => &[3, 5],
            (true, false) => &[1, 3, 5],
        }
    }

    /// The GiB of memory that a host may use of its 8: little, or so much that caches shrink, or that work waits.
    pub fn used_memory_gib(&self) -> &'static [u64] {
        // A host whose work waits gets replicas only as a last resort, and these operations expect moves to any host.
        let expects_moves = |operation: Operation| operation.awaits_healing() || operation == Operation::Crowd;
        if self.episodes.iter().any(|(operation, _)| expects_moves(*operation)) {
            &[1, 1, 4]
        } else {
            &[1, 1, 1, 1, 4, 6]
        }
    }

    /// Whether the cluster moves the replicas of a missing host within seconds.
    pub fn heals_soon(&self) -> bool {
        self.episodes.iter().any(needs_quick_healing)
    }

    /// Whether a disk may stall, or lose what was not synced. Keeping track of that takes time.
    pub fn simulates_disks(&self) -> bool {
        let needs_it = |fault| matches!(fault, Fault::Power | Fault::Blackout | Fault::Stall | Fault::SlowDisk);
        self.plays(Operation::RollBack)
            || self.plays(Operation::SlowElection)
            || self.episodes.iter().any(|(operation, fault)| operation.limits_space() || needs_it(*fault))
    }

    /// Whether the scheduled backups must be in a bucket.
    pub fn needs_bucket(&self) -> bool {
        self.episodes.iter().any(|(operation, _)| operation.needs_bucket())
    }

    /// Whether an operation can use scheduled backups.
    pub fn restores_archives(&self) -> bool {
        [Operation::RestoreShops, Operation::LoseCluster, Operation::RollBack, Operation::Attach]
            .into_iter()
            .any(|one| self.plays(one))
    }
}
