//! Runs the work on a machine's snapshots on threads that may wait for the disk.

use telegraft_machine::SnapshotFolder;
use telegraft_ports::MachineFault;
use tokio::task::spawn_blocking;

use crate::machines::Machine;

/// Works on a machine's snapshots, on a thread that may wait for the disk.
pub(super) async fn in_folder<T: Send + 'static>(
    machine: &Machine,
    run: impl FnOnce(&SnapshotFolder) -> Result<T, MachineFault> + Send + 'static,
) -> Result<T, MachineFault> {
    let group = machine.group.clone();
    let folder = machine.snapshots.clone();
    let ended = spawn_blocking(move || group.folder.run(|| run(&folder))).await;
    ended.map_err(|error| MachineFault::new("the thread for a snapshot has ended").caused_by(error))?
}

/// The result of work on a machine, without the fault that follows from its replica having stopped meanwhile.
pub(super) fn unless_stopped(machine: &Machine, result: Result<(), MachineFault>) -> Result<(), MachineFault> {
    if machine.group.folder.is_closed() { Ok(()) } else { result }
}
