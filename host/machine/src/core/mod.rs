//! The machine's state in this process, divided by lifetime.
//!
//! | struct | lives |
//! |---|---|
//! | [`Core`] | as long as the process |
//! | [`LoadedState`], within it | until a snapshot replaces the database |
//! | [`OpenDatabase`], within it | as long as the database is open: until a snapshot replaces it, or a fault |
//! | [`PendingNotifications`], within it | as long as one batch of entries is applied |
//! | [`Batch`] | as long as one SQLite transaction: dropped whole on rollback, consumed by commit |
//!
//! The result of a call is returned by value ([`crate::call`]). The fields are private: other files change them through
//! methods that are named after what happens.

pub(crate) mod batch;
mod space;

use std::{mem, path::Path, sync::Arc};

use bytes::Bytes;
use rusqlite::{Connection, config::DbConfig};
use telegraft_ports::{Digest, FaultKind, MachineFault, Outcome, WaitReason};
use telegraft_raft::{
    Index, SnapshotMeta,
    defects::{self, Defect},
};
use telegraft_sqlite::{Database, EVERYTHING, REBUILD_ADVICE, database_lost, fault, files::file_fault};
use telegraft_wasm::{Compiler, Guest};

use self::batch::{Batch, MemoryState};
use crate::{
    crashes::CrashHalt,
    measure::Costs,
    options::MachineOptions,
    state::{
        active::ActiveModule,
        connections::Connections,
        fence, history,
        keeper::{PinGuard, StateKeeper},
        limits::{Limits, with_headroom},
        live::events::{EntryEvents, EventRange},
        module_needs::ModuleNeeds,
        published::{CallChange, PublishedState},
        schema,
        sessions::{SessionRequest, Sessions},
    },
};

/// The machine's state that lives as long as the process.
pub(crate) struct Core {
    compiler: Compiler,
    options: MachineOptions,
    open_database: OpenDatabase,
    /// Ends the pins when it is dropped. That must happen after the database is closed, so this field must be declared
    /// after `open`.
    pin_guard: PinGuard,
    loaded: LoadedState,
    /// Encoded commands of committed transactions that are to be proposed.
    proposals: Vec<Bytes>,
    notifications: PendingNotifications,
    costs: Costs,
    /// Whether the effect digest is left out. Only in benchmarks.
    skips_effect_digest: bool,
    /// Whether the open entry's calls get [more than the machine's limits](with_headroom). Only in replays.
    has_headroom: bool,
    published: Arc<PublishedState>,
    /// The connections of readers.
    connections: Arc<Connections>,
    /// The fault after which the machine refuses all work, because its state in memory may differ from the file.
    fault: Option<MachineFault>,
}

/// What the listener is told at the end of the current batch of entries.
#[derive(Default)]
struct PendingNotifications {
    events: Vec<Arc<EntryEvents>>,
    calls: Vec<(Index, CallChange)>,
    /// The newest entry that has removed all events from the window, as a rollback to a kept state does; or 0.
    gap: Index,
}

/// The open database, and what must not outlive it. Empty while the machine is closed, and after a fault.
#[derive(Default)]
struct OpenDatabase {
    /// `None` while it is lent to the guest for a call.
    database: Option<Box<Database>>,
    /// Between transactions, the kept instance of a module whose activation allows reuse.
    instance: Option<Guest>,
    /// Index up to which this file is known to survive a power loss.
    durable: Index,
}

impl OpenDatabase {
    fn new(database: Database) -> OpenDatabase {
        OpenDatabase { database: Some(Box::new(database)), ..OpenDatabase::default() }
    }
}

/// The part of the machine's database that is kept in memory.
pub(crate) struct LoadedState {
    /// The values as of the last commit.
    pub committed: MemoryState,
    pub sessions: Sessions,
    pub restored_from: Option<SnapshotMeta>,
    /// Why the machine is halted; `None` if it is running.
    pub halted: Option<Halt>,
}

/// Why a machine is halted.
#[derive(Clone, Debug)]
pub(crate) struct Halt {
    pub why: String,
    /// What it waits for, if it can continue by itself.
    pub waits_for: Option<WaitReason>,
    /// The free disk space with which it would continue, in bytes; 0 if that is not what it lacks.
    pub needed_bytes: u64,
}

impl From<String> for Halt {
    /// A halt that lasts until an operator removes its cause.
    fn from(why: String) -> Halt {
        Halt { why, waits_for: None, needed_bytes: 0 }
    }
}

impl From<CrashHalt> for Halt {
    fn from(halt: CrashHalt) -> Halt {
        Halt { why: halt.why, waits_for: halt.waits_for, needed_bytes: 0 }
    }
}

/// Actions that are left to do after a commit.
pub(crate) struct PostCommitActions {
    /// Modules that the transaction completed, to be compiled ahead.
    pub completed_modules: Vec<Digest>,
    /// Modules that the transaction removed, to be forgotten by the compiler.
    pub removed_modules: Vec<Digest>,
    /// Whether there may be kept states that are no longer needed.
    pub may_have_unneeded_states: bool,
    /// Why the machine halts from here on; `None` if it does not.
    pub halting: Option<String>,
}

/// What a [`Core`] is made of when a machine is opened.
pub(crate) struct CoreParts {
    pub compiler: Compiler,
    pub options: MachineOptions,
    pub keeping: PinGuard,
    /// The writer's connection.
    pub database: Database,
    pub loaded: LoadedState,
    pub published: Arc<PublishedState>,
    /// The connections of readers.
    pub connections: Arc<Connections>,
}

/// Opening.
impl Core {
    pub(crate) fn new(parts: CoreParts) -> Core {
        let CoreParts { compiler, options, keeping, database, loaded, published, connections } = parts;
        published.set_inherited(loaded.committed.inherited.clone());
        published.raise_fence(loaded.committed.fence);
        published.set_file_totals(loaded.committed.files);
        Core {
            compiler,
            options,
            pin_guard: keeping,
            open_database: OpenDatabase::new(database),
            loaded,
            proposals: Vec::new(),
            notifications: PendingNotifications::default(),
            costs: Costs::default(),
            skips_effect_digest: false,
            has_headroom: false,
            published,
            connections,
            fault: None,
        }
    }

    /// Takes the writer's connection out, so that the caller can close it and replace the database.
    pub(crate) fn give_up_database(&mut self) -> Result<Box<Database>, MachineFault> {
        mem::take(&mut self.open_database).database.ok_or_else(database_lost)
    }

    /// Continues with a database that replaces the old one, and publishes it.
    pub(crate) fn replace_database(&mut self, database: Database, loaded: LoadedState) -> Result<(), MachineFault> {
        self.open_database = OpenDatabase::new(database);
        self.published.raise_fence(loaded.committed.fence);
        self.published.set_inherited(loaded.committed.inherited.clone());
        self.published.set_needed_bytes(0);
        self.published.set_file_totals(loaded.committed.files);
        self.loaded = loaded;
        self.notify_live_reads(self.committed());
        self.publish_warnings()?;
        let committed = &self.loaded.committed;
        self.published.publish(&committed.meta, committed.active.as_ref());
        let index = committed.meta.applied;
        self.notify_listeners(index, None);
        let (totals, is_full) = self.published.call_totals();
        self.published.publish_calls(index, totals, is_full, vec![(index, CallChange::Replaced)]);
        Ok(())
    }
}

/// Closing an idle machine.
impl Core {
    /// Closes the database and frees the sessions and the readers' connections, until [`Core::reopen`]. What takes
    /// little memory stays: the active module, the limits, and the published values.
    pub(crate) fn close(&mut self) -> Result<(), MachineFault> {
        let Some(database) = std::mem::take(&mut self.open_database).database else { return Ok(()) };
        self.loaded.sessions = Sessions::default();
        self.connections.disable_pooling();
        database.close()?;
        self.keeper().file().room().measure_wal();
        Ok(())
    }

    /// Opens the database again, if it was closed.
    pub(crate) fn reopen(&mut self) -> Result<(), MachineFault> {
        if self.open_database.database.is_some() {
            return Ok(());
        }
        let path = self.connections.path();
        // Opening a missing file would create an empty database, so its absence is reported first.
        if let Err(error) = std::fs::metadata(path) {
            let is_gone = error.kind() == std::io::ErrorKind::NotFound;
            let fault = file_fault("find", path, error);
            return Err(if is_gone { fault.with_kind(FaultKind::Damaged) } else { fault });
        }
        let database = Database::open_writer(path)?;
        let committed = &self.loaded.committed.meta;
        if schema::read_meta(database.host())? != *committed {
            let changed = format!("{} was changed while this host had it closed: {REBUILD_ADVICE}", path.display());
            return Err(MachineFault::new(changed).with_kind(FaultKind::Damaged));
        }
        self.loaded.sessions = Sessions::load(database.host(), committed.applied)?;
        if self.skips_effect_digest {
            database.effects().disable();
        }
        self.connections.enable_pooling();
        self.open_database = OpenDatabase::new(database);
        Ok(())
    }
}

/// The state as of the last commit, and the machine's options.
impl Core {
    pub(crate) fn compiler(&self) -> &Compiler {
        &self.compiler
    }

    pub(crate) fn options(&self) -> &MachineOptions {
        &self.options
    }

    /// The machine's folder.
    pub(crate) fn dir(&self) -> &Path {
        self.keeper().dir()
    }

    /// What owns the machine's pinned commits and kept states.
    pub(crate) fn keeper(&self) -> &Arc<StateKeeper> {
        &self.pin_guard.0
    }

    /// The connections of readers.
    pub(crate) fn connections(&self) -> &Arc<Connections> {
        &self.connections
    }

    /// The in-memory state as of the last commit. The open transaction's is [`Batch::state`].
    pub(crate) fn committed(&self) -> &MemoryState {
        &self.loaded.committed
    }

    pub(crate) fn active(&self) -> Option<&Arc<ActiveModule>> {
        self.loaded.committed.active.as_ref()
    }

    pub(crate) fn limits(&self) -> Limits {
        self.loaded.committed.limits()
    }

    pub(crate) fn restored_from(&self) -> Option<&SnapshotMeta> {
        self.loaded.restored_from.as_ref()
    }

    /// Why the machine is halted; `None` if it is running.
    pub(crate) fn halted(&self) -> Option<&str> {
        self.loaded.halted.as_ref().map(|halt| &*halt.why)
    }

    /// What the machine waits for before it can continue by itself. `None` if it is running, or only an operator can
    /// help.
    pub(crate) fn waits_for(&self) -> Option<WaitReason> {
        match &self.loaded.halted {
            Some(halt) => halt.waits_for.clone(),
            None => self.belongs_to_another_engine(self.committed()).then_some(WaitReason::Entry),
        }
    }

    /// Whether the active module runs on another engine than this host's.
    pub(crate) fn belongs_to_another_engine(&self, now: &MemoryState) -> bool {
        now.active.as_ref().is_some_and(|active| active.record.engine != self.options.engine)
    }

    /// The newest checkpoint at which replicas differ and nothing has settled which is right; `None` if there is none.
    pub(crate) fn unsettled(&self) -> Option<Index> {
        self.published.unsettled()
    }

    /// Halts the machine, so that it applies no further entry, and publishes how much disk space it needs, if any.
    pub(crate) fn halt(&mut self, halt: Halt) {
        self.published.set_needed_bytes(halt.needed_bytes);
        self.loaded.halted = Some(halt);
    }

    /// Takes the encoded commands that committed transactions have queued for the host to propose.
    pub(crate) fn take_proposals(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.proposals)
    }

    /// Sets the applied index back to `to`, in memory only. For trials.
    pub(crate) fn rewind_applied_index(&mut self, to: Index) {
        self.loaded.committed.meta.applied = to;
    }

    /// Replaces the record of the breaks in service, in memory only. For trials.
    pub(crate) fn replace_continuity(&mut self, record: telegraft_sqlite::Continuity) {
        self.loaded.committed.continuity = Some(record);
    }

    /// Publishes which modules the machine has, and the newest entry that removed some.
    pub(crate) fn publish_modules(&self, modules: Vec<Digest>) -> Result<(), MachineFault> {
        self.published.set_modules(modules, ModuleNeeds::read(self.conn()?)?);
        Ok(())
    }

    /// Keeps the events of an entry for [`Core::notify_listeners`].
    pub(crate) fn announce_events(&mut self, events: EntryEvents) {
        self.notifications.events.push(Arc::new(events));
    }

    /// Has [`Core::notify_listeners`] leave out the entries up to `index`. Subscribers then look for them in the
    /// database, and learn there that they have left the window.
    pub(crate) fn announce_gap(&mut self, index: Index) {
        self.notifications.gap = index;
    }

    /// Queues a change of calls for [`Core::notify_listeners`]. Call this only when the entry's savepoint can no longer
    /// be undone, because the queue forgets changes only with a whole transaction.
    pub(crate) fn announce_call(&mut self, batch: &Batch, change: CallChange) {
        self.notifications.calls.push((batch.meta().applied, change));
    }

    /// Tells the listeners what the entries after the index `after` have done: their changed rows, calls and events.
    /// That includes the entries of the `open` transaction.
    ///
    /// A replay may have applied earlier entries again and queued their notifications a second time. Those are dropped.
    pub(crate) fn notify_listeners(&mut self, after: Index, open: Option<&Batch>) {
        let PendingNotifications { events, mut calls, gap } = mem::take(&mut self.notifications);
        let now = open.map_or(self.committed(), Batch::state);
        self.notify_live_reads(now);
        let through = now.meta.applied;
        calls.retain(|(index, _)| *index > after && *index <= through);
        self.published.publish_calls(
            through,
            now.calls.totals,
            now.meta.data_bytes > now.limits().database_bytes,
            calls,
        );
        let after = gap.min(through).max(after);
        let mut range = EventRange { after, through, entries: events };
        range.entries.retain(|entry| entry.index > after && entry.index <= through);
        self.published.publish_events(&range, now.live.alarms);
    }

    /// Tells live reads what has changed up to the state `now`. Rows are only marked while somebody listens.
    fn notify_live_reads(&self, now: &MemoryState) {
        let listener = self.published.change_listener(now.meta.applied);
        let database = self.open_database.database.as_deref();
        let marks = database.and_then(|database| database.effects().take_marks(listener.is_some()));
        let has_same_module = now.active.as_ref().map(Arc::as_ptr) == self.active().map(Arc::as_ptr);
        let has_same_module_and_schema = has_same_module && !database.is_some_and(Database::has_changed_schema);
        if let Some(listener) = listener {
            let marks = match marks {
                Some(marks) if has_same_module_and_schema => marks,
                // The changed rows are unknown, or any read may have another result even with the same rows.
                _ => vec![EVERYTHING],
            };
            listener.on_changes(now.meta.applied, marks);
        }
    }

    fn publish_warnings(&self) -> Result<(), MachineFault> {
        self.published.set_warnings(history::warnings(self.conn()?)?);
        self.published.set_duplicated_indexes(self.database()?.duplicated_indexes()?);
        Ok(())
    }
}

/// Faults.
impl Core {
    /// Returns an error if there was a fault earlier.
    pub(crate) fn check_not_poisoned(&self) -> Result<(), MachineFault> {
        self.fault.clone().map_or(Ok(()), Err)
    }

    /// Makes the machine refuse all work from here on. If it only lacks disk space, it also halts, and says how much it
    /// needs.
    pub(crate) fn poison(&mut self, fault: &MachineFault) {
        let is_first = self.fault.replace(fault.clone()).is_none();
        // Dropping the database releases the file's lock and rolls back the open transaction.
        let database = mem::take(&mut self.open_database).database;
        if is_first && fault.kind == FaultKind::NoSpace {
            self.wait_for_space(fault, database);
        }
    }
}

/// The open transaction.
impl Core {
    /// Begins a transaction on the state of the last commit.
    pub(crate) fn begin(&mut self) -> Result<Batch, MachineFault> {
        self.connections.begin_writing();
        self.keeper().file().room().begin_transaction();
        self.database_mut()?.begin()?;
        // Rows are marked only while somebody listens. This call turns that on for a listener that has come since the
        // last transaction.
        self.notify_live_reads(self.committed());
        Ok(Batch::new(self.loaded.committed.clone(), self.open_database.instance.take()))
    }

    /// Rolls back the open transaction and begins another one. The caller drops the old [`Batch`].
    pub(crate) fn restart_transaction(&mut self) -> Result<Batch, MachineFault> {
        self.database_mut()?.roll_back()?;
        let committed = self.loaded.committed.meta.applied;
        self.loaded.sessions.forget_from(committed + 1);
        self.notifications.events.retain(|entry| entry.index <= committed);
        self.notifications.calls.retain(|(index, _)| *index <= committed);
        self.begin()
    }

    /// Makes all commits survive a power loss.
    pub(crate) fn make_durable(&mut self) -> Result<(), MachineFault> {
        self.reopen()?;
        self.database_mut()?.make_durable()?;
        self.open_database.durable = self.committed().meta.applied;
        Ok(())
    }

    /// Index up to which the state is known to survive a power loss.
    pub(crate) fn durable_index(&self) -> Index {
        self.open_database.durable
    }

    /// Commits the transaction, and publishes its state to readers.
    pub(crate) fn commit(&mut self, batch: Batch) -> Result<PostCommitActions, MachineFault> {
        let Batch {
            state: now,
            instance,
            completed_modules: completed,
            removed_modules: removed,
            proposals: asked,
            has_new_warning: alarmed,
            verified,
            unsettled,
            halting,
            may_have_unneeded_states: states_left,
            awaited_read: _,
        } = batch;
        let conn = self.open_database.database.as_deref().ok_or_else(database_lost)?.host();
        self.loaded.sessions.prune(conn, now.meta.applied)?;
        if defects::active(Defect::AppliedIndexApart) {
            // The data and the applied index must be committed together, or a crash between them would apply entries
            // twice. The injected defect commits the data first, and the applied index in a transaction of its own.
            self.database_mut()?.commit()?;
            self.database_mut()?.begin()?;
        }
        schema::write_meta(self.conn()?, &now.meta)?;
        if now.live != self.loaded.committed.live {
            now.live.write(self.conn()?)?;
        }
        if now.calls != self.loaded.committed.calls {
            now.calls.write(self.conn()?)?;
        }
        // Live reads must hear of the changes before any read can see them.
        self.notify_live_reads(&now);
        self.database_mut()?.commit()?;
        if let Some(bytes) = self.options.checkpoint_bytes
            && self.database_mut()?.shorten_wal(bytes)?
        {
            self.open_database.durable = now.meta.applied;
        }
        // A change of the engine is made durable at once. After a power loss the log could not rebuild this state,
        // because its entries need the old engine, which soon no host has.
        if self.loaded.committed.engine().is_some_and(|before| Some(before) != now.engine()) {
            self.database_mut()?.make_durable()?;
            self.open_database.durable = now.meta.applied;
        }
        let states_left = states_left || now.meta.activated != self.loaded.committed.meta.activated;
        if now.inherited != self.loaded.committed.inherited {
            self.published.set_inherited(now.inherited.clone());
        }
        self.published.set_file_totals(now.files);
        self.loaded.committed = now;
        self.open_database.instance = instance;
        if alarmed {
            self.publish_warnings()?;
        }
        self.published.mark_verified(verified);
        self.published.mark_unsettled(unsettled);
        let committed = &self.loaded.committed;
        self.published.publish(&committed.meta, committed.active.as_ref());
        self.connections.end_writing();
        self.proposals.extend(asked);
        Ok(PostCommitActions {
            completed_modules: completed,
            removed_modules: removed,
            may_have_unneeded_states: states_left,
            halting,
        })
    }

    /// Turns the enforcement of foreign keys on or off. It is off only while a kept state is restored, table by table.
    /// Must be called outside a transaction.
    pub(crate) fn enforce_foreign_keys(&mut self, on: bool) -> Result<(), MachineFault> {
        let conn = self.conn()?;
        let config = DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
        let set = || {
            if conn.db_config(config)? == on {
                return Ok(on);
            }
            // The change makes SQLite compile every statement again. Do that here, where it is not charged to a guest.
            conn.flush_prepared_statement_cache();
            conn.set_db_config(config, on)
        };
        set().map(drop).map_err(|e| fault("cannot switch foreign keys", e))
    }

    /// Sets whether the next calls get headroom above the machine's limits.
    pub(crate) fn set_headroom(&mut self, batch: &mut Batch, has_headroom: bool) {
        if mem::replace(&mut self.has_headroom, has_headroom) != has_headroom {
            // An instance keeps the limits with which it was made.
            batch.discard_instance();
        }
    }

    /// The limits that are enforced on a call of the open entry, whose own are `limits`.
    pub(crate) fn enforced_limits(&self, limits: Limits) -> Limits {
        if self.has_headroom { with_headroom(limits) } else { limits }
    }

    /// Undoes the open entry and ends its savepoint. Returns false if SQLite has rolled back the whole transaction.
    pub(crate) fn undo_savepoint(&mut self) -> Result<bool, MachineFault> {
        self.database()?.effects().forget();
        if self.conn()?.is_autocommit() {
            return Ok(false);
        }
        self.execute("ROLLBACK TO _telegraft_entry")?;
        self.execute("RELEASE _telegraft_entry")?;
        self.database_mut()?.after_undo()?;
        Ok(true)
    }

    /// Raises the fence. Readers learn of that before the commit, so none of them sees a later state with the old
    /// fence.
    pub(crate) fn seal(&self, batch: &mut Batch, epoch: u64) -> Result<(), MachineFault> {
        if epoch > batch.state.fence {
            fence::write(self.conn()?, epoch)?;
            batch.state.fence = epoch;
            self.published.raise_fence(epoch);
        }
        Ok(())
    }

    /// The earlier answer to the same request, if it is still remembered at the entry `at`.
    pub(crate) fn remembered_answer(
        &self,
        at: Index,
        request: &SessionRequest<'_>,
    ) -> Result<Option<Outcome>, MachineFault> {
        self.loaded.sessions.answer(self.conn()?, at, self.options.session_entries, request)
    }

    /// The index of the entry that has first answered this request, if that is still remembered at the entry `at`.
    pub(crate) fn first_entry_of_request(&self, at: Index, request: &SessionRequest<'_>) -> Option<Index> {
        self.loaded.sessions.first_index_of(at, self.options.session_entries, request)
    }

    /// Remembers the answer to a request, in the open transaction.
    pub(crate) fn remember_answer(
        &mut self,
        batch: &Batch,
        request: &SessionRequest<'_>,
        outcome: &Outcome,
    ) -> Result<(), MachineFault> {
        let conn = self.open_database.database.as_deref().ok_or_else(database_lost)?.host();
        self.loaded.sessions.record(conn, batch.meta().applied, request, outcome, batch.limits().database_bytes)
    }
}

/// The database.
impl Core {
    pub(crate) fn database(&self) -> Result<&Database, MachineFault> {
        self.open_database.database.as_deref().ok_or_else(database_lost)
    }

    pub(crate) fn database_mut(&mut self) -> Result<&mut Database, MachineFault> {
        self.open_database.database.as_deref_mut().ok_or_else(database_lost)
    }

    /// See [`Database::wal_awaits_commit`].
    pub(crate) fn wal_awaits_commit(&self) -> bool {
        self.open_database.database.as_deref().is_some_and(Database::wal_awaits_commit)
    }

    /// Lends the database for a guest's call. [`Core::end_loan`] takes it back.
    pub(crate) fn lend_database(&mut self) -> Result<Box<Database>, MachineFault> {
        self.open_database.database.take().ok_or_else(database_lost)
    }

    /// Takes back the database that was lent. `None` means that the guest did not return it, which is a fault.
    pub(crate) fn end_loan(&mut self, database: Option<Box<Database>>) -> Result<&mut Database, MachineFault> {
        self.open_database.database = database;
        self.database_mut()
    }

    /// The connection, for the host's own statements.
    pub(crate) fn conn(&self) -> Result<&Connection, MachineFault> {
        Ok(self.database()?.host())
    }

    /// Runs one of the host's own statements, without parameters or rows.
    pub(crate) fn execute(&mut self, sql: &str) -> Result<(), MachineFault> {
        let conn = self.conn()?;
        let run = || conn.prepare_cached(sql)?.raw_execute();
        run().map(drop).map_err(|e| fault(&format!("{sql} failed"), e))
    }
}

/// Measurements.
impl Core {
    pub(crate) fn costs(&mut self) -> &mut Costs {
        &mut self.costs
    }

    /// Whether the effect digest is left out.
    pub(crate) fn skips_effect_digest(&self) -> bool {
        self.skips_effect_digest
    }

    /// Stops computing the effect digest.
    pub(crate) fn leave_digest_out(&mut self) {
        self.skips_effect_digest = true;
        if let Some(database) = &self.open_database.database {
            database.effects().disable();
        }
    }
}
