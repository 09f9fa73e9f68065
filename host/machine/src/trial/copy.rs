//! The machines of trials. A *copy* is an overlay: it reads the image that it lies over, and writes only its own
//! changes.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use telegraft_ports::MachineFault;
use telegraft_sqlite::{SpaceLimit, fault};
use telegraft_states::{IoThrottle, fork};
use telegraft_wasm::Compiler;

use super::setup::{Trial, TrialError, check_not_stopped};
use crate::{
    apply::machine::SqliteMachine,
    open::open_with_keeper,
    options::MachineOptions,
    read::reader::MachineReader,
    snapshots::images::{MachineImages, applied_and_kept_indexes},
    state::keeper::StateKeeper,
};

impl Trial<'_> {
    /// The live database, without the kept states. The live machine's WAL grows as long as it is in use.
    pub(super) fn live_database(&self) -> Result<MachineImages, TrialError> {
        let pinned = self.live.connections().pin()?;
        Ok(MachineImages { index: applied_and_kept_indexes(&pinned)?.0, database: pinned, kept: BTreeMap::new() })
    }

    /// The database of a trial's own machine, without its kept states. It is a fork, so that machine's WAL does not
    /// grow.
    pub(super) fn database_of(&self, machine: &SqliteMachine) -> Result<MachineImages, TrialError> {
        let pinned = machine.core().keeper().pin()?;
        let forked = fork(&pinned, &mut IoThrottle::in_background(self.reserve_bytes(), self.stop));
        check_not_stopped(self.stop)?;
        let database = forked?;
        Ok(MachineImages { index: applied_and_kept_indexes(&pinned)?.0, database, kept: BTreeMap::new() })
    }

    /// Prepares a copy of `images` in the folder `dir`. Without images, the machine gets the database that is in that
    /// folder, or a new one.
    pub(super) fn copy(&self, images: Option<MachineImages>, dir: &Path) -> Result<Arc<StateKeeper>, TrialError> {
        let keeper = match images {
            Some(MachineImages { database, kept, .. }) => StateKeeper::for_overlay(
                dir,
                database,
                kept.into_iter().filter_map(|(at, image)| Some((at, image?))).collect(),
            )?,
            None => StateKeeper::new(dir)?,
        };
        leave_free(&keeper, self.reserve_bytes());
        Ok(keeper)
    }

    /// Opens a copy, with the options of the live machine.
    pub(super) fn open(&self, copy: Arc<StateKeeper>) -> Result<(SqliteMachine, MachineReader), TrialError> {
        let options = MachineOptions { forgets_modules: false, host: None, ..self.live.options().clone() };
        let (machine, reader) = open_with_keeper(self.compiler.clone(), copy, options)?;
        turn_off_syncs(&machine)?;
        Ok((machine, reader))
    }

    fn reserve_bytes(&self) -> u64 {
        self.live.options().host.as_ref().map_or(0, |host| host.trial_reserve_bytes())
    }
}

/// Has the writes of a trial's machine fail where only `bytes` of the disk are free.
pub(super) fn leave_free(keeper: &StateKeeper, bytes: u64) {
    let limit = SpaceLimit {
        reserve_for_large_bytes: bytes,
        reserve_for_small_bytes: bytes,
        free_bytes: telegraft_ports::free_bytes,
    };
    keeper.file().room().set_limit(limit);
}

/// Opens a machine whose state need not survive a crash.
pub(super) fn open_unsynced(
    compiler: &Compiler,
    dir: &Path,
    options: MachineOptions,
) -> Result<(SqliteMachine, MachineReader), MachineFault> {
    let (machine, reader) = open_with_keeper(compiler.clone(), StateKeeper::new(dir)?, options)?;
    turn_off_syncs(&machine)?;
    Ok((machine, reader))
}

/// Keeps SQLite from syncing the files of a machine whose state need not survive a crash.
pub(super) fn turn_off_syncs(machine: &SqliteMachine) -> Result<(), MachineFault> {
    let conn = machine.core().conn()?;
    conn.execute_batch("PRAGMA synchronous = OFF -- _telegraft_").map_err(|e| fault("cannot open the copy", e))
}
