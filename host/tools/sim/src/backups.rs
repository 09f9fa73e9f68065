//! Backups that are taken during faults, and restored when the world has ended. A restored machine must have the state
//! of the history at the backup's index, and must give the group's outcomes for all later entries.

use std::error::Error;

use telegraft_machine::{BackupLabel, back_up, bootstrap_from_backup, read_backup};
use telegraft_node::AppliedEntry;
use telegraft_ports::{MachineFault, chain};
use telegraft_raft::{Entry, Index, NodeId};

use crate::{
    clients::{Consistency, NonLinearizableRead, get_call, read_result},
    counts::RareEvent,
    judge::{Violation, unexpected_fault, violation},
    machine::{
        MachineDisk, RunningMachine,
        parcel::file_fault,
        wasm::{self, WasmDisk},
    },
    world::World,
};

/// One in so many backups is damaged before it is restored.
const DAMAGED_ONE_IN: u8 = 3;
/// The id by which the checkers know a restored machine.
const RESTORED_NODE_ID: NodeId = 0;

/// Restores a backup on an empty disk, as the first host of a new group does.
fn restore(backup: &[u8], disk: &mut WasmDisk) -> Result<Box<dyn RunningMachine>, Box<dyn Error>> {
    let folder = disk.folder().ok_or("the disk has no folder")?;
    bootstrap_from_backup(folder, &read_backup(backup, Some((folder, 0)))?, 1, 0)?;
    Ok(disk.open()?)
}

impl World {
    /// Takes a backup from a node whose machine runs.
    pub(crate) fn back_up(&mut self, node: NodeId) -> Result<(), Violation> {
        if self.running(node).is_none_or(|running| running.is_halted() || running.machine.applied_index() == 0) {
            return Ok(());
        }
        self.compare_digest(node)?;
        let Some(reader) = self.running(node).and_then(|running| running.machine.reader()) else { return Ok(()) };
        let mut bytes = Vec::new();
        let folder = wasm::temporary_folder().map_err(file_fault);
        let taken = folder.and_then(|folder| {
            let reserve_bytes = 0;
            back_up(reader, folder.path(), reserve_bytes, BackupLabel::new("sim", "main"), &mut bytes, &|| false)
        });
        let index = taken.map_err(|fault| unexpected_fault(node, &fault))?.index;
        self.trace.line(self.now, || format!("n{node} has taken a backup at {index}"));
        self.backups.push((index, bytes));
        Ok(())
    }

    /// Restores all backups. One that is damaged must be refused, unless the damage has missed its content.
    pub(crate) fn restore_backups(&mut self) -> Result<(), Violation> {
        for (index, mut bytes) in std::mem::take(&mut self.backups) {
            let is_damaged = self.rng.u8(..DAMAGED_ONE_IN) == 0;
            if is_damaged {
                let at = self.rng.usize(..bytes.len());
                if self.rng.bool() { bytes[at] ^= 1 << self.rng.u8(..8) } else { bytes.truncate(at) }
            }
            let mut disk = WasmDisk::new().map_err(|fault| unexpected_fault(RESTORED_NODE_ID, &fault))?;
            match restore(&bytes, &mut disk) {
                Ok(mut machine) => {
                    self.check_restored_machine(index, &mut *machine).map_err(|Violation { checker, what }| {
                        Violation {
                            checker,
                            what: format!(
                                "node {RESTORED_NODE_ID} is restored from the backup at index {index}: {what}"
                            ),
                        }
                    })?;
                    self.record_rare_event(RESTORED_NODE_ID, RareEvent::BackupRestored);
                }
                Err(_) if is_damaged => self.record_rare_event(RESTORED_NODE_ID, RareEvent::BackupRefused),
                Err(error) => {
                    return violation('D', format!("the backup at index {index} is refused: {}", chain(&*error)));
                }
            }
        }
        Ok(())
    }

    /// Checks a machine that was restored from the backup at `index`. It must have the group's state at that index,
    /// and give the group's outcomes for all later entries.
    fn check_restored_machine(&mut self, index: Index, machine: &mut dyn RunningMachine) -> Result<(), Violation> {
        let failed = |fault: MachineFault| unexpected_fault(RESTORED_NODE_ID, &fault);
        let (digest_index, digest) = machine.state_digest().map_err(failed)?;
        if digest_index != index {
            return violation('D', format!("it begins at index {digest_index}"));
        }
        self.judge.check_state_digest(RESTORED_NODE_ID, digest_index, digest)?;
        if !self.settings.live {
            // The model of the store checks these reads at the end, together with those of the clients.
            for key in 0..self.settings.keys {
                let (method, payload) = get_call(key);
                let no_caller = None;
                let (_, outcome) = machine.query(method, &payload, no_caller).map_err(failed)?;
                if let Some(seen) = read_result(&outcome) {
                    self.observations.plain_reads.push(NonLinearizableRead {
                        index,
                        key,
                        seen,
                        consistency: Consistency::Local,
                    });
                }
            }
        }
        let later_entries: Vec<Entry> =
            self.judge.committed.iter().skip(index as usize).map(|committed| committed.entry.clone()).collect();
        let outcomes = machine.apply(&later_entries).map_err(failed)?;
        if outcomes.len() != later_entries.len() {
            return violation('S', format!("it halts: {:?}", machine.halted()));
        }
        let applied = |(entry, outcome): (&Entry, _)| AppliedEntry::new(entry.index, entry.term, outcome);
        self.judge.check_applied_entries(
            RESTORED_NODE_ID,
            &later_entries.iter().zip(outcomes).map(applied).collect::<Vec<_>>(),
            index,
        )?;
        let (digest_index, digest) = machine.state_digest().map_err(failed)?;
        self.judge.check_state_digest(RESTORED_NODE_ID, digest_index, digest)
    }
}
