//! The text index of messages. It makes each message more expensive, so a machine has it only after `SetSearch`.

use telegraft_guest::{Alarm, Command, Failure, Query, StoreError, Uuid, params, parse_id};

use crate::{
    mode::{self, require_self},
    proto::{ChatMessage, FindMessagesReply, FindMessagesRequest, FoundMessage},
    queries::Message,
};

/// The alarm that adds the next older messages to the index. Its payload is the key of the last one that was added.
pub const ALARM: &str = "index";
/// Number of messages in one such step.
const STEP_MESSAGES: u32 = 128;
/// Maximum bytes of a search, in UTF-8.
const TEXT_BYTES_MAX: usize = 256;
/// Number of messages in a reply if the request has no limit.
const LIMIT_DEFAULT: u32 = 20;
/// Maximum limit of a request.
const LIMIT_MAX: u32 = 100;

const BEST_OF_MY_CHATS: &str = "SELECT chat, time_us, entry FROM text_search(messages_text, ?2, ?3) \
    WHERE chat IN (SELECT chat FROM members WHERE user = ?1) ORDER BY rank DESC, entry DESC LIMIT ?4";
/// A statement of its own, because a long message would make each step of the search more expensive.
const MESSAGE: &str = "SELECT m.id, m.chat, m.sender, users.name, m.content, m.time_us, m.entry, \
    coalesce(edited_us, 0) AS edited_us, coalesce(expires_us, 0) AS expires_us \
    FROM messages AS m CROSS JOIN users ON users.id = m.sender LEFT JOIN details ON details.id = m.id \
    WHERE m.chat = ?1 AND m.time_us = ?2 AND m.entry = ?3";

/// Whether the text index exists. A module cannot read the schema, so this tries a query of the index's view.
fn is_indexed(cx: &Query<'_>) -> Result<bool, Failure> {
    match cx.query_rows("SELECT 1 FROM messages_text LIMIT 0", params![]) {
        Err(StoreError::Invalid(_)) => Ok(false),
        found => Ok(found.map(|_| true)?),
    }
}

/// Creates or drops the index. Returns whether that has changed anything.
pub fn set_indexed(cx: &Command<'_>, indexed: bool) -> Result<bool, Failure> {
    if mode::is_confined(cx)? {
        cx.require_role("admin")?;
    }
    let changed = is_indexed(cx)? != indexed;
    if !indexed {
        return drop_index(cx).map(|()| changed);
    }
    cx.execute("CREATE TEXT INDEX IF NOT EXISTS messages_text ON messages (content) DEFERRED", params![])?;
    cx.set_alarm(ALARM, cx.now_us(), &[0; 32]);
    Ok(changed)
}

/// Drops the text index if it exists, and stops adding older messages to it.
pub fn drop_index(cx: &Command<'_>) -> Result<(), Failure> {
    if is_indexed(cx)? {
        cx.cancel_alarm(ALARM);
        cx.execute("DROP TEXT INDEX messages_text", params![])?;
    }
    Ok(())
}

/// Handles [`ALARM`]: adds the next batch of the messages that existed before the index, and sets the alarm again. Each
/// failed attempt cuts the batch to a quarter, because the batch may have exceeded a limit of the call.
///
/// The alarm's payload is the key of the last indexed message: the chat (16 bytes), the time and the entry (8 each).
pub fn index_next_batch(cx: &Command<'_>, alarm: &Alarm) -> Result<(), Failure> {
    let ([chat, position], _) = alarm.payload.as_chunks() else { return Ok(()) };
    let chat = Uuid::from_bytes(*chat);
    let position = u128::from_be_bytes(*position);
    let time_us = (position >> 64) as u64;
    let entry = position as u64;
    let rows = (STEP_MESSAGES >> (2 * alarm.failures.min(4))).max(1);
    let next = "SELECT chat, time_us, entry FROM messages WHERE (chat, time_us, entry) > (?1, ?2, ?3) ORDER BY 1, 2, 3 LIMIT ?4";
    let Some((last_chat, last_time_us, last_entry)) =
        cx.query_as::<(Uuid, u64, u64)>(next, params![chat, time_us, entry, rows])?.pop()
    else {
        return Ok(());
    };
    let add = "UPDATE messages_text SET in_index = 1 \
               WHERE (chat, time_us, entry) > (?1, ?2, ?3) AND (chat, time_us, entry) <= (?4, ?5, ?6) AND NOT in_index";
    cx.execute(add, params![chat, time_us, entry, last_chat, last_time_us, last_entry])?;
    let last_key = [&last_chat.as_bytes()[..], &last_time_us.to_be_bytes(), &last_entry.to_be_bytes()].concat();
    cx.set_alarm(ALARM, cx.now_us(), &last_key);
    Ok(())
}

/// Finds messages of a user's chats, the best first.
///
/// # Errors
///
/// INVALID_ARGUMENT for a bad id or limit, or a long text; NOT_FOUND for an unknown user; FAILED_PRECONDITION without
/// the index.
pub fn find_messages(cx: &Query<'_>, request: FindMessagesRequest) -> Result<FindMessagesReply, Failure> {
    let user = parse_id("user_id", &request.user_id)?;
    let text = request.text;
    if text.len() > TEXT_BYTES_MAX {
        return Err(Failure::invalid_argument(format!("text has {} bytes: it may have {TEXT_BYTES_MAX}", text.len())));
    }
    let limit = if request.limit == 0 { LIMIT_DEFAULT } else { request.limit };
    if limit > LIMIT_MAX {
        return Err(Failure::invalid_argument(format!("limit is {limit}: it may be 1 to {LIMIT_MAX}")));
    }
    require_self(cx, &user)?;
    if !is_indexed(cx)? {
        return Err(Failure::failed_precondition("the messages have no text index: create it with SetSearch"));
    }
    let mode = if request.phrase { "phrase" } else { "prefix" };
    let mut messages = Vec::new();
    for (chat, time_us, entry) in cx.query_as::<(Uuid, u64, u64)>(BEST_OF_MY_CHATS, params![user, text, mode, limit])? {
        let Some(row) = cx.query_as::<Message>(MESSAGE, params![chat, time_us, entry])?.pop() else { continue };
        let message = ChatMessage::from(row);
        let pieces = "SELECT value FROM json_each(text_snippet(?1, ?2, ?3))";
        let snippet = cx.query_as::<(String,)>(pieces, params![message.content, text, mode])?;
        messages.push(FoundMessage {
            message: Some(message),
            snippet: snippet.into_iter().map(|(piece,)| piece).collect(),
        });
    }
    Ok(FindMessagesReply { messages })
}
