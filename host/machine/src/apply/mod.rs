//! Applies committed entries to the machine's state.
//!
//! A batch runs in a transaction that also moves the applied index; an entry is a savepoint in it. An entry that fails
//! is undone alone and its rejection is its outcome. In two cases SQLite rolls back the whole transaction: an
//! interrupted writing statement, and a guest's ON CONFLICT ROLLBACK. Then the transaction's entries so far are applied
//! again in a new one ([`reuse::replay`]), and must have the same outcomes as before. The entry that aborted it is
//! recorded as failed without being run, and the transaction is committed there. Where batches and transactions end is
//! never visible in the state. Entries are decoded in [`entry`]; reused instances are compared with fresh ones in
//! [`reuse::audit`].
//!
//! Most pages that an entry changes are changed again by the next ones, so the fewer commits, the less is written.
//! [`Machine::apply_ahead`] therefore leaves the transaction open for the next batch ([`open`]), within the limits
//! of the [`policy`]. Short reads run in it, [`short_reads`] entries.

mod alarms;
mod awaited_reads;
mod calls;
mod checkpoints;
mod continuity;
mod deliveries;
pub(crate) mod entry;
mod files;
mod halt;
mod indexes;
mod limits;
mod long;
pub(crate) mod machine;
mod open;
pub(crate) mod outputs;
pub(crate) mod policy;
mod reuse;
mod reuse_tracker;
mod rows;
mod run;
mod settings;
pub(crate) mod short_reads;

use std::time::Instant;

use bytes::Bytes;
use telegraft_ports::{Digest, FaultKind, Machine, MachineFault, Outcome, PendingReads, Rejection, WaitReason};
use telegraft_proto::internal::command::Body;
use telegraft_raft::{Entry, Index, Snapshot, SnapshotMeta};
use telegraft_sqlite::on_large_stack;

use self::{
    entry::{DecodedEntry, begins_a_transaction, replaces_the_data},
    machine::SqliteMachine,
    open::{EntryRun, TimeSlice},
    reuse::audit::EntryResult,
};
use crate::{
    core::{Halt, PostCommitActions, batch::Batch},
    crashes::{CrashHalt, Failpoint, entry_being_applied, set_entry_being_applied},
    modules::catalog,
};

/// How the application of entries in one transaction ends.
enum TransactionEnd {
    /// No entry is left, and the transaction stays open for the next batch.
    LeaveOpen,
    /// The transaction is committed. Further entries begin a new one.
    Commit,
    /// The transaction is committed, and the machine halts before the next entry.
    Halt(Halt),
    /// The transaction is committed, and the next entry, at this index, waits until the host has this module.
    MissingModule(Index, Digest),
}

/// Why an entry has cost the open transaction, so that the entries before it must be applied again.
enum AbortCause {
    /// The entry failed with this rejection, and SQLite rolled back the whole transaction.
    Rejection(Rejection),
    /// The same happened in a reused instance, whose result does not count.
    ReusedInstance,
    /// The entry needs more memory than this host has.
    Oversized,
    /// SQLite has called the database malformed, although all pages had their checksums.
    Inconsistency(MachineFault),
}

impl Machine for SqliteMachine {
    fn applied_index(&self) -> Index {
        self.open_run.as_ref().and_then(EntryRun::applied).unwrap_or_else(|| self.visible_index())
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, MachineFault> {
        let outcomes = self.apply_ahead(entries)?;
        self.make_visible()?;
        Ok(outcomes)
    }

    fn apply_ahead(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, MachineFault> {
        self.apply_batch(entries, None).map(|(outcomes, _)| outcomes)
    }

    fn apply_until(&mut self, entries: &[Entry], end: Instant) -> Result<(Vec<Outcome>, bool), MachineFault> {
        let started_at = Instant::now();
        self.apply_batch(entries, Some(end))
            .inspect(|_| self.short_reads.lock().record_batch(started_at, Instant::now()))
    }

    fn index_of_effect(&self, entry: Index) -> Index {
        self.retries.get(&entry).copied().unwrap_or(entry)
    }

    fn is_next_long(&self) -> bool {
        self.long_entry == self.applied_index() + 1
    }

    fn answer_reads(&mut self) -> Result<PendingReads, MachineFault> {
        self.answer_short_reads()
    }

    fn make_visible(&mut self) -> Result<(), MachineFault> {
        self.core.check_not_poisoned()?;
        let Some(mut run) = self.open_run.take() else { return Ok(()) };
        on_large_stack(|| self.end_transaction(&mut run, None)).inspect_err(|fault| self.core.poison(fault))
    }

    fn visible_index(&self) -> Index {
        self.core.committed().meta.applied
    }

    fn make_durable(&mut self) -> Result<Index, MachineFault> {
        self.make_visible()?;
        // A failed sync is never retried: the pages that it should have written may be lost.
        self.core.make_durable().inspect_err(|fault| self.core.poison(fault))?;
        Ok(self.applied_index())
    }

    fn durable_index(&self) -> Index {
        self.core.durable_index()
    }

    fn restore(&mut self, snapshot: &Snapshot) -> Result<(), MachineFault> {
        self.make_visible()?;
        // What the last transaction has written says nothing about the space that this needs.
        self.core.keeper().file().room().begin_transaction();
        let restored = on_large_stack(|| self.restore_watched(snapshot, |_, _| ()));
        if let Err(fault) = &restored
            && fault.kind == FaultKind::NoSpace
        {
            self.core.poison(fault);
        }
        restored
    }

    fn restored_from(&self) -> Option<SnapshotMeta> {
        self.core.restored_from().cloned()
    }

    fn halted(&self) -> Option<String> {
        self.core.halted().map(str::to_owned)
    }

    fn waits_for(&self) -> Option<WaitReason> {
        self.core.waits_for()
    }

    fn lacks_space(&self) -> bool {
        self.core.lacks_space()
    }

    fn has_oversized_files(&self) -> bool {
        self.core.has_long_wal()
    }

    fn shrink_files(&mut self) -> Result<(), MachineFault> {
        self.make_visible()?;
        on_large_stack(|| self.core.shrink_wal()).inspect_err(|fault| self.core.poison(fault))
    }

    fn missing_module(&self) -> Option<Digest> {
        // A snapshot may have replaced the entry.
        self.missing_module.filter(|(index, _)| *index > self.applied_index()).map(|(_, digest)| digest)
    }

    fn unsettled_checkpoint(&self) -> Option<Index> {
        self.core.unsettled()
    }

    fn close(&mut self) -> Result<(), MachineFault> {
        self.make_visible()?;
        self.core.close().inspect_err(|fault| self.core.poison(fault))
    }

    fn take_proposals(&mut self) -> Vec<Bytes> {
        self.core.take_proposals()
    }
}

impl SqliteMachine {
    /// Applies entries, and may leave the transaction open. Returns their outcomes, and whether the batch has ended
    /// early, because its `deadline` has passed or the next entry may take long. After a fault, the machine refuses all
    /// work.
    fn apply_batch(
        &mut self,
        entries: &[Entry],
        deadline: Option<Instant>,
    ) -> Result<(Vec<Outcome>, bool), MachineFault> {
        self.core.check_not_poisoned()?;
        self.retries.clear();
        let _counting = self.core.keeper().file().room().count_temporary_files();
        on_large_stack(|| self.core.reopen().and_then(|()| self.apply_while_open(entries, deadline)))
            .inspect_err(|fault| self.core.poison(fault))
    }

    /// Does the work of [`Self::apply_batch`], once the database is open.
    fn apply_while_open(
        &mut self,
        entries: &[Entry],
        deadline: Option<Instant>,
    ) -> Result<(Vec<Outcome>, bool), MachineFault> {
        let applied = self.applied_index();
        let first_new = entries.iter().position(|e| e.index > applied).unwrap_or(entries.len());
        let (old, new) = entries.split_at(first_new);
        // An open transaction comes with the entries that it has applied, which earlier batches have answered.
        let mut run = self.open_run.take().unwrap_or_default();
        let answered_count = run.outcomes.len();
        run.entries.extend_from_slice(new);
        let entry_count = run.entries.len();
        self.apply_remaining(&mut run, TimeSlice::new(deadline, answered_count))?;
        // Entries that were applied before this batch are not run again, and get an empty reply.
        let outcomes =
            old.iter().map(|_| Ok(Bytes::new())).chain(run.outcomes_from(answered_count)?.iter().cloned()).collect();
        self.core.notify_listeners(applied, run.batch.as_ref());
        let has_ended_early = run.entries.len() < entry_count;
        self.open_run = run.into_open_transaction();
        Ok((outcomes, has_ended_early))
    }

    /// Applies the entries that have no outcome yet, until the machine halts or lacks a module.
    fn apply_remaining(&mut self, run: &mut EntryRun, mut slice: TimeSlice) -> Result<(), MachineFault> {
        self.missing_module = None;
        while run.outcomes.len() < run.entries.len() && self.core.halted().is_none() && self.missing_module.is_none() {
            self.missing_module = self.apply_transaction(run, &mut slice)?;
        }
        Ok(())
    }

    /// Rolls back the open transaction, and applies its entries again.
    fn reapply_open_transaction(&mut self) -> Result<(), MachineFault> {
        let mut run = self.open_run.take().unwrap_or_default();
        let Some(mut batch) = run.batch.take() else { return Ok(()) };
        let through = batch.meta().applied;
        let (entries, first_outcomes) = run.transaction_entries();
        if self.replay(&mut batch, entries, first_outcomes, through)? {
            run.batch = Some(batch);
        } else {
            run.restart_transaction(batch);
            self.apply_remaining(&mut run, TimeSlice::new(None, 0))?;
        }
        self.open_run = run.into_open_transaction();
        Ok(())
    }

    /// Applies entries in one transaction, until there is a reason to end it, or no entry is left. If the next entry
    /// needs a module that this host lacks, returns that entry's index and the module.
    fn apply_transaction(
        &mut self,
        run: &mut EntryRun,
        slice: &mut TimeSlice,
    ) -> Result<Option<(Index, Digest)>, MachineFault> {
        let end = loop {
            let Some(entry) = run.next_entry(slice) else {
                break self.end_after_last_entry(run)?;
            };
            let decoded = DecodedEntry::decode(&entry);
            if let Some(end) = self.end_before_entry(run, slice, &entry, &decoded)? {
                break end;
            }
            if let Some(end) = self.apply_next_entry(run, &entry, &decoded)? {
                break end;
            }
        };
        // A crash during the commit is blamed on an entry only if that entry is alone in its transaction.
        if !self.commits_singly(entry_being_applied()) {
            set_entry_being_applied(0);
        }
        let mut missing_module = None;
        match end {
            TransactionEnd::LeaveOpen => {}
            TransactionEnd::Commit => self.end_transaction(run, None)?,
            TransactionEnd::Halt(halt) => self.end_transaction(run, Some(halt))?,
            TransactionEnd::MissingModule(index, digest) => {
                self.end_transaction(run, None)?;
                missing_module = Some((index, digest));
            }
        }
        set_entry_being_applied(0);
        Ok(missing_module)
    }

    /// Decides whether the transaction is committed or left open when the batch has no further entry.
    fn end_after_last_entry(&mut self, run: &EntryRun) -> Result<TransactionEnd, MachineFault> {
        let exceeds_memory_budget = run.batch.is_some() && !self.core.database_mut()?.fits_budget();
        // The entry that ends the reuse of instances is proposed only at a commit, so that commit must not wait.
        let must_commit =
            run.should_commit() || self.reuse.must_end() || self.core.wal_awaits_commit() || exceeds_memory_budget;
        Ok(if must_commit { TransactionEnd::Commit } else { TransactionEnd::LeaveOpen })
    }

    /// Decides whether the transaction must end before `entry`, which is the next one. `None` if the entry can be
    /// applied now. Also records the entry as the one that is being applied, for the report of a crash.
    fn end_before_entry(
        &mut self,
        run: &mut EntryRun,
        slice: &TimeSlice,
        entry: &Entry,
        decoded: &DecodedEntry,
    ) -> Result<Option<TransactionEnd>, MachineFault> {
        if decoded.body().is_some_and(|body| self.stop_before_long_entry(run, slice, entry.index, body)) {
            return Ok(Some(TransactionEnd::Commit));
        }
        let now = run.batch.as_ref().map_or(self.core.committed(), Batch::state);
        check_no_gap(entry.index, now.meta.applied + 1)?;
        set_entry_being_applied(entry.index);
        if run.batch.is_some() && decoded.body().is_some_and(begins_a_transaction) {
            return Ok(Some(TransactionEnd::Commit));
        }
        let DecodedEntry::Command(command) = decoded else { return Ok(None) };
        if let Some(halt) = self.core.halt_before_entry(now, command, &entry.data)? {
            return Ok(Some(TransactionEnd::Halt(halt)));
        }
        if let Some(body) = &command.body
            && let Some(digest) = self.core.missing_module_for(body)?
        {
            return Ok(Some(TransactionEnd::MissingModule(entry.index, digest)));
        }
        Ok(None)
    }

    /// Applies `entry`, and begins a transaction for it if none is open. Returns how the transaction must end now;
    /// `None` if it can go on with the run's next entry.
    fn apply_next_entry(
        &mut self,
        run: &mut EntryRun,
        entry: &Entry,
        decoded: &DecodedEntry,
    ) -> Result<Option<TransactionEnd>, MachineFault> {
        let replaces_data = decoded.body().is_some_and(replaces_the_data);
        let mut batch = match run.batch.take() {
            Some(batch) => batch,
            None => {
                self.core.enforce_foreign_keys(!replaces_data)?;
                self.core.begin()?
            }
        };
        let abort_cause = match self.apply_entry(&mut batch, entry, decoded, None) {
            Ok(EntryResult::Done(outcome)) => {
                // A change of this record counts as one of the schema, so it is committed below, and never replayed.
                if self.core.database_mut()?.review_duplicates()? {
                    batch.mark_new_warning();
                }
                // Commit where reused instances were not trusted with an entry, before a halt, and where foreign keys
                // must be turned on again.
                let ends_transaction =
                    self.reuse.needs_commit_after(entry.index) || batch.is_halting() || replaces_data;
                run.record(batch, entry, decoded.body(), outcome);
                // Commit also after a change of the schema: in such a transaction, SQLite reads the whole schema again
                // after each undone entry.
                let must_commit =
                    ends_transaction || self.commits_singly(entry.index) || self.core.database()?.has_changed_schema();
                return Ok(must_commit.then_some(TransactionEnd::Commit));
            }
            Ok(EntryResult::Aborted(rejection)) => AbortCause::Rejection(rejection),
            Ok(EntryResult::AbortedByReuse) => AbortCause::ReusedInstance,
            Err(fault) if fault.kind == FaultKind::Oversized => AbortCause::Oversized,
            Err(fault) if fault.is_inconsistency => AbortCause::Inconsistency(fault),
            Err(fault) => return Err(fault),
        };
        self.recover_from_abort(run, batch, entry, decoded, abort_cause)
    }

    /// After `entry` has cost the transaction, applies the entries before it again in a new one, and then deals with
    /// `entry`. Returns how the new transaction must end now; `None` if it can go on with the run's next entry.
    fn recover_from_abort(
        &mut self,
        run: &mut EntryRun,
        mut batch: Batch,
        entry: &Entry,
        decoded: &DecodedEntry,
        cause: AbortCause,
    ) -> Result<Option<TransactionEnd>, MachineFault> {
        let (earlier_entries, first_outcomes) = run.transaction_entries();
        if !self.replay(&mut batch, earlier_entries, first_outcomes, entry.index)? {
            // A reused instance had other outcomes. The run starts over from the transaction's first entry, with fresh
            // instances.
            run.restart_transaction(batch);
            return Ok(None);
        }
        match cause {
            AbortCause::Rejection(rejection) => {
                // The entry's instance is lost, as on a replica whose transaction began with this entry.
                batch.discard_instance();
                // The entry is recorded as failed, without being run again.
                self.apply_entry(&mut batch, entry, decoded, Some(&rejection))?;
                run.record(batch, entry, decoded.body(), Err(rejection));
                Ok(Some(TransactionEnd::Commit))
            }
            // The entry has no outcome yet, so it is the next one again. This time a fresh instance runs it.
            AbortCause::ReusedInstance => {
                run.batch = Some(batch);
                Ok(None)
            }
            AbortCause::Oversized => {
                run.batch = Some(batch);
                Ok(Some(TransactionEnd::Halt(CrashHalt::oversized(entry.index, "NAME").into())))
            }
            AbortCause::Inconsistency(fault) => {
                let halt = self.recover_from_inconsistency(run, &mut batch, entry.index, &fault)?;
                run.batch = Some(batch);
                Ok(Some(halt.map_or(TransactionEnd::Commit, TransactionEnd::Halt)))
            }
        }
    }

    /// Whether the entry at `index` gets a transaction of its own, so that a crash in the commit can be blamed on it.
    fn commits_singly(&self, index: Index) -> bool {
        index <= self.core.options().commits_singly_through
    }

    /// Commits the open transaction, if there is one, and halts the machine if it has to.
    fn end_transaction(&mut self, run: &mut EntryRun, mut halting: Option<Halt>) -> Result<(), MachineFault> {
        if let Some(batch) = run.take_transaction() {
            halting = self.commit(batch)?.map(Halt::from).or(halting);
            self.core.enforce_foreign_keys(true)?;
        }
        if let Some(halt) = halting {
            self.halt(halt);
        }
        Ok(())
    }

    /// Halts the machine, so that it applies no further entry, and logs why.
    fn halt(&mut self, halt: Halt) {
        let index = self.visible_index() + 1;
        match &halt.waits_for {
            Some(reason) if reason.is_engine() => {
                tracing::info!(index, why = halt.why, "the machine waits for a change of the engine");
            }
            _ => tracing::error!(index, why = halt.why, "the machine has halted"),
        }
        self.core.halt(halt);
    }

    /// Commits the transaction, then does what it has queued. Returns why the machine halts; `None` if it does not.
    fn commit(&mut self, mut batch: Batch) -> Result<Option<String>, MachineFault> {
        if self.core.options().failpoint.is_some() {
            Failpoint::check_commit();
        }
        if let Some(end) = self.reuse.commit() {
            batch.propose_after_commit(Body::EndReuse(end));
        }
        self.recorder.before_commit();
        let PostCommitActions {
            completed_modules: completed,
            removed_modules: removed,
            may_have_unneeded_states: states_left,
            halting,
        } = self.core.commit(batch)?;
        if states_left || !completed.is_empty() || !removed.is_empty() {
            self.core.publish_modules(catalog::digests(self.core.conn()?)?)?;
        }
        if self.core.options().forgets_modules {
            removed.iter().for_each(|digest| self.core.compiler().forget(digest));
        }
        for digest in completed {
            if self.core.compiler().is_ready(&digest) {
                continue;
            }
            // If its file is lost or damaged, only the activation waits for another one.
            if let Ok(bytes) = self.core.module_bytes(&digest) {
                self.core.compiler().prepare_in_background(digest, bytes);
            }
        }
        if states_left {
            self.core.remove_old_states()?;
        }
        Ok(halting)
    }
}

/// Fails unless the entry at `index` is the `expected` next one.
fn check_no_gap(index: Index, expected: Index) -> Result<(), MachineFault> {
    if index == expected {
        return Ok(());
    }
    Err(MachineFault::new(format!(
        "entry {index} was passed to the machine, but entry {expected} is next: the log has a gap"
    )))
}
