//! [`Database`], a SQLite connection that can be lent to a guest. Owns the pragmas and the information about the
//! schema; [`crate::statement`] describes how a guest's statement runs.
//!
//! Databases use WAL with `synchronous=NORMAL`. A power loss may lose the newest commits, but never damages the
//! database. The applied index returns to an older value together with the data, and the node applies the lost entries
//! again from the log. (<https://www.sqlite.org/pragma.html#pragma_synchronous>)
//!
//! The step count must be the same on every replica, so a statement must never be recompiled while it runs. For this
//! reason statements are dropped from the cache after every change of the schema, and the schema is reloaded, outside
//! the count, after every rollback in a transaction that has changed it (SQLite then discards it entirely).

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fs::File,
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use rusqlite::{Connection, Error as SqlError, ErrorCode, OpenFlags, config::DbConfig, ffi, limits::Limit};
use telegraft_ports::{
    Cancellation, MachineFault,
    cause::BadOutput,
    memory::{HOST, Holder, MemoryReservation},
};

use crate::{
    bounds::{FUNCTION_ARGUMENTS_MAX, SCHEMA_BYTES_PER_STEP, SQL_BYTES_MAX, VALUE_BYTES_HOST},
    budget::STATEMENT_BYTES_MAX,
    checkpointer::Checkpointer,
    checksums,
    cost::{
        compiling::Definitions,
        keys::Keys,
        offsets::{Offsets, allowance},
        reach::REACH_MIN,
        temporary,
    },
    effects::Effects,
    errors::fault,
    files::{file_fault, sync_dir, with_suffix},
    heap::turn_off_lookaside,
    internals::check_library,
    limits::SqlLimits,
    lookups::Key,
    marks::ReadMarks,
    outputs::Output,
    policy::{self, Mode, Policy},
    program_analysis::ProgramAnalysis,
    rules::SqlRules,
    shared::SharedResults,
    stamp::Stamp,
    stored_files::Linker,
    text_analysis::{ByText, TextAnalyses},
    trace::Trace,
    wal::{CheckpointJob, CheckpointStatus, checkpoint, checkpoint_or_fail, cut_unused_end},
};

/// Maximum number of compiled statements that are cached per connection.
pub(crate) const STATEMENTS_CACHED: usize = 256;

/// Page cache of the writing connection, in KiB. Decides results: it is the memory that a sort has before it writes to
/// temporary files, which costs steps.
const CACHE_KIB_WRITER: i32 = 64 << 10;

/// Size of the writer's page cache above which it is emptied after a commit, in bytes. The operating system caches the
/// file too, and a host may have many machines.
const CACHE_BYTES_KEPT: i32 = 4 << 20;

/// What a connection needs besides its caches, in bytes. Its caches may always have as much.
const CONNECTION_BYTES: u64 = 128 << 10;

/// Page cache of each reading connection, in KiB.
const CACHE_KIB_READER: i32 = 8 << 10;

/// How long a connection waits for a lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// A SQLite connection with the hooks that limit and record a guest's statements.
pub struct Database {
    pub(crate) conn: Connection,
    pub(crate) policy: Arc<Policy>,
    pub(crate) writable: bool,
    /// SQLite's version number of the last schema that was seen. Used only on reading connections.
    schema_version: i64,
    /// Cached information about the current schema.
    pub(crate) schema: SchemaCache,
    /// The transaction that was begun last.
    pub(crate) transaction: Transaction,
    /// The call that the connection is lent to.
    pub(crate) call: Option<CallState>,
    /// The trace of the newest call; `None` unless one was asked for.
    pub(crate) trace: Option<RefCell<Trace>>,
    /// The rows that the call has used; `None` unless that was asked for.
    pub(crate) read_marks: Option<ReadMarks>,
    /// The results that calls share; `None` unless that was asked for.
    pub(crate) shared_results: Option<SharedResults>,
    /// What makes the links of reads to stored files.
    pub(crate) linker: Option<Arc<dyn Linker>>,
    /// The bound on the memory of a guest's statement, in bytes.
    pub(crate) statement_bytes_max: Option<u32>,
    pub(crate) rules: SqlRules,
    /// The memory that the connection keeps between calls, as a part of the host's budget.
    caches: MemoryReservation,
    /// Set if a thread keeps the WAL short. Dropped after the connection.
    checkpointer: Option<Checkpointer>,
}

/// State that lives as long as a transaction.
#[derive(Default)]
pub(crate) struct Transaction {
    /// Whether the transaction has changed the schema, even in an entry that was undone.
    pub(crate) schema_changed: bool,
    /// See [`Database::ignore_pages`].
    pub(crate) ignores_pages: bool,
}

/// State that lives as long as a guest's call.
pub(crate) struct CallState {
    pub(crate) limits: SqlLimits,
    /// The time of its entry, in microseconds since the Unix epoch.
    pub(crate) time_us: u64,
    /// SQL steps that the call may still use; negative if it has exceeded its limit.
    pub(crate) steps_left: i64,
    /// What is left of its [`allowance`], in steps.
    pub(crate) allowance: i64,
    /// The longest value that the guest may use, in bytes.
    pub(crate) value_bytes: i32,
    /// The smallest reach of its DDL, in bytes. It grows whenever DDL has to begin again.
    pub(crate) ddl_reach: i32,
    /// Whether the call has dropped a table without foreign keys. Then all foreign keys are checked when it ends.
    pub(crate) keys_unchecked: bool,
    /// The AUTOINCREMENT counters of the tables that it has dropped or renamed, by their former names in lower case. No
    /// table has these names now.
    pub(crate) counters: BTreeMap<String, i64>,
}

impl CallState {
    fn new(limits: &SqlLimits, time_us: u64) -> CallState {
        let steps = i64::try_from(limits.sql_steps).unwrap_or(i64::MAX);
        CallState {
            limits: *limits,
            time_us,
            steps_left: steps,
            allowance: allowance(steps),
            value_bytes: i32::try_from(limits.value_bytes).unwrap_or(VALUE_BYTES_HOST),
            ddl_reach: REACH_MIN,
            keys_unchecked: false,
            counters: BTreeMap::new(),
        }
    }

    pub(crate) fn unspent_steps(&self) -> UnspentSteps {
        UnspentSteps { steps_left: self.steps_left, allowance: self.allowance }
    }

    pub(crate) fn restore_steps(&mut self, unspent: UnspentSteps) {
        self.steps_left = unspent.steps_left;
        self.allowance = unspent.allowance;
    }
}

/// The steps that a call may still use at one moment.
#[derive(Clone, Copy)]
pub(crate) struct UnspentSteps {
    steps_left: i64,
    allowance: i64,
}

/// The result of a guest's call on its connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallEnd {
    /// SQL steps that the call has used.
    pub sql_steps: u64,
}

/// The tables that a statement reads, each with the key of its rows if there is one.
pub(crate) type TableUses = Arc<[(String, Option<Key>)]>;

/// Cached information about a schema. Each part is computed when it is first needed.
#[derive(Default)]
pub(crate) struct SchemaCache {
    pub(crate) size: Option<SchemaSize>,
    /// The columns of the keys of its indexes.
    pub(crate) keys: Option<Arc<Keys>>,
    /// The costs that its definitions add to the compilation of statements.
    pub(crate) definitions: Option<Definitions>,
    /// The recorded offsets of its tables.
    pub(crate) offsets: Option<Offsets>,
    /// Whether it has the table of settings.
    pub(crate) has_settings: Option<bool>,
    /// Whether it has the tables of stored files.
    pub(crate) has_files: Option<bool>,
    /// Whether it has the table of [duplicates](crate::indexes::duplicates).
    pub(crate) has_duplicates: Option<bool>,
    /// What follows from the texts of statements.
    pub(crate) analyses: TextAnalyses,
    /// What statements use, by their texts.
    pub(crate) uses: ByText<TableUses>,
    /// What follows from the programs of cached statements, by their texts.
    pub(crate) programs: ByText<ProgramAnalysis>,
    /// Bytes of the compiled statements that were added to the cache.
    pub(crate) compiled_bytes: u64,
}

impl SchemaCache {
    /// Drops the offsets if they may have changed without a change of the schema.
    pub(crate) fn forget_offsets(&mut self) {
        self.offsets.take_if(|offsets| offsets.may_change());
    }
}

/// The size of the guest's schema.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SchemaSize {
    /// Bytes of the longest definition.
    pub(crate) longest_bytes: usize,
    /// Bytes of all definitions, plus [`DEFINITION_BYTES`](crate::bounds::DEFINITION_BYTES) for each.
    pub(crate) bytes: i64,
}

impl SchemaSize {
    /// The cost, in steps, of reading the schema again, as SQLite and this crate do after each change.
    pub(crate) fn reading_cost(self) -> i64 {
        self.bytes / SCHEMA_BYTES_PER_STEP
    }
}

impl Database {
    /// Opens the writing connection. Creates the file if it does not exist.
    pub fn open_writer(path: &Path) -> Result<Database, MachineFault> {
        check_library()?;
        let opened = Database::open_wal(path, OpenFlags::SQLITE_OPEN_CREATE);
        opened.map_err(|e| fault(&format!("cannot open {}", path.display()), e))
    }

    /// Opens a connection that can write, in WAL mode.
    fn open_wal(path: &Path, flags: OpenFlags) -> rusqlite::Result<Database> {
        let flags = flags | OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let conn = Connection::open_with_flags_and_vfs(path, flags, temporary::vfs()?)?;
        turn_off_lookaside(&conn)?;
        checksums::reserve(&conn);
        conn.pragma_update(None, "journal_mode", "WAL")?;
        conn.pragma_update(None, "synchronous", "NORMAL")?;
        conn.pragma_update(None, "journal_size_limit", 64 << 20)?;
        Database::set_up(conn, true)
    }

    /// Opens a connection to a file that will replace the machine's database. It has no WAL, and each commit is synced.
    pub fn open_replacement(path: &Path) -> rusqlite::Result<Database> {
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let conn = Connection::open_with_flags_and_vfs(path, flags, temporary::vfs()?)?;
        turn_off_lookaside(&conn)?;
        // Check the result: a file that stayed in WAL mode would keep a part of its data in another file.
        conn.pragma_update_and_check(None, "journal_mode", "MEMORY", |row| match &*row.get::<_, String>(0)? {
            "memory" => Ok(()),
            _ => Err(SqlError::InvalidQuery),
        })?;
        conn.pragma_update(None, "synchronous", "FULL")?;
        // Otherwise a new page that is freed at once would never be written, and have no checksum.
        conn.pragma_update(None, "secure_delete", true)?;
        Database::set_up(conn, true)
    }

    /// Opens a read-only connection.
    pub fn open_reader(path: &Path) -> Result<Database, MachineFault> {
        check_library()?;
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let opened = (|| {
            let conn = Connection::open_with_flags_and_vfs(path, flags, temporary::vfs()?)?;
            conn.pragma_update(None, "query_only", true)?;
            Database::set_up(conn, false)
        })();
        opened.map_err(|e| fault(&format!("cannot open {} for reading", path.display()), e))
    }

    /// Configures a newly opened connection for running guests' SQL: its cache, SQLite's defensive settings and limits,
    /// and the policy. `writable` distinguishes the machine's writer from a connection for queries.
    fn set_up(mut conn: Connection, writable: bool) -> rusqlite::Result<Database> {
        // A WAL checkpoint of the writer may block a reader for a moment.
        conn.busy_timeout(LOCK_TIMEOUT)?;
        conn.pragma_update(None, "cache_size", -(if writable { CACHE_KIB_WRITER } else { CACHE_KIB_READER }))?;
        if writable {
            // This opens the unused database `temp`. Otherwise some statement would, on some replicas, and each later
            // `DROP … IF EXISTS` would take a step more there. So small a cache reserves no memory.
            conn.pragma_update(Some("temp"), "cache_size", 2)?;
        }
        conn.pragma_update(None, "foreign_keys", true)?;
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        // Expressions in the schema may only call functions that are registered as innocuous.
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA, false)?;
        // Keep plans independent of bound values, because the cached plan would depend on the first ones.
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
        // "x" is always an identifier, never a string, so that dropping a column cannot change a statement's meaning.
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, false)?;
        let policy = if writable { policy::install(&mut conn) } else { policy::install_for_queries(&mut conn) }?;
        conn.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, SQL_BYTES_MAX)?;
        conn.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0)?;
        conn.set_limit(Limit::SQLITE_LIMIT_WORKER_THREADS, 0)?;
        conn.set_limit(Limit::SQLITE_LIMIT_FUNCTION_ARG, FUNCTION_ARGUMENTS_MAX)?;
        conn.set_limit(Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, 1000)?;
        conn.set_prepared_statement_cache_capacity(STATEMENTS_CACHED);
        Ok(Database {
            conn,
            policy,
            writable,
            schema_version: -1,
            schema: SchemaCache::default(),
            transaction: Transaction::default(),
            call: None,
            trace: None,
            read_marks: None,
            shared_results: None,
            linker: None,
            statement_bytes_max: Some(STATEMENT_BYTES_MAX),
            rules: SqlRules::CURRENT,
            caches: HOST.empty_reservation(if writable { Holder::Writers } else { Holder::Readers }),
            checkpointer: None,
        })
    }

    /// Makes all commits survive a power loss.
    ///
    /// A WAL checkpoint that moves all frames syncs the WAL before it writes the first page to the database file, and
    /// syncs the database file before it reports success (<https://www.sqlite.org/c3ref/wal_checkpoint_v2.html>, on
    /// PASSIVE; <https://www.sqlite.org/wal.html>, "Checkpointing"). With `synchronous=NORMAL`, commits sync nothing,
    /// so only this checkpoint makes them durable. If a reader still needs frames of an older state, or the disk has no
    /// room, the WAL checkpoint does not fail: it ends early, and may not have synced anything. In that case frames are
    /// left, and the WAL itself is synced here. This is sufficient, because SQLite recovers the commits from the WAL
    /// after a power loss.
    pub fn make_durable(&mut self) -> Result<(), MachineFault> {
        self.await_checkpointer()?;
        if checkpoint(&self.conn, "PASSIVE")?.is_complete() {
            return Ok(());
        }
        let Some(path) = self.conn.path().map(Path::new) else {
            return Err(MachineFault::new("the database has no file"));
        };
        // Closing a descriptor releases the locks of the whole process on its file, but none of
        // SQLite's locks are on the WAL.
        let wal = with_suffix(path, "-wal");
        File::open(&wal).and_then(|file| file.sync_all()).map_err(|e| file_fault("sync", &wal, e))?;
        sync_dir(path.parent().unwrap_or(path))
    }

    /// Moves all data into the database file, syncs it, and truncates the WAL to zero bytes. No other connection may be
    /// reading.
    pub fn empty_wal(&mut self) -> Result<(), MachineFault> {
        self.await_checkpointer()?;
        let CheckpointStatus { is_blocked, wal_frames, copied_frames } = checkpoint_or_fail(&self.conn, "TRUNCATE")?;
        if is_blocked || wal_frames != 0 || copied_frames != 0 {
            return Err(MachineFault::new(format!(
                "the WAL could not be emptied ({copied_frames} of {wal_frames} frames moved): another process uses the file; one \
                 host at a time can own it"
            )));
        }
        Ok(())
    }

    /// Runs SQLite's check of the file's pages and rows, and returns its first finding, or "ok". Returns `None` if the
    /// check is not complete after `steps`: it also computes generated columns, which may take much longer than reading
    /// the rows.
    ///
    /// # Errors
    ///
    /// Returns SQLite's error, also if a generated column cannot be computed.
    pub fn quick_check(&self, steps: i64) -> rusqlite::Result<Option<String>> {
        let meter = &self.policy.call.meter;
        meter.begin(steps, REACH_MIN);
        let found = self.conn.query_row("PRAGMA quick_check(1) -- _telegraft_", [], |row| row.get(0));
        meter.end();
        match found {
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Call this after a commit to keep the WAL short: a thread copies its pages into the database file, so that later
    /// commits do not have to, whenever it has grown by the `checkpoint_bytes` of the first call. Returns whether all
    /// commits now survive a power loss, as after [`Self::make_durable`].
    ///
    /// # Errors
    ///
    /// If that failed earlier. The database must not be used any more.
    pub fn shorten_wal(&mut self, checkpoint_bytes: u64) -> Result<bool, MachineFault> {
        let start = || Checkpointer::new(&self.conn, checkpoint_bytes, Database::run_checkpoint_job);
        self.checkpointer.get_or_insert_with(start).after_commit(&self.conn)
    }

    /// Call this from time to time while nothing is written, until it returns true: then the WAL's file is empty, and
    /// all commits survive a power loss. A thread copies the pages, as for [`Self::shorten_wal`], and no read is waited
    /// for.
    ///
    /// # Errors
    ///
    /// As for [`Self::shorten_wal`].
    pub fn shrink_wal(&mut self, checkpoint_bytes: u64) -> Result<bool, MachineFault> {
        let set_lock_timeout = |time| self.conn.busy_timeout(time).map_err(|e| fault("cannot set a time limit", e));
        let start = || Checkpointer::new(&self.conn, checkpoint_bytes, Database::run_checkpoint_job);
        set_lock_timeout(Duration::ZERO)?;
        let is_empty = self.checkpointer.get_or_insert_with(start).shrink(&self.conn)?;
        set_lock_timeout(LOCK_TIMEOUT)?;
        Ok(is_empty)
    }

    /// Gives back the disk space of the WAL's pages that belong to no commit. No transaction may be open.
    pub fn cut_wal(&mut self) -> Result<(), MachineFault> {
        cut_unused_end(&self.conn)
    }

    /// Runs a checkpoint on a second connection. Returns `None` if the file cannot be opened again, for example for
    /// lack of descriptors; the writer then copies all pages.
    fn run_checkpoint_job(path: &Path, job: &CheckpointJob) -> Result<Option<i64>, MachineFault> {
        Database::open_wal(path, OpenFlags::empty()).ok().map(|other| job.run(&other.conn)).transpose()
    }

    fn await_checkpointer(&mut self) -> Result<(), MachineFault> {
        self.checkpointer.as_mut().map_or(Ok(None), Checkpointer::wait).map(drop)
    }

    /// Whether the thread of [`Self::shorten_wal`] has copied all commits that it could. The open transaction should
    /// end soon then, because the writer waits for the disk while it copies that transaction's pages.
    #[must_use]
    pub fn wal_awaits_commit(&self) -> bool {
        self.checkpointer.as_ref().is_some_and(Checkpointer::awaits_commit)
    }

    /// Closes the connection. If it is the last one, SQLite removes the WAL.
    pub fn close(mut self) -> Result<(), MachineFault> {
        self.await_checkpointer()?;
        self.conn.close().map_err(|(_, e)| fault("cannot close the database", e))
    }

    /// The connection, for the host's own statements. Each of them contains a name `_telegraft_…`,
    /// in a comment if necessary.
    pub fn host(&self) -> &Connection {
        &self.conn
    }

    /// Begins a transaction that may write.
    pub fn begin(&mut self) -> Result<(), MachineFault> {
        self.transaction = Transaction::default();
        self.transact("BEGIN IMMEDIATE -- _telegraft_")
    }

    /// Sets whether the next calls of the open transaction are charged without regard to the layout of pages
    /// ([`crate::cost::pages`]). All replicas must agree on that, and hosts below feature level 10 never do it.
    pub fn ignore_pages(&mut self, ignores: bool) {
        self.transaction.ignores_pages = ignores;
    }

    /// Commits the open transaction.
    pub fn commit(&mut self) -> Result<(), MachineFault> {
        let gathering = checksums::GatherGuard::begin();
        self.transact("COMMIT -- _telegraft_")?;
        drop(gathering);
        if self.status(ffi::SQLITE_DBSTATUS_CACHE_USED).is_some_and(|bytes| bytes > CACHE_BYTES_KEPT) {
            self.empty_page_cache()?;
        }
        self.keep_within_budget()
    }

    fn empty_page_cache(&self) -> Result<(), MachineFault> {
        self.conn.release_memory().map_err(|e| fault("cannot empty the page cache", e))
    }

    /// Counts what the connection keeps between calls. Returns whether the host's budget has room for it.
    pub fn fits_budget(&mut self) -> bool {
        let pages = self.status(ffi::SQLITE_DBSTATUS_CACHE_USED).unwrap_or(0).unsigned_abs();
        let cached = u64::from(pages) + self.schema.compiled_bytes;
        let fits = self.caches.try_set(CONNECTION_BYTES + cached);
        if !fits {
            self.caches.set(CONNECTION_BYTES + cached);
        }
        // A writer may always keep small caches.
        fits || (self.writable && cached <= CONNECTION_BYTES)
    }

    /// Empties the caches if the host's budget has no room for them. The pages that an open transaction has changed
    /// stay.
    fn keep_within_budget(&mut self) -> Result<(), MachineFault> {
        if !self.fits_budget() {
            self.empty_page_cache()?;
            if self.schema.compiled_bytes > CONNECTION_BYTES {
                self.conn.flush_prepared_statement_cache();
                self.schema.compiled_bytes = 0;
            }
            self.fits_budget();
        }
        Ok(())
    }

    /// Makes a reading connection ready to be idle. Returns whether the host's budget has room for it, if only without
    /// caches.
    pub fn may_idle(&mut self) -> bool {
        self.fits_budget() || (self.keep_within_budget().is_ok() && self.fits_budget())
    }

    /// Sets the bound on the memory of a guest's statement, in bytes. It is [`STATEMENT_BYTES_MAX`] at first, and
    /// decides results.
    pub fn bound_statements(&mut self, bytes: Option<u32>) {
        self.statement_bytes_max = bytes;
    }

    /// Sets the rules of the next calls. They are [`SqlRules::CURRENT`] at first.
    pub fn set_rules(&mut self, rules: SqlRules) {
        self.rules = rules;
        self.policy.call.has_first_text_rules.store(rules.has_first_text_rules, Relaxed);
    }

    /// Rolls back the open transaction, if an error has not done so already.
    pub fn roll_back(&mut self) -> Result<(), MachineFault> {
        if !self.conn.is_autocommit() {
            self.transact("ROLLBACK -- _telegraft_")?;
        }
        self.load_schema()
    }

    /// Begins a transaction that only reads. It sees the newest commit at the time of its first statement.
    pub fn begin_read(&self) -> Result<(), MachineFault> {
        self.transact("BEGIN -- _telegraft_")
    }

    /// Ends the transaction of [`Database::begin_read`], unless a statement that ran out of memory has done so.
    pub fn end_read(&self) -> Result<(), MachineFault> {
        if self.conn.is_autocommit() { Ok(()) } else { self.transact("COMMIT -- _telegraft_") }
    }

    fn transact(&self, sql: &str) -> Result<(), MachineFault> {
        let run = || self.conn.prepare_cached(sql)?.raw_execute();
        run().map(drop).map_err(|e| fault(&format!("{sql} failed"), e))
    }

    /// Lends the connection to a guest until [`Database::leave_guest`].
    pub fn enter_guest(&mut self, limits: &SqlLimits, stamp: &Stamp) {
        self.policy.set_mode(if self.writable { Mode::Write } else { Mode::Read });
        self.policy.call.entry.begin(stamp);
        self.call = Some(CallState::new(limits, stamp.time_us));
        if let Some(trace) = &self.trace {
            trace.replace_with(|last| Trace { whole_bytes_max: last.whole_bytes_max, ..Trace::default() });
        }
    }

    /// Keeps the trace of each call until the next one begins. Of an entry that runs several times, the last run
    /// counts.
    pub fn begin_trace(&mut self) {
        self.trace = Some(RefCell::default());
    }

    /// Like [`Self::begin_trace`], but keeps whole statements without their results, up to `bytes_max` together.
    pub fn begin_whole_trace(&mut self, bytes_max: usize) {
        self.trace = Some(RefCell::new(Trace { whole_bytes_max: Some(bytes_max), ..Trace::default() }));
    }

    /// Stops tracing, and returns the trace of the newest call.
    pub fn end_trace(&mut self) -> Trace {
        self.trace.take().unwrap_or_default().into_inner()
    }

    /// Lends the connection to a guest for a read. Its statements end when it is canceled.
    pub fn enter_query(&mut self, limits: &SqlLimits, stamp: &Stamp, cancellation: &Cancellation) {
        self.enter_guest(limits, stamp);
        self.policy.call.meter.set_cancellation(cancellation);
    }

    /// Lends the writing connection to a guest for a read between two entries. The read cannot be canceled, so its
    /// limits must be small. A statement that could write ends the call.
    pub fn enter_short_read(&mut self, limits: &SqlLimits, stamp: &Stamp) {
        self.enter_guest(limits, stamp);
        self.policy.set_mode(Mode::Read);
        self.effects().begin(0);
    }

    /// Whether the connection is lent by [`Database::enter_short_read`].
    pub fn is_in_short_read(&self) -> bool {
        self.writable && self.policy.mode() == Mode::Read
    }

    /// Whether the read that has the connection was canceled. Always false on a writing connection.
    pub fn is_canceled(&self) -> bool {
        self.policy.call.meter.is_canceled()
    }

    /// Takes the connection back when the guest's call has ended.
    pub fn leave_guest(&mut self) -> CallEnd {
        self.policy.set_mode(Mode::Host);
        let end = |call: CallState| {
            let left = u64::try_from(call.steps_left).unwrap_or(0);
            CallEnd { sql_steps: call.limits.sql_steps.saturating_sub(left) }
        };
        self.call.take().map(end).unwrap_or_default()
    }

    /// Drops all compiled statements of the guest, and the cached information about the schema.
    pub(crate) fn forget_schema(&mut self) {
        self.conn.flush_prepared_statement_cache();
        self.schema = SchemaCache::default();
    }

    /// Must be called at the beginning of a read. If the schema has changed, drops the compiled statements, so that
    /// none is recompiled while it runs.
    pub fn refresh_schema(&mut self) -> Result<(), MachineFault> {
        let version =
            || self.conn.prepare_cached("PRAGMA schema_version -- _telegraft_")?.query_row([], |row| row.get(0));
        let version = version().map_err(|e| fault("cannot read the schema's version", e))?;
        if version != self.schema_version {
            self.forget_schema();
            self.schema_version = version;
        }
        self.schema.forget_offsets();
        Ok(())
    }

    /// Whether the open entry leaves a deferred foreign key violated. SQLite itself would check
    /// only at the end of the transaction, which is the host's, and fail the whole batch.
    pub fn violates_foreign_keys(&self) -> bool {
        self.status(ffi::SQLITE_DBSTATUS_DEFERRED_FKS) != Some(0)
    }

    /// Calls `run` while foreign keys are neither checked nor followed.
    pub fn without_foreign_keys<T>(&mut self, run: impl FnOnce(&mut Database) -> T) -> Result<T, MachineFault> {
        self.set_foreign_keys(false)?;
        let result = run(self);
        self.set_foreign_keys(true).map(|()| result)
    }

    fn set_foreign_keys(&mut self, on: bool) -> Result<(), MachineFault> {
        // Otherwise SQLite would compile the cached statements again while they are counted.
        self.conn.flush_prepared_statement_cache();
        let set = self.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, on);
        set.map(drop).map_err(|e| fault("cannot switch the foreign keys", e))
    }

    /// The current value of one of the connection's counters.
    pub(crate) fn status(&self, counter: i32) -> Option<i32> {
        let mut current = 0;
        let mut highest = 0;
        // SAFETY: the handle is that of an open connection, which outlives the call and is used by
        // no other thread; the two numbers are written only during the call.
        // (<https://www.sqlite.org/c3ref/db_status.html>; rusqlite has no safe form of it.)
        #[allow(unsafe_code, reason = "see above")]
        let answer =
            unsafe { ffi::sqlite3_db_status(self.conn.handle(), counter, &raw mut current, &raw mut highest, 0) };
        (answer == ffi::SQLITE_OK).then_some(current)
    }

    /// The changes that the guest's statements have made in this entry.
    pub fn effects(&self) -> &Effects {
        self.policy.effects()
    }

    /// Adds an event or a change of an alarm to the effects of the guest's call.
    ///
    /// # Errors
    ///
    /// If the call is a read, or the output is not valid or exceeds a bound. The call must end then.
    pub fn add_output(&self, output: Output) -> Result<(), BadOutput> {
        if !self.writable || self.is_in_short_read() {
            return Err(BadOutput::OutsideWrite);
        }
        let Some(trace) = &self.trace else { return self.effects().add(output) };
        self.effects().add(output.clone()).map(|()| trace.borrow_mut().outputs.push(output))
    }

    /// Must be called after a rollback to a savepoint. Reloads the schema if the transaction had changed it, in this
    /// entry or an earlier one, so that the reload is not charged to a guest's statement.
    pub fn after_undo(&mut self) -> Result<(), MachineFault> {
        self.schema.forget_offsets();
        if self.transaction.schema_changed { self.load_schema() } else { Ok(()) }
    }

    /// Reloads the schema after SQLite has discarded it, outside any statement's step count.
    fn load_schema(&mut self) -> Result<(), MachineFault> {
        self.forget_schema();
        let read = self.conn.prepare("SELECT 1 FROM sqlite_schema -- _telegraft_");
        read.map(drop).map_err(|e| fault("cannot read the schema", e))
    }

    /// Must be called when the host has replaced the guest's tables. Drops the compiled statements, and the cached
    /// information about the schema.
    pub fn schema_replaced(&mut self) {
        self.host_schema_changed();
        self.policy.effects().record_ddl(0);
    }

    /// Must be called when the host has created tables of its own.
    pub fn host_schema_changed(&mut self) {
        self.transaction.schema_changed = true;
        self.forget_schema();
    }

    /// Whether the open transaction has changed the schema, even in an entry that was undone.
    #[must_use]
    pub fn has_changed_schema(&self) -> bool {
        self.transaction.schema_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpointer::tests::TEST_LOCK;

    /// Commits rows of 400 kB, one at a time, with a WAL checkpoint for about every ten.
    fn write(database: &mut Database, rows: u32) {
        database.host().execute_batch("CREATE TABLE IF NOT EXISTS _telegraft_t (data)").unwrap();
        for _ in 0..rows {
            database.begin().unwrap();
            database.host().execute("INSERT INTO _telegraft_t VALUES (zeroblob(400000))", []).unwrap();
            database.commit().unwrap();
            database.shorten_wal(4 << 20).unwrap();
        }
    }

    fn rows(path: &Path) -> u32 {
        let database = Database::open_reader(path).unwrap();
        database.host().query_row("SELECT count(*) FROM _telegraft_t", [], |row| row.get(0)).unwrap()
    }

    #[test]
    fn the_wal_and_the_page_cache_stay_small_while_the_writer_writes() {
        let _turn = TEST_LOCK.lock();
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("machine.db");
        let mut database = Database::open_writer(&path).unwrap();
        write(&mut database, 60);
        let wal_bytes = std::fs::metadata(with_suffix(&path, "-wal")).unwrap().len();
        assert!(wal_bytes < 9 << 20, "{wal_bytes}");
        assert!(database.status(ffi::SQLITE_DBSTATUS_CACHE_USED).unwrap() <= CACHE_BYTES_KEPT);
        database.close().unwrap();
        assert_eq!(rows(&path), 60);
    }

    #[test]
    fn commits_are_made_durable_while_a_thread_copies_pages() {
        let _turn = TEST_LOCK.lock();
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("machine.db");
        let copy = folder.path().join("copy.db");
        let mut database = Database::open_writer(&path).unwrap();
        // The last one starts the thread.
        write(&mut database, 11);
        database.make_durable().unwrap();
        std::fs::copy(&path, &copy).unwrap();
        assert_eq!(rows(&copy), 11, "the database file alone has all rows");
    }
}
