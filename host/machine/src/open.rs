//! Opens a machine: its writing and its reading half, over one folder.

use std::{path::Path, sync::Arc};

use telegraft_ports::MachineFault;
use telegraft_sqlite::{files::file_fault, on_large_stack};
use telegraft_wasm::Compiler;

use crate::{
    agree::checkpoints,
    apply::machine::SqliteMachine,
    core::Core,
    load::load,
    modules::catalog,
    options::MachineOptions,
    read::reader::MachineReader,
    snapshots::format,
    state::{
        connections::Connections,
        history,
        published::Published,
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
    // SQLite checks the file, and compiles the guest's generated columns for that.
    on_large_stack(|| open_here(compiler, dir, options))
}

fn open_here(
    compiler: Compiler,
    dir: &Path,
    options: MachineOptions,
) -> Result<(SqliteMachine, MachineReader), MachineFault> {
    std::fs::create_dir_all(dir).map_err(|e| file_fault("make the folder", dir, e))?;
    format::clear_leftovers(dir)?;
    let path = dir.join(DATABASE_FILE);
    let database = schema::open(&path)?;
    if checkpoints::is_ignored(dir) {
        tracing::warn!(
            file = checkpoints::IGNORE_FILE,
            "an operator has created this file: differing replicas do not halt this one"
        );
        checkpoints::resume(database.host())?;
    }
    let loaded = load(&compiler, options.modules.as_deref(), &database)?;
    let published = Arc::new(Published::default());
    if !checkpoints::is_ignored(dir) {
        published.unsettle(checkpoints::unsettled(database.host())?);
    }
    published.publish(&loaded.committed.meta, loaded.committed.active.as_ref());
    published.alarm(history::alarms(database.host())?);
    published.list_modules(catalog::digests(database.host())?, history::modules_removed(database.host())?);
    let connections = Arc::new(Connections::new(path, options.idle_readers_max));
    let reader =
        MachineReader::new(compiler.clone(), options.clone(), Arc::clone(&connections), Arc::clone(&published));
    let mut core = Core::new(compiler, options, dir.to_owned(), database, loaded, published, connections);
    let (index, alarms) = (core.committed().meta.applied, core.committed().live.alarms);
    core.tell(index, index, alarms);
    core.remove_old_states()?;
    Ok((SqliteMachine::new(core), reader))
}
