//! The interfaces between Telegraft's node, log and machine: the ports as traits, and the values that are passed
//! through them. The implementations are in `telegraft-log`, `telegraft-machine`, the host's threads and the simulator.
//! They share these types, and need not know each other.
//!
//! From the bottom up:
//!
//! - [`outcome`]: the result of a write or a read. It makes the most important distinction: a [`Rejection`] is a
//!   *result*, the same on every replica, and the client gets it; a [`fault`] ([`MachineFault`], [`LogFault`]) is a
//!   failure of this host, and stops it.
//! - [`mod@chain`]: an error with all its causes, as text for people.
//! - [`cause`]: the reason for a rejection, its text, and which of its values are results.
//! - [`code`]: the gRPC code of a rejection.
//! - [`cancel`]: a read may be [canceled](Cancellation); an entry never.
//! - [`digest`]: the SHA-256 that names a module.
//! - [`input`]: reads the files that people give to Telegraft.
//! - [`disk`]: the free space of a disk.
//! - [`anchor`]: paths that keep leading to one folder.
//! - [`parent`]: ties a process to its parent.
//! - [`overdue`]: waits that take too long.
//! - [`memory`]: the host's one budget of memory.
//! - [`limits`], [`settings`]: the limits of machines, and the rules for their settings.
//! - [`limit_names`], [`sizes`], [`network`]: limits, sizes and ranges of addresses, as people write them.
//! - [`opaque`]: a shared value that keeps builds short.
//! - [`conf_state`]: the members of a group, to and from protobuf.
//! - [`log`]: the durable log, [writing](LogWriter) and [reading](LogReader).
//! - [`machine`]: the replicated state machine, [applying](Machine) and [answering reads](Queries).
//! - [`node`]: what a node requires of the code that runs it ([`Ports`]).
//!
//! Start reading at [`Machine`] and [`LogWriter`]: most of Telegraft implements or calls these two.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod anchor;
pub mod cancel;
pub mod cause;
pub mod chain;
pub mod code;
pub mod conf_state;
pub mod digest;
pub mod disk;
pub mod fault;
pub mod input;
pub mod limit_names;
pub mod limits;
pub mod log;
pub mod machine;
pub mod memory;
pub mod network;
pub mod node;
pub mod opaque;
pub mod outcome;
pub mod overdue;
pub mod parent;
pub mod settings;
pub mod sizes;

pub use cancel::Cancellation;
pub use cause::Cause;
pub use chain::{ErrorWithAdvice, RootCause, chain, chain_verbatim};
pub use code::Code;
pub use digest::{BadDigest, Digest};
pub use disk::free_bytes;
pub use fault::{FaultKind, LogFault, MachineFault};
pub use limits::Limits;
pub use log::{IndexedConfState, LogReader, LogWrite, LogWriter};
pub use machine::{Machine, ModuleStore, PendingReads, Queries, WaitReason};
pub use node::Ports;
pub use opaque::Opaque;
pub use outcome::{CallAbort, Outcome, Rejection, truncate_text};
