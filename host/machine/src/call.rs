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

/// The result of one attempt of a call.
struct CallAttempt {
    guest: Guest,
    answer: Result<Bytes, CallAbort>,
    /// If given, the call must be undone and restarted, with this value as its `restart_reach`.
    restart_reach: Option<i32>,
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
        let mut reused = if reuse { batch.take_instance() } else { None };
        let was_reused = reused.is_some();
        let mut limits = active.limits;
        // Every replica must use the machine's replicated limits. The injected defect uses a limit of this host
        // instead.
        if defects::active(Defect::NondeterministicGuest) {
            limits.sql_steps = self.host_dependent_step_limit(batch.meta());
        }
        let mut restart_reach = None;
        let (mut guest, answer) = loop {
            let guest = match reused.take() {
                Some(guest) => guest,
                None => active.fresh_instance(self.compiler())?,
            };
            let attempt = self.attempt_call(batch.meta(), guest, &limits, ask, restart_reach)?;
            restart_reach = attempt.restart_reach;
            // SQLite may need the call to be restarted. A fresh instance is simply restarted in this loop. A reused
            // instance has died of the interruption, and the caller runs the entry again in a fresh one.
            if restart_reach.is_none() || was_reused {
                break (attempt.guest, attempt.answer);
            }
            self.rewind("_telegraft_entry")?;
        };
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

    /// Calls a fresh instance of `module`, which need not be the active one, within the open entry. If SQLite needs the
    /// call to be restarted, undoes it and calls another fresh instance.
    pub(crate) fn call_fresh_instance(
        &mut self,
        batch: &Batch,
        module: &ActiveModule,
        limits: &Limits,
        ask: &GuestRequest<'_>,
    ) -> Result<Bytes, CallAbort> {
        self.execute("SAVEPOINT _telegraft_ask")?;
        let mut restart_reach = None;
        let answer = loop {
            let guest = Guest::instantiate(&module.prepared, (*limits).into(), Arc::clone(&module.label), None)?;
            let attempt = self.attempt_call(batch.meta(), guest, limits, ask, restart_reach)?;
            restart_reach = attempt.restart_reach;
            if restart_reach.is_none() {
                break attempt.answer;
            }
            self.rewind("_telegraft_ask")?;
        };
        // Some errors abort the whole transaction, and then there is no savepoint to release.
        if !self.conn()?.is_autocommit() {
            self.execute("RELEASE _telegraft_ask")?;
        }
        answer
    }

    /// Undoes what the open call has done since `savepoint`, so that the call can begin again.
    fn rewind(&mut self, savepoint: &str) -> Result<(), MachineFault> {
        let effects = self.database()?.effects();
        effects.forget();
        effects.take_tables();
        self.execute(&format!("ROLLBACK TO {savepoint}"))?;
        self.database_mut()?.after_undo()
    }

    /// Makes one call, and lends the database to the instance for it. If `restart_reach` is given (the
    /// [`CallEnd::restart_reach`] of the previous attempt), statements can be undone one by one.
    fn attempt_call(
        &mut self,
        meta: &Meta,
        mut guest: Guest,
        limits: &Limits,
        ask: &GuestRequest<'_>,
        restart_reach: Option<i32>,
    ) -> Result<CallAttempt, MachineFault> {
        if let (Some(failpoint), GuestRequest::Apply { payload, .. }) = (&self.options().failpoint, ask) {
            failpoint.check_payload(payload)?;
        }
        let mut database = self.lend_database()?;
        let started_at = self.costs().begin();
        let context = context(meta);
        database.enter_guest(&(*limits).into(), &context.stamp(), restart_reach);
        let (database, answer) = guest.ask(database, context, ask);
        let database = self.end_loan(database)?;
        let answer = answer.and_then(|reply| database.check_references().map(|()| reply));
        let CallEnd { sql_steps, restart_reach } = database.leave_guest();
        if let Some(started_at) = started_at {
            let cost = Cost { fuel: guest.fuel_used(), sql_steps, time: started_at.elapsed() };
            self.costs().add(meta.applied, cost);
        }
        Ok(CallAttempt { guest, answer, restart_reach })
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
