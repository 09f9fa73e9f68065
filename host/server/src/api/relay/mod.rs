//! Calls to machines that have no replica on the host that the client is connected to. Owns both ends: that host's (`outgoing`,
//! `replies`), and that of the host with the replica (`incoming`).

pub mod incoming;
pub mod outgoing;
mod replies;
