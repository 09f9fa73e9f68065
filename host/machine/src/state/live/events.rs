//! The table `_telegraft_events`: one row for each entry that has events, appended at its end and removed at its
//! beginning.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use rusqlite::{Connection, OptionalExtension as _, params};
use telegraft_ports::{FaultKind, MachineFault};
use telegraft_proto::internal::{StoredEvent, StoredEvents};
use telegraft_raft::Index;

use super::{EventWindow, EventsAndAlarms};
use crate::state::schema::host_sql;

/// Bytes that a row counts in addition to its events.
const ROW_BYTES: u64 = 16;
/// A window that is exceeded is shortened by a further 1/16, so that few entries have to do it.
const SLACK_DIVISOR: u64 = 16;
/// Maximum of that part, in bytes.
const SLACK_BYTES_MAX: u64 = 256 << 10;
/// Number of rows after which an entry stops removing, once it has made room for its own events. The next entries
/// continue.
const REMOVED_MAX: usize = 4_096;

/// The events of one entry. The number of each is its place in the list.
#[derive(Clone, Debug, PartialEq)]
pub struct EntryEvents {
    /// The entry's index.
    pub index: Index,
    /// The entry's time, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// Its events.
    pub events: Vec<StoredEvent>,
}

/// A part of the log, with all events that it has.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EventRange {
    /// The entry before the first one of this part.
    pub after: Index,
    /// The last entry of this part.
    pub through: Index,
    /// The entries that have events, in their order.
    pub entries: Vec<Arc<EntryEvents>>,
}

impl EventsAndAlarms {
    /// Stores the events of an entry.
    pub(crate) fn append_events(
        &mut self,
        conn: &Connection,
        index: Index,
        time_us: u64,
        events: Vec<StoredEvent>,
    ) -> Result<EntryEvents, MachineFault> {
        let stored = StoredEvents { events };
        let body = stored.encode_to_vec();
        host_sql("events", || {
            let mut insert = conn.prepare_cached("INSERT OR REPLACE INTO _telegraft_events VALUES (?1, ?2, ?3)")?;
            insert.execute(params![index as i64, time_us as i64, body])
        })?;
        self.bytes_used = self.bytes_used.saturating_add(ROW_BYTES + body.len() as u64);
        self.oldest_us.get_or_insert(time_us);
        Ok(EntryEvents { index, time_us, events: stored.events })
    }

    /// Removes all events, and lets no subscription resume from before the end of the entry `index`.
    pub(crate) fn clear_events(&mut self, conn: &Connection, index: Index) -> Result<(), MachineFault> {
        if self.has_tables {
            host_sql("events", || conn.execute_batch("DELETE FROM _telegraft_events"))?;
            self.bytes_used = 0;
            self.removed_through = index;
            self.oldest_us = None;
        }
        Ok(())
    }

    /// Whether old events must be removed at the time `now_us`. `free_bytes` is what the machine's data leaves of its
    /// limit. The ages get a slack of 1/16, so that a removal finds a batch of events, and not one in each entry.
    pub(crate) fn exceeds_window(&self, now_us: u64, free_bytes: u64) -> bool {
        self.oldest_us.map(|time| now_us.saturating_sub(time)).is_some_and(|age_us| {
            let bytes =
                self.window.bytes_at(age_us.saturating_sub(EventWindow::UNCHARGED_US / SLACK_DIVISOR), free_bytes);
            self.bytes_used > bytes || age_us > self.window.age_us + self.window.age_us / SLACK_DIVISOR
        })
    }

    /// Removes the oldest events, until the others fit into the window with some slack. `bytes_before` is the size of
    /// all events before the open entry: once the size is back to that, the entry stops after [`REMOVED_MAX`] rows.
    pub(crate) fn trim_events(
        &mut self,
        conn: &Connection,
        now_us: u64,
        free_bytes: u64,
        bytes_before: u64,
    ) -> Result<(), MachineFault> {
        host_sql("events", || {
            let mut oldest =
                conn.prepare_cached("SELECT at, time_us, length(body) FROM _telegraft_events ORDER BY at")?;
            let mut rows = oldest.query([])?;
            for count in 0.. {
                let row = rows.next()?;
                self.oldest_us = row.map(|row| row.get::<_, i64>(1)).transpose()?.map(|time| time as u64);
                let (Some(row), Some(time_us)) = (row, self.oldest_us) else { break };
                let age_us = now_us.saturating_sub(time_us);
                let bytes = self.window.bytes_at(age_us, free_bytes);
                let fits = self.bytes_used <= bytes - (bytes / SLACK_DIVISOR).min(SLACK_BYTES_MAX);
                if (fits && age_us <= self.window.age_us) || (count >= REMOVED_MAX && self.bytes_used <= bytes_before) {
                    break;
                }
                self.removed_through = row.get::<_, i64>(0)? as u64;
                self.bytes_used = self.bytes_used.saturating_sub(ROW_BYTES + row.get::<_, i64>(2)?.unsigned_abs());
            }
            drop(rows);
            conn.prepare_cached("DELETE FROM _telegraft_events WHERE at <= ?1")?
                .execute([self.removed_through as i64])
                .map(drop)
        })
    }
}

/// The newest entry with events from before a time; 0 if there is none.
pub(crate) fn last_before(conn: &Connection, time_us: u64) -> Result<Index, MachineFault> {
    host_sql("events", || {
        let select = "SELECT at FROM _telegraft_events WHERE time_us < ?1 ORDER BY at DESC LIMIT 1";
        let found =
            conn.query_row(select, [i64::try_from(time_us).unwrap_or(i64::MAX)], |row| row.get(0)).optional()?;
        Ok(found.map_or(0, i64::cast_unsigned))
    })
}

/// Reads the events after an entry, in a state that has applied the entry `applied`. Ends with the entry at which they
/// reach `bytes_max`.
pub(crate) fn read(
    conn: &Connection,
    after: Index,
    applied: Index,
    bytes_max: usize,
) -> Result<EventRange, MachineFault> {
    let mut range = EventRange { after, through: applied.max(after), entries: Vec::new() };
    let rows = host_sql("events", || {
        let mut select =
            conn.prepare_cached("SELECT at, time_us, body FROM _telegraft_events WHERE at > ?1 ORDER BY at")?;
        let mut rows = select.query([i64::try_from(after).unwrap_or(i64::MAX)])?;
        let mut found = Vec::new();
        let mut bytes = 0;
        while let Some(row) = rows.next()? {
            let index = row.get::<_, i64>(0)?;
            let time_us = row.get::<_, i64>(1)?;
            let body = row.get::<_, Vec<u8>>(2)?;
            bytes += body.len();
            found.push((index as u64, time_us as u64, Bytes::from(body)));
            if bytes >= bytes_max {
                range.through = index as u64;
                break;
            }
        }
        Ok(found)
    })?;
    for (index, time_us, body) in rows {
        let damaged = |error| {
            MachineFault::new(format!("the events of entry {index} are damaged"))
                .with_kind(FaultKind::Damaged)
                .caused_by(error)
        };
        let events = StoredEvents::decode(body).map_err(damaged)?.events;
        range.entries.push(Arc::new(EntryEvents { index, time_us, events }));
    }
    Ok(range)
}
