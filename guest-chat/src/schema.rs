//! The tables of the chat, and the reasons for their keys. Ids are the 16 bytes of a UUID.
//!
//! Only `messages` has a rowid. In the other tables, each row is one entry of one B-tree.

use telegraft_guest::{Command, Failure, Migration, params};

use crate::{alarms, mode};

/// One migration for each schema version.
pub const MIGRATIONS: &[Migration] = &[
    Migration::new(&[
        // Names are compared byte by byte.
        "CREATE TABLE users (id BLOB NOT NULL PRIMARY KEY, name TEXT NOT NULL UNIQUE) WITHOUT ROWID",
        "CREATE TABLE chats (id BLOB NOT NULL PRIMARY KEY, title TEXT NOT NULL) WITHOUT ROWID",
        // The user comes first in the key: every new message needs "is this user in this chat", and every read of
        // messages needs "which chats is this user in". A name never changes; with its copy in this table, the index
        // below lists a chat's members by name without a sort.
        "CREATE TABLE members (user BLOB NOT NULL, chat BLOB NOT NULL, name TEXT NOT NULL, PRIMARY KEY (user, chat)) \
     WITHOUT ROWID",
        "CREATE UNIQUE INDEX members_by_name ON members (chat, name)",
        // `entry` is the log index of the entry that wrote the message. Time never decreases from one entry to the
        // next, so (time_us, entry) is the order in which messages were written, even within one microsecond. The id
        // cannot replace it, because ids of one microsecond are in random order, and a later message could sort before
        // a page that was already read. The id has no index: it contains the time, by which `messages.rs` finds the
        // message.
        "CREATE TABLE messages (chat BLOB NOT NULL, time_us INTEGER NOT NULL, entry INTEGER NOT NULL, id BLOB NOT NULL, \
     sender BLOB NOT NULL, content TEXT NOT NULL, PRIMARY KEY (chat, time_us, entry)) WITHOUT ROWID",
    ]),
    // This table has a row while no caller may act as another user; see `mode.rs`.
    Migration::new(&["CREATE TABLE self_only (enabled INTEGER NOT NULL PRIMARY KEY) WITHOUT ROWID"])
        .down(&["DROP TABLE self_only"]),
    // These tables have rows only for what is not the default. The older tables stay as they are, so neither direction
    // of this migration reads a message, however many there are.
    Migration::new(&[
        // For messages that were edited or will expire; 0 means never.
        "CREATE TABLE details (id BLOB NOT NULL PRIMARY KEY, edited_us INTEGER NOT NULL, expires_us INTEGER NOT NULL) \
         WITHOUT ROWID",
        // For owners and moderators, with the numbers of `Role`. The creators of older chats are not known.
        "CREATE TABLE roles (chat BLOB NOT NULL, user BLOB NOT NULL, role INTEGER NOT NULL, PRIMARY KEY (chat, user)) \
         WITHOUT ROWID",
        "CREATE TABLE bans (chat BLOB NOT NULL, user BLOB NOT NULL, PRIMARY KEY (chat, user)) WITHOUT ROWID",
        // The place of the last message that a member has read.
        "CREATE TABLE markers (chat BLOB NOT NULL, user BLOB NOT NULL, time_us INTEGER NOT NULL, entry INTEGER NOT NULL, \
         PRIMARY KEY (chat, user)) WITHOUT ROWID",
        "CREATE TABLE rules (chat BLOB NOT NULL PRIMARY KEY, rate_messages INTEGER NOT NULL, \
         rate_window_us INTEGER NOT NULL, expire_after_us INTEGER NOT NULL, is_public INTEGER NOT NULL) WITHOUT ROWID",
        "CREATE INDEX public_chats ON rules (chat) WHERE is_public",
        // The messages that a user has written since the window of the rate limit began. The row stays when the user
        // leaves, so that joining again does not begin a new window.
        "CREATE TABLE rates (chat BLOB NOT NULL, user BLOB NOT NULL, since_us INTEGER NOT NULL, written INTEGER NOT NULL, \
         PRIMARY KEY (chat, user)) WITHOUT ROWID",
        "CREATE TABLE reminders (user BLOB NOT NULL, id BLOB NOT NULL, at_us INTEGER NOT NULL, is_due INTEGER NOT NULL, \
         content TEXT NOT NULL, PRIMARY KEY (user, id)) WITHOUT ROWID",
    ])
    .down(&[
        "DROP TABLE details",
        "DROP TABLE roles",
        "DROP TABLE bans",
        "DROP TABLE markers",
        "DROP TABLE rules",
        "DROP TABLE rates",
        "DROP TABLE reminders",
    ]),
    // The statements of all versions work with both layouts of `messages`, so there is nothing to revert.
    Migration::new(&[]).then(store_messages_in_log_order).down(&[]),
];

/// Gives `messages` a rowid, so that new rows go to the table's end, and only their keys are sorted by chat. A commit
/// then writes about one page for each active chat, instead of several.
///
/// A table that has messages keeps its layout: copying all of them could exceed the limits of one call.
fn store_messages_in_log_order(cx: &Command<'_>) -> Result<(), Failure> {
    if cx.query_optional::<(u64,)>("SELECT entry FROM messages LIMIT 1", params![])?.is_some() {
        return Ok(());
    }
    cx.execute("DROP TABLE messages", params![])?;
    cx.execute(
        "CREATE TABLE messages (chat BLOB NOT NULL, time_us INTEGER NOT NULL, entry INTEGER NOT NULL, id BLOB NOT NULL, \
         sender BLOB NOT NULL, content TEXT NOT NULL)",
        params![],
    )?;
    cx.execute("CREATE UNIQUE INDEX messages_by_chat ON messages (chat, time_us, entry)", params![])?;
    Ok(())
}

/// Migrates the data back. Schema 3 keeps everything. Before it, users, chats, members and messages stay, also the
/// messages that were to expire; roles, bans, read markers, rules and reminders are lost.
pub fn downgrade(cx: &Command<'_>, to_schema: u32) -> Result<(), Failure> {
    if to_schema < 2 {
        mode::require_off(cx)?;
    }
    // The next upgrade may replace the table of messages.
    crate::search::drop_index(cx)?;
    if to_schema < 3 {
        alarms::cancel_all(cx)?;
    }
    telegraft_guest::downgrade(cx, to_schema, MIGRATIONS)
}
