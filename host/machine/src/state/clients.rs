//! Guards writes that have only a session against late retries, by their request ids (docs/clients/errors.md).
//!
//! A session is forgotten after some number of entries, and a retry would then be applied again. So the machine
//! *tracks* each client of such writes: it keeps the client's highest forgotten request id, and refuses ids up to it.
//! A client is tracked until a day after its last write, and never dropped earlier. If there is no room for another
//! client, its write is refused.
//!
//! A row of `_telegraft_clients` has these columns:
//!
//! | column | content |
//! |---|---|
//! | `session` | the first 16 bytes of the BLAKE3 of the session's name |
//! | `caller` | the first 16 bytes of the BLAKE3 of the caller's part of that name |
//! | `time_us` | the machine's time at the client's last write |
//! | `requests` | the highest forgotten request id, then each [`Block`] as its start and its highest id, the oldest first. Each number has eight little-endian bytes |
//!
//! `_telegraft_client_totals` counts the clients of each caller, and under an empty `caller` all of them. The first
//! tracked write creates both tables. Only tracked writes change them, so the ends of transactions decide nothing.

use std::collections::BTreeMap;

use rusqlite::{Connection, OptionalExtension as _, params};
use telegraft_ports::{Cause, MachineFault};
use telegraft_raft::Index;

use super::{
    files::EntryStamp,
    first_attempts::{AHEAD_MS_MAX, Admission, block_entries},
    schema::{CLIENT_TABLES, host_sql},
    sessions::SessionRequest,
};

/// How long a client is tracked after its last write, in microseconds. Decides results.
const TRACKED_US: u64 = 24 * 60 * 60 * 1_000_000;

/// Number of expired clients that a new client removes, unless it needs more room. Decides results.
const REMOVED_CLIENTS_MAX: i64 = 256;

/// The `caller` of the total of all callers.
const ALL_CALLERS: &[u8] = &[];

/// The key of a session or of a caller.
type Key = [u8; 16];

/// The limits of tracking. They decide results.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TrackingLimits {
    /// Number of entries for which sessions last.
    session_entries: u64,
    clients_max: u64,
    /// Anonymous callers count as one.
    clients_of_caller_max: u64,
}

impl TrackingLimits {
    pub(crate) fn new(session_entries: u64) -> Self {
        Self { session_entries, clients_max: 500_000, clients_of_caller_max: 100_000 }
    }
}

/// A client's writes in a range of entries. All of them count as forgotten when the first one is.
#[derive(Clone, Copy, Debug)]
struct Block {
    /// The index of the first write.
    start: Index,
    highest_request: u64,
}

/// What the machine knows of a client's request ids.
#[derive(Debug, Default)]
struct RequestIds {
    /// 0 if none is forgotten. A request's id is greater than 0.
    highest_forgotten: u64,
    /// The oldest first.
    blocks: Vec<Block>,
}

impl RequestIds {
    fn decode(bytes: &[u8]) -> Self {
        let mut numbers = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        let mut ids = Self { highest_forgotten: numbers.next().unwrap_or_default(), blocks: Vec::new() };
        while let (Some(start), Some(highest_request)) = (numbers.next(), numbers.next()) {
            ids.blocks.push(Block { start, highest_request });
        }
        ids
    }

    fn encode(&self) -> Vec<u8> {
        let blocks = self.blocks.iter().flat_map(|block| [block.start, block.highest_request]);
        std::iter::once(self.highest_forgotten).chain(blocks).flat_map(u64::to_le_bytes).collect()
    }

    fn forget_before(&mut self, oldest_remembered: Index) {
        for block in self.blocks.extract_if(.., |block| block.start < oldest_remembered) {
            self.highest_forgotten = self.highest_forgotten.max(block.highest_request);
        }
    }

    /// The refusal of a request that may be forgotten.
    fn refusal_of(&self, request: u64) -> Option<Cause> {
        let highest = self.highest_forgotten;
        (request <= highest).then_some(Cause::RequestForgotten { request, highest })
    }

    fn add(&mut self, index: Index, request: u64, block_entries: u64) {
        match self.blocks.last_mut() {
            Some(newest) if index.saturating_sub(newest.start) < block_entries => {
                newest.highest_request = newest.highest_request.max(request);
            }
            _ => self.blocks.push(Block { start: index, highest_request: request }),
        }
    }
}

/// Decides about a tracked write for which no session has an answer.
pub(crate) fn admit(
    conn: &Connection,
    entry: EntryStamp,
    limits: TrackingLimits,
    request: &SessionRequest<'_>,
) -> Result<Admission, MachineFault> {
    host_sql("the tracked clients", || {
        let is_first = !has_tables(conn)?;
        if is_first {
            conn.execute_batch(CLIENT_TABLES)?;
        }
        let session = key_of(request.session());
        let refusal = match read_request_ids(conn, &session, oldest_tracked_us(entry.time_us))? {
            Some(ids) => record_write(conn, entry, limits, request, &session, ids)?,
            None => add_client(conn, entry, limits, request, &session)?,
        };
        Ok(refusal.map_or(Admission::Admitted { is_first }, Admission::Refused))
    })
}

/// Why a write that is not recorded here may be a late retry of one that was. Only reads. `first_attempt_ms` is the
/// time of the write's first attempt, or 0.
///
/// A write that was first attempted after the client's last tracked write is no retry of one, so it may have any id.
pub(crate) fn forgotten_request(
    conn: &Connection,
    entry: EntryStamp,
    session_entries: u64,
    request: &SessionRequest<'_>,
    first_attempt_ms: u64,
) -> Result<Option<Cause>, MachineFault> {
    host_sql("the tracked clients", || {
        if !has_tables(conn)? {
            return Ok(None);
        }
        let earliest_attempt_us = time_column(first_attempt_ms.saturating_sub(AHEAD_MS_MAX).saturating_mul(1_000));
        let since_us = oldest_tracked_us(entry.time_us).max(earliest_attempt_us);
        let mut ids = read_request_ids(conn, &key_of(request.session()), since_us)?.unwrap_or_default();
        ids.forget_before(entry.index.saturating_sub(session_entries));
        Ok(ids.refusal_of(request.number()))
    })
}

/// Looks only at the schema in memory, so it is cheap enough for each write.
fn has_tables(conn: &Connection) -> rusqlite::Result<bool> {
    conn.table_exists(Some(c"main"), c"_telegraft_clients")
}

fn key_of(name: &str) -> Key {
    let mut key = Key::default();
    key.copy_from_slice(blake3::hash(name.as_bytes()).as_bytes().split_at(size_of::<Key>()).0);
    key
}

/// The request ids of a client; `None` if it has no row. A row whose last write is before `since_us` has no ids.
fn read_request_ids(conn: &Connection, session: &Key, since_us: i64) -> rusqlite::Result<Option<RequestIds>> {
    let mut select = conn.prepare_cached("SELECT time_us, requests FROM _telegraft_clients WHERE session = ?1")?;
    let row = select.query_row([session], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, Vec<u8>>(1)?))).optional()?;
    Ok(row.map(|(time_us, ids)| if time_us < since_us { RequestIds::default() } else { RequestIds::decode(&ids) }))
}

/// The earliest time of a last write with which a client is still tracked.
fn oldest_tracked_us(now_us: u64) -> i64 {
    time_column(now_us.saturating_sub(TRACKED_US))
}

fn time_column(time_us: u64) -> i64 {
    i64::try_from(time_us).unwrap_or(i64::MAX)
}

/// Records the write of a client that has a row, or returns why it is refused.
fn record_write(
    conn: &Connection,
    entry: EntryStamp,
    limits: TrackingLimits,
    request: &SessionRequest<'_>,
    session: &Key,
    mut ids: RequestIds,
) -> rusqlite::Result<Option<Cause>> {
    ids.forget_before(entry.index.saturating_sub(limits.session_entries));
    if let Some(cause) = ids.refusal_of(request.number()) {
        return Ok(Some(cause));
    }
    ids.add(entry.index, request.number(), block_entries(limits.session_entries));
    conn.prepare_cached("UPDATE _telegraft_clients SET time_us = ?2, requests = ?3 WHERE session = ?1")?
        .execute(params![session, time_column(entry.time_us), ids.encode()])?;
    Ok(None)
}

/// Records the first write of a client, or returns why it is refused.
fn add_client(
    conn: &Connection,
    entry: EntryStamp,
    limits: TrackingLimits,
    request: &SessionRequest<'_>,
    session: &Key,
) -> rusqlite::Result<Option<Cause>> {
    let caller = key_of(request.caller_part());
    loop {
        let has_removed = remove_expired_clients(conn, entry.time_us)?;
        match lack_of_room(conn, limits, &caller)? {
            None => break,
            // The expired clients of this caller may come after those of others.
            Some(_) if has_removed => {}
            Some(cause) => return Ok(Some(cause)),
        }
    }
    let first_block = Block { start: entry.index, highest_request: request.number() };
    let ids = RequestIds { highest_forgotten: 0, blocks: vec![first_block] };
    conn.prepare_cached("INSERT INTO _telegraft_clients VALUES (?1, ?2, ?3, ?4)")?.execute(params![
        session,
        caller,
        time_column(entry.time_us),
        ids.encode()
    ])?;
    change_totals(conn, &caller, 1)?;
    Ok(None)
}

/// Why there is no room for another client of this caller; `None` if there is.
fn lack_of_room(conn: &Connection, limits: TrackingLimits, caller: &Key) -> rusqlite::Result<Option<Cause>> {
    Ok(if count_clients(conn, caller)? >= limits.clients_of_caller_max {
        Some(Cause::TooManyClients { max: limits.clients_of_caller_max, is_of_caller: true })
    } else if count_clients(conn, ALL_CALLERS)? >= limits.clients_max {
        Some(Cause::TooManyClients { max: limits.clients_max, is_of_caller: false })
    } else {
        None
    })
}

fn count_clients(conn: &Connection, caller: &[u8]) -> rusqlite::Result<u64> {
    let mut select = conn.prepare_cached("SELECT clients FROM _telegraft_client_totals WHERE caller = ?1")?;
    Ok(select.query_row([caller], |row| row.get::<_, i64>(0)).optional()?.unwrap_or_default().cast_unsigned())
}

/// Removes the clients that have expired first, up to a limit. Returns whether there were any.
fn remove_expired_clients(conn: &Connection, now_us: u64) -> rusqlite::Result<bool> {
    let mut delete = conn.prepare_cached(
        "DELETE FROM _telegraft_clients WHERE session IN \
         (SELECT session FROM _telegraft_clients WHERE time_us < ?1 ORDER BY time_us, session LIMIT ?2) RETURNING caller",
    )?;
    let mut removed_by_caller: BTreeMap<Key, i64> = BTreeMap::new();
    for caller in delete.query_map([oldest_tracked_us(now_us), REMOVED_CLIENTS_MAX], |row| row.get(0))? {
        *removed_by_caller.entry(caller?).or_default() += 1;
    }
    for (caller, removed) in &removed_by_caller {
        change_totals(conn, caller, -removed)?;
    }
    Ok(!removed_by_caller.is_empty())
}

/// Adds to the number of a caller's clients, and to that of all.
fn change_totals(conn: &Connection, caller: &[u8], added: i64) -> rusqlite::Result<()> {
    for caller in [caller, ALL_CALLERS] {
        conn.prepare_cached(
            "INSERT INTO _telegraft_client_totals VALUES (?1, ?2) ON CONFLICT DO UPDATE SET clients = clients + ?2",
        )?
        .execute(params![caller, added])?;
        conn.prepare_cached("DELETE FROM _telegraft_client_totals WHERE caller = ?1 AND clients = 0")?
            .execute([caller])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
    use telegraft_proto::internal::Caller;

    use super::*;
    use crate::state::sessions::CallHash;

    const SESSION_ENTRIES: u64 = 64;

    /// The tables of a machine, and its newest entry.
    struct Tracker {
        conn: Connection,
        limits: TrackingLimits,
        entry: EntryStamp,
    }

    impl Tracker {
        fn new(clients_max: u64, clients_of_caller_max: u64) -> Self {
            Self {
                conn: Connection::open_in_memory().unwrap(),
                limits: TrackingLimits { session_entries: SESSION_ENTRIES, clients_max, clients_of_caller_max },
                entry: EntryStamp { index: 0, time_us: 1_800_000_000_000_000 },
            }
        }

        /// Why a write in the next entry is refused; `None` if it is admitted.
        fn refusal(&mut self, principal: &str, client: &str, number: u64) -> Option<Cause> {
            self.entry.index += 1;
            let caller = Caller { principal: principal.to_owned(), ..Caller::default() };
            let request = SessionRequest::new(client, Some(&caller), number, CallHash::default());
            match admit(&self.conn, self.entry, self.limits, &request).unwrap() {
                Admission::Admitted { .. } => None,
                Admission::Refused(cause) => Some(cause),
            }
        }

        fn number(&self, sql: &str) -> i64 {
            self.conn.query_row(sql, [], |row| row.get(0)).unwrap()
        }
    }

    #[test]
    fn no_forgotten_request_is_admitted_again_and_ids_that_recent_ones_have_overtaken_are() {
        let mut tracker = Tracker::new(10, 10);
        let mut random = StdRng::seed_from_u64(7);
        // Each client has the index of every request that was admitted.
        let mut clients: [BTreeMap<u64, Index>; 3] = Default::default();
        let mut refused_count = 0;
        let mut overtaken_count = 0;
        for _ in 0..20_000 {
            tracker.entry.index += if random.random_ratio(1, 200) { random.random_range(0..100) } else { 0 };
            let index = tracker.entry.index + 1;
            let client = random.random_range(0..clients.len());
            let admitted = &mut clients[client];
            let highest = admitted.last_key_value().map_or(0, |(request, _)| *request);
            let request = random.random_range(highest.saturating_sub(20) + 1..=highest + 8);
            if admitted.get(&request).is_some_and(|first| index - first <= SESSION_ENTRIES) {
                continue;
            }
            let follows_entry_older_than = |age: u64| admitted.range(request..).any(|(_, at)| index - at > age);
            if tracker.refusal("", &client.to_string(), request).is_some() {
                assert!(follows_entry_older_than(SESSION_ENTRIES - block_entries(SESSION_ENTRIES)), "at {index}");
                refused_count += 1;
            } else {
                assert!(!follows_entry_older_than(SESSION_ENTRIES), "at {index}");
                overtaken_count += u32::from(request < highest);
                admitted.insert(request, index);
            }
        }
        assert!(refused_count > 100 && overtaken_count > 100, "{refused_count}, {overtaken_count}");
        assert!(tracker.number("SELECT max(length(requests)) FROM _telegraft_clients") <= 8 + 17 * 16);
    }

    #[test]
    fn a_client_is_tracked_for_a_day_after_its_last_write() {
        let mut tracker = Tracker::new(10, 10);
        assert_eq!(tracker.refusal("", "a", u64::MAX - 1), None);
        tracker.entry.time_us += TRACKED_US / 2;
        assert_eq!(tracker.refusal("", "a", u64::MAX), None);
        tracker.entry.index += SESSION_ENTRIES;
        tracker.entry.time_us += TRACKED_US;
        assert_eq!(tracker.refusal("", "removes expired clients", 1), None);
        assert_eq!(tracker.refusal("", "a", 1), Some(Cause::RequestForgotten { request: 1, highest: u64::MAX }));
        assert_eq!(tracker.refusal("ada", "a", 1), None, "another caller has its own sessions");
        tracker.entry.time_us += 1;
        assert_eq!(tracker.refusal("", "a", 1), None);
    }

    #[test]
    fn new_clients_are_refused_at_the_limits_and_none_is_forgotten_for_them() {
        let mut tracker = Tracker::new(3, 2);
        assert_eq!([tracker.refusal("ada", "a", 1), tracker.refusal("ada", "b", 1)], [None, None]);
        assert_eq!(tracker.refusal("ada", "c", 1), Some(Cause::TooManyClients { max: 2, is_of_caller: true }));
        assert_eq!(tracker.refusal("bob", "a", 1), None);
        assert_eq!(tracker.refusal("bob", "b", 1), Some(Cause::TooManyClients { max: 3, is_of_caller: false }));
        tracker.entry.index += SESSION_ENTRIES;
        assert_eq!(tracker.refusal("ada", "a", 1), Some(Cause::RequestForgotten { request: 1, highest: 1 }));
        assert_eq!(tracker.refusal("ada", "a", 2), None);

        tracker.entry.time_us += TRACKED_US + 1;
        assert_eq!(tracker.refusal("ada", "c", 1), None);
        assert_eq!(tracker.number("SELECT count(*) FROM _telegraft_clients"), 1);
        assert_eq!(tracker.number("SELECT count(*) FROM _telegraft_client_totals"), 2);
        assert_eq!(count_clients(&tracker.conn, ALL_CALLERS).unwrap(), 1);
    }

    #[test]
    fn the_expired_clients_of_other_callers_do_not_keep_a_caller_at_its_limit() {
        let mut tracker = Tracker::new(1_000, 1);
        for other in 0..2 * REMOVED_CLIENTS_MAX {
            assert_eq!(tracker.refusal(&format!("user {other}"), "a", 1), None);
        }
        tracker.entry.time_us += 1;
        assert_eq!(tracker.refusal("ada", "a", 1), None);
        tracker.entry.time_us += TRACKED_US + 1;
        assert_eq!(tracker.refusal("ada", "b", 1), None);
    }
}
