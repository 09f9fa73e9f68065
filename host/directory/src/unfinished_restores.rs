//! Restores of many machines that have begun, and are not complete. A command line drives such a restore, and may die.
//! So it first tells the directory which names the restore *awaits*. Until a restored machine gets such a name, no other
//! machine does: an empty machine would take writes, and keep the restored one out.
//!
//! A restore is known by the command that continues it, so recording it again changes nothing. Each name, and the
//! cluster's records, belong to the restore that has last asked for them. A restore ends when it awaits nothing more.

use std::sync::Arc;

use imbl::OrdMap;
use telegraft_ports::{Code, Rejection};
use telegraft_proto::internal::{AwaitedMachine, UnfinishedRestore};

/// The unfinished restores, and the names that they await.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UnfinishedRestores {
    /// The oldest first.
    pub(crate) restores: Vec<Arc<UnfinishedRestore>>,
    /// By name.
    pub(crate) awaited: OrdMap<String, Arc<AwaitedMachine>>,
}

impl UnfinishedRestores {
    pub(crate) fn new(restores: Vec<UnfinishedRestore>, awaited: Vec<AwaitedMachine>) -> Self {
        Self {
            restores: restores.into_iter().map(Arc::new).collect(),
            awaited: awaited.into_iter().map(|machine| (machine.name.clone(), Arc::new(machine))).collect(),
        }
    }

    /// All unfinished restores, the oldest first.
    pub fn all(&self) -> impl Iterator<Item = &UnfinishedRestore> {
        self.restores.iter().map(Arc::as_ref)
    }

    /// All awaited machines, in the order of their names.
    pub fn awaited_machines(&self) -> impl Iterator<Item = &AwaitedMachine> {
        self.awaited.values().map(Arc::as_ref)
    }

    /// Whether a restore awaits the cluster's records.
    #[must_use]
    pub fn awaits_records(&self) -> bool {
        self.all().any(|restore| restore.awaits_records)
    }

    /// Refuses a name that a restore awaits. The message is for any client, so it does not say where the backup is.
    ///
    /// # Errors
    ///
    /// Returns a rejection with [`Code::FailedPrecondition`].
    pub fn check_not_awaited(&self, name: &str) -> Result<(), Rejection> {
        if !self.awaited.contains_key(name) {
            return Ok(());
        }
        let message = format!(
            "the machine {name} is still to be restored from a backup: try again later. `telegraft status` says how to \
             finish or abandon that restore"
        );
        Err(Rejection::module(Code::FailedPrecondition, message))
    }

    /// Notes that a restored machine has got this name.
    pub(crate) fn note_arrival(&mut self, name: &str) {
        if self.awaited.remove(name).is_some() {
            self.remove_finished();
        }
    }

    pub(crate) fn stop_awaiting_records(&mut self) {
        for restore in &mut self.restores {
            Arc::make_mut(restore).awaits_records = false;
        }
    }

    /// Removes the restores that await nothing more.
    pub(crate) fn remove_finished(&mut self) {
        let awaits_machines = |number| self.awaited.values().any(|machine| machine.restore == number);
        self.restores.retain(|restore| restore.awaits_records || awaits_machines(restore.number));
    }
}
