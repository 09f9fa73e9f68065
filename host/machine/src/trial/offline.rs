//! [`OfflineMachine`]: a machine that is opened on an unpacked backup, outside any cluster.
//!
//! `telegraft-restore` replays archived logs on such a machine. This file has the few steps of a replay that must know
//! the machine's tables and files.

use std::path::Path;

use telegraft_ports::{Digest, Machine as _, MachineFault, Outcome};
use telegraft_raft::{Entry, Index};
use telegraft_sqlite::fault;
use telegraft_states::{FileImage, IoThrottle};
use telegraft_wasm::Compiler;

use super::{candidate::why_halted, copy::open_unsynced};
use crate::{
    agree::checkpoints,
    apply::machine::SqliteMachine,
    options::MachineOptions,
    outcomes::recorder::RecordComparison,
    read::reader::MachineReader,
    snapshots::{images::MachineImages, segment::Segment},
    state::{calls::ledger::LedgerSnapshot, kept_files, schema::DATABASE_FILE},
};

/// Both halves of a machine that belongs to no cluster. Nothing is synced, so its state does not survive a crash.
pub struct OfflineMachine {
    /// The half that applies entries.
    pub writer: SqliteMachine,
    /// The half that reads.
    pub reader: MachineReader,
}

/// What a machine has found for the entries of a segment.
pub struct ReplayedEntries {
    /// The outcome of each entry, until the machine has halted.
    pub outcomes: Vec<Outcome>,
    /// The comparisons with the segment's records, for the entries that were applied now and have one.
    pub comparisons: Vec<RecordComparison>,
}

impl OfflineMachine {
    /// Opens the machine whose database is in `folder`.
    ///
    /// # Errors
    ///
    /// If its database or its active module cannot be used.
    pub fn open(compiler: &Compiler, folder: &Path, options: MachineOptions) -> Result<Self, MachineFault> {
        let (writer, reader) = open_unsynced(compiler, folder, options)?;
        Ok(Self { writer, reader })
    }

    /// Applies some of a segment's `entries`, and follows its [records](crate::outcomes).
    ///
    /// # Errors
    ///
    /// If the machine fails.
    pub fn replay(&mut self, segment: &Segment, entries: &[Entry]) -> Result<ReplayedEntries, MachineFault> {
        let records = entries.iter().filter_map(|entry| Some((entry.index, segment.record_at(entry.index)?.clone())));
        self.writer.recorder_mut().begin_replay(records.collect());
        let outcomes = self.writer.apply(entries)?;
        Ok(ReplayedEntries { outcomes, comparisons: self.writer.recorder_mut().end_replay() })
    }

    /// The name of the engine under which the machine was opened, which need not be this program's.
    #[must_use]
    pub fn engine(&self) -> &str {
        &self.reader.options().engine
    }

    /// The effect digest as of the last commit.
    #[must_use]
    pub fn effect_digest(&self) -> Digest {
        Digest(self.writer.core().committed().meta.effects)
    }

    /// Whether the machine has halted because the reports of a checkpoint do not confirm its effect digest.
    #[must_use]
    pub fn is_halted_by_checkpoint(&self) -> bool {
        matches!(self.writer.core().conn().and_then(checkpoints::halt_reason), Ok(Some(_)))
    }

    /// Why the machine applies no further entry, for an error message.
    #[must_use]
    pub fn halt_reason(&self) -> String {
        why_halted(&self.writer)
    }

    /// Reads how far the machine's calls to and from other machines have come.
    ///
    /// # Errors
    ///
    /// If the state cannot be read.
    pub fn ledger_snapshot(&self) -> Result<LedgerSnapshot, MachineFault> {
        LedgerSnapshot::read(self.writer.core().conn()?)
    }

    /// Writes the database and the kept states into the empty `folder`, where another machine can be opened on them.
    ///
    /// # Errors
    ///
    /// If the state cannot be read or written.
    pub fn copy_state_to(&self, folder: &Path) -> Result<(), MachineFault> {
        let MachineImages { database, kept, .. } = MachineImages::pinned(&self.reader)?;
        let kept = kept.into_iter().filter_map(|(at, image)| Some((kept_files::path(folder, at), image?)));
        for (path, image) in kept.chain([(folder.join(DATABASE_FILE), database)]) {
            FileImage::write(&*image, &path, &mut IoThrottle::unthrottled())?;
        }
        Ok(())
    }

    /// Raises the applied index in the database to at least `index`, as if entries without effects had followed.
    ///
    /// The machine's memory is not updated, so the machine may be backed up afterwards, but must apply no more entries.
    ///
    /// # Errors
    ///
    /// If the database cannot be written.
    pub fn raise_applied_index(&self, index: Index) -> Result<(), MachineFault> {
        let raise = "UPDATE _telegraft_meta SET applied = ?1 WHERE applied < ?1";
        self.writer.core().conn()?.execute(raise, [index as i64]).map_err(|e| fault("cannot raise the index", e))?;
        Ok(())
    }
}
