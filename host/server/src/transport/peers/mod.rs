//! The other hosts. Owns the connections and calls to them, the streams of Raft messages, and whether they are up.
//!
//! | file | owns |
//! |---|---|
//! | `list`, `peer`, `roster` | the other hosts; what is known of one; how the list follows the directory |
//! | `dial`, `identity`, `certificate_names` | connections to a host; who a caller is; which certificate is whose |
//! | `client`, `refusals`, `round_trips` | calls; the refusals that hosts send; the time that a call takes |
//! | `outboxes`, `streams`, `frame`, `wire`, `plausible` | Raft messages: their queues, streams, frames, encoding and checks |
//! | `heartbeats`, `liveness`, `silence` | signs of life; the verdict on a host; what the nodes are told when one is lost |

pub mod certificate_names;
pub mod client;
pub mod dial;
mod frame;
mod heartbeats;
pub mod identity;
pub mod list;
pub mod liveness;
mod outboxes;
pub mod peer;
mod plausible;
pub mod refusals;
pub mod roster;
pub mod round_trips;
mod silence;
pub mod streams;
pub mod wire;
