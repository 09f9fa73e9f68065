//! What a [`TestMachine`](super::TestMachine) keeps of its calls: those without a result, and those whose handler has
//! failed.

use std::collections::BTreeMap;

use super::live::next_attempt_us;
use crate::{
    CallError, Code, Failure,
    calls::{CallResult, Outcome},
    cancellation::NAME_HEADER,
    sqlite::outputs::{CallOutput, Callee, OutgoingCall},
};

/// A call whose result has not been applied.
#[derive(Clone, Debug)]
pub struct PendingCall {
    /// The call's number, which rises in its machine.
    pub id: u64,
    /// What is called.
    pub callee: Callee,
    /// The name of the handler, if the call has one.
    pub handler: Option<String>,
    /// The encoded value for the handler.
    pub value: Vec<u8>,
    /// The time of the write that has made the call.
    pub time_us: u64,
    /// Set if the call has a result, on which its handler has failed. A canceled call has it too, with 0 failures,
    /// until time passes and its handler runs.
    pub failed: Option<FailedHandler>,
}

/// The attempts of a handler, which have all failed.
#[derive(Clone, Debug)]
pub struct FailedHandler {
    /// Their number.
    pub failures: u32,
    /// Why the last one failed.
    pub failure: Failure,
    /// The time of the next attempt; `None` if the result is parked.
    pub due_us: Option<u64>,
    outcome: Outcome,
}

/// The pending calls of a machine.
#[derive(Default)]
pub(super) struct PendingCalls {
    pub pending: BTreeMap<u64, PendingCall>,
    /// By a call's number: how many bytes of the response its handler has had in parts. This is not a field of
    /// [`PendingCall`], because users' tests may list all of those.
    pub offsets: BTreeMap<u64, u64>,
    last_id: u64,
    /// The time and the number of each result that is applied again.
    due: Vec<(u64, u64)>,
}

impl PendingCalls {
    /// Keeps the calls of an entry that has succeeded, and ends those that it has canceled.
    pub(super) fn commit(&mut self, time_us: u64, outputs: Vec<CallOutput>) {
        for output in outputs {
            match output {
                CallOutput::Make(call) => {
                    let OutgoingCall { callee, handler, value } = *call;
                    self.last_id += 1;
                    let id = self.last_id;
                    self.pending.insert(id, PendingCall { id, callee, handler, value, time_us, failed: None });
                }
                CallOutput::Cancel(name) => self.cancel(&name, time_us),
            }
        }
    }

    /// Ends the unanswered calls with this name. As on a host, their handlers are due at once, in entries of their own.
    fn cancel(&mut self, name: &str, time_us: u64) {
        const MESSAGE: &str = "the module has canceled the call";
        self.pending.retain(|id, call| {
            let has_name = matches!(&call.callee, Callee::Http(request) if request.header(NAME_HEADER) == Some(name));
            if !has_name || call.failed.is_some() {
                return true;
            }
            if call.handler.is_none() {
                return false;
            }
            let error = CallError { code: Code::Cancelled, message: MESSAGE.to_owned(), may_have_arrived: true };
            let failure = Failure::aborted(MESSAGE);
            call.failed = Some(FailedHandler { failures: 0, failure, due_us: Some(time_us), outcome: error.into() });
            self.due.push((time_us, *id));
            true
        });
    }

    /// The call with this number, if it has no result yet.
    pub(super) fn unanswered(&self, id: u64) -> Option<&PendingCall> {
        self.pending.get(&id).filter(|call| call.failed.is_none())
    }

    /// The time of the next attempt of a handler.
    pub(super) fn next_due_us(&self) -> Option<u64> {
        self.due.iter().min().map(|(due_us, _)| *due_us)
    }

    /// Removes the call whose handler is tried next, and returns it with its result.
    pub(super) fn take_next(&mut self) -> Option<(PendingCall, Outcome)> {
        let next = *self.due.iter().min()?;
        self.due.retain(|due| *due != next);
        let call = self.pending.remove(&next.1)?;
        let outcome = call.failed.as_ref()?.outcome.clone();
        Some((call, outcome))
    }

    /// Puts back a call whose handler has failed at `time_us`.
    pub(super) fn postpone(&mut self, mut call: PendingCall, outcome: Outcome, time_us: u64, failure: Failure) {
        let failures = call.failed.map_or(0, |failed| failed.failures) + 1;
        let due_us = next_attempt_us(time_us, failures);
        self.due.extend(due_us.map(|due_us| (due_us, call.id)));
        call.failed = Some(FailedHandler { failures, failure, due_us, outcome });
        self.pending.insert(call.id, call);
    }

    /// The command for a call's handler; `None` if the call has none.
    pub(super) fn command_for_handler(&self, call: &PendingCall, outcome: &Outcome) -> Option<CallResult> {
        let handler = call.handler.clone()?;
        let offset = self.offsets.get(&call.id).copied().unwrap_or(0);
        Some(CallResult { handler, value: call.value.clone(), outcome: Some(outcome.clone()), offset })
    }
}
