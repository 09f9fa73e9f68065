//! What a driven world keeps for its driver: the notifications, and the reads and the delivery of the driver's clients.

use fastrand::Rng;

use crate::{
    clients::{ModuleRead, Reply},
    process::Ticket,
};

/// The client whose writes a node proposes by itself. They and their replies do not pass the network.
pub const NODE_ITSELF: usize = usize::MAX;

/// A notification to the driver.
#[derive(Clone, Debug)]
pub enum Notice {
    /// A reply to a client's attempt. It may belong to an old attempt, and may arrive twice.
    Reply {
        /// The client.
        client: usize,
        /// The attempt that the reply belongs to.
        attempt: u64,
        /// The node's reply.
        reply: Reply,
    },
    /// A timer that the driver set is due.
    Timer {
        /// The owner that was given when the timer was set.
        whose: u64,
        /// The number that was given when the timer was set.
        which: u64,
    },
}

/// Loss and duplication of requests and replies between clients and nodes, in addition to the network conditions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delivery {
    /// Percentage of replies that are lost.
    pub lose_percent: u8,
    /// Percentage of requests and replies that arrive twice.
    pub repeat_percent: u8,
}

/// The external clients, as the world knows them.
#[derive(Debug)]
pub struct ExternalClients {
    pub(crate) delivery: Delivery,
    pub(crate) rng: Rng,
    pub(crate) notices: Vec<Notice>,
    /// For each client, its newest attempt, and the read that this attempt makes.
    pub(crate) reads: Vec<(u64, Option<Box<ModuleRead>>)>,
}

impl ExternalClients {
    /// The read that a ticket's attempt makes. `None` if that is not its client's newest attempt, or not a read.
    pub(crate) fn read_for(&self, ticket: Ticket) -> Option<ModuleRead> {
        let (attempt, call) = self.reads.get(ticket.client)?;
        if *attempt == ticket.attempt { call.as_deref().cloned() } else { None }
    }

    /// Draws how often a reply is delivered: not at all, once, or twice.
    pub(crate) fn draw_reply_copies(&mut self) -> usize {
        if self.rng.u8(..100) < self.delivery.lose_percent { 0 } else { self.draw_copies() }
    }

    /// Draws how often a message that is not lost is delivered: once or twice.
    pub(crate) fn draw_copies(&mut self) -> usize {
        1 + usize::from(self.rng.u8(..100) < self.delivery.repeat_percent)
    }
}
