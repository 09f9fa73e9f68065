//! Applies the entry that activates an uploaded module, and records refused activations.

use bytes::Bytes;
use telegraft_ports::{
    CallAbort, Cause, Digest, FaultKind, MachineFault, Rejection,
    cause::{Flaw, Limit, Migration},
    chain, chain_verbatim, truncate_text,
};
use telegraft_proto::internal::{Activate, command::Body};
use telegraft_raft::Index;
use telegraft_wasm::{BadModule, GuestRequest, describe};

use super::{
    activations::{push_activation, set_newest_reuse},
    catalog,
};
use crate::{
    core::{Core, batch::Batch},
    state::{
        active::ActiveModule,
        history::{self, HistoryEvent},
        limits::{self, Limits},
    },
};

impl Core {
    /// Activates an uploaded module. Runs its `runs_init` if its name is new to the machine or its schema version has
    /// risen. Before `runs_init` runs, the state is kept for a rollback, unless this is the machine's first module.
    pub(crate) fn activate(
        &mut self,
        batch: &mut Batch,
        index: Index,
        activate: &Activate,
    ) -> Result<Bytes, CallAbort> {
        if activate.only_first && batch.active().is_some() {
            return Ok(Bytes::new());
        }
        let current = batch.state().active.clone();
        let is_already_active = current.as_ref().is_some_and(|current| current.record.digest.0 == *activate.digest);
        let at = current.as_ref().map_or(0, |current| current.record.activated_index);
        // Another activation has come in between. If that one has activated the same module, the request is fulfilled.
        if let Some(expected) = activate.expected_index.filter(|expected| *expected != at) {
            return if is_already_active {
                Ok(Bytes::new())
            } else {
                Err(Cause::ActivatedMeanwhile { at, expected }.into())
            };
        }
        let limits = match (batch.state().limits, &activate.limits) {
            (Some(limits), _) => limits,
            (None, Some(requested)) => Limits::from(requested).effective(),
            (None, None) => Limits::DEFAULT,
        };
        let engine = if activate.engine.is_empty() { &self.options().engine } else { &activate.engine }.to_owned();
        let active = self.load_for_activation(index, &activate.digest, activate.reuse, engine, limits)?;
        let record = &active.record;
        self.prepare_for_engine(batch, &record.engine)?;
        let conn = self.conn()?;
        let data_schema = catalog::schema_version(conn, &record.name)?;
        if activate.returns
            && !is_already_active
            && let Some(current) = current
            && let Some(data_schema) = data_schema
            && data_schema >= record.schema
        {
            return self.return_to(batch, activate, &current, active, data_schema);
        }
        if let Some(data_schema) = data_schema.filter(|data_schema| *data_schema > record.schema) {
            let name = record.name.clone();
            let version = record.version.clone();
            return Err(Cause::SchemaOlder { name, version, schema: record.schema, last: data_schema }.into());
        }
        if data_schema.is_none() {
            catalog::admit_name(conn)?;
        }
        let runs_init = data_schema.is_none_or(|data_schema| data_schema < record.schema);
        let keeps_state = runs_init && batch.active().is_some();
        if keeps_state {
            self.keeper().keep(index, self.options())?;
        }
        // Write the limits before `runs_init` runs, which may depend on them.
        limits::write(conn, &limits)?;
        if runs_init {
            let limits = if activate.limits_grow { limits.for_migration(batch.meta().data_bytes) } else { limits };
            let answer =
                self.call_fresh_instance(batch, &active, &limits, &GuestRequest::Init { from_schema: data_schema });
            answer.map_err(|ended| in_migration(ended, Migration::Init, &active.label))?;
        }
        let conn = self.conn()?;
        catalog::set_schema_version(conn, &record.name, record.schema)?;
        if is_already_active {
            // The same module is active already, so there is no new rollback.
            set_newest_reuse(conn, record.reuse)?;
        } else {
            push_activation(conn, record, data_schema, keeps_state, batch.meta().data_bytes, batch.meta().commands)?;
        }
        let rollout_remark = activate.step.map(|step| format!(", by rollout {}", step.rollout)).unwrap_or_default();
        let detail =
            self.remove_obsolete(activate, describe_schema_change(data_schema, runs_init) + &rollout_remark)?;
        history::add(conn, batch.meta(), HistoryEvent::Activated, Some(record), detail)?;
        batch.set_limits(limits);
        self.switch_to(batch, index, active)?;
        Ok(Bytes::new())
    }

    /// Loads and checks a module as it would be active from `index` on: its bytes must be here and within `limits`, and
    /// it must describe itself.
    pub(crate) fn load_for_activation(
        &self,
        index: Index,
        digest: &[u8],
        reuse: bool,
        engine: String,
        limits: Limits,
    ) -> Result<ActiveModule, CallAbort> {
        let digest = Digest::try_from(digest).map_err(|_| Cause::BadModuleDigest)?;
        let conn = self.conn()?;
        let Some(mut record) = catalog::module(conn, &digest)? else {
            return Err(Cause::ModuleUnknown { digest: digest.to_string() }.into());
        };
        if record.size > limits.module_bytes {
            let limit = Limit::ModuleBytes;
            let max = limits.module_bytes;
            let actual = Some(record.size);
            return Err(Cause::LimitReached { limit, max, actual }.into());
        }
        let prepared = self
            .compiler()
            .prepare(&digest, || self.module_bytes(&digest))?
            .map_err(|bad| bad_module_error(&digest, bad))?;
        // From here on the module's own description counts. The name and version that came with its chunks were given
        // by the uploading host.
        let (description, service) =
            describe(&prepared, limits.into())?.map_err(|bad| bad_module_error(&digest, bad))?;
        record.name = description.name;
        record.version = description.version;
        record.schema = description.schema;
        record.activated_index = index;
        record.reuse = reuse;
        record.engine = engine;
        record.active = true;
        Ok(ActiveModule::new(record, limits, service, prepared))
    }

    /// Makes `active` the active module as of the entry at `index`, in the tables and in memory.
    pub(super) fn switch_to(
        &mut self,
        batch: &mut Batch,
        index: Index,
        active: ActiveModule,
    ) -> Result<(), MachineFault> {
        catalog::activate(self.conn()?, &active.record, &active.service.bytes)?;
        tracing::info!(index, module = &*active.label, digest = %active.record.digest, "module activated");
        batch.switch_to(index, active);
        Ok(())
    }

    /// If the rejected entry is an activation or a rollback, records its refusal in the history, and in the row of its
    /// rollout.
    pub(crate) fn record_refusal(
        &self,
        batch: &mut Batch,
        body: &Body,
        rejection: &Rejection,
    ) -> Result<(), MachineFault> {
        let (what, digest) = match body {
            Body::Activate(activate) if activate.returns => (HistoryEvent::RollbackRefused, &activate.digest),
            Body::Activate(activate) => (HistoryEvent::ActivationRefused, &activate.digest),
            Body::Rollback(rollback) => (HistoryEvent::RollbackRefused, &rollback.digest),
            _ => return Ok(()),
        };
        self.note_refused_step(body)?;
        // The activation may have left a kept state.
        batch.schedule_kept_state_cleanup();
        // A skipped entry has its line already.
        if rejection.cause == Cause::Skipped {
            return Ok(());
        }
        let conn = self.conn()?;
        let record = match Digest::try_from(&**digest) {
            Ok(digest) => catalog::module(conn, &digest)?,
            Err(_) => None,
        };
        history::add(conn, batch.meta(), what, record.as_ref(), rejection.message())
    }
}

/// Wraps a rejection in one that says in which migration, of the module `label`, it happened. Faults pass unchanged.
pub(super) fn in_migration(ended: CallAbort, migration: Migration, label: &str) -> CallAbort {
    match ended {
        CallAbort::Rejected(Rejection { cause }) => {
            Cause::MigrationFailed { migration, label: label.to_owned(), cause: Box::new(cause) }.into()
        }
        other => other,
    }
}

/// The history's text for an activation. `data_schema` is the schema version that the module's name had before.
fn describe_schema_change(data_schema: Option<u32>, runs_init: bool) -> String {
    match (data_schema, runs_init) {
        (None, _) => "first activation of this name".to_owned(),
        (Some(data_schema), true) => format!("schema version risen from {data_schema}"),
        (Some(_), false) => "schema version unchanged".to_owned(),
    }
}

/// Maximum length of the part of a rejection's text that says what is wrong with a module, in bytes. It may quote the
/// module.
const DETAILS_BYTES_MAX: usize = 2 << 10;

/// Why a module cannot be activated. A defect of the module's bytes is a rejection, with the same text on every host.
/// If the engine does not accept sound bytes, only this host is concerned (it is out of memory, for example): that is a
/// fault, so that the host does not stay with the old module while the others switch.
fn bad_module_error(digest: &Digest, bad: BadModule) -> CallAbort {
    let flaw = match &bad {
        BadModule::NotChecked(..) | BadModule::TooExpensive(_) => {
            let fault = MachineFault::new(format!("this host cannot run module {digest}"));
            return fault.caused_by(bad).with_kind(FaultKind::Exhausted).into();
        }
        BadModule::Invalid(..) | BadModule::WrongTypes(..) => {
            tracing::warn!(%digest, bad = %chain(&bad), "a module cannot be activated");
            return Cause::ModuleInvalid { digest: digest.to_string() }.into();
        }
        BadModule::NotWasm(_) => Flaw::NotWasm,
        BadModule::CoreModule => Flaw::CoreModule,
        BadModule::TooComplex(_) => Flaw::TooComplex,
        BadModule::ForeignImport { .. } => Flaw::ForeignImport,
        BadModule::WrongWorld { .. } => Flaw::WrongWorld,
        BadModule::Undescribed(..) => Flaw::Undescribed,
        BadModule::BadDescription(..) => Flaw::BadDescription,
        BadModule::TooLarge { .. } => Flaw::TooLarge,
    };
    let details = truncate_text(&chain_verbatim(&bad), DETAILS_BYTES_MAX).to_owned();
    Cause::ModuleUnusable { digest: digest.to_string(), flaw, details }.into()
}
