//! Measures the disk space that a migration needs, with a dry run that only counts its writes.

use rusqlite::config::DbConfig;
use telegraft_ports::FaultKind;
use telegraft_sqlite::{SpaceDemand, SpaceLimit, fault};

use super::{
    candidate::{self, Candidate},
    copy::turn_off_syncs,
    setup::{Trial, TrialError, TrialFolder},
};
use crate::{open::open_with_keeper, options::MachineOptions};

impl Trial<'_> {
    /// Returns what the candidate's activation writes, even if it is refused in the end. A large one stops where only
    /// `reserve_bytes` of the disk are free, and the result is then incomplete.
    ///
    /// # Errors
    ///
    /// As for [`Trial::dry_run`].
    pub fn migration_size(&self, candidate: &Candidate, reserve_bytes: u64) -> Result<SpaceDemand, TrialError> {
        let _span = tracing::info_span!("trial").entered();
        let inspection = self.compiler.inspect(&candidate.bytes)?;
        // Declared first, so that it is dropped after the machine that uses it.
        let folder = TrialFolder::new(self.folder)?;
        let copy = self.copy(Some(self.live_database()?), folder.path())?;
        let room = copy.file().room().clone();
        room.set_limit(SpaceLimit {
            reserve_for_large_bytes: reserve_bytes,
            reserve_for_small_bytes: 0,
            free_bytes: telegraft_ports::free_bytes,
        });
        // The pages stay in the copy's WAL: a checkpoint would take time and space, and show nothing.
        let options = MachineOptions {
            forgets_modules: false,
            host: None,
            checkpoint_bytes: Some(u64::MAX),
            ..self.live.options().clone()
        };
        let (mut machine, reader) = open_with_keeper(self.compiler.clone(), copy, options)?;
        turn_off_syncs(&machine)?;
        drop(reader);
        let keeps_wal = machine.core().conn()?.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
        keeps_wal.map_err(|error| fault("cannot open the copy", error))?;
        match candidate::activate(&mut machine, candidate, &inspection, candidate.time_us, None) {
            Ok(activation) => Ok(activation.demand),
            Err(TrialError::Fault(fault)) if fault.kind == FaultKind::NoSpace => Ok(room.demand()),
            Err(error) => Err(error),
        }
    }
}
