//! Responses that arrive in parts: which calls ask for that, and which part their handlers may get next.
//!
//! A pending call stores the position after the last part that its handler has had. A leader may propose a part twice,
//! and a former leader's part may come late, so that position alone decides which parts count.

use rusqlite::Connection;
use telegraft_ports::MachineFault;
use telegraft_proto::v1::{OutgoingCall, ResponsePosition, outgoing_call::Target};

use super::Calls;

/// The header by which a module asks for the response in parts. It is not sent.
pub(super) const PARTS_HEADER: &str = "telegraft-parts";

/// Whether the handler of this call takes the response in parts.
#[must_use]
pub fn wants_parts(call: &OutgoingCall) -> bool {
    let Some(Target::Request(request)) = &call.target else { return false };
    !call.handler.is_empty() && request.headers.iter().any(|header| header.name == PARTS_HEADER)
}

/// Whether the handler of a call may get the bytes at `position`: they begin a later attempt than it has seen, or they
/// follow its last part.
pub(crate) fn is_next_part(call: &OutgoingCall, position: ResponsePosition) -> bool {
    if !wants_parts(call) {
        return false;
    }
    let expected = call.next_part.unwrap_or_default();
    if position.offset == 0 {
        (position.sender_index, position.attempt) > (expected.sender_index, expected.attempt)
    } else {
        position == expected
    }
}

impl Calls {
    /// Stores where the response of a pending call continues. `call` is without its body.
    pub(crate) fn set_next_part(
        conn: &Connection,
        call: OutgoingCall,
        position: ResponsePosition,
    ) -> Result<i64, MachineFault> {
        Self::change(conn, call, |call| call.next_part = Some(position))
    }
}
