//! Rehearsals: the newest writes of the log are replayed, by the modules that answered them and by the candidate.
//!
//! The state before these writes is rebuilt: a new machine, or one from the oldest snapshot if the log was compacted,
//! applies all earlier entries, with the modules that were active then. Then this state is copied. One copy applies the
//! log as recorded, including activations and rollbacks, and so answers as this host's machine did. At the end its
//! effect digest must be that of this host's machine; if it is not, the report says so. On the other copy the candidate
//! is activated first, and stays active whatever modules the log activates. Both get the same writes at the same
//! indexes, with the same times and entropy. Only entries that this host has committed and applied are read.
//!
//! The candidate may not accept such an old state (its `init` may not know that schema version). Then the replay begins
//! later: after the next change of schema versions whose state accepts it, or at the latest where the current module
//! was activated. Writes from before the machine's first module were answered by no module, and are not replayed.

use std::{
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_proto::v1::EffectDifference;
use telegraft_raft::{Index, Storage};
use telegraft_sqlite::fault;
use telegraft_wasm::Inspection;

use super::{
    candidate::{self, Candidate},
    dry_run::DryRun,
    effect_differences::EffectComparison,
    guest_tables::BACKFILL_TABLES,
    lineage,
    past::apply_log_through,
    replay::{Difference, ModuleSwitch, ReplayCost, ReplayedEntry, SideBySide},
    setup::{StopCheck, Trial, TrialError, TrialFolder, check_not_stopped},
    window::{ReplayStart, ReplayWindow, read_entries},
};
use crate::{
    apply::machine::SqliteMachine,
    modules::catalog,
    state::{active::ActiveModule, record::ModuleRecord},
};

/// Maximum number of entries that are replayed between two checks of [`StopCheck`]. One entry may take a second.
const ENTRIES_PER_STEP_MAX: u64 = 64;
/// Duration of a step below which the next one is longer. After ten times this duration it is shorter.
const STEP_TIME: Duration = Duration::from_millis(20);
/// Maximum number of differences that are reported; all are counted.
const DIFFERENCES_MAX: u64 = 1_000;
/// Maximum number of changes of the module that have a note of their own.
const SWITCHES_NOTED_MAX: u64 = 20;

const BACKFILL_NOTE: &str = "the candidate's migration has left a backfill, which takes its steps in the place of the \
                             log's alarms. So rows that it has not reached may differ, and so may alarms";

/// The stages of a rehearsal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RehearsalStage {
    /// Inspecting the module.
    Compiling,
    /// Applying the log's older entries.
    Rebuilding,
    /// Copying the rebuilt state, and activating the candidate on the copy.
    Copying,
    /// Applying the newest entries by both sides.
    Replaying,
}

/// The events that a rehearsal reports while it runs.
#[derive(Clone, Debug)]
pub enum RehearsalEvent {
    /// The progress of a stage, in entries.
    Progress {
        /// The current stage.
        stage: RehearsalStage,
        /// Number of entries done.
        done: u64,
        /// Number of entries of this stage.
        total: u64,
    },
    /// The module that answered the following writes. Reported before all differences, and at each change of the
    /// module.
    Module(Arc<ActiveModule>),
    /// A write that was answered differently. Only the first 1,000 are reported.
    Difference(Box<Difference>),
}

/// The result of a rehearsal.
#[derive(Clone, Debug)]
pub struct Rehearsal {
    /// The candidate's activation before the writes. If it was refused, nothing was replayed.
    pub activation: DryRun,
    /// The module that is active now.
    pub before: ModuleRecord,
    /// The serialized `google.protobuf.FileDescriptorSet` of the module in `before`.
    pub service_before: Vec<u8>,
    /// Number of writes replayed.
    pub commands: u64,
    /// Index of the first replayed write.
    pub first_index: Index,
    /// Index of the newest entry.
    pub last_index: Index,
    /// Number of writes that were answered differently.
    pub differing: u64,
    /// The tables and the other kinds of effects in which the modules differ.
    pub effect_differences: Vec<EffectDifference>,
    /// Number of entries in which both modules change too many rows to compare them.
    pub oversized_entries: u64,
    /// The cost of the calls to the modules of the log.
    pub cost_before: ReplayCost,
    /// The cost of the calls to the candidate.
    pub cost_after: ReplayCost,
    /// Notes for operators: why fewer writes were replayed than requested, and which entries were left out.
    pub notes: Vec<String>,
}

/// Both machines, ready to replay.
struct PreparedRehearsal {
    old: SqliteMachine,
    new: SqliteMachine,
    start: ReplayStart,
    activation: DryRun,
    /// The newest older state that refused the candidate; `None` if none did.
    refused: Option<RefusedStart>,
}

/// An older state on which the candidate's activation was refused.
struct RefusedStart {
    index: Index,
    why: String,
    schemas: Vec<(String, u32)>,
}

impl Trial<'_> {
    /// Replays the newest `last` writes of `log`, which is the live machine's log, on copies in a folder of their own.
    ///
    /// # Errors
    ///
    /// If there is no report: see [`TrialError`].
    pub fn rehearse(
        &self,
        candidate: &Candidate,
        log: &dyn Storage,
        last: u64,
        on: &mut dyn FnMut(RehearsalEvent),
    ) -> Result<Rehearsal, TrialError> {
        let _span = tracing::info_span!("trial").entered();
        on(RehearsalEvent::Progress { stage: RehearsalStage::Compiling, done: 0, total: 1 });
        let started_at = Instant::now();
        let inspection = self.compiler.inspect(&candidate.bytes)?;
        let compile_time = started_at.elapsed();
        let window = ReplayWindow::find(self.live, log, last, &inspection, self.stop)?;

        // Declared first, so that it is dropped after the machines that use it.
        let folder = TrialFolder::new(self.folder)?;
        let PreparedRehearsal { old, new, start, mut activation, refused } =
            self.prepare_rehearsal(candidate, &inspection, log, &window, &folder, on)?;
        activation.compile_time = compile_time;
        let mut report = Rehearsal {
            before: window.active.record.clone(),
            service_before: window.active.service.bytes.clone(),
            commands: 0,
            first_index: start.first,
            last_index: window.last,
            differing: 0,
            effect_differences: Vec::new(),
            oversized_entries: 0,
            cost_before: ReplayCost::default(),
            cost_after: ReplayCost::default(),
            notes: Vec::new(),
            activation,
        };
        if report.activation.activation.refused.is_some() {
            report.notes.push("nothing was replayed: the activation would be refused".to_owned());
            return Ok(report);
        }
        report.notes.extend(note_on_fewer_writes(last, start, &window, refused));
        let activation = &report.activation.activation;
        if activation.schema_changes.iter().any(|change| BACKFILL_TABLES.contains(&&*change.name)) {
            report.notes.push(BACKFILL_NOTE.to_owned());
        }
        let tables = lineage::trace(old.core().conn()?, &activation.table_events)
            .map_err(|error| fault("cannot read the schema", error))?;
        let mut both = SideBySide::new(old, new, EffectComparison::new(tables))?;
        let notes = replay(&mut both, log, start.first, &window, self.stop, on)?;
        report.notes.extend(notes);
        report.commands = both.commands;
        report.differing = both.differing;
        report.cost_before = both.before;
        report.cost_after = both.after;
        report.effect_differences = both.effects.differences;
        report.oversized_entries = both.effects.oversized_entries;
        if both.left_out > 0 {
            let were = if both.left_out == 1 {
                "1 entry among them was"
            } else {
                &format!("{} entries among them were", both.left_out)
            };
            report.notes.push(format!(
                "{were} left out for the candidate: uploads, removals, refused activations and the hosts' own"
            ));
        }
        if both.old.core().committed().meta.effects != window.effects {
            report.notes.push(format!(
                "replaying this host's log gave other effects than its machine has at index {}, so the old answers in this \
                 report may differ from those that clients got. Does a module keep state in memory? `telegraft status` \
                 shows whether the hosts agree",
                window.last
            ));
        }
        Ok(report)
    }

    /// Rebuilds the state, and activates the candidate on a copy: at the oldest start whose state accepts it, or else
    /// at the newest.
    fn prepare_rehearsal(
        &self,
        candidate: &Candidate,
        inspection: &Inspection,
        log: &dyn Storage,
        window: &ReplayWindow,
        folder: &TrialFolder,
        on: &mut dyn FnMut(RehearsalEvent),
    ) -> Result<PreparedRehearsal, TrialError> {
        let old_dir = folder.create_subfolder("old")?;
        let (mut old, _) = self.open_from_snapshot(window.base.as_ref(), &old_dir)?;
        let mut refused: Option<RefusedStart> = None;
        for (number, start) in window.starts.iter().enumerate() {
            let base = start.first - 1;
            let is_newest = number + 1 == window.starts.len();
            if start.commands == 0 && number > 0 && refused.is_none() {
                // All writes came before the first module.
                break;
            }
            apply_log_through(&mut old, log, base, self.stop, &mut |done| {
                on(RehearsalEvent::Progress { stage: RehearsalStage::Rebuilding, done, total: base });
            })?;
            let schemas = catalog::schema_versions(old.core().conn()?)?;
            let has_refused_schemas = refused.as_ref().is_some_and(|refused| refused.schemas == schemas);
            // A state without a module is skipped. So is one with the same schema versions as a state that has refused
            // the candidate, because it would refuse too, unless it is the last chance.
            if old.core().active().is_none() || (has_refused_schemas && !is_newest) {
                continue;
            }
            on(RehearsalEvent::Progress { stage: RehearsalStage::Copying, done: 0, total: 1 });
            let new_dir = folder.create_subfolder(&format!("new-{number}"))?;
            let started_at = Instant::now();
            let images = self.database_of(&old)?;
            let database_bytes = images.database.bytes();
            let copy_time = started_at.elapsed();
            let (mut new, _) = self.open(self.copy(Some(images), &new_dir)?)?;
            // The activation has time 0, because the machine's time never decreases, and the replayed writes would see
            // a later one. It has today's limits, like a real activation; the writes have the limits of their time.
            let limits = Some(window.active.limits);
            let activation = candidate::activate(&mut new, candidate, inspection, 0, limits)?;
            if let Some(why) = &activation.refused
                && !is_newest
            {
                refused = Some(RefusedStart { index: base, why: why.message(), schemas });
                drop(new);
                discard(&new_dir);
                continue;
            }
            let scratch_dir = folder.create_subfolder("scratch")?;
            let findings =
                self.compare_data(old.core().conn()?, new.core().conn()?, &activation.table_events, &scratch_dir)?;
            candidate::rewind_applied_index(&mut new, base);
            new.continue_service_of(&old)?;
            // Reopen the old side, so that both begin as newly opened machines.
            let copy = Arc::clone(old.core().keeper());
            drop(old);
            let (old, _) = self.open(copy)?;
            let inspection = inspection.clone();
            let compile_time = Duration::ZERO;
            let activation = DryRun {
                inspection,
                activation,
                index: base,
                database_bytes,
                copy_time,
                compile_time,
                edited: None,
                edited_parameters: None,
                pending_work: None,
                lacks_active_migration: false,
                predecessor: None,
                data_losses: findings.losses,
                value_changes: findings.changes,
            };
            return Ok(PreparedRehearsal { old, new, start: *start, activation, refused });
        }
        Err(TrialError::NoCommands { since: window.active.record.activated_index })
    }
}

/// Removes a copy that is not needed. If that fails, it is removed with the
/// trial's folder.
fn discard(copy: &Path) {
    if let Err(error) = fs::remove_dir_all(copy) {
        tracing::warn!(path = %copy.display(), %error, "a copy that is not needed stays until the trial ends");
    }
}

/// A note that explains why fewer writes are replayed than requested; `None` if all are.
fn note_on_fewer_writes(
    wanted: u64,
    start: ReplayStart,
    window: &ReplayWindow,
    refused: Option<RefusedStart>,
) -> Option<String> {
    let found = start.commands;
    match refused {
        _ if found == wanted => None,
        Some(RefusedStart { index, why, .. }) if found == 0 => Some(format!(
            "nothing was replayed: no write has come since {} was activated at index {}, and on the state before that (at \
             index {index}) the candidate's activation would be refused: {why}",
            window.active.label, window.active.record.activated_index
        )),
        Some(RefusedStart { index, why, .. }) => Some(format!(
            "{wanted} writes were requested, and the newest {found} are replayed: on older states (at index {index}) the \
             candidate's activation would be refused: {why}"
        )),
        None if window.base.is_some() => Some(format!(
            "{wanted} writes were requested, and the newest {found} are replayed: this host's log and its snapshots go back to \
             index {}",
            start.first
        )),
        None => {
            let are = if found == 1 { "is" } else { "are" };
            Some(format!("{wanted} writes were requested, and there {are} {found} since a module was first activated"))
        }
    }
}

/// Replays the window on both sides, from the entry `first` on. Returns notes for the report.
fn replay(
    both: &mut SideBySide,
    log: &dyn Storage,
    first: Index,
    window: &ReplayWindow,
    stop: StopCheck<'_>,
    on: &mut dyn FnMut(RehearsalEvent),
) -> Result<Vec<String>, TrialError> {
    let mut notes = Vec::new();
    report_module(both, on);
    let total = window.last + 1 - first;
    let mut low = first;
    let mut step = 1;
    let mut switches = 0;
    while low <= window.last {
        on(RehearsalEvent::Progress { stage: RehearsalStage::Replaying, done: low - first, total });
        check_not_stopped(stop)?;
        let started_at = Instant::now();
        let entries = read_entries(log, low, (window.last + 1).min(low + step))?;
        low += entries.len() as u64;
        for entry in &entries {
            let ReplayedEntry { difference, switch } = both.apply(entry)?;
            if let Some(difference) = difference
                && both.differing <= DIFFERENCES_MAX
            {
                on(RehearsalEvent::Difference(Box::new(difference)));
            }
            if let Some(switch) = switch {
                switches += 1;
                if switches <= SWITCHES_NOTED_MAX {
                    notes.push(describe_switch(&switch, both));
                }
                report_module(both, on);
            }
        }
        // The number of entries in a step adapts to their speed, so that `stop` is checked often enough.
        step = match started_at.elapsed() {
            took if took < STEP_TIME => ENTRIES_PER_STEP_MAX.min(step * 2),
            took if took > STEP_TIME * 10 => (step / 2).max(1),
            _ => step,
        };
    }
    if switches > SWITCHES_NOTED_MAX {
        notes.push(format!("and {} more changes of the module", switches - SWITCHES_NOTED_MAX));
    }
    on(RehearsalEvent::Progress { stage: RehearsalStage::Replaying, done: total, total });
    Ok(notes)
}

fn report_module(both: &SideBySide, on: &mut dyn FnMut(RehearsalEvent)) {
    if let Some(active) = both.old.core().active() {
        on(RehearsalEvent::Module(Arc::clone(active)));
    }
}

/// The note for operators about a change of the module that the old side has just applied.
fn describe_switch(switch: &ModuleSwitch, both: &SideBySide) -> String {
    let label = both.old.core().active().map_or("", |active| &active.label);
    let at = switch.at;
    match &switch.rolled_back {
        None => format!("index {at}: {label} was activated; the candidate stayed active"),
        Some(back) if back.data == "kept-state" => {
            let lost = match back.commands_lost {
                1 => "1 write".to_owned(),
                lost => format!("{lost} writes"),
            };
            format!(
                "index {at}: the machine was rolled back to {label} and its data of that time, {lost} discarded; the candidate \
                 kept their effects"
            )
        }
        Some(_) => format!("index {at}: the machine was rolled back to {label}; the candidate stayed active"),
    }
}
