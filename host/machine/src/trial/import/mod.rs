//! Makes a machine of an ordinary SQLite file, without a cluster. The result is a backup, which a cluster restores.
//!
//! | file | owns |
//! |---|---|
//! | `source` | the file, which is only read |
//! | `fill` | the copy of its objects and rows, under the rules of a module's SQL |
//! | `compare` | which stored values the copy has changed |
//! | `shape` | whether a module's migrations would create the same schema |
//! | `report` | what was found |

mod compare;
mod fill;
mod report;
mod shape;
mod source;

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use telegraft_ports::MachineFault;
use telegraft_sqlite::{Database, fault, files::file_fault, on_large_stack};
use telegraft_wasm::{Compiler, Inspection};

pub use self::report::{ImportError, ImportProblem, ImportReport, Remedy, TakenSchema};
use self::{fill::Copier, shape::SchemaShape, source::SourceFile};
use super::{
    candidate::{self, Activation, Candidate},
    copy::open_unsynced,
    dry_run::compare_with_migrated,
    guest_tables::{BACKFILL_TABLES, migration_record_bytes},
    setup::{Trial, TrialError, TrialFolder},
};
use crate::{
    apply::machine::SqliteMachine,
    modules::catalog,
    options::MachineOptions,
    snapshots::backup::{BackupLabel, back_up},
    state::{
        history::{self, HistoryEvent},
        limits::{self, Limits},
        schema::{self, DATABASE_FILE, Meta, context},
    },
};

/// The import of a SQLite file.
pub struct SqliteImport<'a> {
    /// The file.
    pub file: &'a Path,
    /// Names of tables, indexes, views and triggers that are left out.
    pub skipped: &'a [String],
    /// Whether rows may violate foreign keys.
    pub allows_orphans: bool,
    /// The new machine's limits.
    pub limits: Limits,
    /// The component that is activated.
    pub module: Option<Bytes>,
    /// The module's schema version that the file has, or 0 for none. If it is not given, and no export has recorded it,
    /// the file is taken to have the newest version, provided that it has one of the module's tables. That guess
    /// is a problem unless the module has only one version, whose migration adds no data.
    pub schema_version: Option<u32>,
    /// Whether values may differ from the file's, and the schema from the one that the module's migrations create.
    pub allows_differences: bool,
    /// The machine's first time, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// Entropy for the module's migrations.
    pub entropy: (u64, u64),
    /// Compiles the module.
    pub compiler: &'a Compiler,
    /// An empty folder, with room for the data twice.
    pub folder: &'a Path,
    /// Is told which table is being copied, and how many of its rows are done.
    pub progress: &'a dyn Fn(&str, u64),
}

/// A module, and what its migrations make of an empty machine.
struct ModuleProbe {
    candidate: Candidate,
    inspection: Inspection,
    shape: SchemaShape,
    /// Whether they also add rows, set alarms or make calls.
    adds_data: bool,
}

impl SqliteImport<'_> {
    /// Checks the file by copying it. If it has no problem, writes the backup of the machine `name` to `backup`.
    ///
    /// # Errors
    ///
    /// If the file or the module cannot be used at all, or the copy cannot be written.
    pub fn run(&self, name: &str, backup: Option<impl Write>) -> Result<ImportReport, ImportError> {
        on_large_stack(|| {
            let source = SourceFile::open(self.file, self.skipped)?;
            let probed = self.module.clone().map(|bytes| self.probe(bytes)).transpose()?;
            let state = self.create_subfolder("state")?;
            let mut report = ImportReport::default();
            let exported =
                probed.as_ref().map(|probed| source.exported_version(&probed.inspection.name)).transpose()?.flatten();
            report.notes = source.notes_on_omissions(exported.is_some())?;
            self.fill(&source, &state.join(DATABASE_FILE), &mut report)?;
            drop(source);
            if !report.problems.is_empty() {
                return Ok(report);
            }
            let (mut machine, reader) = open_unsynced(self.compiler, &state, MachineOptions::default())?;
            if let Some(probed) = probed {
                let trial = Trial { compiler: self.compiler, live: &reader, folder: self.folder, stop: &|| false };
                self.adopt_schema(&mut machine, &trial, &probed, self.schema_version.or(exported), &mut report)?;
            }
            if report.problems.is_empty()
                && let Some(to) = backup
            {
                back_up(&reader, &self.create_subfolder("copy")?, 0, BackupLabel::new("", name), to, &|| false)?;
            }
            Ok(report)
        })
    }

    fn create_subfolder(&self, name: &str) -> Result<PathBuf, MachineFault> {
        let path = self.folder.join(name);
        fs::create_dir(&path).map_err(|error| file_fault("make the folder", &path, error))?;
        Ok(path)
    }

    /// Activates the module in an empty machine.
    fn probe(&self, bytes: Bytes) -> Result<ModuleProbe, ImportError> {
        let inspection = self.compiler.inspect(&bytes).map_err(TrialError::from)?;
        let limits = Some(self.limits.into());
        let time_us = self.time_us;
        let entropy = self.entropy;
        let candidate = Candidate { bytes, limits, limits_grow: true, time_us, entropy, ..Candidate::default() };
        let (mut machine, _) =
            open_unsynced(self.compiler, &self.create_subfolder("probe")?, MachineOptions::default())?;
        activate(&mut machine, &candidate, &inspection)?;
        let shape = SchemaShape::read(machine.core().conn()?)?;
        let adds_data = machine.core().committed().meta.data_bytes > migration_record_bytes(machine.core().conn()?);
        Ok(ModuleProbe { candidate, inspection, shape, adds_data })
    }

    /// Creates a machine's database at `path`, as if its first entry had made the file's objects and rows.
    fn fill(&self, source: &SourceFile, path: &Path, report: &mut ImportReport) -> Result<(), ImportError> {
        schema::open(path)?.close()?;
        // Its journal has only the pages of the empty database, so one transaction of any size needs little memory.
        let mut to = Database::open_replacement(path).map_err(|error| fault("cannot open the new database", error))?;
        let limits = self.limits;
        let progress = self.progress;
        let allows_orphans = self.allows_orphans;
        let allows_differences = self.allows_differences;
        let mut meta = Meta { applied: 1, time_us: self.time_us, entropy: self.entropy, ..Meta::default() };
        to.begin()?;
        let stamp = context(&meta).stamp();
        meta.data_bytes =
            Copier { source, to: &mut to, limits, stamp, allows_orphans, allows_differences, progress, report }
                .fill()?;
        if meta.data_bytes > limits.database_bytes {
            let why = format!(
                "the rows have {} bytes, over the limit of {} (database_bytes)",
                meta.data_bytes, limits.database_bytes
            );
            report.refuse("file", "", why, Remedy::Limit);
        }
        let file = self.file.file_name().unwrap_or_default().to_string_lossy();
        limits::write(to.host(), &limits)?;
        schema::write_meta(to.host(), &meta)?;
        history::add(to.host(), &meta, HistoryEvent::Imported, None, format!("the SQLite file {file}"))?;
        to.commit()?;
        Ok(to.close()?)
    }

    /// Activates the module with only the migrations that the file lacks, and compares the result with what all of them
    /// create, and with the data from before. The `trial` is one of this machine.
    fn adopt_schema(
        &self,
        machine: &mut SqliteMachine,
        trial: &Trial<'_>,
        probed: &ModuleProbe,
        known_version: Option<u32>,
        report: &mut ImportReport,
    ) -> Result<(), ImportError> {
        let ModuleProbe { candidate, inspection, shape, adds_data } = probed;
        let conn = machine.core().conn()?;
        let from_schema = match known_version {
            Some(given) => (given > 0).then_some(given),
            None => shape.shares_a_table(&SchemaShape::read(conn)?).then_some(inspection.schema),
        };
        if known_version.is_none() && from_schema > Some(1) {
            let why = format!(
                "it does not say which of the module's {} schema versions it has. A migration that only changes rows leaves \
                 no trace in the schema",
                inspection.schema
            );
            report.refuse("file", "", why, Remedy::Version);
        }
        if known_version.is_none() && from_schema.is_some() && *adds_data {
            let why = "it has the module's tables, so migrations would be skipped that also add rows, set alarms or make calls";
            report.refuse("file", "", why.to_owned(), Remedy::Version);
        }
        if let Some(version) = from_schema {
            catalog::set_schema_version(conn, &inspection.name, version)?;
        }
        let data_before = trial.live_database()?.database;
        let events = activate(machine, candidate, inspection)?.table_events;
        let folder = TrialFolder::new(trial.folder)?;
        report.data_losses = compare_with_migrated(trial, data_before, machine, &events, &folder)?.losses;
        let actual = SchemaShape::read(machine.core().conn()?)?;
        for (object, why) in shape.differences(&actual) {
            if self.allows_differences {
                report.notes.push(format!("the {} {} differs: {why}", object.kind, object.name));
            } else {
                report.refuse_object(object, why, Remedy::Schema);
            }
        }
        let extra_objects = actual.objects_missing_from(shape).map(|object| &*object.name);
        let extra_objects: Vec<&str> = extra_objects.filter(|name| !BACKFILL_TABLES.contains(name)).collect();
        if !extra_objects.is_empty() {
            report
                .notes
                .push(format!("these stay, although the module does not create them: {}", extra_objects.join(", ")));
        }
        if *adds_data && from_schema.is_some() {
            let note = "the module's migrations also add rows, set alarms or make calls. Those that have not run have done none of that";
            report.notes.push(note.to_owned());
        }
        let label = format!("{} {}", inspection.name, inspection.version);
        report.module = Some(TakenSchema { label, schema: inspection.schema, from_schema });
        Ok(())
    }
}

fn activate(
    machine: &mut SqliteMachine,
    candidate: &Candidate,
    inspection: &Inspection,
) -> Result<Activation, ImportError> {
    let mut activation = candidate::activate(machine, candidate, inspection, candidate.time_us, None)?;
    activation.refused.take().map_or(Ok(activation), |refused| Err(ImportError::Activation(refused)))
}
