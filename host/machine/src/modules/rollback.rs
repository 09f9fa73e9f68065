//! Applies the entry that makes the previously active module active again. The data stays unchanged, is migrated by the
//! module's own `downgrade`, or is replaced by the kept state.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use telegraft_ports::{CallAbort, Cause, Digest, cause::Migration};
use telegraft_proto::{
    internal::{Rollback, rollback::Way},
    v1::RolledBack,
};
use telegraft_raft::Index;
use telegraft_sqlite::Database;
use telegraft_wasm::GuestRequest;

use super::{activate::in_migration, activations::Activation, catalog, engine::repair_indexes_of, kept_states};
use crate::{
    core::{
        Core,
        batch::{Batch, MemoryState},
    },
    state::{
        active::ActiveModule,
        detail::{Detail, Part, rollback_data_part, words},
        files::{self, FileTotals},
        history::{self, HistoryEvent},
        limits::Limits,
        marks,
        published::CallChange,
        receipts,
        record::ModuleRecord,
        schema::host_sql,
    },
};

/// The two activations of a rollback.
pub(crate) struct RollbackTarget {
    pub(crate) current: Arc<ActiveModule>,
    /// The newest activation, which is undone.
    pub(crate) undone: Activation,
    /// The activation to return to.
    pub(crate) previous: Activation,
}

impl Core {
    /// Makes the previously active module active again.
    pub(crate) fn roll_back(
        &mut self,
        batch: &mut Batch,
        index: Index,
        rollback: &Rollback,
    ) -> Result<Bytes, CallAbort> {
        let RollbackTarget { current, undone: top, previous: below } = self.rollback_target(batch.state(), rollback)?;
        let engine = if rollback.engine.is_empty() { &self.options().engine } else { &rollback.engine }.to_owned();
        let limits = batch.limits();
        let active = self.load_for_activation(index, &rollback.digest, below.reuse, engine, limits)?;
        self.prepare_for_engine(batch, &active.record.engine)?;
        let writes_since_activation = batch.meta().commands.saturating_sub(top.commands);
        let schema = catalog::schema_version(self.conn()?, &active.record.name)?;
        let (data, commands_lost) = if rollback.way() == Way::KeptState {
            self.restore_kept_state(batch, &top, rollback)?;
            ("kept-state", writes_since_activation)
        } else if schema == Some(active.record.schema) {
            ("unchanged", 0)
        } else {
            let limits = if rollback.limits_grow { limits.for_migration(batch.meta().data_bytes) } else { limits };
            self.downgrade(batch, &current, &active.record, &limits, &top)?;
            ("downgraded", 0)
        };
        let conn = self.conn()?;
        host_sql("an activation", || {
            conn.prepare_cached("DELETE FROM _telegraft_activations WHERE at = ?1")?.execute([top.at as i64])
        })?;
        let from = Part::Digest(current.record.digest.to_string());
        let mut detail = vec![words(format!("from {} ", current.label)), from, rollback_data_part(data)];
        if commands_lost > 0 {
            detail.extend([words(", writes discarded: "), Part::Count(commands_lost)]);
        }
        detail.extend(rollback.step.map(|step| words(format!(", by rollout {}", step.rollout))));
        history::add(conn, batch.meta(), HistoryEvent::RolledBack, Some(&active.record), Detail(detail))?;
        self.switch_to(batch, index, active)?;
        let reply = RolledBack {
            module: None,
            index,
            from_digest: current.record.digest.to_string(),
            data: data.to_owned(),
            commands_lost,
            pending_work: None,
        };
        Ok(reply.encode_to_vec().into())
    }

    /// Checks a rollback against the state `now`, and returns the two activations that it concerns. The module to
    /// return to is not loaded or checked yet.
    pub(crate) fn rollback_target(&self, now: &MemoryState, rollback: &Rollback) -> Result<RollbackTarget, CallAbort> {
        let Some(current) = now.active.clone() else {
            return Err(Cause::RollbackNoModule.into());
        };
        if !rollback.from.is_empty() && rollback.from != current.record.digest.0.as_slice() {
            let active = current.label.to_string();
            let digest = current.record.digest.to_string();
            return Err(Cause::RollbackFromAnother { active, digest, meant: describe_digest(&rollback.from) }.into());
        }
        let mut activations = self.activations()?.into_iter();
        let (Some(top), Some(below)) = (activations.next(), activations.next()) else {
            return Err(Cause::RollbackNothingBefore { active: current.label.to_string() }.into());
        };
        if rollback.digest != below.digest.0.as_slice() {
            let active = current.label.to_string();
            let below = below.digest.to_string();
            return Err(Cause::RollbackToAnother { active, below }.into());
        }
        if rollback.way() == Way::KeptState && !top.kept {
            return Err(Cause::RollbackNothingKept { active: current.label.to_string(), at: top.at }.into());
        }
        Ok(RollbackTarget { current, undone: top, previous: below })
    }

    /// Lets the `current` module migrate the data to the schema version of the module `to`. If it cannot, the rejection
    /// says whether the state kept at `top`, the activation that is undone, offers another way, and at what cost.
    fn downgrade(
        &mut self,
        batch: &Batch,
        current: &ActiveModule,
        to: &ModuleRecord,
        limits: &Limits,
        top: &Activation,
    ) -> Result<(), CallAbort> {
        if current.record.name != to.name || !current.prepared.downgrades() {
            // The rejection describes the activation, which went from the older schema version to the current one.
            let from = to.schema;
            let to = current.record.schema;
            let at = top.at;
            let active = current.label.to_string();
            let cause = if top.kept {
                let commands = batch.meta().commands.saturating_sub(top.commands);
                Cause::RollbackDiscards { from, to, at, active, commands }
            } else {
                Cause::RollbackNoDowngrade { from, to, at, active }
            };
            return Err(cause.into());
        }
        let answer =
            self.call_fresh_instance(batch, current, limits, &GuestRequest::Downgrade { to_schema: to.schema });
        answer.map_err(|ended| in_migration(ended, Migration::Downgrade, &current.label))?;
        Ok(catalog::set_schema_version(self.conn()?, &to.name, to.schema)?)
    }

    /// Restores the state kept at the newest activation: the guest's data, alarms, calls and files, the marks of
    /// imports, and all schema versions.
    fn restore_kept_state(
        &mut self,
        batch: &mut Batch,
        top: &Activation,
        rollback: &Rollback,
    ) -> Result<(), CallAbort> {
        let opened = self.keeper().open(self.keeper().image(top.at)?)?;
        let database = self.database_mut()?;
        // This is called before the restore too, so that it has happened if the restore fails halfway.
        database.schema_replaced();
        kept_states::restore_guest_data(database.host(), opened.path(), rollback.compares)?;
        database.record_duplicates()?;
        if !database.duplicated_indexes()?.is_empty() {
            // Such an index needs the same layout on all replicas, and one that was shrunk has another.
            repair_indexes_of(database)?;
        }
        batch.mark_new_warning();
        database.schema_replaced();
        let kept = Database::open_reader(opened.path())?;
        batch.live_mut().replace_alarms(self.conn()?, kept.host())?;
        if rollback.holds_calls && batch.state().calls.has_ended_call_of(self.conn()?, kept.host())? {
            batch.calls_mut().hold_after_rollback(self.conn()?)?;
            self.database_mut()?.host_schema_changed();
        }
        let received_bytes = batch.calls_mut().replace_calls(self.conn()?, kept.host())?;
        marks::restore_from_kept_state(self.conn()?, kept.host())?;
        receipts::restore_from_kept_state(self.conn()?, kept.host())?;
        let file_bytes = batch.state().files.grown_since(&FileTotals::read(kept.host())?);
        kept.close()?;
        // The totals of files are not updated here, because they are read again at the end of every rollback.
        if batch.state().files.has_tables {
            files::restore_attachments(self.conn()?, top.at, batch.entry())?;
        }
        // All events are removed. They tell of writes that are now discarded, and a subscription that resumed would
        // follow the topics of the discarded state.
        let index = batch.meta().applied;
        batch.live_mut().clear_events(self.conn()?, index)?;
        self.announce_gap(index);
        self.announce_call(batch, CallChange::Replaced);
        // The data has the size of the kept state, except for what a rollback does not undo: the outcomes that are
        // stored for other machines, and the rows of files.
        batch.replace_data(top.data_bytes.saturating_add_signed(received_bytes.saturating_add(file_bytes)));
        Ok(())
    }
}

/// A digest in hexadecimal, as a rollback's entry names the module.
fn describe_digest(digest: &[u8]) -> String {
    Digest::try_from(digest).map_or_else(|_| "which is no digest".to_owned(), |digest| digest.to_string())
}
