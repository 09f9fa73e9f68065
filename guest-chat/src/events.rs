//! The subscription. Each chat and each user has a key, which is its id. A user's key follows those of the user's
//! chats, so a message is one event, however many members get it.

use telegraft_guest::{Command, Failure, Query, Selection, Uuid, params, parse_id};

use crate::{
    mode::require_self,
    proto::{ChatEvent, ChatService, SubscribeRequest, chat_event::What},
};

pub fn subscribe(cx: &Query<'_>, request: SubscribeRequest) -> Result<Selection, Failure> {
    let user = parse_id("user_id", &request.user_id)?;
    require_self(cx, &user)?;
    let chats: Vec<(Uuid,)> = cx.query_as("SELECT chat FROM members WHERE user = ?1", params![user])?;
    Ok(Selection::keys([(user,)].iter().chain(&chats).map(|(id,)| id.to_string())))
}

/// Tells the members of a chat what has happened in it.
pub fn emit_to_chat(cx: &Command<'_>, chat: &Uuid, what: What) {
    let event = ChatEvent { position: String::new(), chat_id: chat.to_string(), what: Some(what) };
    ChatService::SUBSCRIBE.emit(cx, &event.chat_id, &event);
}

/// Tells one user what has happened.
pub fn emit_to_user(cx: &Command<'_>, user: &Uuid, what: What) {
    ChatService::SUBSCRIBE.emit(cx, &user.to_string(), &ChatEvent { what: Some(what), ..Default::default() });
}

/// Adds a chat's events to a user's subscriptions. Must be called exactly when a row of `members` is inserted.
pub fn follow(cx: &Command<'_>, user: &Uuid, chat: &Uuid) {
    ChatService::SUBSCRIBE.follow(cx, &user.to_string(), &chat.to_string());
}

/// Removes a chat's events from a user's subscriptions. Must be called exactly when a row of `members` is deleted.
pub fn unfollow(cx: &Command<'_>, user: &Uuid, chat: &Uuid) {
    ChatService::SUBSCRIBE.unfollow(cx, &user.to_string(), &chat.to_string());
}
