//! Compares clocks. Entries carry the time of the leader that proposed them, and the machine's time never decreases: a leader
//! with a clock that is ahead would stop time for all modules until the other clocks have reached it. So this host's clock is
//! compared with those of the other hosts before an entry gets its time (`condition.rs`), and the machine's time with this
//! host's clock. Owns when the latter is reported.

use std::{
    sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use telegraft_config::settings::format_roughly;
use telegraft_machine::MachineReader;
use telegraft_raft::Index;
use tokio::sync::watch;

/// Difference above which the clocks are reported. Clocks that are synchronized by NTP differ by milliseconds.
const AHEAD_MAX: Duration = Duration::from_secs(60);
/// Change of this host's clock from which it counts as set, in microseconds. Reading it on a busy computer looks like a change.
const SET_US_MIN: u64 = 10_000;
/// Minimum time between two comparisons.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(target_os = "linux")]
const BOOT_CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
#[cfg(not(target_os = "linux"))]
const BOOT_CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;

/// Reads a clock that keeps running while this process is paused and while the computer is suspended, for leases and
/// revocations. A virtual machine that is frozen together with its clock notices nothing: neither is safe there.
///
/// # Errors
///
/// Fails if the system has no such clock.
pub fn since_boot() -> nix::Result<Duration> {
    clock_gettime(BOOT_CLOCK).map(Duration::from)
}

/// Microseconds since the Unix epoch that a clock showed, or would have shown, when this process started. It changes only if
/// the clock is set, so clocks that were read at different times can be compared.
pub type Origin = i64;

/// This host's clock, and the median of all hosts' clocks.
#[derive(Debug)]
pub struct HostClock {
    started: Instant,
    /// Microseconds that a unit test adds to this host's clock.
    #[cfg(test)]
    simulated_us: AtomicI64,
    median: AtomicI64,
    /// Whether this clock was last found to be too far from the median.
    off: AtomicBool,
    /// Held while the median is determined, so that the newest knowledge is stored last.
    comparing: Mutex<()>,
    /// The origin of this clock when it was last found to have been set.
    set_to: watch::Sender<Origin>,
}

impl Default for HostClock {
    fn default() -> Self {
        let clock = Self {
            started: Instant::now(),
            #[cfg(test)]
            simulated_us: AtomicI64::default(),
            median: AtomicI64::default(),
            off: AtomicBool::default(),
            comparing: Mutex::default(),
            set_to: watch::Sender::default(),
        };
        clock.compare(Vec::new);
        clock
    }
}

impl HostClock {
    /// Microseconds since the Unix epoch.
    pub fn now_us(&self) -> u64 {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        #[cfg(test)]
        let since_epoch = since_epoch + Duration::from_micros(self.simulated_us.load(Relaxed).unsigned_abs());
        u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
    }

    /// The origin of a clock that shows `now_us` now.
    pub fn origin(&self, now_us: u64) -> Origin {
        let elapsed = i64::try_from(self.started.elapsed().as_micros()).unwrap_or(i64::MAX);
        i64::try_from(now_us).unwrap_or(i64::MAX).saturating_sub(elapsed)
    }

    /// How far a clock is from the median of all hosts' clocks, in microseconds. Negative if it is behind.
    pub fn offset_us(&self, origin: Origin) -> i64 {
        origin.saturating_sub(self.median.load(Relaxed))
    }

    /// Determines the median of this host's clock and the others'. Of two in the middle the earlier one counts: while time waits
    /// nothing is lost, but it cannot go back.
    pub fn compare(&self, others: impl FnOnce() -> Vec<Origin>) {
        let _comparing = self.comparing.lock();
        let mut origins = others();
        let own = self.origin(self.now_us());
        if self.set_to.borrow().abs_diff(own) >= SET_US_MIN {
            self.set_to.send_replace(own);
        }
        origins.push(own);
        origins.sort_unstable();
        if let Some(median) = origins.get((origins.len() - 1) / 2) {
            self.median.store(*median, Relaxed);
        }
    }

    /// Changes when a comparison finds that this host's clock has been set.
    pub fn when_set(&self) -> watch::Receiver<Origin> {
        self.set_to.subscribe()
    }

    /// Records whether this clock is too far from the median. Returns whether that has changed.
    pub fn set_off(&self, off: bool) -> bool {
        self.off.swap(off, Relaxed) != off
    }

    /// Sets this host's clock ahead, for a unit test.
    #[cfg(test)]
    pub fn simulate(&self, ahead_us: i64) {
        self.simulated_us.store(ahead_us, Relaxed);
    }
}

/// How far the machine's time is ahead of this host's clock; zero if it is not ahead.
pub fn ahead(machine: &MachineReader) -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Duration::from_micros(machine.time_us()).saturating_sub(now)
}

/// Describes the problem if the clocks differ too much, and what to do.
pub fn trouble(machine: &MachineReader) -> Option<String> {
    let ahead = ahead(machine);
    (ahead > AHEAD_MAX).then(|| {
        format!(
            "the machine's time is {} ahead of this host's clock: a leader's clock was ahead, or this one is behind. Until \
             the leader's clock has reached it, all calls see the same time. Check the clocks of all hosts",
            format_roughly(Duration::from_secs(ahead.as_secs()))
        )
    })
}

/// Logs when the machine's time gets ahead of this host's clock, and when it no longer is. Runs as long as the machine.
/// Only entries change the machine's time.
pub async fn watch(machine: MachineReader, mut applied: watch::Receiver<Index>) {
    let mut was_ahead = false;
    loop {
        applied.mark_unchanged();
        let trouble = trouble(&machine);
        match &trouble {
            Some(trouble) if !was_ahead => tracing::error!("{trouble}"),
            None if was_ahead => tracing::info!("the machine's time is no longer ahead of this host's clock"),
            _ => {}
        }
        was_ahead = trouble.is_some();
        if !was_ahead {
            let _ = applied.changed().await;
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use prost::Message as _;
    use telegraft_config::settings::Settings;
    use telegraft_ports::Machine as _;
    use telegraft_proto::internal::Command;
    use telegraft_raft::{Entry, EntryKind};
    use telegraft_wasm::{Compiler, CompilerOptions};

    use super::*;
    use crate::{
        host::{state::HostState, troubles::troubles},
        replica::state::GroupState,
    };

    #[test]
    fn clocks_are_compared_with_the_median_and_of_two_the_earlier_one_counts() {
        const HOUR: i64 = 3_600_000_000;
        let clock = HostClock::default();
        let own = || clock.origin(clock.now_us());
        let offset = |others: &[i64]| {
            let now = own();
            clock.compare(|| others.iter().map(|ahead| now + ahead).collect());
            // Rounded, since time passes between two looks at the clock.
            (clock.offset_us(own()) + HOUR / 2).div_euclid(HOUR)
        };
        for (others, expected) in [
            (&[][..], 0),
            (&[0, 0], 0),
            (&[0, 640_000 * HOUR], 0),
            (&[-HOUR, -HOUR], 1),
            (&[HOUR, 2 * HOUR], -1),
            (&[2 * HOUR], 0),
            (&[-2 * HOUR], 2),
            (&[-HOUR, 0, HOUR], 0),
        ] {
            assert_eq!(offset(others), expected, "{others:?}");
        }
        // The clock is set while the host runs.
        assert_eq!(offset(&[0, 0]), 0);
        clock.simulate(5 * HOUR);
        assert_eq!((clock.offset_us(own()) + HOUR / 2).div_euclid(HOUR), 5);
    }

    #[tokio::test]
    async fn a_machine_whose_time_is_ahead_is_reported_in_status_and_log_also_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let compiler = Compiler::new(CompilerOptions::new(folder.path().join("modules"))).unwrap();
        let (mut machine, reader) = telegraft_machine::open(compiler.clone(), folder.path()).unwrap();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let mut apply = |index, time: Duration| {
            let command = Command { time_us: u64::try_from(time.as_micros()).unwrap(), ..Command::default() };
            let data = command.encode_to_vec().into();
            machine.apply(&[Entry { term: 1, index, kind: EntryKind::Normal, data }]).unwrap();
        };
        apply(1, now);
        assert_eq!(trouble(&reader), None);
        apply(2, now + Duration::from_secs(86_400));
        apply(3, now);
        assert!(trouble(&reader).unwrap().starts_with("the machine's time is 23h 59m"), "{:?}", trouble(&reader));
        drop((machine, reader));
        let (_machine, reader) = telegraft_machine::open(compiler, folder.path()).unwrap();
        let expected = "the machine's time is 23h 59m";
        let (host, group) = (HostState::alone(Settings::default()), GroupState::new(1, 3));
        let reported = troubles(&host, &group, &reader);
        assert!(reported.iter().any(|trouble| trouble.starts_with(expected)), "{reported:?}");
        let log = folder.path().join("log");
        let lines = tracing_subscriber::fmt().with_writer(File::create(&log).unwrap()).finish();
        let logging = tracing::subscriber::set_default(lines);
        // It compares the clocks before it first waits.
        let _ = tokio::time::timeout(Duration::ZERO, watch(reader, group.watch_applied())).await;
        drop(logging);
        let logged = fs::read_to_string(&log).unwrap();
        assert!(logged.contains(expected), "{logged:?}");
    }
}
