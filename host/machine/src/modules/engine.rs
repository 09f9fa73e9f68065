//! Applies the entry that moves the active module to another engine.

use std::sync::Arc;

use bytes::Bytes;
use telegraft_ports::CallAbort;
use telegraft_proto::internal::SetEngine;
use telegraft_raft::Index;

use crate::{
    core::{Core, batch::Batch},
    state::{
        active::ActiveModule,
        history::{self, HistoryEvent},
    },
};

impl Core {
    /// Records the engine of this host as that of the active module. Only hosts with this engine get here: the others
    /// halt before the entry.
    pub(crate) fn set_engine(&mut self, batch: &mut Batch, index: Index, set: &SetEngine) -> Result<Bytes, CallAbort> {
        let changes = |active: &&Arc<ActiveModule>| !set.engine.is_empty() && active.record.engine != set.engine;
        let Some(active) = batch.active().filter(changes).cloned() else {
            return Ok(Bytes::new());
        };
        let mut moved = ActiveModule::clone(&active);
        moved.record.engine.clone_from(&set.engine);
        // Readers recognize by this index which module is active, and hosts which snapshots they can continue from.
        moved.record.activated_index = index;
        let detail = format!("from the engine {}", active.record.engine);
        history::add(self.conn()?, batch.meta(), HistoryEvent::EngineChanged, Some(&moved.record), detail)?;
        self.switch_to(batch, index, moved)?;
        Ok(Bytes::new())
    }
}
