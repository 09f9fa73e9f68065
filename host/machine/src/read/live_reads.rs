//! [`LiveReads`]: keeps the results of one machine's reads current (docs/clients/live.md). It has no thread and no timer, so hosts
//! and tests share it.
//!
//! The writer tells it the marks of changed rows before readers can see them. A *turn* takes one state of the machine, and serves
//! the clients that wait and are behind, one after the other: it runs those of their reads whose marks have changed, and gives each
//! client all its new results at once.

use std::{
    collections::HashMap,
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;
use telegraft_ports::{Cancellation, MachineFault, Outcome};
use telegraft_raft::Index;
use telegraft_sqlite::{EVERYTHING, Mark};

pub use super::live_table::LiveDigest;
use super::{
    live_table::{Known, Table, measure, name_of},
    reader::{MachineReader, Moment},
    short::Read,
};
use crate::state::published::ChangeListener;

/// Maximum size of the results that a client gets at once, in bytes.
pub const LIVE_BYTES_MAX: usize = 32 << 20;
/// Number of marks that wait for a turn, above which all reads run again instead.
const WAITING_MAX: usize = 16_384;

/// The results of a client that differ from those before.
#[derive(Debug)]
pub struct LiveUpdate {
    /// The entry at which all results of the client hold.
    pub index: Index,
    /// Each has the place of its read among those of the client.
    pub results: Vec<(usize, LiveDigest, Outcome)>,
    /// Their size, in bytes.
    pub bytes: usize,
}

/// Why a client gets no further results.
#[derive(Debug)]
pub enum LiveEnd {
    /// The turn was canceled while its reads ran.
    Canceled,
    /// One of its reads ran out of memory, so the others cannot run in the same state.
    Interrupted,
    /// Its results exceed [`LIVE_BYTES_MAX`].
    TooLarge,
    /// This host cannot run its reads.
    Fault(MachineFault),
}

type Reply = Box<dyn FnOnce(Result<LiveUpdate, LiveEnd>) + Send>;

/// The changes that the table may not reflect yet.
#[derive(Default)]
struct Heard {
    /// The newest entry that has each mark.
    marks: HashMap<Mark, Index>,
    /// The newest entry whose marks were dropped. A read must not run in an older state.
    dropped: Index,
}

/// The live reads of one machine. A machine has one of these at a time.
pub struct LiveReads {
    reader: MachineReader,
    wake: Box<dyn Fn() + Send + Sync>,
    heard: Mutex<Heard>,
    table: Mutex<Table<Reply>>,
    is_untidy: AtomicBool,
    /// Locked by a turn. One that was canceled may still run when the next one is due.
    turn: Mutex<()>,
}

impl ChangeListener for LiveReads {
    fn hear(&self, through: Index, marks: Vec<Mark>) {
        let mut heard = self.heard.lock();
        let marks = if heard.marks.len() + marks.len() > WAITING_MAX { vec![EVERYTHING] } else { marks };
        for mark in marks {
            heard.marks.entry(mark).and_modify(|newest| *newest = through.max(*newest)).or_insert(through);
        }
        drop(heard);
        (self.wake)();
    }
}

impl MachineReader {
    /// Sets the one listener that is told of changed rows, until it is dropped. Returns the entry after which it hears of all.
    pub fn listen_to_changes(&self, listener: &Arc<impl ChangeListener + 'static>) -> Index {
        self.published().set_change_listener(Arc::downgrade(listener) as _)
    }
}

impl LiveReads {
    /// Begins to listen to a machine. `wake` is called, also on the applying thread, whenever [`Self::needed`] may have changed.
    pub fn new(reader: MachineReader, wake: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        let (heard, table, is_untidy, turn) = Default::default();
        let new = Arc::new(Self { reader, wake: Box::new(wake), heard, table, is_untidy, turn });
        new.heard.lock().dropped = new.reader.listen_to_changes(&new);
        new
    }

    /// Adds a client whose results must have at least this index, and returns its number. Each read comes with the digest of the
    /// result that the client has.
    pub fn add(&self, reads: Vec<(Read, Option<LiveDigest>)>, index: Index) -> u64 {
        let named = reads.into_iter().map(|(read, known)| (name_of(&read), read, known)).collect();
        self.table.lock().add(named, index)
    }

    /// Removes a client.
    pub fn remove(&self, client: u64) {
        self.table.lock().remove(client);
        self.is_untidy.store(true, Relaxed);
    }

    /// Has a turn call `reply`, as soon as a result of the client differs. The first time, it does so in any case.
    pub fn ask(&self, client: u64, reply: impl FnOnce(Result<LiveUpdate, LiveEnd>) + Send + 'static) {
        if self.table.lock().ask(client, Box::new(reply)) {
            (self.wake)();
        }
    }

    /// Number of different reads.
    pub fn count(&self) -> usize {
        self.table.lock().len()
    }

    /// Frees what no client has needed since the last call. Call it about every second.
    pub fn tidy(&self) {
        if self.is_untidy.swap(false, Relaxed) && self.table.lock().tidy() {
            self.is_untidy.store(true, Relaxed);
        }
    }

    /// The entry that readers must see for the next turn; `None` if no client is due.
    pub fn needed(&self) -> Option<Index> {
        // Otherwise the turn that runs would miss the changes that are dropped here.
        let dropped = match self.turn.try_lock() {
            Some(_no_turn) => self.take_changes(Index::MAX),
            None => self.heard.lock().dropped,
        };
        let table = self.table.lock();
        Some(table.clients.get(table.due.front()?).map_or(dropped, |client| client.index.max(dropped)))
    }

    /// Passes the changes to the table. Keeps those after the entry `index`, for the reads that are about to run there. Returns
    /// [`Heard::dropped`].
    fn take_changes(&self, index: Index) -> Index {
        let (marks, dropped) = {
            let heard = &mut *self.heard.lock();
            let marks = mem::take(&mut heard.marks);
            heard.marks.extend(marks.iter().filter(|(_, through)| **through > index));
            heard.dropped = marks.values().copied().filter(|through| *through <= index).fold(heard.dropped, Index::max);
            (marks, heard.dropped)
        };
        let mut table = self.table.lock();
        marks.into_iter().for_each(|(mark, through)| table.change(mark, through));
        dropped
    }

    /// Serves the clients that are due, one after the other while `continues` says so. Returns the number of reads that have run.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn turn(&self, cancellation: &Cancellation, continues: impl Fn() -> bool) -> Result<u64, MachineFault> {
        let (_turn, mut runs) = (self.turn.lock(), 0);
        self.reader.at_one_moment(cancellation, |moment| {
            if self.take_changes(moment.index()) <= moment.index() {
                while self.serve_next(moment, &mut runs)?
                    && !moment.is_over
                    && !cancellation.is_canceled()
                    && continues()
                {}
            }
            Ok(())
        })?;
        self.is_untidy.store(true, Relaxed);
        Ok(runs)
    }

    /// Serves the client that has waited longest. Returns whether the turn can continue.
    fn serve_next(&self, moment: &mut Moment<'_>, runs: &mut u64) -> Result<bool, MachineFault> {
        let mut table = self.table.lock();
        let Some(id) = table.due.pop_front() else { return Ok(false) };
        let Some(client) = table.clients.get(&id) else { return Ok(true) };
        let (reads, is_early) = (client.reads.clone(), client.index > moment.index());
        drop(table);
        let found = if is_early { Ok(None) } else { self.differences(moment, &reads, runs) };

        let table = &mut *self.table.lock();
        let fault = if let Err(LiveEnd::Fault(fault)) = &found { Err(fault.clone()) } else { Ok(true) };
        let Some(client) = table.clients.get_mut(&id) else { return fault };
        let Some(found) = found.transpose() else {
            table.due.push_front(id);
            return Ok(false);
        };
        let mut is_news = true;
        if let Ok(LiveUpdate { index, results, .. }) = &found {
            results.iter().for_each(|(place, digest, _)| client.reads[*place].1 = Some(*digest));
            (client.index, client.is_behind) = (*index, false);
            is_news = mem::take(&mut client.is_new) || !results.is_empty();
        }
        if let Some(reply) = client.reply.take_if(|_| is_news) {
            reply(found);
        }
        fault
    }

    /// The results that differ from those that a client has; `None` if they need another turn.
    fn differences(
        &self,
        moment: &mut Moment<'_>,
        reads: &[(LiveDigest, Option<LiveDigest>)],
        runs: &mut u64,
    ) -> Result<Option<LiveUpdate>, LiveEnd> {
        let mut update = LiveUpdate { index: moment.index(), results: Vec::new(), bytes: 0 };
        for (place, &(name, known)) in reads.iter().enumerate() {
            let compared = self.table.lock().compare(name, known);
            let (digest, bytes, outcome) = match compared {
                None => return Ok(None),
                Some(Known::Same) => continue,
                Some(Known::Other(digest, bytes, outcome)) => (digest, bytes, outcome),
                Some(Known::Nothing(_)) if moment.is_over => return Err(LiveEnd::Interrupted),
                Some(Known::Nothing(read)) => {
                    let (outcome, marks) = moment.run(&read).map_err(LiveEnd::Fault)?.ok_or(LiveEnd::Canceled)?;
                    *runs += 1;
                    let (digest, bytes) = measure(&outcome);
                    self.table.lock().record(name, (update.index, marks), &outcome, (digest, bytes));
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
