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
//! [`Machine::apply_ahead`] therefore leaves the transaction open for the next batch ([`open`]), within the limits of
//! the [`policy`]. Short reads run in it, [`between`] entries.

mod alarms;
pub(crate) mod between;
mod calls;
mod checkpoints;
mod deliveries;
mod entry;
mod files;
mod halt;
mod limits;
mod long;
pub(crate) mod machine;
mod open;
pub(crate) mod outputs;
pub(crate) mod policy;
mod reuse;
mod rows;
mod run;
mod settings;

use std::{ops::ControlFlow, time::Instant};

use bytes::Bytes;
use telegraft_ports::{Digest, FaultKind, Machine, MachineFault, Outcome, ReadsNeed, WaitsFor};
use telegraft_proto::internal::command::Body;
use telegraft_raft::{Entry, Index, Snapshot, SnapshotMeta};
use telegraft_sqlite::on_large_stack;

use self::{
    entry::{Decoded, begins_a_transaction, replaces_the_data},
    machine::SqliteMachine,
    open::{Run, Slice},
    reuse::audit::Applied,
};
use crate::{
    core::{Committed, Halt, batch::Batch},
    crashes::{Failpoint, Stop, entry_being_applied, set_entry_being_applied},
    modules::catalog,
};

impl Machine for SqliteMachine {
    fn applied_index(&self) -> Index {
        self.open.as_ref().and_then(Run::applied).unwrap_or_else(|| self.visible_index())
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
        let begun = Instant::now();
        self.apply_batch(entries, Some(end)).inspect(|_| self.short_reads.lock().applied(begun, Instant::now()))
    }

    fn is_next_long(&self) -> bool {
        self.long == self.applied_index() + 1
    }

    fn answer_reads(&mut self) -> Result<ReadsNeed, MachineFault> {
        self.answer_short_reads()
    }

    fn make_visible(&mut self) -> Result<(), MachineFault> {
        self.core.sound()?;
        let Some(mut run) = self.open.take() else { return Ok(()) };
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

    fn waits_for(&self) -> Option<WaitsFor> {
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

    fn missing(&self) -> Option<Digest> {
        // A snapshot may have replaced the entry.
        self.missing.filter(|(index, _)| *index > self.applied_index()).map(|(_, digest)| digest)
    }

    fn unsettled(&self) -> Option<Index> {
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
    fn apply_batch(&mut self, entries: &[Entry], end: Option<Instant>) -> Result<(Vec<Outcome>, bool), MachineFault> {
        self.core.sound()?;
        let _counting = self.core.keeper().file().room().count_temporary_files();
        on_large_stack(|| self.core.reopen().and_then(|()| self.apply_while_open(entries, end)))
            .inspect_err(|fault| self.core.poison(fault))
    }

    fn apply_while_open(
        &mut self,
        entries: &[Entry],
        end: Option<Instant>,
    ) -> Result<(Vec<Outcome>, bool), MachineFault> {
        let applied = self.applied_index();
        let new = entries.iter().position(|e| e.index > applied).unwrap_or(entries.len());
        let (old, new) = entries.split_at(new);
        let mut run = self.open.take().unwrap_or_default();
        let answered = run.outcomes.len();
        run.entries.extend_from_slice(new);
        let all = run.entries.len();
        self.apply_rest(&mut run, Slice::new(end, answered))?;
        let outcomes =
            old.iter().map(|_| Ok(Bytes::new())).chain(run.outcomes_from(answered)?.iter().cloned()).collect();
        self.core.tell(applied, run.batch.as_ref());
        let has_stopped = run.entries.len() < all;
        self.open = run.left_open();
        Ok((outcomes, has_stopped))
    }

    /// Applies the entries that have no outcome yet, until the machine halts or lacks a module.
    fn apply_rest(&mut self, run: &mut Run, mut slice: Slice) -> Result<(), MachineFault> {
        self.missing = None;
        while run.outcomes.len() < run.entries.len() && self.core.halted().is_none() && self.missing.is_none() {
            self.missing = self.apply_transaction(run, &mut slice)?;
        }
        Ok(())
    }

    /// Rolls back the open transaction, and applies its entries again.
    fn apply_again(&mut self) -> Result<(), MachineFault> {
        let mut run = self.open.take().unwrap_or_default();
        let Some(mut batch) = run.batch.take() else { return Ok(()) };
        let through = batch.meta().applied;
        let (again, first) = run.since_begin();
        if self.replay(&mut batch, again, first, through)? {
            run.batch = Some(batch);
        } else {
            run.begin_again(batch);
            self.apply_rest(&mut run, Slice::new(None, 0))?;
        }
        self.open = run.left_open();
        Ok(())
    }

    /// Applies entries in one transaction. It is left open for more if there is no reason to commit: an entry that must
    /// begin a transaction, one that aborted it, a halt, a module that is missing, the size of the transaction, or the end of a
    /// WAL checkpoint.
    /// Returns the entry that needs a missing module, and that module.
    fn apply_transaction(&mut self, run: &mut Run, slice: &mut Slice) -> Result<Option<(Index, Digest)>, MachineFault> {
        let mut halting = None;
        let mut missing = None;
        let ends = loop {
            let Some(entry) = run.next_entry(slice) else {
                // The end of reuse is proposed at the commit.
                let is_large = run.batch.is_some() && !self.core.database_mut()?.fits_budget();
                break run.is_complete() || self.reuse.must_end() || self.core.wal_awaits_commit() || is_large;
            };
            let decoded = Decoded::of(&entry);
            if decoded.body().is_some_and(|body| self.stops_before(run, slice, entry.index, body)) {
                break true;
            }
            let now = run.batch.as_ref().map_or(self.core.committed(), Batch::now);
            check_next(entry.index, now.meta.applied + 1)?;
            set_entry_being_applied(entry.index);
            if run.batch.is_some() && decoded.body().is_some_and(begins_a_transaction) {
                break true;
            }
            if let Decoded::Command(command) = &decoded {
                halting = self.core.halts_at(now, command, &entry.data)?;
                let body = command.body.as_ref().filter(|_| halting.is_none());
                missing = Some(entry.index).zip(body.map_or(Ok(None), |body| self.core.missing_for(body))?);
                if halting.is_some() || missing.is_some() {
                    break true;
                }
            }
            let replaces = decoded.body().is_some_and(replaces_the_data);
            let mut batch = match run.batch.take() {
                Some(batch) => batch,
                None => {
                    self.core.bind_foreign_keys(!replaces)?;
                    self.core.begin()?
                }
            };
            let lost = match self.apply_entry(&mut batch, &entry, &decoded, None) {
                Ok(Applied::Done(outcome)) => {
                    // Commit where reused instances were not trusted with an entry. Commit also after a change of the
                    // schema: in such a transaction SQLite reads the whole schema again after each undone entry.
                    let settled = self.reuse.is_settled_by(entry.index) || batch.is_halting() || replaces;
                    run.record(batch, &entry, decoded.body(), outcome);
                    if settled || self.commits_singly(entry.index) || self.core.database()?.has_changed_schema() {
                        break true;
                    }
                    continue;
                }
                Err(fault) if fault.kind == FaultKind::Oversized => None,
                lost => Some(lost?),
            };
            if let ControlFlow::Break(halt) = self.recover(run, batch, (&entry, &decoded), lost)? {
                halting = halt;
                break true;
            }
        };
        self.end_entries(run, ends, halting).map(|()| missing)
    }

    /// Applies the transaction's entries again after one has lost it, or was too large for this host (`None`). Breaks if the
    /// transaction is to be committed, with the halt that follows.
    fn recover(
        &mut self,
        run: &mut Run,
        mut batch: Batch,
        (entry, decoded): (&Entry, &Decoded),
        lost: Option<Applied>,
    ) -> Result<ControlFlow<Option<Halt>>, MachineFault> {
        let (again, first) = run.since_begin();
        if !self.replay(&mut batch, again, first, entry.index)? {
            run.begin_again(batch);
            return Ok(ControlFlow::Continue(()));
        }
        if let Some(Applied::Lost(rejection)) = lost {
            // The entry's instance is lost, as on a replica whose transaction began with this entry.
            batch.discard_instance();
            self.apply_entry(&mut batch, entry, decoded, Some(&rejection))?;
            run.record(batch, entry, decoded.body(), Err(rejection));
            return Ok(ControlFlow::Break(None));
        }
        run.batch = Some(batch);
        Ok(match lost {
            Some(_) => ControlFlow::Continue(()),
            None => ControlFlow::Break(Some(Stop::oversized(entry.index, "NAME").why.into())),
        })
    }

    /// Commits if the transaction `ends`. A crash from here on is not that of an entry, unless that has the commit to itself.
    fn end_entries(&mut self, run: &mut Run, ends: bool, halting: Option<Halt>) -> Result<(), MachineFault> {
        if !self.commits_singly(entry_being_applied()) {
            set_entry_being_applied(0);
        }
        if ends {
            self.end_transaction(run, halting)?;
        }
        set_entry_being_applied(0);
        Ok(())
    }

    fn commits_singly(&self, index: Index) -> bool {
        index <= self.core.options().commits_singly_through
    }

    /// Commits the open transaction, if there is one, and halts the machine if it has to.
    fn end_transaction(&mut self, run: &mut Run, mut halting: Option<Halt>) -> Result<(), MachineFault> {
        if let Some(batch) = run.end() {
            halting = self.commit(batch)?.map(Halt::from).or(halting);
            self.core.bind_foreign_keys(true)?;
        }
        if let Some(halt) = halting {
            self.halt(halt);
        }
        Ok(())
    }

    /// The machine applies nothing more.
    fn halt(&mut self, halt: Halt) {
        let index = self.visible_index() + 1;
        match &halt.waits_for {
            None => tracing::error!(index, why = halt.why, "the machine has halted"),
            Some(_) => tracing::info!(index, why = halt.why, "the machine waits for a change of the engine"),
        }
        self.core.halt(halt);
    }

    /// Commits the transaction, then does what it has queued. Returns why the machine halts; `None` if it does not.
    fn commit(&mut self, mut batch: Batch) -> Result<Option<String>, MachineFault> {
        if self.core.options().failpoint.is_some() {
            Failpoint::pass_commit();
        }
        if let Some(end) = self.reuse.commit() {
            batch.ask_for(Body::EndReuse(end));
        }
        let Committed { completed, removed, states_left, halting } = self.core.commit(batch)?;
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

fn check_next(index: Index, expected: Index) -> Result<(), MachineFault> {
    if index == expected {
        return Ok(());
    }
    Err(MachineFault::new(format!(
        "entry {index} was passed to the machine, but entry {expected} is next: the log has a gap"
    )))
}
