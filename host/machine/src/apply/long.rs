//! Decides which entries may take long, because their work grows with the machine's data. A batch with a time limit
//! ends before such an entry, so that the host can give it a thread that no other machine needs. That decides no
//! result.

use std::fs;

use telegraft_proto::internal::{RunSql, command::Body};
use telegraft_raft::Index;

use super::{
    machine::SqliteMachine,
    open::{EntryRun, TimeSlice},
};
use crate::{core::batch::Batch, state::limits::MIGRATION_UNIT_BYTES};

/// Size of a database's file from which a copy of it takes long, even if it has little data, in bytes.
const LARGE_FILE_BYTES: u64 = 16 << 20;

impl SqliteMachine {
    /// Ends a time-limited batch before the next entry, at `index`, if that entry may take long. Returns whether it has
    /// ended the batch. That happens only once for an entry, so the next batch applies it.
    pub(super) fn stop_before_long_entry(
        &mut self,
        run: &mut EntryRun,
        slice: &TimeSlice,
        index: Index,
        body: &Body,
    ) -> bool {
        // SQL with a mark is a batch of an import, and those are short.
        let reads_all_data = matches!(
            body,
            Body::Activate(_)
                | Body::Rollback(_)
                | Body::SetEngine(_)
                | Body::RepairIndexes(_)
                | Body::RunSql(RunSql { mark: None, .. })
        );
        let stops = reads_all_data && slice.is_limited() && self.long_entry < index && self.is_large(run);
        if stops {
            self.long_entry = index;
            run.entries.truncate(run.outcomes.len());
        }
        stops
    }

    /// Whether the machine is so large that a migration or a copy of it takes long.
    fn is_large(&self, run: &EntryRun) -> bool {
        run.batch.as_ref().map_or(self.core.committed(), Batch::state).meta.data_bytes >= MIGRATION_UNIT_BYTES
            || fs::metadata(self.core.connections().path()).is_ok_and(|file| file.len() >= LARGE_FILE_BYTES)
    }
}
