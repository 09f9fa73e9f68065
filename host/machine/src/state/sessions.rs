//! Sessions: the answers to earlier requests are remembered, so that a request that is sent again gets the same answer
//! and is not applied again.
//!
//! An answer is remembered for the next [`SESSION_ENTRIES`] entries of the machine's log: an index
//! decides, not a clock and not the size of a batch, so all replicas remember the same. The rows
//! are in `_telegraft_sessions` by the index of their entry, which makes writing an append; the map
//! from (client, request) to the index is kept in memory and read from the table when the machine
//! is opened. Rows that are no longer remembered are ignored at once and deleted from time to time.
//!
//! Long answers share a limit ([`long_bytes_max`]). Beyond it the oldest ones lose their content, because retries come
//! soon. Their rows stay, so a retry is still recognized, and learns whether the request was applied or rejected.
//!
//! Each caller with a name has its own sessions ([`SessionRequest::new`]), so that it can neither get
//! another caller's answers nor use up another caller's request numbers.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use rusqlite::{Connection, params};
use sha2::{Digest as _, Sha256};
use telegraft_ports::{Cause, Code, MachineFault, Outcome, Rejection};
use telegraft_proto::internal::Caller;
use telegraft_raft::{
    Index,
    defects::{self, Defect},
};
use telegraft_sqlite::{REBUILD_ADVICE, fault};

use crate::options::SESSION_ENTRIES;

/// Maximum bytes of a reply that is kept. Of a longer reply, only the fact that it was given is kept.
pub const REPLY_BYTES_KEPT_MAX: usize = 64 << 10;

/// Maximum bytes of an answer that is kept whatever [`long_bytes_max`] is. Such an answer is about as long as the rest
/// of its row.
const SHORT_BYTES_MAX: usize = 128;

/// The least [`long_bytes_max`]: sixteen of the longest replies.
const LONG_BYTES_MIN: u64 = 1 << 20;

/// If the long answers are already over their limit, as after it was lowered, one entry reduces them by at most this
/// many bytes. The next entries continue.
const REDUCED_BYTES_MAX: u64 = 1 << 20;

/// Maximum bytes of all long answers of a machine with the limit `database_bytes`. With the default limit all fit.
fn long_bytes_max(database_bytes: u64) -> u64 {
    (database_bytes / 4).max(LONG_BYTES_MIN)
}

/// Maximum bytes of a client's id.
pub const CLIENT_ID_BYTES_MAX: usize = 64;

/// Number of forgotten answers after which rows are deleted.
const PRUNE_EVERY: u64 = 1024;

/// Value of the column `code` for a reply.
const REPLY: i32 = 0;
/// Value of the column `code` for a reply that is not kept.
const NOT_KEPT: i32 = -1;
/// Value of the column `code` for a write that a read answers. The body is that of a rejection.
const ANSWERED_BY_READ: i32 = -2;

/// First byte of the column `body` for a rejection; the cause follows. A text never begins with this byte: rows of
/// earlier versions hold the rejection's text instead. The column is empty if only the code is kept.
const CAUSE: u8 = 0xff;

/// A short hash of a request's content.
pub(crate) type CallHash = [u8; 16];

/// The first half of the SHA-256 over the length-prefixed parts.
pub(crate) fn call_hash(parts: &[&[u8]]) -> CallHash {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    let full: [u8; 32] = hasher.finalize().into();
    let mut short = [0; 16];
    short.copy_from_slice(full.split_at(16).0);
    short
}

/// A request of a client's session.
pub(crate) struct SessionRequest<'c> {
    /// The client id, as the client gave it.
    client: &'c str,
    /// The name of the session in the table.
    session: Cow<'c, str>,
    number: u64,
    call: CallHash,
}

impl<'c> SessionRequest<'c> {
    /// The session of an anonymous caller is named by the client id. For any other caller, `@` and 64 hexadecimal
    /// digits follow: the BLAKE3 of its kind (4 bytes, little-endian) and its principal. That is longer than any client
    /// id, so no anonymous caller can choose it. Roles and claims do not count, because they may change before a retry.
    pub(crate) fn new(client: &'c str, caller: Option<&Caller>, number: u64, call: CallHash) -> Self {
        let session = match caller.filter(|caller| !caller.principal.is_empty()) {
            None => Cow::Borrowed(client),
            Some(caller) => {
                let mut hasher = blake3::Hasher::new();
                hasher.update(&caller.kind.to_le_bytes()).update(caller.principal.as_bytes());
                Cow::Owned([client, "@", hasher.finalize().to_hex().as_str()].concat())
            }
        };
        SessionRequest { client, session, number, call }
    }

    /// The name of the session.
    pub(super) fn session(&self) -> &str {
        &self.session
    }

    /// The part of the session's name that stands for the caller. It is empty for an anonymous one.
    pub(super) fn caller_part(&self) -> &str {
        self.session.strip_prefix(self.client).unwrap_or_default()
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }
}

const _: () = assert!(CLIENT_ID_BYTES_MAX <= 2 * blake3::OUT_LEN, "see `Request::new`");

/// Whether an entry from the index `oldest` on has answered this request, with the same content. It is for readers,
/// which lack the map in memory, and scans the table.
pub(crate) fn has_answer(conn: &Connection, oldest: Index, request: &SessionRequest<'_>) -> Result<bool, MachineFault> {
    let read = || {
        conn.prepare_cached(
            "SELECT 1 FROM _telegraft_sessions WHERE at >= ?1 AND request = ?2 AND client = ?3 AND call = ?4 \
             ORDER BY at DESC",
        )?
        .exists(params![oldest as i64, request.number as i64, request.session(), request.call.as_slice()])
    };
    read().map_err(|e| fault("cannot read the sessions", e))
}

/// The remembered requests, each with the index of its entry.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// The index of each request's entry, by session and request number.
    by_client: HashMap<Arc<str>, BTreeMap<u64, Index>>,
    /// The same requests, each as its index, session and number, the oldest first.
    order: VecDeque<(Index, Arc<str>, u64)>,
    long: LongAnswers,
    /// The index up to which rows were last deleted. When the sessions are loaded, it is set as if that had just
    /// happened.
    pruned: Index,
}

/// The remembered answers of more than [`SHORT_BYTES_MAX`] that have their content, each with its index and its bytes.
#[derive(Debug, Default)]
struct LongAnswers {
    /// The oldest first.
    kept: VecDeque<(Index, u64)>,
    /// The sum of their bytes.
    bytes: u64,
    /// Those that the open transaction has taken out, the oldest first.
    taken: Vec<(Index, u64)>,
}

impl LongAnswers {
    fn add(&mut self, at: Index, bytes: usize) {
        if bytes > SHORT_BYTES_MAX {
            self.kept.push_back((at, bytes as u64));
            self.bytes += bytes as u64;
        }
    }

    fn take_oldest(&mut self) -> Option<Index> {
        let (at, bytes) = self.kept.pop_front()?;
        self.bytes -= bytes;
        self.taken.push((at, bytes));
        Some(at)
    }

    /// Takes out those that are no longer remembered after the entry `applied`.
    fn expire(&mut self, applied: Index) {
        while self.kept.front().is_some_and(|(at, _)| applied.saturating_sub(*at) >= SESSION_ENTRIES) {
            self.take_oldest();
        }
    }

    /// Returns to the state before the open transaction, whose first entry is `from`.
    fn roll_back(&mut self, from: Index) {
        while let Some((at, bytes)) = self.taken.pop() {
            self.kept.push_front((at, bytes));
            self.bytes += bytes;
        }
        while let Some(&(_, bytes)) = self.kept.back().filter(|(at, _)| *at >= from) {
            self.kept.pop_back();
            self.bytes -= bytes;
        }
    }
}

impl Sessions {
    /// Reads the remembered requests from the table.
    pub(crate) fn load(conn: &Connection, applied: Index) -> Result<Sessions, MachineFault> {
        let mut sessions = Sessions { pruned: applied.saturating_sub(SESSION_ENTRIES), ..Sessions::default() };
        // Answers must survive a restart, so that all replicas remember the same ones. With the injected defect, they
        // are remembered only as long as this process lives.
        if defects::active(Defect::SessionExpiryByClock) {
            return Ok(sessions);
        }
        let mut read = || -> rusqlite::Result<()> {
            let mut statement = conn.prepare(
                "SELECT at, client, request, length(body) FROM _telegraft_sessions WHERE at > ?1 ORDER BY at",
            )?;
            let mut rows = statement.query([applied.saturating_sub(SESSION_ENTRIES) as i64])?;
            while let Some(row) = rows.next()? {
                let at = row.get::<_, i64>(0)? as u64;
                let client = row.get::<_, String>(1)?;
                sessions.remember(at, &client, row.get::<_, i64>(2)? as u64);
                sessions.long.add(at, row.get::<_, u32>(3)? as usize);
            }
            Ok(())
        };
        read().map_err(|e| fault("cannot read the sessions", e))?;
        Ok(sessions)
    }

    /// The entry with the same session and number, if it is at most `window` entries before the entry `at`.
    pub(crate) fn first_index_of(&self, at: Index, window: u64, request: &SessionRequest<'_>) -> Option<Index> {
        let first = *self.by_client.get(&*request.session)?.get(&request.number)?;
        (at.saturating_sub(first) <= window.min(SESSION_ENTRIES)).then_some(first)
    }

    /// The earlier answer to the same request, if it was given at most `window` entries before the entry `at`.
    pub(crate) fn answer(
        &self,
        conn: &Connection,
        at: Index,
        window: u64,
        request: &SessionRequest<'_>,
    ) -> Result<Option<Outcome>, MachineFault> {
        // A retry must get the first answer. With the injected defect, it is applied again.
        if defects::active(Defect::RetryAppliedTwice) {
            return Ok(None);
        }
        let Some(first) = self.first_index_of(at, window, request) else { return Ok(None) };
        let &SessionRequest { client, number: request, call, .. } = request;
        let read = || {
            conn.prepare_cached("SELECT call, code, body FROM _telegraft_sessions WHERE at = ?1")?
                .query_row([first as i64], |row| {
                    Ok((row.get::<_, Vec<u8>>(0)?, row.get::<_, i32>(1)?, row.get::<_, Vec<u8>>(2)?))
                })
        };
        let (first_call, code, body) = read().map_err(|e| fault("cannot read a session", e))?;
        if first_call != call {
            let client = client.to_owned();
            return Ok(Some(Err(Cause::RequestReused { client, request, first }.into())));
        }
        Ok(Some(match code {
            REPLY => Ok(Bytes::from(body)),
            // This cause tells the server that the request was applied.
            NOT_KEPT => Err(Cause::AnswerNotKept { client: client.to_owned(), request, first }.into()),
            code if body.is_empty() => {
                let why =
                    format!("request {request} of client {client:?} was rejected at index {first}; why is not kept");
                Err(Rejection::module(Code::from_number(code).ok_or_else(|| undecodable_answer(first, code))?, why))
            }
            code => Err(kept_rejection(code, &body).ok_or_else(|| undecodable_answer(first, code))?),
        }))
    }

    /// Remembers the answer to a request, in the open transaction of a machine with the limit `database_bytes`.
    pub(crate) fn record(
        &mut self,
        conn: &Connection,
        at: Index,
        request: &SessionRequest<'_>,
        outcome: &Outcome,
        database_bytes: u64,
    ) -> Result<(), MachineFault> {
        let client = &*request.session;
        let call = &request.call;
        let request = request.number;
        let (code, body): (i32, Cow<'_, [u8]>) = match outcome {
            Ok(reply) if reply.len() > REPLY_BYTES_KEPT_MAX => (NOT_KEPT, Cow::default()),
            Ok(reply) => (REPLY, Cow::Borrowed(reply)),
            Err(rejection) => {
                let mut body = vec![CAUSE];
                body.extend(rejection.cause.encode());
                (code_column(&rejection.cause), Cow::Owned(body))
            }
        };
        let write =
            || {
                conn.prepare_cached("INSERT INTO _telegraft_sessions VALUES (?1, ?2, ?3, ?4, ?5, ?6)")?
                    .execute(params![at as i64, client, request as i64, call.as_slice(), code, body])
            };
        write().map_err(|e| fault("cannot write a session", e))?;
        self.remember(at, client, request);
        // Long answers expire here, and not only at the commit, because where transactions end must not decide which
        // answers lose their content.
        self.long.expire(at);
        let bytes_max = long_bytes_max(database_bytes).max(self.long.bytes.saturating_sub(REDUCED_BYTES_MAX));
        self.long.add(at, body.len());
        while self.long.bytes > bytes_max
            && let Some(oldest) = self.long.take_oldest()
        {
            drop_content(conn, oldest).map_err(|e| fault("cannot shorten a session", e))?;
        }
        Ok(())
    }

    /// Forgets the answers of entries from `from` on, whose transaction was rolled back.
    pub(crate) fn forget_from(&mut self, from: Index) {
        while self.order.back().is_some_and(|(at, _, _)| *at >= from) {
            if let Some((at, client, request)) = self.order.pop_back() {
                self.unlink(at, &client, request);
            }
        }
        // No older request has to be restored: a row that one of these entries replaced was no longer remembered.
        self.long.roll_back(from);
    }

    /// Drops the answers that are no longer remembered after `applied`, as the open transaction's last step.
    pub(crate) fn prune(&mut self, conn: &Connection, applied: Index) -> Result<(), MachineFault> {
        let through = applied.saturating_sub(SESSION_ENTRIES);
        while self.order.front().is_some_and(|(at, _, _)| *at <= through) {
            if let Some((at, client, request)) = self.order.pop_front() {
                self.unlink(at, &client, request);
            }
        }
        self.long.expire(applied);
        self.long.taken.clear();
        if through < self.pruned.saturating_add(PRUNE_EVERY) {
            return Ok(());
        }
        self.pruned = through;
        let delete =
            || conn.prepare_cached("DELETE FROM _telegraft_sessions WHERE at <= ?1")?.execute([through as i64]);
        delete().map(drop).map_err(|e| fault("cannot delete old sessions", e))
    }

    /// Adds a request to the maps in memory.
    fn remember(&mut self, at: Index, client: &str, request: u64) {
        let client = match self.by_client.get_key_value(client) {
            Some((client, _)) => Arc::clone(client),
            None => Arc::from(client),
        };
        self.by_client.entry(Arc::clone(&client)).or_default().insert(request, at);
        self.order.push_back((at, client, request));
    }

    /// Removes the request of the entry `at` from the map of sessions.
    fn unlink(&mut self, at: Index, client: &Arc<str>, request: u64) {
        if let Some(requests) = self.by_client.get_mut(client) {
            // The request may have been made again since it was forgotten.
            if requests.get(&request) == Some(&at) {
                requests.remove(&request);
            }
            if requests.is_empty() {
                self.by_client.remove(client);
            }
        }
    }
}

/// Removes the content of the answer at this index. The row is deleted and written again, because SQLite merges no
/// pages when UPDATE makes a row shorter.
fn drop_content(conn: &Connection, at: Index) -> rusqlite::Result<()> {
    let (client, request, call, code): (String, i64, CallHash, i32) = conn
        .prepare_cached("DELETE FROM _telegraft_sessions WHERE at = ?1 RETURNING client, request, call, code")?
        .query_row([at as i64], |row| row.try_into())?;
    let code = if matches!(code, REPLY | ANSWERED_BY_READ) { NOT_KEPT } else { code };
    conn.prepare_cached("INSERT INTO _telegraft_sessions VALUES (?1, ?2, ?3, ?4, ?5, x'')")?
        .execute(params![at as i64, client, request, call, code])
        .map(drop)
}

/// The value of the column `code` for a rejection with this cause.
fn code_column(cause: &Cause) -> i32 {
    if cause.defers_answer() { ANSWERED_BY_READ } else { cause.code() as i32 }
}

/// Decodes the rejection in a row; `None` if its encoding is unknown.
fn kept_rejection(code: i32, body: &[u8]) -> Option<Rejection> {
    match body.split_first() {
        Some((&CAUSE, cause)) => Cause::decode(cause).filter(|cause| code_column(cause) == code).map(Rejection::from),
        _ => Some(Rejection::module(Code::from_number(code)?, std::str::from_utf8(body).ok()?)),
    }
}

fn undecodable_answer(first: Index, code: i32) -> MachineFault {
    MachineFault::new(format!(
        "the answer kept for index {first} (code {code}) has an unknown encoding: the database is damaged, or another version \
         of Telegraft wrote it; run that version, or {REBUILD_ADVICE}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> Connection {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(
            "CREATE TABLE _telegraft_sessions(at INTEGER PRIMARY KEY, client TEXT, request INTEGER, call BLOB, code INTEGER, body BLOB)",
        )
        .unwrap();
        conn
    }

    #[test]
    fn an_answer_is_remembered_for_exactly_so_many_entries_whether_or_not_rows_were_deleted() {
        let conn = table();
        let mut sessions = Sessions::default();
        let call = SessionRequest::new("c", None, 1, call_hash(&[b"m", b"p"]));
        sessions.record(&conn, 10, &call, &Ok(Bytes::from_static(b"r")), u64::MAX).unwrap();
        let at_last = sessions.answer(&conn, 10 + SESSION_ENTRIES, SESSION_ENTRIES, &call).unwrap();
        assert_eq!(at_last, Some(Ok(Bytes::from_static(b"r"))));
        assert_eq!(sessions.answer(&conn, 11 + SESSION_ENTRIES, SESSION_ENTRIES, &call).unwrap(), None);
        sessions.prune(&conn, 10 + SESSION_ENTRIES).unwrap();
        assert_eq!(sessions.answer(&conn, 10 + SESSION_ENTRIES, SESSION_ENTRIES, &call).unwrap(), None);
    }

    #[test]
    fn a_forgotten_request_made_again_is_remembered_again() {
        let conn = table();
        let mut sessions = Sessions::default();
        let call = SessionRequest::new("c", None, 1, call_hash(&[b"x"]));
        sessions.record(&conn, 1, &call, &Ok(Bytes::from_static(b"old")), u64::MAX).unwrap();
        let later = 2 + SESSION_ENTRIES;
        sessions.record(&conn, later, &call, &Ok(Bytes::from_static(b"new")), u64::MAX).unwrap();
        sessions.prune(&conn, later).unwrap();
        let answer = sessions.answer(&conn, later + 1, SESSION_ENTRIES, &call).unwrap();
        assert_eq!(answer, Some(Ok(Bytes::from_static(b"new"))));
    }

    #[test]
    fn a_rejection_is_given_again_as_it_was_and_one_of_an_unknown_encoding_is_a_fault() {
        let conn = table();
        let mut sessions = Sessions::default();
        let call = SessionRequest::new("c", None, 1, call_hash(&[b"x"]));
        let refused = Err(Cause::UploadNotBegun { digest: "ab".to_owned(), offset: 7 }.into());
        sessions.record(&conn, 5, &call, &refused, u64::MAX).unwrap();
        assert_eq!(sessions.answer(&conn, 6, SESSION_ENTRIES, &call).unwrap(), Some(refused));
        // The form that versions before typed causes wrote.
        conn.execute("UPDATE _telegraft_sessions SET body = CAST('no part is here' AS BLOB)", []).unwrap();
        let text = Err(Rejection::module(Code::FailedPrecondition, "no part is here"));
        assert_eq!(sessions.answer(&conn, 6, SESSION_ENTRIES, &call).unwrap(), Some(text));
        conn.execute("UPDATE _telegraft_sessions SET body = x'ff7f7f'", []).unwrap();
        let fault = sessions.answer(&conn, 6, SESSION_ENTRIES, &call).unwrap_err();
        assert!(fault.message.contains("unknown encoding"), "{fault}");
    }

    /// Records the longest reply for the request whose number is the entry's index.
    fn record_long(sessions: &mut Sessions, conn: &Connection, at: Index, database_bytes: u64) {
        let reply = Ok(Bytes::from(vec![7; REPLY_BYTES_KEPT_MAX]));
        sessions.record(conn, at, &SessionRequest::new("c", None, at, call_hash(&[])), &reply, database_bytes).unwrap();
    }

    fn with_content(conn: &Connection) -> Vec<Index> {
        let mut select = conn.prepare("SELECT at FROM _telegraft_sessions WHERE length(body) > 0 ORDER BY at").unwrap();
        select.query_map([], |row| row.get::<_, i64>(0)).unwrap().map(|at| at.unwrap() as u64).collect()
    }

    #[test]
    fn the_default_limit_has_room_for_all_answers() {
        let all = SESSION_ENTRIES * REPLY_BYTES_KEPT_MAX as u64;
        assert!(long_bytes_max(crate::state::limits::Limits::DEFAULT.database_bytes) >= all);
    }

    #[test]
    fn answers_shrink_to_a_lowered_limit_in_steps() {
        let conn = table();
        let mut sessions = Sessions::default();
        (1..=60).for_each(|at| record_long(&mut sessions, &conn, at, u64::MAX));
        for (at, oldest) in [(61, 18), (62, 35), (63, 48), (64, 49)] {
            record_long(&mut sessions, &conn, at, 1);
            assert_eq!(with_content(&conn), Vec::from_iter(oldest..=at));
        }
    }

    #[test]
    fn forgotten_answers_take_no_room_whether_or_not_a_transaction_has_ended() {
        let conn = table();
        let mut sessions = Sessions::default();
        (1..=16)
            .chain(SESSION_ENTRIES + 1..=SESSION_ENTRIES + 16)
            .for_each(|at| record_long(&mut sessions, &conn, at, 1));
        assert_eq!(with_content(&conn).len(), 32);
        assert_eq!(sessions.long.kept, Sessions::load(&conn, SESSION_ENTRIES + 16).unwrap().long.kept);
    }

    #[test]
    fn hashes_tell_where_parts_end() {
        assert_ne!(call_hash(&[b"ab", b"c"]), call_hash(&[b"a", b"bc"]));
    }
}
