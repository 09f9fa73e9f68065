//! The mode in which users act only as themselves: a caller is the user whose name is the caller's principal. No user's
//! name is empty, so an anonymous caller is no user.

use telegraft_guest::{Command, Failure, Query, Uuid, params};

use crate::missing::unknown_user;

/// Switches the mode on or off. Returns whether that changed it.
pub fn set(cx: &Command<'_>, self_only: bool) -> Result<bool, Failure> {
    cx.require_role("admin")?;
    let sql =
        if self_only { "INSERT INTO self_only VALUES (1) ON CONFLICT DO NOTHING" } else { "DELETE FROM self_only" };
    Ok(cx.execute(sql, params![])? > 0)
}

pub fn is_on(cx: &Query<'_>) -> Result<bool, Failure> {
    Ok(cx.query_value::<i64>("SELECT 1 FROM self_only", params![])?.is_some())
}

/// Refuses a caller that may not create or find a user with this name.
pub fn require_name(cx: &Query<'_>, name: &str) -> Result<(), Failure> {
    if name != cx.caller().principal && is_on(cx)? {
        Err(refusal(cx, "cannot create or find a user with another name"))
    } else {
        Ok(())
    }
}

/// Refuses a caller that may not act as this user. Returns NOT_FOUND if the user does not exist.
pub fn require_self(cx: &Query<'_>, user: &Uuid) -> Result<(), Failure> {
    let sql = "SELECT name = ?2 OR NOT EXISTS (SELECT 1 FROM self_only) FROM users WHERE id = ?1";
    match cx.query_value::<i64>(sql, params![user, cx.caller().principal])? {
        None => Err(unknown_user(user)),
        Some(0) => Err(refusal(cx, "is not this user")),
        Some(_) => Ok(()),
    }
}

/// Refuses a caller that may not list the members of this chat.
pub fn require_member(cx: &Query<'_>, chat: &Uuid) -> Result<(), Failure> {
    let sql = "SELECT 1 FROM self_only WHERE NOT EXISTS (SELECT 1 FROM members WHERE chat = ?1 AND name = ?2)";
    match cx.query_value::<i64>(sql, params![chat, cx.caller().principal])? {
        Some(_) => Err(refusal(cx, "is not in this chat")),
        None => Ok(()),
    }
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
    Failure::permission_denied(format!("users act only as themselves here, and {} {why}", caller.principal))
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

    #[test]
    fn in_the_mode_every_method_refuses_everyone_but_the_user() {
        let mut machine = TestMachine::<Chat>::new();
        let ada =
            machine.command(|cx| Chat::create_user(cx, CreateUserRequest { name: "ada".into() })).unwrap().user_id;
        let request = CreateChatRequest { creator_id: ada.clone(), title: "t".into() };
        let chat = machine.command(|cx| Chat::create_chat(cx, request)).unwrap().chat_id;
        let allowed = [Some(FailureCode::AlreadyExists), None, None, None, None, None, None];
        let bob = || Caller::token("bob").with_role("write");
        let admin = || Caller::token("root").with_role("admin");
        assert_eq!(as_ada(machine.call_as(bob()), &ada, &chat), allowed);

        assert_eq!(machine.command(|cx| set(cx, true)).unwrap_err().code, FailureCode::PermissionDenied);
        machine.call_as(admin());
        assert_eq!([true, true].map(|on| machine.command(|cx| set(cx, on)).unwrap()), [true, false]);
        for (caller, expected) in [
            (Caller::certificate("ada"), allowed),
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
        assert_eq!(as_ada(machine.call_as(Caller::anonymous()), &ada, &chat), allowed);
        machine.command(|cx| downgrade(cx, 1)).unwrap();
    }
}
