//! What a replica needs of modules beyond their records: compiled code, and the bytes of removed ones. It is kept in
//! memory, so that a host can look at thousands of machines without opening any.

use rusqlite::Connection;
use telegraft_ports::{Digest, MachineFault};
use telegraft_raft::Index;

use super::{
    detail::{Detail, Part},
    history::{self, HistoryEvent},
    schema::{digest_at, host_sql},
};

/// Number of newest activations for which the removed modules are listed one by one. Hosts compact a log before it has
/// so many.
const PRUNINGS_MAX: usize = 32;
/// Number of uploads that stay compiled while they wait for their activation.
const WAITING_MAX: i64 = 4;

/// What a replica needs of modules.
#[derive(Debug, Default)]
pub(crate) struct ModuleNeeds {
    /// The active module, the one before it, and the newest that wait for their activation.
    pub compiled: Vec<Digest>,
    /// The modules that the newest activations have removed, each with that entry.
    pub pruned: Vec<(Index, Digest)>,
    /// The newest entry that may have removed others; 0 if there is none.
    pub removed: Index,
}

impl ModuleNeeds {
    /// Reads which modules the state needs compiled, and from the history which modules were pruned at which index.
    /// Only `PRUNINGS_MAX` prunings are listed by digest; the next one only raises `removed` to its index.
    pub(crate) fn read(conn: &Connection) -> Result<Self, MachineFault> {
        let mut needs =
            Self { compiled: compiled(conn)?, pruned: Vec::new(), removed: history::modules_removed(conn)? };
        let lines = prunings(conn)?;
        needs.removed = needs.removed.max(lines.get(PRUNINGS_MAX).map_or(0, |(at, _)| *at));
        for (at, detail) in lines.into_iter().take(PRUNINGS_MAX) {
            needs.pruned.extend(detail.0.iter().filter_map(|part| match part {
                Part::Digest(digest) => Some((at, digest.parse::<Digest>().ok()?)),
                _ => None,
            }));
        }
        Ok(needs)
    }
}

/// The modules that should stay compiled, as for [`ModuleNeeds::compiled`].
fn compiled(conn: &Connection) -> Result<Vec<Digest>, MachineFault> {
    host_sql("the modules", || {
        let mut statement = conn.prepare(
            "SELECT * FROM (SELECT digest FROM _telegraft_activations ORDER BY at DESC LIMIT 2) UNION ALL \
             SELECT * FROM (SELECT digest FROM _telegraft_modules WHERE uploaded > activated ORDER BY uploaded DESC LIMIT ?1)",
        )?;
        let rows = statement.query_map([WAITING_MAX], |row| digest_at(row, 0))?;
        rows.collect()
    })
}

/// The lines of the newest activations that have removed modules, the newest first. Only these have values in their
/// text.
fn prunings(conn: &Connection) -> Result<Vec<(Index, Detail)>, MachineFault> {
    host_sql("the history", || {
        let mut statement = conn.prepare(
            "SELECT at, detail FROM _telegraft_history WHERE what = ?1 AND substr(detail, 1, 1) = '[' ORDER BY at DESC",
        )?;
        let rows = statement.query_map([HistoryEvent::Activated.as_str()], |row| {
            Ok((row.get::<_, i64>(0)? as u64, Detail::read(&row.get::<_, String>(1)?)))
        })?;
        rows.take(PRUNINGS_MAX + 1).collect()
    })
}
