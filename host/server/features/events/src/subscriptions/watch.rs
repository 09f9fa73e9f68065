//! How the subscription of a client begins: with the topics that it names, or with those that a module's method selects.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message as _;
use telegraft_machine::{Position, Subscription};
use telegraft_proto::{
    internal::Caller,
    v1::{Consistency, ReadCall, TopicSelection, WatchEvents},
};
use telegraft_server_base::{
    admission::memory::Weight,
    refusal::{Cause, Refusal},
};
use telegraft_server_cluster::{
    machines::{Machines, calls::other_module, named::Named},
    modules::fields::text_field,
};
use telegraft_wasm::StreamFields;

use super::{Events, Subscriber, Subscriptions};

/// Maximum length of a topic or a prefix in a request, in bytes. No event has a longer topic.
const TOPIC_BYTES_MAX: usize = 256;

/// Checks a request, and begins its subscription.
pub async fn begin(
    (machines, all): (&Machines, &Subscriptions),
    asked: WatchEvents,
    caller: Option<Caller>,
    timeout: Option<Duration>,
    weight: Weight,
) -> Result<Subscriber, Refusal> {
    let host = &machines.shared().host;
    check_selection(&asked)?;
    all.subscribers.check_topics(asked.topics.len(), asked.prefixes.len(), &host.ports.bounds)?;
    let WatchEvents { machine, topics, after, prefixes, method, request } = asked;
    let calls = machines.named_for_calls(&machine).await?;
    let events = all.of(&calls)?;
    let deadline = calls.writes.deadline(timeout);
    let after = events.position(&after, deadline).await?;
    let subscriber = if method.is_empty() {
        let after = match after {
            Some(after) => after,
            None => events.newest(deadline).await?,
        };
        events.subscribe(Subscription::of_topics(topics, prefixes, after), None, deadline).await?
    } else {
        OfMethod { method, request, after, caller }.subscribe(all, &calls, timeout, weight).await?.0
    };
    calls.check_name().map(|()| subscriber)
}

fn check_selection(asked: &WatchEvents) -> Result<(), Refusal> {
    let mut texts = asked.topics.iter().chain(&asked.prefixes);
    let mistake = if asked.method.is_empty() && !asked.request.is_empty() {
        "`request` needs `method`".to_owned()
    } else if !asked.method.is_empty() && texts.clone().next().is_some() {
        "a subscription has either `method`, whose module selects the topics, or `topics` and `prefixes`".to_owned()
    } else if asked.method.len() > TOPIC_BYTES_MAX || texts.any(|text| text.len() > TOPIC_BYTES_MAX) {
        format!("a topic, a prefix or a method has at most {TOPIC_BYTES_MAX} bytes")
    } else {
        return Ok(());
    };
    Err(Refusal::bad_call(mistake))
}

/// A call of a module's streaming method.
pub struct OfMethod {
    /// The method's full name.
    pub method: String,
    /// The encoded request.
    pub request: Bytes,
    /// Takes the place of the request's `after`.
    pub after: Option<Position>,
    /// The caller, as the module sees it.
    pub caller: Option<Caller>,
}

impl OfMethod {
    /// Has the module select the topics, and begins the subscription. Also returns the number of the replies' field
    /// for the position.
    pub async fn subscribe(
        self,
        all: &Subscriptions,
        calls: &Named,
        timeout: Option<Duration>,
        weight: Weight,
    ) -> Result<(Subscriber, u32), Refusal> {
        let Self { method, request, after, caller } = self;
        let deadline = calls.writes.deadline(timeout);
        calls.check_not_halted()?;
        let (fields, _) = calls.find(timeout, || stream_fields(calls, &method)).await?;
        let events = all.of(calls)?;
        let after = match after {
            Some(after) => Some(after),
            None => {
                let after = text_field(request.clone(), fields.after)?;
                events.position(&after, deadline).await?
            }
        };
        if let Some(after) = after {
            events.until_reached(after, deadline).await?;
        }
        let (fields, activated) = stream_fields(calls, &method)?;
        let calls = calls.clone();
        let selector = Arc::new(Selector { events, calls, method, request, caller, weight, activated });
        let subscription = selector.select(after, None, timeout).await?;
        let mut subscriber = selector.events.subscribe(subscription, Some(activated), deadline).await?;
        subscriber.select = Some(Box::new(move |old: Subscription| {
            let selector = selector.clone();
            Box::pin(async move { selector.select(Some(old.position()), Some(&old), None).await })
        }));
        Ok((subscriber, fields.position))
    }
}

/// Has a module select the topics of one subscription: at its beginning, and whenever the module asks for that.
struct Selector {
    events: Arc<Events>,
    calls: Named,
    method: String,
    request: Bytes,
    caller: Option<Caller>,
    weight: Weight,
    /// The index at which the module was activated.
    activated: u64,
}

impl Selector {
    async fn select(
        &self,
        after: Option<Position>,
        replaced: Option<&Subscription>,
        timeout: Option<Duration>,
    ) -> Result<Subscription, Refusal> {
        let Self { events, calls, method, .. } = self;
        let deadline = self.calls.writes.deadline(timeout);
        let (consistency, min_index) = match after {
            Some(after) => (Consistency::AtLeast.into(), after.index.max(1)),
            None => (Consistency::Linearizable.into(), 0),
        };
        let call = ReadCall {
            method: method.clone(),
            payload: self.request.clone(),
            consistency,
            min_index,
            ..ReadCall::default()
        };
        let reply = calls.query(call, self.caller.clone(), timeout, self.weight).await?;
        if stream_fields(calls, method)?.1 != self.activated {
            return Err(other_module());
        }
        let selection = TopicSelection::decode(reply.payload).map_err(|error| {
            Refusal::new(Cause::BadModule, format!("the module's answer to `{method}` is not a selection of topics"))
                .caused_by(error)
        })?;
        events.stored.subscribers.check_topics(
            selection.topics.len(),
            selection.prefixes.len(),
            &calls.host.ports.bounds,
        )?;
        let subscription = Subscription::of_method(method, selection, reply.index);
        let after = after.unwrap_or(subscription.position());
        events.rewind(subscription, after, replaced, deadline).await
    }
}

/// The fields of a streaming method, and the index at which its module was activated.
fn stream_fields(calls: &Named, method: &str) -> Result<(StreamFields, u64), Refusal> {
    calls.group.check_first_state()?;
    let active = calls.reader.active().ok_or_else(Refusal::no_module)?;
    let name = &active.record.name;
    match active.service.method(method).map(|method| method.stream) {
        Some(Some(fields)) => Ok((fields, active.record.activated_index)),
        Some(None) => Err(Refusal::bad_call(format!("`{method}` does not stream, so it is not a subscription"))),
        None => Err(Refusal::new(Cause::NotServed, format!("the active module `{name}` has no method `{method}`"))),
    }
}
