//! Events and alarms in a world: the turns of its subscribers, and when a world with the module `beacon` has come to
//! its end.

use prost::Message as _;
use telegraft_machine::Position;
use telegraft_ports::{Code, Digest, chain};
use telegraft_proto::beacon::{FiredReply, FiredRequest, ListenRequest};
use telegraft_raft::{Index, NodeId};

use crate::{
    clients::{Reading, Reply},
    judge::{Violation, live::Observed, violation},
    process::Process,
    scripts::{self, LISTEN, USERS},
    subscribers::{Refused, StreamSource, Subscribed, Subscriber, Wanted},
    world::{Event, World},
};

/// The subscriptions of a world.
fn subscriptions() -> Vec<Wanted> {
    let listen = |key: &str| {
        let payload = ListenRequest { key: key.to_owned(), ..ListenRequest::default() }.encode_to_vec().into();
        Wanted::Method(Box::new(Reading { method: LISTEN.to_owned(), payload, caller: None }))
    };
    USERS.map(listen).into_iter().chain(["", "fired"].map(|prefix| Wanted::Prefix(prefix.to_owned()))).collect()
}

impl World {
    /// Adds a subscriber that begins after the entry `after`. Returns its number.
    pub fn subscribe(&mut self, wanted: Wanted, after: Index) -> usize {
        let number = self.subscribers.len();
        let seed = self.settings.seed ^ ((number as u64 + 1) << 44) ^ 0x50b5;
        self.subscribers.push(Subscriber::new(wanted, Position::end_of(after), seed));
        self.after(1, Event::SubscriberTurn(number));
        number
    }

    /// What each subscriber has experienced, by their numbers.
    pub fn subscribers(&self) -> impl Iterator<Item = &Subscribed> {
        self.subscribers.iter().map(|subscriber| &subscriber.seen)
    }

    /// Adds the subscribers of a world with the module `beacon`, once that is active.
    pub(crate) fn start_subscribers(&mut self) {
        if self.settings.live && self.subscribers.is_empty() && !self.bootstrapping() {
            for wanted in subscriptions() {
                self.subscribe(wanted, self.judge.commit_index());
            }
        }
    }

    /// Lets a subscriber take a turn with the processes that can serve it, and schedules its next turn.
    pub(crate) fn subscriber_turn(&mut self, number: usize) -> Result<(), Violation> {
        let Some(subscriber) = self.subscribers.get_mut(number) else { return Ok(()) };
        let before = subscriber.seen.position;
        let all = self.processes.values_mut();
        let serves = |process: &&mut Process| process.running.as_ref().is_some_and(|running| !running.is_halted());
        let running = all.filter(serves).filter(|process| process.paused_until <= self.now).collect();
        if let Err(fault) = subscriber.turn(running) {
            return violation('P', format!("subscriber {number}: {}", chain(&fault)));
        }
        // The subscriber tries again until the operator has rolled the foreign module back.
        let is_rejected_by_foreign_module = matches!(
            &subscriber.seen.refused,
            Some(Refused::Rejected(rejection)) if rejection.code() == Code::Unimplemented
        );
        if self.focus.is_some() && is_rejected_by_foreign_module {
            subscriber.seen.refused = None;
        }
        let position = subscriber.seen.position;
        let events = subscriber.seen.received.len();
        let streams = subscriber.seen.streams;
        let pause = subscriber.pause();
        if position != before {
            self.trace.event(&[16, self.now, number as u64, position.index, events as u64]);
            self.trace
                .line(self.now, || format!("subscriber {number} is at {position}: {events} events, {streams} streams"));
        }
        self.after(pause, Event::SubscriberTurn(number));
        Ok(())
    }

    /// Passes what a node's machine has told its listener to the streams of that process.
    pub(crate) fn tell_subscribers(&mut self, node: NodeId) {
        let Some(process) = self.processes.get_mut(&node) else { return };
        let Some(running) = &mut process.running else { return };
        let source = StreamSource { node, incarnation: process.incarnation };
        for range in running.machine.take_heard() {
            self.subscribers.iter_mut().for_each(|subscriber| subscriber.hear(source, &range));
        }
    }

    /// Describes which alarms or events are still to come in a world with the module `beacon`; `None` if there are
    /// none.
    pub(crate) fn missing_of_live(&self) -> Option<String> {
        if !self.settings.live {
            return None;
        }
        if let Some((_, alarms)) = self.alarms().filter(|(_, alarms)| alarms.count > 0) {
            return Some(format!("{} alarms have not fired", alarms.count));
        }
        let commit = self.judge.commit_index();
        let (number, seen) =
            self.subscribers().enumerate().find(|(_, seen)| seen.position < Position::end_of(commit))?;
        Some(format!("subscriber {number} is at {} of {commit} (refusal: {:?})", seen.position, seen.refused))
    }

    /// What the subscribers and the module `beacon` have observed up to now.
    ///
    /// # Errors
    /// Fails if no node lists the alarms that have fired.
    pub fn observed(&mut self) -> Result<Observed, Violation> {
        // The leader may be one that was removed, and is behind.
        let applied = self
            .processes
            .values()
            .filter_map(|process| Some((process.running.as_ref()?.machine.applied_index(), process.id)));
        let (_, node) = applied.max().unwrap_or_default();
        let request = FiredRequest::default().encode_to_vec();
        let reply = match self.query(node, scripts::FIRED, &request, None)? {
            Some(Reply::Read { outcome: Ok(reply), .. }) => FiredReply::decode(reply).ok(),
            _ => None,
        };
        let Some(FiredReply { firings }) = reply else { return violation('A', "no node lists its alarms") };
        Ok(Observed {
            subscribers: self.subscribers().cloned().collect(),
            firings,
            foreign: Digest::of(self.modules.foreign),
        })
    }
}
