//! The chat module: `chat.v1.Chat` as a replicated state machine. This file leads from each method to its code.
//! Frequent writes use few statements, and look for a reason only if a statement wrote nothing.

#![deny(unsafe_code)]

mod alarms;
mod checks;
mod events;
mod lookup;
mod members;
mod messages;
mod missing;
mod mode;
mod proto;
mod queries;
mod reminders;
mod rules;
mod schema;
mod search;
#[cfg(test)]
mod tests;
mod words;

use proto::*;
use telegraft_guest::{Alarm, Command, Failure, Query, Selection, Uuid, params, parse_id};

use crate::checks::NAME_CHARACTERS_MAX;

/// The chat module.
pub struct Chat;

telegraft_guest::module!(Chat {
    name: "chat",
    migrations: schema::MIGRATIONS,
    services: [ChatService],
    on_alarm: fire,
    downgrade: schema::downgrade
});

impl proto::Chat for Chat {
    fn create_user(cx: &Command<'_>, request: CreateUserRequest) -> Result<CreateUserReply, Failure> {
        checks::check_label("name", &request.name, NAME_CHARACTERS_MAX)?;
        mode::require_name(cx, &request.name)?;
        let id = cx.new_id();
        let created = cx.execute(
            "INSERT INTO users (id, name) VALUES (?1, ?2) ON CONFLICT (name) DO NOTHING",
            params![id, request.name],
        )?;
        if created == 0 {
            return Err(Failure::already_exists(format!("the name {:?} is taken", request.name)));
        }
        Ok(CreateUserReply { user_id: id.to_string() })
    }

    fn create_chat(cx: &Command<'_>, request: CreateChatRequest) -> Result<CreateChatReply, Failure> {
        members::create_chat(cx, request)
    }

    fn join_chat(cx: &Command<'_>, request: JoinChatRequest) -> Result<JoinChatReply, Failure> {
        members::join_chat(cx, request)
    }

    fn leave_chat(cx: &Command<'_>, request: LeaveChatRequest) -> Result<Done, Failure> {
        members::leave_chat(cx, request)
    }

    fn set_role(cx: &Command<'_>, request: SetRoleRequest) -> Result<Done, Failure> {
        members::set_role(cx, request)
    }

    fn remove_member(cx: &Command<'_>, request: RemoveMemberRequest) -> Result<Done, Failure> {
        members::remove_member(cx, request)
    }

    fn set_rules(cx: &Command<'_>, request: SetRulesRequest) -> Result<Done, Failure> {
        rules::set_rules(cx, request)
    }

    fn send_message(cx: &Command<'_>, request: SendMessageRequest) -> Result<SendMessageReply, Failure> {
        messages::send_message(cx, request)
    }

    fn edit_message(cx: &Command<'_>, request: EditMessageRequest) -> Result<Done, Failure> {
        messages::edit_message(cx, request)
    }

    fn delete_message(cx: &Command<'_>, request: DeleteMessageRequest) -> Result<Done, Failure> {
        messages::delete_message(cx, request)
    }

    fn mark_read(cx: &Command<'_>, request: MarkReadRequest) -> Result<Done, Failure> {
        messages::mark_read(cx, request)
    }

    fn set_reminder(cx: &Command<'_>, request: SetReminderRequest) -> Result<Reminder, Failure> {
        reminders::set_reminder(cx, request)
    }

    fn delete_reminder(cx: &Command<'_>, request: DeleteReminderRequest) -> Result<Done, Failure> {
        reminders::delete_reminder(cx, request)
    }

    fn get_reminders(cx: &Query<'_>, request: GetRemindersRequest) -> Result<GetRemindersReply, Failure> {
        reminders::get_reminders(cx, request)
    }

    fn subscribe(cx: &Query<'_>, request: SubscribeRequest) -> Result<Selection, Failure> {
        events::subscribe(cx, request)
    }

    fn get_messages(cx: &Query<'_>, request: GetMessagesRequest) -> Result<GetMessagesReply, Failure> {
        queries::get_messages(cx, request)
    }

    fn get_chat_messages(cx: &Query<'_>, request: GetChatMessagesRequest) -> Result<GetMessagesReply, Failure> {
        queries::get_chat_messages(cx, request)
    }

    fn search_messages(cx: &Query<'_>, request: SearchMessagesRequest) -> Result<SearchMessagesReply, Failure> {
        queries::search_messages(cx, request)
    }

    fn set_search(cx: &Command<'_>, request: SetSearchRequest) -> Result<Done, Failure> {
        search::set_indexed(cx, request.indexed).map(|changed| Done { changed })
    }

    fn find_messages(cx: &Query<'_>, request: FindMessagesRequest) -> Result<FindMessagesReply, Failure> {
        search::find_messages(cx, request)
    }

    fn get_chat_users(cx: &Query<'_>, request: GetChatUsersRequest) -> Result<GetChatUsersReply, Failure> {
        queries::get_chat_users(cx, request)
    }

    fn get_user(cx: &Query<'_>, request: GetUserRequest) -> Result<GetUserReply, Failure> {
        lookup::get_user(cx, request)
    }

    fn get_chats(cx: &Query<'_>, request: GetChatsRequest) -> Result<ChatList, Failure> {
        lookup::get_chats(cx, request)
    }

    fn find_chats(cx: &Query<'_>, request: FindChatsRequest) -> Result<ChatList, Failure> {
        lookup::find_chats(cx, request)
    }

    fn set_mode(cx: &Command<'_>, request: SetModeRequest) -> Result<SetModeReply, Failure> {
        Ok(SetModeReply { changed: mode::set(cx, request.self_only)? })
    }
}

/// Handles an alarm. One that another module has left on the machine is dropped.
fn fire(cx: &Command<'_>, alarm: Alarm) -> Result<(), Failure> {
    let id = |prefix| parse_id("name", alarm.name.strip_prefix(prefix)?).ok();
    match (id(alarms::EXPIRE), id(alarms::REMIND), Uuid::from_slice(&alarm.payload)) {
        (Some(message), _, Ok(chat)) => messages::expire(cx, &chat, &message),
        (_, Some(reminder), Ok(user)) => reminders::remind(cx, &user, &reminder),
        _ if alarm.name == search::ALARM => search::index_next_batch(cx, &alarm),
        _ => Ok(()),
    }
}
