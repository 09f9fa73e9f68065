//! Calls the module for an entry: chooses the instance, applies the limits, and measures the cost.

use std::sync::Arc;

use bytes::Bytes;
use telegraft_ports::{Cause, Ended, MachineFault};
use telegraft_raft::defects::{self, Defect};
use telegraft_sqlite::CallEnd;
use telegraft_wasm::{Ask, Cost, Guest};

use crate::{
    core::{Core, batch::Batch},
    state::{
        active::ActiveModule,
        limits::Limits,
        schema::{Meta, context},
    },
};

/// The result of a call.
pub(crate) struct Called {
    pub answer: Result<Bytes, Ended>,
    /// Whether a reused instance came near its fuel limit or had no room to grow. Such an end depends on the instance's
    /// history.
    pub worn: bool,
    /// Whether a reused instance died.
    pub died: bool,
}

/// The result of one attempt of a call.
struct Asked {
    guest: Guest,
    answer: Result<Bytes, Ended>,
    /// If given, the call must be undone and restarted, with this value as its `restart_reach`.
    restart_reach: Option<i32>,
}

impl From<Ended> for Called {
    /// The result of a call that ended without an instance.
    fn from(ended: Ended) -> Called {
        Called { answer: Err(ended), worn: false, died: false }
    }
}

impl Core {
    /// Calls the active module. With `kept`, uses the kept instance, and keeps it again afterwards; otherwise a fresh
    /// one.
    pub(crate) fn call(&mut self, batch: &mut Batch, ask: &Ask<'_>, kept: bool) -> Called {
        self.try_call(batch, ask, kept).unwrap_or_else(Called::from)
    }

    fn try_call(&mut self, batch: &mut Batch, ask: &Ask<'_>, kept: bool) -> Result<Called, Ended> {
        let Some(active) = batch.active().cloned() else {
            return Err(Cause::NoModuleActive.into());
        };
        let begun = self.costs().begin();
        let mut reused = if kept { batch.take_instance() } else { None };
        let was_reused = reused.is_some();
        let mut limits = active.limits;
        if defects::active(Defect::NondeterministicGuest) {
            limits.sql_steps = self.own_limit(batch.meta());
        }
        let mut restart_reach = None;
        let (mut guest, answer) = loop {
            let guest = match reused.take() {
                Some(guest) => guest,
                None => active.fresh(self.compiler())?,
            };
            let asked = self.ask(batch.meta(), guest, &limits, ask, restart_reach)?;
            restart_reach = asked.restart_reach;
            // A reused instance died of this, so a fresh one decides.
            if restart_reach.is_none() || was_reused {
                break (asked.guest, asked.answer);
            }
            self.rewind("_telegraft_entry")?;
        };
        if let Some(begun) = begun {
            self.costs().set_time(begun.elapsed());
        }
        let worn = was_reused && guest.is_worn();
        let died = was_reused && guest.is_dead();
        if kept && !guest.is_dead() && self.compiler().may_keep(&mut guest) {
            batch.keep_instance(guest);
        } else {
            self.compiler().give_back(guest);
        }
        Ok(Called { answer, worn, died })
    }

    /// Calls a fresh instance of this module within the open entry.
    pub(crate) fn ask_fresh(
        &mut self,
        batch: &Batch,
        module: &ActiveModule,
        limits: &Limits,
        ask: &Ask<'_>,
    ) -> Result<Bytes, Ended> {
        self.execute("SAVEPOINT _telegraft_ask")?;
        let mut restart_reach = None;
        let answer = loop {
            let guest = Guest::instantiate(&module.prepared, (*limits).into(), Arc::clone(&module.label), None)?;
            let asked = self.ask(batch.meta(), guest, limits, ask, restart_reach)?;
            restart_reach = asked.restart_reach;
            if restart_reach.is_none() {
                break asked.answer;
            }
            self.rewind("_telegraft_ask")?;
        };
        // Some errors abort the whole transaction.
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
    fn ask(
        &mut self,
        meta: &Meta,
        mut guest: Guest,
        limits: &Limits,
        ask: &Ask<'_>,
        restart_reach: Option<i32>,
    ) -> Result<Asked, MachineFault> {
        if let (Some(failpoint), Ask::Apply { payload, .. }) = (&self.options().failpoint, ask) {
            failpoint.pass(payload)?;
        }
        let mut database = self.lend_database()?;
        let begun = self.costs().begin();
        let context = context(meta);
        database.enter_guest(&(*limits).into(), &context.stamp(), restart_reach);
        let (database, answer) = guest.ask(database, context, ask);
        let database = self.end_loan(database)?;
        let answer = answer.and_then(|reply| database.check_references().map(|()| reply));
        let CallEnd { sql_steps, restart_reach } = database.leave_guest();
        if let Some(begun) = begun {
            let cost = Cost { fuel: guest.fuel_used(), sql_steps, time: begun.elapsed() };
            self.costs().add(meta.applied, cost);
        }
        Ok(Asked { guest, answer, restart_reach })
    }

    /// A fuel limit of this host instead of the machine's. Only for the simulator's bug that does so.
    fn own_limit(&self, meta: &Meta) -> u64 {
        let name = self
            .dir()
            .as_os_str()
            .as_encoded_bytes()
            .iter()
            .fold(0_u64, |sum, byte| sum * 31 % 1009 + u64::from(*byte));
        if (name + meta.applied).is_multiple_of(16) { 1 } else { Limits::DEFAULT.sql_steps }
    }
}
