//! The simulated network: which links are up, how long a message takes, and whether it is lost or duplicated.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use telegraft_raft::NodeId;

use crate::settings::Micros;

/// Network conditions that apply to a message on every link.
#[derive(Clone, Copy, Debug)]
pub struct Conditions {
    /// Percentage of messages that are lost.
    pub loss_percent: u8,
    /// Percentage of messages that are delivered twice.
    pub repeat_percent: u8,
    /// Maximum delay of a message.
    pub delay_max: Micros,
}

/// Good conditions: no losses, and delays of up to three milliseconds.
pub const GOOD_CONDITIONS: Conditions = Conditions { loss_percent: 0, repeat_percent: 0, delay_max: 3_000 };

/// Minimum delay of a message.
const DELAY_MIN: Micros = 300;

/// Links, as pairs of sender and receiver.
type Links = BTreeSet<(NodeId, NodeId)>;

/// State of all links.
pub struct Network {
    cuts: BTreeMap<usize, Links>,
    conditions: BTreeMap<usize, Conditions>,
    /// The time that each message takes in addition.
    latency: Micros,
    rng: Rng,
}

impl Network {
    /// Creates a network in good conditions.
    pub fn new(seed: u64) -> Self {
        Network { cuts: BTreeMap::new(), conditions: BTreeMap::new(), latency: 0, rng: Rng::with_seed(seed ^ 0x4e7) }
    }

    /// Cuts links until [`Network::restore`] with the same key.
    pub fn cut(&mut self, key: usize, links: Links) {
        self.cuts.insert(key, links);
    }

    /// Sets the conditions until [`Network::restore`] with the same key.
    pub fn set_conditions(&mut self, key: usize, conditions: Conditions) {
        self.conditions.insert(key, conditions);
    }

    /// Delays each message by `latency`, until [`Network::restore_all`].
    pub fn set_latency(&mut self, latency: Micros) {
        self.latency = latency;
    }

    /// Undoes the cuts and conditions that were set with a key.
    pub fn restore(&mut self, key: usize) {
        self.cuts.remove(&key);
        self.conditions.remove(&key);
    }

    /// Undoes all cuts and conditions.
    pub fn restore_all(&mut self) {
        self.cuts.clear();
        self.conditions.clear();
        self.latency = 0;
    }

    /// Whether messages from one node to another can arrive at all.
    pub fn carries(&self, from: NodeId, to: NodeId) -> bool {
        !self.cuts.values().any(|links| links.contains(&(from, to)))
    }

    /// The delay of each copy of a message that is sent now. Empty if the message is lost.
    pub fn send(&mut self, from: NodeId, to: NodeId) -> Vec<Micros> {
        if !self.carries(from, to) {
            return Vec::new();
        }
        let copies = self.draw_copies();
        (0..copies).map(|_| self.draw_delay()).collect()
    }

    /// The delay of a message between a client and a node; `None` if it is lost. They use a separate network with the
    /// same conditions, which no cut affects.
    pub fn send_client(&mut self) -> Option<Micros> {
        (self.draw_copies() > 0).then(|| self.draw_delay())
    }

    /// Draws how often a message is delivered: not at all, once, or twice.
    fn draw_copies(&mut self) -> usize {
        let Conditions { loss_percent, repeat_percent, .. } = self.current_conditions();
        if self.rng.u8(..100) < loss_percent {
            0
        } else if self.rng.u8(..100) < repeat_percent {
            2
        } else {
            1
        }
    }

    fn draw_delay(&mut self) -> Micros {
        let max = self.current_conditions().delay_max;
        // Most delays are short, and some up to the maximum, so that messages overtake each other.
        let span = if self.rng.u8(..8) == 0 { max } else { max / 4 };
        self.latency + self.rng.u64(DELAY_MIN..=DELAY_MIN + span)
    }

    /// The conditions in effect: those with the highest key, or good ones if none are set.
    fn current_conditions(&self) -> Conditions {
        self.conditions.values().next_back().copied().unwrap_or(GOOD_CONDITIONS)
    }
}
