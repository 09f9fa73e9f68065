//! The tables for calls, and [`Calls`], the part of them that is kept in memory. They are created by the first entry
//! that needs them, so a machine without calls has the file and the digests that it always had.
//!
//! A machine's *origin* names its log: its cluster and its group. A restored machine has a new origin, and is *held*:
//! it sends no calls until an operator *releases* it, because its original may have sent them already.
//! [`crate::sending`] explains streams, routes and deliveries.
//!
//! | file | owns |
//! |---|---|
//! | `pending` | the module's calls without a result, their keys and their streams |
//! | `names` | the names by which the module cancels calls |
//! | `parts` | which part of a response a handler may get next |
//! | `results` | the results that their handlers have not taken yet |
//! | `rollback_hold` | the hold after a rollback that has made ended calls pending again |
//! | `routes` | to which machine each stream is sent |
//! | `inbox` | the streams of other machines, and the outcomes that are kept for them |
//! | `peers` | which machines send these streams, and which have answered its own |
//! | `ledger` | how far all streams have come, for a restore |
//! | `list` | the calls that an operator selects |
//!
//! The methods that add or remove rows return by how many logical bytes the machine's data has grown.

pub(crate) mod inbox;
pub(crate) mod ledger;
pub(crate) mod list;
pub(crate) mod names;
pub(crate) mod parts;
pub(crate) mod peers;
pub(crate) mod pending;
pub(crate) mod results;
mod rollback_hold;
pub(crate) mod routes;

use prost::Message;
use rusqlite::{Connection, OptionalExtension as _, Row, types::Type};
use telegraft_ports::MachineFault;

use super::{
    attempts::PARKED,
    schema::{
        CALL_TABLES, Meta, has_call_names_table, has_call_tables, has_peer_tables, has_rollback_hold_table, host_sql,
    },
};

/// Maximum number of a machine's calls that are pending, or whose results wait. Its leader keeps a few hundred bytes
/// for each.
pub const CALLS_MAX: u64 = 250_000;

/// Logical bytes of a row in addition to its messages.
const ROW_BYTES: i64 = 64;

/// A summary of a machine's calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallTotals {
    /// Number of calls without a result.
    pub pending: u64,
    /// When the oldest of them was made, in microseconds since the Unix epoch.
    pub oldest_us: Option<u64>,
    /// Number of results that their handlers have not taken yet, including the parked ones.
    pub results: u64,
    /// Number of results whose handlers have failed too often.
    pub parked: u64,
    /// When the earliest result is due, in microseconds since the Unix epoch.
    pub next_us: Option<u64>,
    /// The origin of the machine's first call, or 0.
    pub first_origin: u64,
    /// The origin of the newest release, or the mark of a restore after it, or 0.
    pub released_origin: u64,
    /// Whether a rollback has made ended calls pending again, and no release has followed.
    pub is_held_by_rollback: bool,
}

/// The totals and the origins of a machine's calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Calls {
    pub has_tables: bool,
    pub has_peer_tables: bool,
    pub has_name_index: bool,
    pub totals: CallTotals,
    /// The number of the newest call, or 0.
    last_id: u64,
    /// The origin of the newest entry that has made, canceled or released calls.
    origin: u64,
    /// The streams of new calls are derived from this. It changes with the origin, because the machine from which this
    /// one was restored may have used the same numbers for other calls.
    seed: u64,
    /// The calls up to this one may have been sent in a history that this machine does not have.
    pub inherited_through: u64,
    /// Logical bytes of the outcomes that are kept for other machines.
    reply_bytes: u64,
}

impl Calls {
    /// Creates the tables.
    pub(crate) fn create(&mut self, conn: &Connection) -> Result<(), MachineFault> {
        host_sql("the tables for calls", || conn.execute_batch(CALL_TABLES))?;
        self.has_tables = true;
        self.write(conn)
    }

    /// Reads the totals of a machine's outgoing calls from the database, or returns the defaults if it has no tables of
    /// calls yet.
    pub(crate) fn read(conn: &Connection) -> Result<Self, MachineFault> {
        host_sql("the totals of calls", || {
            if !has_call_tables(conn)? {
                return Ok(Self::default());
            }
            let oldest_us = oldest_us(conn)?;
            let next_us = next_us(conn)?;
            let has_peer_tables = has_peer_tables(conn)?;
            let has_name_index = has_call_names_table(conn)?;
            let is_held_by_rollback = has_rollback_hold_table(conn)?
                && conn.prepare_cached("SELECT 1 FROM _telegraft_rollback_hold")?.exists([])?;
            conn.prepare_cached("SELECT * FROM _telegraft_outbox")?.query_row([], |row| {
                let at = |column| u64_at(row, column);
                let first_origin = at(3)?;
                let released_origin = at(4)?;
                let pending = at(7)?;
                let results = at(8)?;
                let parked = at(9)?;
                Ok(Self {
                    has_tables: true,
                    has_peer_tables,
                    has_name_index,
                    totals: CallTotals {
                        pending,
                        oldest_us,
                        results,
                        parked,
                        next_us,
                        first_origin,
                        released_origin,
                        is_held_by_rollback,
                    },
                    last_id: at(1)?,
                    origin: at(2)?,
                    seed: at(5)?,
                    inherited_through: at(6)?,
                    reply_bytes: at(10)?,
                })
            })
        })
    }

    /// Stores the totals in the one row of `_telegraft_outbox`, which must exist as a table. `oldest_us` and `next_us`
    /// are not stored: `read` queries them.
    pub(crate) fn write(&self, conn: &Connection) -> Result<(), MachineFault> {
        let Self { last_id, origin, seed, inherited_through, reply_bytes, .. } = *self;
        let CallTotals { pending, results, parked, first_origin, released_origin, .. } = self.totals;
        let values = [
            last_id,
            origin,
            first_origin,
            released_origin,
            seed,
            inherited_through,
            pending,
            results,
            parked,
            reply_bytes,
        ];
        const SQL: &str =
            "INSERT OR REPLACE INTO _telegraft_outbox VALUES (1, ?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10)";
        host_sql("the totals of calls", || conn.prepare_cached(SQL)?.execute(values.map(u64::cast_signed))).map(drop)
    }

    /// Takes note of the origin of the open entry, which makes, cancels or releases calls. An `origin` of 0 means that
    /// the entry has none, and stands for the same as before.
    ///
    /// At the first call, and whenever the origin changes because the machine was restored, new calls get new streams,
    /// and all earlier calls count as possibly sent.
    pub(crate) fn adopt_origin(&mut self, origin: u64, meta: &Meta) {
        if self.seed != 0 && [0, self.origin].contains(&origin) {
            return;
        }
        self.seed = derive_bits("telegraft seed of streams", meta, origin)[0].max(1);
        self.origin = origin;
        self.inherited_through = self.last_id;
        if self.totals.first_origin == 0 {
            self.totals.first_origin = origin;
        }
    }

    /// Lets the machine send while it has the origin of the open entry.
    pub(crate) fn release(&mut self, conn: &Connection, origin: u64, meta: &Meta) -> Result<(), MachineFault> {
        self.adopt_origin(origin, meta);
        self.totals.released_origin = origin;
        self.end_rollback_hold(conn)
    }

    /// For a rollback, replaces the module's pending calls and their results by those of the database `kept`. Numbers,
    /// routes and the streams of other machines stay, because other machines remember them too.
    ///
    /// Returns by how many logical bytes the outcomes that are stored for other machines exceed those in `kept`.
    pub(crate) fn replace_calls(&mut self, conn: &Connection, kept: &Connection) -> Result<i64, MachineFault> {
        if !self.has_tables {
            return Ok(0);
        }
        let before = Self::read(kept)?;
        let CallTotals { first_origin, released_origin, is_held_by_rollback, .. } = self.totals;
        self.totals = CallTotals { first_origin, released_origin, is_held_by_rollback, ..before.totals };
        self.inherited_through = self.last_id;
        for (table, columns) in [("_telegraft_calls", 6), ("_telegraft_results", 7)] {
            host_sql("calls", || {
                conn.execute_batch(format!("DELETE FROM {table}"))?;
                if before.has_tables { copy_rows(kept, conn, table, columns) } else { Ok(()) }
            })?;
        }
        self.rebuild_name_index(conn)?;
        Ok(self.reply_bytes.cast_signed() - before.reply_bytes.cast_signed())
    }
}

/// Inserts all rows of `table` in `from` into the table of that name in `to`. Both have `columns` columns.
fn copy_rows(from: &Connection, to: &Connection, table: &str, columns: usize) -> rusqlite::Result<()> {
    let mut insert = to.prepare(format!("INSERT INTO {table} VALUES ({})", vec!["?"; columns].join(", ")))?;
    let mut select = from.prepare(format!("SELECT * FROM {table}"))?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let values = (0..columns).map(|column| row.get::<_, rusqlite::types::Value>(column));
        insert.execute(rusqlite::params_from_iter(values.collect::<rusqlite::Result<Vec<_>>>()?))?;
    }
    Ok(())
}

/// 128 bits that follow from the open entry and `number`, and do not reveal its entropy.
fn derive_bits(purpose: &str, meta: &Meta, number: u64) -> [u64; 2] {
    hash_128(purpose, &[meta.entropy.0, meta.entropy.1, meta.applied, number].map(u64::to_le_bytes).concat())
}

/// The first 128 bits of the BLAKE3 hash of `purpose` and `material`.
fn hash_128(purpose: &str, material: &[u8]) -> [u64; 2] {
    let mut halves = [[0; 8]; 2];
    blake3::Hasher::new().update(purpose.as_bytes()).update(material).finalize_xof().fill(halves.as_flattened_mut());
    halves.map(u64::from_le_bytes)
}

/// When the oldest pending call was made; `None` if none is pending.
fn oldest_us(conn: &Connection) -> rusqlite::Result<Option<u64>> {
    let mut select = conn.prepare_cached("SELECT time_us FROM _telegraft_calls ORDER BY id LIMIT 1")?;
    select.query_row([], |row| u64_at(row, 0)).optional()
}

/// When the earliest stored result is due; `None` if there is none that is not parked.
fn next_us(conn: &Connection) -> rusqlite::Result<Option<u64>> {
    let next: Option<i64> =
        conn.prepare_cached("SELECT min(due_us) FROM _telegraft_results")?.query_row([], |row| row.get(0))?;
    Ok(next.filter(|due_us| *due_us != PARKED).map(i64::cast_unsigned))
}

fn u64_at(row: &Row<'_>, column: usize) -> rusqlite::Result<u64> {
    row.get(column).map(i64::cast_unsigned)
}

fn message_at<M: Message + Default>(row: &Row<'_>, column: usize) -> rusqlite::Result<M> {
    M::decode(row.get_ref(column)?.as_blob()?)
        .map_err(|e| rusqlite::Error::FromSqlConversionFailure(column, Type::Blob, e.into()))
}
