//! Opens a machine: its writing and its reading half, over one folder.

use std::{path::Path, sync::Arc};

use telegraft_ports::{FaultKind, Machine as _, MachineFault, chain};
use telegraft_raft::Index;
use telegraft_sqlite::{Database, fault, on_large_stack};
use telegraft_wasm::Compiler;

use crate::{
    agree::checkpoints,
    apply::machine::SqliteMachine,
    core::{Core, CoreParts},
    load::load,
    modules::catalog,
    options::MachineOptions,
    read::reader::MachineReader,
    snapshots::{files::SnapshotFolder, staged},
    state::{
        connections::Connections,
        history,
        keeper::{PinGuard, StateKeeper},
        module_needs::ModuleNeeds,
        published::PublishedState,
        schema::{self, DATABASE_FILE},
    },
};

/// Opens the machine in `dir`, or creates a new one there.
///
/// # Errors
///
/// If the folder or the database cannot be used. The message says what to do about it.
pub fn open(compiler: Compiler, dir: &Path) -> Result<(SqliteMachine, MachineReader), MachineFault> {
    open_with(compiler, dir, MachineOptions::default())
}

/// Like [`open`], with settings other than the defaults.
///
/// # Errors
///
/// As for [`open`].
pub fn open_with(
    compiler: Compiler,
    dir: &Path,
    options: MachineOptions,
) -> Result<(SqliteMachine, MachineReader), MachineFault> {
    let keeper = StateKeeper::new(dir)?;
    keeper.file().room().set_limit(options.space_limit());
    open_with_keeper(compiler, keeper, options)
}

/// Opens the machine in a keeper's folder.
pub(crate) fn open_with_keeper(
    compiler: Compiler,
    keeper: Arc<StateKeeper>,
    options: MachineOptions,
) -> Result<(SqliteMachine, MachineReader), MachineFault> {
    // SQLite checks the file, and compiles the guest's generated columns for that.
    on_large_stack(|| open_on_this_stack(compiler, &keeper, options))
}

/// Like [`open_with`], for a machine whose log begins at `first_index`. If its data is damaged or lost, rebuilds it
/// from a snapshot. Without a usable one, the machine waits for another host's state. Also returns whether the data was
/// rebuilt.
///
/// # Errors
///
/// As for [`open`], except for damage that can be repaired.
pub fn open_or_rebuild(
    compiler: &Compiler,
    dir: &Path,
    first_index: Index,
    options: &MachineOptions,
) -> Result<(SqliteMachine, MachineReader, bool), MachineFault> {
    let snapshots = SnapshotFolder::new(dir).with_reserve(options.reserve_bytes);
    let mut installed = snapshots.rebuild(first_index)?;
    let mut is_damaged = installed.is_some();
    let (mut machine, reader) = loop {
        match open_with(compiler.clone(), dir, options.clone()) {
            // The loop ends when the machine opens, or when it is still damaged after a rebuild that found no snapshot.
            Err(fault) if fault.kind == FaultKind::Damaged && (installed.is_some() || !is_damaged) => {
                let folder = dir.display();
                let error = chain(&fault);
                tracing::error!(%folder, error, "the machine's data is damaged, and is rebuilt");
                is_damaged = true;
                if let Some(index) = installed {
                    // The data was damaged before this snapshot was taken.
                    snapshots.set_aside(index)?;
                }
                snapshots.set_database_aside()?;
                installed = snapshots.rebuild(first_index)?;
            }
            opened => break opened?,
        }
    };
    if machine.applied_index() + 1 < first_index {
        machine.await_data();
    }
    Ok((machine, reader, is_damaged))
}

/// Checks all of the database in `dir`, whatever its size, without changing it. Returns its applied index.
///
/// # Errors
///
/// If it cannot be read; with [`FaultKind::Damaged`] if it is damaged, or no machine's.
pub fn check_database(dir: &Path) -> Result<Index, MachineFault> {
    on_large_stack(|| {
        let database = Database::open_reader(&dir.join(DATABASE_FILE))?;
        let failed = |error| fault("cannot check the machine's database", error);
        // A power loss may have undone even the creation of the tables.
        if database.host().query_row("SELECT count(*) = 0 FROM sqlite_schema", [], |row| row.get(0)).map_err(failed)? {
            return Ok(0);
        }
        let unsound = |why| MachineFault::new("the machine's database cannot be used").caused_by(why);
        schema::check(&database, 0).map_err(failed)?.map_err(|why| unsound(why).with_kind(FaultKind::Damaged))?;
        Ok(schema::read_meta(database.host())?.applied)
    })
}

/// Does the work of [`open_with_keeper`] on the caller's stack, which must be a large one.
fn open_on_this_stack(
    compiler: Compiler,
    keeper: &Arc<StateKeeper>,
    options: MachineOptions,
) -> Result<(SqliteMachine, MachineReader), MachineFault> {
    let dir = keeper.dir();
    let keeping = PinGuard(Arc::clone(keeper));
    staged::clear_leftovers(dir)?;
    keeper.resume(&options)?;
    let mut database = schema::open(&dir.join(DATABASE_FILE))?;
    // The host may have stopped during a large transaction.
    database.cut_wal()?;
    keeper.file().room().measure_wal();
    if checkpoints::has_ignore_file(dir) {
        tracing::warn!(
            file = checkpoints::IGNORE_FILE,
            "an operator has created this file: differing replicas do not halt this one"
        );
        checkpoints::resume(database.host())?;
    }
    let loaded = load(&compiler, options.modules.as_deref(), &database)?;
    let published = Arc::new(PublishedState::default());
    if !checkpoints::has_ignore_file(dir) {
        published.mark_unsettled(checkpoints::newest_unsettled(database.host())?);
    }
    published.publish(&loaded.committed.meta, loaded.committed.active.as_ref());
    published.set_warnings(history::warnings(database.host())?);
    published.set_duplicated_indexes(database.duplicated_indexes()?);
    published.set_modules(catalog::digests(database.host())?, ModuleNeeds::read(database.host())?);
    let connections = Arc::new(Connections::new(Arc::clone(keeper), options.idle_readers_max));
    let short_reads = Arc::default();
    let reader = MachineReader::new(
        compiler.clone(),
        options.clone(),
        Arc::clone(&connections),
        Arc::clone(&published),
        Arc::downgrade(&short_reads),
    );
    let mut core = Core::new(CoreParts { compiler, options, keeping, database, loaded, published, connections });
    core.notify_listeners(core.committed().meta.applied, None);
    core.remove_old_states()?;
    // The host may have been killed for an upgrade, with commits that are not synced yet. This engine could not apply
    // their entries again after a power loss, so they are made durable now.
    if core.belongs_to_another_engine(core.committed()) {
        core.make_durable()?;
    }
    if let Some(stop) = core.options().crash_halt.clone().filter(|stop| stop.before.is_none()) {
        core.halt(stop.into());
    }
    Ok((SqliteMachine::new(core, short_reads), reader))
}
