//! The reads that find users and chats.

use telegraft_guest::{Failure, Page, Query, Uuid, page_limit, params, parse_id};

use crate::{mode, proto::*, words::Words};

/// Maximum number of chats that one page of FindChats reads. There is no index of titles.
pub const SEARCHED_PER_PAGE: usize = 1_000;

/// At most ?3 chats of the user ?1 before the id ?2. Only the newest 100 messages of each are counted, which bounds the
/// cost.
pub const MY_CHATS: &str = "SELECT chat, title, coalesce(role, 1) AS role, rate_messages, rate_window_us, expire_after_us, \
     is_public, (SELECT count(*) FROM (SELECT sender FROM messages AS m WHERE m.chat = members.chat \
     AND (m.time_us, m.entry) > (coalesce(markers.time_us, 0), coalesce(markers.entry, 0)) \
     ORDER BY m.time_us DESC, m.entry DESC LIMIT 100) AS newest WHERE sender != ?1) AS unread \
     FROM members CROSS JOIN chats ON id = members.chat LEFT JOIN roles USING (chat, user) \
     LEFT JOIN markers USING (chat, user) LEFT JOIN rules USING (chat) \
     WHERE user = ?1 AND chat < ?2 ORDER BY chat DESC LIMIT ?3";

/// At most ?3 chats before the id ?2, with the role of the user ?1.
macro_rules! chats_before {
    ($from:literal, $id:literal, $condition:literal) => {
        concat!(
            "SELECT id AS chat, title, coalesce(role, members.user IS NOT NULL) AS role, rate_messages, rate_window_us, \
             expire_after_us, is_public, 0 AS unread FROM ",
            $from,
            " ON rules.chat = id LEFT JOIN members ON members.user = ?1 AND members.chat = id \
             LEFT JOIN roles ON roles.user = ?1 AND roles.chat = id WHERE ",
            $condition,
            $id,
            " < ?2 ORDER BY ",
            $id,
            " DESC LIMIT ?3"
        )
    };
}

pub const ALL_CHATS: &str = chats_before!("chats LEFT JOIN rules", "id", "");
/// SQL leaves out the other chats, so that no page token has the id of one: it would let anyone join.
pub const PUBLIC_CHATS: &str =
    chats_before!("rules INDEXED BY public_chats CROSS JOIN chats", "rules.chat", "is_public AND ");

telegraft_guest::row! {
    /// A row of [`MY_CHATS`], [`ALL_CHATS`] and [`PUBLIC_CHATS`].
    struct ChatRow {
        chat: Uuid,
        title: String,
        role: i32,
        rate_messages: Option<u32>,
        rate_window_us: Option<u64>,
        expire_after_us: Option<u64>,
        is_public: Option<bool>,
        unread: u32,
    }
}

impl From<ChatRow> for ChatInfo {
    fn from(row: ChatRow) -> Self {
        let rules = Rules {
            rate_messages: row.rate_messages.unwrap_or_default(),
            rate_window_us: row.rate_window_us.unwrap_or_default(),
            expire_after_us: row.expire_after_us.unwrap_or_default(),
            is_public: row.is_public.unwrap_or_default(),
        };
        ChatInfo {
            chat_id: row.chat.to_string(),
            title: row.title,
            role: row.role,
            rules: Some(rules),
            unread: row.unread,
        }
    }
}

pub fn get_user(cx: &Query<'_>, request: GetUserRequest) -> Result<GetUserReply, Failure> {
    let found: Option<(Uuid, String)> = match (request.name.is_empty(), request.user_id.is_empty()) {
        (false, true) => {
            mode::require_name(cx, &request.name)?;
            cx.query_optional("SELECT id, name FROM users WHERE name = ?1", params![request.name])?
        }
        (true, false) => {
            let user = parse_id("user_id", &request.user_id)?;
            mode::require_known(cx)?;
            cx.query_optional("SELECT id, name FROM users WHERE id = ?1", params![user])?
        }
        _ => return Err(Failure::invalid_argument("exactly one of name and user_id must be set")),
    };
    let (id, name) = found.ok_or_else(|| Failure::not_found("there is no such user"))?;
    Ok(GetUserReply { user_id: id.to_string(), name })
}

pub fn get_chats(cx: &Query<'_>, request: GetChatsRequest) -> Result<ChatList, Failure> {
    let user = parse_id("user_id", &request.user_id)?;
    let limit = page_limit(request.limit)?;
    let page = Page::new(&[b"chat.v1.Chat/GetChats", user.as_bytes()]);
    let before = read_cursor(&page, &request.page_token)?;
    mode::require_self(cx, &user)?;
    let rows = cx.query_as(MY_CHATS, params![user, before, limit + 1])?;
    Ok(chat_page(rows, limit, limit, &page, None))
}

pub fn find_chats(cx: &Query<'_>, request: FindChatsRequest) -> Result<ChatList, Failure> {
    let user = parse_id("user_id", &request.user_id)?;
    let words = if request.words.is_empty() { None } else { Some(Words::parse(&request.words)?) };
    let limit = page_limit(request.limit)?;
    let page = Page::new(&[b"chat.v1.Chat/FindChats", user.as_bytes(), request.words.as_bytes()]);
    let before = read_cursor(&page, &request.page_token)?;
    mode::require_self(cx, &user)?;
    let sql = if mode::is_confined(cx)? { PUBLIC_CHATS } else { ALL_CHATS };
    let searched = if words.is_some() { SEARCHED_PER_PAGE } else { limit };
    let rows = cx.query_as(sql, params![user, before, searched + 1])?;
    Ok(chat_page(rows, searched, limit, &page, words))
}

/// The id before which a page begins.
fn read_cursor(page: &Page, token: &str) -> Result<Uuid, Failure> {
    page.cursor(token)?.map_or(Ok(Uuid::max()), |cursor| Uuid::from_slice(&cursor).map_err(|_| Page::foreign_token()))
}

/// Makes a page of at most `limit` chats with these words in their titles, from the first `searched` rows. If a row is
/// left over, the page gets a token that continues after the last row that was examined, whether or not it matched.
fn chat_page(rows: Vec<ChatRow>, searched: usize, limit: usize, page: &Page, mut words: Option<Words>) -> ChatList {
    let mut list = ChatList::default();
    let mut last = Uuid::max();
    for (number, row) in rows.into_iter().enumerate() {
        if number == searched || list.chats.len() == limit {
            list.next_page_token = page.token(last.as_bytes());
            break;
        }
        last = row.chat;
        if words.as_mut().is_none_or(|words| words.all_occur_in(&row.title)) {
            list.chats.push(row.into());
        }
    }
    list
}
