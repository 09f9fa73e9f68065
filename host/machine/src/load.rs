//! Reads the part of the database that a machine keeps in memory.

use std::sync::Arc;

use prost::Message;
use rusqlite::{Connection, OptionalExtension};
use telegraft_ports::{ErrorWithAdvice, MachineFault, ModuleStore, conf_state};
use telegraft_proto::internal;
use telegraft_raft::SnapshotMeta;
use telegraft_sqlite::{Database, fault};
use telegraft_wasm::Compiler;

use crate::{
    agree::checkpoints,
    core::{Halt, LoadedState, batch::MemoryState},
    modules::catalog::{self, ActiveRow},
    state::{
        active::ActiveModule,
        calls::Calls,
        fence,
        files::FileTotals,
        history,
        limits::{self, Limits},
        live::EventsAndAlarms,
        module_needs::ModuleNeeds,
        schema,
        sessions::Sessions,
        settings::InheritedVersion,
    },
};

/// Loads the part of the database that a machine keeps in memory.
pub(crate) fn load(
    compiler: &Compiler,
    modules: Option<&dyn ModuleStore>,
    database: &Database,
) -> Result<LoadedState, MachineFault> {
    let conn = database.host();
    let meta = schema::read_meta(conn)?;
    let sessions = Sessions::load(conn, meta.applied)?;
    let limits = limits::read(conn)?;
    let active = match catalog::active(conn)? {
        Some(row) => {
            Some(Arc::new(load_active_module(compiler, modules, database, row, limits.unwrap_or(Limits::DEFAULT))?))
        }
        None => None,
    };
    let inherited = InheritedVersion::read(conn)?;
    let calls = Calls::read(conn)?;
    let files = FileTotals::read(conn)?;
    let committed = MemoryState {
        meta,
        active,
        limits,
        inherited,
        live: EventsAndAlarms::read(conn)?,
        calls,
        files,
        fence: fence::read(conn)?,
        continuity: schema::host_sql("the breaks in service", || telegraft_sqlite::Continuity::read(conn))?,
    };
    let restored_from = restored_from(conn)?;
    let halted = checkpoints::halt_reason(conn)?.map(Halt::from);
    check_published_tables(conn)?;
    Ok(LoadedState { committed, sessions, restored_from, halted })
}

/// Reads, as a test, what the machine publishes once it uses this database. A snapshot is loaded before it replaces the
/// live database, so damage in these tables must show now. If it showed only when they are published, the damaged state
/// would already have replaced a sound one.
fn check_published_tables(conn: &Connection) -> Result<(), MachineFault> {
    catalog::digests(conn)?;
    ModuleNeeds::read(conn)?;
    history::warnings(conn).map(drop)
}

/// Compiles the module that the database names as active, or takes it from the compiler's cache.
fn load_active_module(
    compiler: &Compiler,
    modules: Option<&dyn ModuleStore>,
    database: &Database,
    row: ActiveRow,
    limits: Limits,
) -> Result<ActiveModule, MachineFault> {
    let conn = database.host();
    let broken = || MachineFault::new(format!("the active module {} cannot be restored", row.digest));
    let record = catalog::module(conn, &row.digest)?
        .ok_or_else(|| broken().caused_by("it is not among the uploaded modules"))?;
    let prepared = compiler.prepare(&row.digest, || catalog::bytes(conn, modules, &row.digest))?.map_err(|bad| {
        broken()
            .caused_by(ErrorWithAdvice::new(bad, "It worked before: does this host run another version of Telegraft?"))
    })?;
    let service = prepared.service(&row.service).map_err(|bad| broken().caused_by(bad))?;
    Ok(ActiveModule::new(record, limits, service, prepared))
}

/// The snapshot that the state was restored from; `None` if it never was.
pub(crate) fn restored_from(conn: &Connection) -> Result<Option<SnapshotMeta>, MachineFault> {
    let row = conn
        .query_row("SELECT at, term, conf_state FROM _telegraft_restored", [], |row| {
            Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?, row.get::<_, Vec<u8>>(2)?))
        })
        .optional()
        .map_err(|e| fault("cannot read where the state was restored from", e))?;
    let Some((index, term, members)) = row else {
        return Ok(None);
    };
    let config = internal::ConfState::decode(&*members)
        .map_err(|e| MachineFault::new("the configuration kept with the restored state is damaged").caused_by(e))?;
    Ok(Some(SnapshotMeta { conf_state: conf_state::from_proto(config), index: index as u64, term: term as u64 }))
}
