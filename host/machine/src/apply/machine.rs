//! [`SqliteMachine`], the writing half of a machine, and its methods outside of the port.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use parking_lot::Mutex;
use telegraft_ports::{Digest, MachineFault, WaitReason};
use telegraft_proto::{
    internal::command::Body,
    v1::{Alarm, CallResult},
};
use telegraft_raft::{Entry, Index, Snapshot};
use telegraft_sqlite::{Database, TableChanges, Trace};
use telegraft_wasm::Cost;

use super::{entry::DecodedEntry, open::EntryRun, reuse_tracker::ReuseTracker};
use crate::{
    core::{Core, Halt},
    engine_rules::EngineRules,
    outcomes::{files::OutcomeFolder, recorder::OutcomeRecorder},
    read::short::ShortReads,
    snapshots::restore::RestoreStep,
    state::session_request::session_request,
};

/// The writing half of a machine: applies entries. Owned by one thread.
pub struct SqliteMachine {
    pub(super) core: Core,
    /// The rules of the engine under whose name the machine is open. That is this program's engine, except when a
    /// restore replays the archive of another one.
    pub(super) rules: EngineRules,
    pub(super) recorder: OutcomeRecorder,
    pub(super) reuse: ReuseTracker,
    /// The entry at which the last batch has stopped for lack of a module, and that module.
    pub(super) missing_module: Option<(Index, Digest)>,
    /// The newest [long](super::long) entry before which a batch has ended, or 0.
    pub(super) long_entry: Index,
    /// The transaction that is left open for the next entries.
    pub(super) open_run: Option<EntryRun>,
    pub(super) short_reads: Arc<Mutex<ShortReads>>,
    /// The entries of the last batch that a session has answered, each with the entry of its first attempt.
    pub(super) retries: BTreeMap<Index, Index>,
}

impl SqliteMachine {
    pub(crate) fn new(core: Core, short_reads: Arc<Mutex<ShortReads>>) -> SqliteMachine {
        // Copies and trials have no host, and nobody archives their entries.
        let outcomes = core.options().host.is_some().then(|| OutcomeFolder::new(core.dir()));
        SqliteMachine {
            rules: EngineRules::of(&core.options().engine),
            recorder: OutcomeRecorder::new(outcomes),
            core,
            reuse: ReuseTracker::default(),
            missing_module: None,
            long_entry: 0,
            open_run: None,
            short_reads,
            retries: BTreeMap::new(),
        }
    }

    /// The machine's state in this process, read-only.
    pub(crate) fn core(&self) -> &Core {
        &self.core
    }

    /// What makes the records of the applied entries.
    pub(crate) fn recorder_mut(&mut self) -> &mut OutcomeRecorder {
        &mut self.recorder
    }

    /// Starts or stops measuring calls: their cost, and the rows that they change.
    pub fn measure(&mut self, on: bool) {
        self.core.costs().set_enabled(on);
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
    pub(crate) fn first_entry_of_request(&self, next: &Entry) -> Option<Index> {
        let DecodedEntry::Command(command) = DecodedEntry::decode(next) else { return None };
        self.core.first_entry_of_request(next.index, &session_request(&command, command.body.as_ref()?).ok()??)
    }

    /// The alarm that the entry `next` would fire. Looks at the last commit, so no transaction may be open.
    pub(crate) fn alarm_fired_by(&self, next: &Entry) -> Result<Option<Alarm>, MachineFault> {
        let now = self.core.committed();
        match DecodedEntry::decode(next) {
            DecodedEntry::Command(command) if matches!(command.body, Some(Body::FireAlarm(_))) => {
                now.live.due_alarm(self.core.conn()?, command.time_us.max(now.meta.time_us))
            }
            _ => Ok(None),
        }
    }

    /// The result that the entry `next` would pass to a handler. Looks at the last commit, so no transaction may be
    /// open.
    pub(crate) fn result_handled_by(&self, next: &Entry) -> Result<Option<CallResult>, MachineFault> {
        let DecodedEntry::Command(command) = DecodedEntry::decode(next) else { return Ok(None) };
        let now = self.core.committed();
        let Some(body) = &command.body else { return Ok(None) };
        Ok(self.core.result_to_handle(now, body, command.time_us.max(now.meta.time_us))?.map(|ended| ended.result()))
    }

    /// Stops computing the effect digest, so that a benchmark can measure its cost. The logical size of the data is not
    /// updated either, so the machine cannot be used for anything else.
    #[doc(hidden)]
    pub fn without_effect_digest(&mut self) {
        self.core.leave_digest_out();
    }

    /// Sets the machine's applied index back to `to`, so that the next entries keep their own indexes. Only for trials.
    pub(crate) fn rewind_applied_index(&mut self, to: Index) {
        self.core.rewind_applied_index(to);
    }

    /// Halts a machine that has lost its data, until it gets another host's state: its log no longer has the entries
    /// after [`applied_index`](telegraft_ports::Machine::applied_index).
    pub fn await_data(&mut self) {
        let waits_for = WaitReason::Data;
        self.core.halt(Halt { why: waits_for.to_string(), waits_for: Some(waits_for), needed_bytes: 0 });
    }

    /// Replaces the state by a snapshot, and calls `watch` after each step.
    pub(crate) fn restore_watched(
        &mut self,
        snapshot: &Snapshot,
        watch: impl FnMut(RestoreStep, &Path),
    ) -> Result<(), MachineFault> {
        self.core.restore(snapshot, watch)
    }
}
