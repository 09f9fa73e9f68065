//! [`Ledger`]: how far a machine's streams have come, in both directions. The ledgers of several machines show whether
//! their states belong to one moment.

use std::{collections::BTreeMap, path::Path};

use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use telegraft_ports::MachineFault;
use telegraft_proto::v1::OutgoingCall;
use telegraft_raft::Index;
use telegraft_sqlite::Database;

use super::{Calls, pending::stream_of, u64_at};
use crate::state::schema::{DATABASE_FILE, has_call_tables, host_sql, read_meta};

/// Names one number in a machine's [`Ledger`]. The first field of a variant is a stream. Calls are given by their
/// numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fact {
    /// The newest call that the machine has made, in any stream.
    Made,
    /// 1 if the machine records who answers its calls, as it does from feature level 11 on.
    NotesPeers,
    /// The group to which the machine sends the stream, plus 1. Without a route, no call of the stream has been sent.
    Route(u64),
    /// The machine's oldest pending call of the stream.
    Pending(u64),
    /// The machine's newest call of the stream that was answered by the machine whose origin is the second field.
    Answered(u64, u64),
    /// The newest call of another machine's stream that this machine has applied.
    Received(u64),
    /// The machine no longer has the outcomes of the received stream's calls below this one.
    Settled(u64),
    /// The origin of the machine that sends the received stream.
    Sender(u64),
}

/// What a machine knows of the calls that it has exchanged with others. A fact that it lacks is 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(Fact, u64)>", into = "Vec<(Fact, u64)>")]
pub struct Ledger(BTreeMap<Fact, u64>);

impl From<Vec<(Fact, u64)>> for Ledger {
    fn from(facts: Vec<(Fact, u64)>) -> Self {
        Self(facts.into_iter().collect())
    }
}

impl From<Ledger> for Vec<(Fact, u64)> {
    fn from(ledger: Ledger) -> Self {
        ledger.0.into_iter().collect()
    }
}

/// A query, and the fact that the first two numbers of each of its rows name. The third one is its value.
type FactQuery = (&'static str, fn(u64, u64) -> Fact);

const CALL_TABLE_QUERIES: [FactQuery; 3] = [
    ("SELECT stream, 0, receiver + 1 FROM _telegraft_routes", |stream, _| Fact::Route(stream)),
    ("SELECT stream, 0, min(id) FROM _telegraft_calls WHERE stream <> 0 GROUP BY stream", |stream, _| {
        Fact::Pending(stream)
    }),
    ("SELECT stream, 0, last_id FROM _telegraft_streams", |stream, _| Fact::Received(stream)),
];

const PEER_TABLE_QUERIES: [FactQuery; 4] = [
    ("SELECT 0, 0, 1", |_, _| Fact::NotesPeers),
    ("SELECT stream, origin, last_id FROM _telegraft_answers", Fact::Answered),
    ("SELECT stream, 0, origin FROM _telegraft_senders", |stream, _| Fact::Sender(stream)),
    (
        "SELECT stream, 0, coalesce((SELECT min(id) FROM _telegraft_replies r WHERE r.stream = s.stream), last_id) \
         FROM _telegraft_senders JOIN _telegraft_streams s USING (stream)",
        |stream, _| Fact::Settled(stream),
    ),
];

/// Whether a machine has ever sent a call to another one, or got one.
pub(crate) fn exchanges_calls(conn: &Connection) -> Result<bool, MachineFault> {
    const SQL: &str = "SELECT EXISTS (SELECT 1 FROM _telegraft_routes) OR EXISTS (SELECT 1 FROM _telegraft_streams)";
    host_sql("streams", || Ok(has_call_tables(conn)? && conn.query_row(SQL, [], |row| row.get(0))?))
}

impl Ledger {
    /// Builds the ledger from the machine's tables of calls. Tables that do not exist yet contribute no facts.
    pub(crate) fn read(conn: &Connection) -> Result<Self, MachineFault> {
        let calls = Calls::read(conn)?;
        let mut ledger = Self::default();
        ledger.set(Fact::Made, calls.last_id);
        let call_queries: &[FactQuery] = if calls.has_tables { &CALL_TABLE_QUERIES } else { &[] };
        let peer_queries: &[FactQuery] = if calls.has_peer_tables { &PEER_TABLE_QUERIES } else { &[] };
        for (query, fact) in call_queries.iter().chain(peer_queries) {
            host_sql("streams", || {
                let mut select = conn.prepare(*query)?;
                let mut rows = select.query([])?;
                while let Some(row) = rows.next()? {
                    ledger.set(fact(u64_at(row, 0)?, u64_at(row, 1)?), u64_at(row, 2)?);
                }
                Ok(())
            })?;
        }
        Ok(ledger)
    }

    /// Like [`Self::read`], for a machine that has been held ever since it got this origin. The calls that it has made
    /// meanwhile do not count: they have the numbers of its original's later calls, and nobody has got them.
    pub(crate) fn read_held(conn: &Connection, origin: u64) -> Result<Self, MachineFault> {
        let calls = Calls::read(conn)?;
        let mut ledger = Self::read(conn)?;
        if calls.origin == origin {
            ledger.set(Fact::Made, calls.inherited_through);
        }
        Ok(ledger)
    }

    /// The value of a fact; 0 if the ledger lacks it.
    #[must_use]
    pub fn get(&self, fact: Fact) -> u64 {
        self.0.get(&fact).copied().unwrap_or(0)
    }

    /// Sets a fact, and returns its previous value.
    pub fn set(&mut self, fact: Fact, value: u64) -> u64 {
        if value == 0 { self.0.remove(&fact) } else { self.0.insert(fact, value) }.unwrap_or(0)
    }

    /// All facts whose value is not 0, with their values.
    pub fn facts(&self) -> impl Iterator<Item = (Fact, u64)> {
        self.0.iter().map(|(fact, value)| (*fact, *value))
    }

    /// Whether any machine is known to have answered calls of a stream.
    #[must_use]
    pub fn has_answers(&self, stream: u64) -> bool {
        self.0.range(Fact::Answered(stream, 0)..=Fact::Answered(stream, u64::MAX)).next().is_some()
    }

    /// Whether the machine has neither sent a call to another one, nor got one.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.facts().any(|(fact, _)| matches!(fact, Fact::Route(_) | Fact::Received(_)))
    }
}

/// A machine's ledger at one index, with what a restore needs to follow the ledger through later entries.
#[derive(Debug)]
pub struct LedgerSnapshot {
    /// The machine's applied index.
    pub index: Index,
    /// The machine's time, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// The ledger at that index.
    pub ledger: Ledger,
    /// The pending calls to other machines, in the order of their numbers and without their bodies.
    pub pending_calls: Vec<OutgoingCall>,
}

impl LedgerSnapshot {
    /// Reads the state in the folder of an unpacked backup.
    ///
    /// # Errors
    ///
    /// If the state cannot be read.
    pub fn read_folder(folder: &Path) -> Result<Self, MachineFault> {
        let database = Database::open_reader(&folder.join(DATABASE_FILE))?;
        let snapshot = Self::read(database.host())?;
        database.close().map(|()| snapshot)
    }

    /// Reads the ledger, together with the applied index, its time, and the pending calls that belong to a stream.
    pub(crate) fn read(conn: &Connection) -> Result<Self, MachineFault> {
        let meta = read_meta(conn)?;
        let ledger = Ledger::read(conn)?;
        let mut pending_calls = Vec::new();
        Calls::read(conn)?.for_each_pending(conn, |call| {
            if stream_of(call).is_some() {
                pending_calls.push(call.clone());
            }
        })?;
        Ok(Self { index: meta.applied, time_us: meta.time_us, ledger, pending_calls })
    }
}

/// The ledger of a running machine, as its host sends it to a restore.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Exchanges {
    /// The machine's origin.
    pub origin: String,
    /// That of the machine from which it was restored; may be empty.
    pub source: String,
    /// Its ledger.
    pub ledger: Ledger,
}

impl Exchanges {
    /// The bytes for a message.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Reads these bytes. `None` if they are something else.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}
