//! What holds this host up: waits that are overdue, a slow disk, and links that carry no entries. Owns when other hosts
//! would lead better, and the texts about it. Uses neither a clock nor the disk.
//!
//! A disk is judged against those of the other hosts. If all are slow, another leader would gain nothing.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use telegraft_ports::overdue::WaitKind;

/// Number of syncs in a row that make a disk slow. Healthy disks have single slow ones.
const SLOW_SYNCS_IN_A_ROW: usize = 3;
/// A disk whose syncs take less than this is never slow.
const SLOW_SYNC: Duration = Duration::from_millis(250);
/// A disk is slow if its syncs take this many times the median of the other hosts' disks.
const SLOW_FACTOR: u32 = 10;
/// A slow disk stays slow down to this factor. The others report their longest recent sync, so with one factor for
/// both directions, a single longer sync there would end the verdict, and healing could move a replica here.
/// Below it, the verdict ends at once, so that a leader whose disk has stalled can hand over to this host.
const STILL_SLOW_FACTOR: u32 = 2;
/// An overdue wait for the disk holds the host up if it has lasted this many times that median.
const STALL_FACTOR: u32 = 4;
/// Time without a sync after which the disk is probed.
const PROBE_AFTER: Duration = Duration::from_secs(5);
/// How long the links count as blocked. Only a leader can find out whether they still are.
const BLOCKED_FOR: Duration = Duration::from_secs(15);
/// After a host was held up, it asks for no leaderships during a cooldown. The cooldown is this time, doubled for each
/// time that the host was held up lately: 30 seconds after the first time.
const COOLDOWN_BASE: Duration = Duration::from_secs(15);
/// Maximum number of doublings of the cooldown.
const DOUBLINGS_MAX: u32 = 6;
/// Time without being held up after which the cooldown is back at its shortest.
const COOLDOWN_RESET_AFTER: Duration = Duration::from_secs(3_600);

const MANUAL: &str = "docs/operating/healing.md";

/// The delays of one host.
#[derive(Default)]
pub struct Delays {
    observations: Mutex<DelayObservations>,
    /// Whether a wait for the disk is overdue. It is kept outside of the lock, because clients' calls read it.
    is_stalled: AtomicBool,
}

#[derive(Default)]
struct DelayObservations {
    /// Durations of the newest syncs on the log's disk, the newest first.
    syncs: [Duration; SLOW_SYNCS_IN_A_ROW],
    /// Time since the last of these syncs.
    since_sync: Duration,
    /// Durations of the newest syncs on the disk of the databases. They are zero if that is the log's disk.
    database_syncs: [Duration; SLOW_SYNCS_IN_A_ROW],
    since_database_sync: Duration,
    /// The age of the oldest wait of each kind.
    waits: BTreeMap<WaitKind, Duration>,
    /// Set while a disk is far slower than those of the other hosts.
    slow: Option<SlowDisk>,
    /// How much longer the links to the other hosts count as blocked.
    blocked_left: Duration,
    is_held_up: bool,
    /// How often the host was held up lately, and the time since it last was.
    times_held_up: u32,
    since_held_up: Duration,
}

/// A disk of this host that is far slower than those of the other hosts.
#[derive(Clone, Copy)]
struct SlowDisk {
    /// The disk's name in messages.
    name: &'static str,
    /// The time of a sync on this disk.
    own_time: Duration,
    /// The median of the other hosts' disk times.
    others_time: Duration,
}

impl DelayObservations {
    /// What each of the newest syncs has taken at least, on the slower disk, and the name of that disk.
    fn sync_time(&self) -> (Duration, &'static str) {
        let [log, databases] = [self.syncs, self.database_syncs].map(|all| all.into_iter().min().unwrap_or_default());
        if databases > log { (databases, "the disk of the folder `machines`") } else { (log, "the disk") }
    }

    /// The waits that have exceeded their limits, with their ages.
    fn overdue(&self) -> impl Iterator<Item = (WaitKind, Duration)> {
        self.waits.iter().map(|(work, age)| (*work, *age)).filter(|(work, age)| *age >= work.limit())
    }

    /// An overdue wait for the disk, with its age.
    fn stall(&self) -> Option<(WaitKind, Duration)> {
        self.overdue().find(|(work, _)| work.needs_data_disk())
    }

    /// The problems, by their labels.
    fn problems(&self) -> BTreeMap<&'static str, String> {
        let slow = self.slow.map(|SlowDisk { name: disk, own_time, others_time }| {
            let own = own_time.as_millis();
            let others = others_time.as_millis();
            ("slow_disk", format!("{disk} is slow: a sync takes {own} ms, and {others} ms on the other hosts, which lead instead. Check the disk; see {MANUAL}"))
        });
        let blocked = (!self.blocked_left.is_zero()).then(|| {
            ("links", format!("this host's entries did not reach the other hosts, which lead instead. Check its network, also for the loss of large packets; see {MANUAL}"))
        });
        self.overdue().map(|(work, _)| (work.label(), describe_overdue(work))).chain(slow).chain(blocked).collect()
    }
}

/// Describes an overdue wait. The text names the limit and not the wait's age, so that all machines of a host report
/// the same text.
fn describe_overdue(work: WaitKind) -> String {
    let name = work.name();
    let seconds = work.limit().as_secs();
    if work.needs_data_disk() {
        format!(
            "the disk has stalled: {name} has been under way for more than {seconds}s. Other hosts lead instead, if they can. Check the disk; see {MANUAL}"
        )
    } else {
        format!("{name} has not answered for more than {seconds}s: check it; see {MANUAL}")
    }
}

impl Delays {
    /// Records the time of a sync.
    pub fn record_sync(&self, time: Duration) {
        let mut observations = self.observations.lock();
        observations.syncs.rotate_right(1);
        observations.syncs[0] = time;
        observations.since_sync = Duration::ZERO;
    }

    /// Whether the log's disk should be probed, because the log has not synced for a while. After a slow sync the next
    /// probe comes ten times as soon.
    pub fn needs_probe(&self) -> bool {
        let observations = self.observations.lock();
        observations.since_sync >= if observations.syncs[0] >= SLOW_SYNC { PROBE_AFTER / 10 } else { PROBE_AFTER }
    }

    /// Records the time of a sync on the disk of the databases.
    pub fn record_database_sync(&self, time: Duration) {
        let mut observations = self.observations.lock();
        observations.database_syncs.rotate_right(1);
        observations.database_syncs[0] = time;
        observations.since_database_sync = Duration::ZERO;
    }

    /// Whether the disk of the databases should be probed. The databases' own syncs say little, because their sizes
    /// vary.
    ///
    /// Unlike for the log, a slow probe does not hasten the next one. So a single WAL checkpoint cannot make several
    /// probes in a row slow, and the other hosts have probed their disks before this one is compared with them.
    pub fn databases_need_probe(&self) -> bool {
        self.observations.lock().since_database_sync >= PROBE_AFTER
    }

    /// Records that this host's entries do not reach hosts that are well.
    pub fn record_blocked_links(&self) {
        self.observations.lock().blocked_left = BLOCKED_FOR;
    }

    /// Lets `time` pass, and decides whether this host is held up. `waits` has the age of the oldest present wait of
    /// each kind, and `others` the [disk times](Self::disk_time) of the other hosts. Returns the
    /// [problems](Self::problems).
    pub fn advance(
        &self,
        time: Duration,
        waits: BTreeMap<WaitKind, Duration>,
        mut others: Vec<Duration>,
    ) -> BTreeMap<&'static str, String> {
        others.sort_unstable();
        let others_median = others.get(others.len().saturating_sub(1) / 2).copied();
        let observations = &mut *self.observations.lock();
        let (own_time, name) = observations.sync_time();
        let factor = if observations.slow.is_some() { STILL_SLOW_FACTOR } else { SLOW_FACTOR };
        observations.slow = match others_median {
            Some(others_time) if own_time >= SLOW_SYNC.max(others_time * factor) => {
                Some(SlowDisk { name, own_time, others_time })
            }
            _ => None,
        };
        observations.waits = waits;
        observations.since_sync += time;
        observations.since_database_sync += time;
        observations.blocked_left = observations.blocked_left.saturating_sub(time);
        let stall = observations.stall();
        self.is_stalled.store(stall.is_some(), Relaxed);
        // If the other hosts' disks stall too, none of them would lead better.
        let stalls_alone = stall.is_some_and(|(_, age)| age > others_median.unwrap_or_default() * STALL_FACTOR);
        let is_held_up = stalls_alone || observations.slow.is_some() || !observations.blocked_left.is_zero();
        observations.since_held_up = if is_held_up { Duration::ZERO } else { observations.since_held_up + time };
        if is_held_up && !observations.is_held_up {
            observations.times_held_up = DOUBLINGS_MAX.min(observations.times_held_up + 1);
        } else if observations.since_held_up >= COOLDOWN_RESET_AFTER {
            observations.times_held_up = 0;
        }
        observations.is_held_up = is_held_up;
        observations.problems()
    }

    /// The longest of the recent and present waits for the disk.
    pub fn disk_time(&self) -> Duration {
        let observations = self.observations.lock();
        let present = observations.waits.iter().filter(|(work, _)| work.needs_data_disk()).map(|(_, age)| *age);
        present.chain(observations.syncs).chain(observations.database_syncs).max().unwrap_or_default()
    }

    /// Whether a wait for the disk is overdue.
    pub fn is_stalled(&self) -> bool {
        self.is_stalled.load(Relaxed)
    }

    /// Describes the overdue wait for the disk. `None` if there is none.
    pub fn stall_message(&self) -> Option<String> {
        if !self.is_stalled() {
            return None;
        }
        self.observations.lock().stall().map(|(work, _)| describe_overdue(work))
    }

    /// Whether other hosts would lead better.
    pub fn is_held_up(&self) -> bool {
        self.observations.lock().is_held_up
    }

    /// How often this host was held up lately, up to a small number.
    pub fn times_held_up(&self) -> u32 {
        self.observations.lock().times_held_up
    }

    /// Whether this host was held up so recently that it should not get leaderships only to spread them.
    pub fn is_cooling_down(&self) -> bool {
        let observations = self.observations.lock();
        observations.times_held_up > 0 && observations.since_held_up < COOLDOWN_BASE * (1 << observations.times_held_up)
    }

    /// What is overdue or slow, and what to do, by its [label](Self::labels).
    pub fn problems(&self) -> BTreeMap<&'static str, String> {
        self.observations.lock().problems()
    }

    /// The labels of all possible problems, for metrics.
    pub fn labels() -> impl Iterator<Item = &'static str> {
        WaitKind::ALL.iter().map(|work| work.label()).chain(["slow_disk", "links"])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(time: u64) -> Duration {
        Duration::from_millis(time)
    }

    fn judged(syncs: &[u64], waits: &[(WaitKind, u64)], others: &[u64]) -> (bool, Vec<&'static str>) {
        let delays = Delays::default();
        syncs.iter().for_each(|time| delays.record_sync(ms(*time)));
        let waits = waits.iter().map(|(work, age)| (*work, ms(*age))).collect();
        let problems = delays.advance(ms(500), waits, others.iter().copied().map(ms).collect());
        (delays.is_held_up(), problems.into_keys().collect())
    }

    #[test]
    fn a_host_gives_way_only_to_better_disks_but_always_says_what_is_overdue() {
        assert_eq!(judged(&[], &[(WaitKind::Log, 1_500)], &[1, 1]), (false, vec![]));
        assert_eq!(judged(&[], &[(WaitKind::Log, 2_000)], &[1, 1]), (true, vec!["log"]));
        assert_eq!(judged(&[], &[(WaitKind::Log, 2_000)], &[1_000, 1_500]), (false, vec!["log"]));
        assert_eq!(judged(&[], &[(WaitKind::Database, 2_000)], &[1, 1, 1, 9_000]), (true, vec!["database"]));
        assert_eq!(judged(&[], &[(WaitKind::Backups, 900_000)], &[1, 1]), (false, vec!["backups"]));
        assert_eq!(judged(&[400, 400, 400], &[], &[5, 5]), (true, vec!["slow_disk"]));
        assert_eq!(judged(&[400, 5, 400], &[], &[5, 5]), (false, vec![]));
        assert_eq!(judged(&[400, 400, 400], &[], &[300, 300]), (false, vec![]));
        assert_eq!(judged(&[100, 100, 100], &[], &[1, 1]), (false, vec![]));
        assert_eq!(judged(&[400, 400, 400], &[], &[]), (false, vec![]));
    }

    #[test]
    fn a_slow_disk_stays_slow_until_it_recovers_or_the_other_disks_are_about_as_slow() {
        let delays = Delays::default();
        let is_slow = |own_time, others_time| {
            (0..SLOW_SYNCS_IN_A_ROW).for_each(|_| delays.record_sync(ms(own_time)));
            delays.advance(ms(500), BTreeMap::new(), vec![ms(others_time)]).contains_key("slow_disk")
        };
        assert!(!is_slow(900, 200));
        assert!(is_slow(900, 5));
        assert!(is_slow(900, 200));
        assert!(!is_slow(900, 500), "the others are about as slow");
        assert!(is_slow(900, 5));
        assert!(!is_slow(200, 5), "the disk has recovered");
    }

    #[test]
    fn a_fast_log_does_not_hide_slow_databases_from_this_host_or_from_others() {
        let delays = Delays::default();
        for (time, others, is_slow) in
            [(400, 5, false), (400, 5, false), (400, 5, true), (400, 300, false), (5, 5, false)]
        {
            delays.record_database_sync(ms(time));
            delays.record_sync(ms(1));
            delays.advance(PROBE_AFTER, BTreeMap::new(), vec![ms(others)]);
            assert_eq!((delays.is_held_up(), delays.disk_time()), (is_slow, ms(400)));
        }
    }

    #[test]
    fn a_host_that_is_held_up_again_and_again_waits_longer_for_leaderships() {
        let delays = Delays::default();
        let shy_seconds = || {
            delays.advance(ms(0), [(WaitKind::Log, ms(2_000))].into(), Vec::new());
            (1..1_000).find(|_| {
                delays.advance(ms(1_000), BTreeMap::new(), Vec::new()).is_empty() && !delays.is_cooling_down()
            })
        };
        assert_eq!([shy_seconds(), shy_seconds(), shy_seconds()], [30, 60, 120].map(Some));
        delays.advance(COOLDOWN_RESET_AFTER, BTreeMap::new(), Vec::new());
        assert_eq!(shy_seconds(), Some(30));
    }
}
