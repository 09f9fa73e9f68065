//! [`Ledger`]: how far a machine's streams have come, in both directions. The ledgers of several machines show whether their states
//! belong to one moment.

use std::collections::BTreeMap;

use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use telegraft_ports::MachineFault;

use super::{Calls, number};
use crate::state::schema::{has_call_tables, sql};

/// A number that a machine knows. The first field is a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Fact {
    /// Its newest call.
    Made,
    /// 1 if it notes who answers its calls, as it does from feature level 11 on.
    NotesPeers,
    /// The group to which it sends the stream, plus 1. Without a route, no call of the stream has left it.
    Route(u64),
    /// Its oldest pending call of the stream.
    Pending(u64),
    /// Its newest call of the stream that the machine with this origin has answered.
    Answered(u64, u64),
    /// The newest call of another machine's stream that it has applied.
    Received(u64),
    /// It no longer has the outcomes of that stream's calls below this one.
    Settled(u64),
    /// The origin of the machine that sends that stream.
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
type Source = (&'static str, fn(u64, u64) -> Fact);

const OF_CALL_TABLES: [Source; 3] = [
    ("SELECT stream, 0, receiver + 1 FROM _telegraft_routes", |stream, _| Fact::Route(stream)),
    ("SELECT stream, 0, min(id) FROM _telegraft_calls WHERE stream <> 0 GROUP BY stream", |stream, _| {
        Fact::Pending(stream)
    }),
    ("SELECT stream, 0, last_id FROM _telegraft_streams", |stream, _| Fact::Received(stream)),
];

const OF_PEER_TABLES: [Source; 4] = [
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
    sql("streams", || Ok(has_call_tables(conn)? && conn.query_row(SQL, [], |row| row.get(0))?))
}

impl Ledger {
    pub(crate) fn read(conn: &Connection) -> Result<Self, MachineFault> {
        let calls = Calls::read(conn)?;
        let mut ledger = Self::default();
        ledger.set(Fact::Made, calls.last_id);
        let of_calls = OF_CALL_TABLES.iter().filter(|_| calls.has_tables);
        for (query, fact) in of_calls.chain(OF_PEER_TABLES.iter().filter(|_| calls.has_peer_tables)) {
            sql("streams", || {
                let mut select = conn.prepare(query)?;
                let mut rows = select.query([])?;
                while let Some(row) = rows.next()? {
                    ledger.set(fact(number(row, 0)?, number(row, 1)?), number(row, 2)?);
                }
                Ok(())
            })?;
        }
        Ok(ledger)
    }

    /// Like [`Self::read`], for a machine that has been held ever since it got this origin. The calls that it has made meanwhile do not
    /// count: they have the numbers of its original's later calls, and nobody has got them.
    pub(crate) fn read_held(conn: &Connection, origin: u64) -> Result<Self, MachineFault> {
        let calls = Calls::read(conn)?;
        let mut ledger = Self::read(conn)?;
        if calls.origin == origin {
            ledger.set(Fact::Made, calls.inherited_through);
        }
        Ok(ledger)
    }

    pub(crate) fn get(&self, fact: Fact) -> u64 {
        self.0.get(&fact).copied().unwrap_or(0)
    }

    /// Returns the value before.
    pub(crate) fn set(&mut self, fact: Fact, value: u64) -> u64 {
        if value == 0 { self.0.remove(&fact) } else { self.0.insert(fact, value) }.unwrap_or(0)
    }

    pub(crate) fn facts(&self) -> impl Iterator<Item = (Fact, u64)> {
        self.0.iter().map(|(fact, value)| (*fact, *value))
    }

    /// Whether any machine is known to have answered calls of a stream.
    pub(crate) fn has_answers(&self, stream: u64) -> bool {
        self.0.range(Fact::Answered(stream, 0)..=Fact::Answered(stream, u64::MAX)).next().is_some()
    }

    /// Whether the machine has neither sent a call to another one, nor got one.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.facts().any(|(fact, _)| matches!(fact, Fact::Route(_) | Fact::Received(_)))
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
