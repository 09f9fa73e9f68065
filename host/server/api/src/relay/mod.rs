//! Calls to machines that have no replica on the host that the client is connected to. Owns that host's end (`outgoing`,
//! `replies`). `front::for_others` has that of the host with the replica.

pub mod outgoing;
mod replies;
