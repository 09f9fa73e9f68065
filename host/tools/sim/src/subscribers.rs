//! Subscribers of a machine's events. A subscriber has a stream from one process, loses it with whatever was on the
//! way, and resumes at any process after the last position that it has received.
//!
//! A stream is served from the real machine, as on a host: the module selects the topics, the selection is moved back
//! to the position, older events are read from the database, and newer ones come from the machine's listener.

use std::collections::VecDeque;

use bytes::Bytes;
use fastrand::Rng;
use prost::Message as _;
use telegraft_machine::{EventRange, OutsideWindow, Position, RewoundSubscription, Subscription};
use telegraft_ports::{MachineFault, Rejection};
use telegraft_proto::v1::TopicSelection;
use telegraft_raft::NodeId;

use crate::{clients::ModuleRead, machine::RunningMachine, process::Process, settings::Micros};

/// A subscriber loses its stream at one in so many of its turns, even without a fault.
const LOST_ONE_IN: u8 = 8;

/// What a subscriber wants to get.
#[derive(Clone, Debug)]
pub enum EventSelector {
    /// The events whose topics begin with this prefix.
    Prefix(String),
    /// The stream of a module's method.
    Method(Box<ModuleRead>),
}

/// An event that a subscriber has received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceivedEvent {
    /// Its position.
    pub position: Position,
    /// Its topic.
    pub topic: String,
    /// Its payload.
    pub payload: Bytes,
}

/// Why a subscriber cannot resume.
#[derive(Clone, Debug)]
pub enum ResumeRefusal {
    /// The module has rejected the request.
    Rejected(Rejection),
    /// The module's reply is not a selection of topics.
    NoSelection,
}

/// What a subscriber has experienced, for the checkers.
#[derive(Clone, Debug)]
pub struct SubscriberRecord {
    /// What it wants.
    pub selector: EventSelector,
    /// The position after which it has begun.
    pub start_position: Position,
    /// The newest position that it has received, with an event or as progress.
    pub position: Position,
    /// Its events, in the order of their arrival.
    pub received: Vec<ReceivedEvent>,
    /// The ranges of events that had left the window when it asked for them: after the first position, up to the
    /// second.
    pub skipped: Vec<(Position, Position)>,
    /// Number of streams that it has had.
    pub streams: u64,
    /// Why it has ended, if it has.
    pub refused: Option<ResumeRefusal>,
}

/// A subscriber, with its current stream.
pub(crate) struct Subscriber {
    pub record: SubscriberRecord,
    rng: Rng,
    stream: Option<Stream>,
}

/// The process that serves a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct StreamSource {
    pub node: NodeId,
    pub incarnation: u64,
}

impl StreamSource {
    fn from_process(process: &Process) -> Self {
        Self { node: process.id, incarnation: process.incarnation }
    }
}

/// A message on a stream.
enum StreamMessage {
    Event(ReceivedEvent),
    /// The stream has sent all events up to this position.
    Progress(Position),
}

/// A stream from one process.
struct Stream {
    source: StreamSource,
    subscription: Subscription,
    /// The messages that were sent and have not arrived.
    in_flight: VecDeque<StreamMessage>,
}

impl Stream {
    /// Sends the events of a range, unless there are others before it, which must be read from the database first.
    fn send(&mut self, range: &EventRange) {
        if range.after > self.subscription.position().complete_through() {
            return;
        }
        for entry in &range.entries {
            self.subscription.advance(entry, |position, event| {
                let topic = event.topic.clone();
                let payload = event.payload.clone();
                self.in_flight.push_back(StreamMessage::Event(ReceivedEvent { position, topic, payload }));
            });
        }
        self.subscription.skip_to(range.through);
        self.in_flight.push_back(StreamMessage::Progress(self.subscription.position()));
    }
}

impl Subscriber {
    pub(crate) fn new(wanted: EventSelector, after: Position, seed: u64) -> Self {
        let received = Vec::new();
        let skipped = Vec::new();
        let seen = SubscriberRecord {
            selector: wanted,
            start_position: after,
            position: after,
            received,
            skipped,
            streams: 0,
            refused: None,
        };
        Self { record: seen, rng: Rng::with_seed(seed), stream: None }
    }

    /// Sends the events that the machine of a process has just published, if this subscriber's stream is from there.
    pub(crate) fn on_published_events(&mut self, source: StreamSource, range: &EventRange) {
        if let Some(stream) = self.stream.as_mut().filter(|stream| stream.source == source) {
            stream.send(range);
        }
    }

    /// The time until the subscriber's next turn.
    pub(crate) fn draw_pause(&mut self) -> Micros {
        self.rng.u64(5_000..100_000)
    }

    /// Receives some of the messages in flight, and continues with the same stream or, if that has ended, with one from
    /// any process. `processes` are those that can serve a stream now.
    pub(crate) fn turn(&mut self, mut processes: Vec<&mut Process>) -> Result<(), MachineFault> {
        self.receive();
        // When the selection must be checked, a host has the module select again. Here the stream ends and is resumed,
        // which does the same.
        self.stream.take_if(|stream| stream.subscription.needs_recheck() && stream.in_flight.is_empty());
        // The stream is also lost at random, and when its process cannot serve it any more.
        let current_source = match &self.stream {
            Some(stream) if self.rng.u8(..LOST_ONE_IN) > 0 => Some(stream.source),
            _ => None,
        };
        let current = processes.iter().position(|process| Some(StreamSource::from_process(process)) == current_source);
        if current.is_none() {
            self.stream = None;
        }
        if processes.is_empty() || self.record.refused.is_some() {
            return Ok(());
        }
        let process = processes.swap_remove(current.unwrap_or_else(|| self.rng.usize(..processes.len())));
        let source = StreamSource::from_process(process);
        let Some(running) = &mut process.running else { return Ok(()) };
        if current.is_none() {
            let subscription = self.resume(&mut *running.machine)?;
            self.record.streams += u64::from(subscription.is_some());
            self.stream = subscription.map(|subscription| Stream { source, subscription, in_flight: VecDeque::new() });
        }
        self.send_stored_events(&*running.machine)
    }

    /// Receives all messages in flight, or a random number of them, which may end between two events of one entry.
    fn receive(&mut self) {
        let Some(Stream { in_flight, .. }) = &mut self.stream else { return };
        let count = if self.rng.bool() { in_flight.len() } else { self.rng.usize(..=in_flight.len()) };
        for message in in_flight.drain(..count) {
            match message {
                StreamMessage::Event(event) => {
                    self.record.position = event.position;
                    self.record.received.push(event);
                }
                StreamMessage::Progress(position) => self.record.position = position,
            }
        }
    }

    /// The subscription after the subscriber's position; `None` if this machine cannot serve it now.
    fn resume(&mut self, machine: &mut dyn RunningMachine) -> Result<Option<Subscription>, MachineFault> {
        let after = self.record.position;
        let call = match &self.record.selector {
            EventSelector::Prefix(prefix) => {
                return Ok(Some(Subscription::of_topics(Vec::new(), vec![prefix.clone()], after)));
            }
            // The module must select the topics in a state that has the position.
            EventSelector::Method(_) if machine.applied_index() < after.index => return Ok(None),
            EventSelector::Method(call) => call,
        };
        let (index, outcome) = machine.query(&call.method, &call.payload, call.caller.as_ref())?;
        let selection = outcome.map_err(ResumeRefusal::Rejected);
        let selected =
            match selection.and_then(|reply| TopicSelection::decode(reply).or(Err(ResumeRefusal::NoSelection))) {
                Ok(selection) => Subscription::of_method(&call.method, selection, index),
                Err(refused) => {
                    self.record.refused = Some(refused);
                    return Ok(None);
                }
            };
        let Some(reader) = machine.reader() else { return Ok(None) };
        let rewound = reader.rewind(selected, after, &Default::default())?;
        // A host refuses to resume across a recheck. Streams are lost at random here, so any scenario with one would
        // fail.
        Ok(rewound
            .and_then(|rewound| rewound.map_err(|outside| self.skip(outside)).ok())
            .map(RewoundSubscription::into_unverified))
    }

    /// Sends a part of the events that the stream lacks, and that readers of the machine can see.
    fn send_stored_events(&mut self, machine: &dyn RunningMachine) -> Result<(), MachineFault> {
        let (Some(stream), Some(reader)) = (&mut self.stream, machine.reader()) else { return Ok(()) };
        let after = stream.subscription.position().complete_through();
        if after < reader.applied_index() {
            match reader.events(after, [1, 500, 1 << 20][self.rng.usize(..3)])? {
                Ok(range) => stream.send(&range),
                Err(outside) => self.skip(outside),
            }
        }
        Ok(())
    }

    /// Gives up the events that have left the window, and ends the stream. The next one resumes after them.
    fn skip(&mut self, OutsideWindow { oldest }: OutsideWindow) {
        self.record.skipped.push((self.record.position, oldest));
        self.record.position = oldest;
        self.stream = None;
    }
}
