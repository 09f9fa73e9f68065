//! Guards writes against late retries, by the time of their first attempts (docs/clients/errors.md).
//!
//! A session is forgotten after some number of entries, and a retry would then be applied again. So the machine
//! remembers, for each *block* of entries, the newest first attempt among its guarded writes. Once a block is
//! forgotten, any write whose first attempt is not later than that may be a retry, and is refused. This compares only
//! clients' clocks with each other, so a clock that is behind cannot cause a second application.
//!
//! The table is created by the first guarded write.

use rusqlite::{Connection, params};
use telegraft_ports::{Cause, MachineFault};

use super::{
    files::EntryStamp,
    schema::{FIRST_ATTEMPTS_TABLE, has_first_attempts_table, host_sql},
};

/// How far a first attempt may be ahead of the machine's time, in milliseconds. Without a limit, one client with a
/// wrong clock would have all later writes refused.
pub(super) const AHEAD_MS_MAX: u64 = 2_000;

/// Number of blocks in the entries that a session lasts. A block counts as forgotten when its first entry is.
const BLOCKS: u64 = 16;

/// What a guard against late retries has decided.
pub(crate) enum Admission {
    /// The write may be applied, and is recorded.
    Admitted {
        /// Whether the guard's tables were created for it.
        is_first: bool,
    },
    /// It must not be applied.
    Refused(Cause),
}

/// Number of entries in a block, if sessions last for `session_entries`.
pub(super) fn block_entries(session_entries: u64) -> u64 {
    (session_entries / BLOCKS).max(1)
}

/// Decides about a guarded write for which no session has an answer. `session_entries` is how long sessions last.
pub(crate) fn admit(
    conn: &Connection,
    entry: EntryStamp,
    session_entries: u64,
    first_attempt_ms: u64,
) -> Result<Admission, MachineFault> {
    let ahead_ms = first_attempt_ms.saturating_sub(entry.time_us / 1_000);
    if ahead_ms > AHEAD_MS_MAX {
        return Ok(Admission::Refused(Cause::AttemptInFuture { ahead_ms }));
    }
    let first_attempt_ms = first_attempt_ms.cast_signed();
    let oldest_remembered = entry.index.saturating_sub(session_entries).cast_signed();
    let block_entries = block_entries(session_entries);
    let block_start = (entry.index - entry.index % block_entries).cast_signed();
    host_sql("the first attempts of writes", || {
        let is_first = !has_first_attempts_table(conn)?;
        if is_first {
            conn.execute_batch(FIRST_ATTEMPTS_TABLE)?;
        }
        let forgotten_ms = newest_forgotten_ms(conn, oldest_remembered)?;
        if forgotten_ms.is_some_and(|forgotten_ms| first_attempt_ms <= forgotten_ms) {
            return Ok(Admission::Refused(Cause::AttemptTooOld));
        }
        conn.prepare_cached(
            "INSERT INTO _telegraft_first_attempts VALUES (?1, ?2) \
             ON CONFLICT DO UPDATE SET newest_ms = ?2 WHERE newest_ms < ?2",
        )?
        .execute(params![block_start, first_attempt_ms])?;
        // Of the forgotten blocks, only the one with the newest attempt still decides anything.
        conn.prepare_cached("DELETE FROM _telegraft_first_attempts WHERE start < ?1 AND newest_ms < ?2")?
            .execute(params![oldest_remembered, forgotten_ms])?;
        Ok(Admission::Admitted { is_first })
    })
}

/// Whether a write with this first attempt may have been applied before the entry `oldest_remembered`. Only reads.
/// False for a write without that time, which is 0.
pub(crate) fn may_be_forgotten(
    conn: &Connection,
    oldest_remembered: u64,
    first_attempt_ms: u64,
) -> Result<bool, MachineFault> {
    host_sql("the first attempts of writes", || {
        if first_attempt_ms == 0 || !has_first_attempts_table(conn)? {
            return Ok(false);
        }
        let forgotten_ms = newest_forgotten_ms(conn, oldest_remembered.cast_signed())?;
        Ok(forgotten_ms.is_some_and(|forgotten_ms| first_attempt_ms <= forgotten_ms.cast_unsigned()))
    })
}

/// The newest first attempt of the forgotten blocks; `None` if there is no such block.
fn newest_forgotten_ms(conn: &Connection, oldest_remembered: i64) -> rusqlite::Result<Option<i64>> {
    conn.prepare_cached("SELECT max(newest_ms) FROM _telegraft_first_attempts WHERE start < ?1")?
        .query_row([oldest_remembered], |row| row.get(0))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn no_forgotten_write_is_admitted_again_and_the_table_stays_small() {
        const SESSION_ENTRIES: u64 = 64;
        let conn = Connection::open_in_memory().unwrap();
        let mut random = StdRng::seed_from_u64(7);
        let mut admitted: BTreeMap<u64, u64> = BTreeMap::new();
        let is_admitted = |index: u64, first_attempt_ms: u64| {
            let entry = EntryStamp { index, time_us: (10_000 + index * 100) * 1_000 };
            matches!(admit(&conn, entry, SESSION_ENTRIES, first_attempt_ms).unwrap(), Admission::Admitted { .. })
        };
        for index in 1..2_000 {
            let skew_ms = random.random_range(0..4_000);
            let first_attempt_ms = 8_000 + index * 100 + skew_ms;
            assert!(is_admitted(index, first_attempt_ms), "a first attempt is refused at {index}");
            admitted.insert(index, first_attempt_ms);
            let mut forgotten = admitted.range(..index.saturating_sub(SESSION_ENTRIES)).rev().take(8);
            assert!(forgotten.all(|(_, first_attempt_ms)| !is_admitted(index, *first_attempt_ms)), "at {index}");
        }
        let rows: i64 = conn.query_row("SELECT count(*) FROM _telegraft_first_attempts", [], |row| row.get(0)).unwrap();
        assert!(rows <= 20, "{rows} rows");
    }
}
