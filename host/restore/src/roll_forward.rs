//! Rolls a backup forward: a machine is opened on the backup, applies segments of the log, and is backed up again. This
//! needs no cluster.
//!
//! A host never applies the entries of another engine. This copy does, because the program with that engine may be
//! gone: it takes the name of whichever engine the next entry needs. The effect digests that the hosts have recorded,
//! with each entry, in their reports of checkpoints and in later backups, show whether it gets the same results.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
};

use telegraft_machine::{
    BackupInfo, BackupLabel, MachineOptions, Segment, back_up, engine_name, module_entry,
    trial::{ENTRIES_PER_TRANSACTION, OfflineMachine, ReplayedEntries},
};
use telegraft_ports::{Digest, Machine as _, MachineFault, ModuleStore, WaitReason, chain};
use telegraft_raft::{Entry, Index};
use telegraft_sqlite::files::file_fault;
use telegraft_wasm::Compiler;

use crate::{confirmation::Confirmation, timeline::Timeline};

/// A machine that continues from a backup.
pub struct RollForward {
    machine: OfflineMachine,
    /// The folder of the machine's database.
    folder: PathBuf,
    progress: ReplayContext,
    /// Set if it [follows the calls](Self::follow_calls).
    timeline: Option<Timeline>,
}

/// What outlasts the machine when that is opened again, or copied.
#[derive(Clone)]
struct ReplayContext {
    compiler: Compiler,
    backup: BackupInfo,
    /// The folder of the backup, to which segments add their modules.
    unpacked: PathBuf,
    /// The digest of the newest applied command; `None` before the first segment.
    last_command_digest: Option<Digest>,
    confirmation: Confirmation,
}

/// Why a replay has ended early.
#[derive(Debug)]
pub struct ReplayError {
    /// The reason, with what can be restored.
    pub why: MachineFault,
    /// Whether a recorded digest contradicts the replayed state.
    pub differs: bool,
    /// See [`RollForward::confirmed`].
    pub confirmed: Index,
}

/// The modules in the folder of an unpacked backup.
#[derive(Debug)]
struct BackupModules(PathBuf);

impl ModuleStore for BackupModules {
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
    /// Opens a backup that [`read_backup`](telegraft_machine::read_backup) has unpacked in `folder`.
    ///
    /// # Errors
    ///
    /// If its database or its active module cannot be used.
    pub fn open(compiler: &Compiler, folder: &Path, backup: BackupInfo) -> Result<Self, MachineFault> {
        let compiler = compiler.clone();
        let unpacked = folder.to_owned();
        let confirmation = Confirmation::new(backup.index);
        let progress = ReplayContext { compiler, backup, unpacked, last_command_digest: None, confirmation };
        Self::open_as(engine_name().to_owned(), folder.to_owned(), progress)
    }

    /// Opens the machine in `folder` under the name of this `engine`.
    fn open_as(engine: String, folder: PathBuf, progress: ReplayContext) -> Result<Self, MachineFault> {
        let modules = Arc::new(BackupModules(progress.unpacked.clone()));
        let options = MachineOptions { engine, modules: Some(modules), ..MachineOptions::default() };
        let machine = OfflineMachine::open(&progress.compiler, &folder, options)?;
        Ok(Self { machine, folder, progress, timeline: None })
    }

    /// Notes from now on what each entry does to the calls between machines. `origin` is the machine's
    /// [id](telegraft_machine::origin_id).
    ///
    /// # Errors
    ///
    /// If the state cannot be read.
    pub fn follow_calls(&mut self, origin: u64) -> Result<(), MachineFault> {
        self.timeline = Some(Timeline::from_snapshot(self.machine.ledger_snapshot()?, origin));
        Ok(())
    }

    /// What [`Self::follow_calls`] has found.
    pub fn take_timeline(&mut self) -> Timeline {
        self.timeline.take().unwrap_or_default()
    }

    /// A copy in the empty `folder`, which can apply later entries to reach the next recorded digest.
    ///
    /// # Errors
    ///
    /// If the state cannot be copied.
    pub fn copy_to(&self, folder: &Path) -> Result<Self, MachineFault> {
        self.machine.copy_state_to(folder)?;
        Self::open_as(self.machine.engine().to_owned(), folder.to_owned(), self.progress.clone())
    }

    /// The newest applied entry.
    #[must_use]
    pub fn index(&self) -> Index {
        self.machine.writer.applied_index()
    }

    /// The machine's time, in microseconds since the Unix epoch.
    #[must_use]
    pub fn time_us(&self) -> u64 {
        self.machine.reader.time_us()
    }

    /// The newest index at which the effects are known to be those of the hosts: that of the backup, of a checkpoint,
    /// or of an entry with a recorded digest.
    #[must_use]
    pub fn confirmed(&self) -> Index {
        self.progress.confirmation.confirmed()
    }

    /// The index up to which a later digest must still confirm the state: because another engine has applied entries
    /// after [`confirmed`](Self::confirmed), or because one differs from its record. `None` if neither is so.
    #[must_use]
    pub fn in_doubt_through(&self) -> Option<Index> {
        self.progress.confirmation.in_doubt_through()
    }

    /// What the user must be told if no later digest confirms entries of another engine.
    #[must_use]
    pub fn unconfirmed_warning(&self) -> Option<String> {
        self.progress.confirmation.warning()
    }

    /// Checks that no entry differs from its record. [`Self::apply`] goes on after one that does, because a later
    /// digest may show that the record was wrong.
    ///
    /// # Errors
    ///
    /// If one differs. Names the entry.
    pub fn check_records(&self) -> Result<(), ReplayError> {
        self.progress.confirmation.difference().map_or(Ok(()), |message| Err(self.progress.mismatch(message)))
    }

    /// Applies the new entries of a segment, up to and including `through`. Reports the index after each transaction.
    ///
    /// # Errors
    ///
    /// If the segment leaves a gap or continues another log, a checkpoint has other effects, or the machine halts or
    /// fails.
    pub fn apply(
        mut self,
        segment: &Segment,
        through: Index,
        on_progress: &dyn Fn(Index),
    ) -> Result<Self, ReplayError> {
        self.prepare_for(segment).map_err(|why| self.progress.failure(why))?;
        let entries: Vec<Entry> = segment.entries().take_while(|entry| entry.index <= through).collect();
        for entries in entries.chunks(ENTRIES_PER_TRANSACTION as usize) {
            while !self.apply_until_halt(segment, entries).map_err(|why| self.progress.failure(why))? {
                // The machine has halted. If it only needs another engine, it is opened again under that engine's name,
                // and skips the entries that it has applied.
                let engine = self.needed_engine().ok_or_else(|| self.halt_error(segment))?;
                let Self { machine, folder, progress, timeline } = self;
                drop(machine);
                self = Self {
                    timeline,
                    ..Self::open_as(engine, folder, progress.clone()).map_err(|why| progress.failure(why))?
                };
            }
            on_progress(self.index());
        }
        self.progress.last_command_digest = segment.digest_at(self.index());
        Ok(self)
    }

    /// The digest of the newest applied command; `None` before the first segment.
    #[must_use]
    pub fn last_command_digest(&self) -> Option<Digest> {
        self.progress.last_command_digest
    }

    /// Checks that a segment continues the applied entries, and stores its modules.
    fn prepare_for(&self, segment: &Segment) -> Result<(), MachineFault> {
        let index = self.index();
        if self
            .progress
            .last_command_digest
            .zip(segment.digest_at(index))
            .is_some_and(|(applied, expected)| applied != expected)
        {
            return Err(MachineFault::new(format!(
                "the archive mixes two logs, which differ at entry {index}: the cluster was cloned, or reset to an earlier \
                 state. Restore an index up to {index}, or a backup without --at"
            )));
        }
        for module in segment.modules() {
            let path = self.progress.unpacked.join(module_entry(&Digest::of(module)));
            fs::write(&path, module).map_err(|e| file_fault("write", &path, e))?;
        }
        Ok(())
    }

    /// Applies entries of the segment until the machine halts. Returns whether it has applied all, and still runs.
    fn apply_until_halt(&mut self, segment: &Segment, entries: &[Entry]) -> Result<bool, MachineFault> {
        let first = self.index() + 1;
        let (sender, receiver) = mpsc::channel();
        if self.timeline.is_some() {
            self.machine.reader.listen_to_calls(Some(Box::new(move |changes| drop(sender.send(changes)))));
        }
        let ReplayedEntries { outcomes, comparisons } = self.machine.replay(segment, entries)?;
        if let Some(timeline) = &mut self.timeline {
            let applied = entries.iter().zip(&outcomes).filter(|(entry, _)| entry.index >= first);
            timeline.observe(applied, receiver.try_iter().flatten());
        }
        self.machine.writer.take_proposals();
        let with_effects = (first..=self.index()).filter(|index| segment.has_effects_at(*index));
        let confirmation = &mut self.progress.confirmation;
        confirmation.note_entries(with_effects, self.machine.engine());
        for comparison in comparisons {
            confirmation.note_comparison(comparison);
        }
        confirmation.note_checkpoint(self.machine.reader.verified_index());
        Ok(outcomes.len() == entries.len() && self.machine.writer.halted().is_none())
    }

    /// The engine for which the machine has halted; `None` if it has halted for another reason.
    fn needed_engine(&self) -> Option<String> {
        let engine = match self.machine.writer.waits_for()? {
            WaitReason::Named(engine) => engine,
            _ => self.machine.reader.active()?.record.engine.clone(),
        };
        (engine != self.machine.engine()).then_some(engine)
    }

    /// The error for a machine that has halted for another reason than its engine.
    fn halt_error(&self, segment: &Segment) -> ReplayError {
        // The machine's own reason is not used here, because it tells the operator to remove the data of hosts.
        if self.machine.is_halted_by_checkpoint() {
            let index = self.index();
            let checkpoint = segment.checkpoint_reported_at(index).unwrap_or(index);
            let finding = format!(
                "a checkpoint before entry {index} does not confirm the replayed state: no majority of the replicas had its effects"
            );
            return self.progress.mismatch(self.progress.confirmation.contradiction(checkpoint, &finding));
        }
        let next = self.index() + 1;
        let why = self.machine.halt_reason();
        self.progress.failure(MachineFault::new(format!("a copy of the machine halts before entry {next}: {why}")))
    }

    /// Compares the effects so far with those that a later backup has recorded. Returns whether that confirms them,
    /// which only a backup of this index can.
    ///
    /// # Errors
    ///
    /// If they differ.
    pub fn compare_with(&self, backup: &BackupInfo) -> Result<bool, ReplayError> {
        let Some(recorded) = &backup.state else { return Ok(false) };
        if backup.index != self.index() {
            return Ok(false);
        }
        if recorded.effect_digest == self.machine.effect_digest().to_string() {
            return Ok(true);
        }
        let index = backup.index;
        let finding = format!("the backup of index {index} has other effects than the replayed state");
        Err(self.progress.mismatch(self.progress.confirmation.contradiction(index, &finding)))
    }

    /// Writes a backup of the state. Its index is at least `index`, as if entries without effects had followed.
    ///
    /// # Errors
    ///
    /// If the state cannot be copied, or the backup cannot be written.
    pub fn finish(self, index: Index, to: impl Write) -> Result<BackupInfo, MachineFault> {
        self.machine.raise_applied_index(index)?;
        let copy = self.folder.join("copy");
        fs::create_dir(&copy).map_err(|e| file_fault("make the folder", &copy, e))?;
        let BackupInfo { cluster, machine, origin, held, .. } = &self.progress.backup;
        let label = BackupLabel { cluster, machine, origin, possibly_old: false, held: *held };
        let reserve_bytes = 0;
        back_up(&self.machine.reader, &copy, reserve_bytes, label, to, &|| false)
    }
}

impl ReplayContext {
    /// The error for a replay that cannot go on. If an entry has differed before, the failure may follow from that, and
    /// the user must not rely on the points between.
    fn failure(&self, why: MachineFault) -> ReplayError {
        match self.confirmation.difference() {
            Some(message) => self.mismatch(format!("{message}. The replay has ended later: {}", chain(&why))),
            None => ReplayError { why, differs: false, confirmed: self.confirmation.confirmed() },
        }
    }

    /// The error for a recorded digest that contradicts the replay.
    fn mismatch(&self, message: String) -> ReplayError {
        ReplayError { why: MachineFault::new(message), differs: true, confirmed: self.confirmation.confirmed() }
    }
}
