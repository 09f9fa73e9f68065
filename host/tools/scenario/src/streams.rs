//! Subscriptions to a module's streaming methods. Their subscribers lose their streams often, and resume at any host,
//! so each test also shows that the module's selection of topics can be resumed.

use std::time::Duration;

use serde_json::Value;
use telegraft_raft::Index;
use telegraft_sim::{
    settings::Micros,
    subscribers::{EventSelector, ResumeRefusal, SubscriberRecord},
};

use crate::{
    client::{ANSWER_TIMEOUT_US, Answer, ClientRequest, Stream},
    cluster::Cluster,
    failure::Failure,
    machine::FIRST,
    service::Method,
};

/// Interval at which a test checks for something that it waits for.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a step waits for expected messages and calls that no committed entry has caused yet, in simulated
/// microseconds.
pub(crate) const EXPECTATION_TIMEOUT_US: Micros = 20_000_000;

/// A wait for the messages of a stream.
pub(crate) struct MessageWait {
    /// For each machine, the entry up to which its streams must have come.
    pub through: Vec<Index>,
    /// Number of messages that are expected.
    pub count: usize,
    pub since: Micros,
}

impl Cluster {
    /// Calls a streaming method. The stream begins after all writes that have been answered.
    ///
    /// # Errors
    /// Those of [`Cluster::call`].
    pub fn subscribe(&mut self, method: &str, request: Value) -> Result<Stream, Failure> {
        let no_caller = None;
        let not_local = None;
        let (method, ask) = self.machines[FIRST].prepare_request(method, &request, no_caller, not_local)?;
        if !method.streams {
            return Err(Failure::bad_call(format!("{} is not a subscription: use a call", method.name)));
        }
        self.begin_request(1, FIRST, ask.clone())?;
        let answer = self.wait_for(1)?;
        self.open_stream(FIRST, method, ask, answer)
    }

    /// Waits until a stream has the messages of all committed entries. Returns those since the last call, as protobuf
    /// JSON.
    ///
    /// # Errors
    /// Returns [`Failure::Rejected`] if the module has refused to resume the stream. Also fails if a rule is violated.
    pub fn receive(&mut self, stream: &mut Stream) -> Result<Vec<Value>, Failure> {
        let receiving = self.begin_receiving(0);
        loop {
            if let Some(messages) = self.take_messages(stream, &receiving)? {
                return Ok(messages);
            }
            self.run_for(POLL_INTERVAL)?;
        }
    }

    /// Begins a stream at the index at which the module has answered its request.
    pub(crate) fn open_stream(
        &mut self,
        machine: usize,
        method: Method,
        ask: ClientRequest,
        answer: Answer,
    ) -> Result<Stream, Failure> {
        answer.outcome.map_err(Failure::Rejected)?;
        let ClientRequest::Linearizable(call) = ask else {
            return Err(Failure::bad_call("a stream begins with a read"));
        };
        let subscriber = self.machines[machine].world.subscribe(EventSelector::Method(call), answer.index);
        Ok(Stream { machine, subscriber, method, taken: 0 })
    }

    /// Begins to wait for the messages of all committed entries, and for at least `count` of them.
    pub(crate) fn begin_receiving(&self, count: usize) -> MessageWait {
        MessageWait { through: self.committed(), count, since: self.now() }
    }

    /// Takes a stream's new messages, or returns `None` if more are to come.
    pub(crate) fn take_messages(
        &mut self,
        stream: &mut Stream,
        wait: &MessageWait,
    ) -> Result<Option<Vec<Value>>, Failure> {
        let Stream { machine, subscriber, method, taken } = stream;
        let subscription = self.machines.get(*machine).and_then(|machine| machine.world.subscribers().nth(*subscriber));
        let (Some(subscription), Some(&through)) = (subscription, wait.through.get(*machine)) else {
            return Err(Failure::bad_call("the stream belongs to another cluster"));
        };
        check_not_ended(subscription, method)?;
        let new = subscription.received.get(*taken..).unwrap_or_default();
        let waited = self.now() - wait.since;
        if subscription.position.complete_through() < through && waited > ANSWER_TIMEOUT_US {
            let what = format!("the stream of {}", method.name);
            return Err(Failure::NoAnswer { what, within: Duration::from_micros(ANSWER_TIMEOUT_US) });
        }
        let is_behind = subscription.position.complete_through() < through;
        let expects_more = new.len() < wait.count && waited < EXPECTATION_TIMEOUT_US;
        if is_behind || expects_more {
            return Ok(None);
        }
        let mut messages = Vec::new();
        for event in new {
            let mut message = method.decode(event.payload.clone())?;
            if let Some(position) = message.get_mut("position") {
                *position = event.position.to_string().into();
            }
            messages.push(message);
        }
        *taken += messages.len();
        let count = messages.len();
        let position = subscription.position;
        let streams = subscription.streams;
        self.add_to_story(|| format!("{}: {count} messages up to {position}, in stream number {streams}", method.name));
        Ok(Some(messages))
    }
}

/// Fails if the module has refused to resume the stream, or its subscriber has missed events.
fn check_not_ended(subscription: &SubscriberRecord, method: &Method) -> Result<(), Failure> {
    match (&subscription.refused, subscription.skipped.first()) {
        (Some(ResumeRefusal::Rejected(rejection)), _) => Err(Failure::Rejected(rejection.clone())),
        (Some(ResumeRefusal::NoSelection), _) => {
            Err(Failure::bad_reply(format!("the reply of {} is not a telegraft.v1.TopicSelection", method.name)))
        }
        (None, Some((from, _))) => {
            Err(Failure::unable(format!("the events after {from} have left the window before they were received")))
        }
        (None, None) => Ok(()),
    }
}
