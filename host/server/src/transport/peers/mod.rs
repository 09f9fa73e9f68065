//! The other hosts. Owns the connections and calls to them, who they are, the streams of Raft messages, and whether they are
//! up (`liveness`). Decodes the refusals that they send.

pub mod certificate_names;
pub mod client;
pub mod dial;
mod frame;
mod heartbeats;
pub mod identity;
pub mod liveness;
pub mod outboxes;
mod plausible;
pub mod refusals;
pub mod roster;
pub mod round_trips;
mod silence;
pub mod streams;
pub mod wire;
