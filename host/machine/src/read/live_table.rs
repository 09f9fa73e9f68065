//! The live reads of one lane of a machine, their clients, and which of them must run again. It runs nothing.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use prost::Message as _;
use telegraft_ports::{
    Outcome,
    memory::{HOST, Holder, MemoryReservation},
};
use telegraft_raft::Index;
use telegraft_sqlite::{Mark, mark_of_links};

use super::short::Read;
use crate::state::sessions::call_hash;

/// Names a read by its method, its request and its caller, or a result by its content.
pub type LiveDigest = [u8; 16];

/// Size of a request up to which a read outlasts its last client, in bytes.
const LINGERING_BYTES_MAX: usize = 1 << 10;

/// A read that clients share.
struct SharedRead {
    read: Arc<Read>,
    clients: BTreeSet<u64>,
    /// The read's newest run; `None` if the read must run.
    run: Option<CachedRun>,
    /// Whether nothing has happened to it since the last [`LaneTable::tidy`].
    is_idle: bool,
}

/// The newest run of a read, whose result still holds.
struct CachedRun {
    index: Index,
    marks: Vec<Mark>,
    time: Duration,
    digest: LiveDigest,
    /// The result with its size in bytes and its share of the host's memory. It is kept only for a moment, for the
    /// read's other clients.
    outcome: Option<(Outcome, usize, MemoryReservation)>,
}

/// What [`LaneTable::record`] is told about a run of a read.
pub(super) struct RunRecord {
    /// The index of the state in which the read has run.
    pub index: Index,
    /// The marks of the rows that the read has used.
    pub marks: Vec<Mark>,
    pub time: Duration,
    /// The digest of the result.
    pub digest: LiveDigest,
    /// The size of the result.
    pub bytes: usize,
}

/// What a client has asked for, and what it has.
pub(super) struct Client<R> {
    /// For each of the client's reads: its [name](read_name), and the digest of the result that the client has, if any.
    pub reads: Vec<(LiveDigest, Option<LiveDigest>)>,
    /// The index that its next results must have at least.
    pub index: Index,
    /// Whether it has had no answer yet.
    pub is_new: bool,
    /// Whether a result may differ from the one that it has.
    pub is_behind: bool,
    /// Since when it has waited for that result.
    pub since: Instant,
    /// Whether the other lane is to serve it next.
    pub is_misplaced: bool,
    /// Takes its next results; `None` while it is busy with the last ones.
    pub reply: Option<R>,
}

/// What is known of a read's present result.
pub(super) enum ResultComparison {
    /// It is the one that the client has.
    Same,
    /// It is another one, and is cached. `bytes` is its size.
    Changed { digest: LiveDigest, bytes: usize, outcome: Outcome },
    /// The read must run.
    MustRun(Arc<Read>),
}

/// The live reads and the clients of one lane. `R` is the callback that gets a client's results.
pub(super) struct LaneTable<R> {
    reads: HashMap<LiveDigest, SharedRead>,
    /// The marks of all runs.
    marks: BTreeSet<(Mark, LiveDigest)>,
    pub clients: BTreeMap<u64, Client<R>>,
    /// The clients that are behind and wait for results, and some that are gone.
    pub due: VecDeque<u64>,
    /// No run has links of an earlier period.
    pub link_period: Option<u64>,
}

impl<R> Default for LaneTable<R> {
    fn default() -> Self {
        let (reads, marks, clients, due) = Default::default();
        Self { reads, marks, clients, due, link_period: None }
    }
}

/// The digest that identifies a read: equal for the same method, request and caller, so that clients share the read.
pub(super) fn read_name(Read { method, payload, caller }: &Read) -> LiveDigest {
    call_hash(&[method.as_bytes(), payload, &caller.as_ref().map(|caller| caller.encode_to_vec()).unwrap_or_default()])
}

/// The digest of a result, and its size in bytes.
pub(super) fn digest_and_size(outcome: &Outcome) -> (LiveDigest, usize) {
    let (kind, content) = match outcome {
        Ok(reply) => (0, Cow::Borrowed(&reply[..])),
        Err(rejection) => (1, rejection.cause.encode().into()),
    };
    // This uses BLAKE3, because SHA-256 took a tenth of a run on processors without instructions for it.
    let mut digest = LiveDigest::default();
    blake3::Hasher::new().update(&[kind]).update(&content).finalize_xof().fill(&mut digest);
    (digest, content.len())
}

impl<R> LaneTable<R> {
    /// Number of different reads.
    pub fn len(&self) -> usize {
        self.reads.len()
    }

    /// Adds a client. Each of its reads comes with its name, and with the digest of the result that the client has.
    pub fn add(&mut self, id: u64, reads: Vec<(LiveDigest, Read, Option<LiveDigest>)>, index: Index) {
        let mut named = Vec::new();
        for (name, read, known) in reads {
            self.join(id, name, Arc::new(read));
            named.push((name, known));
        }
        let since = Instant::now();
        let client =
            Client { reads: named, index, is_new: true, is_behind: true, since, is_misplaced: false, reply: None };
        self.clients.insert(id, client);
    }

    /// Adds the client `id` to those of a read, and adds the read if it is new.
    fn join(&mut self, id: u64, name: LiveDigest, read: Arc<Read>) {
        let new = || SharedRead { read, clients: BTreeSet::new(), run: None, is_idle: false };
        self.reads.entry(name).or_insert_with(new).clients.insert(id);
    }

    /// Moves a client that was due to the `other` lane's table, where it is due too. The runs of its reads are not
    /// moved, because each table hears of changes separately, and the other one may have missed some.
    pub fn hand_over(&mut self, id: u64, other: &mut Self) {
        let Some(client) = self.clients.get(&id) else { return };
        for (name, _) in &client.reads {
            if let Some(shared) = self.reads.get(name) {
                other.join(id, *name, shared.read.clone());
            }
        }
        other.clients.extend(self.remove(id).map(|client| (id, Client { is_misplaced: false, ..client })));
        other.due.push_back(id);
    }

    /// How long the runs of these reads took, as far as their results still hold.
    pub fn total_run_time(&self, names: impl Iterator<Item = LiveDigest>) -> Duration {
        names.filter_map(|name| self.reads.get(&name)?.run.as_ref()).map(|run| run.time).sum()
    }

    /// Removes a client. Its reads stay for a moment, because it comes back whenever it adds one.
    pub fn remove(&mut self, client: u64) -> Option<Client<R>> {
        let gone = self.clients.remove(&client)?;
        for &(name, _) in &gone.reads {
            let Some(shared) = self.reads.get_mut(&name) else { continue };
            shared.clients.remove(&client);
            shared.is_idle = false;
            if shared.clients.is_empty() && (shared.run.is_none() || shared.read.payload.len() > LINGERING_BYTES_MAX) {
                self.forget_run(name);
                self.reads.remove(&name);
            }
        }
        Some(gone)
    }

    /// Records that a client waits for results. Returns whether it is due.
    pub fn set_reply(&mut self, id: u64, reply: R) -> bool {
        let Some(client) = self.clients.get_mut(&id) else { return false };
        let is_due = client.reply.replace(reply).is_none() && client.is_behind;
        if is_due {
            client.since = Instant::now();
            self.due.push_back(id);
        }
        is_due
    }

    /// Handles a change of the rows with this `mark` by entries up to `through`, which was heard of at `since`. Forgets
    /// the runs that have used such rows in an earlier state, and makes the clients of those reads due.
    pub fn invalidate(&mut self, mark: Mark, through: Index, since: Instant) {
        let having = self.marks.range((mark, [0; 16])..=(mark, [u8::MAX; 16])).map(|(_, name)| *name);
        let is_older = |name: &LiveDigest| {
            self.reads.get(name).and_then(|shared| shared.run.as_ref()).is_some_and(|run| run.index < through)
        };
        for name in having.filter(is_older).collect::<Vec<_>>() {
            self.forget_run(name);
            for id in self.reads.get(&name).into_iter().flat_map(|shared| &shared.clients) {
                let Some(client) = self.clients.get_mut(id).filter(|client| !client.is_behind) else { continue };
                client.is_behind = true;
                client.since = since;
                if client.reply.is_some() {
                    self.due.push_back(*id);
                }
            }
        }
    }

    /// Has the reads with links run again, if this is another period. No turn may be running them.
    pub fn renew_links(&mut self, period: Option<u64>, now: Instant) {
        if std::mem::replace(&mut self.link_period, period) != period {
            self.invalidate(mark_of_links(), Index::MAX, now);
        }
    }

    /// Forgets a read's cached run and its marks, so that the read must run again.
    fn forget_run(&mut self, name: LiveDigest) {
        let run = self.reads.get_mut(&name).and_then(|shared| shared.run.take());
        for mark in run.map(|run| run.marks).unwrap_or_default() {
            self.marks.remove(&(mark, name));
        }
    }

    /// Compares a read's result with the one whose digest a client has; `None` if no client has the read.
    pub fn compare(&self, name: LiveDigest, known: Option<LiveDigest>) -> Option<ResultComparison> {
        let shared = self.reads.get(&name)?;
        Some(match &shared.run {
            Some(run) if Some(run.digest) == known => ResultComparison::Same,
            Some(CachedRun { digest, outcome: Some((outcome, bytes, _)), .. }) => {
                ResultComparison::Changed { digest: *digest, bytes: *bytes, outcome: outcome.clone() }
            }
            _ => ResultComparison::MustRun(shared.read.clone()),
        })
    }

    /// Records a run of the read `name`. Its outcome is cached only if the host's memory budget has room for it.
    pub fn record(&mut self, name: LiveDigest, run: RunRecord, outcome: &Outcome) {
        let RunRecord { index, marks, time, digest, bytes } = run;
        self.forget_run(name);
        let Some(shared) = self.reads.get_mut(&name) else { return };
        self.marks.extend(marks.iter().map(|mark| (*mark, name)));
        let held = HOST.reserve_for_cache(Holder::Subscribers, bytes as u64);
        shared.run =
            Some(CachedRun { index, marks, time, digest, outcome: held.map(|held| (outcome.clone(), bytes, held)) });
        shared.is_idle = false;
    }

    /// Drops the results of those of these reads that only this client has, after it was served. If they waited for
    /// [`Self::tidy`], many new clients would fill the heap with them, and the allocator keeps that memory.
    pub fn drop_own_results(&mut self, client: u64, names: impl Iterator<Item = LiveDigest>) {
        for name in names {
            let Some(SharedRead { clients, run: Some(run), .. }) = self.reads.get_mut(&name) else { continue };
            if clients.iter().all(|other| *other == client) {
                run.outcome = None;
            }
        }
    }

    /// Drops the results, and the reads without clients, that nothing has happened to since the last call. Returns
    /// whether a further call may drop more.
    pub fn tidy(&mut self) -> bool {
        let mut unused = Vec::new();
        let mut has_more = false;
        for (name, shared) in &mut self.reads {
            if std::mem::replace(&mut shared.is_idle, true) {
                shared.run.iter_mut().for_each(|run| run.outcome = None);
                unused.extend(shared.clients.is_empty().then_some(*name));
            } else {
                has_more = true;
            }
        }
        for name in unused {
            self.forget_run(name);
            self.reads.remove(&name);
        }
        has_more
    }
}
