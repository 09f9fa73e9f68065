//! The modules' calls that are under way: the leaders' senders, what travels, and the entries that hosts have proposed
//! for them. Owns the mishaps that a seed gives to calls. Times are those of the hosts' clocks, in microseconds since
//! the Unix epoch.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::mpsc,
};

use bytes::Bytes;
use fastrand::Rng;
use telegraft_machine::{Attempt, CallChange, Sender, Shipment, ShipmentOutcome};
use telegraft_ports::Outcome;
use telegraft_proto::internal::{DeliverRequest, EndCalls};
use telegraft_raft::{Index, NodeId, Term};
use telegraft_sim::{clients::Reply, settings::Micros};

use crate::{
    servers::{CallId, SentRequest, Server, Servers},
    service::Module,
};

/// Maximum number of a call's attempts that are lost. So a module that makes enough attempts gets its response with
/// every seed.
const LOSSES_MAX: u32 = 2;
/// Maximum time for the way to a server or another machine, usually and with a delay, in microseconds.
const LATENCY_MAX_US: u64 = 3_000;
const DELAY_MAX_US: u64 = 2_000_000;
/// Time after which a host gives up entries whose outcomes it does not know, in microseconds.
const ROUND_MAX_US: u64 = 2_000_000;

/// The probabilities that an attempt of a call is lost, repeated and delayed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallFaultRates {
    pub lose: f64,
    pub repeat: f64,
    pub delay: f64,
}

impl Default for CallFaultRates {
    fn default() -> Self {
        CallFaultRates { lose: 0.15, repeat: 0.1, delay: 0.2 }
    }
}

/// What a test says about the world outside its machines.
#[derive(Clone, Debug, Default)]
pub(crate) struct Environment {
    pub servers: Vec<Server>,
    pub mishaps: CallFaultRates,
    /// The modules whose services describe the calls of machines that the test does not have.
    pub modules: Vec<Module>,
}

/// Where an attempt is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// There is no connection.
    Connection,
    /// The connection breaks, and nothing arrives.
    Request,
    /// The connection breaks, and the call arrives all the same, perhaps much later.
    Response,
}

/// What happens to one attempt.
pub(crate) struct AttemptFaults {
    pub loss: Option<Loss>,
    /// The time for the way there, if that is longer than usual.
    pub delay_us: Option<u64>,
    /// The time after which a copy arrives, as one of an earlier leader would.
    pub copy_us: Option<u64>,
}

/// Identifies a sender: one node's leadership of a machine in one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SenderId {
    pub machine: usize,
    pub node: NodeId,
    pub term: Term,
    /// The first entry whose calls no other sender can have sent.
    pub own_from: Index,
}

/// The sender of a node that leads, or believes that it does.
pub(crate) struct LeaderSender {
    pub sender: Sender,
    pub changes: mpsc::Receiver<Vec<(Index, CallChange)>>,
    /// The tasks that only a step can answer, by their first calls, with their reports for when it has.
    pub held: BTreeMap<u64, TaskReport>,
}

/// How a task of a sender has ended, or has progressed.
pub(crate) enum TaskReport {
    /// A part of the response to the call with this number.
    Part(u64, Bytes),
    Attempted(u64, Attempt),
    Shipped(Box<Shipment>, ShipmentOutcome),
    Proposed(Vec<EndCalls>),
}

impl LeaderSender {
    pub fn report(&mut self, report: TaskReport, now_us: u64) {
        match report {
            TaskReport::Part(id, part) => {
                self.sender.add_part(id, part);
            }
            TaskReport::Attempted(id, attempt) => self.sender.finish_request(id, attempt, now_us),
            TaskReport::Shipped(shipment, shipped) => self.sender.finish_shipment(&shipment, shipped, now_us),
            TaskReport::Proposed(left) => self.sender.finish_proposal(left, now_us),
        }
    }

    /// Passes the machine's changes to the sender. Returns an index if the machine's calls were replaced at that entry,
    /// so that this sender is obsolete.
    pub fn observe(&mut self, now_us: u64) -> Option<Index> {
        for (index, change) in self.changes.try_iter().flatten().collect::<Vec<_>>() {
            let held = if let CallChange::Ended(id) = &change { self.held.remove(id) } else { None };
            if !self.sender.observe(index, change, now_us) {
                return Some(index);
            }
            if let Some(report) = held {
                self.report(report, now_us);
            }
        }
        None
    }
}

/// The end of something that travels.
pub(crate) enum Arrival {
    /// A sender learns how a task has ended.
    Report(SenderId, TaskReport),
    /// A request reaches its server. Has the sender that waits for the response and its deadline; `None` if none waits.
    Request(Box<SentRequest>, Option<(SenderId, u64)>),
    /// Calls reach their machine. Has their shipment if the sender waits for the reply.
    Calls(SenderId, DeliverRequest, Option<Box<Shipment>>),
}

/// Why a host has proposed entries.
pub(crate) enum Purpose {
    Results(Vec<EndCalls>),
    Route(Box<Shipment>),
    Deliveries(DeliverRequest, Option<Box<Shipment>>),
}

/// Entries that a host has proposed together, for a sender.
pub(crate) struct ProposalBatch {
    pub sender: SenderId,
    pub purpose: Purpose,
    /// The outcome of each entry that is known to be applied.
    pub outcomes: Vec<Option<Outcome>>,
    /// Number of entries without a reply.
    unanswered: usize,
    deadline_us: u64,
}

/// The calls of one run.
pub(crate) struct OutgoingCalls {
    /// Whether all machines have their modules.
    pub may_send: bool,
    pub servers: Servers,
    pub modules: Vec<Module>,
    pub senders: BTreeMap<SenderId, LeaderSender>,
    /// The calls that steps have begun to answer.
    pub answered: BTreeSet<CallId>,
    /// The simulated time of a timer that is set for the calls.
    pub wakes_at: Option<Micros>,
    rng: Rng,
    mishaps: CallFaultRates,
    losses: BTreeMap<CallId, u32>,
    /// By their times, and then in the order in which they have left.
    arrivals: BTreeMap<(u64, u64), Arrival>,
    /// By the numbers of their first entries.
    rounds: BTreeMap<u64, ProposalBatch>,
    /// The next number for an arrival or an entry.
    number: u64,
}

impl OutgoingCalls {
    pub fn new(seed: u64, Environment { servers, mishaps, modules }: Environment) -> Self {
        OutgoingCalls {
            may_send: false,
            servers: Servers::new(servers),
            modules,
            senders: BTreeMap::new(),
            answered: BTreeSet::new(),
            wakes_at: None,
            rng: Rng::with_seed(seed ^ 0x00ca_1150),
            mishaps,
            losses: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            rounds: BTreeMap::new(),
            number: 0,
        }
    }

    /// Draws what happens to an attempt of a call.
    pub fn draw_faults(&mut self, call: CallId) -> AttemptFaults {
        let rng = &mut self.rng;
        let losses = self.losses.entry(call).or_default();
        let is_lost = *losses < LOSSES_MAX && rng.f64() < self.mishaps.lose;
        *losses += u32::from(is_lost);
        let loss = is_lost.then(|| [Loss::Connection, Loss::Request, Loss::Response, Loss::Response][rng.usize(..4)]);
        let mut late = |rate: f64| {
            // The shift makes most delays short, so that attempts also overtake each other within one step.
            let is_late = loss != Some(Loss::Connection) && rng.f64() < rate;
            is_late.then(|| rng.u64(DELAY_MAX_US / 2..DELAY_MAX_US) >> rng.u8(..8))
        };
        AttemptFaults { loss, delay_us: late(self.mishaps.delay), copy_us: late(self.mishaps.repeat) }
    }

    /// Draws the usual time for one way.
    pub fn draw_latency_us(&mut self) -> u64 {
        self.rng.u64(100..LATENCY_MAX_US)
    }

    /// Lets something arrive at the time `at_us`.
    pub fn schedule_arrival(&mut self, at_us: u64, arrival: Arrival) {
        self.number += 1;
        self.arrivals.insert((at_us, self.number), arrival);
    }

    /// Takes the next arrival, if it is due.
    pub fn take_arrival(&mut self, now_us: u64) -> Option<Arrival> {
        self.arrivals.first_entry().filter(|first| first.key().0 <= now_us).map(|first| first.remove())
    }

    /// The requests that are on their way to a server.
    pub fn traveling(&self) -> impl Iterator<Item = &SentRequest> {
        self.arrivals.values().filter_map(|it| if let Arrival::Request(sent, _) = it { Some(&**sent) } else { None })
    }

    /// Begins a round of at least one entry. Returns the number of the first one, which the others follow.
    pub fn begin_round(&mut self, sender_id: SenderId, purpose: Purpose, entries: usize, now_us: u64) -> u64 {
        let first = self.number + 1;
        let deadline_us = now_us + ROUND_MAX_US;
        self.number += entries as u64;
        self.rounds.insert(
            first,
            ProposalBatch {
                sender: sender_id,
                purpose,
                outcomes: vec![None; entries],
                unanswered: entries,
                deadline_us,
            },
        );
        first
    }

    /// Takes a host's reply for the entry with this number.
    pub fn record_reply(&mut self, number: u64, reply: Reply) {
        let Some((first, round)) = self.rounds.range_mut(..=number).next_back() else { return };
        let Some(known) = usize::try_from(number - first).ok().and_then(|at| round.outcomes.get_mut(at)) else {
            return;
        };
        round.unanswered = round.unanswered.saturating_sub(1);
        if let Reply::Applied { outcome, .. } = reply {
            *known = Some(outcome);
        }
    }

    /// Takes the rounds that have all replies, or no more time.
    pub fn take_rounds(&mut self, now_us: u64) -> Vec<ProposalBatch> {
        let ended = self.rounds.extract_if(.., |_, round| round.unanswered == 0 || round.deadline_us <= now_us);
        ended.map(|(_, round)| round).collect()
    }

    /// Whether hosts work on entries for calls. That takes simulated time, which no jump of the clocks replaces.
    pub fn is_in_flight(&self) -> bool {
        !self.rounds.is_empty()
    }

    /// When something arrives, or a sender has a task.
    pub fn next_us(&self) -> Option<u64> {
        let arrival = self.arrivals.first_key_value().map(|((at_us, _), _)| *at_us);
        self.senders.values().filter_map(|leading| leading.sender.next_us()).chain(arrival).min()
    }

    pub fn is_idle(&self) -> bool {
        self.senders.is_empty() && self.arrivals.is_empty() && self.rounds.is_empty()
    }
}
