//! Applies an activation that *returns*: it goes back to one module, whatever came between, and discards no data.

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{CallAbort, Cause, cause::Migration};
use telegraft_proto::{internal::Activate, v1::RolledBack};
use telegraft_wasm::GuestRequest;

use super::{activate::in_migration, activations, catalog};
use crate::{
    core::{Core, batch::Batch},
    state::{
        active::ActiveModule,
        detail::{Detail, Part, rollback_data_part, words},
        history::{self, HistoryEvent},
    },
};

impl Core {
    /// Replaces the `current` module by `target`. `data_schema` is the schema version that the data has for `target`'s
    /// name: either `target`'s own, or a higher one, from which `current` must be able to downgrade. The reply is that
    /// of a rollback.
    pub(super) fn return_to(
        &mut self,
        batch: &mut Batch,
        activate: &Activate,
        current: &ActiveModule,
        target: ActiveModule,
        data_schema: u32,
    ) -> Result<Bytes, CallAbort> {
        let record = &target.record;
        let index = target.record.activated_index;
        let data = if data_schema == record.schema {
            "unchanged"
        } else if current.record.name == record.name && current.prepared.downgrades() {
            let limits = batch.limits();
            let limits = if activate.limits_grow { limits.for_migration(batch.meta().data_bytes) } else { limits };
            let answer = self.call_fresh_instance(
                batch,
                current,
                &limits,
                &GuestRequest::Downgrade { to_schema: record.schema },
            );
            answer.map_err(|ended| in_migration(ended, Migration::Downgrade, &current.label))?;
            catalog::set_schema_version(self.conn()?, &record.name, record.schema)?;
            "downgraded"
        } else {
            let active = current.label.to_string();
            return Err(Cause::ReturnNoDowngrade { from: record.schema, to: data_schema, active }.into());
        };
        let conn = self.conn()?;
        if activations::undo_later_than(conn, record)? {
            activations::set_newest_reuse(conn, record.reuse)?;
        } else {
            let meta = batch.meta();
            activations::push_activation(conn, record, Some(data_schema), false, meta.data_bytes, meta.commands)?;
        }
        let from_digest = current.record.digest.to_string();
        let from = Part::Digest(from_digest.clone());
        let mut detail = vec![words(format!("from {} ", current.label)), from, rollback_data_part(data)];
        detail.extend(activate.step.map(|step| words(format!(", by rollout {}", step.rollout))));
        history::add(conn, batch.meta(), HistoryEvent::RolledBack, Some(record), Detail(detail))?;
        self.switch_to(batch, index, target)?;
        Ok(RolledBack { index, from_digest, data: data.to_owned(), ..RolledBack::default() }.encode_to_vec().into())
    }
}
