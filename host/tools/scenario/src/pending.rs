//! What steps see of the modules' calls: the requests that have arrived, and the pending calls, which they can answer
//! by hand.

use std::fmt::Write as _;

use bytes::Bytes;
use prost::Message as _;
use serde_json::{Value, json};
use telegraft_machine::{CallFilter, Slot};
use telegraft_proto::{
    internal::{EndCalls, EndedCall, command::Body},
    v1::{CallResult, CallState, ListedCall, call_result::Outcome, outgoing_call::Target},
};
use telegraft_raft::Index;
use telegraft_sim::settings::Micros;

use crate::{
    client::ClientRequest,
    cluster::Cluster,
    failure::Failure,
    scenario::{ManualAnswer, ManualResult},
    servers::{Filter, SentRequest, parse_response},
    service::Method,
    streams::EXPECTATION_TIMEOUT_US,
    template::{Variables, fill},
};

/// Maximum number of calls that a message lists.
const LISTED_MAX: usize = 10;
/// What to do about a method whose messages are not known.
const NEEDS_TYPES: &str = "add types = { request = \"package.Request\", reply = \"package.Reply\" }, or a module with the method to [modules]";

/// A wait for calls.
pub(crate) struct CallWait {
    /// For each machine, an entry whose calls count.
    committed: Vec<Index>,
    since: Micros,
}

/// A call that is pending, or whose handler has failed.
pub(crate) struct PendingCall {
    /// The number of its machine.
    pub machine: usize,
    /// What steps see.
    pub shown: Value,
    id: u64,
    /// Why its handler has failed, if it has a result.
    failure: Option<String>,
    /// For a call of a machine: the method, if its messages are known.
    method: Option<Method>,
    /// Whether only a step can answer it.
    needs_step: bool,
}

impl PendingCall {
    /// The write that gives the call this result.
    pub fn answer_request(&self, result: &ManualResult, variables: &Variables) -> Result<ClientRequest, Failure> {
        let filled = |value| fill(value, variables).map_err(Failure::bad_call);
        let outcome = match (result, &self.method) {
            (ManualResult::Error(error), _) => Outcome::Failure(error.clone()),
            (ManualResult::Response(_), _) if self.shown.get("url").is_none() => {
                return Err(Failure::bad_call("the call is one of a machine: write reply instead of response"));
            }
            (ManualResult::Response(value), _) => {
                Outcome::Response(parse_response(&filled(value)?).map_err(Failure::bad_call)?)
            }
            (ManualResult::Reply(_), _) if self.shown.get("url").is_some() => {
                return Err(Failure::bad_call("the call is an HTTP request: write response instead of reply"));
            }
            (ManualResult::Reply(value), Some(method)) => Outcome::Reply(method.encode_reply(&filled(value)?)?),
            (ManualResult::Reply(value), None) if *value == json!({}) => Outcome::Reply(Bytes::new()),
            (ManualResult::Reply(_), None) => {
                return Err(Failure::bad_call(format!(
                    "the reply of {} is not known: {NEEDS_TYPES}",
                    self.shown["method"]
                )));
            }
        };
        let result = CallResult { id: self.id, outcome: Some(outcome), ..CallResult::default() }.encode_to_vec().into();
        let end = EndCalls { calls: vec![EndedCall { result, ..EndedCall::default() }] };
        Ok(ClientRequest::Write(format!("answers call {}", self.id), Body::EndCalls(end), None))
    }

    /// One line for a failure's message: who has made this call, to whom, and why it is still pending.
    fn describe(&self) -> String {
        let text = |name: &str| self.shown.get(name).and_then(Value::as_str);
        let to = text("url").map_or_else(|| format!("of {}", text("to").unwrap_or_default()), str::to_owned);
        let state = match &self.failure {
            Some(why) => format!("its handler fails: {why}"),
            None if self.needs_step => "nothing answers it".to_owned(),
            None => "it is being sent".to_owned(),
        };
        let from = text("from").unwrap_or_default();
        let method = text("method").unwrap_or_default();
        format!("call {} of {from}, {method} {to}: {state}", self.id)
    }
}

impl Cluster {
    /// Begins to wait for calls, including all of the committed entries.
    pub(crate) fn begin_waiting(&self) -> CallWait {
        CallWait { committed: self.committed(), since: self.now() }
    }

    /// Takes the selected requests that no step has seen yet. Returns `None` while fewer than `count` have arrived, or
    /// a selected call is still on its way. After [`EXPECTATION_TIMEOUT_US`] it returns whatever has arrived.
    pub(crate) fn take_requests(
        &mut self,
        filter: &Filter,
        count: usize,
        waiting: &CallWait,
    ) -> Result<Option<Vec<Value>>, Failure> {
        if self.now() - waiting.since < EXPECTATION_TIMEOUT_US {
            if self.outgoing.servers.count(filter) < count {
                return Ok(None);
            }
            let no_types = None;
            let Some(pending) = self.list_pending_calls(&waiting.committed, no_types)? else { return Ok(None) };
            let is_to_come = |call, shown: &Value| !self.outgoing.servers.has_arrived(call) && filter.selects(shown);
            let is_sent = |call: &&PendingCall| !call.needs_step && call.failure.is_none();
            if pending.iter().filter(is_sent).any(|call| is_to_come((call.machine, call.id), &call.shown))
                || self.outgoing.traveling().any(|sent| is_to_come(sent.call, &sent.shown))
            {
                return Ok(None);
            }
        }
        Ok(Some(self.outgoing.servers.take(filter)))
    }

    /// Takes the oldest selected call that only a step can answer, or returns `None` while one may still come.
    pub(crate) fn take_call(
        &mut self,
        filter: &Filter,
        by_hand: &ManualAnswer,
        waiting: &CallWait,
    ) -> Result<Option<PendingCall>, Failure> {
        let pending = self.list_pending_calls(&waiting.committed, by_hand.types.as_ref())?.unwrap_or_default();
        let is_open =
            |call: &PendingCall| call.needs_step && !self.outgoing.answered.contains(&(call.machine, call.id));
        match pending.into_iter().find(|call| is_open(call) && filter.selects(&call.shown)) {
            Some(call) => {
                self.outgoing.answered.insert((call.machine, call.id));
                Ok(Some(call))
            }
            None if self.now() - waiting.since < EXPECTATION_TIMEOUT_US => Ok(None),
            None => Err(self.unsettled_failure(
                "no such call waits for an answer",
                "check the destination, `method` and `when`; a step cannot answer a call that a [[server]] takes",
            )),
        }
    }

    /// A failure that lists the calls.
    pub(crate) fn unsettled_failure(&mut self, what: &str, advice: &str) -> Failure {
        let no_types = None;
        let pending = match self.list_pending_calls(&[], no_types) {
            Ok(pending) => pending.unwrap_or_default(),
            Err(failure) => return failure,
        };
        let mut text = what.to_owned();
        // Writing to a string does not fail.
        for call in pending.iter().take(LISTED_MAX) {
            let _ = write!(text, "\n  {}", call.describe());
        }
        if let Some(more @ 1..) = pending.len().checked_sub(LISTED_MAX) {
            let _ = write!(text, "\n  and {more} more");
        }
        Failure::Unsettled(format!("{text}\n  what to do: {advice}"))
    }

    /// The calls of all machines, in their order. `None` while a machine has no running replica with its entry in
    /// `committed`. An empty `committed` accepts any running replica. `types` has the messages for calls of machines,
    /// if a step names them.
    fn list_pending_calls(
        &mut self,
        committed: &[Index],
        types: Option<&Method>,
    ) -> Result<Option<Vec<PendingCall>>, Failure> {
        let mut all = Vec::new();
        for machine in 0..self.machines.len() {
            let index_min = committed.get(machine).copied().unwrap_or(0);
            let newest = self.machines[machine].world.newest_machine();
            let Some(newest) = newest.filter(|newest| newest.applied_index() >= index_min) else { return Ok(None) };
            newest.make_visible()?;
            let Some(reader) = newest.reader() else { continue };
            let mut listed = Vec::new();
            let mut after = Some(0);
            while let Some(id) = after {
                let page = reader.list_calls(&CallFilter::default(), id, usize::from(u16::MAX))?;
                after = page.next_page_token.parse().ok();
                listed.extend(page.calls);
            }
            // A list has only the beginning of a long body.
            for call in listed.iter_mut().filter_map(|listed| listed.call.as_mut()) {
                if call.body_bytes > call.body.len() as u64 {
                    let mut slot = Slot { id: call.id, index: call.index, call: None };
                    reader.fill_slots(std::slice::from_mut(&mut slot))?;
                    call.body = slot.call.map(|whole| whole.body.clone()).unwrap_or_default();
                }
            }
            all.extend(listed.into_iter().filter_map(|listed| self.describe_call(machine, listed, types)));
        }
        Ok(Some(all))
    }

    /// Converts a listed call to what steps see. `types` has the messages for a call of a machine, if the step names
    /// them.
    fn describe_call(&self, machine: usize, listed: ListedCall, types: Option<&Method>) -> Option<PendingCall> {
        let is_pending = listed.state() == CallState::Pending;
        let call = listed.call?;
        let from = &*self.machines[machine].name;
        let (shown, method, is_served) = match call.target.as_ref()? {
            Target::Request(request) => {
                let SentRequest { shown, .. } = SentRequest::new(machine, from, &call, request);
                let is_served = self.outgoing.servers.serves(&shown);
                (shown, None, is_served)
            }
            Target::Write(write) => {
                let method = types.or_else(|| self.outgoing.modules.iter().find_map(|it| it.method(&write.method)));
                let request = match method {
                    Some(method) => method.decode_request(call.body.clone()).unwrap_or_default(),
                    None => format!("not known: {NEEDS_TYPES}").into(),
                };
                let shown = json!({ "from": from, "to": write.machine, "method": write.method, "request": request });
                (shown, method.cloned(), self.machines.iter().any(|machine| machine.name == write.machine))
            }
        };
        let failure = (!is_pending).then_some(listed.failure);
        Some(PendingCall { machine, shown, id: call.id, failure, method, needs_step: is_pending && !is_served })
    }
}
