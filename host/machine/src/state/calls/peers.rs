//! The tables `_telegraft_senders` and `_telegraft_answers`: the machines at the other ends of streams. No entry reads
//! them. They let a restore compare machines that were saved at different moments.

use rusqlite::Connection;
use telegraft_ports::MachineFault;

use super::Calls;
use crate::state::schema::{PEER_TABLES, host_sql};

/// The origin of a machine as one number: the beginning of its cluster's id, and its group. 0 for a text that is no
/// origin.
#[must_use]
pub fn origin_id(origin: &str) -> u64 {
    let parts = origin
        .split_once('.')
        .and_then(|(cluster, group)| Some((u32::from_str_radix(cluster, 16).ok()?, group.parse::<u32>().ok()?)));
    parts.map_or(0, |(cluster, group)| u64::from(cluster) << 32 | u64::from(group))
}

/// The [`origin_id`] of `group` in the same cluster as the machine whose origin id is `beside`.
#[must_use]
pub fn origin_in_same_cluster(beside: u64, group: u64) -> u64 {
    beside >> 32 << 32 | group & u64::from(u32::MAX)
}

impl Calls {
    /// Creates the tables.
    pub(crate) fn create_peer_tables(&mut self, conn: &Connection) -> Result<(), MachineFault> {
        self.has_peer_tables = true;
        host_sql("the tables for calls", || conn.execute_batch(PEER_TABLES))
    }

    /// Notes which machine sends a stream.
    pub(crate) fn note_sender(conn: &Connection, stream: u64, origin: u64) -> Result<(), MachineFault> {
        const SQL: &str =
            "INSERT INTO _telegraft_senders VALUES (?1, ?2) ON CONFLICT DO UPDATE SET origin = ?2 WHERE origin <> ?2";
        host_sql("senders", || conn.prepare_cached(SQL)?.execute([stream, origin].map(u64::cast_signed))).map(drop)
    }

    /// Notes that a machine has answered a call of a stream.
    pub(crate) fn note_answer(conn: &Connection, stream: u64, origin: u64, id: u64) -> Result<(), MachineFault> {
        const SQL: &str =
            "INSERT INTO _telegraft_answers VALUES (?1, ?2, ?3) ON CONFLICT DO UPDATE SET last_id = max(last_id, ?3)";
        host_sql("answers", || conn.prepare_cached(SQL)?.execute([stream, origin, id].map(u64::cast_signed))).map(drop)
    }
}
