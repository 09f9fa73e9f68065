//! [`Subscription`]: which events a subscriber gets, and how far it has come. It does no I/O, so that hosts and the
//! simulator share it.

use std::{collections::BTreeSet, fmt, str::FromStr};

use telegraft_proto::{
    internal::{StoredEvent, stored_event::Kind},
    v1::TopicSelection,
};
use telegraft_raft::Index;

use crate::state::live::events::EntryEvents;

/// The topic whose `unfollow` has subscriptions checked again (wit/machine.wit).
const RECHECK: &str = "telegraft/recheck";

/// The place of an event in a machine's log, or the end of an entry. As text: `INDEX.NUMBER`, or `INDEX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The index of the entry.
    pub index: Index,
    /// The number of the event within the entry, from 0; `u32::MAX` for the entry's end.
    pub number: u32,
}

impl Position {
    /// The position after all events of an entry.
    #[must_use]
    pub const fn end_of(index: Index) -> Self {
        Self { index, number: u32::MAX }
    }

    /// The newest entry that has no event after this position.
    #[must_use]
    pub fn complete_through(self) -> Index {
        if self.number == u32::MAX { self.index } else { self.index.saturating_sub(1) }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.number == u32::MAX { write!(f, "{}", self.index) } else { write!(f, "{}.{}", self.index, self.number) }
    }
}

/// A text that is not a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a position is the index of an entry, such as 1234, or that and the number of an event, such as 1234.0")]
pub struct BadPosition;

impl FromStr for Position {
    type Err = BadPosition;

    fn from_str(text: &str) -> Result<Self, BadPosition> {
        match text.split_once('.') {
            Some((index, number)) => index.parse().and_then(|index| Ok(Self { index, number: number.parse()? })),
            None => text.parse().map(Self::end_of),
        }
        .map_err(|_| BadPosition)
    }
}

/// A subscriber's selection of topics as of its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscription {
    position: Position,
    topics: BTreeSet<String>,
    prefixes: Vec<String>,
    /// The entry at which a module has made the selection, which then changes with that module's `follow` and
    /// `unfollow`.
    selected_at: Option<Index>,
    /// The beginning of all topics of that module's method.
    scope: String,
    needs_recheck: bool,
}

impl Subscription {
    /// A subscription to fixed topics and prefixes; without any, to all events.
    #[must_use]
    pub fn of_topics(topics: Vec<String>, prefixes: Vec<String>, after: Position) -> Self {
        let prefixes = if topics.is_empty() && prefixes.is_empty() { vec![String::new()] } else { prefixes };
        Self {
            position: after,
            topics: topics.into_iter().collect(),
            prefixes,
            selected_at: None,
            scope: String::new(),
            needs_recheck: false,
        }
    }

    /// The subscription that a module has selected for its streaming method, in a read at `index`. It begins after that
    /// entry.
    #[must_use]
    pub fn of_method(method: &str, selection: TopicSelection, index: Index) -> Self {
        let within = |topic: String| format!("{method}/{topic}");
        Self {
            position: Position::end_of(index),
            topics: selection.topics.into_iter().map(within).collect(),
            prefixes: selection.prefixes.into_iter().map(within).collect(),
            selected_at: Some(index),
            scope: format!("{method}/"),
            needs_recheck: false,
        }
    }

    /// The position up to which the subscriber has had all its events.
    #[must_use]
    pub fn position(&self) -> Position {
        self.position
    }

    /// The selected topics.
    #[must_use]
    pub fn topics(&self) -> &BTreeSet<String> {
        &self.topics
    }

    /// The selected prefixes.
    #[must_use]
    pub fn prefixes(&self) -> &[String] {
        &self.prefixes
    }

    /// Whether a topic is selected now.
    #[must_use]
    pub fn selects(&self, topic: &str) -> bool {
        self.topics.contains(topic) || self.prefixes.iter().any(|prefix| topic.starts_with(prefix))
    }

    /// Moves to the end of an entry, and calls `deliver` for each of its events that the subscriber gets. The caller
    /// must pass all entries in which a selected topic has an event, in their order. Those before the position are
    /// ignored. Returns whether the selected topics have changed.
    pub fn advance<'e>(&mut self, entry: &'e EntryEvents, mut deliver: impl FnMut(Position, &'e StoredEvent)) -> bool {
        if self.needs_recheck {
            return false;
        }
        let mut has_changed = false;
        for (position, event) in events_after(entry, self.position) {
            match event.kind() {
                _ if !self.selects(&event.topic) => {}
                Kind::Message => deliver(position, event),
                Kind::Unfollow if event.other == RECHECK => {
                    // A recheck counts only if the module made the selection before this entry. A later selection
                    // already reflects it.
                    if self.selected_at.is_some_and(|at| at < entry.index) {
                        self.position = position;
                        self.needs_recheck = true;
                        return true;
                    }
                }
                Kind::Follow if self.selected_at.is_some() => has_changed |= self.topics.insert(event.other.clone()),
                Kind::Unfollow if self.selected_at.is_some() => has_changed |= self.topics.remove(&event.other),
                Kind::Follow | Kind::Unfollow => {}
            }
        }
        self.skip_to(entry.index);
        has_changed
    }

    /// Moves to the end of an entry, up to which no selected topic has had a further event.
    pub fn skip_to(&mut self, through: Index) {
        if !self.needs_recheck {
            self.position = self.position.max(Position::end_of(through));
        }
    }

    /// Whether the module has asked for the topics to be selected again. Then this subscription stays at its position,
    /// and the caller must replace it by a new one from there.
    #[must_use]
    pub fn needs_recheck(&self) -> bool {
        self.needs_recheck
    }

    /// Begins to move back to an earlier position.
    pub(crate) fn rewind(self, to: Position) -> Rewind {
        Rewind { subscription: self, to, settled: BTreeSet::new(), has_messages: false, recheck: None }
    }
}

/// The events of an entry after a position.
fn events_after(entry: &EntryEvents, after: Position) -> impl Iterator<Item = (Position, &StoredEvent)> {
    let numbered = (0..).zip(&entry.events).map(|(number, event)| (Position { index: entry.index, number }, event));
    numbered.filter(move |(position, _)| *position > after)
}

/// A subscription that was moved back to an earlier position.
#[derive(Debug)]
pub struct RewoundSubscription {
    subscription: Subscription,
    /// The position of the method's last recheck between the two positions, if any of the method's messages come before
    /// it. The topics before that recheck are unknown, because no event says how a recheck has changed a selection. The
    /// recheck's topic does not even say whose selection it has changed, because that may be the very topic that was
    /// removed.
    unknown_before: Option<Position>,
}

impl RewoundSubscription {
    /// Returns the subscription, if its topics at the earlier position are known. `replaced` is the subscription that
    /// [needs a check](Subscription::needs_recheck) at that position, and that this one replaces; it is `None` if a
    /// subscriber resumes.
    ///
    /// # Errors
    ///
    /// Returns the oldest position at which the topics are known.
    pub fn into_verified(self, replaced: Option<&Subscription>) -> Result<Subscription, Position> {
        let Self { subscription: new, unknown_before } = self;
        let Some(recheck) = unknown_before else { return Ok(new) };
        // All rechecks of one entry see the same state.
        let continues = replaced.is_some_and(|old| {
            recheck.index == old.position.index || (old.topics == new.topics && old.prefixes == new.prefixes)
        });
        if continues { Ok(new) } else { Err(recheck) }
    }

    /// The subscription, on the assumption that only `follow` and `unfollow` have changed its topics.
    #[must_use]
    pub fn into_unverified(self) -> Subscription {
        self.subscription
    }
}

/// Finds the selection at an earlier position. The first change of a topic after that position tells whether the topic
/// was selected there.
pub(crate) struct Rewind {
    subscription: Subscription,
    to: Position,
    /// The topics whose first change was seen.
    settled: BTreeSet<String>,
    /// Whether a message of the method was seen.
    has_messages: bool,
    /// The method's last recheck, and whether one of its messages came before that.
    recheck: Option<(Position, bool)>,
}

impl Rewind {
    /// Looks at the next entry after the earlier position, and undoes its `follow` and `unfollow` events in the
    /// selection. Entries must be passed in their order.
    pub(crate) fn observe(&mut self, entry: &EntryEvents) {
        let until = self.subscription.position;
        let selection = &mut self.subscription;
        for (position, event) in events_after(entry, self.to).filter(|(position, _)| *position <= until) {
            match event.kind() {
                _ if !event.topic.starts_with(&selection.scope) => {}
                Kind::Message => self.has_messages = true,
                Kind::Unfollow if event.other == RECHECK => self.recheck = Some((position, self.has_messages)),
                Kind::Follow | Kind::Unfollow => {}
            }
            let changes_selection = event.kind() != Kind::Message && event.other != RECHECK;
            if !changes_selection || !selection.selects(&event.topic) || !self.settled.insert(event.other.clone()) {
                continue;
            }
            match event.kind() {
                Kind::Follow => selection.topics.remove(&event.other),
                _ => selection.topics.insert(event.other.clone()),
            };
        }
    }

    /// The position of the last recheck, if a subscriber misses nothing by beginning there.
    pub(crate) fn may_skip_to(&self) -> Option<Position> {
        self.recheck.and_then(|(position, follows_messages)| (!follows_messages).then_some(position))
    }

    pub(crate) fn finish(self) -> RewoundSubscription {
        let unknown_before = self.recheck.map(|(position, _)| position);
        RewoundSubscription { subscription: Subscription { position: self.to, ..self.subscription }, unknown_before }
    }
}
