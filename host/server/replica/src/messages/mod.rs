//! Raft messages between hosts. Owns the `streams` that carry them and which hosts have one (`roster`), the checks of
//! what arrives (`plausible`), and what the nodes are told when a host is lost (`silence`). `announcements`
//! finds the hosts that have moved.

pub(crate) mod announcements;
mod plausible;
pub mod roster;
mod silence;
pub mod streams;
