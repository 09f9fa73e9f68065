//! The settings of a cluster, and the plan of what happens to it as a whole. The faults of processes, disks and links are drawn as
//! for one group.

use fastrand::Rng;

use crate::{
    plan::{Fault, Happening, Planned},
    settings::{MachineKind, Rates, Settings},
};

/// Maximum number of data folders in a cluster's life. Each may get an id of its own.
pub(super) const FOLDERS_MAX: u64 = 9;

/// Draws the settings that all groups of a cluster have.
pub fn settings(seed: u64, machine: MachineKind) -> Settings {
    let drawn = Settings::draw(seed, machine, FOLDERS_MAX);
    Settings {
        live: false,
        // Clients call the members of their group, and these first hosts.
        voters: 3,
        spares: FOLDERS_MAX - 3,
        step_down_on_removal: true,
        faults_for: drawn.faults_for + 6_000_000,
        clients: 2,
        permanent_cut: false,
        loss: false,
        // Only the directory changes members here.
        rates: Rates { flips: 0, membership: 0, swaps: 0, churn: drawn.rates.churn / 4, ..drawn.rates },
        second: None,
        ..drawn
    }
}

/// Draws what happens to the cluster. Each kind is left out of some clusters.
pub fn draw(settings: &Settings) -> Vec<Planned> {
    let mut rng = Rng::with_seed(settings.seed ^ 0xc105_7e20);
    type Draw = fn(&mut Rng) -> Happening;
    let kinds: [(u32, Draw); 8] = [
        (3, |_| Happening::Join),
        (4, |rng| Happening::Drain(rng.u64(..))),
        (4, |rng| Happening::Resume(rng.u64(..))),
        (2, |rng| Happening::Remove(rng.u64(..))),
        (3, |rng| Happening::LoseDisk(rng.u64(..), rng.u64(100_000..5_000_000))),
        (3, |rng| Happening::Move(rng.u64(..))),
        (1, |rng| Happening::Drop(rng.u64(..))),
        (4, |_| Happening::Balance),
    ];
    let mut plan = Vec::new();
    let mut add = |at, happening| plan.push(Planned { at, is_second: false, fault: Fault::Cluster(happening) });
    for _ in 0..rng.u8(1..=4) {
        let latest = if rng.bool() { 2_000_000 } else { settings.faults_for };
        add(rng.u64(500_000..latest), Happening::Create([1, 1, 3, 3, 3, 5][rng.usize(..6)]));
    }
    for (most, kind) in kinds {
        for _ in 0..if rng.u8(..4) == 0 { 0 } else { rng.u32(1..=most) } {
            add(rng.u64(1_000_000..settings.faults_for), kind(&mut rng));
        }
    }
    plan.sort_by_key(|planned| planned.at);
    plan
}
