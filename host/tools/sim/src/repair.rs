//! Damage to a machine's files, the quarantine that follows, and the repair. The machine's own code finds the damage
//! and rebuilds the data. Without a usable snapshot, it fetches another host's state (`upgrade.rs`, `fetches.rs`).

use std::{fs, io, path::Path};

use fastrand::Rng;
use telegraft_ports::{FaultKind, MachineFault};
use telegraft_raft::NodeId;

use crate::{
    counts::RareEvent,
    fetches::snapshots_of,
    judge::{Violation, unexpected_fault, violation},
    machine::parcel::file_fault,
    plan::DamageKind,
    world::{Event, World},
};

/// Number of pages after the first one that have the roots of the host's tables. The first of them is read whenever the
/// file is opened, and the others when a process starts.
const ROOT_PAGES: usize = 8;

/// Damages a database that is not open, where it is read at once: a flipped bit is in one of the first `pages` root
/// pages. The write-ahead log is lost too, because its pages could hide the damage.
fn damage_database(folder: &Path, harm: DamageKind, pages: usize, rng: &mut Rng) -> io::Result<()> {
    let path = folder.join("machine.db");
    // It may be missing or short from earlier damage.
    let mut bytes = fs::read(&path).unwrap_or_default();
    // SQLite's header has the page size at offset 16.
    let page_bytes = bytes.get(16..18).map_or(0, |size| usize::from(u16::from_be_bytes([size[0], size[1]])));
    let has_all_root_pages = page_bytes > 0 && bytes.len() > page_bytes * (ROOT_PAGES + 1);
    for name in ["machine.db", "machine.db-wal", "machine.db-shm"] {
        fs::remove_file(folder.join(name))
            .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })?;
    }
    match harm {
        DamageKind::Truncated if has_all_root_pages => bytes.truncate(rng.usize(page_bytes..bytes.len() - page_bytes)),
        DamageKind::Flipped if has_all_root_pages => {
            bytes[rng.usize(page_bytes..page_bytes * (pages + 1))] ^= 1 << rng.u8(..8)
        }
        _ => return Ok(()),
    }
    fs::write(path, bytes)
}

impl World {
    /// Damages the data of a machine. All damage of a world hits one node, and only if there is another voter, so that
    /// the group keeps a copy. With `while_running`, the process must notice the damage and quarantine its machine;
    /// without it, the process is killed first, and finds the damage when it starts.
    pub(crate) fn damage_data(
        &mut self,
        node: NodeId,
        harm: DamageKind,
        while_running: bool,
        snapshots_too: bool,
    ) -> Result<(), Violation> {
        let node = self.processes.values().find(|process| process.may_rebuild).map_or(node, |process| process.id);
        let members = self.judge.newest_members();
        if members.voters.len() < 2 || !members.all().contains(&node) {
            return Ok(());
        }
        if snapshots_too {
            self.damage_snapshots(node)?;
        }
        if !while_running || self.running(node).is_some_and(|running| running.is_quarantined) {
            let loses_power = false;
            self.take_down(node, 100_000, loses_power);
        }
        let Some(process) = self.processes.get_mut(&node) else { return Ok(()) };
        let Some(folder) = process.machine_disk.folder() else { return Ok(()) };
        process.may_rebuild = true;
        process.machine_durable_index = 0;
        // A host closes the files of an idle machine, and opens them for the next entry.
        let closed = process.running.as_mut().map_or(Ok(()), |running| running.machine.close());
        let pages = if process.running.is_some() { 1 } else { ROOT_PAGES };
        let damaged = closed.and_then(|()| damage_database(folder, harm, pages, &mut self.rng).map_err(file_fault));
        damaged.map_err(|fault| unexpected_fault(node, &fault))?;
        let Some(running) = &mut process.running else { return Ok(()) };
        // An empty batch makes the machine open its files again.
        match running.machine.apply(&[]) {
            Err(fault) if fault.kind == FaultKind::Damaged => running.is_quarantined = true,
            Err(fault) => return Err(unexpected_fault(node, &fault)),
            Ok(_) => return violation('S', format!("node {node} continues with a damaged database ({harm:?})")),
        }
        process.abandon_callers();
        let incarnation = process.incarnation;
        let delay = self.rng.u64(10_000..1_500_000);
        self.record_rare_event(node, RareEvent::Quarantine);
        self.schedule_after(delay, Event::Repair(node, incarnation));
        Ok(())
    }

    /// Flips a bit in each snapshot of a node.
    pub(crate) fn damage_snapshots(&mut self, node: NodeId) -> Result<(), Violation> {
        let Some(folder) = self.processes.get(&node).and_then(snapshots_of) else { return Ok(()) };
        let mut flip = || -> Result<(), MachineFault> {
            for info in folder.list()? {
                // The other files are shared with the machine.
                let path = folder.database_file(info.index);
                let mut bytes = fs::read(&path).map_err(file_fault)?;
                let at = self.rng.usize(..bytes.len());
                bytes[at] ^= 1 << self.rng.u8(..8);
                fs::write(&path, bytes).map_err(file_fault)?;
            }
            Ok(())
        };
        flip().map_err(|fault| unexpected_fault(node, &fault))
    }

    /// Stops a quarantined replica, and sets its database aside. It is rebuilt when it starts again.
    pub(crate) fn repair(&mut self, node: NodeId) -> Result<(), Violation> {
        let loses_power = false;
        self.take_down(node, 1_000, loses_power);
        let folder = self.processes.get(&node).and_then(snapshots_of);
        folder.map_or(Ok(()), |folder| folder.set_database_aside()).map_err(|fault| unexpected_fault(node, &fault))
    }
}
