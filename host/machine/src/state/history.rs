//! The history of a machine, for operators: one line for each entry that changed its module or limits, was refused such
//! a change, changed rows without the module, or raised a warning.
//! It is replicated, and keeps the newest [`HISTORY_LINES_MAX`] lines.

use rusqlite::{Connection, params};
use telegraft_ports::{Digest, MachineFault, truncate_text};
use telegraft_raft::Index;

use super::{
    detail::Detail,
    record::ModuleRecord,
    schema::{Meta, host_sql},
};

/// Maximum number of lines that are kept.
pub const HISTORY_LINES_MAX: u64 = 1_000;

/// Maximum bytes of a line's text. The text of a refusal may quote names that a module has chosen.
const DETAIL_BYTES_MAX: usize = 4 << 10;

/// The event that a line reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryEvent {
    /// A module was activated.
    Activated,
    /// An activation was refused.
    ActivationRefused,
    /// The previously active module is active again.
    RolledBack,
    /// A rollback was refused.
    RollbackRefused,
    /// Modules that were not needed were removed.
    ModulesRemoved,
    /// The active module was moved to another engine.
    EngineChanged,
    /// An entry that crashed the hosts was recorded as failed.
    EntrySkipped,
    /// Limits were set.
    LimitsSet,
    /// Settings that the module sees were changed.
    SettingsChanged,
    /// The audit found a reused instance with other effects than a fresh one, and reuse was ended.
    ReuseEnded,
    /// Replicas reported different effects.
    ReplicasDiffer,
    /// An operator's statement has run.
    RowsChanged,
    /// An import has begun, or has made the machine.
    Imported,
}

impl HistoryEvent {
    /// The event's name in the table.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            HistoryEvent::Activated => "activated",
            HistoryEvent::ActivationRefused => "activation-refused",
            HistoryEvent::RolledBack => "rolled-back",
            HistoryEvent::RollbackRefused => "rollback-refused",
            HistoryEvent::ModulesRemoved => "modules-removed",
            HistoryEvent::EngineChanged => "engine-changed",
            HistoryEvent::EntrySkipped => "entry-skipped",
            HistoryEvent::LimitsSet => "limits-set",
            HistoryEvent::SettingsChanged => "settings-changed",
            HistoryEvent::ReuseEnded => "reuse-ended",
            HistoryEvent::ReplicasDiffer => "replicas-differ",
            HistoryEvent::RowsChanged => "rows-changed",
            HistoryEvent::Imported => "imported",
        }
    }
}

/// The events that are warnings.
const WARNING_EVENTS: [HistoryEvent; 2] = [HistoryEvent::ReuseEnded, HistoryEvent::ReplicasDiffer];

/// Maximum number of warnings that are shown.
const WARNINGS_MAX: usize = 16;

/// A line of a machine's history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryRecord {
    /// Index of the entry.
    pub index: Index,
    /// Time of the entry, microseconds since the Unix epoch.
    pub time_us: u64,
    /// The name of the event, one of [`HistoryEvent`].
    pub what: String,
    /// The module concerned, if one is.
    pub digest: Option<Digest>,
    /// The module's name; empty if none is concerned or it is unknown.
    pub name: String,
    /// The module's version; empty like `name`.
    pub version: String,
    /// The module's schema version, or 0.
    pub schema: u32,
    /// The engine that the module runs on, or empty.
    pub engine: String,
    /// A description, with typed values.
    pub detail: Detail,
    /// Number of writes that the machine had applied by then.
    pub commands: u64,
}

/// Adds a line for the entry that is being applied.
pub(crate) fn add(
    conn: &Connection,
    meta: &Meta,
    what: HistoryEvent,
    module: Option<&ModuleRecord>,
    detail: impl Into<Detail>,
) -> Result<(), MachineFault> {
    let detail = detail.into().write();
    host_sql("the history", || {
        conn.prepare_cached(
            "INSERT OR REPLACE INTO _telegraft_history VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10)",
        )?
        .execute(params![
            meta.applied as i64,
            meta.time_us as i64,
            what.as_str(),
            module.map(|m| m.digest.0),
            module.map_or("", |m| &m.name),
            module.map_or("", |m| &m.version),
            module.map_or(0, |m| m.schema),
            module.map_or("", |m| &m.engine),
            truncate_text(&detail, DETAIL_BYTES_MAX),
            meta.commands as i64,
        ])?;
        conn.prepare_cached(
            "DELETE FROM _telegraft_history WHERE at <= \
             (SELECT at FROM _telegraft_history ORDER BY at DESC LIMIT 1 OFFSET ?1)",
        )?
        .execute([HISTORY_LINES_MAX as i64])
    })
    .map(drop)
}

/// The newest `limit` lines, the newest first.
pub(crate) fn newest(conn: &Connection, limit: usize) -> Result<Vec<HistoryRecord>, MachineFault> {
    host_sql("the history", || {
        let mut statement = conn.prepare_cached(
            "SELECT at, time_us, what, digest, name, version, schema, engine, detail, commands FROM _telegraft_history \
             ORDER BY at DESC LIMIT ?1",
        )?;
        let rows = statement.query_map([i64::try_from(limit).unwrap_or(i64::MAX)], |row| {
            Ok(HistoryRecord {
                index: row.get::<_, i64>(0)? as u64,
                time_us: row.get::<_, i64>(1)? as u64,
                what: row.get(2)?,
                digest: row.get::<_, Option<[u8; 32]>>(3)?.map(Digest),
                name: row.get(4)?,
                version: row.get(5)?,
                schema: row.get(6)?,
                engine: row.get(7)?,
                detail: Detail::read(&row.get::<_, String>(8)?),
                commands: row.get::<_, i64>(9)? as u64,
            })
        })?;
        rows.collect()
    })
}

/// The newest entry that may have removed modules; 0 if there is none. If the history has lost lines, that is at least
/// the entry of its oldest one.
pub(crate) fn modules_removed(conn: &Connection) -> Result<Index, MachineFault> {
    host_sql("the history", || {
        let newest = "SELECT coalesce(max(at) FILTER (WHERE what = ?1), CASE WHEN count(*) >= ?2 THEN min(at) END, 0) \
             FROM _telegraft_history";
        conn.query_row(newest, params![HistoryEvent::ModulesRemoved.as_str(), HISTORY_LINES_MAX as i64], |row| {
            row.get::<_, i64>(0)
        })
        .map(|at| at as u64)
    })
}

/// The newest warnings, the newest first.
pub(crate) fn warnings(conn: &Connection) -> Result<Vec<String>, MachineFault> {
    let is_alarm = |record: &HistoryRecord| WARNING_EVENTS.iter().any(|alarm| alarm.as_str() == record.what);
    let records = newest(conn, HISTORY_LINES_MAX as usize)?;
    let alarms = records.iter().filter(|record| is_alarm(record)).take(WARNINGS_MAX);
    Ok(alarms.map(|record| format!("index {}: {}", record.index, record.detail)).collect())
}
