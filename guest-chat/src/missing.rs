//! The failures for a chat or a user that does not exist.

use telegraft_guest::{Failure, Query, Uuid, params};

/// Returns NOT_FOUND if the chat does not exist.
pub fn require_chat(cx: &Query<'_>, chat: &Uuid) -> Result<(), Failure> {
    match cx.query_value::<i64>("SELECT 1 FROM chats WHERE id = ?1", params![chat])? {
        Some(_) => Ok(()),
        None => Err(Failure::not_found(format!("there is no chat {chat}"))),
    }
}

pub fn unknown_user(user: &Uuid) -> Failure {
    Failure::not_found(format!("there is no user {user}"))
}
