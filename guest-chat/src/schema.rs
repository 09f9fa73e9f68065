//! The tables of the chat, and the reasons for their keys. Ids are the 16 bytes of a UUID.
//!
//! No table has a rowid, so each row is one entry of one B-tree, and SQLite generates no keys.

use telegraft_guest::Migration;

/// One migration for each schema version.
pub const MIGRATIONS: &[Migration] = &[
    Migration::new(&[
        // Names are compared byte by byte.
        "CREATE TABLE users (id BLOB NOT NULL PRIMARY KEY, name TEXT NOT NULL UNIQUE) WITHOUT ROWID",
        "CREATE TABLE chats (id BLOB NOT NULL PRIMARY KEY, title TEXT NOT NULL) WITHOUT ROWID",
        // The user comes first in the key: every new message needs "is this user in this chat", and every read of messages
        // needs "which chats is this user in". A name never changes; with its copy in this table, the index below lists a
        // chat's members by name without a sort.
        "CREATE TABLE members (user BLOB NOT NULL, chat BLOB NOT NULL, name TEXT NOT NULL, PRIMARY KEY (user, chat)) \
     WITHOUT ROWID",
        "CREATE UNIQUE INDEX members_by_name ON members (chat, name)",
        // `entry` is the log index of the entry that wrote the message. Time never decreases from one entry to the next, so
        // (time_us, entry) is the order in which messages were written, even within one microsecond. The id cannot replace
        // it, because ids of one microsecond are in random order, and a later message could sort before a page that was
        // already read. No SQL query selects a message by its id, so the id has no index.
        "CREATE TABLE messages (chat BLOB NOT NULL, time_us INTEGER NOT NULL, entry INTEGER NOT NULL, id BLOB NOT NULL, \
     sender BLOB NOT NULL, content TEXT NOT NULL, PRIMARY KEY (chat, time_us, entry)) WITHOUT ROWID",
    ]),
    // This table has a row while users act only as themselves; see `mode.rs`.
    Migration::new(&["CREATE TABLE self_only (enabled INTEGER NOT NULL PRIMARY KEY) WITHOUT ROWID"])
        .down(&["DROP TABLE self_only"]),
];
