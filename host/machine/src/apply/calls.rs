//! Applies the entries that concern the module's own calls: their results, their routes, and an operator's changes.
//!
//! A result counts only if its call is pending, and its entry removes the call. So it is applied once, however many leaders
//! propose it. If its handler fails, it is kept, and retried like an alarm.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{Ended, MachineFault, Outcome};
use telegraft_proto::{
    internal::{AmendCalls, EndCalls, EndedCall, SetRoute, command::Body},
    v1::{CallError, CallResult, CallState, ChangedCalls, OutgoingCall, call_result},
};

use crate::{
    core::{
        Core,
        batch::{Batch, Volatile},
    },
    state::{
        attempts::Attempts,
        calls::{Calls, list::CallFilter, pending::stream_of, results::Unhandled},
        published::CallChange,
    },
};

/// Maximum number of calls that one entry of an operator changes.
const CHANGED_MAX: usize = 1_000;
/// The gRPC code of a canceled call, and its message. Handlers get them, so both are results.
const CANCELED: (u32, &str) = (1, "an operator has canceled the call");

impl Core {
    pub(super) fn create_call_tables(&mut self, batch: &mut Batch) -> Result<(), MachineFault> {
        if !batch.now().calls.has_tables {
            batch.calls_mut().create(self.conn()?)?;
            self.database_mut()?.host_schema_changed();
        }
        Ok(())
    }

    pub(super) fn create_peer_tables(&mut self, batch: &mut Batch) -> Result<(), MachineFault> {
        if !batch.now().calls.has_peer_tables {
            batch.calls_mut().create_peer_tables(self.conn()?)?;
            self.database_mut()?.host_schema_changed();
        }
        Ok(())
    }

    /// Notes which machine has answered a call, if the entry says so.
    fn note_answer(&mut self, batch: &mut Batch, call: &OutgoingCall, ended: &EndedCall) -> Result<(), MachineFault> {
        let Some(stream) = stream_of(call).filter(|_| ended.receiver != 0) else { return Ok(()) };
        self.create_peer_tables(batch)?;
        Calls::note_answer(self.conn()?, stream, ended.receiver, call.id)
    }

    /// Stores the calls of an entry that has succeeded.
    pub(super) fn store_calls(&mut self, batch: &mut Batch, calls: Vec<OutgoingCall>) -> Result<(), MachineFault> {
        for mut call in calls {
            self.create_call_tables(batch)?;
            Calls::insert(self.conn()?, &mut call)?;
            self.announce_call(batch, CallChange::Made(Arc::new(call)));
        }
        Ok(())
    }

    /// The result that an entry with this time gives to a handler, if there is one.
    pub(super) fn result_for(
        &self,
        now: &Volatile,
        body: &Body,
        now_us: u64,
    ) -> Result<Option<Unhandled>, MachineFault> {
        match body {
            Body::HandleResult(_) => now.calls.due_result(self.conn()?, now_us),
            Body::EndCalls(EndCalls { calls }) => match calls.as_slice() {
                [only] => Ok(self.ended(now, only)?.filter(|ended| !ended.call.handler.is_empty())),
                _ => Ok(None),
            },
            _ => Ok(None),
        }
    }

    /// Removes the call or the kept result of the open entry, before its handler runs. That may use the room which this frees.
    pub(super) fn begin_result(&mut self, batch: &mut Batch, body: &Body) -> Result<Option<Unhandled>, MachineFault> {
        let Some(ended) = self.result_for(batch.now(), body, batch.meta().time_us)? else { return Ok(None) };
        if let Body::EndCalls(EndCalls { calls }) = body {
            calls.iter().try_for_each(|only| self.note_answer(batch, &ended.call, only))?;
            self.remove_call(batch, &ended.call)?;
        } else {
            let grown = batch.calls_mut().remove_result(self.conn()?, ended.call.id)?;
            batch.grow_data(grown);
        }
        Ok(Some(ended))
    }

    /// Keeps a result if its handler has failed. Returns the entry's outcome, whose reply is the call's number.
    pub(super) fn end_result(
        &self,
        batch: &mut Batch,
        ended: Unhandled,
        outcome: Outcome,
    ) -> Result<Outcome, MachineFault> {
        let index = batch.meta().applied;
        let call = ended.call.id;
        let Err(rejection) = outcome else { return Ok(Ok(call.to_string().into())) };
        let attempts = Attempts::failed(ended.failures, batch.meta().time_us, &rejection);
        let grown = batch.calls_mut().keep_result(self.conn()?, ended, &attempts)?;
        batch.grow_data(grown);
        if attempts.is_parked() {
            // The reason is the machine's data, which the host's own lines must not have.
            let why = attempts.failure;
            tracing::warn!(target: "telegraft::guest", index, call, why, "the handler of a result has failed too often, and it is parked");
        }
        Ok(Err(rejection))
    }

    /// Ends calls without running a handler. The results of those that have one are due at once.
    pub(super) fn end_calls(&mut self, batch: &mut Batch, end: &EndCalls) -> Result<Bytes, Ended> {
        let mut failures = Vec::new();
        for one in &end.calls {
            let Some(ended) = self.ended(batch.now(), one)? else { continue };
            match &ended.outcome {
                call_result::Outcome::Failure(error) => {
                    failures.push((ended.call.destination(), error.message.clone()))
                }
                call_result::Outcome::Response(response) if response.status >= 300 => {
                    failures.push((ended.call.destination(), format!("the status is {}", response.status)));
                }
                _ => {}
            }
            self.note_answer(batch, &ended.call, one)?;
            self.end_call(batch, ended)?;
        }
        if let Some((destination, why)) = failures.first() {
            let index = batch.meta().applied;
            let count = failures.len();
            tracing::warn!(target: "telegraft::guest", index, count, destination, why, "calls without a handler have failed");
        }
        Ok(Bytes::new())
    }

    /// The call that a leader has ended, with its outcome; `None` if that comes too late.
    fn ended(&self, now: &Volatile, ended: &EndedCall) -> Result<Option<Unhandled>, MachineFault> {
        let Ok(CallResult { id, outcome: Some(mut outcome), .. }) = CallResult::decode(ended.result.clone()) else {
            return Ok(None);
        };
        let Some(call) = now.calls.head(self.conn()?, id)? else { return Ok(None) };
        if let (true, Some(stream), call_result::Outcome::Failure(error)) =
            (ended.lacks_route, stream_of(&call), &mut outcome)
        {
            let route = Calls::route(self.conn()?, stream)?;
            if route.receiver != 0 {
                return Ok(None);
            }
            error.may_have_arrived = now.calls.may_have_arrived(id, route);
        }
        Ok(Some(Unhandled { call, outcome, failures: 0 }))
    }

    fn end_call(&mut self, batch: &mut Batch, ended: Unhandled) -> Result<(), MachineFault> {
        self.remove_call(batch, &ended.call)?;
        if !ended.call.handler.is_empty() {
            let attempts = Attempts::none(batch.meta().time_us);
            let grown = batch.calls_mut().keep_result(self.conn()?, ended, &attempts)?;
            batch.grow_data(grown);
        }
        Ok(())
    }

    fn remove_call(&mut self, batch: &mut Batch, call: &OutgoingCall) -> Result<(), MachineFault> {
        let grown = batch.calls_mut().remove(self.conn()?, call)?;
        batch.grow_data(grown);
        self.announce_call(batch, CallChange::Ended(call.id));
        Ok(())
    }

    pub(super) fn set_route(&mut self, batch: &Batch, set: &SetRoute) -> Result<Bytes, Ended> {
        if let Some(route) = batch.now().calls.set_route(self.conn()?, set)? {
            self.announce_call(batch, CallChange::Routed(set.stream, route));
        }
        Ok(Bytes::new())
    }

    /// Retries or cancels calls. `origin` is that of the command.
    pub(super) fn amend_calls(&mut self, batch: &mut Batch, amend: &AmendCalls, origin: u64) -> Result<Bytes, Ended> {
        let meta = *batch.meta();
        let state = CallState::try_from(amend.state).unwrap_or_default();
        let filter = CallFilter { id: amend.id, state, destination: amend.destination.clone() };
        // A retry of pending calls changes no row.
        let limit = if state == CallState::Pending && !amend.cancel { usize::MAX } else { CHANGED_MAX };
        let selected = batch.now().calls.select(self.conn()?, &filter, 0, limit)?;
        for &(id, state) in &selected {
            match (state, amend.cancel) {
                (CallState::Pending, true) => {
                    batch.calls_mut().enter(origin, &meta);
                    self.cancel_call(batch, id)?;
                }
                (CallState::Pending, false) => {}
                (_, true) => {
                    let grown = batch.calls_mut().remove_result(self.conn()?, id)?;
                    batch.grow_data(grown);
                }
                (_, false) => batch.calls_mut().resume_result(self.conn()?, id, meta.time_us)?,
            }
        }
        if !amend.cancel && selected.iter().any(|(_, state)| *state == CallState::Pending) {
            self.announce_call(batch, CallChange::Hurried(filter.id, filter.destination));
        }
        Ok(changed(selected.len() as u64))
    }

    fn cancel_call(&mut self, batch: &mut Batch, id: u64) -> Result<(), MachineFault> {
        let conn = self.conn()?;
        let calls = &batch.now().calls;
        let Some(call) = calls.head(conn, id)? else { return Ok(()) };
        let route = stream_of(&call).map(|stream| Calls::route(conn, stream)).transpose()?;
        let may_have_arrived = route.is_none_or(|route| calls.may_have_arrived(id, route));
        let error = CallError { code: CANCELED.0, message: CANCELED.1.to_owned(), may_have_arrived };
        self.end_call(batch, Unhandled { call, outcome: call_result::Outcome::Failure(error), failures: 0 })
    }

    /// Lets the machine send while it has this origin.
    pub(super) fn release(&mut self, batch: &mut Batch, origin: u64) -> Result<Bytes, Ended> {
        self.create_call_tables(batch)?;
        let meta = *batch.meta();
        batch.calls_mut().release(origin, &meta);
        self.announce_call(batch, CallChange::Released);
        Ok(changed(batch.now().calls.totals.pending))
    }
}

fn changed(changed: u64) -> Bytes {
    ChangedCalls { changed, index: 0 }.encode_to_vec().into()
}
