//! The Raft consensus algorithm as a pure function: the inputs are messages and ticks, the output is work for the host.
//!
//! This crate makes decisions and performs no I/O. It has no clock, no thread, no socket, no file and no source of
//! randomness of its own: time is [`Raft::tick`], randomness is a seed in [`Config`], and the host does all I/O that
//! [`Ready`] requests. The same inputs give the same outputs, so a failing simulation can be replayed.
//!
//! The sources are Ongaro and Ousterhout, *In Search of an Understandable Consensus Algorithm* (2014; "Raft" in the
//! comments) and Ongaro's thesis, *Consensus: Bridging Theory and Practice* (2014; "thesis").
//!
//! # The protocol
//!
//! A group of nodes keeps one log. Every node applies the same entries in the same order to its state machine, so every
//! state machine passes through the same states. The difficulty is to agree on the log while nodes crash and messages
//! are lost, delayed, duplicated and reordered.
//!
//! **Terms and elections** (Raft §5.2). Time is divided into *terms*, each with at most one *leader*. A follower that
//! hears nothing for a random number of ticks becomes a candidate: it enters the next term, votes for itself and asks
//! the others. Each node votes once per term, and makes its vote durable before it answers, so two candidates of one
//! term cannot both get a majority. A node grants its vote only if the candidate's log is at least as up to date as its
//! own (§5.4.1): an entry that a majority holds is then held by at least one voter of every majority, and so by every
//! later leader.
//!
//! With *pre-vote* (thesis §9.6) a node first asks whether it would win, and does not enter a new term until it would:
//! a node that returns from a partition disrupts nobody. With *check-quorum* (thesis §6.2) a leader that does not hear
//! from a majority steps down, and in turn nobody votes while it hears from a leader (§4.2.3).
//!
//! **Slow disks and links.** The paper assumes that an election takes much less than the election timeout. Here it may
//! take longer. The timer stands still while a node stores its vote. A candidate whose timeout expires keeps counting
//! the votes of its term while it asks for pre-votes. Each election that fails doubles the timeout, until a leader is
//! known. And a new leader waits for a quorum's responses at least twice as long as it has waited for the votes.
//!
//! **Replication** (Raft §5.3). The leader orders the proposals and sends them to the followers. Every append names the
//! entry before it; a follower that does not hold that entry refuses, and says where to look (its last entry that can
//! match, and its term), so that a long divergence is skipped one term at a time. Once a follower's matching index is
//! known, entries are streamed to it: messages are sent before earlier ones are acknowledged, within a window
//! ([`Progress`], [`Inflights`]). A follower that needs compacted entries gets a snapshot.
//!
//! **Commitment** (Raft §5.4.2). An entry of the leader's own term is committed once a quorum holds it durably, and
//! with it all entries before it. Entries of earlier terms are never committed by counting: figure 8 shows how they
//! could still be lost. That is why a new leader starts its term with an empty entry. A leader counts itself only once
//! its own write is durable; its appends to others need not wait for that (thesis §10.2.1).
//!
//! **Membership** (Raft §6, thesis §4). The configuration is part of the log too, and takes effect on a node once it is
//! *applied* there (in the thesis it takes effect once it is appended; taking effect on apply is safe as long as only
//! one change is in progress at a time, which a leader ensures by refusing the next one until the last is applied). A
//! change of one voter is made directly, since the majorities before and after it overlap. A larger change passes
//! through a *joint* configuration, in which majorities of both the old and the new voters are needed. Learners receive
//! the log but have no vote.
//!
//! **Reads** (thesis §6.4). A leader answers a read without a log entry by noting its commit index and proving, with a
//! round of heartbeats, that it still leads; or by its lease, if clocks can be trusted that far.
//!
//! **Leadership transfer** (thesis §3.10). A leader brings its successor's log up to date, tells it to campaign at
//! once, and accepts no proposals meanwhile; after an election timeout it gives up the attempt.
//!
//! # Running it
//!
//! ```
//! use bytes::Bytes;
//! use telegraft_raft::{ConfState, Config, MemStorage, Raft};
//!
//! let members = ConfState { voters: vec![1], ..Default::default() };
//! let mut raft = Raft::new(Config::new(1, 42), MemStorage::with_conf_state(members)).unwrap();
//! raft.campaign();
//! let mut applied = Vec::new();
//! while raft.has_ready() {
//!     let ready = raft.ready();
//!     // Persist (one atomic write), then return the ticket. A real host does this while the next round runs.
//!     raft.storage_mut().append(&ready.entries).unwrap();
//!     if let Some(hard_state) = ready.hard_state {
//!         raft.storage_mut().set_hard_state(hard_state);
//!     }
//!     if let Some(ticket) = ready.append {
//!         raft.persisted(ticket);
//!     }
//!     // Apply.
//!     if let Some(last) = ready.committed_entries.last() {
//!         raft.applied(last.index);
//!     }
//!     applied.extend(ready.committed_entries);
//!     if raft.last_index() == 1 {
//!         raft.propose(vec![Bytes::from_static(b"hello")]).unwrap();
//!     }
//! }
//! assert_eq!(applied.last().unwrap().data, "hello");
//! ```
//!
//! # Where to look
//!
//! `step.rs` validates messages and compares terms; `follower.rs`, `candidate.rs`, `leader.rs` and `replication.rs`
//! (which brings followers up to date) decide; `raft.rs` hands out work; `log.rs` and `unstable.rs` keep the log;
//! `quorum.rs`, `tracker.rs` and `confchange.rs` count and change the members; `timeouts.rs` adapts the timeouts;
//! [`invariants`] states what must always hold.
//!
//! # Caveats
//!
//! - Nodes are trusted to follow the protocol. Messages are validated and impossible claims refused, which catches bugs
//!   and lost disks, not malice.
//! - A node that lost its disk must come back under a new id. Under the old one it could vote twice.
//! - Returning a ticket before its write is durable voids every guarantee. So does a disk that reports a write as
//!   durable when it is not.
//! - Tickets must be returned in order. A failed write must never be retried as if it had not happened: stop the node.
//! - Lease-based reads are only as sound as the bound on clock drift and pauses, which this crate cannot check.
//! - [`Raft::propose`] returns the index of an entry, but another leader may still overwrite the entry. It is safe only
//!   once it is handed out as a committed entry with the same term.
//! - A change that cannot be applied to the current configuration is ignored by all nodes alike. A leader with
//!   `conf_change_validation` does not append such a change.
//! - With `step_down_on_removal = false` a removed leader keeps leading, and refuses proposals, until it is told to
//!   transfer its leadership or is no longer heard from.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod candidate;
mod confchange;
mod config;
#[doc(hidden)]
pub mod defects;
mod error;
mod follower;
mod inflights;
pub mod invariants;
mod leader;
mod log;
mod message;
mod progress;
pub mod quorum;
mod raft;
mod read_only;
mod ready;
mod replication;
mod step;
mod storage;
mod timeouts;
mod tracker;
mod types;
mod unstable;

pub use confchange::{
    Changer, ConfChange, ConfChangeDecodeError, ConfChangeError, ConfChangeKind, ConfChangeSingle,
    ConfChangeTransition, ConfChangeV2, NextConfiguration,
};
pub use config::{CatchUpLimit, Config, ConfigError, ReadOnly};
pub use error::{Error, ProposeError, StepError};
pub use inflights::{InflightLimits, Inflights};
pub use message::{CAMPAIGN_TRANSFER, Message, MessageKind};
pub use progress::{Progress, ProgressState};
pub use raft::Raft;
pub use ready::{AppendTicket, PeerProgress, Ready, StableMark, Status};
pub use storage::{MemStorage, Storage, StorageError};
pub use tracker::{Configuration, ProgressMap};
pub use types::{
    ConfState, Entry, EntryKind, HardState, Index, NodeId, ReadState, Role, Snapshot, SnapshotMeta, SoftState, Term,
};

#[cfg(test)]
mod tests;
