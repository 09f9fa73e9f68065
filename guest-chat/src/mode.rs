//! Decides who may act as which user. A caller *is* the user whose name is the caller's principal. No user's name is
//! empty, so an anonymous caller is no user.
//!
//! A caller acts only as itself, unless it is [exempt](is_exempt). In the mode `self_only`, nobody is exempt.

use telegraft_guest::{Command, Failure, Query, Uuid, params};

use crate::missing::unknown_user;

/// The role of a backend that checks its users itself, and calls for all of them with one token.
const IMPERSONATOR_ROLE: &str = "impersonator";

/// Whether the caller may act as any user while the mode is off. An anonymous caller may, because it reaches the chat
/// only if an operator has opened it to everyone, as `telegraft dev` does.
pub fn is_exempt(cx: &Query<'_>) -> bool {
    let caller = cx.caller();
    caller.is_anonymous() || caller.has_role("admin") || caller.has_role(IMPERSONATOR_ROLE)
}

/// Whether the caller acts only as itself.
pub fn is_confined(cx: &Query<'_>) -> Result<bool, Failure> {
    Ok(!is_exempt(cx) || is_on(cx)?)
}

/// Switches the mode on or off. Returns whether that changed it.
pub fn set(cx: &Command<'_>, self_only: bool) -> Result<bool, Failure> {
    cx.require_role("admin")?;
    let sql =
        if self_only { "INSERT INTO self_only VALUES (1) ON CONFLICT DO NOTHING" } else { "DELETE FROM self_only" };
    Ok(cx.execute(sql, params![])? > 0)
}

fn is_on(cx: &Query<'_>) -> Result<bool, Failure> {
    Ok(cx.query_value::<i64>("SELECT 1 FROM self_only", params![])?.is_some())
}

/// Refuses a caller that may not create or find a user with this name.
pub fn require_name(cx: &Query<'_>, name: &str) -> Result<(), Failure> {
    if name != cx.caller().principal && is_confined(cx)? {
        Err(refusal(cx, "cannot create or find a user with another name"))
    } else {
        Ok(())
    }
}

/// Refuses a caller that may not act as this user. Returns NOT_FOUND if the user does not exist.
pub fn require_self(cx: &Query<'_>, user: &Uuid) -> Result<(), Failure> {
    let sql = "SELECT name = ?2 OR (?3 AND NOT EXISTS (SELECT 1 FROM self_only)) FROM users WHERE id = ?1";
    match cx.query_value::<i64>(sql, params![user, cx.caller().principal, is_exempt(cx)])? {
        None => Err(unknown_user(user)),
        Some(0) => Err(refusal(cx, "is not this user")),
        Some(_) => Ok(()),
    }
}

/// Refuses a caller that may not list the members of this chat.
pub fn require_member(cx: &Query<'_>, chat: &Uuid) -> Result<(), Failure> {
    let sql = "SELECT 1 FROM members WHERE chat = ?1 AND name = ?2";
    if is_confined(cx)? && cx.query_value::<i64>(sql, params![chat, cx.caller().principal])?.is_none() {
        return Err(refusal(cx, "is not in this chat"));
    }
    Ok(())
}

/// Refuses an anonymous caller while the mode is on.
pub fn require_known(cx: &Query<'_>) -> Result<(), Failure> {
    if cx.caller().is_anonymous() && is_on(cx)? { Err(refusal(cx, "is not known")) } else { Ok(()) }
}

/// Refuses a downgrade while the mode is on: versions without it would let any caller act as any user.
pub fn require_off(cx: &Query<'_>) -> Result<(), Failure> {
    if is_on(cx)? {
        return Err(Failure::failed_precondition(
            "users act only as themselves, which the older version cannot enforce: switch that off with SetMode first",
        ));
    }
    Ok(())
}

fn refusal(cx: &Query<'_>, why: &str) -> Failure {
    let caller = cx.caller();
    if caller.is_anonymous() {
        return Failure::unauthenticated("users act only as themselves here: call with a token or a certificate");
    }
    let mut message = format!("users act only as themselves here, and {} {why}", caller.principal);
    if !is_exempt(cx) {
        message += &format!(". To act for other users, a caller needs the role {IMPERSONATOR_ROLE} or admin");
    }
    Failure::permission_denied(message)
}

#[cfg(test)]
mod tests {
    use telegraft_guest::{Caller, FailureCode, TestMachine};

    use super::*;
    use crate::{
        Chat,
        proto::{Chat as _, *},
        schema::downgrade,
    };

    /// The failure codes of every method, called as the user ada, who is in `chat`.
    fn as_ada(machine: &mut TestMachine<Chat>, ada: &str, chat: &str) -> [Option<FailureCode>; 7] {
        let user_id = || ada.to_owned();
        let chat_id = || chat.to_owned();
        let search = SearchMessagesRequest { user_id: user_id(), words: "x".into(), ..Default::default() };
        let message = SendMessageRequest { user_id: user_id(), chat_id: chat_id(), content: "x".into() };
        let failures = [
            machine.command(|cx| Chat::create_user(cx, CreateUserRequest { name: "ada".into() })).err(),
            machine
                .command(|cx| Chat::create_chat(cx, CreateChatRequest { creator_id: user_id(), title: "t".into() }))
                .err(),
            machine.command(|cx| Chat::join_chat(cx, JoinChatRequest { user_id: user_id(), chat_id: chat_id() })).err(),
            machine.command(|cx| Chat::send_message(cx, message)).err(),
            machine
                .read(|cx| Chat::get_messages(cx, GetMessagesRequest { user_id: user_id(), ..Default::default() }))
                .err(),
            machine.read(|cx| Chat::search_messages(cx, search)).err(),
            machine
                .read(|cx| Chat::get_chat_users(cx, GetChatUsersRequest { chat_id: chat_id(), ..Default::default() }))
                .err(),
        ];
        failures.map(|failure| failure.map(|failure| failure.code))
    }

    /// A chat with ada as its only user, her id, and the id of her chat.
    fn chat_of_ada() -> (TestMachine<Chat>, String, String) {
        let mut machine = TestMachine::<Chat>::new();
        let ada =
            machine.command(|cx| Chat::create_user(cx, CreateUserRequest { name: "ada".into() })).unwrap().user_id;
        let request = CreateChatRequest { creator_id: ada.clone(), title: "t".into() };
        let chat = machine.command(|cx| Chat::create_chat(cx, request)).unwrap().chat_id;
        (machine, ada, chat)
    }

    const ALLOWED: [Option<FailureCode>; 7] = [Some(FailureCode::AlreadyExists), None, None, None, None, None, None];

    #[test]
    fn by_default_a_caller_with_a_principal_acts_only_as_itself_unless_its_role_says_otherwise() {
        let (mut machine, ada, chat) = chat_of_ada();
        for (caller, expected) in [
            (Caller::token("bob").with_role("write"), [Some(FailureCode::PermissionDenied); 7]),
            (Caller::certificate("bob"), [Some(FailureCode::PermissionDenied); 7]),
            (Caller::token("ada").with_role("write"), ALLOWED),
            (Caller::token("root").with_role("admin"), ALLOWED),
            (Caller::token("backend").with_role(IMPERSONATOR_ROLE), ALLOWED),
            (Caller::anonymous(), ALLOWED),
        ] {
            assert_eq!(as_ada(machine.call_as(caller), &ada, &chat), expected);
        }
    }

    #[test]
    fn by_default_a_user_neither_finds_private_chats_nor_switches_the_search() {
        let (mut machine, _, _) = chat_of_ada();
        machine.call_as(Caller::token("bob").with_role("write"));
        let user_id =
            machine.command(|cx| Chat::create_user(cx, CreateUserRequest { name: "bob".into() })).unwrap().user_id;
        let found = machine.read(|cx| Chat::find_chats(cx, FindChatsRequest { user_id, ..Default::default() }));
        assert!(found.unwrap().chats.is_empty());
        let switched = machine.command(|cx| Chat::set_search(cx, SetSearchRequest { indexed: true }));
        assert_eq!(switched.unwrap_err().code, FailureCode::PermissionDenied);
    }

    #[test]
    fn in_the_mode_every_method_refuses_everyone_but_the_user() {
        let (mut machine, ada, chat) = chat_of_ada();
        let bob = || Caller::token("bob").with_role("write");
        let admin = || Caller::token("root").with_role("admin");
        machine.call_as(bob());
        assert_eq!(machine.command(|cx| set(cx, true)).unwrap_err().code, FailureCode::PermissionDenied);
        machine.call_as(admin());
        assert_eq!([true, true].map(|on| machine.command(|cx| set(cx, on)).unwrap()), [true, false]);
        for (caller, expected) in [
            (Caller::certificate("ada"), ALLOWED),
            (Caller::token("backend").with_role(IMPERSONATOR_ROLE), [Some(FailureCode::PermissionDenied); 7]),
            (admin(), [Some(FailureCode::PermissionDenied); 7]),
            (Caller::anonymous(), [Some(FailureCode::Unauthenticated); 7]),
            (bob(), [Some(FailureCode::PermissionDenied); 7]),
        ] {
            assert_eq!(as_ada(machine.call_as(caller), &ada, &chat), expected);
        }
        machine.command(|cx| Chat::create_user(cx, CreateUserRequest { name: "bob".into() })).unwrap();
        assert_eq!(machine.command(|cx| set(cx, false)).unwrap_err().code, FailureCode::PermissionDenied);
        assert_eq!(machine.command(|cx| downgrade(cx, 1)).unwrap_err().code, FailureCode::FailedPrecondition);

        assert!(machine.call_as(admin()).command(|cx| set(cx, false)).unwrap());
        assert_eq!(as_ada(machine.call_as(Caller::anonymous()), &ada, &chat), ALLOWED);
        machine.command(|cx| downgrade(cx, 1)).unwrap();
    }
}
