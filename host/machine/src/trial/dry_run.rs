//! Dry runs: an activation on a copy of the live state, or on an empty database.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_proto::v1::{DataLoss, EditedMigration, PendingWork, ValueChange};
use telegraft_raft::Index;
use telegraft_sqlite::{Database, Image, TableEvent, on_large_stack};
use telegraft_wasm::{Compiler, Inspection};

use super::{
    candidate::{self, Activation, Candidate},
    code_comparison::{ComparedModule, Predecessor},
    copy::{leave_free, open_unsynced},
    data_loss,
    edited_migrations::MigrationComparison,
    setup::{Trial, TrialError, TrialFolder, check_not_stopped},
};
use crate::{
    apply::machine::SqliteMachine,
    options::MachineOptions,
    state::{keeper::StateKeeper, schema::DATABASE_FILE},
};

/// The result of a dry run.
#[derive(Clone, Debug)]
pub struct DryRun {
    /// The properties of the module.
    pub inspection: Inspection,
    /// The effects of the activation on the copy.
    pub activation: Activation,
    /// The applied index of the copied state.
    pub index: Index,
    /// Size of the copied database, in bytes.
    pub database_bytes: u64,
    /// How long it took to prepare the copy.
    pub copy_time: Duration,
    /// How long the module was inspected, which is mostly compilation. Almost nothing if it was compiled before.
    pub compile_time: Duration,
    /// A migration of the active module that differs in this one, or one of this module that the return to it undoes.
    pub edited: Option<EditedMigration>,
    /// The same, if its statements differ only in their parameters.
    pub edited_parameters: Option<EditedMigration>,
    /// What the activation loses of the existing data.
    pub data_losses: Vec<DataLoss>,
    /// The columns in which it gives existing rows other values.
    pub value_changes: Vec<ValueChange>,
    /// The alarms and results that the module takes over from one of another name.
    pub pending_work: Option<PendingWork>,
    /// Whether the module has the active one's name and schema version, but lacks one of its named migrations. Other
    /// machines may have recorded that name, even if this one has not.
    pub lacks_active_migration: bool,
    /// The module whose clients this one must keep serving; `None` if no other is active.
    pub predecessor: Option<Predecessor>,
}

/// Tries a machine's first activation, in a new folder within `parent`, on whose disk it leaves `reserve_bytes` free.
///
/// # Errors
///
/// As for [`Trial::dry_run`].
pub fn dry_run_on_empty(
    compiler: &Compiler,
    parent: &Path,
    reserve_bytes: u64,
    candidate: &Candidate,
) -> Result<DryRun, TrialError> {
    let _span = tracing::info_span!("trial").entered();
    let started_at = Instant::now();
    let inspection = compiler.inspect(&candidate.bytes)?;
    let compile_time = started_at.elapsed();
    let copy_time = Duration::ZERO;
    let folder = TrialFolder::new(parent)?;
    let options = MachineOptions { forgets_modules: false, ..MachineOptions::default() };
    let (mut machine, _) = open_unsynced(compiler, folder.path(), options)?;
    leave_free(machine.core().keeper(), reserve_bytes);
    let activation =
        candidate::activate(&mut machine, candidate, &inspection, candidate.time_us, candidate.other_limits)?;
    Ok(DryRun {
        inspection,
        activation,
        index: 0,
        database_bytes: 0,
        copy_time,
        compile_time,
        edited: None,
        edited_parameters: None,
        data_losses: Vec::new(),
        value_changes: Vec::new(),
        pending_work: None,
        lacks_active_migration: false,
        predecessor: None,
    })
}

impl Trial<'_> {
    /// Tries an activation on a copy of the live state, in a folder of its own.
    ///
    /// # Errors
    ///
    /// If there is no report: see [`TrialError`]. An activation that would be refused is a report, not an error.
    pub fn dry_run(&self, candidate: &Candidate) -> Result<DryRun, TrialError> {
        let tried = self.run_on_copy(candidate)?;
        let _span = tracing::info_span!("trial").entered();
        let Inspection { digest, name, schema, .. } = &tried.inspection;
        let prepared = self.compiler.prepare(digest, || Ok(candidate.bytes.to_vec()))??;
        let module = ComparedModule { digest: *digest, name, schema: *schema, returns: candidate.returns };
        let Some(active) = self.live.active().filter(|active| active.record.digest != *digest) else {
            return Ok(tried);
        };
        let predecessor = self.predecessor(&module, active)?;
        let edit = self.find_edited_migration(&module, &prepared, &predecessor, &self.recorded_migrations(name)?)?;
        let lacks_active_migration = self.lacks_active_migration(candidate, &tried.inspection)?;
        Ok(DryRun {
            edited: edit.migration,
            edited_parameters: edit.parameters,
            lacks_active_migration,
            predecessor: Some(Predecessor::new(&predecessor)),
            ..tried
        })
    }

    /// Like [`Trial::dry_run`], but does not compare the module's migrations with those that have run.
    ///
    /// # Errors
    ///
    /// As for [`Trial::dry_run`].
    pub fn run_on_copy(&self, candidate: &Candidate) -> Result<DryRun, TrialError> {
        let _span = tracing::info_span!("trial").entered();
        let started_at = Instant::now();
        let inspection = self.compiler.inspect(&candidate.bytes)?;
        let compile_time = started_at.elapsed();
        // Declared first, so that it is dropped after the machine that uses it.
        let folder = TrialFolder::new(self.folder)?;
        let started_at = Instant::now();
        let live = self.live_database()?;
        let index = live.index;
        let database_bytes = live.database.bytes();
        let data_before = Arc::clone(&live.database);
        let (mut machine, reader) = self.open(self.copy(Some(live), folder.path())?)?;
        let copy_time = started_at.elapsed();
        check_not_stopped(self.stop)?;
        let pending_work = reader.pending_work_for(&inspection.name)?;
        drop(reader);
        let activation =
            candidate::activate(&mut machine, candidate, &inspection, candidate.time_us, candidate.other_limits)?;
        let data_loss::DataFindings { losses: data_losses, changes: value_changes } =
            compare_with_migrated(self, data_before, &machine, &activation.table_events, &folder)?;
        Ok(DryRun {
            inspection,
            activation,
            index,
            database_bytes,
            copy_time,
            compile_time,
            edited: None,
            edited_parameters: None,
            data_losses,
            value_changes,
            pending_work,
            lacks_active_migration: false,
            predecessor: None,
        })
    }

    /// See [`DryRun::lacks_active_migration`].
    fn lacks_active_migration(&self, candidate: &Candidate, inspection: &Inspection) -> Result<bool, TrialError> {
        let Some(active) = self.live.active().filter(|active| active.record.digest != inspection.digest) else {
            return Ok(false);
        };
        // A return must not depend on the trials of all machines, of which one may have halted.
        if candidate.returns || active.record.name != inspection.name || active.record.schema != inspection.schema {
            return Ok(false);
        }
        let prepared = self.compiler.prepare(&inspection.digest, || Ok(candidate.bytes.to_vec()))??;
        let folder = TrialFolder::new(self.folder)?;
        let comparison = MigrationComparison::new(&active, &folder, self.stop);
        comparison.lacks_active_name(&prepared)
    }
}

/// Compares the database `before` a migration that had these events with the machine that has run it.
pub(super) fn compare_with_migrated(
    trial: &Trial<'_>,
    before: Arc<dyn Image>,
    migrated: &SqliteMachine,
    events: &[TableEvent],
    folder: &TrialFolder,
) -> Result<data_loss::DataFindings, TrialError> {
    if events.is_empty() {
        return Ok(data_loss::DataFindings::default());
    }
    let dir = folder.create_subfolder("before")?;
    let _copy = StateKeeper::for_overlay(&dir, before, BTreeMap::new())?;
    let before = on_large_stack(|| Database::open_writer(&dir.join(DATABASE_FILE)))?;
    trial.compare_data(before.host(), migrated.core().conn()?, events, &folder.create_subfolder("scratch")?)
}
