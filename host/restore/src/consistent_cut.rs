//! Finds a *consistent cut* of several machines: the newest states at which no machine has applied a call that its
//! sender has not made, or has a result that its receiver has not given. The numbers of the calls in each stream decide
//! that, and not times, because the clocks of the leaders differ.
//!
//! A machine that is ahead of another one goes back to just before the entry that depends on what the other one lacks.
//! That may put a third one ahead, so this is repeated. No step undoes more than it must, so the result is the newest
//! cut that exists.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use telegraft_machine::{Fact, Ledger, origin_in_same_cluster};

use crate::timeline::Timeline;

/// Bounds how far a guessed disagreement may take a machine back: not to entries that are this much older than the end
/// of the other machine's timeline, in microseconds. An older entry concerns a predecessor of that machine, and the
/// cluster has run with it.
const GUESSED_AGE_MAX_US: u64 = 60_000_000;

/// One of the machines.
#[derive(Debug, Default)]
pub struct Party {
    /// Its name.
    pub name: String,
    /// The [origins](telegraft_machine::origin_id) by which other machines may know it; its own first. An earlier party
    /// has precedence.
    pub origins: Vec<u64>,
    /// Its calls.
    pub timeline: Timeline,
    /// The time up to which it is known to lack nothing, in microseconds since the Unix epoch. Only matters for calls
    /// from before feature level 11.
    pub complete_us: u64,
    /// Whether it stands for a machine of which nothing was saved.
    pub is_missing: bool,
}

/// How two machines disagree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DisagreementKind {
    /// The receiver has applied calls that the sender has not made.
    NotMade,
    /// The sender has results that the receiver has not given.
    NotGiven,
    /// It may have such results. Its state is from a version that does not say.
    MaybeNotGiven,
    /// The sender waits for results that the receiver no longer has.
    NotKept,
}

/// Two machines whose states do not belong to one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disagreement {
    /// The position of the sender in [`ConsistentCut::parties`].
    pub sender: usize,
    /// The position of the receiver there.
    pub receiver: usize,
    /// What is wrong.
    pub kind: DisagreementKind,
    /// A range that contains the numbers of the calls concerned. A sender numbers all its calls together, so the range
    /// may also contain calls to other machines.
    pub calls: RangeInclusive<u64>,
    /// The fact that is too high in the ledger of the party that is ahead, and the highest value that would agree.
    excess: (Fact, u64),
    /// Whether the other end of the stream is not known for sure.
    pub is_guessed: bool,
}

impl Disagreement {
    /// The place of the party that is ahead, and that of the other one.
    #[must_use]
    pub fn ahead_and_behind(&self) -> (usize, usize) {
        match self.kind {
            DisagreementKind::NotMade | DisagreementKind::NotKept => (self.receiver, self.sender),
            DisagreementKind::NotGiven | DisagreementKind::MaybeNotGiven => (self.sender, self.receiver),
        }
    }
}

/// The states of several machines, which [`ConsistentCut::settle`] makes consistent.
#[derive(Debug, Default)]
pub struct ConsistentCut {
    /// The machines.
    pub parties: Vec<Party>,
}

/// Finds the position of a party: by its origin, by a stream that it sends, or by its name.
struct PartyIndex<'m> {
    by_origin: BTreeMap<u64, usize>,
    by_stream: BTreeMap<u64, usize>,
    by_name: BTreeMap<&'m str, usize>,
}

impl ConsistentCut {
    /// Takes the parties back until they agree, as far as their timelines allow. Returns the disagreements that remain.
    pub fn settle(&mut self) -> Vec<Disagreement> {
        // The corrections that a timeline has refused. They are not tried again.
        let mut refused = BTreeSet::new();
        loop {
            let disagreements = self.disagreements();
            let mut has_changed = false;
            // A mere suspicion takes no machine back.
            for disagreement in
                disagreements.iter().filter(|disagreement| disagreement.kind != DisagreementKind::MaybeNotGiven)
            {
                let (ahead, behind) = disagreement.ahead_and_behind();
                let (fact, allowed) = disagreement.excess;
                let Party { timeline, complete_us, .. } = &self.parties[behind];
                let since_us = timeline.time_us.max(*complete_us).saturating_sub(GUESSED_AGE_MAX_US);
                let timeline = &mut self.parties[ahead].timeline;
                if timeline.ledger.get(fact) <= allowed || refused.contains(&(ahead, fact, allowed)) {
                    continue;
                }
                if timeline.go_back(fact, allowed, if disagreement.is_guessed { since_us } else { 0 }) {
                    has_changed = true;
                } else {
                    refused.insert((ahead, fact, allowed));
                }
            }
            if !has_changed {
                return disagreements;
            }
        }
    }

    /// All disagreements of the parties as they stand.
    #[must_use]
    pub fn disagreements(&self) -> Vec<Disagreement> {
        let places = self.index_parties();
        let of_party = |(at, party): (usize, &Party)| {
            let of_fact = |(fact, value)| match fact {
                Fact::Received(stream) => self.check_received(&places, at, stream, value),
                Fact::Answered(stream, origin) => {
                    self.check_answered(at, *places.by_origin.get(&origin)?, fact, stream)
                }
                Fact::Route(stream) => self.check_route(&places, at, stream, value - 1),
                _ => None,
            };
            party.timeline.ledger.facts().filter_map(of_fact).collect::<Vec<_>>()
        };
        self.parties.iter().enumerate().flat_map(of_party).collect()
    }

    /// Builds the maps that find a party's position in `parties` by its origin, by one of its streams, or by its name.
    fn index_parties(&self) -> PartyIndex<'_> {
        let (by_origin, by_stream, by_name) = Default::default();
        let mut places = PartyIndex { by_origin, by_stream, by_name };
        // The parties are visited backward, so that an earlier one overwrites a later one with the same origin or name.
        for (at, party) in self.parties.iter().enumerate().rev() {
            places.by_origin.extend(party.origins.iter().filter(|origin| **origin != 0).map(|origin| (*origin, at)));
            places.by_name.insert(&party.name, at);
            // A clone has the streams of its original, and is behind it. So a stream belongs to a restored party rather
            // than to a running one, and then to the one that has made more calls.
            let rank = |at: usize| (self.parties[at].timeline.index() > 0, self.ledger(at).get(Fact::Made));
            for (fact, _) in party.timeline.ledger.facts() {
                if let Fact::Route(stream) | Fact::Pending(stream) = fact {
                    let known = places.by_stream.entry(stream).or_insert(at);
                    *known = if rank(at) >= rank(*known) { at } else { *known };
                }
            }
        }
        places
    }

    fn ledger(&self, at: usize) -> &Ledger {
        &self.parties[at].timeline.ledger
    }

    /// Compares a stream that the party `receiver` has applied up to the call `last` with its sender. `None` if they
    /// agree, or the sender is not among the parties.
    fn check_received(&self, places: &PartyIndex<'_>, receiver: usize, stream: u64, last: u64) -> Option<Disagreement> {
        let timeline = &self.parties[receiver].timeline;
        let (sender, is_guessed) = match timeline.ledger.get(Fact::Sender(stream)) {
            // Before feature level 11, deliveries did not name their sender, so it must be guessed.
            0 => {
                let by_name = || places.by_name.get(timeline.caller_names.get(&stream)?.as_str());
                (*places.by_stream.get(&stream).or_else(by_name)?, true)
            }
            origin => places.by_origin.get(&origin).map(|at| (*at, self.parties[*at].is_missing))?,
        };
        let sender_ledger = self.ledger(sender);
        let pending = sender_ledger.get(Fact::Pending(stream));
        // A sender that knows nothing of the stream has made none of its calls.
        let made =
            if pending == 0 && sender_ledger.get(Fact::Route(stream)) == 0 { 0 } else { sender_ledger.get(Fact::Made) };
        let settled = timeline.ledger.get(Fact::Settled(stream));
        let (discord, calls, excess) = if last > made {
            let first = if sender_ledger.get(Fact::Made) < last { sender_ledger.get(Fact::Made) + 1 } else { 1 };
            (DisagreementKind::NotMade, first..=last, (Fact::Received(stream), made))
        } else if (1..settled).contains(&pending) {
            (DisagreementKind::NotKept, pending..=settled - 1, (Fact::Settled(stream), pending))
        } else {
            return None;
        };
        Some(Disagreement { sender, receiver, kind: discord, calls, excess, is_guessed })
    }

    /// Compares the results that a sender has of a stream with the machine that gave them.
    fn check_answered(&self, sender: usize, receiver: usize, fact: Fact, stream: u64) -> Option<Disagreement> {
        let answered = self.ledger(sender).get(fact);
        let given = self.ledger(receiver).get(Fact::Received(stream));
        let discord = DisagreementKind::NotGiven;
        let is_guessed = self.parties[receiver].is_missing;
        let calls = given.saturating_add(1)..=answered;
        (answered > given).then_some(Disagreement {
            sender,
            receiver,
            kind: discord,
            calls,
            excess: (fact, given),
            is_guessed,
        })
    }

    /// For a sender from before feature level 11, which does not record who has answered its calls: compares a stream
    /// with the `group` to which it is routed. The sender may have results that the receiver has not given if it has
    /// ended later calls than the receiver has applied, and its state is newer than the time up to which the receiver
    /// lacks nothing.
    fn check_route(&self, places: &PartyIndex<'_>, sender: usize, stream: u64, group: u64) -> Option<Disagreement> {
        let party = &self.parties[sender];
        let ledger = self.ledger(sender);
        let receiver = *places.by_origin.get(&origin_in_same_cluster(*party.origins.first()?, group))?;
        let given = self.ledger(receiver).get(Fact::Received(stream));
        // The newest call that may have ended: the one before the oldest pending call, or else the newest call.
        let ended = ledger.get(Fact::Pending(stream)).checked_sub(1).unwrap_or(ledger.get(Fact::Made));
        let is_unknown = ledger.get(Fact::NotesPeers) == 0 && !ledger.has_answers(stream) && sender != receiver;
        (is_unknown && ended > given && party.timeline.began_us > self.parties[receiver].complete_us).then_some(
            Disagreement {
                sender,
                receiver,
                kind: DisagreementKind::MaybeNotGiven,
                calls: given.saturating_add(1)..=ended,
                excess: (Fact::Made, given),
                is_guessed: true,
            },
        )
    }

    /// The origins of the machines with which the parties have exchanged calls.
    #[must_use]
    pub fn peers(&self) -> BTreeSet<u64> {
        let facts = self.parties.iter().flat_map(|party| party.timeline.ledger.facts());
        let peer = |(fact, value)| match fact {
            Fact::Answered(_, origin) => Some(origin),
            Fact::Sender(_) => Some(value),
            _ => None,
        };
        facts.filter_map(peer).collect()
    }

    /// Records that the party at `receiver` takes the place of a running machine with the ledger `replaced`. That
    /// ledger says exactly which calls the old machine has answered, so it completes the ledgers of running senders
    /// that do not record this themselves.
    pub fn record_replacement(&mut self, receiver: usize, replaced: &Ledger) {
        let by_stream = self.index_parties().by_stream;
        let Some(&origin) = self.parties[receiver].origins.iter().find(|origin| **origin != 0) else { return };
        for (fact, last) in replaced.facts() {
            let Fact::Received(stream) = fact else { continue };
            // A sender that is restored, now or earlier, or that has noted its answers, has what its own state says.
            let lacks_answers = |Party { timeline, origins, .. }: &Party| {
                timeline.index() == 0 && origins.len() == 1 && !timeline.ledger.has_answers(stream)
            };
            let running = by_stream.get(&stream).filter(|at| lacks_answers(&self.parties[**at]));
            if let Some(ledger) = running.map(|at| &mut self.parties[*at].timeline.ledger) {
                let ended = ledger.get(Fact::Pending(stream)).checked_sub(1).map_or(last, |ended| ended.min(last));
                ledger.set(Fact::Answered(stream, origin), ended.max(ledger.get(Fact::Answered(stream, origin))));
            }
        }
    }

    /// For each party, the other names by which it has applied calls that are still pending.
    #[must_use]
    pub fn former_names(&self) -> Vec<Vec<String>> {
        let by_stream = self.index_parties().by_stream;
        let of_party = |party: &Party| {
            let name = |(fact, last)| {
                let Fact::Received(stream) = fact else { return None };
                let sender = &self.parties[*by_stream.get(&stream)?].timeline;
                let is_pending = (1..=last).contains(&sender.ledger.get(Fact::Pending(stream)));
                sender.called_names.get(&stream).filter(|name| is_pending && **name != party.name).cloned()
            };
            party.timeline.ledger.facts().filter_map(name).collect::<BTreeSet<_>>().into_iter().collect()
        };
        self.parties.iter().map(of_party).collect()
    }
}
