//! The host's own tables in `machine.db`, and the checks when that file is opened. All names begin with `_telegraft_`.
//!
//! | table | a row is |
//! |---|---|
//! | `_telegraft_meta` | the one row of values that change with every batch: applied index, newest time, newest entropy, index of the newest activation, effect digest, logical bytes of data, commands applied |
//! | `_telegraft_sessions` | an answer that is remembered, by the index of its entry ([`super::sessions`]) |
//! | `_telegraft_uploads` | a module of which some chunks have arrived ([`crate::modules::catalog`]) |
//! | `_telegraft_chunks` | a chunk of a module, complete or not |
//! | `_telegraft_modules` | a complete module |
//! | `_telegraft_layouts` | the newest schema version (`schema`) of a module's name |
//! | `_telegraft_offsets` | the offset of a table of the guest; created by `telegraft-sqlite` when the first one is recorded |
//! | `_telegraft_duplicates` | a value of a key that several rows of the guest have in a UNIQUE index; `telegraft-sqlite` has this table only while there are such rows |
//! | `_telegraft_active` | the active module (one row, or none) |
//! | `_telegraft_limits` | the limits (one row; none before the first activation) ([`super::limits`]) |
//! | `_telegraft_activations` | the activations that can be rolled back, the newest on top ([`crate::modules::activations`]) |
//! | `_telegraft_rollouts` | the last step of a rollout, or of all revisions; created by the first one ([`crate::modules::steps`]) |
//! | `_telegraft_history` | a line of the machine's history, by the index of its entry ([`super::history`]) |
//! | `_telegraft_checkpoints` | a checkpoint, with its voters and the effect digest of this replica there; it is not part of the state digest ([`crate::agree::checkpoints`]) |
//! | `_telegraft_reports` | a replica's report of a checkpoint |
//! | `_telegraft_halted` | why this replica is halted (one row, or none): a host's own matter, so not part of the digest |
//! | `_telegraft_restored` | the snapshot that this state was restored from (one row, or none): a host's own matter, so not part of the digest ([`crate::load`]) |
//! | `_telegraft_settings` | a value of a setting, by its name and source; like the next one, created with the first setting ([`super::settings`]) |
//! | `_telegraft_inherited` | which settings of prefixes the machine has (one row, or none) |
//! | `_telegraft_marks` | how far an import has come; created by the first one ([`super::marks`]) |
//! | `_telegraft_receipts` | a write of a route that was applied, by its request's id; created by the first one ([`super::receipts`]) |
//! | `_telegraft_files` | a file that a user has uploaded; like the next one, created by the first upload ([`stored_files`]) |
//! | `_telegraft_file_totals` | the number and the bytes of the files in a state |
//! | `_telegraft_fence` | the lowest epoch of calls (one row); created by the first seal ([`super::fence`]) |
//! | `_telegraft_first_attempts` | the newest first attempt in a block of entries; created by the first guarded write ([`super::first_attempts`]) |
//! | `_telegraft_clients` | the request ids of a tracked client; like the next one, created by the first tracked write ([`super::clients`]) |
//! | `_telegraft_client_totals` | the number of a caller's tracked clients |
//! | `_telegraft_continuity` | the last break in service, and the generation (one row); created for the first module that imports it ([`Continuity`]) |
//! | `_telegraft_live` | the one row with the settings of events, and the totals of events and alarms; like the next two, created when it is first needed ([`super::live`]) |
//! | `_telegraft_events` | the events of an entry, by its index |
//! | `_telegraft_alarms` | an alarm that has not fired |
//! | `_telegraft_outbox` | the one row with the totals and the origins of calls; like the next five, created when it is first needed ([`super::calls`]) |
//! | `_telegraft_calls` | a call of the module that has no result yet |
//! | `_telegraft_results` | a result that its handler has not taken yet |
//! | `_telegraft_routes` | the machine to which a stream of this machine's calls is sent |
//! | `_telegraft_streams` | how far a stream of another machine's calls was applied |
//! | `_telegraft_replies` | the outcome of such a call, until its sender has it |
//! | `_telegraft_senders` | the machine that sends a stream; like the next one, created by the first entry that names one ([`super::calls::peers`]) |
//! | `_telegraft_answers` | the newest call of a stream that a machine has answered |
//!
//! Unsigned 64-bit values are kept as SQLite's signed ones with the same bits. `application_id` is `TGRF`,
//! `user_version` the version of this format.

use std::{
    fs,
    io::{self, Write as _},
    path::Path,
    sync::OnceLock,
};

use rusqlite::{Connection, OpenFlags, Row, config::DbConfig, params};
use telegraft_ports::{Digest, ErrorWithAdvice, FaultKind, MachineFault};
use telegraft_raft::Index;
use telegraft_sqlite::{
    Continuity, DUPLICATES_TABLE, Database, REBUILD_ADVICE, checksums, fault,
    files::{file_fault, remove_database, with_suffix},
    has_duplicates, has_settings, is_about_an_index, is_guest_error, stored_files,
};
use telegraft_wasm::Context;

/// Advice for a database of another version of Telegraft.
const ANOTHER_FORMAT: &str = "Run the version that wrote it, or move machine.db, machine.db-wal and machine.db-shm out of the \
                              machine's folder while this host is stopped: then the data is rebuilt from a snapshot and the log";

/// Name of the database in a machine's folder.
pub(crate) const DATABASE_FILE: &str = "machine.db";

/// An effect digest, of one entry or chained over all entries up to one ([`crate::agree::chain`]).
pub(crate) type EffectDigest = [u8; 32];

const APPLICATION_ID: i32 = 0x5447_5246;
const FORMAT: i32 = 4;
/// The format before pages had checksums. It has the same tables, and is still read and written.
const FORMAT_WITHOUT_CHECKSUMS: i32 = 3;

/// Maximum size of files that are checked completely, which takes a few tenths of a second. In larger files damage is
/// found when it is read.
const QUICK_CHECK_BYTES_MAX: u64 = 64 << 20;

/// The same for a machine's own file with checksums, so that the time of a start does not depend on the size of the
/// data.
const START_CHECK_BYTES_MAX: u64 = 2 << 20;

/// Maximum number of SQLite's steps for that check. A table's rows need far fewer, unless their generated columns refer
/// to each other in long chains.
const QUICK_CHECK_STEPS_MAX: i64 = 100_000_000;

const TABLES: &str = "
CREATE TABLE _telegraft_meta(
    id INTEGER PRIMARY KEY CHECK (id = 1),
    applied INTEGER NOT NULL,
    time_us INTEGER NOT NULL,
    entropy_high INTEGER NOT NULL,
    entropy_low INTEGER NOT NULL,
    activated INTEGER NOT NULL,
    effects BLOB NOT NULL,
    data_bytes INTEGER NOT NULL,
    commands INTEGER NOT NULL
) STRICT;
INSERT INTO _telegraft_meta VALUES (1, 0, 0, 0, 0, 0, zeroblob(32), 0, 0);
CREATE TABLE _telegraft_sessions(
    at INTEGER PRIMARY KEY,
    client TEXT NOT NULL,
    request INTEGER NOT NULL,
    call BLOB NOT NULL,
    code INTEGER NOT NULL,
    body BLOB NOT NULL
) STRICT;
CREATE TABLE _telegraft_uploads(
    digest BLOB PRIMARY KEY,
    size INTEGER NOT NULL,
    received INTEGER NOT NULL,
    touched INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
CREATE TABLE _telegraft_chunks(
    digest BLOB NOT NULL,
    start INTEGER NOT NULL,
    data BLOB NOT NULL,
    UNIQUE (digest, start)
) STRICT;
CREATE TABLE _telegraft_modules(
    digest BLOB PRIMARY KEY,
    name TEXT NOT NULL,
    version TEXT NOT NULL,
    schema INTEGER NOT NULL,
    size INTEGER NOT NULL,
    uploaded INTEGER NOT NULL,
    activated INTEGER NOT NULL,
    reuse INTEGER NOT NULL,
    engine TEXT NOT NULL
) STRICT, WITHOUT ROWID;
CREATE TABLE _telegraft_layouts(
    name TEXT PRIMARY KEY,
    schema INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
CREATE TABLE _telegraft_active(
    id INTEGER PRIMARY KEY CHECK (id = 1),
    digest BLOB NOT NULL,
    service BLOB NOT NULL
) STRICT;
CREATE TABLE _telegraft_limits(
    id INTEGER PRIMARY KEY CHECK (id = 1),
    fuel INTEGER NOT NULL,
    memory_bytes INTEGER NOT NULL,
    sql_steps INTEGER NOT NULL,
    rows INTEGER NOT NULL,
    result_bytes INTEGER NOT NULL,
    reply_bytes INTEGER NOT NULL,
    value_bytes INTEGER NOT NULL,
    database_bytes INTEGER NOT NULL,
    module_bytes INTEGER NOT NULL
) STRICT;
CREATE TABLE _telegraft_activations(
    at INTEGER PRIMARY KEY,
    digest BLOB NOT NULL,
    reuse INTEGER NOT NULL,
    name TEXT NOT NULL,
    schema INTEGER NOT NULL,
    from_schema INTEGER,
    kept INTEGER NOT NULL,
    data_bytes INTEGER NOT NULL,
    commands INTEGER NOT NULL
) STRICT;
CREATE TABLE _telegraft_history(
    at INTEGER PRIMARY KEY,
    time_us INTEGER NOT NULL,
    what TEXT NOT NULL,
    digest BLOB,
    name TEXT NOT NULL,
    version TEXT NOT NULL,
    schema INTEGER NOT NULL,
    engine TEXT NOT NULL,
    detail TEXT NOT NULL,
    commands INTEGER NOT NULL
) STRICT;
CREATE TABLE _telegraft_checkpoints(
    at INTEGER PRIMARY KEY,
    voters INTEGER NOT NULL,
    own BLOB NOT NULL
) STRICT;
CREATE TABLE _telegraft_reports(
    at INTEGER NOT NULL,
    host INTEGER NOT NULL,
    digest BLOB NOT NULL,
    PRIMARY KEY (at, host)
) STRICT, WITHOUT ROWID;
CREATE TABLE _telegraft_halted(
    id INTEGER PRIMARY KEY CHECK (id = 1),
    why TEXT NOT NULL
) STRICT;
CREATE TABLE _telegraft_restored(
    id INTEGER PRIMARY KEY CHECK (id = 1),
    at INTEGER NOT NULL,
    term INTEGER NOT NULL,
    conf_state BLOB NOT NULL
) STRICT;
";

/// The tables for events and alarms.
pub(crate) const LIVE_TABLES: &str = "
CREATE TABLE _telegraft_live(
    id INTEGER PRIMARY KEY CHECK (id = 1),
    events_bytes INTEGER NOT NULL,
    events_age_us INTEGER NOT NULL,
    watched TEXT NOT NULL,
    bytes_used INTEGER NOT NULL,
    removed INTEGER NOT NULL,
    alarms INTEGER NOT NULL,
    parked INTEGER NOT NULL
) STRICT;
CREATE TABLE _telegraft_events(
    at INTEGER PRIMARY KEY,
    time_us INTEGER NOT NULL,
    body BLOB NOT NULL
) STRICT;
CREATE TABLE _telegraft_alarms(
    name TEXT NOT NULL PRIMARY KEY,
    due_us INTEGER NOT NULL,
    at_us INTEGER NOT NULL,
    failures INTEGER NOT NULL,
    failure TEXT NOT NULL,
    payload BLOB NOT NULL
) STRICT;
CREATE INDEX _telegraft_alarms_due ON _telegraft_alarms(due_us, name);
";

/// Whether the database has the [`LIVE_TABLES`].
pub(crate) fn has_live_tables(conn: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_live')";
    conn.prepare_cached(sql)?.query_row([], |row| row.get(0))
}

/// The tables for settings. `telegraft-sqlite` reads the first one for guests.
pub(crate) const SETTINGS_TABLES: &str = "
CREATE TABLE _telegraft_settings(
    name TEXT NOT NULL,
    source INTEGER NOT NULL,
    value TEXT NOT NULL,
    PRIMARY KEY (name, source)
) STRICT;
CREATE TABLE _telegraft_inherited(
    id INTEGER PRIMARY KEY CHECK (id = 1),
    origin TEXT NOT NULL,
    version INTEGER NOT NULL,
    digest BLOB NOT NULL
) STRICT;
";

/// The tables for calls. A `head` is an encoded `telegraft.v1.OutgoingCall` without its body.
pub(crate) const CALL_TABLES: &str = "
CREATE TABLE _telegraft_outbox(
    id INTEGER PRIMARY KEY CHECK (id = 1),
    last_id INTEGER NOT NULL,
    origin INTEGER NOT NULL,
    first_origin INTEGER NOT NULL,
    released_origin INTEGER NOT NULL,
    seed INTEGER NOT NULL,
    inherited_through INTEGER NOT NULL,
    pending INTEGER NOT NULL,
    results INTEGER NOT NULL,
    parked INTEGER NOT NULL,
    reply_bytes INTEGER NOT NULL
) STRICT;
CREATE TABLE _telegraft_calls(
    id INTEGER PRIMARY KEY,
    time_us INTEGER NOT NULL,
    stream INTEGER NOT NULL,
    destination TEXT NOT NULL,
    head BLOB NOT NULL,
    body BLOB NOT NULL
) STRICT;
CREATE TABLE _telegraft_results(
    id INTEGER PRIMARY KEY,
    due_us INTEGER NOT NULL,
    failures INTEGER NOT NULL,
    failure TEXT NOT NULL,
    destination TEXT NOT NULL,
    head BLOB NOT NULL,
    result BLOB NOT NULL
) STRICT;
CREATE INDEX _telegraft_results_due ON _telegraft_results(due_us);
CREATE TABLE _telegraft_routes(
    stream INTEGER PRIMARY KEY,
    generation INTEGER NOT NULL,
    receiver INTEGER NOT NULL,
    doubted_through INTEGER NOT NULL
) STRICT;
CREATE TABLE _telegraft_streams(
    stream INTEGER PRIMARY KEY,
    last_id INTEGER NOT NULL,
    closed INTEGER NOT NULL,
    reply_bytes INTEGER NOT NULL
) STRICT;
CREATE TABLE _telegraft_replies(
    stream INTEGER NOT NULL,
    id INTEGER NOT NULL,
    is_rejection INTEGER NOT NULL,
    body BLOB NOT NULL,
    PRIMARY KEY (stream, id)
) STRICT, WITHOUT ROWID;
";

/// Whether the database has the [`CALL_TABLES`].
pub(crate) fn has_call_tables(conn: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_outbox')";
    conn.prepare_cached(sql)?.query_row([], |row| row.get(0))
}

/// The index of the pending HTTP calls that have names.
pub(crate) const CALL_NAMES_TABLE: &str = "
CREATE TABLE _telegraft_call_names(
    name TEXT NOT NULL,
    id INTEGER NOT NULL,
    PRIMARY KEY (name, id)
) STRICT, WITHOUT ROWID;
";

/// Whether the database has the [`CALL_NAMES_TABLE`].
pub(crate) fn has_call_names_table(conn: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_call_names')";
    conn.prepare_cached(sql)?.query_row([], |row| row.get(0))
}

/// The table that has a row while a rollback holds the machine.
pub(crate) const ROLLBACK_HOLD_TABLE: &str = "
CREATE TABLE _telegraft_rollback_hold(id INTEGER PRIMARY KEY CHECK (id = 1)) STRICT;
";

/// Whether the database has the [`ROLLBACK_HOLD_TABLE`].
pub(crate) fn has_rollback_hold_table(conn: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_rollback_hold')";
    conn.prepare_cached(sql)?.query_row([], |row| row.get(0))
}

/// The tables for the machines with which calls are exchanged.
pub(crate) const PEER_TABLES: &str = "
CREATE TABLE _telegraft_senders(stream INTEGER PRIMARY KEY, origin INTEGER NOT NULL) STRICT;
CREATE TABLE _telegraft_answers(
    stream INTEGER NOT NULL,
    origin INTEGER NOT NULL,
    last_id INTEGER NOT NULL,
    PRIMARY KEY (stream, origin)
) STRICT, WITHOUT ROWID;
";

/// Whether the database has the [`PEER_TABLES`].
pub(crate) fn has_peer_tables(conn: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_senders')";
    conn.prepare_cached(sql)?.query_row([], |row| row.get(0))
}

/// The table for the steps of rollouts.
pub(crate) const ROLLOUTS_TABLE: &str = "
CREATE TABLE _telegraft_rollouts(
    rollout INTEGER PRIMARY KEY,
    origin INTEGER NOT NULL,
    turn INTEGER NOT NULL,
    outcome INTEGER NOT NULL,
    at INTEGER NOT NULL
) STRICT;
";

/// Whether the database has the [`ROLLOUTS_TABLE`].
pub(crate) fn has_rollouts_table(conn: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_rollouts')";
    conn.prepare_cached(sql)?.query_row([], |row| row.get(0))
}

/// The table for the marks of imports.
pub(crate) const MARKS_TABLE: &str = "
CREATE TABLE _telegraft_marks(
    at INTEGER PRIMARY KEY,
    target TEXT NOT NULL,
    id TEXT NOT NULL,
    position INTEGER NOT NULL,
    state BLOB NOT NULL,
    changed INTEGER NOT NULL,
    time_us INTEGER NOT NULL,
    UNIQUE (target, id)
) STRICT;
";

/// Whether the database has the [`MARKS_TABLE`].
pub(crate) fn has_marks_table(conn: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_marks')";
    conn.prepare_cached(sql)?.query_row([], |row| row.get(0))
}

/// The table for the receipts of routes.
pub(crate) const RECEIPTS_TABLE: &str = "
CREATE TABLE _telegraft_receipts(
    number INTEGER PRIMARY KEY,
    id BLOB NOT NULL UNIQUE,
    time_us INTEGER NOT NULL,
    reply BLOB NOT NULL
) STRICT;
";

/// Whether the database has the [`RECEIPTS_TABLE`].
pub(crate) fn has_receipts_table(conn: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_receipts')";
    conn.prepare_cached(sql)?.query_row([], |row| row.get(0))
}

/// The table for the fence.
pub(crate) const FENCE_TABLE: &str =
    "CREATE TABLE _telegraft_fence(id INTEGER PRIMARY KEY CHECK (id = 1), epoch INTEGER NOT NULL) STRICT";

/// Whether the database has the [`FENCE_TABLE`].
pub(crate) fn has_fence_table(conn: &Connection) -> rusqlite::Result<bool> {
    conn.query_row("SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_fence')", [], |row| row.get(0))
}

/// The table for the first attempts of guarded writes.
pub(crate) const FIRST_ATTEMPTS_TABLE: &str =
    "CREATE TABLE _telegraft_first_attempts(start INTEGER PRIMARY KEY, newest_ms INTEGER NOT NULL) STRICT";

/// Whether the database has the [`FIRST_ATTEMPTS_TABLE`].
pub(crate) fn has_first_attempts_table(conn: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_first_attempts')";
    conn.prepare_cached(sql)?.query_row([], |row| row.get(0))
}

/// The tables for tracked clients.
pub(crate) const CLIENT_TABLES: &str = "
CREATE TABLE _telegraft_clients(
    session BLOB PRIMARY KEY,
    caller BLOB NOT NULL,
    time_us INTEGER NOT NULL,
    requests BLOB NOT NULL
) STRICT, WITHOUT ROWID;
CREATE INDEX _telegraft_clients_by_time ON _telegraft_clients(time_us);
CREATE TABLE _telegraft_client_totals(caller BLOB PRIMARY KEY, clients INTEGER NOT NULL) STRICT, WITHOUT ROWID;
";

/// Whether the database has the [`CLIENT_TABLES`].
pub(crate) fn has_client_tables(conn: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = '_telegraft_clients')";
    conn.query_row(sql, [], |row| row.get(0))
}

/// The table for the breaks in service.
pub(crate) const CONTINUITY_TABLE: &str = "
CREATE TABLE _telegraft_continuity(
    id INTEGER PRIMARY KEY CHECK (id = 1),
    interrupted_at INTEGER NOT NULL,
    resumed_us INTEGER,
    generation INTEGER NOT NULL,
    origin INTEGER NOT NULL
) STRICT;
";

/// Whether the database has the [`CONTINUITY_TABLE`].
pub(crate) fn has_continuity_table(conn: &Connection) -> rusqlite::Result<bool> {
    Continuity::read(conn).map(|record| record.is_some())
}

/// The values that change with every batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Meta {
    /// The applied index.
    pub applied: Index,
    /// Newest time of any entry.
    pub time_us: u64,
    /// The entropy of the newest entry.
    pub entropy: (u64, u64),
    /// Index of the newest activation, or 0.
    pub activated: Index,
    /// The effect digest at `applied`.
    pub effects: EffectDigest,
    /// Logical bytes of the guest's rows; see [`Limits::database_bytes`](super::limits::Limits::database_bytes).
    pub data_bytes: u64,
    /// Number of writes that a module was called for.
    pub commands: u64,
}

/// An empty database of this format. A host may create thousands of machines, and to write this file takes a fraction
/// of the time and the syncs of running the statements.
static EMPTY_DATABASE: OnceLock<Vec<u8>> = OnceLock::new();

/// Creates the database at `path`.
fn create(path: &Path) -> Result<(), MachineFault> {
    let new = with_suffix(path, ".new");
    if EMPTY_DATABASE.get().is_none() {
        remove_database(&new)?;
        let mut database = Database::open_writer(&new)?;
        create_tables(database.host()).map_err(|error| fault("cannot create a machine's tables", error))?;
        database.empty_wal()?;
        database.close()?;
        let bytes = fs::read(&new).map_err(|error| file_fault("read", &new, error))?;
        // Another thread may have been faster, with the same bytes.
        let _ = EMPTY_DATABASE.set(bytes);
    }
    let write = || -> io::Result<()> {
        let mut file = fs::File::create(&new)?;
        file.write_all(EMPTY_DATABASE.get().map(Vec::as_slice).unwrap_or_default())?;
        // SQLite syncs the folder when it creates the WAL. Until then nothing is lost if this file is.
        file.sync_all()?;
        fs::rename(&new, path)
    };
    write().map_err(|error| file_fault("create", path, error))
}

fn create_tables(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute_batch(format!(
        "BEGIN IMMEDIATE; PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {FORMAT}; {TABLES} COMMIT;"
    ))
}

/// Opens the database at `path`. Creates it if there is none; checks an existing one.
pub(crate) fn open(path: &Path) -> Result<Database, MachineFault> {
    if !path.exists() {
        create(path)?;
        return Database::open_writer(path);
    }
    let bytes = fs::metadata(path).map_or(0, |m| m.len());
    let applied_in_file = applied_without_wal(path);
    let database = Database::open_writer(path)?;
    let conn = database.host();
    // A file that is refused must stay as it is. Closing would copy a damaged WAL into it, and the next check would
    // pass.
    let keep_wal = |keep| conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, keep);
    let prepare = || -> rusqlite::Result<Result<(), DatabaseDefect>> {
        keep_wal(true)?;
        let (application, format) = application_id_and_format(conn)?;
        if application == 0 && format == 0 && is_empty(conn)? {
            create_tables(conn)?;
        }
        if applied_in_file
            .zip(read_applied_index(conn))
            .is_some_and(|(applied_in_file, with_wal)| applied_in_file > with_wal)
        {
            return Ok(Err(DatabaseDefect::Damaged(
                "its write-ahead log ends before changes that were copied from it".to_owned(),
            )));
        }
        let checked_max = if format == FORMAT { START_CHECK_BYTES_MAX } else { QUICK_CHECK_BYTES_MAX };
        let checked = check_with_depth(&database, bytes <= checked_max)?;
        keep_wal(checked.is_err())?;
        Ok(checked)
    };
    match prepare() {
        Ok(Ok(())) => Ok(database),
        Ok(Err(why)) => {
            let (kind, advice) = match why {
                DatabaseDefect::Another => (FaultKind::Other, "Name another data folder".to_owned()),
                DatabaseDefect::Format(_) => (FaultKind::Other, ANOTHER_FORMAT.to_owned()),
                DatabaseDefect::Damaged(_) => (FaultKind::Damaged, format!("To repair it, {REBUILD_ADVICE}")),
            };
            let refused = MachineFault::new(format!("{} cannot be used", path.display())).with_kind(kind);
            Err(refused.caused_by(ErrorWithAdvice::new(why, advice)))
        }
        Err(error) => Err(fault(&format!("cannot open {}", path.display()), error)),
    }
}

/// The applied index in the database file alone; `None` if there is no WAL, or the file alone cannot be read.
///
/// This detects a damaged WAL, which SQLite takes to end at the damage. If pages after the damage were copied to the
/// file already, the older pages before it would be mixed with them. The file alone then has a higher index than with
/// its WAL.
fn applied_without_wal(path: &Path) -> Option<i64> {
    fs::metadata(with_suffix(path, "-wal")).ok().filter(|wal| wal.len() > 0)?;
    checksums::register();
    let escaped: String = path.as_os_str().as_encoded_bytes().iter().map(|byte| format!("%{byte:02x}")).collect();
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    // After a crash, the file alone may be unreadable.
    read_applied_index(&Connection::open_with_flags(format!("file:{escaped}?immutable=1"), flags).ok()?)
}

fn read_applied_index(conn: &Connection) -> Option<i64> {
    conn.query_row("SELECT applied FROM _telegraft_meta", [], |row| row.get(0)).ok()
}

/// Why a file is not a usable database of a machine.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DatabaseDefect {
    /// The application id is another program's.
    #[error("it is another program's database")]
    Another,
    /// The format version is another one; this is its number.
    #[error("it has format {0}, and this version of Telegraft reads formats {FORMAT_WITHOUT_CHECKSUMS} and {FORMAT}")]
    Format(i32),
    /// SQLite found this damage.
    #[error("it is damaged ({0})")]
    Damaged(String),
}

/// Checks that the database is a machine's and undamaged. `bytes` is the file's size, which decides how thorough the
/// check is.
pub(crate) fn check(database: &Database, bytes: u64) -> rusqlite::Result<Result<(), DatabaseDefect>> {
    check_with_depth(database, bytes <= QUICK_CHECK_BYTES_MAX)
}

/// Checks the database's header, and with `reads_all` also its pages.
fn check_with_depth(database: &Database, reads_all: bool) -> rusqlite::Result<Result<(), DatabaseDefect>> {
    let conn = database.host();
    let (application, format) = application_id_and_format(conn)?;
    if application != APPLICATION_ID {
        return Ok(Err(DatabaseDefect::Another));
    }
    if format != FORMAT && format != FORMAT_WITHOUT_CHECKSUMS {
        return Ok(Err(DatabaseDefect::Format(format)));
    }
    if format == FORMAT && !checksums::are_enabled(conn) {
        return Ok(Err(DatabaseDefect::Damaged("its header says that its pages have no checksums".to_owned())));
    }
    if reads_all {
        // A CHECK constraint may depend on the time of the entry that wrote the row, and there is no entry now.
        conn.pragma_update(None, "ignore_check_constraints", true)?;
        let verdict = database.quick_check(QUICK_CHECK_STEPS_MAX);
        conn.pragma_update(None, "ignore_check_constraints", false)?;
        let verdict = match verdict {
            // A generated column that cannot be computed is not damage.
            Err(error) if error.sqlite_error_code().is_some_and(is_guest_error) => "ok".to_owned(),
            // Damage that was not found yet is found when it is read.
            verdict => verdict?.unwrap_or_else(|| "ok".to_owned()),
        };
        // All replicas and snapshots may have the same index, so refusing the file could lose the machine. The index is
        // repaired instead.
        if verdict != "ok" && !is_about_an_index(&verdict) {
            return Ok(Err(DatabaseDefect::Damaged(verdict)));
        }
    }
    Ok(Ok(()))
}

/// Whether the host's own tables are those of this version, and nothing else belongs to them: a trigger on one of them
/// would run without limits.
pub(crate) fn has_own_tables(conn: &Connection) -> rusqlite::Result<bool> {
    let own = |conn: &Connection| -> rusqlite::Result<Vec<[Option<String>; 4]>> {
        let mut statement = conn.prepare(
            "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE name <> '_telegraft_offsets' AND \
             (substr(name, 1, 11) = '_telegraft_' OR substr(tbl_name, 1, 11) = '_telegraft_') ORDER BY name",
        )?;
        let rows = statement.query_map([], |row| Ok([row.get(0)?, row.get(1)?, row.get(2)?, row.get(3)?]))?;
        rows.filter(|row| !matches!(row, Ok([_, _, Some(table), _]) if table == "_telegraft_offsets")).collect()
    };
    let new = Connection::open_in_memory()?;
    create_tables(&new)?;
    if has_settings(conn)? {
        new.execute_batch(SETTINGS_TABLES)?;
    }
    if has_live_tables(conn)? {
        new.execute_batch(LIVE_TABLES)?;
    }
    if has_rollouts_table(conn)? {
        new.execute_batch(ROLLOUTS_TABLE)?;
    }
    if has_call_tables(conn)? {
        new.execute_batch(CALL_TABLES)?;
    }
    if has_call_names_table(conn)? {
        new.execute_batch(CALL_NAMES_TABLE)?;
    }
    if has_rollback_hold_table(conn)? {
        new.execute_batch(ROLLBACK_HOLD_TABLE)?;
    }
    if has_peer_tables(conn)? {
        new.execute_batch(PEER_TABLES)?;
    }
    if has_marks_table(conn)? {
        new.execute_batch(MARKS_TABLE)?;
    }
    if has_receipts_table(conn)? {
        new.execute_batch(RECEIPTS_TABLE)?;
    }
    if has_fence_table(conn)? {
        new.execute_batch(FENCE_TABLE)?;
    }
    if has_first_attempts_table(conn)? {
        new.execute_batch(FIRST_ATTEMPTS_TABLE)?;
    }
    if has_continuity_table(conn)? {
        new.execute_batch(CONTINUITY_TABLE)?;
    }
    if has_client_tables(conn)? {
        new.execute_batch(CLIENT_TABLES)?;
    }
    if has_duplicates(conn)? {
        new.execute_batch(DUPLICATES_TABLE)?;
    }
    if stored_files::has_tables(conn)? {
        new.execute_batch(stored_files::TABLES)?;
    }
    Ok(own(conn)? == own(&new)?)
}

fn application_id_and_format(conn: &Connection) -> rusqlite::Result<(i32, i32)> {
    Ok((
        conn.pragma_query_value(None, "application_id", |row| row.get(0))?,
        conn.pragma_query_value(None, "user_version", |row| row.get(0))?,
    ))
}

fn is_empty(conn: &Connection) -> rusqlite::Result<bool> {
    conn.query_row("SELECT count(*) = 0 FROM sqlite_schema", [], |row| row.get(0))
}

/// Reads the values that change with every batch.
pub(crate) fn read_meta(conn: &Connection) -> Result<Meta, MachineFault> {
    let sql = "SELECT applied, time_us, entropy_high, entropy_low, activated, effects, data_bytes, commands FROM _telegraft_meta";
    let read = || {
        conn.prepare_cached(sql)?.query_row([], |row| {
            let u = |i: usize| row.get::<_, i64>(i).map(|v| v as u64);
            Ok(Meta {
                applied: u(0)?,
                time_us: u(1)?,
                entropy: (u(2)?, u(3)?),
                activated: u(4)?,
                effects: row.get(5)?,
                data_bytes: u(6)?,
                commands: u(7)?,
            })
        })
    };
    read().map_err(|e| fault("cannot read the applied index", e))
}

/// Writes the values that change with every batch.
pub(crate) fn write_meta(conn: &Connection, meta: &Meta) -> Result<(), MachineFault> {
    let sql = "UPDATE _telegraft_meta SET applied = ?1, time_us = ?2, entropy_high = ?3, entropy_low = ?4, activated = ?5, \
               effects = ?6, data_bytes = ?7, commands = ?8";
    let (high, low) = meta.entropy;
    let write = || {
        conn.prepare_cached(sql)?.execute(params![
            meta.applied as i64,
            meta.time_us as i64,
            high as i64,
            low as i64,
            meta.activated as i64,
            meta.effects,
            meta.data_bytes as i64,
            meta.commands as i64,
        ])
    };
    write().map(drop).map_err(|e| fault("cannot write the applied index", e))
}

/// The context of a call at this point of the log.
pub(crate) fn context(meta: &Meta) -> Context {
    Context { index: meta.applied, time_us: meta.time_us, entropy: meta.entropy }
}

pub(crate) fn digest_at(row: &Row<'_>, column: usize) -> rusqlite::Result<Digest> {
    row.get::<_, [u8; 32]>(column).map(Digest)
}

/// Runs the host's own SQL. A fault's message names `what` was read or written.
pub(crate) fn host_sql<T>(what: &str, run: impl FnOnce() -> rusqlite::Result<T>) -> Result<T, MachineFault> {
    run().map_err(|e| fault(&format!("cannot read or write {what}"), e))
}
