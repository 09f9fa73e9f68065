//! Registers the waits of this process that have no time limit, such as for a sync or a DNS lookup, and defines how
//! long each kind may take before it is *overdue*. Nothing is canceled here.
//!
//! Time passes only by [`advance`]. So a wait reads no clock, and a pause of the whole process makes nothing overdue.

use std::{
    cell::Cell,
    collections::BTreeMap,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;

/// Number of separately locked lists of waits. Each thread uses one, and threads rarely share one.
const SHARD_COUNT: usize = 32;

/// What is waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitKind {
    /// A write of the log, with its sync.
    Log,
    /// One read, write or sync of a machine's database, or a commit of the directory.
    Database,
    /// A look at the data folder's free space, or a small write there.
    DataFolder,
    /// One step at the location of backups.
    Backups,
    /// A read of a file with tokens, keys or certificates.
    KeyFiles,
    /// A lookup of a name by the system's resolver.
    Names,
    /// A write of a line to stderr.
    Stderr,
}

impl WaitKind {
    /// All kinds.
    pub const ALL: &[Self] =
        &[Self::Log, Self::Database, Self::DataFolder, Self::Backups, Self::KeyFiles, Self::Names, Self::Stderr];

    /// The table of all kinds: a short label, the words for messages, and the time after which a wait is overdue.
    fn properties(self) -> WaitProperties {
        let (label, name, limit_seconds) = match self {
            Self::Log => ("log", "a write of the log", 2),
            Self::Database => ("database", "a read or write of a database", 2),
            Self::DataFolder => ("data_folder", "a check of the data folder", 2),
            Self::Backups => ("backups", "the location of backups", 60),
            Self::KeyFiles => ("key_files", "a read of a file with tokens, keys or certificates", 5),
            Self::Names => ("names", "a DNS lookup", 60),
            Self::Stderr => ("stderr", "a write to stderr", 5),
        };
        WaitProperties { label, name, limit: Duration::from_secs(limit_seconds) }
    }

    /// The label of this kind in metrics.
    #[must_use]
    pub fn label(self) -> &'static str {
        self.properties().label
    }

    /// The name of this kind in messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.properties().name
    }

    /// The time after which a wait of this kind is overdue.
    #[must_use]
    pub fn limit(self) -> Duration {
        self.properties().limit
    }

    /// Whether this kind waits for the disk that holds the host's replicas.
    #[must_use]
    pub fn needs_data_disk(self) -> bool {
        matches!(self, Self::Log | Self::Database | Self::DataFolder)
    }
}

/// The constants of one kind of wait. The methods with the same names describe them.
struct WaitProperties {
    label: &'static str,
    name: &'static str,
    limit: Duration,
}

/// A slot in a list of waits; `None` if it is free. A wait's age is counted from the first [`advance`] that has seen
/// the wait, and is `None` before that.
type WaitSlot = Option<(WaitKind, Option<Duration>)>;

static WAITS: [Mutex<Vec<WaitSlot>>; SHARD_COUNT] = [const { Mutex::new(Vec::new()) }; SHARD_COUNT];

/// A wait, which ends when this is dropped.
#[must_use]
pub struct Wait {
    list: usize,
    slot: usize,
}

impl Drop for Wait {
    fn drop(&mut self) {
        WAITS[self.list].lock()[self.slot] = None;
    }
}

/// Begins a wait.
pub fn begin(work: WaitKind) -> Wait {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static LIST: usize = THREADS.fetch_add(1, Relaxed) % SHARD_COUNT);
    let list = LIST.with(|list| *list);
    let mut waits = WAITS[list].lock();
    let slot = waits.iter().position(Option::is_none).unwrap_or_else(|| {
        waits.push(None);
        waits.len() - 1
    });
    waits[slot] = Some((work, None));
    Wait { list, slot }
}

thread_local!(static HOLDS_UP_WRITES: Cell<bool> = const { Cell::new(false) });

/// Declares that clients' writes depend on this thread, so that its waits for databases are registered. Those of other
/// threads are not: a thread that copies a database, for example, may wait long for a healthy disk.
pub fn watch_databases_of_this_thread() {
    HOLDS_UP_WRITES.set(true);
}

/// Begins a wait for a database's file, if this thread is [watched](watch_databases_of_this_thread).
#[must_use]
pub fn begin_for_database() -> Option<Wait> {
    HOLDS_UP_WRITES.get().then(|| begin(WaitKind::Database))
}

/// Lets `elapsed` pass. Returns, for each kind with waits, how long the oldest one has lasted at least.
pub fn advance(elapsed: Duration) -> BTreeMap<WaitKind, Duration> {
    let mut oldest = BTreeMap::<WaitKind, Duration>::new();
    for list in &WAITS {
        for (work, age) in list.lock().iter_mut().flatten() {
            let new_age = *age.insert(age.map_or(Duration::ZERO, |age| age + elapsed));
            oldest.entry(*work).and_modify(|longest| *longest = new_age.max(*longest)).or_insert(new_age);
        }
    }
    oldest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_wait_of_a_kind_counts_until_it_ends() {
        let after_a_second = || advance(Duration::from_secs(1)).get(&WaitKind::Log).map(Duration::as_secs);
        let first = begin(WaitKind::Log);
        assert_eq!([after_a_second(), after_a_second()], [Some(0), Some(1)]);
        let second = begin(WaitKind::Log);
        assert_eq!(after_a_second(), Some(2));
        drop(first);
        assert_eq!(after_a_second(), Some(1));
        drop(second);
        assert_eq!(after_a_second(), None);
    }
}
