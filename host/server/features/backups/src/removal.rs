//! Removes the backups of a machine that are no longer kept, with their chunks and segments. One rule covers all three:
//!
//! 1. Nothing is removed while a restore has [announced itself](RestoreLease).
//! 2. A backup's file goes first, so that no further restore chooses it.
//! 3. What only that backup has needed goes half of `backups.interval` later. That is for restores that cannot announce
//!    themselves: those of earlier releases, and those that may only read.
//!
//! No further backup goes during that time, so backups that follow each other closely cannot put off the third step.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use telegraft_config::settings::BackupSettings;
use telegraft_object_store::{FailureKind, RestoreLease, names::StoredBackup};
use telegraft_ports::chain;
use telegraft_raft::Index;
use telegraft_server_cluster::machines::Machine;
use telegraft_server_controllers::Progress;

use crate::{
    history::find_mismatch,
    packs::Packs,
    place::{MachineLocation, surplus},
};

/// Pause before a host looks again whether a restore has ended, unless the grace period is shorter. A host that has just
/// taken over a machine waits as long, because in a rolling restart it soon gives the machine back.
const WAIT_MAX: Duration = Duration::from_mins(10);

/// What is left to remove of one machine.
#[derive(Clone, Debug, Default)]
pub(crate) struct RemovalPlan {
    /// When there is something to do next. `None` if only a new backup can change that.
    pub due_at: Option<SystemTime>,
    /// Until when the chunks and segments of removed backups stay. `None` if none are left.
    spared_until: Option<SystemTime>,
    /// Why the location has refused the last removal.
    pub refusal: Option<String>,
    /// The lowest index of the backups that the last removal has left.
    pub oldest_index: Option<Index>,
}

impl RemovalPlan {
    /// The plan of a host that finds a machine's files, the newest of which was `written_at` this time. Its predecessor
    /// may have removed a backup then.
    pub(crate) fn after_takeover(written_at: SystemTime, settings: &BackupSettings) -> Self {
        let now = SystemTime::now();
        let grace = grace_period(settings);
        let spared_until = later(written_at.min(now), grace);
        Self {
            due_at: Some(spared_until.max(now + WAIT_MAX.min(grace))),
            spared_until: Some(spared_until),
            ..Self::default()
        }
    }

    /// The plan once a new backup is complete.
    pub(crate) fn after_backup(self) -> Self {
        Self { due_at: Some(SystemTime::now()), ..self }
    }

    /// Whether there is something to do now.
    pub(crate) fn is_due(&self) -> bool {
        self.due_at.is_some_and(|due_at| due_at <= SystemTime::now())
    }
}

/// How a removal has ended.
pub(crate) enum RemovalOutcome {
    /// This is left to do.
    Planned(RemovalPlan),
    /// A backup belongs to another history, for this reason. It was not removed.
    Foreign(String),
}

/// The removal of one machine's files.
pub(crate) struct Removal<'a> {
    pub settings: &'a BackupSettings,
    pub place: &'a MachineLocation,
    /// The name of this host's draft, which a bucket may have kept although its backup is complete.
    pub own_draft: &'a str,
    /// This host's replica, with whose log the backups are compared.
    pub replica: Option<Arc<Machine>>,
    /// Whether backups may expire by their age. They may not while the newest one is known to be unusable.
    pub may_expire: bool,
    pub progress: &'a Progress,
}

impl Removal<'_> {
    /// Removes what the rule allows now.
    pub(crate) async fn run(&self, plan: RemovalPlan) -> anyhow::Result<RemovalOutcome> {
        let grace = grace_period(self.settings);
        let now = SystemTime::now();
        // A time further ahead comes from a clock that was set back since.
        if plan.spared_until.is_some_and(|until| until > now && until <= later(now, grace)) {
            return Ok(RemovalOutcome::Planned(RemovalPlan { due_at: plan.spared_until, ..plan }));
        }
        let root = self.place.location.parent();
        let after_restore = RemovalPlan { due_at: Some(now + WAIT_MAX.min(grace)), ..plan.clone() };
        if RestoreLease::is_held(&root).await? {
            return Ok(RemovalOutcome::Planned(after_restore));
        }
        let mut refusal = None;
        let mut has_remains = false;
        if plan.spared_until.is_some() {
            has_remains |= tolerate_refusal(self.remove_remains().await, &mut refusal)? != Some(true);
        }

        let backups = self.place.backups().await?;
        let unwanted = self.unwanted(&backups);
        // Removing the remains can take minutes, in which a restore may have begun.
        if plan.spared_until.is_some() && !unwanted.is_empty() && RestoreLease::is_held(&root).await? {
            return Ok(RemovalOutcome::Planned(after_restore));
        }
        let mut left: Vec<&StoredBackup> = backups.iter().collect();
        for backup in &unwanted {
            if let Some(reason) = find_mismatch(self.replica.as_ref(), self.place, backup).await? {
                return Ok(RemovalOutcome::Foreign(reason));
            }
            // A bucket that still locks this file also locks the newer ones.
            if tolerate_refusal(self.place.location.remove(&backup.name()).await, &mut refusal)?.is_none() {
                break;
            }
            has_remains = true;
            left.retain(|other| !std::ptr::eq(*other, *backup));
            self.progress.advance();
        }

        let now = SystemTime::now();
        let spared_until = has_remains.then(|| later(now, grace));
        let oldest_index = left.iter().map(|backup| backup.index).min();
        let retry_at = refusal.is_some().then(|| later(now, self.settings.interval));
        let due_at = spared_until.or(retry_at).or_else(|| self.next_expiry(&backups));
        Ok(RemovalOutcome::Planned(RemovalPlan { due_at, spared_until, refusal, oldest_index }))
    }

    /// Removes the segments and the packs that no backup needs. Returns `false` if the packs have to wait for a writer.
    async fn remove_remains(&self) -> anyhow::Result<bool> {
        let segments = self.place.prune_archive(self.progress).await;
        let packs =
            async { Packs::list(self.place).await?.remove_unused(self.place, self.own_draft, self.progress).await }
                .await;
        segments.and(packs)
    }

    /// Those of the `backups`, which are sorted from the oldest to the newest, that are surplus or have expired.
    fn unwanted<'b>(&self, backups: &'b [StoredBackup]) -> Vec<&'b StoredBackup> {
        let surplus: Vec<&StoredBackup> = surplus(backups, self.settings.interval, self.settings.kept.max(1)).collect();
        let now = SystemTime::now();
        let is_unwanted = |backup: &&StoredBackup| {
            surplus.iter().any(|other| std::ptr::eq(*other, *backup))
                || self.expiry_of(backup).is_some_and(|at| at <= now)
        };
        all_but_newest(backups).iter().filter(is_unwanted).collect()
    }

    fn expiry_of(&self, backup: &StoredBackup) -> Option<SystemTime> {
        let age_max = self.settings.expire_after;
        (self.may_expire && !age_max.is_zero()).then(|| later(backup.taken_at, age_max))
    }

    fn next_expiry(&self, backups: &[StoredBackup]) -> Option<SystemTime> {
        all_but_newest(backups).iter().filter_map(|backup| self.expiry_of(backup)).min()
    }
}

fn all_but_newest(backups: &[StoredBackup]) -> &[StoredBackup] {
    backups.split_last().map_or(&[], |(_, older)| older)
}

/// How long the chunks and segments of a removed backup stay.
pub(crate) fn grace_period(settings: &BackupSettings) -> Duration {
    settings.interval / 2
}

/// A later time. A setting may be too large for the clock, and then means never.
pub(crate) fn later(time: SystemTime, duration: Duration) -> SystemTime {
    const NEVER: Duration = Duration::from_hours(24 * 365 * 1_000);
    time + duration.min(NEVER)
}

/// The result of a removal. `None` if the location has refused it, as a bucket with a retention period does; `refusal`
/// then says why.
pub(crate) fn tolerate_refusal<T>(
    result: anyhow::Result<T>,
    refusal: &mut Option<String>,
) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if FailureKind::of(&error) == FailureKind::Refused => {
            *refusal = Some(chain(&*error));
            Ok(None)
        }
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::PathBuf};

    use telegraft_config::settings::Settings;
    use telegraft_object_store::{Location, names::SegmentFile};

    use super::*;

    const HOUR: Duration = Duration::from_hours(1);

    /// Runs a removal, and returns what is left to do.
    async fn remove(place: &MachineLocation, settings: &BackupSettings, plan: RemovalPlan) -> RemovalPlan {
        let removal =
            Removal { settings, place, own_draft: "", replica: None, may_expire: true, progress: &Progress::default() };
        match removal.run(plan).await.unwrap() {
            RemovalOutcome::Planned(plan) => plan,
            RemovalOutcome::Foreign(reason) => panic!("{reason}"),
        }
    }

    /// Writes backups that are 50, 30 and 10 hours old, and a segment and a pack that only the oldest one needs.
    fn write_files(root: &std::path::Path) -> (MachineLocation, [PathBuf; 5]) {
        let folder = root.join("main");
        let place = MachineLocation { location: Location::Folder(folder.clone()), origin: "a.7".to_owned() };
        let [oldest, older, newest] =
            [(50, 1), (30, 5), (10, 9)].map(|(hours, index)| place.file_name(SystemTime::now() - HOUR * hours, index));
        let segment = format!("log-a.7/{}", SegmentFile { first: 2, last: 5, time_us: 0 }.name());
        let files = [oldest, older, newest, segment, "chunks-a.7/a.pack".to_owned()].map(|name| folder.join(name));
        for file in &files {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        (place, files)
    }

    #[tokio::test]
    async fn a_backup_goes_after_a_restore_has_ended_and_its_segments_and_chunks_later() {
        let root = tempfile::tempdir().unwrap();
        let (place, files) = write_files(root.path());
        let left = || files.each_ref().map(|file| file.exists());
        let settings = BackupSettings { interval: HOUR, kept: 2, ..Settings::default().backups };
        let lease = root.path().join("_cluster/reading-1");
        fs::create_dir(root.path().join("_cluster")).unwrap();
        fs::write(&lease, "").unwrap();
        let plan = remove(&place, &settings, RemovalPlan::default()).await;
        assert_eq!(left(), [true; 5]);
        assert!(plan.due_at.is_some());

        fs::remove_file(lease).unwrap();
        let plan = remove(&place, &settings, plan).await;
        let plan = remove(&place, &settings, plan).await;
        assert_eq!(left(), [false, true, true, true, true]);
        let plan = remove(&place, &settings, RemovalPlan { spared_until: Some(SystemTime::now()), ..plan }).await;
        assert_eq!(left(), [false, true, true, false, false]);
        assert_eq!(plan.due_at, None);
    }

    #[tokio::test]
    async fn backups_expire_only_with_the_setting_and_the_newest_one_never() {
        let root = tempfile::tempdir().unwrap();
        let (place, files) = write_files(root.path());
        for (hours, left) in [(0, [true; 3]), (60, [true; 3]), (40, [false, true, true]), (1, [false, false, true])] {
            let settings = BackupSettings { interval: HOUR, expire_after: HOUR * hours, ..Settings::default().backups };
            let plan = remove(&place, &settings, RemovalPlan::default()).await;
            assert_eq!([0, 1, 2].map(|at| files[at].exists()), left, "{hours}");
            assert_eq!(plan.due_at.is_some(), hours > 0);
        }
    }
}
