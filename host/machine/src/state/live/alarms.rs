//! The table `_telegraft_alarms`.

use rusqlite::{Connection, OptionalExtension as _, Row, params};
use telegraft_ports::MachineFault;
use telegraft_proto::v1::Alarm;

use super::{EventsAndAlarms, next_us};
use crate::state::{
    attempts::{Attempts, PARKED, to_due_column},
    schema::{has_live_tables, host_sql},
};

/// Logical bytes of an alarm in addition to its name and its payload.
const ALARM_BYTES: i64 = 32;

const COLUMNS: &str = "name, payload, at_us, failures, due_us, failure";

/// Reads an alarm from a row. The stored due time `PARKED` becomes 0, which means parked outside the database.
fn alarm_from_row(row: &Row<'_>) -> rusqlite::Result<Alarm> {
    let due_us: i64 = row.get(4)?;
    Ok(Alarm {
        name: row.get(0)?,
        payload: row.get::<_, Vec<u8>>(1)?.into(),
        at_us: row.get::<_, i64>(2)? as u64,
        failures: row.get(3)?,
        due_us: if due_us == PARKED { 0 } else { due_us as u64 },
        failure: row.get(5)?,
    })
}

/// The methods that change alarms return by how many logical bytes the machine's data has grown.
impl EventsAndAlarms {
    /// The earliest alarm that is due at this time.
    pub(crate) fn due_alarm(&self, conn: &Connection, now_us: u64) -> Result<Option<Alarm>, MachineFault> {
        if self.alarms.next_us.is_none_or(|next_us| next_us > now_us) {
            return Ok(None);
        }
        let select =
            format!("SELECT {COLUMNS} FROM _telegraft_alarms WHERE due_us <= ?1 ORDER BY due_us, name LIMIT 1");
        host_sql("alarms", || {
            conn.prepare_cached(select.as_str())?.query_row([to_due_column(now_us)], alarm_from_row).optional()
        })
    }

    /// Sets the alarm `name` for the time `at_us`, in place of an earlier one of that name.
    ///
    /// An alarm for a past time is due at `now_us`, behind those that are waiting. Otherwise an alarm that sets itself
    /// again could keep all others from firing.
    pub(crate) fn set_alarm(
        &mut self,
        conn: &Connection,
        name: &str,
        at_us: u64,
        now_us: u64,
        payload: &[u8],
    ) -> Result<i64, MachineFault> {
        let freed = self.remove_alarm(conn, name)?;
        let due_us = to_due_column(at_us.max(now_us));
        host_sql("alarms", || {
            let mut insert = conn.prepare_cached("INSERT INTO _telegraft_alarms VALUES (?1, ?2, ?3, 0, '', ?4)")?;
            insert.execute(params![name, due_us, at_us as i64, payload])
        })?;
        self.alarms.count += 1;
        let due_us = due_us as u64;
        self.alarms.next_us = Some(self.alarms.next_us.map_or(due_us, |next_us| next_us.min(due_us)));
        Ok(freed + ALARM_BYTES + (name.len() + payload.len()) as i64)
    }

    /// Removes the alarm with this name, if there is one.
    pub(crate) fn remove_alarm(&mut self, conn: &Connection, name: &str) -> Result<i64, MachineFault> {
        if self.alarms.count == 0 {
            return Ok(0);
        }
        host_sql("alarms", || {
            let mut delete =
                conn.prepare_cached("DELETE FROM _telegraft_alarms WHERE name = ?1 RETURNING due_us, length(payload)")?;
            let found =
                delete.query_row([name], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?))).optional()?;
            let Some((due_us, payload_bytes)) = found else { return Ok(0) };
            self.alarms.count -= 1;
            self.alarms.parked = self.alarms.parked.saturating_sub(u64::from(due_us == PARKED));
            if self.alarms.next_us == Some(due_us as u64) {
                self.alarms.next_us = next_us(conn)?;
            }
            Ok(-(ALARM_BYTES + name.len() as i64 + payload_bytes))
        })
    }

    /// Records that an attempt has failed.
    pub(crate) fn postpone(&mut self, conn: &Connection, name: &str, attempts: &Attempts) -> Result<(), MachineFault> {
        self.alarms.parked += u64::from(attempts.is_parked());
        self.alarms.next_us = host_sql("alarms", || {
            conn.prepare_cached(
                "UPDATE _telegraft_alarms SET due_us = ?2, failures = ?3, failure = ?4 WHERE name = ?1",
            )?
            .execute(params![name, attempts.due_us, attempts.failures, attempts.failure])?;
            next_us(conn)
        })?;
        Ok(())
    }

    /// Makes a parked alarm due at `now_us`, and resets its count of failures. Returns whether a parked alarm has this
    /// name.
    pub(crate) fn resume(&mut self, conn: &Connection, name: &str, now_us: u64) -> Result<bool, MachineFault> {
        if self.alarms.parked == 0 {
            return Ok(false);
        }
        host_sql("alarms", || {
            let changed = conn
                .prepare_cached(
                    "UPDATE _telegraft_alarms SET due_us = ?2, failures = 0 WHERE name = ?1 AND due_us = ?3",
                )?
                .execute(params![name, to_due_column(now_us), PARKED])?;
            self.alarms.parked -= changed.min(1) as u64;
            self.alarms.next_us = next_us(conn)?;
            Ok(changed > 0)
        })
    }

    /// Replaces all alarms by those of the database `kept`.
    pub(crate) fn replace_alarms(&mut self, conn: &Connection, kept: &Connection) -> Result<(), MachineFault> {
        if !self.has_tables {
            return Ok(());
        }
        self.alarms = EventsAndAlarms::read(kept)?.alarms;
        host_sql("alarms", || {
            conn.execute_batch("DELETE FROM _telegraft_alarms")?;
            if !has_live_tables(kept)? {
                return Ok(());
            }
            let mut insert = conn.prepare("INSERT INTO _telegraft_alarms VALUES (?1, ?2, ?3, ?4, ?5, ?6)")?;
            let mut select = kept.prepare("SELECT * FROM _telegraft_alarms")?;
            let mut rows = select.query([])?;
            while let Some(row) = rows.next()? {
                let values = (0..6).map(|column| row.get::<_, rusqlite::types::Value>(column));
                insert.execute(rusqlite::params_from_iter(values.collect::<rusqlite::Result<Vec<_>>>()?))?;
            }
            Ok(())
        })
    }

    /// Lists at most `limit` alarms in the order in which they are due, the parked ones last.
    pub(crate) fn list_alarms(
        &self,
        conn: &Connection,
        after: &AlarmKey,
        limit: usize,
    ) -> Result<Vec<Alarm>, MachineFault> {
        if self.alarms.count == 0 {
            return Ok(Vec::new());
        }
        let select = format!(
            "SELECT {COLUMNS} FROM _telegraft_alarms WHERE (due_us, name) > (?1, ?2) ORDER BY due_us, name LIMIT ?3"
        );
        let due_us = after.due_us.map_or(PARKED, to_due_column);
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        host_sql("alarms", || {
            conn.prepare_cached(select.as_str())?
                .query_map(params![due_us, after.name, limit], alarm_from_row)?
                .collect()
        })
    }
}

/// A place in the list of alarms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlarmKey {
    /// When the alarm is due; `None` if it is parked.
    pub due_us: Option<u64>,
    /// Its name.
    pub name: String,
}

impl AlarmKey {
    /// The place before all alarms.
    pub const FIRST: Self = Self { due_us: Some(0), name: String::new() };
    /// The place before the parked alarms.
    pub const FIRST_PARKED: Self = Self { due_us: None, name: String::new() };

    /// The place of a listed alarm.
    #[must_use]
    pub fn of(alarm: &Alarm) -> Self {
        Self { due_us: Some(alarm.due_us).filter(|due_us| *due_us > 0), name: alarm.name.clone() }
    }
}
