//! Applies the entry that activates an uploaded module, and records refused activations.

use bytes::Bytes;
use telegraft_ports::{
    Cause, Digest, Ended, FaultKind, MachineFault, Rejection,
    cause::{Flaw, Limit, Migration},
    chain, chain_verbatim, cut,
};
use telegraft_proto::internal::{Activate, command::Body};
use telegraft_raft::Index;
use telegraft_wasm::{Ask, BadModule, describe};

use super::{
    activations::{push_activation, set_newest_reuse},
    catalog,
};
use crate::{
    core::{Core, batch::Batch},
    state::{
        active::ActiveModule,
        history::{self, Happened},
        limits::{self, Limits},
    },
};

impl Core {
    /// Activates an uploaded module. Runs its `init` if its name is new to the machine or its schema version has risen.
    pub(crate) fn activate(&mut self, batch: &mut Batch, index: Index, activate: &Activate) -> Result<Bytes, Ended> {
        if activate.only_first && batch.active().is_some() {
            return Ok(Bytes::new());
        }
        let current = batch.now().active.clone();
        let again = current.as_ref().is_some_and(|current| current.record.digest.0 == *activate.digest);
        let at = current.as_ref().map_or(0, |current| current.record.activated_index);
        if let Some(expected) = activate.expected_index.filter(|expected| *expected != at) {
            return if again { Ok(Bytes::new()) } else { Err(Cause::ActivatedMeanwhile { at, expected }.into()) };
        }
        let limits = match (batch.now().limits, &activate.limits) {
            (Some(limits), _) => limits,
            (None, Some(asked)) => Limits::from(asked).effective(),
            (None, None) => Limits::DEFAULT,
        };
        let engine = if activate.engine.is_empty() { &self.options().engine } else { &activate.engine }.to_owned();
        let active = self.ready(index, &activate.digest, activate.reuse, engine, limits)?;
        let record = &active.record;
        let conn = self.conn()?;
        let last = catalog::schema_version(conn, &record.name)?;
        if let Some(current) = current.filter(|_| activate.returns && !again)
            && let Some(last) = last.filter(|last| *last >= record.schema)
        {
            return self.return_to(batch, activate, (&*current, active), last);
        }
        if let Some(last) = last.filter(|last| *last > record.schema) {
            let name = record.name.clone();
            let version = record.version.clone();
            return Err(Cause::SchemaOlder { name, version, schema: record.schema, last }.into());
        }
        if last.is_none() {
            catalog::admit_name(conn)?;
        }
        let init = last.is_none_or(|last| last < record.schema);
        let keep = init && batch.active().is_some();
        if keep {
            self.keeper().keep(index, self.options())?;
        }
        // Write the limits before `init` runs, which may depend on them.
        limits::write(conn, &limits)?;
        if init {
            let limits = if activate.limits_grow { limits.of_migration(batch.meta().data_bytes) } else { limits };
            let answer = self.ask_fresh(batch, &active, &limits, &Ask::Init { from_schema: last });
            answer.map_err(|ended| within(ended, Migration::Init, &active.label))?;
        }
        let conn = self.conn()?;
        catalog::set_schema_version(conn, &record.name, record.schema)?;
        if again {
            // The same module is active already, so there is no new rollback.
            set_newest_reuse(conn, record.reuse)?;
        } else {
            push_activation(conn, record, last, keep, batch.meta().data_bytes, batch.meta().commands)?;
        }
        let by = activate.step.map(|step| format!(", by rollout {}", step.rollout)).unwrap_or_default();
        let detail = self.remove_obsolete(activate, init_said(last, init) + &by)?;
        history::add(conn, batch.meta(), Happened::Activated, Some(record), detail)?;
        batch.set_limits(limits);
        self.switch_to(batch, index, active)?;
        Ok(Bytes::new())
    }

    /// Loads and checks a module as it would be active from `index` on: its bytes must be here and within `limits`, and
    /// it must describe itself.
    pub(crate) fn ready(
        &self,
        index: Index,
        digest: &[u8],
        reuse: bool,
        engine: String,
        limits: Limits,
    ) -> Result<ActiveModule, Ended> {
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
        let prepared =
            self.compiler().prepare(&digest, || self.module_bytes(&digest))?.map_err(|bad| unusable(&digest, bad))?;
        // From here on the module's own description counts. The name and version that came with its chunks were given
        // by the uploading host.
        let (description, service) = describe(&prepared, limits.into())?.map_err(|bad| unusable(&digest, bad))?;
        record.name = description.name;
        record.version = description.version;
        record.schema = description.schema;
        record.activated_index = index;
        record.reuse = reuse;
        record.engine = engine;
        record.active = true;
        Ok(ActiveModule::new(record, limits, service, prepared))
    }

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

    /// Records that an activation or a rollback was refused.
    pub(crate) fn record_refusal(
        &self,
        batch: &mut Batch,
        body: &Body,
        rejection: &Rejection,
    ) -> Result<(), MachineFault> {
        let (what, digest) = match body {
            Body::Activate(activate) if activate.returns => (Happened::RollbackRefused, &activate.digest),
            Body::Activate(activate) => (Happened::ActivationRefused, &activate.digest),
            Body::Rollback(rollback) => (Happened::RollbackRefused, &rollback.digest),
            _ => return Ok(()),
        };
        self.note_refused_step(body)?;
        // The activation may have left a kept state.
        batch.leave_kept_states();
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

/// Adds to a rejection during which migration it happened.
pub(super) fn within(ended: Ended, migration: Migration, label: &str) -> Ended {
    match ended {
        Ended::Rejected(Rejection { cause }) => {
            Cause::MigrationFailed { migration, label: label.to_owned(), cause: Box::new(cause) }.into()
        }
        other => other,
    }
}

fn init_said(last: Option<u32>, init: bool) -> String {
    match (last, init) {
        (None, _) => "first activation of this name".to_owned(),
        (Some(last), true) => format!("schema version risen from {last}"),
        (Some(_), false) => "schema version unchanged".to_owned(),
    }
}

/// Maximum length of the part of a rejection's text that says what is wrong with a module, in bytes. It may quote the
/// module.
const DETAILS_BYTES_MAX: usize = 2 << 10;

/// Why a module cannot be activated. A defect of the module's bytes is a rejection, with the same text on every host.
/// If the engine does not accept sound bytes, only this host is concerned (it is out of memory, for example): that is a
/// fault, so that the host does not stay with the old module while the others switch.
fn unusable(digest: &Digest, bad: BadModule) -> Ended {
    let flaw = match &bad {
        BadModule::NotChecked(..) | BadModule::TooExpensive(_) => {
            let fault = MachineFault::new(format!("this host cannot run module {digest}"));
            return fault.caused_by(bad).of_kind(FaultKind::Exhausted).into();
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
    let details = cut(&chain_verbatim(&bad), DETAILS_BYTES_MAX).to_owned();
    Cause::ModuleUnusable { digest: digest.to_string(), flaw, details }.into()
}
