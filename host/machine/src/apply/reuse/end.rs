//! Applies the entry that ends the reuse of instances: every later entry gets a fresh instance of the active module.

use bytes::Bytes;
use telegraft_ports::{CallAbort, MachineFault};
use telegraft_proto::internal::EndReuse;

use crate::{
    core::{Core, batch::Batch},
    modules::catalog,
    state::{
        active::ActiveModule,
        history::{self, HistoryEvent},
        schema::host_sql,
    },
};

impl Core {
    /// Applies the entry by which a replica reports that a reused instance has differed from a fresh one. Has no effect
    /// unless the report concerns the present activation, and that still allows reuse.
    pub(crate) fn end_reuse(&mut self, batch: &mut Batch, end: &EndReuse) -> Result<Bytes, CallAbort> {
        let Some(active) = batch.active().cloned() else {
            return Ok(Bytes::new());
        };
        // The difference was found before this activation, so it does not concern it.
        let stale = end.index < active.record.activated_index;
        if !active.record.reuse || stale || end.digest != active.record.digest.0.as_slice() {
            return Ok(Bytes::new());
        }
        let detail = format!(
            "module {} keeps state in memory between calls: at index {} a reused instance behaved differently from a fresh one. \
             The state is in a variable or a cache, or in the order of a collection that depends on earlier calls, such as a \
             HashMap of Rust's standard library (telegraft_guest::HashMap does not). Every entry gets a fresh instance from \
             here on",
            active.label, end.index
        );
        history::add(self.conn()?, batch.meta(), HistoryEvent::ReuseEnded, Some(&active.record), detail.as_str())?;
        self.disable_reuse(batch, &active, &detail)?;
        Ok(Bytes::new())
    }

    /// Gives every entry from here on a fresh instance of the active module.
    pub(crate) fn disable_reuse(
        &mut self,
        batch: &mut Batch,
        active: &ActiveModule,
        why: &str,
    ) -> Result<(), MachineFault> {
        let conn = self.conn()?;
        catalog::end_reuse(conn, &active.record.digest)?;
        host_sql("an activation", || {
            conn.prepare_cached("UPDATE _telegraft_activations SET reuse = 0 WHERE digest = ?1")?.execute([active
                .record
                .digest
                .0
                .as_slice()])
        })?;
        tracing::warn!(index = batch.meta().applied, "{why}");
        batch.mark_new_warning();
        batch.end_reuse(active);
        Ok(())
    }
}
