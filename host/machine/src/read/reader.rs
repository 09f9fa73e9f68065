//! [`MachineReader`], the reading half of a machine: answers reads on connections that cannot write, and tells the host
//! about the machine.

use std::{
    path::Path,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_ports::{Cancellation, Cause, Code, Digest, MachineFault, ModuleStore, Opaque, Outcome, Queries};
use telegraft_proto::{
    internal::{Caller, Remove, RolloutStep},
    route,
    v1::{PendingWork, RemovedModules},
};
use telegraft_raft::Index;
use telegraft_sqlite::{Database, Mark, database_lost, on_large_stack, stored_files};
use telegraft_wasm::{Compiler, Context, GuestRequest};

use super::short::{Read, ReadAnswer, ShortReads};
use crate::{
    agree::state_digest,
    load::load,
    modules::{activations, catalog, remove, steps},
    options::MachineOptions,
    state::{
        active::{ActiveModule, engine_mismatch},
        calls::{CallTotals, Calls},
        connections::{ConnectionLease, Connections, View},
        history::{self, HistoryRecord},
        keeper::SPACE_MARGIN_BYTES,
        limits::{self, Limits},
        pending_work,
        published::PublishedState,
        receipts,
        record::ModuleRecord,
        schema::{self, DATABASE_FILE, Meta, context},
    },
};

/// How long a read waits for a committed activation to be published, which normally takes a moment.
const PUBLICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// A machine's limits, and the size of its data, in one state.
#[derive(Clone, Copy, Debug)]
pub struct LimitsAndUsage {
    /// The applied index of that state.
    pub index: Index,
    /// The limits; the defaults if none were set.
    pub limits: Limits,
    /// The logical size of the data, in bytes.
    pub data_bytes: u64,
}

/// The reading half of a machine. Cheap to clone; any number of threads may use it. A bounded number of reads run at a
/// time, and the others wait.
#[derive(Clone)]
pub struct MachineReader {
    inner: Opaque<ReaderInner>,
}

struct ReaderInner {
    compiler: Compiler,
    options: MachineOptions,
    published: Arc<PublishedState>,
    connections: Arc<Connections>,
    /// The reads that wait for the writer. The writing half owns the queue, so waiting reads are declined when it is
    /// dropped.
    short_reads: Weak<Mutex<ShortReads>>,
}

impl MachineReader {
    pub(crate) fn new(
        compiler: Compiler,
        options: MachineOptions,
        connections: Arc<Connections>,
        published: Arc<PublishedState>,
        short_reads: Weak<Mutex<ShortReads>>,
    ) -> Self {
        MachineReader { inner: Opaque::new(ReaderInner { compiler, options, published, connections, short_reads }) }
    }

    /// Whether a read is worth an [offer](MachineReader::offer_short_read). Cheap.
    #[must_use]
    pub fn may_be_short(&self, read: &Read) -> bool {
        self.inner.short_reads.upgrade().is_some_and(|reads| reads.lock().admits(read, Instant::now()))
    }

    /// Offers a read to the writing half, which sees all applied entries without a commit. A later
    /// [`answer_reads`](telegraft_ports::Machine::answer_reads) calls `answer` if the read is short, and drops it
    /// otherwise. Dropping the read cancels it.
    pub fn offer_short_read(&self, read: &Arc<Read>, answer: ReadAnswer) {
        if let Some(reads) = self.inner.short_reads.upgrade() {
            reads.lock().push(read, answer);
        }
    }

    /// Index of the newest entry that is committed to the database and visible to readers.
    #[must_use]
    pub fn applied_index(&self) -> Index {
        self.inner.published.applied()
    }

    /// The active module as of about [`MachineReader::applied_index`]; `None` if no module is active. Cheap.
    #[must_use]
    pub fn active(&self) -> Option<Arc<ActiveModule>> {
        self.inner.published.active()
    }

    /// A number that rises whenever [`MachineReader::active`] changes.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.inner.published.generation()
    }

    /// The lowest epoch with which a call by the machine's name may be answered. It is at least that of every state
    /// which a finished read has seen. Cheap.
    #[must_use]
    pub fn fence(&self) -> u64 {
        self.inner.published.fence()
    }

    /// The records of all complete modules, in the order in which they were completed.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn modules(&self) -> Result<Vec<ModuleRecord>, MachineFault> {
        self.read(|database, _| catalog::modules(database.host()))
    }

    /// The digests of the uploaded modules, without reading the database.
    pub fn module_digests(&self) -> Arc<Vec<Digest>> {
        self.inner.published.modules()
    }

    /// The newest entry that may have removed modules; 0 if there is none. Applying the log again from before it may
    /// need these modules. Cheap.
    #[must_use]
    pub fn modules_removed(&self) -> Index {
        self.inner.published.modules_removed()
    }

    /// The state digest ([`crate::agree::state_digest`]) in hexadecimal, and the index at which it holds. Replicas with
    /// equal data have equal digests, however their files are arranged. Reads all data, which takes about 0.2 seconds
    /// for 100 MB.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn state_digest(&self) -> Result<(Index, String), MachineFault> {
        self.read(|database, meta| state_digest::compute(database.host(), &meta).map(|digest| (meta.applied, digest)))
    }

    /// The machine's limits, and how much of the limit on its data it uses.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn limits(&self) -> Result<LimitsAndUsage, MachineFault> {
        self.read(|database, meta| {
            let limits = limits::read(database.host())?.unwrap_or(Limits::DEFAULT);
            Ok(LimitsAndUsage { index: meta.applied, limits, data_bytes: meta.data_bytes })
        })
    }

    /// Whether an entry has set the machine's limits.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn has_limits(&self) -> Result<bool, MachineFault> {
        self.read(|database, _| Ok(limits::read(database.host())?.is_some()))
    }

    /// The bytes of an uploaded module.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn module_bytes(&self, digest: &Digest) -> Result<Vec<u8>, MachineFault> {
        self.read(|database, _| catalog::bytes(database.host(), self.options().modules.as_deref(), digest))
    }

    /// The module that a rollback would return to; `None` if there is none.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn module_before(&self) -> Result<Option<ModuleRecord>, MachineFault> {
        self.read(|database, _| match activations::module_before(database.host())? {
            Some(digest) => catalog::module(database.host(), &digest),
            None => Ok(None),
        })
    }

    /// Whether the active module was activated by the rollout of this step.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn is_activated_by(&self, step: &RolloutStep) -> Result<bool, MachineFault> {
        self.read(|database, _| steps::is_activated_by(database.host(), step))
    }

    /// The work that a module with this name would take over if it were activated now. `None` if there is none, or if
    /// the active module has the same name.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn pending_work_for(&self, name: &str) -> Result<Option<PendingWork>, MachineFault> {
        match self.active() {
            Some(active) if active.record.name != name => {
                self.read(|database, _| pending_work::read(database.host(), &active.record.name))
            }
            _ => Ok(None),
        }
    }

    /// Whether a state was kept for the activation of the active module, but cannot be restored from this host's file.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn lacks_kept_state(&self) -> Result<bool, MachineFault> {
        let kept_at = self.read(|database, meta| {
            Ok(activations::kept_state_indexes(database.host())?.contains(&meta.activated).then_some(meta.activated))
        })?;
        Ok(kept_at.is_some_and(|at| self.connections().kept_state(at).is_err()))
    }

    /// The most disk space, in bytes, that this replica needs for the state that the activation of a module with this
    /// name and schema version would keep now; 0 if it would keep none. If all data exceeds `room`, this reads what may
    /// have changed since the last state, which is everything after a start.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn bytes_to_activate(&self, name: &str, schema: u32, room: u64) -> Result<u64, MachineFault> {
        let last = self.read(|database, _| catalog::schema_version(database.host(), name))?;
        if self.active().is_none() || last.is_some_and(|last| last >= schema) {
            return Ok(0);
        }
        let pinned = self.connections().pin()?;
        let room = room.saturating_sub(SPACE_MARGIN_BYTES);
        Ok(self.connections().keeper().bytes_to_keep(&pinned, self.options(), room)?.saturating_add(SPACE_MARGIN_BYTES))
    }

    /// About how many bytes of the database the next snapshot must read; `None` for all. Cheap.
    #[must_use]
    pub fn changed_bytes(&self) -> Option<u64> {
        let keeper = self.connections().keeper();
        keeper.store().changed_bytes(keeper.file())
    }

    /// What an entry with `remove` would remove, ignoring its digest. More than one entry may be needed to remove all
    /// of it.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn unneeded_modules(&self, remove: &Remove) -> Result<RemovedModules, MachineFault> {
        self.read(|database, _| remove::plan_removal(database.host(), remove).map(|found| found.to_reply()))
    }

    /// The newest `limit` lines of the machine's history, the newest first.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn history(&self, limit: usize) -> Result<Vec<HistoryRecord>, MachineFault> {
        self.read(|database, _| history::newest(database.host(), limit))
    }

    /// The newest applied index and the effect digest at it ([`crate::agree::chain`]), which is equal on all replicas.
    /// Cheap.
    #[must_use]
    pub fn effect_digest(&self) -> (Index, [u8; 32]) {
        self.inner.published.effects()
    }

    /// The newest checkpoint at which this replica had the effect digest of the majority; 0 if there was none since the
    /// start. Cheap.
    #[must_use]
    pub fn verified_index(&self) -> Index {
        self.inner.published.verified()
    }

    /// If the machine has halted for lack of disk space: the free bytes with which it continues when it is opened
    /// again. Cheap.
    #[must_use]
    pub fn needed_bytes(&self) -> Option<u64> {
        Some(self.inner.published.needed_bytes()).filter(|bytes| *bytes > 0)
    }

    /// The machine's time: the newest of any entry, in microseconds since the Unix epoch. Cheap.
    #[must_use]
    pub fn time_us(&self) -> u64 {
        self.inner.published.time_us()
    }

    /// The logical size of the machine's data, in bytes, which [`Limits::database_bytes`] bounds. Cheap.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        self.inner.published.data_bytes()
    }

    /// The newest warnings, the newest first. Cheap.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.connections()
            .keeper()
            .warning()
            .into_iter()
            .chain(self.inner.published.warnings().iter().cloned())
            .collect()
    }

    pub(super) fn published(&self) -> &PublishedState {
        &self.inner.published
    }

    /// The machine's options.
    pub(crate) fn options(&self) -> &MachineOptions {
        &self.inner.options
    }

    /// The machine's folder.
    pub(crate) fn folder(&self) -> Option<&Path> {
        self.inner.connections.path().parent()
    }

    /// The connections of readers.
    pub(crate) fn connections(&self) -> &Connections {
        &self.inner.connections
    }

    /// Announces that the machine is about to be closed for good. A snapshot that is being taken ends, and a kept state
    /// that is missing from now on is no damage: the machine may not have written it yet.
    pub fn retire(&self) {
        *self.connections().keeper().is_retired.lock() = true;
    }

    pub(crate) fn is_retired(&self) -> bool {
        *self.connections().keeper().is_retired.lock()
    }

    /// Whether the machine's database is to be replaced, and waits for long reads to end.
    #[must_use]
    pub fn is_replacement_waiting(&self) -> bool {
        self.inner.connections.is_writer_waiting()
    }

    /// Checks that this machine could continue with the state in `database`. Compiles its active module.
    pub(crate) fn check_can_load(&self, database: &Database) -> Result<(), MachineFault> {
        load(&self.inner.compiler, self.options().modules.as_deref(), database).map(drop)
    }

    /// Calls `on` in a read transaction. After an error the connection is not used again.
    pub(crate) fn read<T>(
        &self,
        on: impl FnOnce(&mut Database, Meta) -> Result<T, MachineFault>,
    ) -> Result<T, MachineFault> {
        let connections = &*self.inner.connections;
        let _entered = connections.enter();
        let ConnectionLease { mut database, view, taken_in: since } = connections.take()?;
        let meta = view.map_or_else(|| begin_read(&database), |view| Ok(view.meta))?;
        let result = on(&mut database, meta)?;
        database.end_read()?;
        connections.give_back(ConnectionLease { database, view: None, taken_in: since })?;
        Ok(result)
    }
}

/// Checks that a machine with this compiler and these modules could continue with the state in the folder of a backup.
/// Compiles its active module. Returns the feature level from which on hosts know all of its tables.
///
/// # Errors
///
/// If it could not.
pub fn check_restored_folder(
    compiler: &Compiler,
    modules: &dyn ModuleStore,
    folder: &Path,
) -> Result<u32, MachineFault> {
    let database = Database::open_reader(&folder.join(DATABASE_FILE))?;
    load(compiler, Some(modules), &database)?;
    let conn = database.host();
    let level = schema::host_sql("the tables", || {
        let has_level_10_tables =
            telegraft_sqlite::has_settings(conn)? || schema::has_call_tables(conn)? || schema::has_marks_table(conn)?;
        Ok(if schema::has_client_tables(conn)? {
            14
        } else if schema::has_first_attempts_table(conn)? || schema::has_continuity_table(conn)? {
            13
        } else if receipts::has_deliveries(conn)? || stored_files::has_tables(conn)? {
            12
        } else if schema::has_peer_tables(conn)? || schema::has_receipts_table(conn)? {
            11
        } else if has_level_10_tables {
            10
        } else {
            0
        })
    })?;
    database.close().map(|()| level)
}

/// The calls of the state in the folder of a backup.
///
/// # Errors
///
/// If the state cannot be read.
pub fn calls_in_folder(folder: &Path) -> Result<CallTotals, MachineFault> {
    let database = Database::open_reader(&folder.join(DATABASE_FILE))?;
    let calls = Calls::read(database.host())?;
    database.close().map(|()| calls.totals)
}

/// Begins a read transaction, and returns the index and the other values as of which it reads.
fn begin_read(database: &Database) -> Result<Meta, MachineFault> {
    database.begin_read()?;
    schema::read_meta(database.host())
}

impl Queries for MachineReader {
    fn query_until(
        &self,
        method: &str,
        payload: &[u8],
        caller: Option<&Caller>,
        cancellation: &Cancellation,
    ) -> Result<Option<(Index, Outcome)>, MachineFault> {
        let inner = &*self.inner;
        if let Some(failpoint) = &inner.options.failpoint {
            failpoint.check_payload(payload)?;
        }
        let Some(_slot) = inner.compiler.query_slot(cancellation) else {
            return Ok(None);
        };
        let _entered = inner.connections.enter();
        let answer = on_large_stack(|| inner.answer(&GuestRequest::Query { method, payload, caller }, cancellation))?;
        // The outcome of a canceled read depends on when it was canceled, not on the module.
        Ok(if answer.is_some() && cancellation.is_canceled() { None } else { answer })
    }
}

/// One read transaction, in which several reads run in the same state. They share the results of equal statements.
pub(super) struct ReadSession<'r> {
    inner: &'r ReaderInner,
    database: Option<Box<Database>>,
    view: View,
    /// The index and the time of all its reads. They must have the same time, because they share statements.
    context: Context,
    cancellation: &'r Cancellation,
    /// Whether no further read can run.
    pub is_over: bool,
}

impl ReadSession<'_> {
    /// The newest entry of the state.
    pub(super) fn index(&self) -> Index {
        self.view.meta.applied
    }

    /// Number of statements so far that got the rows of an equal one, and their steps.
    pub(super) fn shared_statements(&self) -> (u64, u64) {
        self.database.as_deref().map_or((0, 0), Database::shared_statements)
    }

    /// Runs a read, and also returns the marks of what it has used; `None` if it was canceled.
    pub(super) fn run(
        &mut self,
        Read { method, payload, caller }: &Read,
    ) -> Result<Option<(Outcome, Vec<Mark>)>, MachineFault> {
        let mut database = self.database.take().ok_or_else(database_lost)?;
        // A kept instance may answer from its memory, and so hide what the result depends on.
        if let Some(kept) = self.view.instance.take() {
            self.inner.compiler.give_back(kept);
        }
        database.begin_tracking_reads();
        let read = GuestRequest::Query { method, payload, caller: caller.as_ref() };
        // A method that answers a route may be called only through that route. That is checked for each run, because
        // the read may have become live before the module had this method.
        let lacks_route = caller.as_ref().is_none_or(|caller| caller.route.is_none())
            && self.view.active.as_ref().is_some_and(|active| active.answers_route(method));
        let (database, outcome) = if lacks_route {
            (database, Err(Cause::Module { code: Code::InvalidArgument, message: route::only_by_route(method) }.into()))
        } else {
            let context =
                Context { entropy: self.inner.options.entropy_of_read(self.view.meta.entropy), ..self.context };
            self.inner.read_in_view(database, &mut self.view, context, &read, self.cancellation)?
        };
        let database = self.database.insert(database);
        let marks = database.end_tracking_reads();
        // A statement that has run out of memory ends the transaction.
        self.is_over = database.host().is_autocommit();
        Ok((!self.cancellation.is_canceled()).then_some((outcome, marks)))
    }
}

impl MachineReader {
    /// Calls `on` with the newest state that readers see, unless that is canceled first.
    pub(super) fn with_read_session(
        &self,
        cancellation: &Cancellation,
        on: impl FnOnce(&mut ReadSession<'_>) -> Result<(), MachineFault>,
    ) -> Result<(), MachineFault> {
        let inner = &*self.inner;
        let Some(_slot) = inner.compiler.query_slot(cancellation) else { return Ok(()) };
        let _entered = inner.connections.enter();
        on_large_stack(|| {
            let ConnectionLease { mut database, mut view, taken_in: since } = inner.connections.take()?;
            if view.is_none() {
                view = inner.begin_view(&mut database, cancellation)?;
            }
            let Some(view) = view else { return Ok(()) };
            database.begin_sharing();
            let context = inner.options.read_context(context(&view.meta));
            let mut moment =
                ReadSession { inner, database: Some(database), view, context, cancellation, is_over: false };
            on(&mut moment)?;
            let mut database = moment.database.ok_or_else(database_lost)?;
            database.end_sharing();
            inner.connections.give_back(ConnectionLease { database, view: Some(moment.view), taken_in: since })
        })
    }
}

impl ReaderInner {
    /// Answers a read; `None` if it was canceled before it began. After an error the connection is not used again.
    fn answer(
        &self,
        read: &GuestRequest<'_>,
        cancellation: &Cancellation,
    ) -> Result<Option<(Index, Outcome)>, MachineFault> {
        let ConnectionLease { mut database, view, taken_in: since } = self.connections.take()?;
        let view = match view {
            Some(view) => Some(view),
            None => self.begin_view(&mut database, cancellation)?,
        };
        let Some(mut view) = view else {
            return self
                .connections
                .give_back(ConnectionLease { database, view: None, taken_in: since })
                .map(|()| None);
        };
        let context = self.options.read_context(context(&view.meta));
        let (database, outcome) = self.read_in_view(database, &mut view, context, read, cancellation)?;
        let index = view.meta.applied;
        self.connections.give_back(ConnectionLease { database, view: Some(view), taken_in: since })?;
        Ok(Some((index, outcome)))
    }

    /// Has the view's module answer a read, unless there is none, or it belongs to another engine. The guest needs to
    /// own the connection during the call, so `database` is passed in and returned.
    fn read_in_view(
        &self,
        database: Box<Database>,
        view: &mut View,
        context: Context,
        read: &GuestRequest<'_>,
        cancellation: &Cancellation,
    ) -> Result<(Box<Database>, Outcome), MachineFault> {
        let Some(active) = view.active.clone() else { return Ok((database, Err(Cause::NoModuleActive.into()))) };
        match engine_mismatch(&active.record, &self.options.engine) {
            Some(rejection) => Ok((database, Err(rejection))),
            None => self.call_guest(&active, database, view, context, read, cancellation),
        }
    }

    /// Begins a read transaction, and finds the module that is active in it; `None` if the read is canceled before
    /// that.
    fn begin_view(&self, database: &mut Database, cancellation: &Cancellation) -> Result<Option<View>, MachineFault> {
        let started_at = Instant::now();
        while !cancellation.is_canceled() {
            let meta = begin_read(database)?;
            database.refresh_schema()?;
            let active = self.published.active();
            if active.as_ref().map_or(0, |active| active.record.activated_index) == meta.activated {
                return Ok(Some(View { meta, active, instance: None }));
            }
            // The activation is committed but not yet published: try again.
            database.end_read()?;
            if started_at.elapsed() > PUBLICATION_TIMEOUT {
                return Err(MachineFault::new(format!(
                    "the module activated at index {} was not published to readers",
                    meta.activated
                )));
            }
            std::thread::yield_now();
        }
        Ok(None)
    }

    /// Runs a read in the view's kept instance, or in a fresh one. If a kept instance dies or is worn, its outcome may
    /// depend on its earlier reads, so the read runs again in a fresh instance, as an entry would.
    fn call_guest(
        &self,
        active: &ActiveModule,
        mut database: Box<Database>,
        view: &mut View,
        context: Context,
        read: &GuestRequest<'_>,
        cancellation: &Cancellation,
    ) -> Result<(Box<Database>, Outcome), MachineFault> {
        if let Some(linker) = self.published.linker() {
            database.set_linker(linker);
        }
        loop {
            let kept = view.instance.take();
            let fresh = || active.fresh_instance(&self.compiler);
            let was_kept = kept.is_some();
            let mut guest = match kept.map_or_else(fresh, Ok) {
                Ok(guest) => guest,
                Err(ended) => return Ok((database, Err(ended.into_rejection()?))),
            };
            database.enter_query(&active.limits.into(), &context.stamp(), cancellation);
            let (returned, answer) = guest.ask(database, context, read);
            database = returned.ok_or_else(database_lost)?;
            database.leave_guest();
            let outcome = match answer {
                Ok(reply) => Ok(reply),
                Err(ended) => Err(ended.into_rejection()?),
            };
            let is_sound = !guest.is_dead() && !guest.was_near_limits();
            // The instance of a live read is not kept. Live reads need a fresh instance each time, and an instance that
            // was kept cannot be restored to a fresh one.
            if is_sound && active.reuse && !database.is_tracking_reads() && self.compiler.may_keep_for_reads(&mut guest)
            {
                view.instance = Some(guest);
            } else {
                self.compiler.give_back(guest);
            }
            // A second run is pointless if the read was canceled, and impossible if the transaction has ended.
            if is_sound || !was_kept || cancellation.is_canceled() || database.host().is_autocommit() {
                return Ok((database, outcome));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use telegraft_ports::Machine;
    use telegraft_proto::internal::{Activate, Command, ModuleChunk, command::Body};
    use telegraft_raft::{Entry, EntryKind};
    use telegraft_wasm::CompilerOptions;

    use super::*;
    use crate::open;

    /// Between the commit of an activation and its publication, a reader sees the new data and the old module (here:
    /// none).
    #[test]
    fn a_read_waits_for_an_activation_that_is_committed_and_not_yet_published() {
        let folder = tempfile::tempdir().unwrap();
        let compiler = Compiler::new(CompilerOptions::new(folder.path().join("cache"))).unwrap();
        let (mut machine, reader) = open(compiler.clone(), folder.path()).unwrap();
        let digest = bytes::Bytes::copy_from_slice(&Digest::of(telegraft_modules::KV).0);
        let data = bytes::Bytes::from_static(telegraft_modules::KV);
        let bodies = [
            Body::ModuleChunk(ModuleChunk {
                digest: digest.clone(),
                size: data.len() as u64,
                data,
                ..Default::default()
            }),
            Body::Activate(Activate { digest, ..Default::default() }),
        ];
        for (body, index) in bodies.into_iter().zip(1..) {
            let data = Command { body: Some(body), ..Default::default() }.encode_to_vec().into();
            machine.apply(&[Entry { term: 1, index, kind: EntryKind::Normal, data }]).unwrap()[0].as_ref().unwrap();
        }
        let late = Arc::new(PublishedState::default());
        let connections = Arc::new(Connections::new(reader.connections().keeper().clone(), 1));
        let waiting =
            MachineReader::new(compiler, MachineOptions::default(), connections, Arc::clone(&late), Weak::new());
        let (send, answered) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || send.send(waiting.query("no such method", b"").unwrap()).unwrap());
        assert!(answered.recv_timeout(Duration::from_millis(300)).is_err(), "it answered without the module");
        let meta = Meta { applied: 2, ..Meta::default() };
        late.publish(&meta, reader.active().as_ref());
        let (index, outcome) = answered.recv_timeout(Duration::from_secs(30)).unwrap();
        assert_eq!(index, 2);
        assert_eq!(outcome.unwrap_err().code(), telegraft_ports::Code::Unimplemented);
        thread.join().unwrap();
    }
}
