//! [`Timeline`]: a machine's [`Ledger`] at the end of a replay, with an undo log that leads back to earlier entries.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::Path,
};

use prost::Message as _;
use telegraft_machine::{CallChange, Fact, Ledger, LedgerSnapshot, is_drop, origin_in_same_cluster, stream_of};
use telegraft_ports::{Cause, MachineFault, Outcome};
use telegraft_proto::{
    internal::{Command, Delivery, EndedCall, command::Body},
    v1::{CallResult, OutgoingCall},
};
use telegraft_raft::{Entry, Index};

/// Maximum number of changes that can be undone. They take about 100 MB, and a call makes up to five.
const CHANGES_MAX: usize = 2_000_000;

/// What a fact was before an entry.
#[derive(Clone, Copy, Debug)]
struct Change {
    index: Index,
    time_us: u64,
    fact: Fact,
    before: u64,
}

/// The calls between one machine and others, over a range of its log.
#[derive(Debug, Default)]
pub struct Timeline {
    pub(crate) ledger: Ledger,
    /// The entry after which the ledger holds.
    index: Index,
    /// No entry after that one is older than this, in microseconds since the Unix epoch.
    pub(crate) time_us: u64,
    /// The machine's time in the state with which the range begins.
    pub(crate) began_us: u64,
    origin: u64,
    /// The changes after the entry `first`, the oldest first.
    changes: VecDeque<Change>,
    first: Index,
    /// The stream of each call to a machine that is pending at the end of the replay, by the call's number.
    streams: BTreeMap<u64, u64>,
    /// The same calls, each as its stream and its number, to find the oldest of a stream.
    pending: BTreeSet<(u64, u64)>,
    /// The numbers of those calls that drop a machine. No receiver answers a drop.
    drops: BTreeSet<u64>,
    /// For each stream that has had pending calls, the name of the machine that it calls.
    pub(crate) called_names: BTreeMap<u64, String>,
    /// For each received stream whose deliveries name no origin, the name of the machine that sends it.
    pub(crate) caller_names: BTreeMap<u64, String>,
}

impl Timeline {
    /// The timeline of a running machine, which cannot go back. `now_us` is the present time.
    #[must_use]
    pub fn from_ledger(ledger: Ledger, now_us: u64) -> Self {
        Self { ledger, time_us: now_us, began_us: now_us, ..Self::default() }
    }

    /// The timeline of the state in the folder of an unpacked backup.
    ///
    /// # Errors
    ///
    /// If the state cannot be read.
    pub fn from_folder(folder: &Path) -> Result<Self, MachineFault> {
        let unknown_origin = 0;
        Ok(Self::from_snapshot(LedgerSnapshot::read_folder(folder)?, unknown_origin))
    }

    /// A timeline that begins at `snapshot`. `origin` is the machine's own.
    pub(crate) fn from_snapshot(snapshot: LedgerSnapshot, origin: u64) -> Self {
        let LedgerSnapshot { index, time_us, ledger, pending_calls } = snapshot;
        let mut timeline = Self { index, first: index, origin, ..Self::from_ledger(ledger, time_us) };
        for call in &pending_calls {
            timeline.add_pending(call);
        }
        timeline
    }

    /// A copy that stands where this one does, and cannot go back.
    #[must_use]
    pub fn without_past(&self) -> Self {
        Self { index: self.index, began_us: self.began_us, ..Self::from_ledger(self.ledger.clone(), self.time_us) }
    }

    /// The entry at which it stands; 0 for a running machine.
    #[must_use]
    pub fn index(&self) -> Index {
        self.index
    }

    /// The machine's time there, in microseconds since the Unix epoch.
    #[must_use]
    pub fn time_us(&self) -> u64 {
        self.time_us
    }

    /// The ledger there.
    #[must_use]
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Follows the next `entries`, with their outcomes. `changes` are the changes of calls that the machine has
    /// announced for them, in their order.
    pub(crate) fn observe<'e>(
        &mut self,
        entries: impl Iterator<Item = (&'e Entry, &'e Outcome)>,
        changes: impl Iterator<Item = (Index, CallChange)>,
    ) {
        let mut changes = changes.peekable();
        for (entry, outcome) in entries {
            let command = Command::decode(entry.data.clone()).unwrap_or_default();
            self.index = entry.index;
            self.time_us = self.time_us.max(command.time_us);
            match &command.body {
                Some(Body::Delivery(delivery)) => self.observe_delivery(&command, delivery, outcome),
                Some(Body::EndCalls(end)) => end.calls.iter().for_each(|ended| self.observe_result(ended)),
                _ => {}
            }
            while let Some((_, change)) = changes.next_if(|(index, _)| *index <= entry.index) {
                self.observe_change(&change);
            }
        }
    }

    /// Updates the ledger for one change that a replayed entry has made to the machine's outgoing calls.
    fn observe_change(&mut self, change: &CallChange) {
        match change {
            CallChange::Made(call) => {
                self.set(Fact::Made, call.id);
                self.add_pending(call);
            }
            CallChange::Ended(id) => self.remove_pending(*id),
            CallChange::Routed(stream, route) => self.set(Fact::Route(*stream), route.receiver.saturating_add(1)),
            // After a rollback, the calls that are pending again are not followed. They were pending again in the
            // cluster too, whatever their receivers have settled, so they are no disagreement.
            CallChange::Replaced => self.streams.clone().into_keys().for_each(|id| self.remove_pending(id)),
            CallChange::AttemptBegun { .. } | CallChange::RetryRequested(..) | CallChange::Released => {}
        }
    }

    /// Updates the received stream of a delivery that has had this `outcome`.
    fn observe_delivery(&mut self, command: &Command, delivery: &Delivery, outcome: &Outcome) {
        let stream = delivery.stream;
        self.raise(Fact::Settled(stream), delivery.settled_below);
        let is_early = |cause: &Cause| matches!(cause, Cause::RouteClosed | Cause::OutOfTurn | Cause::Sealed);
        // A repetition, or a delivery that was refused without being applied, does not move the stream.
        if delivery.id <= self.ledger.get(Fact::Received(stream))
            || outcome.as_ref().is_err_and(|rejection| is_early(&rejection.cause))
        {
            return;
        }
        self.set(Fact::Received(stream), delivery.id);
        if delivery.sender != 0 {
            self.set(Fact::Sender(stream), delivery.sender);
        } else if let Some(name) = command.caller.as_ref().and_then(|caller| caller.principal.strip_prefix("machine:"))
        {
            self.caller_names.entry(stream).or_insert_with(|| name.to_owned());
        }
    }

    /// Records which receiver has answered a call that an entry ends.
    fn observe_result(&mut self, ended: &EndedCall) {
        let id = CallResult::decode(ended.result.clone()).map_or(0, |result| result.id);
        let Some(&stream) = self.streams.get(&id) else { return };
        // No receiver has given these results.
        if ended.lacks_route || self.drops.contains(&id) {
            return;
        }
        // Before feature level 11, a result does not name its receiver, so the stream's route stands for it.
        let by_route = origin_in_same_cluster(self.origin, self.ledger.get(Fact::Route(stream)).saturating_sub(1));
        self.raise(Fact::Answered(stream, if ended.receiver == 0 { by_route } else { ended.receiver }), id);
    }

    /// Adds a pending call, unless it is an HTTP call.
    fn add_pending(&mut self, call: &OutgoingCall) {
        let Some(stream) = stream_of(call) else { return };
        self.called_names.entry(stream).or_insert_with(|| call.destination());
        self.streams.insert(call.id, stream);
        self.drops.extend(is_drop(call).then_some(call.id));
        self.pending.insert((stream, call.id));
        if self.ledger.get(Fact::Pending(stream)) == 0 {
            self.set(Fact::Pending(stream), call.id);
        }
    }

    /// Removes a pending call, and updates the oldest pending call of its stream.
    fn remove_pending(&mut self, id: u64) {
        let Some(stream) = self.streams.remove(&id) else { return };
        self.pending.remove(&(stream, id));
        self.drops.remove(&id);
        let oldest = self.pending.range((stream, 0)..=(stream, u64::MAX)).next().map_or(0, |(_, id)| *id);
        self.set(Fact::Pending(stream), oldest);
    }

    fn raise(&mut self, fact: Fact, value: u64) {
        self.set(fact, value.max(self.ledger.get(fact)));
    }

    /// Sets a fact, and records how to undo that. When the undo log is full, its oldest change is dropped.
    fn set(&mut self, fact: Fact, value: u64) {
        let before = self.ledger.set(fact, value);
        if before != value {
            self.changes.push_back(Change { index: self.index, time_us: self.time_us, fact, before });
        }
        if self.changes.len() > CHANGES_MAX {
            self.first = self.changes.pop_front().map_or(self.first, |dropped| dropped.index);
        }
    }

    /// Goes back to the newest state in which `fact` is at most `allowed`. Returns false, and changes nothing, if the
    /// undo log does not reach that state, or if an entry from before `since_us` would be undone.
    pub(crate) fn go_back(&mut self, fact: Fact, allowed: u64, since_us: u64) -> bool {
        let culprit = self.changes.iter().rev().find(|change| change.fact == fact && change.before <= allowed);
        let Some(&Change { index, time_us, .. }) =
            culprit.filter(|entry_change| entry_change.index > self.first && entry_change.time_us >= since_us)
        else {
            return false;
        };
        while let Some(change) = self.changes.pop_back_if(|change| change.index >= index) {
            self.ledger.set(change.fact, change.before);
        }
        self.index = index - 1;
        self.time_us = time_us;
        true
    }
}
