//! What is known of the backups that this host writes at intervals (`backups.folder`), or of the logs that it archives.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;
use telegraft_config::settings::Settings;

/// Duration of one round over all machines at which a warning is raised. A call that hangs reports no failure.
const ROUND_TIME_MAX: Duration = Duration::from_secs(300);

/// Time beyond `backups.interval` after which a backup is late. Hosts look into a bucket every ten minutes, a leader
/// waits for its followers, and a large backup takes a while.
const LATE_AFTER: Duration = Duration::from_secs(1_800);

/// What this host writes to `backups.folder` by itself.
pub struct BackupStatus {
    /// The backups that it writes at intervals.
    pub scheduled: WriteStatus,
    /// The logs that it archives.
    pub archives: WriteStatus,
    /// Why the cluster's records could not be written.
    records: Mutex<Option<String>>,
    /// The newest backup that was found damaged, while it exists, by the name of its machine.
    pub damaged: Mutex<BTreeMap<String, String>>,
}

impl Default for BackupStatus {
    fn default() -> Self {
        Self {
            scheduled: WriteStatus::new("backup"),
            archives: WriteStatus::new("log archive"),
            records: Mutex::default(),
            damaged: Mutex::default(),
        }
    }
}

impl BackupStatus {
    /// Describes the backups and archives that are late or have failed.
    pub fn alarms(&self, Settings { backups, .. }: &Settings) -> impl Iterator<Item = String> {
        let writes_backups = !backups.folder.as_os_str().is_empty();
        let late = self.scheduled.late(backups.interval);
        let late = if writes_backups { late } else { None };
        let records = self.records.lock().clone();
        let damaged = self.damaged.lock().first_key_value().map(|(machine, file)| {
            format!(
                "the backup {file} of the machine {machine} is damaged, and earlier ones may be: check them with \
                 `telegraft backup verify`, and remove those that fail; see docs/operating/point-in-time.md"
            )
        });
        [
            late,
            damaged,
            self.scheduled.describe_failures(),
            self.archives.describe_failures(),
            self.archives.overdue(),
            records,
        ]
        .into_iter()
        .flatten()
    }

    /// The number of machines whose backup could not be written. The cluster's records count as one.
    pub fn failed_count(&self) -> usize {
        self.scheduled.failed_count() + usize::from(self.records.lock().is_some())
    }

    /// Records why the cluster's records could not be written, or that they were. Logs a new failure.
    pub fn set_records_failure(&self, why: Option<String>) {
        let now = why.map(|why| {
            format!(
                "the backup of the cluster's records could not be written, and is tried again every minute: {why}; \
                 see docs/operating/point-in-time.md"
            )
        });
        let before = std::mem::replace(&mut *self.records.lock(), now.clone());
        if let Some(why) = now.filter(|now| Some(now) != before.as_ref()) {
            tracing::error!("{why}");
        }
    }
}

/// The newest backup of each machine, by group, and why there is no newer one.
#[derive(Debug)]
pub struct WriteStatus {
    machines: Mutex<BTreeMap<u64, MachineWriteStatus>>,
    /// When the host started.
    started_at: SystemTime,
    /// What is written, for messages.
    what: &'static str,
    /// The failures that were last logged.
    logged: Mutex<Option<String>>,
    /// When the current round began; `None` if rounds are not watched.
    round: Mutex<Option<Instant>>,
}

#[derive(Debug)]
struct MachineWriteStatus {
    machine: String,
    /// When the newest backup had the machine's newest state. `None` if there is no backup.
    current_at: Option<SystemTime>,
    failure: Option<String>,
    /// Number of failures in a row.
    failures: u32,
}

impl WriteStatus {
    /// Nothing is known yet. `what` is written of each machine.
    pub fn new(what: &'static str) -> Self {
        Self {
            machines: Mutex::default(),
            started_at: SystemTime::now(),
            what,
            logged: Mutex::default(),
            round: Mutex::default(),
        }
    }

    /// Records when the newest backup of a machine had its newest state, and why the one that is due could not be
    /// written.
    pub fn set(&self, group: u64, machine: &str, current_at: Option<SystemTime>, failed: Option<String>) {
        let mut all = self.machines.lock();
        // A failed attempt may not have found out the time, but the earlier backup is still there.
        let (before, failures) = match all.get(&group) {
            _ if failed.is_none() => (None, 0),
            Some(known) => (known.current_at, known.failures + 1),
            None => (None, 1),
        };
        all.insert(
            group,
            MachineWriteStatus {
                machine: machine.to_owned(),
                current_at: current_at.or(before),
                failure: failed,
                failures,
            },
        );
    }

    /// The number of a machine's failures in a row.
    pub fn failures(&self, group: u64) -> u32 {
        self.machines.lock().get(&group).map_or(0, |known| known.failures)
    }

    /// Records that all machines that were due have been tried, and the next round begins.
    pub fn begin_round(&self) {
        *self.round.lock() = Some(Instant::now());
    }

    /// Describes a round that takes too long. `None` if there is none.
    pub fn overdue(&self) -> Option<String> {
        let age = self.round.lock().as_ref()?.elapsed();
        let what = self.what;
        let minutes = age.as_secs() / 60;
        (age >= ROUND_TIME_MAX).then(|| {
            format!(
                "the {what} is {minutes} minutes behind: backups.folder does not answer, or is too slow; see \
                 docs/operating/point-in-time.md"
            )
        })
    }

    /// Forgets the machines that no longer exist.
    pub fn keep_only(&self, exists: impl Fn(u64) -> bool) {
        self.machines.lock().retain(|group, _| exists(*group));
    }

    /// How outdated the most outdated backup is. A machine without one counts since the host's start. `None` if the
    /// host writes no backups.
    pub fn age(&self) -> Option<Duration> {
        let oldest = self.machines.lock().values().map(|known| known.current_at.unwrap_or(self.started_at)).min()?;
        // The clock may have been set back.
        Some(oldest.elapsed().unwrap_or_default())
    }

    /// Describes the most outdated backup if it is late, for whatever reason. `None` if it is not. Only for a host that
    /// writes backups, at this interval.
    pub fn late(&self, interval: Duration) -> Option<String> {
        // If the first call hangs, nothing is known.
        let age = self.age().or_else(|| self.started_at.elapsed().ok())?;
        (age > interval.saturating_add(LATE_AFTER)).then(|| {
            let minutes = (age - interval).as_secs() / 60;
            format!(
                "a backup is {minutes} minutes late: backups.folder fails, does not answer, or is too slow; see \
                 docs/operating/point-in-time.md"
            )
        })
    }

    /// The number of machines whose backup is due and could not be written.
    pub fn failed_count(&self) -> usize {
        self.machines.lock().values().filter(|known| known.failure.is_some()).count()
    }

    /// Logs the failures if they have changed.
    pub fn log_failures(&self) {
        let now = self.describe_failures();
        let mut logged = self.logged.lock();
        if now != *logged
            && let Some(why) = &now
        {
            tracing::error!("{why}");
        }
        *logged = now;
    }

    /// Describes the backups that could not be written. `None` if there are none.
    pub fn describe_failures(&self) -> Option<String> {
        let all = self.machines.lock();
        let mut failed = all.values().filter_map(|known| Some((&known.machine, known.failure.as_ref()?)));
        let (machine, why) = failed.next()?;
        let others = match failed.count() {
            0 => String::new(),
            others => format!(" (and of {others} more)"),
        };
        Some(format!(
            "the {} of the machine {machine}{others} could not be written, and is tried again every minute: {why}; \
             see docs/operating/point-in-time.md",
            self.what
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_late_half_an_hour_after_its_interval_although_nothing_has_failed() {
        let backups = WriteStatus::new("backup");
        let minutes = |count: u64| Duration::from_secs(60 * count);
        let late_at = |age| {
            backups.set(1, "main", Some(SystemTime::now() - minutes(age)), None);
            backups.late(minutes(60))
        };
        assert_eq!(late_at(80), None);
        assert!(late_at(100).is_some_and(|said| said.contains("40 minutes late")));
        let hanging = WriteStatus { started_at: SystemTime::now() - minutes(100), ..WriteStatus::new("backup") };
        assert!(hanging.late(minutes(60)).is_some());
    }
}
