//! The chunks that a machine's snapshots lack after a rebuild has tried all files on this disk. Other hosts and backups
//! may have them.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

use telegraft_ports::MachineFault;
use telegraft_states::{
    IoThrottle, State, Store,
    chunk::{ChunkCopy, ChunkId},
};

use super::{damaged_folder, files::SnapshotFolder};
use crate::read::reader::MachineReader;

impl SnapshotFolder {
    /// Reads all snapshots, and returns their damaged chunks.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, or `stop` returns true.
    pub fn missing_chunks(&self, stop: &dyn Fn() -> bool) -> Result<BTreeSet<ChunkId>, MachineFault> {
        Store::damaged_chunks(&self.snapshot_states()?, &IoThrottle::in_background(0, stop))
    }

    /// The content of each of these chunks, which another host lacks, if any of the machine's files has it.
    #[must_use]
    pub fn find_chunks(&self, ids: &[ChunkId], live: &MachineReader) -> Vec<Option<Vec<u8>>> {
        // A database that cannot be pinned is too damaged to read.
        let pinned = live.connections().pin().ok();
        self.store().find_chunks(ids, pinned.as_deref(), &self.closed_databases())
    }

    /// Mends the snapshots from what another host or a backup has. Returns the chunks that are sound now.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or written.
    pub fn mend_from(&self, copies: &[ChunkCopy]) -> Result<BTreeSet<ChunkId>, MachineFault> {
        self.store().mend_from(&self.snapshot_states()?, copies, &self.closed_databases())
    }

    /// Leaves out a snapshot whose lists are damaged, because nothing else says which chunks it should have.
    fn snapshot_states(&self) -> Result<Vec<Arc<State>>, MachineFault> {
        Ok(self.list()?.iter().flat_map(|info| self.states_of(info).unwrap_or_default()).collect())
    }

    fn closed_databases(&self) -> Vec<PathBuf> {
        damaged_folder::closed_databases(&self.machine, &self.folder())
    }
}
