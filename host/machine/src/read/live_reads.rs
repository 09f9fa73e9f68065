//! [`LiveReads`]: keeps the results of one machine's reads current (docs/clients/live.md). It has no thread and no
//! timer, so hosts and tests share it.
//!
//! The writer tells it the marks of changed rows before readers can see them. A *turn* takes one state of the machine,
//! and serves the clients that wait and are behind, one after the other: it runs those of their reads whose marks have
//! changed, and gives each client all its new results at once.
//!
//! Each client is in one of two *lanes*, by the time that its reads take. The lanes share nothing but a lock, and take
//! their turns at the same time, so slow reads delay only each other.

use std::{
    collections::HashMap,
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use telegraft_ports::{Cancellation, MachineFault, Outcome};
use telegraft_raft::Index;
use telegraft_sqlite::{EVERYTHING, Mark};

pub use super::live_table::LiveDigest;
use super::{
    live_table::{LaneTable, ResultComparison, RunRecord, digest_and_size, read_name},
    reader::{MachineReader, ReadSession},
    short::Read,
};
use crate::state::published::ChangeListener;

/// Maximum size of the results that a client gets at once, in bytes.
pub const LIVE_BYTES_MAX: usize = 32 << 20;
/// Number of marks that wait for a turn, above which all reads run again instead.
const PENDING_MARKS_MAX: usize = 16_384;
/// Time after which a turn takes no further client, so that other reads get the thread, and the next clients a newer
/// state.
const TURN_TIME_SLICE: Duration = Duration::from_millis(10);
/// A client whose reads together take longer than this moves to the slow lane.
const SLOW_THRESHOLD: Duration = Duration::from_millis(25);
/// A client whose reads together take less than this moves back to the quick lane. The gap keeps it from flapping.
const QUICK_THRESHOLD: Duration = Duration::from_millis(15);
/// A generous estimate of the time of a SQL step, in nanoseconds.
const STEP_NS: u64 = 200;

/// The clients that a turn serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LiveLane {
    /// Those whose reads are quick, or have not run yet. Canceling a turn moves the client that it serves to the other
    /// lane.
    Quick,
    /// The others.
    Slow,
}

/// What a turn has done.
#[derive(Clone, Copy, Debug, Default)]
pub struct LiveWork {
    /// Number of reads that have run.
    pub runs: u64,
    /// Number of their statements that got the rows of an equal one.
    pub shared_statements: u64,
}

/// The results of a client that differ from those before.
#[derive(Debug, Default)]
pub struct LiveUpdate {
    /// The entry at which all results of the client hold.
    pub index: Index,
    /// For each changed result: the position of its read among the client's reads, its digest, and the result itself.
    pub results: Vec<(usize, LiveDigest, Outcome)>,
    /// Their size, in bytes.
    pub bytes: usize,
    /// The time since this host applied the change, or since the client asked, if that was later.
    pub delay: Duration,
}

/// Why a client gets no further results.
#[derive(Debug)]
pub enum LiveEnd {
    /// A turn of the slow lane was canceled while its reads ran.
    Canceled,
    /// One of its reads ran out of memory, so the others cannot run in the same state.
    Interrupted,
    /// Its results exceed [`LIVE_BYTES_MAX`].
    TooLarge,
    /// This host cannot run its reads.
    Fault(MachineFault),
}

type Reply = Box<dyn FnOnce(Result<LiveUpdate, LiveEnd>) + Send>;

/// The changes that a lane's table may not reflect yet.
#[derive(Default)]
struct PendingChanges {
    /// For each mark of changed rows: the newest entry that has it, and when the mark was first heard of.
    marks: HashMap<Mark, (Index, Instant)>,
    /// The newest entry whose marks are no longer held here. A read must not run in a state older than this, because no
    /// mark would have it run again afterwards.
    dropped_through: Index,
    /// Whether marks are kept at all. The slow lane is mostly empty, and does not listen while it is.
    is_listening: bool,
}

impl PendingChanges {
    /// Takes the marks of entries up to `through`. Returns whether it has kept them.
    fn add(&mut self, through: Index, marks: &[Mark], now: Instant) -> bool {
        if !self.is_listening {
            self.dropped_through = self.dropped_through.max(through);
            return false;
        }
        let marks: &[Mark] = if self.marks.len() + marks.len() > PENDING_MARKS_MAX { &[EVERYTHING] } else { marks };
        for mark in marks {
            let (newest, _) = self.marks.entry(*mark).or_insert((through, now));
            *newest = through.max(*newest);
        }
        true
    }
}

/// The state of one turn: one pass over the due clients of a lane, in one state of the machine.
struct LiveTurn<'t> {
    lane: LiveLane,
    clock: &'t mut dyn FnMut() -> Duration,
    work: LiveWork,
    /// The time of its longest run.
    longest_run: Duration,
}

/// What one run of a read has produced.
struct RunResult {
    outcome: Outcome,
    /// The marks of the rows that the read has used.
    marks: Vec<Mark>,
    /// The time that counts when the lane of the read's clients is chosen.
    time: Duration,
}

impl LiveTurn<'_> {
    /// Runs a read, and measures it.
    fn run(&mut self, moment: &mut ReadSession<'_>, read: &Read) -> Result<RunResult, LiveEnd> {
        let started_at = (self.clock)();
        let (_, steps_before) = moment.shared_statements();
        let (outcome, marks) = moment.run(read).map_err(LiveEnd::Fault)?.ok_or(LiveEnd::Canceled)?;
        let time = (self.clock)().saturating_sub(started_at);
        let (shared_statements, steps) = moment.shared_statements();
        // A read is not quick merely because an earlier run has paid for a slow statement that they share. In the other
        // lane it would have to run that statement itself, so the estimated time that it has saved counts too.
        let saved = Duration::from_nanos((steps - steps_before).saturating_mul(STEP_NS)).min(self.longest_run);
        self.longest_run = self.longest_run.max(time);
        self.work = LiveWork { runs: self.work.runs + 1, shared_statements };
        Ok(RunResult { outcome, marks, time: time.max(saved) })
    }
}

/// The live reads of one machine. A machine has one of these at a time. Its arrays have an element for each lane.
pub struct LiveReads {
    reader: MachineReader,
    wake: Box<dyn Fn(LiveLane) + Send + Sync>,
    pending_changes: [Mutex<PendingChanges>; 2],
    tables: Mutex<[LaneTable<Reply>; 2]>,
    next_client: AtomicU64,
    needs_tidy: AtomicBool,
    /// Each is held during a turn of its lane. A turn that was canceled may still be running when the next one is due.
    turn_locks: [Mutex<()>; 2],
}

impl ChangeListener for LiveReads {
    fn on_changes(&self, through: Index, marks: Vec<Mark>) {
        let now = Instant::now();
        for lane in [LiveLane::Quick, LiveLane::Slow] {
            if self.pending_changes[lane as usize].lock().add(through, &marks, now) {
                (self.wake)(lane);
            }
        }
    }
}

impl MachineReader {
    /// Sets the one listener that is told of changed rows, until it is dropped. Returns the entry after which it hears
    /// of all.
    pub fn listen_to_changes(&self, listener: &Arc<impl ChangeListener + 'static>) -> Index {
        self.published().set_change_listener(Arc::downgrade(listener) as _)
    }
}

impl LiveReads {
    /// Begins to listen to a machine. `wake` is called, also on the applying thread, whenever
    /// [`Self::index_for_next_turn`] may have changed.
    pub fn new(reader: MachineReader, wake: impl Fn(LiveLane) + Send + Sync + 'static) -> Arc<Self> {
        let heard =
            [true, false].map(|is_listening| Mutex::new(PendingChanges { is_listening, ..PendingChanges::default() }));
        let (tables, next_client, is_untidy, turns) = Default::default();
        let live_reads = Arc::new(Self {
            reader,
            wake: Box::new(wake),
            pending_changes: heard,
            tables,
            next_client,
            needs_tidy: is_untidy,
            turn_locks: turns,
        });
        let listening_after = live_reads.reader.listen_to_changes(&live_reads);
        for heard in &live_reads.pending_changes {
            let mut heard = heard.lock();
            heard.dropped_through = heard.dropped_through.max(listening_after);
        }
        live_reads
    }

    fn table(&self, lane: LiveLane) -> MappedMutexGuard<'_, LaneTable<Reply>> {
        MutexGuard::map(self.tables.lock(), |tables| &mut tables[lane as usize])
    }

    /// Adds a client whose results must be of at least this `index`, and returns its number. Each read comes with the
    /// digest of the result that the client already has, if any.
    pub fn add_client(&self, reads: Vec<(Read, Option<LiveDigest>)>, index: Index) -> u64 {
        let named: Vec<_> = reads.into_iter().map(|(read, known)| (read_name(&read), read, known)).collect();
        let id = self.next_client.fetch_add(1, Relaxed);
        // A web page comes back as a new client whenever it adds a read, so it starts in the lane that its reads are
        // known to need.
        let is_slow = self.table(LiveLane::Slow).total_run_time(named.iter().map(|(name, ..)| *name)) > SLOW_THRESHOLD;
        self.table(if is_slow { LiveLane::Slow } else { LiveLane::Quick }).add(id, named, index);
        id
    }

    /// Removes a client.
    pub fn remove_client(&self, client: u64) {
        for table in self.tables.lock().iter_mut() {
            table.remove(client);
        }
        self.needs_tidy.store(true, Relaxed);
    }

    /// Asks for the client's next update: a turn calls `reply` as soon as one of the client's results differs. The
    /// first request of a client is answered even if none differs.
    pub fn request_update(&self, client: u64, reply: impl FnOnce(Result<LiveUpdate, LiveEnd>) + Send + 'static) {
        let mut tables = self.tables.lock();
        let is_slow = tables[LiveLane::Slow as usize].clients.contains_key(&client);
        let lane = if is_slow { LiveLane::Slow } else { LiveLane::Quick };
        if tables[lane as usize].set_reply(client, Box::new(reply)) {
            drop(tables);
            (self.wake)(lane);
        }
    }

    /// Number of different reads. One that both lanes have counts twice.
    pub fn count(&self) -> usize {
        self.tables.lock().iter().map(LaneTable::len).sum()
    }

    /// Frees what no client has needed since the last call, and has links renewed. Call it about every second, and
    /// never during [`Self::index_for_next_turn`].
    pub fn tidy(&self) {
        let period = self.link_period();
        for lane in [LiveLane::Quick, LiveLane::Slow] {
            if self.table(lane).link_period != period {
                (self.wake)(lane);
            }
        }
        if self.needs_tidy.swap(false, Relaxed) {
            for table in self.tables.lock().iter_mut() {
                self.needs_tidy.fetch_or(table.tidy(), Relaxed);
            }
        }
        // The slow lane stops keeping marks when it has no reads. That is safe between turns, because only a turn adds
        // runs, and it turns listening on first.
        if let Some(_no_turn) = self.turn_locks[LiveLane::Slow as usize].try_lock() {
            let reads = self.table(LiveLane::Slow).len();
            self.pending_changes[LiveLane::Slow as usize].lock().is_listening &= reads > 0;
        }
    }

    /// The present period of the links to files, which expire; `None` if the machine has no files or no linker.
    fn link_period(&self) -> Option<u64> {
        let published = self.reader.published();
        let linker = published.linker()?;
        published.files().has_tables.then(|| linker.period())
    }

    /// The entry that readers must see for the next turn of a lane; `None` if no client is due there.
    pub fn index_for_next_turn(&self, lane: LiveLane) -> Option<Index> {
        // The changes are taken only while no turn is running. A running turn would miss those that are dropped here,
        // for the runs that it has yet to record.
        let dropped = match self.turn_locks[lane as usize].try_lock() {
            Some(_no_turn) => self.take_changes(lane, Index::MAX),
            None => self.pending_changes[lane as usize].lock().dropped_through,
        };
        let table = self.table(lane);
        Some(table.clients.get(table.due.front()?).map_or(dropped, |client| client.index.max(dropped)))
    }

    /// Passes the pending changes to a lane's table, which marks the affected reads as outdated. Changes by entries
    /// after `index` also stay pending, because the reads that are about to run in the state at `index` will not
    /// reflect them. Returns [`PendingChanges::dropped_through`].
    fn take_changes(&self, lane: LiveLane, index: Index) -> Index {
        let mut heard = self.pending_changes[lane as usize].lock();
        let now = Instant::now();
        let marks = mem::take(&mut heard.marks);
        for (&mark, &(through, _)) in &marks {
            if through > index {
                heard.marks.insert(mark, (through, now));
            } else {
                heard.dropped_through = heard.dropped_through.max(through);
            }
        }
        let dropped = heard.dropped_through;
        drop(heard);
        let period = self.link_period();
        let mut table = self.table(lane);
        table.renew_links(period, now);
        for (mark, (through, heard_at)) in marks {
            table.invalidate(mark, through, heard_at);
        }
        dropped
    }

    /// Serves the clients that are due in a lane, one after the other, for a slice of time. `clock` tells the time
    /// since any fixed moment, and is first asked when the turn has its state.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn run_turn(
        &self,
        lane: LiveLane,
        cancellation: &Cancellation,
        mut clock: impl FnMut() -> Duration,
    ) -> Result<LiveWork, MachineFault> {
        let turn_guard = self.turn_locks[lane as usize].lock();
        self.pending_changes[lane as usize].lock().is_listening = true;
        let mut turn = LiveTurn { lane, clock: &mut clock, work: LiveWork::default(), longest_run: Duration::ZERO };
        let served = self.reader.with_read_session(cancellation, |moment| {
            // This state is older than a change whose marks are gone, so no read may run in it.
            if self.take_changes(lane, moment.index()) > moment.index() {
                return Ok(());
            }
            let started_at = (turn.clock)();
            // The turn's longest run does not count toward its time, so that further clients get to share that run's
            // statements.
            while self.serve_next(moment, &mut turn)?
                && !moment.is_over
                && !cancellation.is_canceled()
                && (turn.clock)() < started_at + turn.longest_run + TURN_TIME_SLICE
            {}
            Ok(())
        });
        drop(turn_guard);
        self.needs_tidy.store(true, Relaxed);
        // The caller of a canceled turn may be gone, and `index_for_next_turn` has not looked at the changes while the
        // turn ran. So the lane is woken again.
        if cancellation.is_canceled() {
            (self.wake)(lane);
        }
        served.map(|()| turn.work)
    }

    /// Moves a client that was due in a lane to the other one.
    fn change_lane(&self, id: u64, from: LiveLane) {
        let mut tables = self.tables.lock();
        let [quick, slow] = &mut *tables;
        let (own, other, to) = match from {
            LiveLane::Quick => (quick, slow, LiveLane::Slow),
            LiveLane::Slow => (slow, quick, LiveLane::Quick),
        };
        own.hand_over(id, other);
        drop(tables);
        (self.wake)(to);
    }

    /// Serves the client that has waited longest. Returns whether the turn can continue with another client.
    fn serve_next(&self, moment: &mut ReadSession<'_>, turn: &mut LiveTurn<'_>) -> Result<bool, MachineFault> {
        let lane = turn.lane;
        let mut table = self.table(lane);
        let Some(id) = table.due.pop_front() else { return Ok(false) };
        let Some(client) = table.clients.get(&id) else { return Ok(true) };
        let reads = client.reads.clone();
        let needs_newer_state = client.index > moment.index();
        let is_misplaced = client.is_misplaced;
        // The table is not locked while reads run.
        drop(table);
        if is_misplaced {
            self.change_lane(id, lane);
            return Ok(true);
        }
        let begins_late = turn.longest_run > TURN_TIME_SLICE;
        let update = if needs_newer_state { Ok(None) } else { self.changed_results(moment, &reads, turn) };
        let update = match update {
            // Another client has used up the turn's time. This one is not to blame, and begins the next turn.
            Err(LiveEnd::Canceled) if begins_late => Ok(None),
            // This client's own reads were too slow for the quick lane.
            Err(LiveEnd::Canceled) if lane == LiveLane::Quick => {
                self.change_lane(id, lane);
                return Ok(true);
            }
            other => other,
        };
        self.finish_serving(lane, id, &reads, update)
    }

    /// Records what serving the client `id` has found, and replies to the client if there is news. An `update` of
    /// `Ok(None)` puts the client back at the head of the queue, and ends the turn. Returns whether the turn can
    /// continue.
    fn finish_serving(
        &self,
        lane: LiveLane,
        id: u64,
        reads: &[(LiveDigest, Option<LiveDigest>)],
        update: Result<Option<LiveUpdate>, LiveEnd>,
    ) -> Result<bool, MachineFault> {
        let table = &mut *self.table(lane);
        let time = table.total_run_time(reads.iter().map(|(name, _)| *name));
        // A fault is reported both to the client and to the caller of the turn.
        let can_continue = if let Err(LiveEnd::Fault(fault)) = &update { Err(fault.clone()) } else { Ok(true) };
        // The client may have been removed while its reads ran.
        let Some(client) = table.clients.get_mut(&id) else { return can_continue };
        let Some(mut update) = update.transpose() else {
            table.due.push_front(id);
            return Ok(false);
        };
        let mut is_news = true;
        if let Ok(LiveUpdate { index, results, delay, .. }) = &mut update {
            results.iter().for_each(|(place, digest, _)| client.reads[*place].1 = Some(*digest));
            client.index = *index;
            client.is_behind = false;
            client.is_misplaced = if lane == LiveLane::Quick { time > SLOW_THRESHOLD } else { time < QUICK_THRESHOLD };
            *delay = client.since.elapsed();
            is_news = mem::take(&mut client.is_new) || !results.is_empty();
        }
        if is_news && let Some(reply) = client.reply.take() {
            reply(update);
        }
        table.drop_own_results(id, reads.iter().map(|(name, _)| *name));
        can_continue
    }

    /// Finds the results that differ from those that a client has, and runs the reads for which no valid result is
    /// cached. `reads` are as in `Client::key_read_by`. `None` if a read is no longer in the table, because the client
    /// has left the lane.
    fn changed_results(
        &self,
        moment: &mut ReadSession<'_>,
        reads: &[(LiveDigest, Option<LiveDigest>)],
        turn: &mut LiveTurn<'_>,
    ) -> Result<Option<LiveUpdate>, LiveEnd> {
        let mut update = LiveUpdate { index: moment.index(), ..LiveUpdate::default() };
        for (place, &(name, known)) in reads.iter().enumerate() {
            let compared = self.table(turn.lane).compare(name, known);
            let (digest, bytes, outcome) = match compared {
                None => return Ok(None),
                Some(ResultComparison::Same) => continue,
                Some(ResultComparison::Changed { digest, bytes, outcome }) => (digest, bytes, outcome),
                Some(ResultComparison::MustRun(_)) if moment.is_over => return Err(LiveEnd::Interrupted),
                Some(ResultComparison::MustRun(read)) => {
                    let RunResult { outcome, marks, time } = turn.run(moment, &read)?;
                    let (digest, bytes) = digest_and_size(&outcome);
                    let run = RunRecord { index: update.index, marks, time, digest, bytes };
                    self.table(turn.lane).record(name, run, &outcome);
                    (digest, bytes, outcome)
                }
            };
            if Some(digest) != known {
                update.results.push((place, digest, outcome));
                update.bytes += bytes;
            }
            if update.bytes > LIVE_BYTES_MAX {
                return Err(LiveEnd::TooLarge);
            }
        }
        Ok(Some(update))
    }
}
