//! The alarms of the chat: one for each message that will expire, and one for each reminder that is not due. The name
//! is a prefix and the id of the message or reminder; the payload is the id of its chat or user.

use telegraft_guest::{Command, Failure, Uuid, params};

pub const EXPIRE: &str = "expire/";
pub const REMIND: &str = "remind/";

/// Maximum number of alarms that one entry can change.
const CANCELED_MAX: u32 = 10_000;

pub fn set(cx: &Command<'_>, prefix: &str, id: &Uuid, owner_id: &Uuid, at_us: u64) {
    cx.set_alarm(&format!("{prefix}{id}"), at_us, owner_id.as_bytes());
}

pub fn cancel(cx: &Command<'_>, prefix: &str, id: &Uuid) {
    cx.cancel_alarm(&format!("{prefix}{id}"));
}

/// Cancels the alarms for a version that cannot handle them. Any beyond [`CANCELED_MAX`] fail there, and are parked.
pub fn cancel_all(cx: &Command<'_>) -> Result<(), Failure> {
    let sql = "SELECT id, ?1 FROM reminders WHERE NOT is_due UNION ALL SELECT id, ?2 FROM details WHERE expires_us > 0 \
               LIMIT ?3";
    for (id, prefix) in cx.query_as::<(Uuid, String)>(sql, params![REMIND, EXPIRE, CANCELED_MAX])? {
        cancel(cx, &prefix, &id);
    }
    Ok(())
}
