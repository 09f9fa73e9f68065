//! Later states than that of a backup: a machine is opened on the backup, applies segments of the log, and is backed up again.
//! This needs no cluster. The checkpoints among the entries compare its effects with those that the replicas had.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    sync::Arc,
};

use telegraft_ports::{Digest, Machine as _, MachineFault, ModuleStore, WaitsFor};
use telegraft_raft::{Entry, Index};
use telegraft_sqlite::{fault, files::file_fault};
use telegraft_wasm::Compiler;

use super::{candidate::why_halted, copy::open_unsynced, past::ENTRIES_PER_TRANSACTION};
use crate::{
    agree::checkpoints,
    apply::machine::SqliteMachine,
    options::{MachineOptions, engine_name},
    read::reader::MachineReader,
    snapshots::{
        backup::{BackupInfo, back_up, module_entry},
        segment::Segment,
    },
};

/// A machine that continues from a backup.
pub struct RollForward {
    machine: SqliteMachine,
    reader: MachineReader,
    folder: PathBuf,
    backup: BackupInfo,
    /// The digest of the newest applied command; `None` before the first segment.
    newest: Option<Digest>,
}

/// The modules in the folder of an unpacked backup.
#[derive(Debug)]
struct Unpacked(PathBuf);

impl ModuleStore for Unpacked {
    /// No module arrives later, so the machine must not wait. An upload that it refuses needs no bytes.
    fn has(&self, _: &Digest) -> bool {
        true
    }

    fn bytes(&self, digest: &Digest) -> Result<Vec<u8>, MachineFault> {
        let path = self.0.join(module_entry(digest));
        fs::read(&path).map_err(|e| file_fault("read", &path, e))
    }
}

impl RollForward {
    /// Opens a backup that [`read_backup`](crate::read_backup) has unpacked in `folder`.
    ///
    /// # Errors
    ///
    /// If its database or its active module cannot be used.
    pub fn open(compiler: &Compiler, folder: &Path, backup: BackupInfo) -> Result<Self, MachineFault> {
        let options =
            MachineOptions { modules: Some(Arc::new(Unpacked(folder.to_owned()))), ..MachineOptions::default() };
        let (machine, reader) = open_unsynced(compiler, folder, options)?;
        Ok(Self { machine, reader, folder: folder.to_owned(), backup, newest: None })
    }

    /// The newest applied entry.
    #[must_use]
    pub fn index(&self) -> Index {
        self.machine.applied_index()
    }

    /// The machine's time, in microseconds since the Unix epoch.
    #[must_use]
    pub fn time_us(&self) -> u64 {
        self.reader.time_us()
    }

    /// Applies the new entries of a segment, up to and including `through`. Reports the index after each transaction.
    ///
    /// # Errors
    ///
    /// If the segment leaves a gap or continues another log, an entry needs another engine, or the machine halts or fails.
    pub fn apply(&mut self, segment: &Segment, through: Index, on: &dyn Fn(Index)) -> Result<(), MachineFault> {
        let index = self.index();
        if self.newest.zip(segment.digest_at(index)).is_some_and(|(applied, expected)| applied != expected) {
            return Err(MachineFault::new(format!(
                "the archive mixes two logs, which differ at entry {index}: the cluster was cloned, or reset to an earlier \
                 state. Restore an index up to {index}, or a backup without --at"
            )));
        }
        for module in segment.modules() {
            let path = self.folder.join(module_entry(&Digest::of(module)));
            fs::write(&path, module).map_err(|e| file_fault("write", &path, e))?;
        }
        let entries: Vec<Entry> = segment.entries().take_while(|entry| entry.index <= through).collect();
        for entries in entries.chunks(ENTRIES_PER_TRANSACTION as usize) {
            let outcomes = self.machine.apply(entries)?;
            self.machine.take_proposals();
            if outcomes.len() != entries.len() || self.machine.halted().is_some() {
                return Err(self.halted());
            }
            on(self.index());
        }
        self.newest = segment.digest_at(self.index());
        Ok(())
    }

    fn halted(&self) -> MachineFault {
        let (index, next) = (self.index(), self.index() + 1);
        // The machine's own reason tells the operator to remove the data of hosts.
        if matches!(self.machine.core().conn().and_then(checkpoints::halted), Ok(Some(_))) {
            return MachineFault::new(format!(
                "a checkpoint before entry {index} does not confirm the replayed state: no majority of the replicas had its \
                 effects. Change nothing on the hosts. Restore an earlier point, or one from the next backup on"
            ));
        }
        let engine = match (self.machine.waits_for(), self.reader.active()) {
            (Some(WaitsFor::Named(engine)), _) => engine,
            (Some(_), Some(active)) => active.record.engine.clone(),
            _ => {
                let why = why_halted(&self.machine);
                return MachineFault::new(format!("a copy of the machine halts before entry {next}: {why}"));
            }
        };
        MachineFault::new(format!(
            "entry {next} needs the engine [{engine}], and this program has [{}], whose results could differ. It can restore \
             index {index}, and the index of each backup. Other points need the program with the engine of their backup",
            engine_name()
        ))
    }

    /// Writes a backup of the state. Its index is at least `index`, as if entries without effects had followed.
    ///
    /// # Errors
    ///
    /// If the state cannot be copied, or the backup cannot be written.
    pub fn finish(self, index: Index, to: impl Write) -> Result<BackupInfo, MachineFault> {
        let raise = "UPDATE _telegraft_meta SET applied = ?1 WHERE applied < ?1";
        self.machine.core().conn()?.execute(raise, [index as i64]).map_err(|e| fault("cannot raise the index", e))?;
        let copy = self.folder.join("copy");
        fs::create_dir(&copy).map_err(|e| file_fault("make the folder", &copy, e))?;
        back_up(&self.reader, (&copy, 0), (&self.backup.cluster, &self.backup.machine), to, &|| false)
    }
}
