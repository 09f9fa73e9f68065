//! The other hosts: connections to them, Raft messages, snapshots that they offer, and the refusals that they send.

pub mod dial;
pub mod fetch;
mod frame;
mod heartbeats;
pub mod identity;
pub mod join;
mod modules;
mod plausible;
pub mod refusals;
pub mod roster;
pub mod round_trips;
mod silence;
pub mod streams;
pub mod wire;
