//! Calls to machines that have no replica on the host that the client is connected to. Owns that host's end. `front` has that of
//! the host with the replica.

mod lost;
pub mod outgoing;
mod recording;
mod replies;
pub mod shared;
