//! The modules that the cluster's directory keeps for all machines, as this host has them.

use std::{fmt, sync::Arc};

use telegraft_directory::{ModuleFiles, State};
use telegraft_ports::{Digest, MachineFault, ModuleStore};
use tokio::sync::watch;

/// Reads modules from this host's files of the directory.
pub struct DirectoryModules {
    /// The files.
    pub files: ModuleFiles,
    /// The directory's newest state.
    pub directory: watch::Receiver<Arc<State>>,
}

impl fmt::Debug for DirectoryModules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DirectoryModules").finish_non_exhaustive()
    }
}

impl ModuleStore for DirectoryModules {
    fn has(&self, digest: &Digest) -> bool {
        let directory = self.directory.borrow();
        let module = directory.modules.get(digest).filter(|module| module.is_complete());
        module.is_some_and(|module| self.files.has(digest, module))
    }

    fn bytes(&self, digest: &Digest) -> Result<Vec<u8>, MachineFault> {
        self.files.bytes(digest)
    }
}
