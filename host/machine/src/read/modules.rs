//! What the host must keep of modules for a machine. Nothing here reads the database.

use telegraft_ports::Digest;
use telegraft_raft::Index;

use super::reader::MachineReader;

impl MachineReader {
    /// The modules that should stay compiled: the active one, the one before it, and the newest that wait for their
    /// activation.
    #[must_use]
    pub fn modules_in_use(&self) -> Vec<Digest> {
        self.published().module_needs().compiled.clone()
    }

    /// The modules that activations have removed from the entry `first` on. Applying the log again from there may need
    /// them. [`MachineReader::modules_removed`] covers all other removals.
    #[must_use]
    pub fn modules_pruned_from(&self, first: Index) -> Vec<Digest> {
        let needs = self.published().module_needs();
        needs.pruned.iter().filter(|(at, _)| *at >= first).map(|(_, digest)| *digest).collect()
    }
}
