//! The machine's settings. Their tables are created by the first entry that needs them, so a machine without settings
//! has the file and the digests that it always had.

use std::{collections::BTreeMap, sync::Arc};

use prost::Message;
use rusqlite::{Connection, OptionalExtension as _, params, types::Type};
use telegraft_ports::{Digest, MachineFault};
use telegraft_proto::internal::InheritSettings;
use telegraft_raft::Index;
use telegraft_sqlite::has_settings;

use super::schema::host_sql;

/// Where a setting comes from. Of those with one name, the module sees the one with the highest rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// A prefix gave it before the machine was restored, and none has since.
    Restored = 0,
    /// A prefix of the machine's name gives it.
    Prefix = 1,
    /// It was set for this machine.
    Own = 2,
}

impl Source {
    /// The word for it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Restored => "restored",
            Self::Prefix => "prefix",
            Self::Own => "own",
        }
    }
}

/// The settings that a module sees, with their sources, by name.
pub type Settings = BTreeMap<String, (String, Source)>;

/// All values of a machine, by name and source.
pub(crate) type Values = BTreeMap<(String, Source), String>;

/// Identifies the settings and limits that the machine has last taken from prefixes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InheritedVersion {
    pub(crate) origin: String,
    pub(crate) version: Index,
    digest: Digest,
}

impl InheritedVersion {
    pub(crate) fn from_entry(entry: &InheritSettings) -> Self {
        Self { origin: entry.origin.clone(), version: entry.version, digest: settings_digest(entry) }
    }

    /// Whether it is from this origin, and at least of this version.
    #[must_use]
    pub fn has_version(&self, origin: &str, version: Index) -> bool {
        self.origin == origin && self.version >= version
    }

    /// Whether the entry is not needed, because a machine that has last inherited `known` has the same settings
    /// already, or newer ones. `known` is `None` for a machine that has inherited nothing.
    #[must_use]
    pub fn covers(known: Option<&Self>, entry: &InheritSettings) -> bool {
        known.map_or(entry.settings.is_empty() && entry.limits.is_none(), |known| {
            known.origin == entry.origin && (known.version >= entry.version || known.digest == settings_digest(entry))
        })
    }

    /// Reads which version of its prefix's settings the machine has inherited. `None` if it has inherited none.
    pub(crate) fn read(conn: &Connection) -> Result<Option<Arc<Self>>, MachineFault> {
        host_sql("the settings", || {
            if !has_settings(conn)? {
                return Ok(None);
            }
            let read = conn.query_row("SELECT origin, version, digest FROM _telegraft_inherited", [], |row| {
                let version = row.get::<_, i64>(1)?.cast_unsigned();
                Ok(Arc::new(Self { origin: row.get(0)?, version, digest: Digest(row.get(2)?) }))
            });
            read.optional()
        })
    }

    pub(crate) fn write(&self, conn: &Connection) -> Result<(), MachineFault> {
        let values = params![self.origin, self.version.cast_signed(), self.digest.0];
        host_sql("the settings", || {
            conn.execute("INSERT OR REPLACE INTO _telegraft_inherited VALUES (1, ?1, ?2, ?3)", values)
        })
        .map(drop)
    }
}

fn settings_digest(entry: &InheritSettings) -> Digest {
    let mut encoded: Vec<u8> = entry.settings.iter().flat_map(Message::encode_length_delimited_to_vec).collect();
    if let Some(set_at) = entry.limits.as_ref().and_then(|limits| limits.set_at) {
        // No setting is empty, so this byte ends them.
        encoded.push(0);
        encoded.extend(set_at.encode_to_vec());
    }
    Digest::of(&encoded)
}

/// Reads all values.
pub(crate) fn read(conn: &Connection) -> Result<Values, MachineFault> {
    host_sql("the settings", || {
        if !has_settings(conn)? {
            return Ok(Values::new());
        }
        let mut statement = conn.prepare("SELECT name, source, value FROM _telegraft_settings")?;
        let rows = statement.query_map([], |row| {
            let rank: i64 = row.get(1)?;
            let source =
                [Source::Restored, Source::Prefix, Source::Own].into_iter().find(|source| *source as i64 == rank);
            let source =
                source.ok_or_else(|| rusqlite::Error::InvalidColumnType(1, "source".to_owned(), Type::Integer))?;
            Ok(((row.get(0)?, source), row.get(2)?))
        })?;
        rows.collect()
    })
}

/// Replaces all values. The tables must exist.
pub(crate) fn write(conn: &Connection, values: &Values) -> Result<(), MachineFault> {
    host_sql("the settings", || {
        conn.execute("DELETE FROM _telegraft_settings", [])?;
        let mut insert = conn.prepare("INSERT INTO _telegraft_settings VALUES (?1, ?2, ?3)")?;
        values
            .iter()
            .try_for_each(|((name, source), value)| insert.execute(params![name, *source as i64, value]).map(drop))
    })
}

/// The settings that a module sees. The values of one name are sorted by their source, so the highest rank overwrites
/// the others.
pub(crate) fn effective(values: &Values) -> Settings {
    let mut settings = Settings::new();
    settings.extend(values.iter().map(|((name, source), value)| (name.clone(), (value.clone(), *source))));
    settings
}
