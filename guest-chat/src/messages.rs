//! The writes of messages: sending, editing, deleting, expiry, and read markers.

use telegraft_guest::{Command, Failure, Query, Uuid, params, parse_id};

use crate::{
    alarms::{self, EXPIRE},
    checks, events,
    members::Member,
    mode,
    proto::{chat_event::What, *},
    rules,
};

pub const BY_ID: &str = "SELECT sender, time_us, entry, coalesce(expires_us, 0) FROM messages LEFT JOIN details USING (id) \
     WHERE chat = ?1 AND time_us = ?2 AND id = ?3";

/// A stored message, without its content.
struct StoredMessage {
    id: Uuid,
    chat: Uuid,
    sender: Uuid,
    time_us: u64,
    entry: u64,
    expires_us: u64,
}

impl StoredMessage {
    fn find(cx: &Query<'_>, chat: &Uuid, id: &Uuid) -> Result<Option<Self>, Failure> {
        let row = cx.query_optional(BY_ID, params![chat, time_of(id), id])?;
        Ok(row.map(|(sender, time_us, entry, expires_us)| Self {
            id: *id,
            chat: *chat,
            sender,
            time_us,
            entry,
            expires_us,
        }))
    }

    /// The message that a request names; NOT_FOUND if it is not in the chat.
    fn require(cx: &Query<'_>, chat: &Uuid, message_id: &str) -> Result<Self, Failure> {
        let id = parse_id("message_id", message_id)?;
        Self::find(cx, chat, &id)?.ok_or_else(|| Failure::not_found(format!("there is no message {id} in chat {chat}")))
    }

    fn to_event(&self, content: String, edited_us: u64) -> ChatMessage {
        ChatMessage {
            message_id: self.id.to_string(),
            chat_id: self.chat.to_string(),
            sender_id: self.sender.to_string(),
            sender_name: String::new(),
            content,
            time_us: self.time_us,
            edited_us,
            expires_us: self.expires_us,
        }
    }

    fn store_details(&self, cx: &Command<'_>, edited_us: u64) -> Result<(), Failure> {
        cx.execute("INSERT OR REPLACE INTO details VALUES (?1, ?2, ?3)", params![self.id, edited_us, self.expires_us])?;
        Ok(())
    }

    fn delete(&self, cx: &Command<'_>, expired: bool) -> Result<(), Failure> {
        let sql = "DELETE FROM messages WHERE chat = ?1 AND time_us = ?2 AND entry = ?3";
        cx.execute(sql, params![self.chat, self.time_us, self.entry])?;
        cx.execute("DELETE FROM details WHERE id = ?1", params![self.id])?;
        events::emit_to_chat(cx, &self.chat, What::Deleted(Deletion { message_id: self.id.to_string(), expired }));
        Ok(())
    }
}

/// The time in microseconds of the entry that has created an id. The id has whole milliseconds and 4,096ths of one,
/// which were rounded down, so rounding up here gives the exact microsecond.
fn time_of(id: &Uuid) -> u64 {
    let (head, _) = id.as_u64_pair();
    (head >> 16) * 1_000 + ((head & 0xfff) * 1_000).div_ceil(4_096)
}

/// Stores a message, and emits it to the chat.
///
/// In the common case, one statement checks the caller, the membership and that the chat has no rules, and inserts the
/// message. It has no RETURNING, for which SQLite would open a temporary table. If it inserts nothing,
/// [`send_by_rules`] takes the slow path.
pub fn send_message(cx: &Command<'_>, request: SendMessageRequest) -> Result<SendMessageReply, Failure> {
    let sender = parse_id("user_id", &request.user_id)?;
    let chat = parse_id("chat_id", &request.chat_id)?;
    checks::check_content(&request.content)?;
    let id = cx.new_id();
    let time_us = cx.now_us();
    let entry = cx.index();
    let mut message = StoredMessage { id, chat, sender, time_us, entry, expires_us: 0 };
    let written = cx.execute(
        "INSERT INTO messages (chat, time_us, entry, id, sender, content) \
         SELECT chat, ?3, ?4, ?5, user, ?6 FROM members WHERE user = ?1 AND chat = ?2 \
         AND (name = ?7 OR (?8 AND NOT EXISTS (SELECT 1 FROM self_only))) \
         AND NOT EXISTS (SELECT 1 FROM rules WHERE chat = ?2 AND (rate_messages OR expire_after_us))",
        params![sender, chat, time_us, entry, id, request.content, cx.caller().principal, mode::is_exempt(cx)],
    )?;
    if written == 0 {
        send_by_rules(cx, &request, &mut message)?;
    }
    let sent = message.to_event(request.content, 0);
    let reply = SendMessageReply { message_id: sent.message_id.clone(), time_us };
    events::emit_to_chat(cx, &chat, What::Sent(sent));
    Ok(reply)
}

/// Refuses a message with the reason, or writes it by the rules of its chat.
fn send_by_rules(cx: &Command<'_>, request: &SendMessageRequest, message: &mut StoredMessage) -> Result<(), Failure> {
    let member = Member::acting(cx, &request.user_id, &request.chat_id)?;
    let rules = rules::rules_of_chat(cx, &member.chat)?;
    rules::count_message(cx, &member, &rules)?;
    cx.execute(
        "INSERT INTO messages (chat, time_us, entry, id, sender, content) VALUES (?1, ?2, ?3, ?4, ?5, ?6)",
        params![message.chat, message.time_us, message.entry, message.id, message.sender, request.content],
    )?;
    if rules.expire_after_us > 0 {
        message.expires_us = message.time_us + rules.expire_after_us;
        message.store_details(cx, 0)?;
        alarms::set(cx, EXPIRE, &message.id, &message.chat, message.expires_us);
    }
    Ok(())
}

pub fn edit_message(cx: &Command<'_>, request: EditMessageRequest) -> Result<Done, Failure> {
    checks::check_content(&request.content)?;
    let member = Member::acting(cx, &request.user_id, &request.chat_id)?;
    let message = StoredMessage::require(cx, &member.chat, &request.message_id)?;
    if message.sender != member.user {
        return Err(Failure::permission_denied("only its sender can edit a message"));
    }
    let sql = "UPDATE messages SET content = ?4 WHERE chat = ?1 AND time_us = ?2 AND entry = ?3 AND content != ?4";
    if cx.execute(sql, params![message.chat, message.time_us, message.entry, request.content])? == 0 {
        return Ok(Done { changed: false });
    }
    rules::count_message(cx, &member, &rules::rules_of_chat(cx, &member.chat)?)?;
    message.store_details(cx, cx.now_us())?;
    events::emit_to_chat(cx, &member.chat, What::Edited(message.to_event(request.content, cx.now_us())));
    Ok(Done { changed: true })
}

pub fn delete_message(cx: &Command<'_>, request: DeleteMessageRequest) -> Result<Done, Failure> {
    let member = Member::acting(cx, &request.user_id, &request.chat_id)?;
    let message = StoredMessage::require(cx, &member.chat, &request.message_id)?;
    if message.sender != member.user {
        member.require(Role::Moderator, "only the owner and moderators can delete the messages of others")?;
    }
    if message.expires_us > 0 {
        alarms::cancel(cx, EXPIRE, &message.id);
    }
    message.delete(cx, false)?;
    Ok(Done { changed: true })
}

/// Handles the alarm of a message.
pub fn expire(cx: &Command<'_>, chat: &Uuid, id: &Uuid) -> Result<(), Failure> {
    StoredMessage::find(cx, chat, id)?.map_or(Ok(()), |message| message.delete(cx, true))
}

pub fn mark_read(cx: &Command<'_>, request: MarkReadRequest) -> Result<Done, Failure> {
    let mut member = Member::acting(cx, &request.user_id, &request.chat_id)?;
    let message = StoredMessage::require(cx, &member.chat, &request.message_id)?;
    let sql = "INSERT INTO markers VALUES (?1, ?2, ?3, ?4) \
               ON CONFLICT DO UPDATE SET time_us = ?3, entry = ?4 WHERE (time_us, entry) < (?3, ?4)";
    let changed = cx.execute(sql, params![member.chat, member.user, message.time_us, message.entry])? > 0;
    if changed {
        member.read_us = message.time_us;
        member.announce(cx, What::Read);
    }
    Ok(Done { changed })
}

#[cfg(test)]
mod tests {
    use telegraft_guest::Context;

    #[test]
    fn an_id_has_the_exact_time_of_its_entry() {
        for time_us in 1_700_000_000_000_000..1_700_000_000_001_001 {
            let id = Context { index: 1, time_us, entropy: (1, 2), caller: None }.ids().draw();
            assert_eq!(super::time_of(&id), time_us);
        }
    }
}
