//! The reads of messages and members: listings with pages, and a search.

use telegraft_guest::{Failure, Page, Query, Uuid, page_limit, params, parse_id};

use crate::{
    members::Member,
    missing::require_chat,
    mode::{require_member, require_self},
    proto::{
        ChatMessage, ChatUser, GetChatMessagesRequest, GetChatUsersReply, GetChatUsersRequest, GetMessagesReply,
        GetMessagesRequest, SearchMessagesReply, SearchMessagesRequest,
    },
    words::Words,
};

/// Maximum bytes of the contents on one page. 1,000 of the longest messages would exceed the 4 MiB that gRPC clients
/// accept by default.
pub const PAGE_BYTES: usize = 1 << 20;
/// Maximum number of rows per SQL query, so that no single result exceeds a megabyte.
const ROWS_PER_QUERY: usize = 200;
/// Maximum number of messages that one page of a search reads. It needs no text index, so this bounds the cost of a
/// page.
pub const SEARCHED_PER_PAGE: usize = 1_000;

/// Finds the keys of the first ?4 messages of all the user's chats, and then reads only these messages. SQLite leaves a
/// chat at its first key that is not among the first ?4 so far, so it reads at most ?4 + 1 keys of each.
macro_rules! messages_of_my_chats {
    ($beyond:literal, $order:literal) => {
        concat!(
            "SELECT m.id, m.chat, m.sender, users.name, m.content, m.time_us, m.entry, \
             coalesce(edited_us, 0) AS edited_us, coalesce(expires_us, 0) AS expires_us FROM ( \
             SELECT chat, time_us, entry FROM members CROSS JOIN messages USING (chat) \
             WHERE user = ?1 AND (time_us, entry) ",
            $beyond,
            " (?2, ?3) ORDER BY time_us ",
            $order,
            ", entry ",
            $order,
            " LIMIT ?4) AS page CROSS JOIN messages AS m USING (chat, time_us, entry) \
             CROSS JOIN users ON users.id = m.sender LEFT JOIN details ON details.id = m.id ORDER BY page.time_us ",
            $order,
            ", page.entry ",
            $order
        )
    };
}

pub const OLDEST_OF_MY_CHATS: &str = messages_of_my_chats!(">", "ASC");
pub const NEWEST_OF_MY_CHATS: &str = messages_of_my_chats!("<", "DESC");
pub const NEWEST_OF_CHAT: &str = "SELECT m.id, m.chat, m.sender, users.name, m.content, m.time_us, m.entry, \
     coalesce(edited_us, 0) AS edited_us, coalesce(expires_us, 0) AS expires_us FROM messages AS m \
     CROSS JOIN users ON users.id = m.sender LEFT JOIN details ON details.id = m.id \
     WHERE m.chat = ?1 AND (m.time_us, m.entry) < (?2, ?3) ORDER BY m.time_us DESC, m.entry DESC LIMIT ?4";

/// The place of a message in the order of a listing.
#[derive(Clone, Copy)]
struct Position {
    time_us: u64,
    entry: u64,
}

impl Position {
    /// The position after all messages.
    const END: Self = Self { time_us: u64::MAX, entry: u64::MAX };
}

telegraft_guest::row! {
    /// A row of [`OLDEST_OF_MY_CHATS`], [`NEWEST_OF_MY_CHATS`] and [`NEWEST_OF_CHAT`].
    pub struct Message {
        id: Uuid,
        chat: Uuid,
        sender: Uuid,
        name: String,
        content: String,
        time_us: u64,
        entry: u64,
        edited_us: u64,
        expires_us: u64,
    }
}

impl From<Message> for ChatMessage {
    fn from(row: Message) -> Self {
        ChatMessage {
            message_id: row.id.to_string(),
            chat_id: row.chat.to_string(),
            sender_id: row.sender.to_string(),
            sender_name: row.name,
            content: row.content,
            time_us: row.time_us,
            edited_us: row.edited_us,
            expires_us: row.expires_us,
        }
    }
}

pub const MEMBERS_BY_NAME: &str = "SELECT user, name, coalesce(role, 1), coalesce(time_us, 0) FROM members \
     LEFT JOIN roles USING (chat, user) LEFT JOIN markers USING (chat, user) \
     WHERE chat = ?1 AND name > ?2 ORDER BY name LIMIT ?3";

/// Lists the messages of all chats of a user after a given time, the oldest first. Messages of the same microsecond are
/// in the order in which they were written. Every message that existed when the first page was read is on exactly one
/// page.
///
/// # Errors
///
/// INVALID_ARGUMENT for a bad id, limit or token, NOT_FOUND for an unknown user.
pub fn get_messages(cx: &Query<'_>, request: GetMessagesRequest) -> Result<GetMessagesReply, Failure> {
    let user = parse_id("user_id", &request.user_id)?;
    let limit = page_limit(request.limit)?;
    let page = Page::new(&[b"chat.v1.Chat/GetMessages", user.as_bytes(), &request.after_us.to_be_bytes()]);
    // Begin after all messages of the microsecond `after_us`, or after the last message of the previous page.
    let after = match page.cursor(&request.page_token)? {
        None => Position { time_us: request.after_us, entry: u64::MAX },
        Some(cursor) => read_position(&cursor)?,
    };
    require_self(cx, &user)?;
    list_messages(cx, OLDEST_OF_MY_CHATS, &user, after, limit, &page)
}

/// Lists the messages of one chat, the newest first.
///
/// # Errors
///
/// INVALID_ARGUMENT for a bad id, limit or token, NOT_FOUND for an unknown user or chat, PERMISSION_DENIED if the user
/// is not a member.
pub fn get_chat_messages(cx: &Query<'_>, request: GetChatMessagesRequest) -> Result<GetMessagesReply, Failure> {
    let limit = page_limit(request.limit)?;
    let Member { chat, .. } = Member::acting(cx, &request.user_id, &request.chat_id)?;
    let page = Page::new(&[b"chat.v1.Chat/GetChatMessages", chat.as_bytes()]);
    let before = match page.cursor(&request.page_token)? {
        None => Position::END,
        Some(cursor) => read_position(&cursor)?,
    };
    list_messages(cx, NEWEST_OF_CHAT, &chat, before, limit, &page)
}

/// Reads one page of the messages that `sql` finds for a user or a chat, and that come after `after` in the order of
/// `sql`.
fn list_messages(
    cx: &Query<'_>,
    sql: &str,
    user_or_chat: &Uuid,
    mut after: Position,
    limit: usize,
    page: &Page,
) -> Result<GetMessagesReply, Failure> {
    let mut messages = Vec::new();
    let mut bytes = 0;
    loop {
        // One more row than the page needs shows whether there is a next page.
        let wanted = (limit + 1 - messages.len()).min(ROWS_PER_QUERY);
        let rows: Vec<Message> =
            cx.query_as(sql, params![user_or_chat, sql_bound(after.time_us), sql_bound(after.entry), wanted])?;
        let exhausted = rows.len() < wanted;
        for row in rows {
            if messages.len() == limit || bytes >= PAGE_BYTES {
                return Ok(GetMessagesReply { messages, next_page_token: page.token(&write_position(after)) });
            }
            bytes += row.content.len();
            after = Position { time_us: row.time_us, entry: row.entry };
            messages.push(ChatMessage::from(row));
        }
        if exhausted {
            return Ok(GetMessagesReply { messages, next_page_token: String::new() });
        }
    }
}

/// Lists the messages of all chats of a user that contain all given words, the newest first. A page ends after reading
/// [`SEARCHED_PER_PAGE`] messages, or contents of [`PAGE_BYTES`].
///
/// # Errors
///
/// INVALID_ARGUMENT for a bad id, limit or token, and if there are no words, too many, or too long ones; NOT_FOUND for
/// an unknown user.
pub fn search_messages(cx: &Query<'_>, request: SearchMessagesRequest) -> Result<SearchMessagesReply, Failure> {
    let user = parse_id("user_id", &request.user_id)?;
    let mut words = Words::parse(&request.words)?;
    let limit = page_limit(request.limit)?;
    let page = Page::new(&[b"chat.v1.Chat/SearchMessages", user.as_bytes(), request.words.as_bytes()]);
    // Continue before the last message that the previous page has read.
    let mut before = match page.cursor(&request.page_token)? {
        None => Position::END,
        Some(cursor) => read_position(&cursor)?,
    };
    require_self(cx, &user)?;

    let mut messages = Vec::new();
    let mut bytes = 0;
    for _ in 0..SEARCHED_PER_PAGE / ROWS_PER_QUERY {
        let rows: Vec<Message> = cx.query_as(
            NEWEST_OF_MY_CHATS,
            params![user, sql_bound(before.time_us), sql_bound(before.entry), ROWS_PER_QUERY],
        )?;
        let exhausted = rows.len() < ROWS_PER_QUERY;
        for row in rows {
            if messages.len() == limit || bytes >= PAGE_BYTES {
                return Ok(SearchMessagesReply { messages, next_page_token: page.token(&write_position(before)) });
            }
            bytes += row.content.len();
            before = Position { time_us: row.time_us, entry: row.entry };
            if words.all_occur_in(&row.content) {
                messages.push(ChatMessage::from(row));
            }
        }
        if exhausted {
            return Ok(SearchMessagesReply { messages, next_page_token: String::new() });
        }
    }
    Ok(SearchMessagesReply { messages, next_page_token: page.token(&write_position(before)) })
}

/// Lists the members of a chat by name, in byte order.
///
/// # Errors
///
/// INVALID_ARGUMENT for a bad id, limit or token, NOT_FOUND for an unknown chat.
pub fn get_chat_users(cx: &Query<'_>, request: GetChatUsersRequest) -> Result<GetChatUsersReply, Failure> {
    let chat = parse_id("chat_id", &request.chat_id)?;
    let limit = page_limit(request.limit)?;
    let page = Page::new(&[b"chat.v1.Chat/GetChatUsers", chat.as_bytes()]);
    // No name is empty, so all names sort after the empty string.
    let after = match page.cursor(&request.page_token)? {
        None => String::new(),
        Some(cursor) => String::from_utf8(cursor).map_err(|_| Page::foreign_token())?,
    };
    require_chat(cx, &chat)?;
    require_member(cx, &chat)?;

    let mut rows: Vec<(Uuid, String, i32, u64)> = cx.query_as(MEMBERS_BY_NAME, params![chat, after, limit + 1])?;
    let more = rows.len() > limit;
    rows.truncate(limit);
    let next_page_token = match rows.last() {
        Some((_, name, ..)) if more => page.token(name.as_bytes()),
        _ => String::new(),
    };
    let listed =
        |(user, name, role, read_us): (Uuid, _, _, _)| ChatUser { user_id: user.to_string(), name, role, read_us };
    let users = rows.into_iter().map(listed).collect();
    Ok(GetChatUsersReply { users, next_page_token })
}

/// Converts a bound of a listing to a SQLite integer. Stored times and entries never exceed SQLite's integers, so a
/// larger bound becomes the largest one.
fn sql_bound(bound: u64) -> i64 {
    i64::try_from(bound).unwrap_or(i64::MAX)
}

/// Encodes a position in a listing: time and entry, eight bytes each, most significant first.
fn write_position(position: Position) -> [u8; 16] {
    ((u128::from(position.time_us) << 64) | u128::from(position.entry)).to_be_bytes()
}

fn read_position(cursor: &[u8]) -> Result<Position, Failure> {
    let bits = u128::from_be_bytes(cursor.try_into().map_err(|_| Page::foreign_token())?);
    Ok(Position { time_us: (bits >> 64) as u64, entry: bits as u64 })
}
