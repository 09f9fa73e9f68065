//! The machines of trials. A *copy* is an overlay: it reads the image that it lies over, and writes only its own
//! changes.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use telegraft_ports::MachineFault;
use telegraft_sqlite::{SpaceLimit, fault};
use telegraft_states::{Effort, fork};
use telegraft_wasm::Compiler;

use super::setup::{Trial, TrialError, give_up_if};
use crate::{
    apply::machine::SqliteMachine,
    open::open_kept_by,
    options::MachineOptions,
    read::reader::MachineReader,
    snapshots::images::{Images, indexes_of},
    state::keeper::Keeper,
};

impl Trial<'_> {
    /// The live database, without the kept states. The live machine's WAL grows as long as it is in use.
    pub(super) fn live_database(&self) -> Result<Images, TrialError> {
        let pinned = self.live.connections().pin()?;
        Ok(Images { index: indexes_of(&pinned)?.0, database: pinned, kept: BTreeMap::new() })
    }

    /// The database of a trial's own machine, without its kept states. It is a fork, so that machine's WAL does not
    /// grow.
    pub(super) fn database_of(&self, machine: &SqliteMachine) -> Result<Images, TrialError> {
        let pinned = machine.core().keeper().pin()?;
        let forked = fork(&pinned, &mut Effort::in_background(self.left(), self.stop));
        give_up_if(self.stop)?;
        let database = forked?;
        Ok(Images { index: indexes_of(&pinned)?.0, database, kept: BTreeMap::new() })
    }

    /// Prepares a copy of `images` in the folder `dir`. Without images, the machine gets the database that is in that
    /// folder, or a new one.
    pub(super) fn copy(&self, images: Option<Images>, dir: &Path) -> Result<Arc<Keeper>, TrialError> {
        let keeper = match images {
            Some(Images { database, kept, .. }) => {
                Keeper::over(dir, database, kept.into_iter().filter_map(|(at, image)| Some((at, image?))).collect())?
            }
            None => Keeper::new(dir)?,
        };
        leave_free(&keeper, self.left());
        Ok(keeper)
    }

    /// Opens a copy, with the options of the live machine.
    pub(super) fn open(&self, copy: Arc<Keeper>) -> Result<(SqliteMachine, MachineReader), TrialError> {
        let options = MachineOptions { forgets_modules: false, host: None, ..self.live.options().clone() };
        let (machine, reader) = open_kept_by(self.compiler.clone(), copy, options)?;
        turn_off_syncs(&machine)?;
        Ok((machine, reader))
    }

    fn left(&self) -> u64 {
        self.live.options().host.as_ref().map_or(0, |host| host.left_by_trials())
    }
}

/// Has the writes of a trial's machine fail where only `bytes` of the disk are free.
pub(super) fn leave_free(keeper: &Keeper, bytes: u64) {
    let limit = SpaceLimit { left_by_large: bytes, left_by_small: bytes, free_bytes: telegraft_ports::free_bytes };
    keeper.file().room().set_limit(limit);
}

/// Opens a machine whose state need not survive a crash.
pub(super) fn open_unsynced(
    compiler: &Compiler,
    dir: &Path,
    options: MachineOptions,
) -> Result<(SqliteMachine, MachineReader), MachineFault> {
    let (machine, reader) = open_kept_by(compiler.clone(), Keeper::new(dir)?, options)?;
    turn_off_syncs(&machine)?;
    Ok((machine, reader))
}

/// Keeps SQLite from syncing the files of a machine whose state need not survive a crash.
pub(super) fn turn_off_syncs(machine: &SqliteMachine) -> Result<(), MachineFault> {
    let conn = machine.core().conn()?;
    conn.execute_batch("PRAGMA synchronous = OFF -- _telegraft_").map_err(|e| fault("cannot open the copy", e))
}
