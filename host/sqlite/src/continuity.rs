//! The record of the breaks in a machine's service, and a guest's lookup of it. The machine owns the table, and creates
//! it when a module first imports `continuity`.

use rusqlite::Connection;
use telegraft_ports::MachineFault;

use crate::{connection::Database, errors::fault, marks::CONTINUITY_TABLE};

/// The one row of `_telegraft_continuity`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Continuity {
    /// The index of the entry that has last interrupted the service.
    pub interrupted_at: u64,
    /// When the service has resumed after that, in microseconds since the Unix epoch; `None` if it has not yet.
    pub resumed_us: Option<u64>,
    /// Grows whenever the machine's history may have gone back.
    pub generation: u64,
    /// The origin in which this generation has begun; 0 if the next entry with an origin is to begin a new one.
    pub origin: u64,
}

impl Continuity {
    /// Reads the row; `None` if the database has no such table.
    ///
    /// # Errors
    ///
    /// The errors of SQLite.
    pub fn read(conn: &Connection) -> rusqlite::Result<Option<Self>> {
        let exists = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_continuity')";
        if !conn.prepare_cached(exists)?.query_row([], |row| row.get::<_, bool>(0))? {
            return Ok(None);
        }
        let select = "SELECT interrupted_at, resumed_us, generation, origin FROM _telegraft_continuity";
        conn.prepare_cached(select)?.query_row([], |row| {
            Ok(Some(Self {
                interrupted_at: row.get::<_, i64>(0)?.cast_unsigned(),
                resumed_us: row.get::<_, Option<i64>>(1)?.map(i64::cast_unsigned),
                generation: row.get::<_, i64>(2)?.cast_unsigned(),
                origin: row.get::<_, i64>(3)?.cast_unsigned(),
            }))
        })
    }

    /// The generation that begins at this time, after the generation `previous`.
    ///
    /// A restored machine cannot know which generations its original had after the backup. Only the clock orders them.
    #[must_use]
    pub fn generation_after(previous: u64, time_us: u64) -> u64 {
        (time_us / 1_000).max(previous.saturating_add(1))
    }
}

impl Database {
    /// The record in the state that the guest's call sees. It costs no steps.
    pub fn continuity(&mut self) -> Result<Option<Continuity>, MachineFault> {
        let Self { conn, policy, read_marks, .. } = self;
        read_marks.iter_mut().for_each(|marks| marks.add(CONTINUITY_TABLE, None));
        policy.as_host(|| Continuity::read(conn)).map_err(|error| fault("cannot read the breaks in service", error))
    }
}
