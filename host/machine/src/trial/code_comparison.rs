//! What can be said of a change of the module without a copy of the data: whether it migrates, whether it continues the
//! migrations that have run, and which service it has.

use std::{collections::BTreeMap, sync::Arc};

use telegraft_ports::{Digest, MachineFault};
use telegraft_proto::v1::EditedMigration;
use telegraft_wasm::{PreparedModule, Service, describe};

use super::{
    edit_cache::{EditCache, MigrationCheck},
    edited_migrations::{FirstEdit, MigrationComparison},
    guest_tables::{has_data_tables, migration_names},
    setup::{Trial, TrialError, TrialFolder},
};
use crate::{
    ModuleRecord,
    modules::{activations, catalog},
    read::reader::MachineReader,
    state::{active::ActiveModule, schema::host_sql},
};

/// The result of [`Trial::compare_code`].
pub struct CodeComparison {
    /// The first migration that has run, and that the module has changed or lacks, or that a return would wrongly undo.
    /// The services can be compared even if the migrations cannot.
    pub edit: Result<Option<EditedMigration>, TrialError>,
    /// The module's service.
    pub service: Arc<Service>,
    /// The module whose clients it must keep serving.
    pub predecessor: Predecessor,
}

/// What clients know of the module that another one continues. That is the active one, unless the machine was swapped
/// to it from another version of the new one.
#[derive(Clone, Debug)]
pub struct Predecessor {
    /// Its name.
    pub name: String,
    /// Its service, as an encoded `FileDescriptorSet`.
    pub service: Vec<u8>,
}

impl Predecessor {
    pub(super) fn new(module: &ActiveModule) -> Self {
        Self { name: module.record.name.clone(), service: module.service.bytes.to_vec() }
    }
}

/// A module that is to replace the active one.
pub(super) struct ComparedModule<'a> {
    pub digest: Digest,
    pub name: &'a str,
    pub schema: u32,
    /// Whether the machine goes back to it.
    pub returns: bool,
}

/// Whether the machine has recorded the name of any migration of this module.
///
/// # Errors
///
/// If the machine cannot be read.
pub fn has_named_migrations(live: &MachineReader, module: &str) -> Result<bool, MachineFault> {
    live.read(|database, _| Ok(!migration_names(database.host(), module).is_empty()))
}

/// Whether a change to this module would run migrations or downgrades on the data of an earlier module or an import.
///
/// # Errors
///
/// If the machine cannot be read.
pub fn would_migrate(live: &MachineReader, module: &ModuleRecord, returns: bool) -> Result<bool, MachineFault> {
    let Some(active) = live.active() else {
        return live.read(|database, _| host_sql("the tables", || has_data_tables(database.host())));
    };
    let can_downgrade = returns && active.record.name == module.name && active.prepared.downgrades();
    let data_schema = live.read(|database, _| catalog::schema_version(database.host(), &module.name))?;
    Ok(data_schema.is_none_or(|own| own < module.schema || (own > module.schema && can_downgrade)))
}

impl Trial<'_> {
    /// Compares a module with the active one; `None` if there is no other, or if the machine would refuse it anyway.
    /// `load` returns the module's bytes, and `returns` is that of its activation. No migration runs if the `cache` has
    /// the result.
    ///
    /// # Errors
    ///
    /// As for [`Trial::dry_run`].
    pub fn compare_code(
        &self,
        module: &ModuleRecord,
        returns: bool,
        cache: &EditCache,
        load: impl FnOnce() -> Result<Vec<u8>, MachineFault>,
    ) -> Result<Option<CodeComparison>, TrialError> {
        let Some(active) = self.live.active().filter(|active| active.record.digest != module.digest) else {
            return Ok(None);
        };
        let data_schema = self.live.read(|database, _| catalog::schema_version(database.host(), &module.name))?;
        // The machine itself refuses an older schema, and says so better than a list of differences would.
        if !returns && data_schema.is_some_and(|own| own > module.schema) {
            return Ok(None);
        }
        let prepared = self.compiler.prepare(&module.digest, load)??;
        // It also refuses a module that cannot describe itself within the machine's limits.
        let Ok((_, service)) = describe(&prepared, active.limits.into())? else { return Ok(None) };
        let compared = ComparedModule { digest: module.digest, name: &module.name, schema: module.schema, returns };
        let predecessor = self.predecessor(&compared, active)?;
        let check = MigrationCheck {
            candidate: module.digest,
            predecessor: predecessor.record.digest,
            limits: predecessor.limits,
            returns,
            recorded: self.recorded_migrations(&module.name)?,
        };
        let edit = cache.get_or_find(check, |check| -> Result<Option<EditedMigration>, TrialError> {
            let edit = self.find_edited_migration(&compared, &prepared, &predecessor, &check.recorded)?;
            Ok(edit.migration.or(edit.parameters))
        });
        Ok(Some(CodeComparison { edit, service, predecessor: Predecessor::new(&predecessor) }))
    }

    /// The module whose migrations `module` must continue. That is the `active` one, unless the machine was swapped to
    /// it from another version of `module`.
    pub(super) fn predecessor(
        &self,
        module: &ComparedModule<'_>,
        active: Arc<ActiveModule>,
    ) -> Result<Arc<ActiveModule>, TrialError> {
        if module.returns || active.record.name == module.name {
            return Ok(active);
        }
        let earlier = self.live.read(|database, _| {
            let conn = database.host();
            let Some(schema) = catalog::schema_version(conn, module.name)? else { return Ok(None) };
            let Some(digest) = activations::newest_module(conn, module.name, schema)? else { return Ok(None) };
            catalog::module(conn, &digest)
        })?;
        let Some(record) = earlier.filter(|record| record.digest != module.digest) else { return Ok(active) };
        // An earlier module that no longer runs must not block its successors.
        let Ok(prepared) = self.compiler.prepare(&record.digest, || self.live.module_bytes(&record.digest))? else {
            return Ok(active);
        };
        let Ok((_, service)) = describe(&prepared, active.limits.into())? else { return Ok(active) };
        Ok(Arc::new(ActiveModule::new(record, active.limits, service, prepared)))
    }

    /// The names of a module's migrations that the machine has run, by their numbers.
    pub(super) fn recorded_migrations(&self, module: &str) -> Result<BTreeMap<u32, String>, MachineFault> {
        self.live.read(|database, _| Ok(migration_names(database.host(), module)))
    }

    /// The first migration of the `predecessor` that a later version has changed, or that a return to an earlier version
    /// wrongly undoes, or else one that the module lacks. The machine has `recorded` these names of migrations.
    pub(super) fn find_edited_migration(
        &self,
        module: &ComparedModule<'_>,
        prepared: &PreparedModule,
        predecessor: &ActiveModule,
        recorded: &BTreeMap<u32, String>,
    ) -> Result<FirstEdit, TrialError> {
        let lowers_schema = module.schema < predecessor.record.schema;
        let is_comparable = predecessor.record.name == module.name && lowers_schema == module.returns;
        let is_later_version = is_comparable && !module.returns;
        if !is_later_version && recorded.is_empty() {
            return Ok(FirstEdit::default());
        }
        let folder = TrialFolder::new(self.folder)?;
        let comparison = MigrationComparison::new(predecessor, &folder, self.stop);
        if is_later_version {
            return comparison.first_edited(prepared, module.schema, recorded);
        }
        let mut migration = None;
        if is_comparable {
            migration = comparison.first_undone(prepared, module.schema, recorded)?;
        }
        if migration.is_none() {
            migration = comparison.first_missing(prepared, module.schema, recorded, false)?;
        }
        Ok(FirstEdit { migration, parameters: None })
    }
}
