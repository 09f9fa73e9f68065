//! Calls the module for an entry: chooses the instance, applies the limits, and measures the cost.

use std::sync::Arc;

use bytes::Bytes;
use telegraft_ports::{CallAbort, Cause, MachineFault};
use telegraft_raft::defects::{self, Defect};
use telegraft_sqlite::CallEnd;
use telegraft_wasm::{Cost, Guest, GuestRequest};

use crate::{
    core::{Core, batch::Batch},
    state::{
        active::ActiveModule,
        limits::Limits,
        schema::{Meta, context},
    },
};

/// The result of a call.
pub(crate) struct CallOutcome {
    pub answer: Result<Bytes, CallAbort>,
    /// Whether a reused instance came near its fuel limit or had no room to grow. That depends on the instance's
    /// history, so it must not decide the entry's outcome.
    pub worn: bool,
    /// Whether a reused instance died.
    pub died: bool,
}

impl From<CallAbort> for CallOutcome {
    /// The result of a call that ended without an instance.
    fn from(ended: CallAbort) -> CallOutcome {
        CallOutcome { answer: Err(ended), worn: false, died: false }
    }
}

impl Core {
    /// Calls the active module. With `reuse`, the call runs in the kept instance if there is one, and its instance is
    /// kept for the next call. Otherwise it runs in a fresh instance.
    pub(crate) fn call_module(&mut self, batch: &mut Batch, ask: &GuestRequest<'_>, reuse: bool) -> CallOutcome {
        self.try_call(batch, ask, reuse).unwrap_or_else(CallOutcome::from)
    }

    /// Runs `ask` in the active module, within the batch's transaction. With `reuse`, it takes the batch's kept
    /// instance if there is one, and keeps the instance afterward if it may. The outcome's `worn` and `died` are about
    /// a reused instance only: it came near its limits, or it is dead.
    fn try_call(&mut self, batch: &mut Batch, ask: &GuestRequest<'_>, reuse: bool) -> Result<CallOutcome, CallAbort> {
        let Some(active) = batch.active().cloned() else {
            return Err(Cause::NoModuleActive.into());
        };
        let started_at = self.costs().begin();
        let reused = if reuse { batch.take_instance() } else { None };
        let was_reused = reused.is_some();
        let mut limits = self.enforced_limits(active.limits);
        // Every replica must use the machine's replicated limits. The injected defect uses a limit of this host
        // instead.
        if defects::active(Defect::NondeterministicGuest) {
            limits.sql_steps = self.host_dependent_step_limit(batch.meta());
        }
        let mut guest = match reused {
            Some(guest) => guest,
            None => self.compiler().fresh(&active.prepared, limits.into(), Arc::clone(&active.label))?,
        };
        let answer = self.call_instance(batch.meta(), &mut guest, &limits, ask)?;
        if let Some(started_at) = started_at {
            self.costs().set_time(started_at.elapsed());
        }
        batch.set_awaited_read(guest.take_awaited_read());
        let worn = was_reused && guest.was_near_limits();
        let died = was_reused && guest.is_dead();
        if reuse && !guest.is_dead() && self.compiler().may_keep(&mut guest) {
            batch.keep_instance(guest);
        } else {
            self.compiler().give_back(guest);
        }
        Ok(CallOutcome { answer, worn, died })
    }

    /// Calls a fresh instance of `module`, which need not be the active one, within the open entry.
    pub(crate) fn call_fresh_instance(
        &mut self,
        batch: &Batch,
        module: &ActiveModule,
        limits: &Limits,
        ask: &GuestRequest<'_>,
    ) -> Result<Bytes, CallAbort> {
        let limits = self.enforced_limits(*limits);
        let mut guest = Guest::instantiate(&module.prepared, limits.into(), Arc::clone(&module.label), None)?;
        self.call_instance(batch.meta(), &mut guest, &limits, ask)?
    }

    /// Makes one call, and lends the database to the instance for it.
    fn call_instance(
        &mut self,
        meta: &Meta,
        guest: &mut Guest,
        limits: &Limits,
        ask: &GuestRequest<'_>,
    ) -> Result<Result<Bytes, CallAbort>, MachineFault> {
        if let (Some(failpoint), GuestRequest::Apply { payload, .. }) = (&self.options().failpoint, ask) {
            failpoint.check_payload(payload)?;
        }
        let mut database = self.lend_database()?;
        let started_at = self.costs().begin();
        let context = context(meta);
        database.enter_guest(&(*limits).into(), &context.stamp());
        let (database, answer) = guest.ask(database, context, ask);
        let database = self.end_loan(database)?;
        let answer = answer.and_then(|reply| database.check_references().map(|()| reply));
        let CallEnd { sql_steps } = database.leave_guest();
        if let Some(started_at) = started_at {
            let cost = Cost { fuel: guest.fuel_used(), sql_steps, time: started_at.elapsed() };
            self.costs().add(meta.applied, cost);
        }
        Ok(answer)
    }

    /// A limit of SQL steps that depends on the machine's folder, and so differs between hosts. Only for the
    /// simulator's defect `NondeterministicGuest`.
    fn host_dependent_step_limit(&self, meta: &Meta) -> u64 {
        let folder_hash = self
            .dir()
            .as_os_str()
            .as_encoded_bytes()
            .iter()
            .fold(0_u64, |sum, byte| sum * 31 % 1009 + u64::from(*byte));
        if (folder_hash + meta.applied).is_multiple_of(16) { 1 } else { Limits::DEFAULT.sql_steps }
    }
}
