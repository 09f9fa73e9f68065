//! Explanations: one entry of the log is applied again on a copy of the state before it, with a trace of its call.

use std::sync::{Arc, mpsc};

use telegraft_ports::{Machine as _, Outcome};
use telegraft_proto::v1::{Alarm, CallResult};
use telegraft_raft::{Entry, Index, Storage};
use telegraft_sqlite::{CHANGES_PREFIX, Output, Trace};
use telegraft_wasm::{Cost, Line, watch};

use super::{
    candidate::stalled_error,
    past::retry_if_compacted,
    setup::{Trial, TrialError, check_not_stopped},
    window::read_entries,
};
use crate::state::active::ActiveModule;

/// What an entry does to the state before it.
#[derive(Debug)]
pub struct CallExplanation {
    /// The entry.
    pub entry: Entry,
    /// The oldest and the newest entry that this host can explain.
    pub reach: (Index, Index),
    /// The module that was active before the entry.
    pub module: Option<Arc<ActiveModule>>,
    /// The earlier entry with the same request of a session. Then this one is not run.
    pub repeats: Option<Index>,
    /// The alarm that the entry fires.
    pub alarm: Option<Alarm>,
    /// The result that the entry gives to a handler.
    pub result: Option<CallResult>,
    /// The statements and the outputs of the module's call. The events of the row feed come last.
    pub trace: Trace,
    /// What the module has logged.
    pub lines: Vec<Line>,
    /// The cost of the call; `None` if no module has run.
    pub cost: Option<Cost>,
    /// The entry's outcome.
    pub outcome: Outcome,
}

impl Trial<'_> {
    /// Applies the entry at `index` of `log`, which is the live machine's log, to the state before it. That is rebuilt
    /// as for [`Trial::with_state_at`].
    ///
    /// # Errors
    ///
    /// If the state cannot be rebuilt: see [`TrialError`]. An entry that is rejected is explained like any other.
    pub fn explain(&self, log: &dyn Storage, index: Index) -> Result<CallExplanation, TrialError> {
        let _span = tracing::info_span!("trial").entered();
        retry_if_compacted(|| self.explain_once(log, index))
    }

    /// Makes one attempt to explain the entry at `index`: rebuilds the state before it in a temporary folder, and
    /// applies the entry there with tracing. Fails if this host's snapshots and log do not reach the entry.
    fn explain_once(&self, log: &dyn Storage, index: Index) -> Result<CallExplanation, TrialError> {
        let reach = self.rebuildable_range(log)?;
        let oldest = reach.oldest + 1;
        let newest = reach.newest;
        if !(oldest..=newest).contains(&index) {
            return Err(TrialError::EntryNotKept { index, oldest, newest });
        }
        let entry = read_entries(log, index, index + 1)?.swap_remove(0);
        // The folder is declared first, so that it is dropped after the machine that uses it.
        let (_folder, mut machine, reader) = self.rebuild(log, reach, index - 1)?;
        check_not_stopped(self.stop)?;
        let module = reader.active();
        let repeats = machine.first_entry_of_request(&entry);
        let alarm = machine.alarm_fired_by(&entry)?;
        let result = machine.result_handled_by(&entry)?;
        let (sender, receiver) = mpsc::channel();
        reader.listen(Some(Box::new(move |range| drop(sender.send(range.entries.clone())))));
        machine.measure(true);
        machine.begin_trace()?;
        let (outcomes, seen) = watch(std::time::Duration::MAX, || machine.apply(std::slice::from_ref(&entry)));
        let outcome = outcomes?.pop().ok_or_else(|| stalled_error(&machine))?;
        let mut trace = machine.end_trace()?;
        for events in receiver.try_iter().flatten() {
            let changes = events.events.iter().filter(|event| event.topic.starts_with(CHANGES_PREFIX));
            trace.outputs.extend(
                changes.map(|event| Output::Emit { topic: event.topic.clone(), payload: event.payload.to_vec() }),
            );
        }
        // The last run counts.
        let cost = machine.take_costs().pop().map(|(_, cost)| cost);
        let reach = (oldest, newest);
        let lines = seen.lines.into();
        Ok(CallExplanation { entry, reach, module, repeats, alarm, result, trace, lines, cost, outcome })
    }
}
