//! Reads a watch's events from the history.

use telegraft_guest::{Failure, Query, params};

use crate::{
    changes::{COLUMNS, Change},
    key_range::KeyRange,
    proto::{Event, OpenWatch, event::Kind},
};

/// The number of changes after which a span takes no further revision.
const SPAN_CHANGES_MAX: u64 = 1_000;

/// What a change counts in addition to its key and value. That is more than its numbers take in a response, so that
/// a limit on bytes also bounds the SQL steps for many small events.
const CHANGE_OVERHEAD_BYTES: u64 = 128;

/// The revisions that one poll searches for a watch.
#[derive(Clone, Copy)]
pub(super) struct RevisionSpan {
    pub first_revision: i64,
    pub last_revision: i64,
    /// The number of changes of all keys in these revisions.
    pub changes: u64,
}

impl RevisionSpan {
    pub fn load(query: &Query<'_>, first_revision: i64, newest_revision: i64) -> Result<Self, Failure> {
        let sql = "SELECT revision FROM changes WHERE revision >= ?1 ORDER BY revision LIMIT 1 OFFSET ?2";
        let last_revision = query.query_value(sql, params![first_revision, SPAN_CHANGES_MAX])?;
        let last_revision = last_revision.unwrap_or(newest_revision);
        let sql = "SELECT count(*) FROM changes WHERE revision BETWEEN ?1 AND ?2";
        let (changes,) = query.query_one(sql, params![first_revision, last_revision])?;
        Ok(Self { first_revision, last_revision, changes })
    }
}

telegraft_guest::row! {
    /// An upper bound on the size of a watch's events of one revision.
    pub struct RevisionSize {
        pub revision: i64,
        pub bytes: u64,
    }
}

/// The revisions up to `last_revision` that have events for the watch, in their order. Reads no value.
pub(super) fn sizes(query: &Query<'_>, watch: &OpenWatch, last_revision: i64) -> Result<Vec<RevisionSize>, Failure> {
    let previous_bytes = if watch.wants_previous {
        "coalesce((SELECT payload_bytes + ?5 FROM changes AS previous WHERE previous.id = changes.previous_id), 0)"
    } else {
        "0"
    };
    let sql = format!(
        "SELECT revision, sum(payload_bytes + ?5 + {previous_bytes}) AS bytes FROM {} \
         GROUP BY revision ORDER BY revision",
        watched_rows(watch)
    );
    query.query_as(&sql, params![watch.key, watch.range_end, watch.next_revision, last_revision, CHANGE_OVERHEAD_BYTES])
}

/// The watch's events up to `last_revision`, in their order.
pub(super) fn load(query: &Query<'_>, watch: &OpenWatch, last_revision: i64) -> Result<Vec<Event>, Failure> {
    let sql = format!("SELECT {COLUMNS} FROM {} ORDER BY revision, id", watched_rows(watch));
    let changes: Vec<Change> =
        query.query_as(&sql, params![watch.key, watch.range_end, watch.next_revision, last_revision])?;
    let mut events = Vec::with_capacity(changes.len());
    for change in changes {
        let kind = if change.is_deletion() { Kind::Delete } else { Kind::Put };
        let prev_kv = match change.previous_id {
            Some(id) if watch.wants_previous => Some(Change::load(query, id)?.with_value(query)?),
            _ => None,
        };
        events.push(Event { r#type: kind.into(), kv: Some(change.with_value(query)?), prev_kv });
    }
    Ok(events)
}

/// What follows FROM to select the changes that the watch wants, in the revisions from ?3 to ?4.
fn watched_rows(watch: &OpenWatch) -> String {
    let keys = KeyRange::new(&watch.key, &watch.range_end).condition();
    let put_filter = if watch.wants_puts { "" } else { "AND version = 0" };
    let deletion_filter = if watch.wants_deletions { "" } else { "AND version != 0" };
    format!(
        "changes INDEXED BY changes_by_revision \
         WHERE revision BETWEEN ?3 AND ?4 AND {keys} {put_filter} {deletion_filter}"
    )
}
