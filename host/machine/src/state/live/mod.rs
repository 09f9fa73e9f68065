//! The tables for events and alarms, and [`EventsAndAlarms`], the part of them that is kept in memory. They are created
//! by the first entry that needs them, so a machine without events and alarms has the file and the digests that it
//! always had.

pub(crate) mod alarms;
pub(crate) mod events;

use std::sync::Arc;

use rusqlite::{Connection, params};
use telegraft_ports::MachineFault;
use telegraft_raft::Index;

use super::{
    attempts::PARKED,
    schema::{LIVE_TABLES, has_live_tables, host_sql},
};

/// Which events a machine keeps: the newest ones, as long as both values allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventWindow {
    /// Size of the events, in bytes.
    pub bytes: u64,
    /// Age of an event in the machine's time, in microseconds.
    pub age_us: u64,
}

const DAY_US: u64 = 24 * 3_600 * 1_000_000;

impl EventWindow {
    /// The window of a new machine.
    pub const DEFAULT: Self = Self { bytes: 64 << 20, age_us: DAY_US };
    /// The smallest values.
    pub const MIN: Self = Self { bytes: 4 << 10, age_us: 1_000_000 };
    /// The largest values.
    pub const MAX: Self = Self { bytes: 16 << 30, age_us: 3_650 * DAY_US };

    /// Age up to which an event is kept although the machine's data leaves no room for it, in microseconds.
    pub const UNCHARGED_US: u64 = 60_000_000;

    /// The nearest window that a machine may have.
    pub(crate) fn clamped(self) -> Self {
        let min = Self::MIN;
        let max = Self::MAX;
        Self { bytes: self.bytes.clamp(min.bytes, max.bytes), age_us: self.age_us.clamp(min.age_us, max.age_us) }
    }

    /// The size that all events may have while the oldest is `age_us` old, in bytes.
    ///
    /// Events count toward the machine's limit, so they must fit into `free_bytes`, which its data leaves of that
    /// limit. Young events are exempt, so that webhooks have time to send them even from a full machine.
    pub(crate) fn bytes_at(self, age_us: u64, free_bytes: u64) -> u64 {
        if age_us <= Self::UNCHARGED_US { self.bytes } else { self.bytes.min(free_bytes) }
    }
}

impl Default for EventWindow {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// Maximum number of tables whose changes become events.
pub const WATCHED_TABLES_MAX: usize = 64;

/// When the earliest alarm is due.
fn next_us(conn: &Connection) -> rusqlite::Result<Option<u64>> {
    let next: Option<i64> =
        conn.prepare_cached("SELECT min(due_us) FROM _telegraft_alarms")?.query_row([], |row| row.get(0))?;
    Ok(next.filter(|due_us| *due_us != PARKED).map(|due_us| due_us as u64))
}

/// A summary of a machine's alarms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AlarmSummary {
    /// Number of alarms, including the parked ones.
    pub count: u64,
    /// Number of alarms that have failed too often, and wait for an operator.
    pub parked: u64,
    /// When the earliest one is due, in microseconds since the Unix epoch.
    pub next_us: Option<u64>,
}

/// The settings and the summaries of a machine's events and alarms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventsAndAlarms {
    pub(crate) has_tables: bool,
    /// Which events are kept.
    pub window: EventWindow,
    /// The tables whose changes become events, sorted; `None` instead of none.
    pub watched: Option<Arc<[String]>>,
    /// Size of the events that are kept, in bytes.
    pub bytes_used: u64,
    /// The newest entry whose events were removed, or 0.
    pub removed_through: Index,
    /// The time of the oldest event that is kept.
    pub(crate) oldest_us: Option<u64>,
    /// The alarms.
    pub alarms: AlarmSummary,
}

impl EventsAndAlarms {
    /// Creates the tables.
    pub(crate) fn create(&mut self, conn: &Connection) -> Result<(), MachineFault> {
        host_sql("the tables for events and alarms", || conn.execute_batch(LIVE_TABLES))?;
        self.has_tables = true;
        self.write(conn)
    }

    /// Reads the settings and totals of events and alarms, or returns the defaults if the machine has no tables for
    /// them yet.
    pub(crate) fn read(conn: &Connection) -> Result<Self, MachineFault> {
        const SQL: &str = "SELECT events_bytes, events_age_us, watched, bytes_used, removed, alarms, parked, \
                           (SELECT time_us FROM _telegraft_events ORDER BY at LIMIT 1) FROM _telegraft_live";
        host_sql("the settings of events", || {
            if !has_live_tables(conn)? {
                return Ok(Self::default());
            }
            let next_us = next_us(conn)?;
            conn.prepare_cached(SQL)?.query_row([], |row| {
                let number = |column: usize| row.get::<_, i64>(column).map(|value| value as u64);
                let watched: Arc<[String]> = row.get::<_, String>(2)?.lines().map(str::to_owned).collect();
                Ok(Self {
                    has_tables: true,
                    window: EventWindow { bytes: number(0)?, age_us: number(1)? }.clamped(),
                    watched: Some(watched).filter(|tables| !tables.is_empty()),
                    bytes_used: number(3)?,
                    removed_through: number(4)?,
                    oldest_us: row.get::<_, Option<i64>>(7)?.map(|time| time as u64),
                    alarms: AlarmSummary { count: number(5)?, parked: number(6)?, next_us },
                })
            })
        })
    }

    /// Stores the settings and totals in the one row of `_telegraft_live`. The times of the oldest event and the next
    /// alarm are not stored: `read` queries them.
    pub(crate) fn write(&self, conn: &Connection) -> Result<(), MachineFault> {
        let watched = self.watched.as_deref().unwrap_or_default().join("\n");
        let AlarmSummary { count, parked, .. } = self.alarms;
        let values = params![
            self.window.bytes as i64,
            self.window.age_us as i64,
            watched,
            self.bytes_used as i64,
            self.removed_through as i64,
            count as i64,
            parked as i64,
        ];
        const SQL: &str = "INSERT OR REPLACE INTO _telegraft_live VALUES (1, ?1, ?2, ?3, ?4, ?5, ?6, ?7)";
        host_sql("the settings of events", || conn.prepare_cached(SQL)?.execute(values)).map(drop)
    }
}
