//! The second replica. It applies the leader's entries in other transactions, restarts between them, and finds its disk
//! full. It gets no reads. None of that may show in an outcome or a digest.

use std::{fs, io, path::Path};

use telegraft_machine::MachineOptions;
use telegraft_ports::{FaultKind, Machine as _, Outcome};

use super::{
    difference::Difference,
    leader::{Leader, Log, check_audits, halt_of},
    tally::Tally,
};
use crate::{live_reads::Dice, probe::Rig};

/// While a machine's folder has this file, its disk has no free space.
const FULL_DISK_FILE: &str = "disk-is-full";

/// The numbers of entries in a transaction.
const BATCH_LENGTHS: [usize; 6] = [1, 1, 2, 5, 16, 50];

fn free_bytes(path: &Path) -> io::Result<u64> {
    let folder = if path.is_dir() { path } else { path.parent().unwrap_or(path) };
    Ok(if folder.join(FULL_DISK_FILE).try_exists()? { 0 } else { 1 << 40 })
}

fn options() -> MachineOptions {
    MachineOptions { free_bytes, reserve_bytes: 4 << 20, ..MachineOptions::default() }
}

/// Frees the disk, and opens the machine again.
fn restart(rig: Rig) -> Rig {
    let _ = fs::remove_file(rig.dir.join(FULL_DISK_FILE));
    rig.reopen_with(options())
}

/// Applies all entries of the leader, who must have committed them, to a new machine.
pub fn follow(leader: &Leader, dice: &mut Dice, tally: &mut Tally) -> Result<(), Difference> {
    let folder = tempfile::tempdir().unwrap();
    let mut rig = Rig::with(options(), folder.path());
    loop {
        let applied = usize::try_from(rig.machine.applied_index()).unwrap();
        let remaining = &leader.log.entries[applied..];
        if remaining.is_empty() {
            return compare_digests(&leader.rig, &rig);
        }
        let batch = &remaining[..remaining.len().min(BATCH_LENGTHS[dice.below(BATCH_LENGTHS.len())])];
        match rig.machine.apply(batch) {
            Ok(outcomes) if outcomes.len() < batch.len() => return Err(halt_of(&rig)),
            Ok(outcomes) => compare_outcomes(&leader.log, applied, &outcomes)?,
            Err(fault) if fault.kind == FaultKind::NoSpace && rig.dir.join(FULL_DISK_FILE).exists() => {
                tally.count("follower: found the disk full");
                rig = restart(rig);
                continue;
            }
            Err(fault) => return Err(Difference::from(fault).at("the follower")),
        }
        check_audits(&mut rig)?;
        match dice.below(16) {
            0 => {
                tally.count("follower: restarted");
                rig = restart(rig);
            }
            1..5 => fs::write(rig.dir.join(FULL_DISK_FILE), "").unwrap(),
            _ => {}
        }
    }
}

/// `outcomes` are those of the entries after the first `applied` ones.
fn compare_outcomes(log: &Log, applied: usize, outcomes: &[Outcome]) -> Result<(), Difference> {
    let describe = |outcome: &Outcome| match outcome {
        Ok(reply) => format!("a reply of {} bytes", reply.len()),
        Err(rejection) => rejection.to_string(),
    };
    for (position, outcome) in (applied..).zip(outcomes) {
        let expected = &log.outcomes[position];
        if outcome != expected {
            let details = format!("  the leader:   {}\n  the follower: {}", describe(expected), describe(outcome));
            let place = format!("entry {}", log.entries[position].index);
            return Err(Difference::new("the replicas have different outcomes", details).at(place));
        }
    }
    Ok(())
}

fn compare_digests(leader: &Rig, follower: &Rig) -> Result<(), Difference> {
    if leader.reader.effect_digest() != follower.reader.effect_digest() {
        return Err(Difference::new("the replicas have different effect digests", ""));
    }
    if leader.reader.state_digest()? != follower.reader.state_digest()? {
        return Err(Difference::new("the replicas have different state digests", ""));
    }
    Ok(())
}
