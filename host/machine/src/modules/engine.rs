//! Moves a machine to another engine: applies the entry that names it, and repairs the indexes that the previous engine
//! has left. That engine may have damaged an index, or computed its expressions differently.
//!
//! A repair has no effects, and leaves no line in the history. So neither digest shows whether a replica needed one.

use std::{
    cell::Cell,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use telegraft_ports::{CallAbort, MachineFault};
use telegraft_proto::internal::SetEngine;
use telegraft_raft::Index;
use telegraft_sqlite::Database;

use crate::{
    core::{Core, batch::Batch},
    state::{
        active::ActiveModule,
        history::{self, HistoryEvent},
    },
};

/// Time between two lines of the log about a comparison of indexes that takes long.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

impl Core {
    /// Records the engine of this host as that of the active module. Only hosts with this engine get here: the others
    /// halt before the entry.
    pub(crate) fn set_engine(&mut self, batch: &mut Batch, index: Index, set: &SetEngine) -> Result<Bytes, CallAbort> {
        let changes = |active: &&Arc<ActiveModule>| !set.engine.is_empty() && active.record.engine != set.engine;
        let Some(active) = batch.active().filter(changes).cloned() else {
            return Ok(Bytes::new());
        };
        self.prepare_for_engine(batch, &set.engine)?;
        let mut moved = ActiveModule::clone(&active);
        moved.record.engine.clone_from(&set.engine);
        // Readers recognize by this index which module is active, and hosts which snapshots they can continue from.
        moved.record.activated_index = index;
        let detail = format!("from the engine {}", active.record.engine);
        history::add(self.conn()?, batch.meta(), HistoryEvent::EngineChanged, Some(&moved.record), detail)?;
        self.switch_to(batch, index, moved)?;
        Ok(Bytes::new())
    }

    /// Must be called before an entry runs a module on `engine`, or records that engine. Activations and rollbacks name
    /// their engine, so they move a machine too.
    pub(super) fn prepare_for_engine(&mut self, batch: &mut Batch, engine: &str) -> Result<(), MachineFault> {
        if batch.state().engine().is_some_and(|previous| previous != engine) {
            self.repair_indexes(batch)?;
        }
        Ok(())
    }

    /// Rebuilds the indexes that differ from their tables, in the open transaction.
    pub(crate) fn repair_indexes(&mut self, batch: &mut Batch) -> Result<(), MachineFault> {
        repair_indexes_of(self.database_mut()?)?;
        // A reused instance may remember what it has read through a damaged index.
        batch.discard_instance();
        batch.mark_new_warning();
        Ok(())
    }
}

/// Rebuilds the indexes of a database that differ from their tables, and logs which.
pub(crate) fn repair_indexes_of(database: &mut Database) -> Result<(), MachineFault> {
    let started_at = Instant::now();
    let logged_at = Cell::new(started_at);
    let log_progress = |table: &str| {
        if logged_at.get().elapsed() >= PROGRESS_INTERVAL {
            logged_at.set(Instant::now());
            let elapsed_s = started_at.elapsed().as_secs();
            tracing::info!(table, elapsed_s, "the machine waits while a table is compared with its indexes");
        }
    };
    let rebuilt_indexes = database.repair_indexes(&log_progress)?;
    if !rebuilt_indexes.is_empty() {
        tracing::warn!(
            indexes = ?rebuilt_indexes,
            "indexes were rebuilt from their tables; see docs/operating/repair/indexes.md"
        );
    }
    Ok(())
}
