//! Events and alarms in a world: the turns of its subscribers, and when a world with the module `beacon` has come to
//! its end.

use prost::Message as _;
use telegraft_machine::Position;
use telegraft_ports::{Code, Digest, chain};
use telegraft_proto::beacon::{FiredReply, FiredRequest, ListenRequest};
use telegraft_raft::{Index, NodeId};

use crate::{
    clients::{ModuleRead, Reply},
    judge::{Violation, live::LiveObservations, violation},
    process::Process,
    scripts::{self, LISTEN, USERS},
    subscribers::{EventSelector, ResumeRefusal, StreamSource, Subscriber, SubscriberRecord},
    world::{Event, World},
};

/// The subscriptions of a world.
fn subscriptions() -> Vec<EventSelector> {
    let listen = |key: &str| {
        let payload = ListenRequest { key: key.to_owned(), ..ListenRequest::default() }.encode_to_vec().into();
        EventSelector::Method(Box::new(ModuleRead { method: LISTEN.to_owned(), payload, caller: None }))
    };
    USERS.map(listen).into_iter().chain(["", "fired"].map(|prefix| EventSelector::Prefix(prefix.to_owned()))).collect()
}

impl World {
    /// Adds a subscriber that begins after the entry `after`. Returns its number.
    pub fn subscribe(&mut self, wanted: EventSelector, after: Index) -> usize {
        let number = self.subscribers.len();
        let seed = self.settings.seed ^ ((number as u64 + 1) << 44) ^ 0x50b5;
        self.subscribers.push(Subscriber::new(wanted, Position::end_of(after), seed));
        self.schedule_after(1, Event::SubscriberTurn(number));
        number
    }

    /// What each subscriber has experienced, by their numbers.
    pub fn subscribers(&self) -> impl Iterator<Item = &SubscriberRecord> {
        self.subscribers.iter().map(|subscriber| &subscriber.record)
    }

    /// Adds the subscribers of a world with the module `beacon`, once that is active.
    pub(crate) fn start_subscribers(&mut self) {
        if self.settings.live && self.subscribers.is_empty() && !self.is_bootstrapping() {
            for wanted in subscriptions() {
                self.subscribe(wanted, self.judge.commit_index());
            }
        }
    }

    /// Lets a subscriber take a turn with the processes that can serve it, and schedules its next turn.
    pub(crate) fn subscriber_turn(&mut self, number: usize) -> Result<(), Violation> {
        let Some(subscriber) = self.subscribers.get_mut(number) else { return Ok(()) };
        let before = subscriber.record.position;
        let all = self.processes.values_mut();
        let serves = |process: &&mut Process| process.running.as_ref().is_some_and(|running| !running.is_halted());
        let running = all.filter(serves).filter(|process| process.paused_until <= self.now).collect();
        if let Err(fault) = subscriber.turn(running) {
            return violation('P', format!("subscriber {number}: {}", chain(&fault)));
        }
        // The subscriber tries again until the operator has rolled the foreign module back.
        let is_rejected_by_foreign_module = matches!(
            &subscriber.record.refused,
            Some(ResumeRefusal::Rejected(rejection)) if rejection.code() == Code::Unimplemented
        );
        if self.focus.is_some() && is_rejected_by_foreign_module {
            subscriber.record.refused = None;
        }
        let position = subscriber.record.position;
        let events = subscriber.record.received.len();
        let streams = subscriber.record.streams;
        let pause = subscriber.draw_pause();
        if position != before {
            self.trace.event(&[16, self.now, number as u64, position.index, events as u64]);
            self.trace
                .line(self.now, || format!("subscriber {number} is at {position}: {events} events, {streams} streams"));
        }
        self.schedule_after(pause, Event::SubscriberTurn(number));
        Ok(())
    }

    /// Passes what a node's machine has told its listener to the streams of that process.
    pub(crate) fn notify_subscribers(&mut self, node: NodeId) {
        let Some(process) = self.processes.get_mut(&node) else { return };
        let Some(running) = &mut process.running else { return };
        let source = StreamSource { node, incarnation: process.incarnation };
        for range in running.machine.take_published_events() {
            self.subscribers.iter_mut().for_each(|subscriber| subscriber.on_published_events(source, &range));
        }
    }

    /// Describes which alarms or events are still to come in a world with the module `beacon`; `None` if there are
    /// none.
    pub(crate) fn unmet_live_condition(&self) -> Option<String> {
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
    pub fn live_observations(&mut self) -> Result<LiveObservations, Violation> {
        // The leader may be one that was removed, and is behind.
        let applied = self
            .processes
            .values()
            .filter_map(|process| Some((process.running.as_ref()?.machine.applied_index(), process.id)));
        let (_, node) = applied.max().unwrap_or_default();
        let request = FiredRequest::default().encode_to_vec();
        let no_caller = None;
        let reply = match self.query(node, scripts::FIRED, &request, no_caller)? {
            Some(Reply::Read { outcome: Ok(reply), .. }) => FiredReply::decode(reply).ok(),
            _ => None,
        };
        let Some(FiredReply { firings }) = reply else { return violation('A', "no node lists its alarms") };
        Ok(LiveObservations {
            subscribers: self.subscribers().cloned().collect(),
            firings,
            foreign: Digest::of(self.modules.foreign),
        })
    }
}
