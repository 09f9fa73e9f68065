//! The tables.
//!
//! A row of `changes` is a put or a deletion of one key. A put is in effect from its `revision` up to, but without,
//! its `end_revision`, which is NULL until the key changes again. A deletion has the `version` 0 and ends at its own
//! revision, so it is never in effect: only watches read it. Removing old rows thus cannot bring a key back.
//!
//! | column | meaning |
//! |---|---|
//! | `id` | orders the changes within a revision |
//! | `previous_id` | the put that this change has ended, if any |
//! | `payload_bytes` | the length of the key and the value together |
//!
//! Values have a table of their own, because one long value makes every step of a scan more expensive.

use telegraft_guest::Migration;

/// One migration for each schema version, oldest first.
pub(crate) const MIGRATIONS: &[Migration] = &[Migration::new(&[
    "CREATE TABLE revisions (newest INTEGER NOT NULL, compacted INTEGER NOT NULL, pruned INTEGER NOT NULL) STRICT",
    // A new etcd accepts a compaction at revision 0, so "never compacted" is -1.
    "INSERT INTO revisions VALUES (1, -1, -1)",
    "CREATE TABLE changes (
        id INTEGER PRIMARY KEY,
        revision INTEGER NOT NULL,
        end_revision INTEGER,
        create_revision INTEGER NOT NULL,
        version INTEGER NOT NULL,
        lease INTEGER NOT NULL,
        previous_id INTEGER,
        payload_bytes INTEGER NOT NULL,
        key BLOB NOT NULL
    ) STRICT",
    "CREATE UNIQUE INDEX current_by_key ON changes (key) WHERE end_revision IS NULL",
    "CREATE INDEX current_by_lease ON changes (lease, key) WHERE end_revision IS NULL AND lease != 0",
    "CREATE INDEX changes_by_key ON changes (key, revision)",
    "CREATE INDEX changes_by_revision ON changes (revision)",
    "CREATE INDEX changes_by_end ON changes (end_revision) WHERE end_revision IS NOT NULL",
    "CREATE TABLE contents (change_id INTEGER PRIMARY KEY, value BLOB NOT NULL) STRICT",
    // Clients choose the ids, and the store refuses the largest number as a row id.
    "CREATE TABLE leases (
        id INTEGER PRIMARY KEY,
        ttl_seconds INTEGER NOT NULL,
        renewed_us INTEGER NOT NULL,
        has_ended INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID",
])];
