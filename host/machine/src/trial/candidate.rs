//! The candidate: the module that a trial activates on a copy of the state, with an upload and an activation as
//! entries.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use prost::Message;
use telegraft_ports::{Machine, Outcome, Rejection};
use telegraft_proto::internal::{
    Activate, ChangeSettings, Command, InheritSettings, Limits, ModuleChunk, SetLimits, Setting, command::Body,
};
use telegraft_raft::{Entry, EntryKind, Index};
use telegraft_sqlite::{JournalScope, SpaceDemand, TableChanges, TableEvent};
use telegraft_wasm::{Cost, Inspection};

use super::{
    guest_tables::{MIGRATIONS_TABLE, migration_names},
    schema_changes::{Schema, SchemaChange},
    setup::TrialError,
};
use crate::{apply::machine::SqliteMachine, modules::catalog};

/// A module to try, and the options of its activation.
#[derive(Clone, Debug, Default)]
pub struct Candidate {
    /// The bytes of the component.
    pub bytes: Bytes,
    /// Whether one instance may serve many entries.
    pub reuse: bool,
    /// The limits that the activation carries, as from the host that proposes it.
    pub limits: Option<Limits>,
    /// Whether the limits of `init` grow with the data, likewise.
    pub limits_grow: bool,
    /// Time of the activation in a dry run, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// Entropy of the activation.
    pub entropy: (u64, u64),
    /// Whether the activation returns to the module.
    pub returns: bool,
    /// Settings that are laid over the machine's.
    pub settings: BTreeMap<String, String>,
    /// Limits that replace the machine's in a dry run.
    pub other_limits: Option<crate::state::limits::Limits>,
}

/// The effects of an activation.
#[derive(Clone, Debug, Default)]
pub struct Activation {
    /// The newest schema version of the module's name; `None` if the name is new to the machine.
    pub from_schema: Option<u32>,
    /// Whether `init` runs.
    pub init_runs: bool,
    /// Why the activation would be refused; `None` if it would succeed. If it is refused, there are no changes.
    pub refused: Option<Rejection>,
    /// The changes of `init` to the schema.
    pub schema_changes: Vec<SchemaChange>,
    /// The changes of `init` to rows, by table.
    pub table_changes: BTreeMap<String, TableChanges>,
    /// What `init` or a downgrade has written, dropped and renamed, in that order.
    pub table_events: Vec<TableEvent>,
    /// The names of the migrations that have run, as far as they have any.
    pub migrations: Vec<String>,
    /// The cost of `init`.
    pub cost: Cost,
    /// How long its entry took, with the kept state and the commit. Writes wait so long.
    pub wait: Duration,
    /// What its entry has written to the disk.
    pub demand: SpaceDemand,
}

/// Uploads and activates the candidate with the next entries, whose time is `time_us`. If `limits` are given, they hold
/// during the activation instead of the machine's.
pub(super) fn activate(
    machine: &mut SqliteMachine,
    candidate: &Candidate,
    inspection: &Inspection,
    time_us: u64,
    limits: Option<crate::state::limits::Limits>,
) -> Result<Activation, TrialError> {
    set_settings(machine, &candidate.settings)?;
    let own_limits = machine.core().limits();
    if let Some(limits) = limits {
        set_limits(machine, limits)?;
    }
    let conn = machine.core().conn()?;
    let before = Schema::read(conn)?;
    let from_schema = catalog::schema_version(conn, &inspection.name)?;
    let digest = Bytes::copy_from_slice(&inspection.digest.0);
    let upload = Body::ModuleChunk(ModuleChunk {
        digest: digest.clone(),
        size: inspection.size,
        offset: 0,
        data: candidate.bytes.clone(),
        name: inspection.name.clone(),
        version: inspection.version.clone(),
        schema: inspection.schema,
        stored: false,
        renews: false,
    });
    let activate = Body::Activate(Activate {
        digest,
        reuse: candidate.reuse,
        limits: candidate.limits,
        limits_grow: candidate.limits_grow,
        returns: candidate.returns,
        // The engine is left empty, which means that of this host.
        ..Activate::default()
    });
    machine.measure(true);
    machine.core().database()?.effects().keep_journal(JournalScope::Tables);
    let mut activation = Activation {
        from_schema,
        init_runs: from_schema.is_none_or(|from| from < inspection.schema),
        ..Activation::default()
    };
    for body in [upload, activate] {
        let (entropy_high, entropy_low) = candidate.entropy;
        let command = Command { time_us, entropy_high, entropy_low, body: Some(body), ..Command::default() };
        let started_at = Instant::now();
        let outcome = apply_one(machine, &command)?;
        activation.wait = started_at.elapsed();
        activation.demand = machine.core().keeper().file().room().demand();
        if let Err(rejection) = outcome {
            activation.refused = Some(rejection);
            break;
        }
    }
    // The only guest code whose cost an activation counts is `init`.
    for (_, cost) in machine.take_costs() {
        activation.cost.fuel += cost.fuel;
        activation.cost.sql_steps += cost.sql_steps;
        activation.cost.time += cost.time;
    }
    let table_changes = machine.take_table_changes();
    machine.measure(false);
    let effects = machine.core().database()?.effects();
    let table_events = effects.take_journal().table_events;
    effects.keep_journal(JournalScope::Off);
    if limits.is_some() {
        set_limits(machine, own_limits)?;
    }
    if activation.refused.is_none() {
        activation.schema_changes = before.changes(&Schema::read(machine.core().conn()?)?);
        activation.table_changes = table_changes;
        activation.table_events = table_events;
        // The report names the migrations instead of the table that records them.
        activation.schema_changes.retain(|change| change.name != MIGRATIONS_TABLE);
        activation.table_changes.remove(MIGRATIONS_TABLE);
        let mut names = migration_names(machine.core().conn()?, &inspection.name);
        names.retain(|number, _| *number > from_schema.unwrap_or(0));
        activation.migrations = names.into_values().collect();
    }
    Ok(activation)
}

fn set_limits(machine: &mut SqliteMachine, limits: crate::state::limits::Limits) -> Result<(), TrialError> {
    apply_change(machine, Body::SetLimits(SetLimits { limits: Some(limits.into()) }))
}

/// Lays the candidate's settings over the machine's. They are given as those of a prefix, so that they do not count
/// toward the limit on the machine's own. Their origin is new, so the settings that the machine has inherited stay.
fn set_settings(machine: &mut SqliteMachine, settings: &BTreeMap<String, String>) -> Result<(), TrialError> {
    if settings.is_empty() {
        return Ok(());
    }
    let unset = settings.keys().cloned().collect();
    apply_change(machine, Body::ChangeSettings(ChangeSettings { set: Vec::new(), unset }))?;
    let settings = settings.clone().into_iter().map(|(name, value)| Setting { name, value }).collect();
    let inherit = InheritSettings { origin: "trial".to_owned(), version: 1, settings, limits: None };
    apply_change(machine, Body::InheritSettings(inherit))
}

/// Applies an entry that prepares the copy. A rejection is an error of the trial.
fn apply_change(machine: &mut SqliteMachine, body: Body) -> Result<(), TrialError> {
    let set = apply_one(machine, &Command { body: Some(body), ..Command::default() })?;
    set.map(drop).map_err(|refused| TrialError::Halted(refused.message()))
}

/// Applies a made-up entry with this command at the next index, and commits it. It has the machine's present epoch, so
/// the fence never refuses it.
fn apply_one(machine: &mut SqliteMachine, command: &Command) -> Result<Outcome, TrialError> {
    let index = machine.applied_index() + 1;
    let command = Command { epoch: machine.core().committed().fence, ..command.clone() };
    let entry = Entry { term: 1, index, kind: EntryKind::Normal, data: command.encode_to_vec().into() };
    let mut outcomes = machine.apply(&[entry])?;
    outcomes.pop().ok_or_else(|| halted_error(machine))
}

/// The error if the machine did not apply the candidate's entries.
fn halted_error(machine: &SqliteMachine) -> TrialError {
    TrialError::Halted(why_halted(machine))
}

/// The error if the machine applied fewer of the log's entries than it was given.
pub(super) fn stalled_error(machine: &SqliteMachine) -> TrialError {
    TrialError::Stalled { at: machine.applied_index() + 1, why: why_halted(machine) }
}

/// Why a copy applies no further entry.
pub(super) fn why_halted(machine: &SqliteMachine) -> String {
    machine.halted().unwrap_or_else(|| "it does not say why".to_owned())
}

/// Sets the machine's applied index back to `to`, so that the next entries keep their own indexes.
///
/// The effects of the later entries are kept. Modules see an entry's index, so two modules that are compared must get
/// each write at the same index.
pub(super) fn rewind_applied_index(machine: &mut SqliteMachine, to: Index) {
    machine.rewind_applied_index(to);
}

/// The duration in nanoseconds, for reports.
pub(super) fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
