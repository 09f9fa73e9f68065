//! One turn of a node: its stages in order, through the ports of `telegraft-ports`.
//!
//! A [`Node`] connects the consensus core with a log, a machine and a network. It owns no thread, clock or socket: its
//! runner (the host's threads, or the simulator) collects [`Input`]s, calls [`Node::turn`], and does what was asked of
//! the [`Ports`](telegraft_ports::Ports). A turn reads from top to bottom:
//!
//! ```text
//! receive(inbox)                    client writes, peer messages, ticks, completions  →  core
//! ready = core.ready()
//! send(ready.messages)              these do not wait for this node's own writes
//! persist(ready)                    one fsync for everything that waits; may overlap with later turns
//! apply(ready.committed_entries)    one transaction per batch; may overlap with later turns
//! ```
//!
//! and, when a completion comes back as an input:
//!
//! ```text
//! persisted  →  send(messages_after_append), count this node's own vote and acknowledgement
//! applied    →  answer the clients that sent these writes, and the reads that waited for them
//! ```
//!
//! The node relies on these ordering guarantees: writes are persisted in the order they were handed over, entries are
//! applied (and snapshots restored) in the order they were handed over, and completions arrive in that order too.
//! Between the two, the node itself keeps the order that matters (`order.rs`).
//!
//! Runners also share what they do before a node starts ([`prepare_log`]), and for a machine that waits for another
//! engine or for its data ([`Backlog`] and [`engines`]).

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod backlog;
mod contradictions;
pub mod engines;
mod input;
mod lease;
mod lone;
mod node;
mod order;
mod pending;
mod quiescence;
mod reads;
mod start;

pub use backlog::{Backlog, DueWork};
pub use contradictions::Contradiction;
pub use input::{AppliedEntry, Input, Write};
pub use node::{Node, NodeConfig, NodeFault};
pub use pending::{ReadOutcome, Responder, WriteOutcome};
pub use start::{ReplicaPromises, StartContext, UnusableLog, prepare_log};
