//! Applies the entries that concern the module's own calls: their results, their routes, and their cancellation.
//!
//! A result counts only if its call is pending, and its entry removes the call. So it is applied once, however many
//! leaders propose it. If its handler fails, it is kept, and retried like an alarm.
//!
//! A part of a response takes the same way to the handler, but leaves its call pending.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{CallAbort, MachineFault, Outcome};
use telegraft_proto::{
    internal::{AmendCalls, EndCalls, EndedCall, SetRoute, command::Body},
    v1::{CallError, CallResult, CallState, ChangedCalls, OutgoingCall, ResponsePosition, call_result},
};

use super::outputs::CallOutput;
use crate::{
    core::{
        Core,
        batch::{Batch, MemoryState},
    },
    state::{
        attempts::Attempts,
        calls::{Calls, list::CallFilter, parts::is_next_part, pending::stream_of, results::UnhandledResult},
        published::CallChange,
    },
};

/// Maximum number of calls that one entry of an operator changes.
const CHANGED_MAX: usize = 1_000;
/// The gRPC code of a canceled call. Handlers get the code and the message, so changing either changes results.
const CANCELED_CODE: u32 = 1;
const CANCELED_MESSAGE: &str = "an operator has canceled the call";
const CANCELED_BY_MODULE_MESSAGE: &str = "the module has canceled the call";
/// The same for a call whose handler has failed on a part of the response.
const ABORTED_CODE: u32 = 10;
const ABORTED_MESSAGE: &str = "the handler has failed on a part of the response";

impl Core {
    /// Creates the tables for calls, unless they exist.
    pub(super) fn create_call_tables(&mut self, batch: &mut Batch) -> Result<(), MachineFault> {
        if !batch.state().calls.has_tables {
            batch.calls_mut().create(self.conn()?)?;
            self.database_mut()?.host_schema_changed();
        }
        Ok(())
    }

    /// Creates the tables for the machines at the other ends of streams, unless they exist.
    pub(super) fn create_peer_tables(&mut self, batch: &mut Batch) -> Result<(), MachineFault> {
        if !batch.state().calls.has_peer_tables {
            batch.calls_mut().create_peer_tables(self.conn()?)?;
            self.database_mut()?.host_schema_changed();
        }
        Ok(())
    }

    /// Records which machine has answered a call. Does nothing for an HTTP call, or if the entry does not name the
    /// receiver, as before feature level 11.
    fn note_answer(&mut self, batch: &mut Batch, call: &OutgoingCall, ended: &EndedCall) -> Result<(), MachineFault> {
        let Some(stream) = stream_of(call) else { return Ok(()) };
        if ended.receiver == 0 {
            return Ok(());
        }
        self.create_peer_tables(batch)?;
        Calls::note_answer(self.conn()?, stream, ended.receiver, call.id)
    }

    /// Stores the calls of an entry that has succeeded, and ends those that it has canceled.
    pub(super) fn store_calls(&mut self, batch: &mut Batch, outputs: Vec<CallOutput>) -> Result<(), MachineFault> {
        for output in outputs {
            match output {
                CallOutput::Make(mut call) => {
                    self.create_call_tables(batch)?;
                    batch.calls_mut().insert(self.conn()?, &mut call)?;
                    self.announce_call(batch, CallChange::Made(Arc::from(call)));
                }
                CallOutput::Cancel(name) => self.cancel_named_calls(batch, &name)?,
            }
        }
        Ok(())
    }

    /// Ends the pending calls to which the module has given this name.
    fn cancel_named_calls(&mut self, batch: &mut Batch, name: &str) -> Result<(), MachineFault> {
        if !batch.state().calls.has_tables {
            return Ok(());
        }
        if !batch.state().calls.has_name_index {
            batch.calls_mut().create_name_index(self.conn()?)?;
            self.database_mut()?.host_schema_changed();
        }
        for id in Calls::ids_with_name(self.conn()?, name)? {
            self.cancel_call(batch, id, CANCELED_BY_MODULE_MESSAGE)?;
        }
        Ok(())
    }

    /// The result that the entry `body`, at the time `now_us`, passes to the module's handler. `None` if the entry runs
    /// no handler.
    ///
    /// Two entries do: `HandleResult` takes the earliest stored result that is due, and an `EndCalls` that ends exactly
    /// one call runs that call's handler at once.
    pub(super) fn result_to_handle(
        &self,
        now: &MemoryState,
        body: &Body,
        now_us: u64,
    ) -> Result<Option<UnhandledResult>, MachineFault> {
        match body {
            Body::HandleResult(_) => now.calls.due_result(self.conn()?, now_us),
            Body::EndCalls(EndCalls { calls }) => match calls.as_slice() {
                [only] => Ok(self.resolve_ended_call(now, only)?.filter(|ended| !ended.call.handler.is_empty())),
                _ => Ok(None),
            },
            _ => Ok(None),
        }
    }

    /// If the open entry runs a handler, removes the pending call or the stored result, and returns what the handler
    /// gets. The removal comes first, so that the handler may use the room that it frees under the limit of the data.
    /// For a part of a response, nothing is removed.
    pub(super) fn begin_result(
        &mut self,
        batch: &mut Batch,
        body: &Body,
    ) -> Result<Option<UnhandledResult>, MachineFault> {
        let Some(result) = self.result_to_handle(batch.state(), body, batch.meta().time_us)? else { return Ok(None) };
        if result.is_part() {
            return Ok(Some(result));
        }
        if let Body::EndCalls(EndCalls { calls }) = body {
            calls.iter().try_for_each(|only| self.note_answer(batch, &result.call, only))?;
            self.remove_call(batch, &result.call)?;
        } else {
            let grown = batch.calls_mut().remove_result(self.conn()?, result.call.id)?;
            batch.grow_data(grown);
        }
        Ok(Some(result))
    }

    /// Completes an entry that has run a handler with this `outcome`. If the handler has failed, the result is stored
    /// for another attempt, or parked. Returns the entry's outcome: the handler's rejection, or the call's number as
    /// the reply.
    pub(super) fn end_result(
        &mut self,
        batch: &mut Batch,
        result: UnhandledResult,
        outcome: Outcome,
    ) -> Result<Outcome, MachineFault> {
        let index = batch.meta().applied;
        let call = result.call.id;
        if let call_result::Outcome::Part(part) = &result.outcome {
            let offset = result.position.offset.saturating_add(part.len() as u64);
            let next_part = ResponsePosition { offset, ..result.position };
            return self.end_part(batch, result.call, next_part, outcome);
        }
        let Err(rejection) = outcome else { return Ok(Ok(call.to_string().into())) };
        let attempts = Attempts::after_failure(result.failures, batch.meta().time_us, &rejection);
        let grown = batch.calls_mut().keep_result(self.conn()?, result, &attempts)?;
        batch.grow_data(grown);
        if attempts.is_parked() {
            // The reason is the machine's data, which the host's own lines must not have.
            let why = attempts.failure;
            tracing::warn!(target: "telegraft::guest", index, call, why, "the handler of a result has failed too often, and it is parked");
        }
        Ok(Err(rejection))
    }

    /// Like [`Self::end_result`], for a part of a response. If the handler has failed, the call ends with a failure:
    /// later parts would leave a gap, and another attempt would pay for a response on which the handler fails again.
    fn end_part(
        &mut self,
        batch: &mut Batch,
        call: OutgoingCall,
        next_part: ResponsePosition,
        outcome: Outcome,
    ) -> Result<Outcome, MachineFault> {
        if outcome.is_err() {
            let error = CallError { code: ABORTED_CODE, message: ABORTED_MESSAGE.to_owned(), may_have_arrived: true };
            self.end_call(batch, UnhandledResult::failure(call, error))?;
            return Ok(outcome);
        }
        let reply = call.id.to_string();
        // The handler may have canceled its own call.
        if let Some(call) = batch.state().calls.read_without_body(self.conn()?, call.id)? {
            let grown = Calls::set_next_part(self.conn()?, call, next_part)?;
            batch.grow_data(grown);
        }
        Ok(Ok(reply.into()))
    }

    /// Ends calls without running a handler in this entry. If a call has a handler, its result is stored and is due at
    /// once. Failures are logged in one line.
    pub(super) fn end_calls(&mut self, batch: &mut Batch, end: &EndCalls) -> Result<Bytes, CallAbort> {
        let mut failures = Vec::new();
        for ended_call in &end.calls {
            if ended_call.begun_attempt != 0 {
                self.record_attempt(batch, ended_call)?;
                continue;
            }
            let Some(result) = self.resolve_ended_call(batch.state(), ended_call)? else { continue };
            match &result.outcome {
                // A part counts only in an entry of its own.
                call_result::Outcome::Part(_) => continue,
                call_result::Outcome::Failure(error) => {
                    failures.push((result.call.destination(), error.message.clone()))
                }
                call_result::Outcome::Response(response) if response.status >= 300 => {
                    failures.push((result.call.destination(), format!("the status is {}", response.status)));
                }
                _ => {}
            }
            self.note_answer(batch, &result.call, ended_call)?;
            self.end_call(batch, result)?;
        }
        if let Some((destination, why)) = failures.first() {
            let index = batch.meta().applied;
            let count = failures.len();
            tracing::warn!(target: "telegraft::guest", index, count, destination, why, "calls without a handler have failed");
        }
        Ok(Bytes::new())
    }

    /// Records that a sender begins an attempt, unless the call has ended, or another sender has had that attempt.
    fn record_attempt(&mut self, batch: &mut Batch, begun: &EndedCall) -> Result<(), MachineFault> {
        let id = CallResult::decode(begun.result.clone()).map_or(0, |result| result.id);
        let number = begun.begun_attempt;
        let call = batch.state().calls.read_without_body(self.conn()?, id)?;
        let Some(call) = call.filter(|call| call.begun_attempts < number) else { return Ok(()) };
        let grown = Calls::change(self.conn()?, call, |call| call.begun_attempts = number)?;
        batch.grow_data(grown);
        self.announce_call(batch, CallChange::AttemptBegun { id, number, sender_index: begun.sender_index });
        Ok(())
    }

    /// Joins a result that a leader has proposed with its pending call. `None` if the result must be ignored: it is
    /// malformed, the call is no longer pending, the call failed for lack of a route and has one by now, or the result
    /// does not fit the parts that the handler has had.
    fn resolve_ended_call(
        &self,
        now: &MemoryState,
        ended: &EndedCall,
    ) -> Result<Option<UnhandledResult>, MachineFault> {
        let Ok(CallResult { id, outcome: Some(mut outcome), offset, .. }) = CallResult::decode(ended.result.clone())
        else {
            return Ok(None);
        };
        let Some(call) = now.calls.read_without_body(self.conn()?, id)? else { return Ok(None) };
        if ended.lacks_route
            && let Some(stream) = stream_of(&call)
            && let call_result::Outcome::Failure(error) = &mut outcome
        {
            let route = Calls::route(self.conn()?, stream)?;
            if route.receiver != 0 {
                return Ok(None);
            }
            error.may_have_arrived = now.calls.may_have_arrived(id, route);
        }
        let position = ResponsePosition { sender_index: ended.sender_index, attempt: ended.attempt, offset };
        let result = UnhandledResult { call, outcome, failures: 0, position };
        if (result.is_part() || offset > 0) && !is_next_part(&result.call, position) {
            return Ok(None);
        }
        Ok(Some(result))
    }

    /// Removes a pending call. If the call has a handler, stores its result, which is due at once.
    fn end_call(&mut self, batch: &mut Batch, result: UnhandledResult) -> Result<(), MachineFault> {
        self.remove_call(batch, &result.call)?;
        if !result.call.handler.is_empty() {
            let attempts = Attempts::first_due_at(batch.meta().time_us);
            let grown = batch.calls_mut().keep_result(self.conn()?, result, &attempts)?;
            batch.grow_data(grown);
        }
        Ok(())
    }

    /// Removes a pending call, and tells the leader's sender that it has ended.
    fn remove_call(&mut self, batch: &mut Batch, call: &OutgoingCall) -> Result<(), MachineFault> {
        let grown = batch.calls_mut().remove(self.conn()?, call)?;
        batch.grow_data(grown);
        self.announce_call(batch, CallChange::Ended(call.id));
        Ok(())
    }

    /// Applies a leader's change of a stream's route. An outdated or early change has no effect.
    pub(super) fn set_route(&mut self, batch: &Batch, set: &SetRoute) -> Result<Bytes, CallAbort> {
        if let Some(route) = batch.state().calls.set_route(self.conn()?, set)? {
            self.announce_call(batch, CallChange::Routed(set.stream, route));
        }
        Ok(Bytes::new())
    }

    /// Applies an operator's entry that retries or cancels the selected calls and results. `origin` is that of the
    /// command. The reply says how many were selected.
    pub(super) fn amend_calls(
        &mut self,
        batch: &mut Batch,
        amend: &AmendCalls,
        origin: u64,
    ) -> Result<Bytes, CallAbort> {
        let meta = *batch.meta();
        let state = CallState::try_from(amend.state).unwrap_or_default();
        let filter = CallFilter { id: amend.id, state, destination: amend.destination.clone() };
        // A retry of pending calls changes no row.
        let limit = if state == CallState::Pending && !amend.cancel { usize::MAX } else { CHANGED_MAX };
        let selected = batch.state().calls.select(self.conn()?, &filter, 0, limit)?;
        for &(id, state) in &selected {
            match (state, amend.cancel) {
                (CallState::Pending, true) => {
                    batch.calls_mut().adopt_origin(origin, &meta);
                    self.cancel_call(batch, id, CANCELED_MESSAGE)?;
                }
                // The leader sends these again when it hears the announcement below.
                (CallState::Pending, false) => {}
                (_, true) => {
                    let grown = batch.calls_mut().remove_result(self.conn()?, id)?;
                    batch.grow_data(grown);
                }
                (_, false) => batch.calls_mut().resume_result(self.conn()?, id, meta.time_us)?,
            }
        }
        if !amend.cancel && selected.iter().any(|(_, state)| *state == CallState::Pending) {
            self.announce_call(batch, CallChange::RetryRequested(filter.id, filter.destination));
        }
        Ok(changed_calls_reply(selected.len() as u64))
    }

    /// Ends a pending call with the failure "canceled". Its handler is told whether the call may have arrived
    /// nevertheless.
    fn cancel_call(&mut self, batch: &mut Batch, id: u64, message: &str) -> Result<(), MachineFault> {
        let conn = self.conn()?;
        let calls = &batch.state().calls;
        let Some(call) = calls.read_without_body(conn, id)? else { return Ok(()) };
        let route = stream_of(&call).map(|stream| Calls::route(conn, stream)).transpose()?;
        let may_have_arrived = route.is_none_or(|route| calls.may_have_arrived(id, route));
        let error = CallError { code: CANCELED_CODE, message: message.to_owned(), may_have_arrived };
        self.end_call(batch, UnhandledResult::failure(call, error))
    }

    /// Applies an operator's release of a held machine: its calls may be sent for as long as the machine has this
    /// `origin`. The reply is the number of pending calls.
    pub(super) fn release_calls(&mut self, batch: &mut Batch, origin: u64) -> Result<Bytes, CallAbort> {
        self.create_call_tables(batch)?;
        let meta = *batch.meta();
        batch.calls_mut().release(self.conn()?, origin, &meta)?;
        self.announce_call(batch, CallChange::Released);
        Ok(changed_calls_reply(batch.state().calls.totals.pending))
    }
}

fn changed_calls_reply(changed: u64) -> Bytes {
    ChangedCalls { changed, index: 0 }.encode_to_vec().into()
}
