//! The checks of events and alarms. A model works out from the committed entries which events there are, and which
//! alarms fire in which entries. It shares no code with the machine or the module.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message as _;
use telegraft_machine::Position;
use telegraft_ports::Digest;
use telegraft_proto::{
    beacon::{Firing, Link, ListenRequest, Script, Signal, step::Action},
    internal::{Command, command::Body},
    v1::{RowChange, SqlValue, row_change::Kind, sql_value::Value},
};
use telegraft_raft::{EntryKind, Index};

use crate::{
    judge::{CommittedEntry, Violation, violation},
    scripts::{FAILING_ATTEMPTS, LISTEN, TABLES},
    subscribers::{EventSelector, ReceivedEvent, SubscriberRecord},
};

/// The pause after an alarm's first failure, in microseconds.
const FIRST_PAUSE_US: u64 = 1_000_000;

/// What was observed in a world with the module `beacon`.
#[derive(Clone, Debug)]
pub struct LiveObservations {
    /// What each subscriber has received.
    pub subscribers: Vec<SubscriberRecord>,
    /// The alarms that have fired, as the module has recorded them.
    pub firings: Vec<Firing>,
    /// A module that rejects all calls and alarms of the module `beacon`, and is rolled back to the state before it.
    pub foreign: Digest,
}

/// Checks a world that has come to its end. Returns the number of comparisons.
///
/// # Errors
/// Violations of **A** and **N**.
pub fn check_events_and_alarms(committed: &[CommittedEntry], observed: &LiveObservations) -> Result<u64, Violation> {
    let mut model = BeaconModel::default();
    for CommittedEntry { entry, .. } in committed.iter().filter(|committed| committed.entry.kind == EntryKind::Normal) {
        if let Ok(command) = Command::decode(entry.data.clone()) {
            model.apply(entry.index, command, &observed.foreign);
        }
    }
    model.check_alarms(&observed.firings)?;
    for (number, subscriber) in observed.subscribers.iter().enumerate() {
        if let Err(what) = model.check_subscriber(subscriber) {
            return violation('N', format!("subscriber {number} {what}"));
        }
    }
    Ok((observed.firings.len() + observed.subscribers.iter().map(|seen| seen.received.len()).sum::<usize>()) as u64)
}

/// An alarm that has not fired.
struct PendingAlarm {
    /// The time for which the alarm was set.
    at_us: u64,
    /// The time of its next attempt, which is later than `at_us` after a failure.
    due_us: u64,
    failures: u32,
    /// The steps that run when it fires.
    then: Script,
}

/// A model of a machine with the module `beacon`, which keeps only what decides events and alarms.
#[derive(Default)]
struct BeaconModel {
    /// The position of the next event: the current entry's index, and the event's number within that entry.
    index: Index,
    number: u32,
    time_us: u64,
    /// The client ids and request ids so far, by which retries are recognized.
    requests: BTreeSet<(String, u64)>,
    /// Who follows which key.
    links: BTreeSet<(String, String)>,
    pending: BTreeMap<String, PendingAlarm>,
    firings: Vec<Firing>,
    /// All events, each with the keys whose listeners get it.
    events: Vec<(ReceivedEvent, Vec<String>)>,
    /// Whether the window is so small that events can leave it.
    has_small_window: bool,
    /// Whether the changes of the tables are published.
    is_watched: bool,
    /// The current entry's changes of rows. Their events follow the module's own.
    rows: Vec<RowChange>,
    /// Whether the foreign module is active.
    is_foreign: bool,
    /// The entry that has put the kept state back, which empties the window.
    emptied_at: Option<Index>,
}

fn actions(script: &Script) -> impl Iterator<Item = &Action> {
    script.steps.iter().filter_map(|step| step.action.as_ref())
}

impl BeaconModel {
    /// Applies the command at `index`. `foreign` is the digest of the module that rejects all calls.
    fn apply(&mut self, index: Index, command: Command, foreign: &Digest) {
        self.index = index;
        self.number = 0;
        self.time_us = self.time_us.max(command.time_us);
        // A retry is answered from its session, and has no effect.
        if !command.client_id.is_empty() && !self.requests.insert((command.client_id, command.request_id)) {
            return;
        }
        match command.body {
            Some(Body::Activate(activate)) if activate.digest == foreign.0[..] => {
                self.is_foreign = true;
                self.reset_tables();
            }
            Some(Body::Rollback(_)) if self.is_foreign => {
                self.is_foreign = false;
                self.emptied_at = Some(index);
                self.reset_tables();
            }
            // The foreign module rejects all calls. Its alarms fail too, but the rollback undoes these failures.
            _ if self.is_foreign => {}
            Some(Body::Call(call)) => {
                let script = Script::decode(call.payload).unwrap_or_default();
                if !actions(&script).any(|action| matches!(action, Action::Fail(_))) {
                    self.run_script(&script);
                }
            }
            Some(Body::FireAlarm(_)) => self.fire_earliest_alarm(),
            Some(Body::SetEvents(set)) if set.add_tables.is_empty() => self.has_small_window = true,
            Some(Body::SetEvents(_)) => self.is_watched = true,
            _ => {}
        }
        for change in std::mem::take(&mut self.rows) {
            if self.is_watched {
                self.emit(format!("changes/{}", change.table), change.encode_to_vec().into(), Vec::new());
            }
        }
    }

    /// Tells subscribers to read the tables again.
    fn reset_tables(&mut self) {
        let reset =
            |table: &str| RowChange { table: table.to_owned(), kind: Kind::Reset.into(), ..RowChange::default() };
        self.rows.extend(TABLES.map(reset));
    }

    /// Records that a row is inserted or deleted.
    fn change_row<const N: usize>(&mut self, table: &str, kind: Kind, row: [(&str, Value); N]) {
        let (columns, values) =
            row.into_iter().map(|(name, value)| (name.to_owned(), SqlValue { value: Some(value) })).unzip();
        let (old, new) = if kind == Kind::Insert { (Vec::new(), values) } else { (values, Vec::new()) };
        self.rows.push(RowChange { table: table.to_owned(), kind: kind.into(), columns, old, new });
    }

    /// Adds or removes a link. That changes which events a listener gets, and such a change takes a position like an
    /// event.
    fn change_link(&mut self, kind: Kind, Link { key, other }: Link) {
        let link = (key.clone(), other.clone());
        let has_changed = if kind == Kind::Insert { self.links.insert(link) } else { self.links.remove(&link) };
        if has_changed {
            self.number += 1;
            self.change_row("links", kind, [("key", Value::Text(key)), ("other", Value::Text(other))]);
        }
    }

    /// Fires the earliest alarm, if it is due. An attempt that traps is repeated later, with a pause that doubles.
    fn fire_earliest_alarm(&mut self) {
        let earliest = self.pending.iter().map(|(name, alarm)| (alarm.due_us, name.clone())).min();
        let Some((_, name)) = earliest.filter(|(due_us, _)| *due_us <= self.time_us) else { return };
        let Some(alarm) = self.pending.remove(&name) else { return };
        let PendingAlarm { at_us, failures, .. } = alarm;
        if failures < FAILING_ATTEMPTS && actions(&alarm.then).any(|action| matches!(action, Action::TrapIf(_))) {
            let due_us = self.time_us + (FIRST_PAUSE_US << failures);
            self.pending.insert(name, PendingAlarm { due_us, failures: failures + 1, ..alarm });
            return;
        }
        self.emit("fired".to_owned(), name.clone().into(), Vec::new());
        let number = |value: u64| Value::Integer(value.cast_signed());
        let row = [
            ("entry", number(self.index)),
            ("time_us", number(self.time_us)),
            ("name", Value::Text(name.clone())),
            ("at_us", number(at_us)),
            ("failures", number(failures.into())),
        ];
        self.change_row("fired", Kind::Insert, row);
        self.firings.push(Firing { name, at_us, failures, index: self.index, time_us: self.time_us });
        self.run_script(&alarm.then);
    }

    /// Applies a script's actions to the model: the events that they emit, and their changes of links and alarms. The
    /// other actions have no effect here.
    fn run_script(&mut self, script: &Script) {
        for action in actions(script).cloned() {
            match action {
                Action::Emit(emit) => self.emit(emit.topic, emit.payload, Vec::new()),
                Action::Send(send) => {
                    let followers = self.links.iter().filter(|(_, other)| *other == send.key);
                    let listeners = followers.map(|(key, _)| key.clone()).chain([send.key.clone()]).collect();
                    let topic = format!("{LISTEN}/{}", send.key);
                    let signal = Signal { position: String::new(), key: send.key, text: send.text };
                    self.emit(topic, signal.encode_to_vec().into(), listeners);
                }
                Action::Follow(link) => self.change_link(Kind::Insert, link),
                Action::Unfollow(link) => self.change_link(Kind::Delete, link),
                Action::SetAlarm(set) => {
                    let at_us = self.time_us + set.in_us;
                    let then = set.then.unwrap_or_default();
                    self.pending.insert(set.name, PendingAlarm { at_us, due_us: at_us, failures: 0, then });
                }
                Action::CancelAlarm(name) => drop(self.pending.remove(&name)),
                Action::Sql(_)
                | Action::Fail(_)
                | Action::Trap(_)
                | Action::TrapIf(_)
                | Action::Log(_)
                | Action::Recheck(_) => {}
            }
        }
    }

    fn emit(&mut self, topic: String, payload: Bytes, listeners: Vec<String>) {
        let position = Position { index: self.index, number: self.number };
        self.events.push((ReceivedEvent { position, topic, payload }, listeners));
        self.number += 1;
    }

    /// Checks that the module has recorded exactly the model's firings, none of them early, and that no alarm is left.
    fn check_alarms(&self, firings: &[Firing]) -> Result<(), Violation> {
        if let Some(early) = firings.iter().find(|firing| firing.time_us < firing.at_us) {
            return violation('A', format!("an alarm has fired early: {early:?}"));
        }
        if let Some((actual, expected)) = first_difference(firings.iter(), self.firings.iter()) {
            return violation(
                'A',
                format!("the module has recorded the alarm {actual:?}, but the log has {expected:?}"),
            );
        }
        match self.pending.first_key_value() {
            Some((name, alarm)) => violation('A', format!("{name}, which is set for {}, has never fired", alarm.at_us)),
            None => Ok(()),
        }
    }

    /// Checks that a subscriber has received exactly the events that it wants, in order, apart from those that have
    /// rightly left the window. The error describes the first difference.
    fn check_subscriber(&self, subscriber: &SubscriberRecord) -> Result<(), String> {
        let may_end_at = |to: &Position| self.has_small_window || self.emptied_at.map(Position::end_of) == Some(*to);
        if let Some((from, to)) = subscriber.skipped.iter().find(|(from, to)| to <= from || !may_end_at(to)) {
            return Err(format!("was told that the events from {from} to {to} have left the window"));
        }
        let is_wanted = |event: &ReceivedEvent, listeners: &[String]| match &subscriber.selector {
            EventSelector::Prefix(prefix) => event.topic.starts_with(prefix),
            EventSelector::Method(call) => {
                ListenRequest::decode(&*call.payload).is_ok_and(|request| listeners.contains(&request.key))
            }
        };
        let is_owed = |at: Position| {
            at > subscriber.start_position && !subscriber.skipped.iter().any(|(from, to)| *from < at && at <= *to)
        };
        let owed =
            self.events.iter().filter(|(event, listeners)| is_wanted(event, listeners) && is_owed(event.position));
        match first_difference(subscriber.received.iter(), owed.map(|(event, _)| event)) {
            Some((actual, expected)) => Err(format!("has received {actual:?} where the log has {expected:?}")),
            None => Ok(()),
        }
    }
}

/// The first pair of elements in which two lists differ, with `None` for a list that has ended; `None` if the lists are
/// equal.
fn first_difference<T: PartialEq>(
    mut actual: impl Iterator<Item = T>,
    mut expected: impl Iterator<Item = T>,
) -> Option<(Option<T>, Option<T>)> {
    let pairs = std::iter::repeat_with(|| (actual.next(), expected.next()));
    pairs.take_while(|pair| !matches!(pair, (None, None))).find(|(actual, expected)| actual != expected)
}
