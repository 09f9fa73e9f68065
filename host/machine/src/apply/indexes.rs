//! What a machine does when SQLite calls the database malformed in an entry, although all pages had their checksums.
//!
//! The usual cause is an index that differs from its table. So the machine repairs its indexes, and runs the entry once
//! more. Replicas and replays with the same index do so at the same entry, and those with a sound one have the same
//! result without it. This also takes a replica past such an entry while it stands in for an earlier engine: all
//! entries before it have met the indexes as that engine did.
//!
//! If the entry fails again, the cause is a bug, which may affect all replicas. Rebuilding the data would not help, and
//! would set good data aside. So the machine halts before the entry.

use std::{error::Error as _, iter::successors};

use telegraft_ports::MachineFault;
use telegraft_raft::Index;
use telegraft_sqlite::fault;

use super::{machine::SqliteMachine, open::EntryRun};
use crate::{
    core::{Halt, batch::Batch},
    crashes::CrashHalt,
    state::schema,
};

impl SqliteMachine {
    /// Deals with the `failure` of the entry at `index`, in a transaction that has all entries before it. That must be
    /// committed next. Returns the halt that follows; `None` if the entry is to run again.
    ///
    /// # Errors
    ///
    /// If pages turn out to be damaged after all.
    pub(super) fn recover_from_inconsistency(
        &mut self,
        run: &mut EntryRun,
        batch: &mut Batch,
        index: Index,
        failure: &MachineFault,
    ) -> Result<Option<Halt>, MachineFault> {
        if run.retried_entry < index {
            run.retried_entry = index;
            self.core.repair_indexes(batch)?;
            return Ok(None);
        }
        let database = self.core.database_mut()?;
        let checked = schema::check(database, 0).map_err(|error| fault("cannot check the database", error))?;
        if checked.is_err() {
            return Err(failure.clone());
        }
        // The check has expired all compiled statements.
        database.host_schema_changed();
        // The whole chain would advise a rebuild.
        let cause = successors(failure.source(), |&cause| cause.source()).last().map(ToString::to_string);
        tracing::error!(
            index,
            doing = failure.message,
            cause,
            "an entry fails, although the machine's files are sound"
        );
        Ok(Some(CrashHalt::failed(index).into()))
    }
}
