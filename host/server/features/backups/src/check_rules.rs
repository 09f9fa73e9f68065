//! [`CheckRules`]: when the files in `backups.folder` are read again, and how fast. All checks of a host share them.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;
use telegraft_conditions::kinds::backups::BACKUP_UNCHECKED;
use telegraft_config::settings::BackupSettings;
use telegraft_object_store::verdict::Verdict;
use telegraft_restore::check::{ModuleFindings, Pace};
use telegraft_server_controllers::{Cancellation, Progress, Scope, Spec, Trigger};

use crate::{place::SILENCE_MAX, removal::later};

/// Interval at which to look which checks are due, unless the intervals of backups or checks are shorter.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// The longest pause after a failure, unless those intervals are shorter. Each attempt reads everything again.
const RETRY_PAUSE_MAX: Duration = Duration::from_hours(1);

/// The intervals and the pace of a host's checks.
pub(crate) struct CheckRules {
    /// The time after which sound files are checked again.
    pub interval: Duration,
    /// The time after which damaged files are checked again, because they may have been removed or replaced.
    interval_after_damage: Duration,
    /// The setting `backups.check_rate_max`.
    bytes_per_second: u64,
    /// When the bytes that all checks have read are paid for, at that rate.
    paid_at: Arc<Mutex<Instant>>,
    sound_modules: Mutex<SoundModules>,
}

/// The files of the modules that were found sound lately. Many machines share them, and each is read once.
struct SoundModules {
    names: BTreeSet<String>,
    since: Instant,
}

impl CheckRules {
    pub(crate) fn new(settings: &BackupSettings) -> Self {
        let interval = settings.time_between_checks();
        Self {
            interval,
            interval_after_damage: settings.interval.min(interval),
            bytes_per_second: settings.check_rate_max,
            paid_at: Arc::new(Mutex::new(Instant::now())),
            sound_modules: Mutex::new(SoundModules { names: BTreeSet::new(), since: Instant::now() }),
        }
    }

    /// The declaration of a controller that makes checks.
    pub(crate) fn spec(&self, name: &'static str, trigger: &Trigger) -> Spec {
        Spec::new(name, Scope::Host)
            .scan_every(SCAN_INTERVAL.min(self.interval_after_damage))
            .scan_on_trigger(trigger)
            .stall_limit(SILENCE_MAX)
            .retry_pause_max(RETRY_PAUSE_MAX.min(self.interval_after_damage))
            .cancellation(Cancellation::WhenObsolete)
            .fails_as(&BACKUP_UNCHECKED)
    }

    /// When the check after the one with this verdict is due.
    pub(crate) fn due_after(&self, verdict: &Verdict) -> SystemTime {
        let interval = if verdict.has_harm() { self.interval_after_damage } else { self.interval };
        let checked_at = later(SystemTime::UNIX_EPOCH, Duration::from_micros(verdict.checked_us));
        // A time in the future comes from a wrong clock.
        later(checked_at.min(SystemTime::now()), interval)
    }

    /// What a check may assume of the modules. Each is read at least twice in the time between two checks.
    pub(crate) fn known_modules(&self) -> ModuleFindings {
        let mut sound = self.sound_modules.lock();
        if sound.since.elapsed() >= self.interval / 2 {
            *sound = SoundModules { names: BTreeSet::new(), since: Instant::now() };
        }
        ModuleFindings::with_sound(sound.names.clone())
    }

    /// Spares later checks the modules that this one has found sound.
    pub(crate) fn remember_modules(&self, modules: &ModuleFindings) {
        self.sound_modules.lock().names.extend(modules.sound.iter().cloned());
    }

    /// The pace that keeps all checks of this host within `backups.check_rate_max`. Each read is a step's `progress`.
    pub(crate) fn pace(&self, progress: &Progress) -> Pace {
        let progress = progress.clone();
        let paid_at = self.paid_at.clone();
        let rate = self.bytes_per_second;
        Arc::new(move |bytes| {
            progress.advance();
            let now = Instant::now();
            let mut paid_at = paid_at.lock();
            // Time that was spent on reading counts, up to a second.
            let earliest = now.checked_sub(Duration::from_secs(1)).unwrap_or(now);
            *paid_at = earliest.max(*paid_at) + Duration::from_secs_f64(bytes as f64 / rate as f64);
            // What is left of a longer pause follows the next read.
            paid_at.saturating_duration_since(now).min(SILENCE_MAX / 2)
        })
    }
}
