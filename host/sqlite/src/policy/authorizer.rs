//! The hooks of a connection: the authorizer (the policy's second layer), the progress handler, and the hooks for row
//! changes.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;
use rusqlite::{
    Connection,
    hooks::{AuthAction, AuthContext, Authorization, PreUpdateCase},
};

use super::ticks::{self, TickCounter};
use crate::{
    budget,
    call::GuestCall,
    effects::Effects,
    functions,
    marks::FILES_TABLE,
    names::{is_reserved, reserved_name_refusal},
    vdbe::new_keys::HookConnection,
};

/// SQLite's names for the schema table.
const SCHEMA_TABLES: &[&str] = &["sqlite_master", "sqlite_schema", "sqlite_temp_master", "sqlite_temp_schema"];

/// SQLite's own table for the numbers that AUTOINCREMENT has used.
const SEQUENCE_TABLE: &str = "sqlite_sequence";

/// Table-valued functions that a guest may read from.
const TABLE_FUNCTIONS: &[&str] = &["json_each", "json_tree", "jsonb_each", "jsonb_tree"];

/// Maximum number of calls of the authorizer for one statement. SQLite calls it about three times for each SELECT, and
/// once for each named column, also within views and triggers. This bounds the depth of SQLite's recursion over SELECTs
/// that are joined by UNION, which views multiply.
const AUTHORIZER_CALLS_MAX: u64 = 5_000;

/// Why a statement is refused that exceeds [`AUTHORIZER_CALLS_MAX`], or that is too long after SQLite has expanded its
/// views and triggers ([`crate::cost::compiling`]).
pub(crate) const TOO_COMPLEX: &str =
    "the statement is too complex: with the views and triggers in it, it has too many parts";

/// Whose statements are being compiled.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Mode {
    /// The host's own statements, which may do anything.
    Host = 0,
    /// A guest's statements in a write or an `init`.
    Write = 1,
    /// A guest's statements in a read.
    Read = 2,
    /// A guest's statement in a write or an `init` that itself may not write. It compiles as in [`Mode::Write`] and is
    /// refused afterwards, so that its cost does not depend on the statement cache.
    Select = 3,
}

/// Whether SQLite has tried to compile a statement while [that was refused](Policy::refuse_compiling).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compiling {
    WasNotTried,
    WasRefused,
}

/// A created object that SQLite does not compile before it is used.
#[derive(Clone, Debug)]
pub(crate) enum CreatedObject {
    View { name: String },
    Trigger { name: String, table: String },
}

/// The state that the hooks of a connection share with its owner. Fields are atomic only because hooks must be `Send`;
/// one thread uses them at a time.
#[derive(Debug, Default)]
pub(crate) struct Policy {
    mode: AtomicU8,
    /// Calls of the authorizer for the statement that is being compiled.
    authorizer_calls: AtomicU64,
    /// Whether the statement that is being compiled changes the schema.
    is_ddl: AtomicBool,
    /// Tables that this statement creates, drops or alters, each with whether it is dropped.
    ddl_tables: Mutex<Vec<(String, bool)>>,
    created: Mutex<Option<CreatedObject>>,
    /// Whether this statement is ALTER TABLE.
    is_alter_table: AtomicBool,
    /// The ticks that are skipped if it checks its table ([`crate::cost::pages`]).
    page_ticks: AtomicI64,
    /// Whether this statement creates an index, alone or with a table.
    creates_index: AtomicBool,
    /// Whether the host is checking foreign keys, which is charged to the running call.
    is_checking_keys: AtomicBool,
    /// Whether the running statement has the subquery that lists the files.
    lists_files: AtomicBool,
    /// See [`Policy::refuse_compiling`].
    refuses_compiling: AtomicBool,
    has_refused_compiling: AtomicBool,
    /// Whether a row has the largest row id.
    has_rowid_max: AtomicBool,
    /// The state that this connection shares with SQL functions.
    pub(crate) call: Arc<GuestCall>,
    /// The changes of the entry so far. A read changes nothing.
    effects: Arc<Effects>,
    /// Names of virtual table modules compiled in, other than [`TABLE_FUNCTIONS`].
    modules: Mutex<BTreeSet<String>>,
}

impl Policy {
    pub(crate) fn set_mode(&self, mode: Mode) {
        self.mode.store(mode as u8, Relaxed);
    }

    pub(crate) fn mode(&self) -> Mode {
        match self.mode.load(Relaxed) {
            1 => Mode::Write,
            2 => Mode::Read,
            3 => Mode::Select,
            _ => Mode::Host,
        }
    }

    /// Forgets what the authorizer has noted about the previous statement. A statement from the cache does not pass the
    /// authorizer, and so keeps these initial values, which is right because DDL is never cached.
    pub(crate) fn begin_prepare(&self) {
        self.authorizer_calls.store(0, Relaxed);
        self.is_alter_table.store(false, Relaxed);
        self.creates_index.store(false, Relaxed);
        if self.is_ddl.swap(false, Relaxed) {
            self.ddl_tables.lock().clear();
            self.set_created(None);
        }
        self.call.take_denied();
    }

    /// Takes the reason for which the last statement was refused; `None` if it was not refused.
    pub(crate) fn take_denied(&self) -> Option<String> {
        self.call.take_denied()
    }

    /// Whether the last compiled statement changes the schema.
    pub(crate) fn is_ddl(&self) -> bool {
        self.is_ddl.load(Relaxed)
    }

    /// Whether the last compiled statement is ALTER TABLE.
    pub(crate) fn is_alter_table(&self) -> bool {
        self.is_alter_table.load(Relaxed)
    }

    /// The table that the last compiled statement alters; `None` if it is not ALTER TABLE.
    pub(crate) fn altered_table(&self) -> Option<String> {
        if !self.is_alter_table() {
            return None;
        }
        self.ddl_tables().into_iter().next().map(|(table, _)| table)
    }

    /// Has the meter skip so many ticks if the last compiled statement, an ALTER TABLE, checks its table.
    pub(crate) fn expect_page_ticks(&self, ticks: i64) {
        self.page_ticks.store(ticks, Relaxed);
    }

    /// Allows or refuses `PRAGMA foreign_key_check` from here on.
    pub(crate) fn set_checking_keys(&self, on: bool) {
        self.is_checking_keys.store(on, Relaxed);
    }

    /// Whether the host is checking foreign keys.
    pub(crate) fn checks_keys(&self) -> bool {
        self.is_checking_keys.load(Relaxed)
    }

    /// Allows or refuses reads of the host's table of files from here on.
    pub(crate) fn set_lists_files(&self, on: bool) {
        self.lists_files.store(on, Relaxed);
    }

    /// Whether the running statement may read the host's table of files.
    pub(crate) fn lists_files(&self) -> bool {
        self.lists_files.load(Relaxed)
    }

    /// Whether the last compiled statement is CREATE INDEX.
    pub(crate) fn makes_index(&self) -> bool {
        self.creates_index.load(Relaxed) && self.ddl_tables.lock().is_empty()
    }

    /// The tables that the last compiled statement creates, drops or alters, each with whether it is dropped.
    pub(crate) fn ddl_tables(&self) -> Vec<(String, bool)> {
        self.ddl_tables.lock().clone()
    }

    /// The view or trigger that the last compiled statement creates.
    pub(crate) fn created(&self) -> Option<CreatedObject> {
        self.created.lock().clone()
    }

    fn set_created(&self, created: Option<CreatedObject>) {
        *self.created.lock() = created;
    }

    /// Begins counting steps for a statement with this reach and offset, which may use at most `steps`.
    pub(crate) fn begin_steps(&self, steps: i64, reach: i32, offset: i64) {
        self.effects.record(true);
        self.has_rowid_max.store(false, Relaxed);
        self.call.meter.begin(steps, reach);
        self.call.meter.raise_offset(offset);
    }

    /// Sets whether SQLite may not compile a guest's statement, until [`Policy::allow_compiling`]. During a step, it
    /// does so if the statement's program has expired.
    pub(crate) fn refuse_compiling(&self, refuses: bool) {
        self.refuses_compiling.store(refuses, Relaxed);
        self.has_refused_compiling.store(false, Relaxed);
    }

    pub(crate) fn allow_compiling(&self) -> Compiling {
        self.refuses_compiling.store(false, Relaxed);
        if self.has_refused_compiling.load(Relaxed) { Compiling::WasRefused } else { Compiling::WasNotTried }
    }

    /// Ends counting. Returns the steps that were charged in addition to VM steps.
    pub(crate) fn end_steps(&self) -> i64 {
        self.effects.record(false);
        self.call.meter.end()
    }

    pub(crate) fn effects(&self) -> &Effects {
        &self.effects
    }

    /// Whether the last statement that ran has given a row the largest row id.
    pub(crate) fn took_rowid_max(&self) -> bool {
        self.has_rowid_max.load(Relaxed)
    }

    /// Calls `run`, which steps through a statement of this policy's connection. Has `measure` called between the ticks
    /// too, and interrupts the statement if that returns false.
    #[allow(unsafe_code, reason = "see `ticks`")]
    pub(crate) fn while_measuring<T>(
        &self,
        conn: &Connection,
        measure: &dyn Fn() -> bool,
        run: impl FnOnce() -> T,
    ) -> T {
        // SAFETY: a policy exists only behind the `Arc` that its connection's hooks share.
        unsafe { ticks::while_measuring(conn, self, measure, run) }
    }

    /// Runs the host's own statements in the middle of a guest's call.
    pub(crate) fn as_host<T>(&self, run: impl FnOnce() -> T) -> T {
        let mode = self.mode();
        self.set_mode(Mode::Host);
        let done = run();
        self.set_mode(mode);
        done
    }

    fn deny(&self, why: impl Into<String>) -> Authorization {
        self.call.deny(why);
        Authorization::Deny
    }

    /// The authorizer, the policy's second layer.
    fn authorize(&self, ctx: &AuthContext<'_>) -> Authorization {
        let mode = self.mode();
        if mode == Mode::Host {
            return Authorization::Allow;
        }
        if self.refuses_compiling.load(Relaxed) {
            self.has_refused_compiling.store(true, Relaxed);
            return Authorization::Deny;
        }
        if self.authorizer_calls.fetch_add(1, Relaxed) >= AUTHORIZER_CALLS_MAX {
            return self.deny(TOO_COMPLEX);
        }
        match ctx.action {
            AuthAction::Select | AuthAction::Recursive => return Authorization::Allow,
            AuthAction::Function { function_name } => return self.authorize_function(function_name),
            _ => (),
        }
        if mode == Mode::Read && may_write(&ctx.action) {
            return self.deny("a query cannot write");
        }
        let database = match ctx.action {
            // For this action, the usual field contains the dropped column.
            AuthAction::AlterTable { database_name, .. } => Some(database_name),
            _ => ctx.database_name,
        };
        if database.is_some_and(|name| !name.eq_ignore_ascii_case("main")) {
            return self.authorize_other_database(&ctx.action);
        }
        self.authorize_action(&ctx.action)
    }

    /// Authorizes an action on a database other than the main one.
    fn authorize_other_database(&self, action: &AuthAction<'_>) -> Authorization {
        // ALTER TABLE … RENAME looks for triggers and views in the (always empty) temporary schema, which a guest
        // cannot name itself.
        if let AuthAction::Read { table_name: name, .. } | AuthAction::Update { table_name: name, .. } = action
            && SCHEMA_TABLES.iter().any(|table| table.eq_ignore_ascii_case(name))
        {
            return Authorization::Allow;
        }
        self.deny("temporary and attached databases are not available to a module")
    }

    /// Authorizes an action on the main database, or on none.
    fn authorize_action(&self, action: &AuthAction<'_>) -> Authorization {
        match *action {
            AuthAction::Read { table_name, column_name } => self.authorize_read(table_name, column_name),
            AuthAction::Insert { table_name } => self.authorize_insert(table_name),
            AuthAction::Delete { table_name } => self.authorize_name(table_name),
            AuthAction::Update { table_name, column_name } => self.authorize_update(table_name, column_name),
            AuthAction::CreateTable { table_name } => self.authorize_table(table_name, false),
            AuthAction::DropTable { table_name } => self.authorize_table(table_name, true),
            AuthAction::AlterTable { table_name, .. } => {
                self.is_alter_table.store(true, Relaxed);
                self.authorize_table(table_name, false)
            }
            AuthAction::CreateView { view_name } => {
                self.set_created(Some(CreatedObject::View { name: view_name.to_owned() }));
                self.authorize_ddl(&[view_name])
            }
            AuthAction::DropView { view_name } => self.authorize_ddl(&[view_name]),
            AuthAction::CreateIndex { index_name, table_name } => {
                self.creates_index.store(true, Relaxed);
                self.authorize_ddl(&[index_name, table_name])
            }
            AuthAction::DropIndex { index_name, table_name } => self.authorize_ddl(&[index_name, table_name]),
            AuthAction::CreateTrigger { trigger_name, table_name } => {
                let name = trigger_name.to_owned();
                let table = table_name.to_owned();
                self.set_created(Some(CreatedObject::Trigger { name, table }));
                self.authorize_ddl(&[trigger_name, table_name])
            }
            AuthAction::DropTrigger { trigger_name, table_name } => self.authorize_ddl(&[trigger_name, table_name]),
            // A part of CREATE INDEX, and harmless by itself.
            AuthAction::Reindex { .. } => Authorization::Allow,
            AuthAction::Transaction { .. } | AuthAction::Savepoint { .. } => {
                self.deny("transactions are the host's: a command is one transaction as it is")
            }
            AuthAction::Pragma { pragma_name, .. } if self.checks_rows(pragma_name) => {
                self.call.meter.skip_ticks(self.page_ticks.swap(0, Relaxed));
                Authorization::Allow
            }
            AuthAction::Pragma { pragma_name: "foreign_key_check", .. } if self.checks_keys() => Authorization::Allow,
            AuthAction::Pragma { .. } => self.deny("PRAGMA is not available to a module"),
            AuthAction::Attach { .. } | AuthAction::Detach { .. } => {
                self.deny("temporary and attached databases are not available to a module")
            }
            AuthAction::CreateVtable { .. } | AuthAction::DropVtable { .. } => {
                self.deny("virtual tables are not available to a module")
            }
            AuthAction::Analyze { .. } => self.deny("ANALYZE is not available to a module"),
            _ => self.deny("this kind of statement is not available to a module"),
        }
    }

    fn authorize_name(&self, name: &str) -> Authorization {
        if is_reserved(name) { self.deny(reserved_name_refusal(name)) } else { Authorization::Allow }
    }

    fn authorize_insert(&self, table: &str) -> Authorization {
        if table.eq_ignore_ascii_case(SEQUENCE_TABLE) {
            return self.deny("sqlite_sequence can only be deleted from");
        }
        self.authorize_name(table)
    }

    fn authorize_update(&self, table: &str, column: &str) -> Authorization {
        if table.eq_ignore_ascii_case(SEQUENCE_TABLE) && !column.eq_ignore_ascii_case("name") {
            // With the largest value in this table, an insert would fail as if the disk were full.
            return self.deny("sqlite_sequence can only be deleted from");
        }
        self.authorize_name(table)
    }

    /// Authorizes and records that the statement creates, alters or drops a table.
    fn authorize_table(&self, name: &str, dropped: bool) -> Authorization {
        {
            let mut resized = self.ddl_tables.lock();
            if !resized.iter().any(|(table, _)| table == name) {
                resized.push((name.to_owned(), dropped));
            }
        }
        self.authorize_ddl(&[name])
    }

    fn authorize_function(&self, name: &str) -> Authorization {
        if functions::is_allowed(name) { Authorization::Allow } else { self.deny(functions::refusal(name)) }
    }

    /// Whether ALTER TABLE … ADD COLUMN itself runs this PRAGMA, to check existing rows against CHECK and STRICT. A
    /// guest cannot write a PRAGMA within such a statement.
    fn checks_rows(&self, pragma: &str) -> bool {
        self.is_alter_table.load(Relaxed) && pragma.eq_ignore_ascii_case("quick_check")
    }

    /// Decides whether a guest's statement may read `column` of `table`. It denies reserved names, the column `path` of
    /// `json_tree`, and the pragma tables and virtual table modules that guests may not use.
    fn authorize_read(&self, table: &str, column: &str) -> Authorization {
        if is_reserved(table) && !(table == FILES_TABLE && self.lists_files()) {
            return self.deny(reserved_name_refusal(table));
        }
        let lower = table.to_ascii_lowercase();
        if matches!(&*lower, "json_tree" | "jsonb_tree") && column.eq_ignore_ascii_case("path") {
            return self.deny(format!(
                "the column path of {lower} is not available to a module, nor is * there: SQLite takes a time for it that grows \
                 with the square of the text. Name the columns; fullkey says where a value is"
            ));
        }
        if lower.strip_prefix("pragma_").is_some_and(|pragma| self.checks_rows(pragma)) {
            return Authorization::Allow;
        }
        let modules = self.modules.lock();
        if lower.starts_with("pragma_") || modules.contains(&lower) {
            return self.deny(functions::refusal_of_table(&lower));
        }
        Authorization::Allow
    }

    fn authorize_ddl(&self, names: &[&str]) -> Authorization {
        self.is_ddl.store(true, Relaxed);
        match names.iter().find(|name| is_reserved(name)) {
            Some(name) => self.deny(reserved_name_refusal(name)),
            None => Authorization::Allow,
        }
    }
}

/// Whether only statements that write have this action. Functions and SELECT are authorized before.
fn may_write(action: &AuthAction<'_>) -> bool {
    !matches!(
        action,
        AuthAction::Read { .. }
            | AuthAction::Transaction { .. }
            | AuthAction::Savepoint { .. }
            | AuthAction::Pragma { .. }
            | AuthAction::Attach { .. }
            | AuthAction::Detach { .. }
    )
}

impl TickCounter for Policy {
    fn tick(&self) -> bool {
        // Steps outside a guest's statement (loading the schema, say) depend on the connection's history.
        self.call.meter.is_counting() && (self.call.meter.tick() || self.effects.exceeds_data_limit())
    }
}

/// Installs all hooks on a new connection, in [`Mode::Host`].
pub(crate) fn install(conn: &mut Connection) -> rusqlite::Result<Arc<Policy>> {
    install_hooks(conn, Policy::default())
}

/// Like [`install`], on a read-only connection, whose statements may be canceled.
pub(crate) fn install_for_queries(conn: &mut Connection) -> rusqlite::Result<Arc<Policy>> {
    install_hooks(conn, Policy { call: Arc::new(GuestCall::for_queries()), ..Policy::default() })
}

/// Puts the connection under `policy`: installs the replaced functions, the authorizer, the counting of steps, and the
/// hooks that record changed rows. First it notes which of SQLite's virtual table modules the authorizer must deny.
fn install_hooks(conn: &mut Connection, policy: Policy) -> rusqlite::Result<Arc<Policy>> {
    let policy = Arc::new(policy);
    {
        let mut modules = policy.modules.lock();
        let mut statement = conn.prepare("SELECT lower(name) FROM pragma_module_list")?;
        let names = statement.query_map([], |row| row.get::<_, String>(0))?;
        for name in names {
            let name = name?;
            if !TABLE_FUNCTIONS.contains(&name.as_str()) {
                modules.insert(name);
            }
        }
    }
    functions::install(conn, &policy.call)?;
    let hook_policy = Arc::clone(&policy);
    #[allow(unsafe_code, reason = "rusqlite cannot check what a hook does")]
    // SAFETY: the policy does not use the connection.
    unsafe {
        conn.authorizer(Some(move |ctx: AuthContext<'_>| hook_policy.authorize(&ctx)))?;
    }
    #[allow(unsafe_code, reason = "see `ticks`")]
    // SAFETY: the connection's other hooks keep the policy alive.
    unsafe {
        ticks::install(conn, &*policy);
    }
    let hook_policy = Arc::clone(&policy);
    let hook_connection = HookConnection::new(conn);
    let on_change = move |_action, _database: &str, table: &str, case: &PreUpdateCase| {
        #[allow(unsafe_code, reason = "rusqlite does not pass on the statement that changes the row")]
        // SAFETY: this is the connection's pre-update hook.
        let change = unsafe { hook_connection.row_change() };
        // A hook cannot fail, but the budget remembers that it was exceeded.
        let _ = budget::without_refusing(|| {
            let cost = hook_policy.effects.record_change(table, case, &change);
            hook_policy.call.meter.charge_afterward(cost.steps);
            hook_policy.call.meter.raise_offset(cost.offset);
            if hook_policy.call.postpones_words() {
                hook_policy.call.postponed.record_change(table, case);
            }
            Ok(())
        });
    };
    #[allow(unsafe_code, reason = "rusqlite cannot check what a hook does")]
    // SAFETY: the hook only reads from the connection.
    unsafe {
        conn.preupdate_hook(Some(on_change))?;
    }
    // After the largest row id, SQLite draws row ids from its own random generator, which cannot be replaced. So the
    // entry that uses it is undone. This hook does not see tables without row ids, nor virtual tables.
    let hook_policy = Arc::clone(&policy);
    let on_row = move |_action, _database: &str, _table: &str, rowid: i64| {
        if rowid == i64::MAX {
            hook_policy.has_rowid_max.store(true, Relaxed);
        }
    };
    #[allow(unsafe_code, reason = "rusqlite cannot check what a hook does")]
    // SAFETY: the hook only sets a flag.
    unsafe {
        conn.update_hook(Some(on_row))?;
    }
    Ok(policy)
}

#[cfg(test)]
mod tests {
    use rusqlite::{ErrorCode, StatementStatus};
    use telegraft_ports::Cancellation;

    use super::*;
    use crate::cost::meter::STEPS_PER_TICK;
    use crate::cost::reach::REACH_MIN;

    /// Runs an endless statement. Returns how it ended, and after how many steps.
    fn endless(policy: &Policy, conn: &Connection, steps: i64) -> (Option<ErrorCode>, i64) {
        let sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
        let mut statement = conn.prepare(sql).unwrap();
        policy.begin_steps(steps, REACH_MIN, 0);
        let ended = statement.query_row([], |row| row.get::<_, i64>(0)).map_err(|e| e.sqlite_error_code());
        policy.end_steps();
        (ended.unwrap_err(), i64::from(statement.reset_status(StatementStatus::VmStep)))
    }

    #[test]
    fn a_cancellation_ends_what_a_query_runs_and_nothing_that_writes() {
        let canceled = Cancellation::default();
        canceled.cancel();
        let mut conn = Connection::open_in_memory().unwrap();
        let policy = install_for_queries(&mut conn).unwrap();
        let interrupted = Some(ErrorCode::OperationInterrupted);
        let near = |(ended, steps): (Option<ErrorCode>, i64), at: i64| {
            assert_eq!(ended, interrupted);
            assert!((at..at + 3 * STEPS_PER_TICK).contains(&steps), "{steps} steps, not {at}");
        };
        near(endless(&policy, &conn, 100_000), 100_000);
        policy.call.meter.set_cancellation(&canceled);
        near(endless(&policy, &conn, 100_000), 0);
        policy.call.meter.begin(100_000, REACH_MIN);
        assert!(policy.call.meter.charge(1).is_err(), "a function's work");
        policy.call.meter.end();
        // The host's own statements and the next read are not interrupted.
        assert_eq!(conn.query_row("SELECT 7", [], |row| row.get(0)), Ok(7));
        policy.call.meter.set_cancellation(&Cancellation::default());
        near(endless(&policy, &conn, 100_000), 100_000);

        let mut conn = Connection::open_in_memory().unwrap();
        let policy = install(&mut conn).unwrap();
        policy.call.meter.set_cancellation(&canceled);
        near(endless(&policy, &conn, 100_000), 100_000);
        policy.call.meter.begin(100_000, REACH_MIN);
        assert!(policy.call.meter.charge(1).is_ok() && !policy.call.meter.is_canceled());
    }

    #[test]
    fn the_authorizer_and_the_functions_refuse_each_by_itself() {
        let mut conn = Connection::open_in_memory().unwrap();
        let policy = install(&mut conn).unwrap();
        let run = |sql: &str| conn.query_row(sql, [], |row| row.get::<_, Option<i64>>(0));
        // The authorizer allows everything for the host, so here the replaced function returns the error.
        for name in ["changes()", "total_changes()", "last_insert_rowid()", "sqlite_source_id()", "subtype(4)"] {
            assert!(run(&format!("SELECT {name}")).is_err(), "{name}");
        }
        assert_eq!(run("SELECT abs(-1)"), Ok(Some(1)));
        policy.set_mode(Mode::Write);
        let asked = |function_name: &'static str| {
            let action = AuthAction::Function { function_name };
            policy.authorize(&AuthContext { action, database_name: None, accessor: None })
        };
        assert_eq!(asked("CHANGES"), Authorization::Deny);
        assert_eq!(asked("subtype"), Authorization::Deny);
        assert_eq!(asked("Sqrt"), Authorization::Allow);
        assert_eq!(asked("Random"), Authorization::Allow);
        assert_eq!(asked("Abs"), Authorization::Allow);
        let table_name = "_telegraft_Meta";
        for action in [
            AuthAction::Read { table_name, column_name: "applied" },
            AuthAction::Insert { table_name },
            AuthAction::Delete { table_name },
            AuthAction::Update { table_name, column_name: "applied" },
            AuthAction::DropTable { table_name },
            AuthAction::AlterTable { database_name: "main", table_name },
        ] {
            let context = AuthContext { action, database_name: Some("main"), accessor: None };
            assert_eq!(policy.authorize(&context), Authorization::Deny, "{action:?}");
        }
    }
}
