//! [`Backups`]: what this host has for the backups and archives that it writes by itself, under one set of settings.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use telegraft_config::settings::BackupSettings;
use telegraft_object_store::{Location, names::branch_location};
use telegraft_proto::internal::MachineRecord;
use telegraft_server_cluster::machines::per_machine::PerMachine;
use telegraft_server_controllers::Trigger;
use telegraft_server_member::host::state::HostState;
use telegraft_server_outside::keys::KeyFile;
use tokio::sync::OnceCell;

use crate::{
    archive_state::ArchiveLedger, branch::Branch, cluster_verdicts::ClusterVerdicts, modules::VerifiedModules,
    needs::ArchiveNeeds, owners::Owners, place::MachineLocation, timetable::Timetable, verdicts::Verdicts,
};

/// The longest pause before failed work in the location is tried again, unless `backups.interval` is shorter.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The backups and archives of a host. When their settings change, a new *generation* of this takes its place.
pub struct Backups {
    /// The settings of this generation. Its work must use these, because the live ones may be for another location.
    pub(super) settings: BackupSettings,
    /// Number of the generations that have worked before this one, since the host's start.
    generation: u64,
    /// The location that `backups.folder` names, if any. Backups go to [`Self::location`].
    pub(super) root: Option<Location>,
    pub(super) branch: Branch,
    /// Encrypt the secrets of webhooks in the cluster's records.
    pub keys: Arc<KeyFile>,
    /// The setting `backups.interval`.
    pub(super) interval: Duration,
    pub(super) owners: Owners,
    pub(super) timetable: Timetable,
    /// Wakes the controller that writes backups.
    pub(super) scheduler: Trigger,
    pub(super) verdicts: Verdicts,
    pub(super) cluster_verdicts: ClusterVerdicts,
    pub(super) archives: PerMachine<ArchiveNeeds>,
    pub(super) archive_ledger: ArchiveLedger,
    pub(super) verified_modules: VerifiedModules,
    /// When this host has last found the location without any of its files.
    pub(super) emptied_at: Mutex<Option<SystemTime>>,
    /// What was [decided](crate::sharing) for the location.
    pub(super) shares: OnceCell<bool>,
}

impl Backups {
    /// Creates a generation that knows no machines yet.
    ///
    /// # Errors
    ///
    /// Fails if `backups.folder` cannot be used.
    pub(super) fn new(settings: &BackupSettings, generation: u64, keys: Arc<KeyFile>) -> anyhow::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            settings: settings.clone(),
            generation,
            root: Location::from_backups_setting(&settings.folder)?,
            branch: Branch::new(&settings.folder),
            keys,
            interval: settings.interval,
            owners: Owners::default(),
            timetable: Timetable::default(),
            scheduler: Trigger::default(),
            verdicts: Verdicts::default(),
            cluster_verdicts: ClusterVerdicts::default(),
            archives: PerMachine::default(),
            archive_ledger: ArchiveLedger::default(),
            verified_modules: VerifiedModules::default(),
            emptied_at: Mutex::new(None),
            shares: OnceCell::new(),
        }))
    }

    /// The name of the files that this host has not finished in a machine's `place`. A step of an earlier generation
    /// may still be writing, so each has its own name, like another host.
    pub(super) fn own_draft(&self, place: &MachineLocation, host: &HostState) -> String {
        let draft = place.draft(host.id());
        if self.generation == 0 { draft } else { format!("{draft}-{}", self.generation) }
    }

    /// The number of the [branch](crate::branch) that this host writes to; 0 if there is none. What is known of the files
    /// in one branch does not hold in another.
    pub(super) fn branch(&self) -> u64 {
        self.branch.number()
    }

    /// Where this host writes its backups now. `None` if it writes none.
    pub(super) fn location(&self) -> Option<Location> {
        self.location_of_branch(self.branch())
    }

    /// Like [`Self::location`], for the branch with this number.
    pub(super) fn location_of_branch(&self, number: u64) -> Option<Location> {
        Some(branch_location(self.root.as_ref()?, number))
    }

    /// Like [`Self::location`], but `None` unless this host archives logs.
    pub(super) fn archive_location(&self) -> Option<Location> {
        if self.settings.archives_logs() { self.location() } else { None }
    }

    /// Leaves the branch `seen`, which has a file of another history, for a new one.
    pub(super) async fn branch_off(&self, host: &HostState, seen: u64, reason: String) -> anyhow::Result<()> {
        let Some(root) = &self.root else { return Ok(()) };
        self.branch.begin(host, root, seen, reason).await?;
        self.scheduler.wake();
        self.verdicts.trigger.wake();
        Ok(())
    }

    /// Has the scheduler look at a machine's files now, and write a backup if they need one.
    pub(super) fn request_backup(&self, record: &MachineRecord) {
        self.timetable.request(record, self.branch());
        self.scheduler.wake();
    }

    /// Has all machines' files looked at again, because the location is no longer the one that this host knows.
    pub(super) fn forget_files(&self) {
        self.timetable.request_all();
        self.verdicts.suspect_all();
        self.cluster_verdicts.clear();
        self.scheduler.wake();
    }

    /// The longest pause before failed work in the location is tried again.
    pub(super) fn retry_pause_max(&self) -> Duration {
        RETRY_PAUSE_MAX.min(self.interval)
    }
}
