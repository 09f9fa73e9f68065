//! The time and randomness of a guest's call, which SQL functions use. Both come from its log entry.
//!
//! **Time.** The current time is the entry's, in SQLite's unit, milliseconds (truncated, not
//! rounded; after the year 9999, where SQLite's calendar ends, the last millisecond of that year).
//!
//! **Randomness.** Block *n* of the stream is SHA-256 over `telegraft random`, the entry's entropy (high half, then
//! low) and *n*, each as eight little-endian bytes. `random()` takes the next eight bytes of the stream as a
//! little-endian number, `randomblob(n)` the next *n* bytes. The stream restarts with each call of a guest: an entry
//! that is applied again draws the same values. A read has entropy of its own, in its stamp as in its context.

use parking_lot::{Mutex, MutexGuard};
use rusqlite::{Connection, OpenFlags, limits::Limit, types::ValueRef};
use sha2::{Digest as _, Sha256};

use crate::{
    answer::{FunctionResult, as_function_error},
    heap::turn_off_lookaside,
};

/// The time and entropy that a guest's call takes from its entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    /// Microseconds since the Unix epoch.
    pub time_us: u64,
    /// The high half and the low half of the entropy.
    pub entropy: (u64, u64),
}

/// 9999-12-31 23:59:59.999, the last millisecond of SQLite's calendar.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Computes SQL functions from the entry's time and entropy. One per connection.
#[derive(Debug, Default)]
pub(crate) struct EntrySource {
    inner: Mutex<EntryState>,
}

#[derive(Debug, Default)]
pub(crate) struct EntryState {
    time_us: u64,
    entropy: (u64, u64),
    /// The entry's time in SQLite's format, after a function has needed it.
    now: Option<String>,
    /// Number of the next block of the random stream. `rest` has the unused bytes of the previous block.
    block: u64,
    rest: Vec<u8>,
    /// A private connection that computes dates and calls SQLite's own functions. Opened when it is first needed.
    private_connection: Option<Connection>,
}

/// The state of an entry's random stream.
pub(crate) struct RandomStream {
    block: u64,
    rest: Vec<u8>,
}

impl EntrySource {
    /// Begins a guest's call.
    pub(crate) fn begin(&self, stamp: &Stamp) {
        let Stamp { time_us, entropy } = *stamp;
        let mut inner = self.lock();
        if inner.time_us != time_us {
            inner.now = None;
        }
        inner.time_us = time_us;
        inner.entropy = entropy;
        inner.block = 0;
        inner.rest.clear();
    }

    /// Fills `out` with the next bytes of the random stream.
    pub(crate) fn fill(&self, out: &mut [u8]) {
        self.lock().fill(out);
    }

    /// The position in the random stream, which changes with each byte that is drawn.
    pub(crate) fn random_position(&self) -> (u64, usize) {
        let inner = self.lock();
        (inner.block, inner.rest.len())
    }

    pub(crate) fn random_stream(&self) -> RandomStream {
        let inner = self.lock();
        RandomStream { block: inner.block, rest: inner.rest.clone() }
    }

    /// Returns to an earlier state of this call's stream.
    pub(crate) fn restore_random_stream(&self, stream: RandomStream) {
        let mut inner = self.lock();
        inner.block = stream.block;
        inner.rest = stream.rest;
    }

    /// Locks the source, for functions that need it several times.
    pub(crate) fn lock(&self) -> MutexGuard<'_, EntryState> {
        self.inner.lock()
    }

    /// Runs a SQL statement that returns one value, on the private connection.
    pub(crate) fn compute(&self, sql: &str, arguments: &[ValueRef<'_>]) -> rusqlite::Result<FunctionResult> {
        let mut inner = self.lock();
        inner.compute(sql, arguments).map_err(as_function_error)
    }

    /// Like [`EntrySource::compute`], for a function whose result may be much longer than its arguments. A result of
    /// more than `bytes_max` bytes fails in the same way as it would in SQLite's own function.
    pub(crate) fn compute_within(
        &self,
        sql: &str,
        arguments: &[ValueRef<'_>],
        bytes_max: u64,
    ) -> rusqlite::Result<FunctionResult> {
        let mut inner = self.lock();
        inner.limit_values(i32::try_from(bytes_max).unwrap_or(i32::MAX))?;
        let answer = inner.compute(sql, arguments);
        inner.limit_values(i32::MAX)?;
        answer.map_err(as_function_error)
    }
}

impl EntryState {
    /// Fills `out` with the next bytes of the entry's random stream, which is SHA-256 of the entry's entropy and a
    /// block counter. Unused bytes of a block are kept, so the stream does not depend on the sizes of the draws.
    fn fill(&mut self, mut out: &mut [u8]) {
        while !out.is_empty() {
            if self.rest.is_empty() {
                let mut hasher = Sha256::new();
                hasher.update(b"telegraft random");
                for number in [self.entropy.0, self.entropy.1, self.block] {
                    hasher.update(number.to_le_bytes());
                }
                self.rest.extend_from_slice(&hasher.finalize());
                self.block += 1;
            }
            let n = self.rest.len().min(out.len());
            let (now, later) = out.split_at_mut(n);
            for (byte, random) in now.iter_mut().zip(self.rest.drain(..n)) {
                *byte = random;
            }
            out = later;
        }
    }

    fn connection(&mut self) -> rusqlite::Result<&Connection> {
        Ok(match &mut self.private_connection {
            Some(conn) => conn,
            none => none.insert(private_connection()?),
        })
    }

    /// Limits the bytes of a value; SQLite has a maximum of its own.
    fn limit_values(&mut self, bytes: i32) -> rusqlite::Result<()> {
        self.connection()?.set_limit(Limit::SQLITE_LIMIT_LENGTH, bytes).map(drop)
    }

    pub(crate) fn compute(&mut self, sql: &str, arguments: &[ValueRef<'_>]) -> rusqlite::Result<FunctionResult> {
        let mut statement = self.connection()?.prepare_cached(sql)?;
        for (i, argument) in arguments.iter().enumerate() {
            statement.raw_bind_parameter(i + 1, *argument)?;
        }
        let mut rows = statement.raw_query();
        let row = rows.next()?.ok_or(rusqlite::Error::QueryReturnedNoRows)?;
        row.get_ref(0).map(FunctionResult::from)
    }

    /// The entry's time, in a format that every date and time function reads with millisecond precision.
    pub(crate) fn now(&mut self) -> rusqlite::Result<String> {
        if let Some(now) = &self.now {
            return Ok(now.clone());
        }
        let ms = (self.time_us / 1000).min(TIME_MS_MAX);
        let seconds = ms as f64 / 1000.0;
        let sql = "SELECT strftime('%Y-%m-%d %H:%M:%f', ?1, 'unixepoch')";
        let now = match self.compute(sql, &[ValueRef::Real(seconds)])? {
            FunctionResult::Text(text) => String::from_utf8_lossy(&text).into_owned(),
            _ => return Err(rusqlite::Error::QueryReturnedNoRows),
        };
        Ok(self.now.insert(now).clone())
    }
}

fn private_connection() -> rusqlite::Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_MEMORY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let conn = Connection::open_with_flags(":memory:", flags)?;
    // Its long blocks count toward a write's memory, and a text that grows gets its sizes from that of its first block.
    turn_off_lookaside(&conn)?;
    conn.set_prepared_statement_cache_capacity(64);
    Ok(conn)
}
