//! What a [`TestMachine`](super::TestMachine) keeps of events and alarms, and how a subscriber finds its messages.

use std::{
    collections::{BTreeMap, BTreeSet},
    marker::PhantomData,
};

use prost::{
    Message,
    encoding::{DecodeContext, decode_key, skip_field, string},
};

use crate::{
    Alarm, Caller, Failure, Selection, Stream,
    events::RECHECK,
    sqlite::outputs::{EventRecord, Outputs},
};

/// As on a host: the pause after an alarm's first failure, which doubles with each further one, and the number of
/// failures after which the alarm is parked.
const FIRST_PAUSE_US: u64 = 1_000_000;
const ATTEMPTS_MAX: u32 = 10;

/// When an alarm or a handler runs again that has failed at `time_us`, and `failures` times in all; `None` if it is
/// parked.
pub(super) fn next_attempt_us(time_us: u64, failures: u32) -> Option<u64> {
    (failures < ATTEMPTS_MAX).then(|| time_us.saturating_add(FIRST_PAUSE_US << (failures - 1)))
}

/// The index of an entry, and the number of an event in it; `u32::MAX` for the entry's end.
type Position = (u64, u32);

/// An event that a write has emitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The index of its entry, and its number within that: "12.0".
    pub position: String,
    /// Its full topic.
    pub topic: String,
    /// Its payload; for a streaming method, an encoded message.
    pub payload: Vec<u8>,
}

/// An alarm that has not fired, or only with failures.
#[derive(Clone, Debug)]
pub struct PendingAlarm {
    /// The alarm, as `on_alarm` will get it.
    pub alarm: Alarm,
    /// The time of the next attempt; `None` if the alarm is parked.
    pub due_us: Option<u64>,
    /// Why the last attempt failed.
    pub failure: Option<Failure>,
}

/// A subscription to a streaming method whose messages are `Item`s, for
/// [`TestMachine::receive`](super::TestMachine::receive).
#[derive(Debug)]
pub struct Subscriber<Item> {
    position: Position,
    position_field: u32,
    topics: BTreeSet<String>,
    prefixes: Vec<String>,
    /// The call that has started the subscription. A recheck repeats it.
    pub(super) call: SubscribeCall,
    /// The index of the entry after which that call was last answered. Rechecks up to this entry are already covered.
    checked_index: u64,
    pub(super) failure: Option<Failure>,
    item: PhantomData<Item>,
}

/// A call of a streaming method.
#[derive(Debug)]
pub(super) struct SubscribeCall {
    pub method: &'static str,
    pub request: Vec<u8>,
    pub caller: Option<Caller>,
}

impl<Item> Subscriber<Item> {
    /// Why the subscription has ended, if its method has failed after a [`Stream::recheck`].
    #[must_use]
    pub fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    fn selects(&self, topic: &str) -> bool {
        self.topics.contains(topic) || self.prefixes.iter().any(|prefix| topic.starts_with(prefix))
    }

    fn set_followed(&mut self, other: &str, is_followed: bool) {
        if is_followed {
            self.topics.insert(other.to_owned());
        } else {
            self.topics.remove(other);
        }
    }
}

/// All events since the first entry, and the alarms by their names.
#[derive(Default)]
pub(super) struct EventsAndAlarms {
    emitted: Vec<(Position, EventRecord)>,
    alarms: BTreeMap<String, PendingAlarm>,
}

impl EventsAndAlarms {
    /// Keeps the outputs of an entry that has succeeded. As on a host, an alarm for a past time is due at the entry's
    /// time.
    pub(super) fn commit(&mut self, index: u64, time_us: u64, outputs: Outputs) {
        self.emitted.extend((0..).map(|number| (index, number)).zip(outputs.emitted));
        for (name, alarm) in outputs.alarms {
            match alarm {
                Some(alarm) => self
                    .alarms
                    .insert(name, PendingAlarm { due_us: Some(alarm.at_us.max(time_us)), alarm, failure: None }),
                None => self.alarms.remove(&name),
            };
        }
    }

    pub(super) fn events(&self) -> Vec<Event> {
        let event = |(position, emitted): &(Position, EventRecord)| match emitted.clone() {
            EventRecord::Message { topic, payload } => {
                Some(Event { position: format_position(*position), topic, payload })
            }
            EventRecord::Link { .. } => None,
        };
        self.emitted.iter().filter_map(event).collect()
    }

    /// Creates the subscriber that has `selection` at the end of the entry `index`, and moves it back to the position
    /// in its encoded request.
    pub(super) fn subscribe<Request, Item: Message>(
        &self,
        stream: &Stream<Request, Item>,
        asked: SubscribeCall,
        selection: &Selection,
        index: u64,
    ) -> Result<Subscriber<Item>, Failure> {
        let after = text_field(&asked.request, stream.after_field).unwrap_or_default();
        let position = if after.is_empty() { Some((index, u32::MAX)) } else { parse_position(&after) };
        let mut subscriber = Subscriber {
            position: position.ok_or_else(|| Failure::invalid_argument(format!("{after:?} is not a position")))?,
            position_field: stream.position_field,
            topics: BTreeSet::new(),
            prefixes: Vec::new(),
            call: asked,
            checked_index: 0,
            failure: None,
            item: PhantomData,
        };
        self.restore_selection(&mut subscriber, selection, index);
        Ok(subscriber)
    }

    /// Gives a subscriber the topics that it had at its position. `selection` is the one after the entry `index`, so
    /// this undoes each later `follow` and `unfollow`, the newest first.
    fn restore_selection<Item>(&self, subscriber: &mut Subscriber<Item>, selection: &Selection, index: u64) {
        let method = subscriber.call.method;
        let topic = |key: &String| format!("{method}/{key}");
        subscriber.topics = selection.keys.iter().map(topic).collect();
        subscriber.prefixes = selection.prefixes.iter().map(topic).collect();
        subscriber.checked_index = index;
        for (_, emitted) in self.events_after(subscriber.position).iter().rev() {
            if let EventRecord::Link { topic, other, is_followed } = emitted
                && subscriber.selects(topic)
            {
                subscriber.set_followed(other, !is_followed);
            }
        }
    }

    /// Moves a subscriber past all events after its position, and returns the messages that it selects.
    ///
    /// At a recheck of one of its topics, `reselect` calls the streaming method again, on the state after the newest
    /// entry `index`. If that call fails, the subscription ends there.
    pub(super) fn receive<Item: Message + Default>(
        &self,
        subscriber: &mut Subscriber<Item>,
        index: u64,
        reselect: impl Fn(&SubscribeCall) -> Result<Selection, Failure>,
    ) -> Result<Vec<Item>, prost::DecodeError> {
        let mut items = Vec::new();
        for (position, emitted) in self.events_after(subscriber.position) {
            if subscriber.failure.is_some() {
                break;
            }
            subscriber.position = *position;
            match emitted {
                EventRecord::Link { topic, other, .. }
                    if other == RECHECK && subscriber.selects(topic) && subscriber.checked_index < position.0 =>
                {
                    match reselect(&subscriber.call) {
                        Ok(selection) => self.restore_selection(subscriber, &selection, index),
                        Err(failure) => subscriber.failure = Some(failure),
                    }
                }
                EventRecord::Message { topic, payload } if subscriber.selects(topic) => {
                    let mut encoded = payload.clone();
                    string::encode(subscriber.position_field, &format_position(*position), &mut encoded);
                    items.push(Item::decode(encoded.as_slice())?);
                }
                EventRecord::Link { topic, other, is_followed } if subscriber.selects(topic) => {
                    subscriber.set_followed(other, *is_followed);
                }
                _ => {}
            }
        }
        Ok(items)
    }

    fn events_after(&self, after: Position) -> &[(Position, EventRecord)] {
        &self.emitted[self.emitted.partition_point(|(position, _)| *position <= after)..]
    }

    /// The alarms in the order in which they are due, the parked ones last.
    pub(super) fn alarms(&self) -> Vec<PendingAlarm> {
        let mut alarms: Vec<PendingAlarm> = self.alarms.values().cloned().collect();
        alarms.sort_by_key(|pending| (pending.due_us.is_none(), pending.due_us));
        alarms
    }

    /// The time and the name of the alarm that is due first.
    pub(super) fn next_due(&self) -> Option<(u64, &String)> {
        self.alarms.iter().filter_map(|(name, pending)| Some((pending.due_us?, name))).min()
    }

    /// Removes the earliest alarm, if it is due at `time_us`.
    pub(super) fn take_due(&mut self, time_us: u64) -> Option<Alarm> {
        let name = self.next_due().filter(|(due_us, _)| *due_us <= time_us)?.1.clone();
        Some(self.alarms.remove(&name)?.alarm)
    }

    /// Puts back an alarm whose entry at `time_us` has failed.
    pub(super) fn postpone(&mut self, mut alarm: Alarm, time_us: u64, failure: Failure) {
        alarm.failures += 1;
        let due_us = next_attempt_us(time_us, alarm.failures);
        self.alarms.insert(alarm.name.clone(), PendingAlarm { alarm, due_us, failure: Some(failure) });
    }
}

fn format_position(position: Position) -> String {
    let (index, number) = position;
    format!("{index}.{number}")
}

/// Parses "12.0", or "12" for the end of entry 12.
fn parse_position(position: &str) -> Option<Position> {
    match position.split_once('.') {
        Some((index, number)) => Some((index.parse().ok()?, number.parse().ok()?)),
        None => Some((position.parse().ok()?, u32::MAX)),
    }
}

/// The value of a text field in an encoded message.
fn text_field(mut message: &[u8], field: u32) -> Result<String, prost::DecodeError> {
    let mut value = String::new();
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message)?;
        if number == field {
            string::merge(wire_type, &mut value, &mut message, DecodeContext::default())?;
        } else {
            skip_field(wire_type, number, &mut message, DecodeContext::default())?;
        }
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::{Alarm, Command, Context, Failure, FailureCode, Module, Store, TestMachine, answer};

    /// Emits an event for each alarm, and then fails if the alarm's name is "bad".
    struct AlarmModule;

    impl Module for AlarmModule {
        const NAME: &'static str = "ringing";
        const VERSION: &'static str = "1";
        const SCHEMA: u32 = 1;
        const SERVICE: &'static [u8] = &[];

        fn init(_: &dyn Store, _: &Context, _: Option<u32>) -> Result<(), Failure> {
            Ok(())
        }

        fn apply(store: &dyn Store, context: &Context, _: &str, command: &[u8]) -> Result<Vec<u8>, Failure> {
            answer(command, |alarm: Alarm| {
                assert!(context.time_us >= alarm.at_us && context.caller.is_none());
                Command::new(store, context).emit(&alarm.name, &alarm.payload);
                if alarm.name == "bad" { Err(Failure::internal("no")) } else { Ok(()) }
            })
        }

        fn query(store: &dyn Store, context: &Context, _: &str, _: &[u8]) -> Result<Vec<u8>, Failure> {
            Command::new(store, context).emit("read", &[]);
            Ok(Vec::new())
        }
    }

    #[test]
    fn alarms_fire_once_in_their_order_and_one_that_fails_is_postponed_and_then_parked() {
        let mut machine = TestMachine::<AlarmModule>::new();
        let set = |cx: &Command<'_>| {
            for (name, in_s) in [("late", 1), ("late", 30), ("early", 20), ("canceled", 1), ("bad", 1)] {
                cx.set_alarm(name, cx.now_us() + in_s * 1_000_000, &[]);
            }
            cx.cancel_alarm("canceled");
            Ok(())
        };
        machine.command(set).unwrap();
        machine.advance(Duration::from_secs(10));
        // The attempts were after 1, 2, 4 and 8 seconds.
        assert_eq!((machine.events(), machine.alarms()[0].alarm.failures), (vec![], 4));
        machine.advance(Duration::from_secs(3_600));
        assert_eq!(machine.events().iter().map(|event| &*event.topic).collect::<Vec<_>>(), ["early", "late"]);
        let [parked] = &machine.alarms()[..] else { panic!("{:?}", machine.alarms()) };
        assert_eq!((parked.alarm.failures, parked.due_us), (10, None));
        assert_eq!(parked.failure.as_ref().unwrap().message, "no");
    }

    #[test]
    fn an_alarm_for_a_past_time_counts_as_set_for_the_time_of_its_write() {
        let mut machine = TestMachine::<AlarmModule>::new();
        for alarms in [&[("c", 2), ("b", 3)][..], &[("a", 1)]] {
            let set = |cx: &Command<'_>| {
                alarms.iter().for_each(|(name, at_us)| cx.set_alarm(name, *at_us, &[]));
                Ok(())
            };
            machine.command(set).unwrap();
        }
        machine.advance(Duration::from_secs(1));
        assert_eq!(machine.events().iter().map(|event| &*event.topic).collect::<Vec<_>>(), ["b", "c", "a"]);
    }

    #[test]
    fn a_call_that_breaks_a_bound_fails_and_has_no_outputs() {
        type Write = fn(&Command<'_>);
        let aborted = Some(FailureCode::Aborted);
        let exhausted = Some(FailureCode::ResourceExhausted);
        let writes: [(Write, _); 9] = [
            (|cx| cx.emit("", &[]), aborted),
            (|cx| cx.emit(&"x".repeat(257), &[]), aborted),
            (|cx| cx.follow("x", "changes/users"), aborted),
            (|cx| cx.cancel_alarm("a\nb"), aborted),
            (|cx| cx.emit("x", &vec![0; (1 << 20) + 1]), exhausted),
            (|cx| cx.set_alarm("x", 1, &vec![0; (64 << 10) + 1]), exhausted),
            (|cx| (0..4).for_each(|_| cx.emit("x", &vec![0; 1 << 20])), exhausted),
            (|cx| (0..10_000).for_each(|_| cx.emit("x", &[])), exhausted),
            (|cx| (0..9_999).for_each(|_| cx.emit(&"x".repeat(256), &[])), None),
        ];
        for (write, code) in writes {
            let mut machine = TestMachine::<AlarmModule>::new();
            let outcome = machine.command(|cx| {
                cx.set_alarm("first", 1, &[]);
                write(cx);
                Ok(())
            });
            assert_eq!(outcome.err().map(|failure| failure.code), code);
            assert_eq!([machine.events().is_empty(), machine.alarms().is_empty()], [code.is_some(); 2]);
        }
        let read = TestMachine::<AlarmModule>::new().query_bytes("any", &[]).unwrap_err();
        assert!(read.message.ends_with("only writes and migrations can do that"), "{read:?}");
    }
}
