//! Reads a machine's settings for the host.

use std::sync::Arc;

use telegraft_ports::MachineFault;
use telegraft_raft::Index;

use super::reader::MachineReader;
use crate::state::settings::{self, InheritedVersion, Settings};

impl MachineReader {
    /// The settings that the module sees, and the index at which they hold.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn settings(&self) -> Result<(Index, Settings), MachineFault> {
        self.read(|database, meta| Ok((meta.applied, settings::effective(&settings::read(database.host())?))))
    }

    /// What the machine has last taken from prefixes, in the state that readers see. Cheap.
    #[must_use]
    pub fn inherited(&self) -> Option<Arc<InheritedVersion>> {
        self.published().inherited()
    }
}
