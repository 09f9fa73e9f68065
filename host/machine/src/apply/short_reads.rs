//! Runs [short reads](crate::read::short) between entries, on the writer's connection and in its open transaction.
//!
//! **A read has the same result as on a read-only connection.** It gets a small allowance of fuel and SQL steps. A
//! guest cannot see its limits, so a call that returns within the allowance does the same with the machine's limits. A
//! call that ends in any other way is *abandoned*: it has no result, and runs again on a read-only connection. That
//! includes every trap, limit and fault, and every call that logs a line, so that the line appears once.
//!
//! **No entry can tell that a read has run**, because replicas get different reads.
//!
//! | what they share | why it carries nothing |
//! |---|---|
//! | rows, the schema, `changes()`, the last row id | only statements that SQLite calls read-only run, also from the cache |
//! | cached statements, facts about the schema | no charge depends on them, as replicas restart at different entries |
//! | the database `temp`, which a refused statement may open | it is open from the start |
//! | the authorizer's mode, limits, counts, time, randomness | each call sets them when it begins |
//! | effects, events and alarms | a read has none, and each entry begins with empty ones |
//! | instances | a read gets a fresh one, never the one that entries reuse |
//! | the transaction | interrupting a read-only statement keeps it; if a fault loses it, its entries are applied again |

use std::time::Instant;

use telegraft_ports::{CallAbort, FaultKind, MachineFault, Outcome, PendingReads};
use telegraft_proto::internal::Caller;
use telegraft_raft::Index;
use telegraft_sqlite::on_large_stack;
use telegraft_wasm::GuestRequest;

use super::machine::SqliteMachine;
use crate::{
    core::{Core, batch::Batch},
    state::{
        active::{ActiveModule, engine_mismatch},
        schema::context,
    },
};

/// The fuel of a short read: less than a millisecond.
const FUEL_MAX: u64 = 2_000_000;

/// The SQL steps of a short read. They cannot sort more than a reader's page cache holds, so the writer's larger one
/// changes no charge.
const SQL_STEPS_MAX: u64 = 10_000;

impl SqliteMachine {
    /// Answers a read from the open transaction, if it is short. Returns the index of the newest applied entry and the
    /// outcome, as a [`MachineReader`](crate::MachineReader) would after a commit; `None` if it is not short, or no
    /// transaction is open.
    ///
    /// # Errors
    ///
    /// Only if a fault has lost the transaction, and its entries cannot be applied again.
    pub fn query_ahead(
        &mut self,
        method: &str,
        payload: &[u8],
        caller: Option<&Caller>,
    ) -> Result<Option<(Index, Outcome)>, MachineFault> {
        self.core.check_not_poisoned()?;
        on_large_stack(|| self.try_read(method, payload, caller)).inspect_err(|fault| self.core.poison(fault))
    }

    /// Runs a short read inside the open transaction of a run of entries. Returns the applied index and the outcome, or
    /// `None` if the read cannot be answered here, for example because no run is open or the read was aborted. If the
    /// read has met a damaged page or ended the transaction, the transaction's entries are applied again.
    fn try_read(
        &mut self,
        method: &str,
        payload: &[u8],
        caller: Option<&Caller>,
    ) -> Result<Option<(Index, Outcome)>, MachineFault> {
        let Some(batch) = self.open_run.as_ref().and_then(|run| run.batch.as_ref()) else { return Ok(None) };
        let options = self.core.options();
        let Some(active) = batch.active().filter(|active| engine_mismatch(&active.record, &options.engine).is_none())
        else {
            return Ok(None);
        };
        if options.failpoint.as_ref().is_some_and(|failpoint| failpoint.check_payload(payload).is_err()) {
            return Ok(None);
        }
        let index = batch.meta().applied;
        let result = self.core.run_short_read(batch, active, &GuestRequest::Query { method, payload, caller });
        // SQLite lets no transaction write after it has met a damaged page.
        let is_damaged = matches!(&result, Err(CallAbort::Fault(fault)) if fault.kind == FaultKind::Damaged);
        if is_damaged || self.core.conn()?.is_autocommit() {
            self.reapply_open_transaction()?;
            return Ok(None);
        }
        Ok(result.ok().map(|outcome| (index, outcome)))
    }

    /// Answers waiting short reads from the open transaction, for as long as their share of the time allows. Returns
    /// what the remaining reads need: nothing, another turn, or a commit, after which read threads can answer them.
    pub(super) fn answer_short_reads(&mut self) -> Result<PendingReads, MachineFault> {
        let started_at = Instant::now();
        let mut has_declined = false;
        let mut now = started_at;
        let deadline = self.short_reads.lock().begin_turn(started_at);
        while now < deadline {
            let Some((read, answer)) = self.short_reads.lock().pop() else { break };
            if self.open_run.is_none() || !self.short_reads.lock().admits(&read, now) {
                has_declined = true;
            } else if let Some((index, outcome)) =
                self.query_ahead(&read.method, &read.payload, read.caller.as_ref())?
            {
                answer(index, outcome);
            } else {
                self.short_reads.lock().record_long_read(&read.method, Instant::now());
                has_declined = true;
            }
            now = Instant::now();
        }
        let mut reads = self.short_reads.lock();
        reads.end_turn(started_at, now);
        if !has_declined {
            return Ok(if reads.is_empty() { PendingReads::Nothing } else { PendingReads::Turn });
        }
        // One read needs a commit. After that commit, read threads can answer all the other waiting reads too.
        reads.decline_all();
        Ok(if self.open_run.is_some() { PendingReads::Commit } else { PendingReads::Nothing })
    }
}

impl Core {
    /// Runs a read in a fresh instance, with the small allowance of a short read. If the guest returns, the result is
    /// its reply or its own rejection. A trap, an exceeded limit or a fault is an `Err`, and the caller abandons the
    /// read.
    fn run_short_read(
        &mut self,
        batch: &Batch,
        active: &ActiveModule,
        read: &GuestRequest<'_>,
    ) -> Result<Outcome, CallAbort> {
        let mut limits = active.limits;
        let context = self.options().read_context(context(batch.meta()));
        limits.fuel = limits.fuel.min(FUEL_MAX);
        limits.sql_steps = limits.sql_steps.min(SQL_STEPS_MAX);
        let mut guest = self.compiler().fresh(&active.prepared, limits.into(), active.label.clone())?;
        let mut database = self.lend_database()?;
        database.enter_short_read(&limits.into(), &context.stamp());
        let (database, answer) = guest.ask(database, context, read);
        self.end_loan(database)?.leave_guest();
        let has_returned = !guest.is_dead();
        self.compiler().give_back(guest);
        match answer {
            Err(CallAbort::Rejected(rejection)) if has_returned => Ok(Err(rejection)),
            answer => answer.map(Ok),
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use telegraft_ports::{Digest, Machine as _};
    use telegraft_proto::internal::{Activate, Call, Command, ModuleChunk, command::Body};
    use telegraft_raft::{Entry, EntryKind};
    use telegraft_wasm::{Compiler, CompilerOptions};

    use crate::open;

    #[test]
    fn a_transaction_that_a_read_has_lost_is_applied_again() {
        let folder = tempfile::tempdir().unwrap();
        let compiler = Compiler::new(CompilerOptions::new(folder.path().join("cache"))).unwrap();
        let digest = bytes::Bytes::copy_from_slice(&Digest::of(telegraft_modules::KV).0);
        let data = bytes::Bytes::from_static(telegraft_modules::KV);
        let size = data.len() as u64;
        let put = "kv.v1.Kv/Put".to_owned();
        let bodies = [
            Body::ModuleChunk(ModuleChunk { digest: digest.clone(), size, data, ..Default::default() }),
            Body::Activate(Activate { digest, ..Default::default() }),
            Body::Call(Call { method: put.clone(), payload: "\x0a\x01a\x12\x01x".into() }),
            Body::Call(Call { method: put, payload: "\x0a\x01b\x12\x01y".into() }),
        ];
        let [plain, disturbed] = [false, true].map(|loses| {
            let (mut machine, reader) = open(compiler.clone(), &folder.path().join(loses.to_string())).unwrap();
            for (body, index) in bodies.iter().zip(1..) {
                let data = Command { body: Some(body.clone()), ..Default::default() }.encode_to_vec().into();
                let entry = Entry { term: 1, index, kind: EntryKind::Normal, data };
                machine.apply_ahead(&[entry]).unwrap()[0].as_ref().unwrap();
                if loses && index == 3 {
                    // As SQLite does when a statement finds no memory, or the disk fails.
                    machine.core.database_mut().unwrap().roll_back().unwrap();
                    assert_eq!(machine.query_ahead("kv.v1.Kv/Get", b"\x0a\x01a", None).unwrap(), None);
                    assert!(machine.query_ahead("kv.v1.Kv/Get", b"\x0a\x01a", None).unwrap().is_some());
                }
            }
            machine.make_visible().unwrap();
            (reader.state_digest().unwrap(), reader.effect_digest())
        });
        assert_eq!(plain, disturbed);
    }
}
