//! The controller that reads all backups and segments of the machines that this host [owns](crate::owners), stores its
//! verdict in the location, and has damage repaired.
//!
//! A repair takes up to three checks. The first finds the damage, and asks for a backup that does without the damaged
//! packs. The second copies the lost chunks from that backup into the old packs. The third confirms that.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use anyhow::Context as _;
use parking_lot::Mutex;
use telegraft_conditions::kinds::backups::BACKUP_UNCHECKED;
use telegraft_directory::{DIRECTORY_GROUP, ModuleFiles};
use telegraft_object_store::{
    Location,
    verdict::{CHECKS_FOLDER, Verdict},
};
use telegraft_proto::internal::MachineRecord;
use telegraft_restore::{
    check::{Checker, Findings, ModuleFindings, Pace},
    points::unix_micros,
};
use telegraft_server_controllers::{Cancellation, Controller, MachineKey, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;

use crate::{
    place::{MachineLocation, SILENCE_MAX, put_file},
    removal::{later, tolerate_refusal},
    repair::Repair,
    sources::Sources,
    state::Backups,
    verdicts::{CheckState, NextCheck},
};

/// Interval at which to look which checks are due, unless the intervals of backups or checks are shorter.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// The longest pause after a failure, unless those intervals are shorter. Each attempt reads everything again.
const RETRY_PAUSE_MAX: Duration = Duration::from_hours(1);
/// Number of machines that are checked at a time, so that a large one does not hold up all others.
const MACHINES_AT_ONCE: usize = 2;
/// Maximum number of checks in a row that do not wait for the interval. It ends the repairs in a location that keeps
/// damaging what it gets.
const REPEATS_MAX: u32 = 4;

/// Checks the machines that are due.
pub(crate) struct Checks {
    backups: Arc<Backups>,
    host: Arc<HostState>,
    sources: Sources,
    module_files: ModuleFiles,
    /// When the bytes that all checks have read are paid for, at `backups.check_rate_max`.
    paid_at: Arc<Mutex<Instant>>,
    sound_modules: Mutex<SoundModules>,
}

/// The files of the modules that were found sound lately. Many machines share them, and each is read once.
struct SoundModules {
    names: BTreeSet<String>,
    since: Instant,
}

impl Controller for Checks {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        let shortest_interval = self.interval_after_damage();
        Spec::new("backup_checks", Scope::Host)
            .scan_every(SCAN_INTERVAL.min(shortest_interval))
            .scan_on_trigger(&self.backups.verdicts.trigger)
            .concurrency(MACHINES_AT_ONCE)
            .stall_limit(SILENCE_MAX)
            .retry_pause_max(RETRY_PAUSE_MAX.min(shortest_interval))
            .cancellation(Cancellation::WhenObsolete)
            .fails_as(&BACKUP_UNCHECKED)
    }

    fn keys(&self) -> Vec<MachineKey> {
        let directory = self.host.directory.current();
        let division = self.backups.owners.division(&self.host);
        let own = directory.machines.values().filter(|it| it.group != DIRECTORY_GROUP && division.is_own(it));
        let due = self.backups.verdicts.set_machines(own.map(|record| &**record), self.backups.branch());
        due.into_iter().map(MachineKey).collect()
    }

    async fn reconcile(&self, &MachineKey(group): &MachineKey, progress: &Progress) -> anyhow::Result<Next> {
        let record = self.host.directory.current().machines.get(&group).cloned();
        let (Some(record), Some(begun)) = (record, self.backups.verdicts.state_of(group)) else {
            return Ok(Next::AtNextScan);
        };
        let Some(root) = self.backups.location_of_branch(begun.branch) else { return Ok(Next::AtNextScan) };
        if record.name != begun.name {
            return Ok(Next::AtNextScan);
        }
        let next = self.check_if_due(&root, &record, &begun, progress).await;
        let next = next.inspect_err(|_| self.backups.owners.note_failure());
        let next = next.with_context(|| format!("the backups of the machine {} could not be checked", record.name))?;
        self.backups.verdicts.plan(&begun, &next);
        Ok(Next::AtNextScan)
    }
}

impl Checks {
    pub(crate) fn new(
        backups: Arc<Backups>,
        host: Arc<HostState>,
        sources: Sources,
        module_files: ModuleFiles,
    ) -> Self {
        let sound_modules = Mutex::new(SoundModules { names: BTreeSet::new(), since: Instant::now() });
        Self { backups, host, sources, module_files, paid_at: Arc::new(Mutex::new(Instant::now())), sound_modules }
    }

    /// The time after which damaged files are checked again, because they may have been removed or replaced.
    fn interval_after_damage(&self) -> Duration {
        self.backups.interval.min(self.host.settings.backups.time_between_checks())
    }

    /// When the check after the one with this verdict is due.
    fn due_after(&self, verdict: &Verdict) -> SystemTime {
        let is_sound = verdict.damaged.is_empty();
        let interval =
            if is_sound { self.host.settings.backups.time_between_checks() } else { self.interval_after_damage() };
        let checked_at = later(SystemTime::UNIX_EPOCH, Duration::from_micros(verdict.checked_us));
        // A time in the future comes from a wrong clock.
        later(checked_at.min(SystemTime::now()), interval)
    }

    /// Checks and repairs the files of a machine, unless the location has a recent verdict that this host has not read.
    async fn check_if_due(
        &self,
        root: &Location,
        record: &MachineRecord,
        begun: &CheckState,
        progress: &Progress,
    ) -> anyhow::Result<NextCheck> {
        let verdicts = &self.backups.verdicts;
        let place = MachineLocation::of_machine(root, &self.host, record);
        if !begun.is_loaded {
            let stored = Verdict::read(root, &place.origin, &record.name).await?.map(Arc::new);
            verdicts.set_verdict(begun, stored.clone());
            let due_at = stored.filter(|it| it.needs_backup_from.is_none()).map(|stored| self.due_after(&stored));
            if begun.suspicion_count == 0 && due_at.is_some_and(|due_at| due_at > SystemTime::now()) {
                return Ok(NextCheck { due_at, awaits_backup: false, repeats: 0 });
            }
        }

        let is_regular = begun.due_at.is_some() || !begun.is_loaded;
        let mut modules = ModuleFindings::with_sound(self.sound_modules());
        let findings = self.check(&place, record, &mut modules, progress).await?;
        self.sound_modules.lock().names.extend(modules.sound.iter().cloned());
        let verdict = Arc::new(findings.verdict.clone());
        let has_backups = !findings.backups.is_empty();
        verdicts.set_verdict(begun, has_backups.then(|| verdict.clone()));
        let repeats = if is_regular { 0 } else { begun.repeats + 1 };
        let may_repeat = repeats < REPEATS_MAX;
        if has_backups {
            log_changes(begun.verdict.as_deref(), &verdict);
            let stored = self.store(root, &place.origin, &verdict).await;
            let repair = Repair { backups: &self.backups, host: &self.host, place: &place, pace: self.pace(progress) };
            let has_mended = repair.run(&findings, &modules, &self.module_files).await;
            if verdict.needs_backup_from.is_some() && !matches!(has_mended, Ok(true)) {
                self.backups.request_backup(record);
            }
            stored?;
            if has_mended? && may_repeat {
                return Ok(NextCheck { due_at: None, awaits_backup: false, repeats });
            }
        }
        // The scheduler does not look at the files of an idle machine. Its newest backup may have been removed, or a copy
        // of the cluster may have written a later one.
        if let Some(known) = self.backups.timetable.newest_name(record.group)
            && findings.backups.last().is_none_or(|newest| newest.name() != known)
        {
            self.backups.request_backup(record);
        }
        let awaits_backup = !has_backups || (may_repeat && verdict.needs_backup_from.is_some());
        Ok(NextCheck { due_at: Some(self.due_after(&verdict)), awaits_backup, repeats })
    }

    /// Reads all files of a machine.
    async fn check(
        &self,
        place: &MachineLocation,
        record: &MachineRecord,
        modules: &mut ModuleFindings,
        progress: &Progress,
    ) -> anyhow::Result<Findings> {
        let checked_us = unix_micros(SystemTime::now());
        // The files are checked also if the machine does not answer.
        let newest_change = self.sources.newest_change(record).await.ok();
        let archived_through = crate::archive::restorable_through(&self.backups, record);
        place.location.create().await?;
        let mut findings = Checker::new(&place.location, &place.origin, modules, self.pace(progress)).run().await?;
        let verdict = &mut findings.verdict;
        verdict.machine.clone_from(&record.name);
        verdict.checked_us = checked_us;
        // The newest segment leaves no gap when it is lost, and the archiver does not look at older files again.
        if verdict.needs_backup_from.is_none() && verdict.restorable.is_some_and(|it| it.index < archived_through) {
            tracing::warn!(
                machine = record.name,
                index = archived_through,
                "files are gone from backups.folder that led to an archived entry, so a backup is written early"
            );
            verdict.needs_backup_from = Some(archived_through);
        }
        if let Some(state) = &mut verdict.restorable
            && newest_change.is_some_and(|index| index <= state.index)
        {
            state.until_us = state.until_us.max(checked_us);
        }
        Ok(findings)
    }

    /// The modules that a check need not read. Each is read at least twice in the time between two checks.
    fn sound_modules(&self) -> BTreeSet<String> {
        let mut sound = self.sound_modules.lock();
        if sound.since.elapsed() >= self.host.settings.backups.time_between_checks() / 2 {
            *sound = SoundModules { names: BTreeSet::new(), since: Instant::now() };
        }
        sound.names.clone()
    }

    /// The pace that keeps all checks of this host within `backups.check_rate_max`. Each read is a step's `progress`.
    fn pace(&self, progress: &Progress) -> Pace {
        let progress = progress.clone();
        let paid_at = self.paid_at.clone();
        let rate = self.host.settings.backups.check_rate_max;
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

    /// Writes a verdict to the location, and removes the others of its origin.
    async fn store(&self, root: &Location, origin: &str, verdict: &Verdict) -> anyhow::Result<()> {
        let place = Verdict::location(root, origin);
        root.within(CHECKS_FOLDER).create().await?;
        place.create().await?;
        let name = verdict.file_name();
        put_file(&place, &self.host, &name, verdict.encode()?.into()).await?;
        let mut others: Vec<String> = place.list_after("").await?.into_iter().map(|file| file.name).collect();
        others.retain(|other| *other != name);
        others.sort_unstable();
        for other in others {
            if tolerate_refusal(place.remove(&other).await, &mut None)?.is_none() {
                break;
            }
        }
        Ok(())
    }
}

/// Logs the damage that a check has found, unless the `earlier` one has found the same.
fn log_changes(earlier: Option<&Verdict>, verdict: &Verdict) {
    let is_new = |name: &String| earlier.is_none_or(|earlier| !earlier.damaged.contains_key(name));
    if let Some((file, why)) = verdict.damaged.iter().find(|(name, _)| is_new(name)) {
        let count = verdict.damaged.len();
        tracing::error!(machine = verdict.machine, file, count, "a check has found damage in backups.folder: {why}");
    }
}
