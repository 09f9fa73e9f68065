//! How the subscription of a client begins: with the topics that it names, or with those that a module's method
//! selects.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message as _;
use telegraft_machine::{Position, Subscription};
use telegraft_proto::{
    internal::Caller,
    v1::{Consistency, ReadCall, TopicSelection, WatchEvents},
};
use telegraft_server_base::{
    admission::memory::ConnectionClass,
    refusal::{Cause, Refusal},
};
use telegraft_server_cluster::{
    machines::{Machines, calls::module_changed, resolved::ResolvedMachine},
    modules::fields::text_field,
};
use telegraft_wasm::StreamFields;

use super::{MachineEvents, Subscriber, Subscriptions};

/// Maximum length of a topic or a prefix in a request, in bytes. No event has a longer topic.
const TOPIC_BYTES_MAX: usize = 256;

/// Checks a request, and begins its subscription.
pub async fn begin(
    machines: &Machines,
    subscriptions: &Subscriptions,
    watch: WatchEvents,
    caller: Option<Caller>,
    timeout: Option<Duration>,
    connection_class: ConnectionClass,
) -> Result<Subscriber, Refusal> {
    let host = &machines.host;
    check_selection(&watch)?;
    subscriptions.subscribers.check_topics(watch.topics.len(), watch.prefixes.len(), &host.ports.bounds)?;
    let WatchEvents { machine: name, topics, after, prefixes, method, request } = watch;
    let machine = machines.resolver.resolve_for_calls(&name).await?;
    let events = subscriptions.of_machine(&machine)?;
    let deadline = machine.writes.deadline(timeout);
    let after = events.parse_position(&after, deadline).await?;
    let subscriber = if method.is_empty() {
        let after = match after {
            Some(after) => after,
            None => events.newest_position(deadline).await?,
        };
        events.subscribe(Subscription::of_topics(topics, prefixes, after), None, deadline).await?
    } else {
        StreamingCall { method, request, after, caller }
            .subscribe(subscriptions, &machine, timeout, connection_class)
            .await?
            .0
    };
    machine.check_name().map(|()| subscriber)
}

/// Refuses a subscription that mixes the two ways to select events, by a module's method or by topics and prefixes, or
/// that has a name which is too long.
fn check_selection(watch: &WatchEvents) -> Result<(), Refusal> {
    let mut texts = watch.topics.iter().chain(&watch.prefixes);
    let mistake = if watch.method.is_empty() && !watch.request.is_empty() {
        "`request` needs `method`".to_owned()
    } else if !watch.method.is_empty() && texts.clone().next().is_some() {
        "a subscription has either `method`, whose module selects the topics, or `topics` and `prefixes`".to_owned()
    } else if watch.method.len() > TOPIC_BYTES_MAX || texts.any(|text| text.len() > TOPIC_BYTES_MAX) {
        format!("a topic, a prefix or a method has at most {TOPIC_BYTES_MAX} bytes")
    } else {
        return Ok(());
    };
    Err(Refusal::bad_call(mistake))
}

/// A call of a module's streaming method.
pub struct StreamingCall {
    /// The method's full name.
    pub method: String,
    /// The encoded request.
    pub request: Bytes,
    /// Takes the place of the request's `after`.
    pub after: Option<Position>,
    /// The caller, as the module sees it.
    pub caller: Option<Caller>,
}

impl StreamingCall {
    /// Has the module select the topics, and begins the subscription. Also returns the number of the replies' field
    /// for the position.
    pub async fn subscribe(
        self,
        subscriptions: &Subscriptions,
        machine: &ResolvedMachine,
        timeout: Option<Duration>,
        connection_class: ConnectionClass,
    ) -> Result<(Subscriber, u32), Refusal> {
        let Self { method, request, after, caller } = self;
        let deadline = machine.writes.deadline(timeout);
        machine.check_not_halted()?;
        let (fields, _) = machine.find_or_catch_up(timeout, || stream_fields(machine, &method)).await?;
        let events = subscriptions.of_machine(machine)?;
        let after = match after {
            Some(after) => Some(after),
            None => {
                let after = text_field(request.clone(), fields.after)?;
                events.parse_position(&after, deadline).await?
            }
        };
        if let Some(after) = after {
            events.until_reached(after, deadline).await?;
        }
        let (fields, activated) = stream_fields(machine, &method)?;
        let machine = machine.clone();
        let selector = Arc::new(TopicSelector {
            events,
            machine,
            method,
            request,
            caller,
            connection_class,
            activated_index: activated,
        });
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
struct TopicSelector {
    events: Arc<MachineEvents>,
    machine: ResolvedMachine,
    method: String,
    request: Bytes,
    caller: Option<Caller>,
    connection_class: ConnectionClass,
    /// The index at which the module was activated.
    activated_index: u64,
}

impl TopicSelector {
    /// Calls the streaming method as a read, which returns the topics. Returns a subscription that begins after
    /// `after`, or else after the state that the method has read. See [`MachineEvents::rewind`] for `replaced`.
    async fn select(
        &self,
        after: Option<Position>,
        replaced: Option<&Subscription>,
        timeout: Option<Duration>,
    ) -> Result<Subscription, Refusal> {
        let Self { events, machine, method, .. } = self;
        let deadline = self.machine.writes.deadline(timeout);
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
        let reply = machine.query(call, self.caller.clone(), timeout, self.connection_class).await?;
        if stream_fields(machine, method)?.1 != self.activated_index {
            return Err(module_changed());
        }
        let selection = TopicSelection::decode(reply.payload).map_err(|error| {
            Refusal::new(Cause::BadModule, format!("the module's answer to `{method}` is not a selection of topics"))
                .caused_by(error)
        })?;
        events.stored.subscribers.check_topics(
            selection.topics.len(),
            selection.prefixes.len(),
            &machine.host.ports.bounds,
        )?;
        let subscription = Subscription::of_method(method, selection, reply.index);
        let after = after.unwrap_or(subscription.position());
        events.rewind(subscription, after, replaced, deadline).await
    }
}

/// The fields of a streaming method, and the index at which its module was activated.
fn stream_fields(machine: &ResolvedMachine, method: &str) -> Result<(StreamFields, u64), Refusal> {
    machine.group.check_first_state()?;
    let active = machine.reader.active().ok_or_else(Refusal::no_module)?;
    let name = &active.record.name;
    match active.service.method(method).map(|method| method.stream) {
        Some(Some(fields)) => Ok((fields, active.record.activated_index)),
        Some(None) => Err(Refusal::bad_call(format!(
            "`{method}` is not a subscription, whose messages have the fields `after` and `position`"
        ))),
        None => Err(Refusal::new(Cause::NotServed, format!("the active module `{name}` has no method `{method}`"))),
    }
}
