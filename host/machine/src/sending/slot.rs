//! [`Slot`], a pending call that a sender may not have at hand.

use std::sync::Arc;

use telegraft_proto::v1::OutgoingCall;
use telegraft_raft::Index;

/// A pending call.
#[derive(Clone, Debug)]
pub struct Slot {
    /// Its number.
    pub id: u64,
    /// The entry that has made it.
    pub index: Index,
    /// The call. If it is `None`, [`MachineReader::fill_slots`](crate::MachineReader::fill_slots) must read it.
    pub call: Option<Arc<OutgoingCall>>,
}
