//! Subscribers of a machine's events. A subscriber has a stream from one process, loses it with whatever was on the way, and
//! resumes at any process after the last position that it has received.
//!
//! A stream is served from the real machine, as on a host: the module selects the topics, the selection is moved back to the
//! position, older events are read from the database, and newer ones come from the machine's listener.

use std::collections::VecDeque;

use bytes::Bytes;
use fastrand::Rng;
use prost::Message as _;
use telegraft_machine::{EventRange, OutsideWindow, Position, Rewound, Subscription};
use telegraft_ports::{MachineFault, Rejection};
use telegraft_proto::v1::TopicSelection;
use telegraft_raft::NodeId;

use crate::{clients::Reading, machine::RunningMachine, process::Process, settings::Micros};

/// A subscriber loses its stream at one in so many of its turns, even without a fault.
const LOST_ONE_IN: u8 = 8;

/// What a subscriber wants to get.
#[derive(Clone, Debug)]
pub enum Wanted {
    /// The events whose topics begin with this prefix.
    Prefix(String),
    /// The stream of a module's method.
    Method(Box<Reading>),
}

/// An event that a subscriber has received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Received {
    /// Its position.
    pub position: Position,
    /// Its topic.
    pub topic: String,
    /// Its payload.
    pub payload: Bytes,
}

/// Why a subscriber cannot resume.
#[derive(Clone, Debug)]
pub enum Refused {
    /// The module has rejected the request.
    Rejected(Rejection),
    /// The module's reply is not a selection of topics.
    NoSelection,
}

/// What a subscriber has experienced.
#[derive(Clone, Debug)]
pub struct Subscribed {
    /// What it wants.
    pub wanted: Wanted,
    /// The position after which it has begun.
    pub begun: Position,
    /// The newest position that it has received, with an event or as progress.
    pub position: Position,
    /// Its events, in the order of their arrival.
    pub received: Vec<Received>,
    /// The parts that it was told to have left the window: after the first position, up to the second one.
    pub skipped: Vec<(Position, Position)>,
    /// Number of streams that it has had.
    pub streams: u64,
    /// Why it has ended, if it has.
    pub refused: Option<Refused>,
}

/// A subscriber, with its current stream.
pub(crate) struct Subscriber {
    pub seen: Subscribed,
    rng: Rng,
    stream: Option<Stream>,
}

/// A stream from one process.
struct Stream {
    /// The node, and the number of its process.
    from: (NodeId, u64),
    subscription: Subscription,
    /// Events that were sent and have not arrived, and between them reports of progress.
    on_the_way: VecDeque<Result<Received, Position>>,
}

impl Stream {
    /// Sends the events of a range, unless there are others before it, which must be read from the database first.
    fn send(&mut self, range: &EventRange) {
        if range.after > self.subscription.position().complete_through() {
            return;
        }
        for entry in &range.entries {
            self.subscription.take(entry, |position, event| {
                let topic = event.topic.clone();
                let payload = event.payload.clone();
                self.on_the_way.push_back(Ok(Received { position, topic, payload }));
            });
        }
        self.subscription.pass(range.through);
        self.on_the_way.push_back(Err(self.subscription.position()));
    }
}

impl Subscriber {
    pub(crate) fn new(wanted: Wanted, after: Position, seed: u64) -> Self {
        let received = Vec::new();
        let skipped = Vec::new();
        let seen = Subscribed { wanted, begun: after, position: after, received, skipped, streams: 0, refused: None };
        Self { seen, rng: Rng::with_seed(seed), stream: None }
    }

    /// Takes what the machine of a process has told its listener.
    pub(crate) fn hear(&mut self, from: (NodeId, u64), range: &EventRange) {
        if let Some(stream) = self.stream.as_mut().filter(|stream| stream.from == from) {
            stream.send(range);
        }
    }

    /// The time until the subscriber's next turn.
    pub(crate) fn pause(&mut self) -> Micros {
        self.rng.u64(5_000..100_000)
    }

    /// Receives a part of what is on the way, and continues with the same stream or another one. `processes` are those that run.
    pub(crate) fn turn(&mut self, mut processes: Vec<&mut Process>) -> Result<(), MachineFault> {
        self.receive();
        // A host has the module select again, as it does for a stream that resumes.
        self.stream.take_if(|stream| stream.subscription.needs_check() && stream.on_the_way.is_empty());
        let from = self.stream.as_ref().map(|stream| stream.from).filter(|_| self.rng.u8(..LOST_ONE_IN) > 0);
        let same = processes.iter().position(|process| Some((process.id, process.incarnation)) == from);
        if same.is_none() {
            self.stream = None;
        }
        if processes.is_empty() || self.seen.refused.is_some() {
            return Ok(());
        }
        let process = processes.swap_remove(same.unwrap_or_else(|| self.rng.usize(..processes.len())));
        let from = (process.id, process.incarnation);
        let Some(running) = &mut process.running else { return Ok(()) };
        if same.is_none() {
            let subscription = self.resume(&mut *running.machine)?;
            self.seen.streams += u64::from(subscription.is_some());
            self.stream = subscription.map(|subscription| Stream { from, subscription, on_the_way: VecDeque::new() });
        }
        self.read_older(&*running.machine)
    }

    fn receive(&mut self) {
        let Some(Stream { on_the_way, .. }) = &mut self.stream else { return };
        // A part may end between two events of one entry.
        let count = if self.rng.bool() { on_the_way.len() } else { self.rng.usize(..=on_the_way.len()) };
        for message in on_the_way.drain(..count) {
            self.seen.position = message.as_ref().map_or_else(|progress| *progress, |event| event.position);
            self.seen.received.extend(message.ok());
        }
    }

    /// The subscription after the subscriber's position; `None` if this machine cannot serve it now.
    fn resume(&mut self, machine: &mut dyn RunningMachine) -> Result<Option<Subscription>, MachineFault> {
        let after = self.seen.position;
        let call = match &self.seen.wanted {
            Wanted::Prefix(prefix) => {
                return Ok(Some(Subscription::of_topics(Vec::new(), vec![prefix.clone()], after)));
            }
            // The module must select the topics in a state that has the position.
            Wanted::Method(_) if machine.applied_index() < after.index => return Ok(None),
            Wanted::Method(call) => call,
        };
        let (index, outcome) = machine.query(&call.method, &call.payload, call.caller.as_ref())?;
        let selection = outcome.map_err(Refused::Rejected);
        let selected = match selection.and_then(|reply| TopicSelection::decode(reply).or(Err(Refused::NoSelection))) {
            Ok(selection) => Subscription::of_method(&call.method, selection, index),
            Err(refused) => {
                self.seen.refused = Some(refused);
                return Ok(None);
            }
        };
        let Some(reader) = machine.reader() else { return Ok(None) };
        let rewound = reader.rewind(selected, after, &Default::default())?;
        // A host refuses to resume across a recheck. Streams are lost at random here, so any scenario with one would fail.
        Ok(rewound.and_then(|rewound| rewound.map_err(|outside| self.skip(outside)).ok()).map(Rewound::assumed))
    }

    /// Sends a part of the events that the stream lacks, and that readers of the machine can see.
    fn read_older(&mut self, machine: &dyn RunningMachine) -> Result<(), MachineFault> {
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

    /// Gives up the events that have left the window.
    fn skip(&mut self, OutsideWindow { oldest }: OutsideWindow) {
        self.seen.skipped.push((self.seen.position, oldest));
        (self.seen.position, self.stream) = (oldest, None);
    }
}
