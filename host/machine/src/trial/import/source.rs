//! The SQLite file that is imported. It is only read, in one transaction, and nothing in it is trusted.

use std::{fs::File, io::Read as _, path::Path, time::Duration};

use rusqlite::{Connection, OpenFlags, config::DbConfig, ffi::SQLITE_READONLY_ROLLBACK};
use telegraft_sqlite::{files::with_suffix, is_guest_error, is_without_rowid, quote};

use super::report::{ImportError, ImportReport, Remedy};
use crate::read::export::application_id;

/// How long to wait for a program that is writing to the file.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Where a file's header has the version that is needed to write it (<https://www.sqlite.org/fileformat.html>).
const WRITE_VERSION_OFFSET: usize = 18;
/// That version in WAL mode.
const WAL_WRITE_VERSION: u8 = 2;
/// SQLite's modules of virtual tables, and the endings of the tables in which they keep their data.
const SHADOW_TABLES: [(&[&str], &[&str]); 4] = [
    (&["fts3"], &["content", "segdir", "segments", "stat"]),
    (&["fts4"], &["content", "docsize", "segdir", "segments", "stat"]),
    (&["fts5"], &["config", "content", "data", "docsize", "idx"]),
    (&["geopoly", "rtree", "rtree_i32"], &["node", "parent", "rowid"]),
];

/// Options of virtual tables, each with the ending of a shadow table that is not created with it. A table of that name
/// then belongs to the application.
const SHADOW_OMITTING_OPTIONS: [(&str, &str); 3] =
    [("content=", "content"), ("columnsize=0", "docsize"), ("matchinfo=fts3", "docsize")];

/// A table, index, view or trigger.
pub(super) struct SourceObject {
    pub kind: String,
    pub name: String,
    /// The table or view that it belongs to, or its own name.
    pub table: String,
    pub sql: String,
}

impl ImportReport {
    /// Adds a problem of a table, index, view or trigger.
    pub(super) fn refuse_object(&mut self, object: &SourceObject, why: String, remedy: Remedy) {
        self.refuse(&object.kind, &object.name, why, remedy);
    }
}

impl SourceObject {
    pub(super) fn is_virtual(&self) -> bool {
        self.sql.get(..14).is_some_and(|words| words.eq_ignore_ascii_case("CREATE VIRTUAL"))
    }

    /// The endings of the tables behind this virtual one. Those of an unknown module count as ordinary tables.
    fn shadow_endings(&self) -> Vec<&'static str> {
        let sql = self.sql.to_ascii_lowercase();
        let words =
            || sql.split(|letter: char| !letter.is_alphanumeric() && letter != '_').filter(|word| !word.is_empty());
        let mut modules = words().zip(words().skip(1)).filter_map(|(word, next)| (word == "using").then_some(next));
        let known = modules.find_map(|module| SHADOW_TABLES.into_iter().find(|(modules, _)| modules.contains(&module)));
        let options: String =
            sql.chars().filter(|letter| !letter.is_whitespace() && !"'\"`".contains(*letter)).collect();
        let has = |option: &str| ["(", ","].iter().any(|before| options.contains(&format!("{before}{option}")));
        let is_made =
            |ending: &&str| !SHADOW_OMITTING_OPTIONS.iter().any(|(option, lacking)| lacking == ending && has(option));
        known.into_iter().flat_map(|(_, endings)| endings.iter().copied()).filter(is_made).collect()
    }

    fn is_shadow_of(&self, other: &SourceObject) -> bool {
        let is_named = |(owner, ending): (&str, &str)| {
            owner.eq_ignore_ascii_case(&other.name) && other.shadow_endings().contains(&ending)
        };
        other.is_virtual() && self.table.rsplit_once('_').is_some_and(is_named)
    }
}

/// The objects of a database, in the order in which they were made. Leaves out SQLite's own, and an export's list of
/// files, which gives the importing machine no files.
pub(super) fn objects(conn: &Connection) -> rusqlite::Result<Vec<SourceObject>> {
    let mut select = conn.prepare(
        "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE sql IS NOT NULL AND lower(substr(name, 1, 7)) <> 'sqlite_' \
         AND tbl_name <> '_telegraft_files' ORDER BY rowid",
    )?;
    let object = |row: &rusqlite::Row<'_>| {
        Ok(SourceObject { kind: row.get(0)?, name: row.get(1)?, table: row.get(2)?, sql: row.get(3)? })
    };
    select.query_map([], object)?.collect()
}

/// Reads a unit of UTF-16.
pub(super) type ByteOrder = fn([u8; 2]) -> u16;

/// An open file.
pub(super) struct SourceFile {
    pub conn: Connection,
    /// Its objects, without those that are left out, and without the tables behind virtual ones.
    pub objects: Vec<SourceObject>,
    /// The names of these tables.
    shadows: Vec<String>,
}

impl SourceFile {
    /// Opens a file. The objects that are `skipped` are left out, with their indexes and triggers.
    pub(super) fn open(path: &Path, skipped: &[String]) -> Result<Self, ImportError> {
        let conn = connect(path)?;
        let all = objects(&conn).map_err(|error| match error.sqlite_extended_error_code() {
            Some(SQLITE_READONLY_ROLLBACK) => ImportError::HotJournal(with_suffix(path, "-journal")),
            _ => error.into(),
        })?;
        let is_skipped = |name: &String| skipped.iter().any(|skipped| skipped.eq_ignore_ascii_case(name));
        if let Some(unknown) = skipped.iter().find(|name| !all.iter().any(|one| one.name.eq_ignore_ascii_case(name))) {
            return Err(ImportError::NoSuchObject(unknown.clone()));
        }
        let virtuals: Vec<&SourceObject> = all.iter().filter(|one| one.is_virtual()).collect();
        let is_shadow = |one: &SourceObject| !one.is_virtual() && virtuals.iter().any(|other| one.is_shadow_of(other));
        let stays: Vec<bool> =
            all.iter().map(|one| !(is_skipped(&one.name) || is_skipped(&one.table) || is_shadow(one))).collect();
        let shadows =
            all.iter().filter(|one| one.kind == "table" && is_shadow(one)).map(|one| one.name.clone()).collect();
        let objects = all.into_iter().zip(stays).filter_map(|(one, stays)| stays.then_some(one)).collect();
        Ok(Self { conn, objects, shadows })
    }

    /// Checks the pages of a table and its indexes. Reading its rows alone could miss some.
    pub(super) fn check(&self, table: &str) -> Result<(), ImportError> {
        match self.conn.query_row("SELECT * FROM pragma_quick_check(?1)", [table], |row| row.get::<_, String>(0)) {
            Ok(verdict) if verdict == "ok" => Ok(()),
            Ok(verdict) => {
                let first = verdict.lines().find(|line| !line.starts_with("***"));
                Err(ImportError::Damaged(first.unwrap_or_default().to_owned()))
            }
            // An index needs a collation or a function of the file's own program.
            Err(error) if error.sqlite_error_code().is_some_and(is_guest_error) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// The quoted names of the columns that are copied, and whether the first one is the row id.
    pub(super) fn columns(&self, table: &str) -> rusqlite::Result<(Vec<String>, bool)> {
        let mut select = self.conn.prepare("SELECT name, hidden = 0 FROM pragma_table_xinfo(?1)")?;
        let all = select.query_map([table], |row| Ok((row.get(0)?, row.get(1)?)))?;
        let all: Vec<(String, bool)> = all.collect::<Result<_, _>>()?;
        let is_free = |name: &&str| !all.iter().any(|(column, _)| column.eq_ignore_ascii_case(name));
        // A column that is an alias of the row id gets the same value.
        let rowid = if is_without_rowid(&self.conn, table)? {
            None
        } else {
            ["rowid", "_rowid_", "oid"].into_iter().find(is_free)
        };
        let stored = all.iter().filter(|(_, is_stored)| *is_stored).map(|(name, _)| quote(name));
        Ok((rowid.map(str::to_owned).into_iter().chain(stored).collect(), rowid.is_some()))
    }

    /// The names of the columns whose values are in the file: all but the virtual ones.
    pub(super) fn stored_columns(&self, table: &str) -> rusqlite::Result<Vec<String>> {
        let mut select = self.conn.prepare("SELECT name FROM pragma_table_xinfo(?1) WHERE hidden <> 2")?;
        select.query_map([table], |row| row.get(0))?.collect()
    }

    /// The expressions by which a row of the table is found. There are none if columns hide all names of its row id.
    pub(super) fn key(&self, table: &str) -> rusqlite::Result<Vec<String>> {
        if let (mut columns, true) = self.columns(table)? {
            columns.truncate(1);
            return Ok(columns);
        }
        let mut select = self.conn.prepare("SELECT name, coll FROM pragma_index_xinfo(?1) WHERE key")?;
        let parts = select.query_map([table], |row| <(String, String)>::try_from(row))?;
        parts
            .map(|part| part.map(|(name, collation)| format!("{} COLLATE {}", quote(&name), quote(&collation))))
            .collect()
    }

    /// `None` if the file's texts are in UTF-8.
    pub(super) fn utf16(&self) -> rusqlite::Result<Option<ByteOrder>> {
        let encoding: String = self.conn.pragma_query_value(None, "encoding", |row| row.get(0))?;
        Ok(match &*encoding {
            "UTF-16le" => Some(u16::from_le_bytes),
            "UTF-16be" => Some(u16::from_be_bytes),
            _ => None,
        })
    }

    /// The highest id that AUTOINCREMENT has given a row of the table.
    pub(super) fn sequence(&self, table: &str) -> rusqlite::Result<Option<i64>> {
        if !self.has_object("sqlite_sequence")? {
            return Ok(None);
        }
        let select = "SELECT max(CAST(seq AS INTEGER)) FROM sqlite_sequence WHERE name = ?1";
        self.conn.query_row(select, [table], |row| row.get(0))
    }

    /// The schema version that an export has recorded for the module with this name.
    pub(super) fn exported_version(&self, module: &str) -> rusqlite::Result<Option<u32>> {
        let read = |name| self.conn.pragma_query_value(None, name, |row| row.get::<_, i32>(0));
        let is_exported = read("application_id")? == application_id(module);
        let version = read("user_version")?.cast_unsigned();
        Ok(is_exported.then_some(version))
    }

    /// What the file has besides its objects, and a machine has not. With `uses_version`, its user_version is not among
    /// that.
    pub(super) fn notes_on_omissions(&self, uses_version: bool) -> rusqlite::Result<Vec<String>> {
        let version: i64 = self.conn.pragma_query_value(None, "user_version", |row| row.get(0))?;
        let statistics = "the statistics of ANALYZE are left out: a machine plans its queries without them";
        let version =
            (version != 0 && !uses_version).then(|| format!("the file's user_version, {version}, is left out"));
        let shadows = (!self.shadows.is_empty())
            .then(|| format!("the data of virtual tables is left out: {}", self.shadows.join(", ")));
        Ok(self
            .has_object("sqlite_stat1")?
            .then(|| statistics.to_owned())
            .into_iter()
            .chain(version)
            .chain(shadows)
            .collect())
    }

    fn has_object(&self, name: &str) -> rusqlite::Result<bool> {
        self.conn.query_row("SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = ?1)", [name], |row| row.get(0))
    }
}

/// Opens the file for reading, and begins the one transaction in which all of it is read.
fn connect(path: &Path) -> rusqlite::Result<Connection> {
    // SQLite looks for the WAL beside the file that a link leads to.
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let mut header = [0; WRITE_VERSION_OFFSET + 1];
    let is_wal = File::open(&path).and_then(|mut file| file.read_exact(&mut header)).is_ok()
        && header[WRITE_VERSION_OFFSET] == WAL_WRITE_VERSION;
    // If a file in WAL mode has no WAL, no program has it open. It is then opened as immutable, because SQLite would
    // otherwise create a WAL, and leave it there.
    let is_at_rest = is_wal && !with_suffix(&path, "-wal").exists();
    let escaped: String = path.as_os_str().as_encoded_bytes().iter().map(|byte| format!("%{byte:02x}")).collect();
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let uri = format!("file:{escaped}?immutable={}", u8::from(is_at_rest));
    // The default layer would take bytes that the file reserves in its pages for our checksums.
    let conn = Connection::open_with_flags_and_vfs(uri, flags, "unix")?;
    conn.busy_timeout(LOCK_TIMEOUT)?;
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
    conn.execute_batch("PRAGMA cell_size_check = ON; BEGIN")?;
    Ok(conn)
}
