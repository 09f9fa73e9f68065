//! [`SqliteMachine`], the writing half of a machine, and its methods outside of the port.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use parking_lot::Mutex;
use telegraft_ports::{Digest, MachineFault, WaitsFor};
use telegraft_proto::{
    internal::command::Body,
    v1::{Alarm, CallResult},
};
use telegraft_raft::{Entry, Index, Snapshot};
use telegraft_sqlite::{Database, TableChanges, Trace};
use telegraft_wasm::Cost;

use super::{
    entry::{Decoded, request},
    open::Run,
    reuse::Reuse,
};
use crate::{
    core::{Core, Halt},
    read::short::ShortReads,
    snapshots::restore::Step,
};

/// The writing half of a machine: applies entries. Owned by one thread.
pub struct SqliteMachine {
    pub(super) core: Core,
    pub(super) reuse: Reuse,
    /// The entry at which the last batch has stopped for lack of a module, and that module.
    pub(super) missing: Option<(Index, Digest)>,
    /// The newest [long](super::long) entry before which a batch has ended, or 0.
    pub(super) long: Index,
    /// The transaction that is left open for the next entries.
    pub(super) open: Option<Run>,
    pub(super) short_reads: Arc<Mutex<ShortReads>>,
}

impl SqliteMachine {
    pub(crate) fn new(core: Core, short_reads: Arc<Mutex<ShortReads>>) -> SqliteMachine {
        SqliteMachine { core, reuse: Reuse::default(), missing: None, long: 0, open: None, short_reads }
    }

    /// The machine's state in this process, read-only.
    pub(crate) fn core(&self) -> &Core {
        &self.core
    }

    /// Starts or stops measuring calls: their cost, and the rows that they change.
    pub fn measure(&mut self, on: bool) {
        self.core.costs().keep(on);
        if let Ok(database) = self.core.database() {
            database.effects().count_tables(on);
        }
    }

    /// Takes the costs of the calls since the last time this was called, each with the index of its entry. A call that
    /// ran twice is listed twice. Empty unless calls are [measured](SqliteMachine::measure).
    pub fn take_costs(&mut self) -> Vec<(Index, Cost)> {
        self.core.costs().take()
    }

    /// Takes the numbers of rows that calls have changed since the last time this was called, by table. Includes
    /// changes that were undone.
    pub fn take_table_changes(&mut self) -> BTreeMap<String, TableChanges> {
        self.core.database().map(|database| database.effects().take_tables()).unwrap_or_default()
    }

    /// Traces the calls from here on. Only for trials, like the next three methods.
    pub(crate) fn begin_trace(&mut self) -> Result<(), MachineFault> {
        self.core.database_mut().map(Database::begin_trace)
    }

    /// Returns the trace of the newest call.
    pub(crate) fn end_trace(&mut self) -> Result<Trace, MachineFault> {
        self.core.database_mut().map(Database::end_trace)
    }

    /// The earlier entry that has the same client and request number as `next`, if the session still remembers it.
    pub(crate) fn repeated_by(&self, next: &Entry) -> Option<Index> {
        let Decoded::Command(command) = Decoded::of(next) else { return None };
        self.core.first_of(next.index, &request(&command, command.body.as_ref()?).ok()??)
    }

    /// The alarm that the entry `next` would fire. Looks at the last commit, so no transaction may be open.
    pub(crate) fn alarm_of(&self, next: &Entry) -> Result<Option<Alarm>, MachineFault> {
        let now = self.core.committed();
        match Decoded::of(next) {
            Decoded::Command(command) if matches!(command.body, Some(Body::FireAlarm(_))) => {
                now.live.due_alarm(self.core.conn()?, command.time_us.max(now.meta.time_us))
            }
            _ => Ok(None),
        }
    }

    /// The result that the entry `next` would pass to a handler. Looks at the last commit, so no transaction may be
    /// open.
    pub(crate) fn result_of(&self, next: &Entry) -> Result<Option<CallResult>, MachineFault> {
        let Decoded::Command(command) = Decoded::of(next) else { return Ok(None) };
        let now = self.core.committed();
        let Some(body) = &command.body else { return Ok(None) };
        Ok(self.core.result_for(now, body, command.time_us.max(now.meta.time_us))?.map(|ended| ended.result()))
    }

    /// Stops computing the effect digest, so that a benchmark can measure its cost. The logical size of the data is not
    /// updated either, so the machine cannot be used for anything else.
    #[doc(hidden)]
    pub fn without_effect_digest(&mut self) {
        self.core.leave_digest_out();
    }

    /// Sets the machine's applied index back to `to`, so that the next entries keep their own indexes. Only for trials.
    pub(crate) fn set_back(&mut self, to: Index) {
        self.core.set_back(to);
    }

    /// Halts a machine that has lost its data, until it gets another host's state: its log no longer has the entries
    /// after [`applied_index`](telegraft_ports::Machine::applied_index).
    pub fn await_data(&mut self) {
        let waits_for = WaitsFor::Data;
        self.core.halt(Halt { why: waits_for.to_string(), waits_for: Some(waits_for), needed_bytes: 0 });
    }

    /// Replaces the state by a snapshot, and calls `watch` after each step.
    pub(crate) fn restore_watched(
        &mut self,
        snapshot: &Snapshot,
        watch: impl FnMut(Step, &Path),
    ) -> Result<(), MachineFault> {
        self.core.restore(snapshot, watch)
    }
}
