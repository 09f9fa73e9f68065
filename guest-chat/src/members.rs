//! Who is in a chat, and in which role.

use telegraft_guest::{Command, Failure, Query, Uuid, params, parse_id};

use crate::{
    checks::{self, TITLE_CHARACTERS_MAX},
    events,
    missing::{require_chat, unknown_user},
    mode::require_self,
    proto::{chat_event::What, *},
};

/// A user in a chat.
pub struct Member {
    pub user: Uuid,
    pub chat: Uuid,
    pub role: Role,
    name: String,
    /// The time of the last message that the member has marked as read; 0 if there is none.
    pub read_us: u64,
}

impl Member {
    /// The member as whom the caller acts, by the ids in a request.
    ///
    /// # Errors
    ///
    /// INVALID_ARGUMENT for a bad id, NOT_FOUND for an unknown user or chat, PERMISSION_DENIED if the caller may not
    /// act as the user, or the user is not in the chat.
    pub fn acting(cx: &Query<'_>, user_id: &str, chat_id: &str) -> Result<Self, Failure> {
        let user = parse_id("user_id", user_id)?;
        let chat = parse_id("chat_id", chat_id)?;
        require_self(cx, &user)?;
        let Some(member) = Self::find(cx, &user, &chat)? else {
            require_chat(cx, &chat)?;
            return Err(Failure::permission_denied(format!("user {user} is not in chat {chat}: JoinChat comes first")));
        };
        Ok(member)
    }

    fn find(cx: &Query<'_>, user: &Uuid, chat: &Uuid) -> Result<Option<Self>, Failure> {
        let sql = "SELECT user, name, coalesce(role, 1), coalesce(time_us, 0) FROM members \
                   LEFT JOIN roles USING (chat, user) LEFT JOIN markers USING (chat, user) WHERE user = ?1 AND chat = ?2";
        let row: Option<(Uuid, String, i32, u64)> = cx.query_optional(sql, params![user, chat])?;
        Ok(row.map(|(user, name, role, read_us)| Self {
            user,
            chat: *chat,
            role: Role::try_from(role).unwrap_or(Role::Member),
            name,
            read_us,
        }))
    }

    /// Refuses a member who ranks below `role`.
    pub fn require(&self, role: Role, why: &str) -> Result<(), Failure> {
        if self.role >= role { Ok(()) } else { Err(Failure::permission_denied(format!("chat {}: {why}", self.chat))) }
    }

    /// Tells the chat of a change of this member.
    pub fn announce(&self, cx: &Command<'_>, what: fn(ChatUser) -> What) {
        let user_id = self.user.to_string();
        let name = self.name.clone();
        events::emit_to_chat(
            cx,
            &self.chat,
            what(ChatUser { user_id, name, role: self.role.into(), read_us: self.read_us }),
        );
    }

    fn assign(&mut self, cx: &Command<'_>, role: Role) -> Result<(), Failure> {
        self.role = role;
        store_role(cx, &self.user, &self.chat, role)?;
        self.announce(cx, What::RoleChanged);
        Ok(())
    }

    /// Removes the member from the chat. The event is emitted before the `unfollow`, so that the member's own
    /// subscription gets it too, as its last event of this chat.
    fn remove(mut self, cx: &Command<'_>) -> Result<(), Failure> {
        for sql in [
            "DELETE FROM members WHERE chat = ?1 AND user = ?2",
            "DELETE FROM roles WHERE chat = ?1 AND user = ?2",
            "DELETE FROM markers WHERE chat = ?1 AND user = ?2",
        ] {
            cx.execute(sql, params![self.chat, self.user])?;
        }
        self.role = Role::Unspecified;
        self.announce(cx, What::Left);
        events::unfollow(cx, &self.user, &self.chat);
        Ok(())
    }
}

/// Stores a member's role. Ordinary members have no row in `roles`.
fn store_role(cx: &Command<'_>, user: &Uuid, chat: &Uuid, role: Role) -> Result<(), Failure> {
    if role == Role::Member {
        cx.execute("DELETE FROM roles WHERE chat = ?1 AND user = ?2", params![chat, user])?;
    } else {
        cx.execute("INSERT OR REPLACE INTO roles VALUES (?1, ?2, ?3)", params![chat, user, i32::from(role)])?;
    }
    Ok(())
}

/// Adds a user to a chat. Returns false if the user is in it already, or banned from it, or if there is no such chat.
fn add_member(cx: &Command<'_>, user: Uuid, chat: Uuid, role: Role) -> Result<bool, Failure> {
    let sql = "INSERT INTO members (user, chat, name) \
               SELECT users.id, chats.id, users.name FROM users, chats WHERE users.id = ?1 AND chats.id = ?2 \
               AND NOT EXISTS (SELECT 1 FROM bans WHERE chat = ?2 AND user = ?1) \
               ON CONFLICT (user, chat) DO NOTHING RETURNING name";
    let Some(name) = cx.query_value(sql, params![user, chat])? else { return Ok(false) };
    events::follow(cx, &user, &chat);
    Member { user, chat, role, name, read_us: 0 }.announce(cx, What::Joined);
    Ok(true)
}

pub fn create_chat(cx: &Command<'_>, request: CreateChatRequest) -> Result<CreateChatReply, Failure> {
    let creator = parse_id("creator_id", &request.creator_id)?;
    checks::check_label("title", &request.title, TITLE_CHARACTERS_MAX)?;
    require_self(cx, &creator)?;
    let id = cx.new_id();
    cx.execute("INSERT INTO chats (id, title) VALUES (?1, ?2)", params![id, request.title])?;
    add_member(cx, creator, id, Role::Owner)?;
    store_role(cx, &creator, &id, Role::Owner)?;
    Ok(CreateChatReply { chat_id: id.to_string() })
}

pub fn join_chat(cx: &Command<'_>, request: JoinChatRequest) -> Result<JoinChatReply, Failure> {
    let user = parse_id("user_id", &request.user_id)?;
    let chat = parse_id("chat_id", &request.chat_id)?;
    require_self(cx, &user)?;
    let joined = add_member(cx, user, chat, Role::Member)?;
    if !joined && Member::find(cx, &user, &chat)?.is_none() {
        require_chat(cx, &chat)?;
        return Err(Failure::permission_denied(format!("user {user} is banned from chat {chat}")));
    }
    Ok(JoinChatReply { joined })
}

pub fn leave_chat(cx: &Command<'_>, request: LeaveChatRequest) -> Result<Done, Failure> {
    let user = parse_id("user_id", &request.user_id)?;
    let chat = parse_id("chat_id", &request.chat_id)?;
    require_self(cx, &user)?;
    let Some(member) = Member::find(cx, &user, &chat)? else {
        require_chat(cx, &chat)?;
        return Ok(Done { changed: false });
    };
    let others = "SELECT 1 FROM members WHERE chat = ?1 AND user != ?2 LIMIT 1";
    if member.role == Role::Owner && cx.query_value::<i64>(others, params![chat, user])?.is_some() {
        return Err(needs_owner());
    }
    member.remove(cx)?;
    Ok(Done { changed: true })
}

pub fn set_role(cx: &Command<'_>, request: SetRoleRequest) -> Result<Done, Failure> {
    let chat = parse_id("chat_id", &request.chat_id)?;
    let role = request.role();
    let user = parse_id("member_id", &request.member_id)?;
    if role == Role::Unspecified {
        return Err(Failure::invalid_argument("role must be ROLE_MEMBER, ROLE_MODERATOR or ROLE_OWNER"));
    }
    // An administrator may set roles without acting as a user.
    if request.user_id.is_empty() {
        cx.require_role("admin")?;
    } else {
        Member::acting(cx, &request.user_id, &request.chat_id)?.require(Role::Owner, "only the owner can set roles")?;
    }
    let Some(mut member) = Member::find(cx, &user, &chat)? else {
        return Err(Failure::not_found(format!("user {user} is not in chat {chat}")));
    };
    if member.role == role {
        return Ok(Done { changed: false });
    }
    if member.role == Role::Owner {
        return Err(needs_owner());
    }
    // A chat has one owner, so the previous owner becomes a moderator.
    if role == Role::Owner
        && let Some(owner) = cx.query_value("SELECT user FROM roles WHERE chat = ?1 AND role = 3", params![chat])?
        && let Some(mut owner) = Member::find(cx, &owner, &chat)?
    {
        owner.assign(cx, Role::Moderator)?;
    }
    member.assign(cx, role)?;
    Ok(Done { changed: true })
}

pub fn remove_member(cx: &Command<'_>, request: RemoveMemberRequest) -> Result<Done, Failure> {
    let user = parse_id("member_id", &request.member_id)?;
    let acting = Member::acting(cx, &request.user_id, &request.chat_id)?;
    acting.require(Role::Moderator, "only the owner and moderators can remove members")?;
    let member = Member::find(cx, &user, &acting.chat)?;
    let was_member = member.is_some();
    match member {
        Some(member) if member.role >= acting.role => {
            return Err(Failure::permission_denied(format!("user {user} does not rank below user {}", acting.user)));
        }
        Some(member) => member.remove(cx)?,
        None => {
            let known = cx.query_value::<i64>("SELECT 1 FROM users WHERE id = ?1", params![user])?;
            known.ok_or_else(|| unknown_user(&user))?;
        }
    }
    let sql = if request.ban {
        "INSERT INTO bans VALUES (?1, ?2) ON CONFLICT DO NOTHING"
    } else {
        "DELETE FROM bans WHERE chat = ?1 AND user = ?2"
    };
    let has_changed_ban = cx.execute(sql, params![acting.chat, user])? > 0;
    // The failure rolls back the deletion of the ban.
    if has_changed_ban && !request.ban {
        acting.require(Role::Owner, "only the owner can lift a ban")?;
    }
    Ok(Done { changed: has_changed_ban || was_member })
}

fn needs_owner() -> Failure {
    Failure::failed_precondition("the chat needs an owner: make another member the owner with SetRole first")
}
