//! Relays calls to machines that have no replica on the host that the client is connected to. This is the sending end.
//! The end on the host with the replica is in `front`.

mod failures;
pub mod outgoing;
mod recording;
mod replies;
pub mod shared_stream;
