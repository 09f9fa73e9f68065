//! What this host stores of its replicas: their logs and folders, and the promises of those that it has given up.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context as _, ensure};
use telegraft_directory::{DIRECTORY_GROUP, MAIN_GROUP, State, StoredReplica};
use telegraft_log::{MemoryStore, OpenError, Store};
use telegraft_ports::chain;
use telegraft_raft::{Index, Storage as _};
use telegraft_server_base::process::thread_safe::thread_safe;
use telegraft_server_replica::{
    ReplicaServices,
    given_up::{self, RemovedReplica},
    integrity::damaged_log,
    start::MACHINES_FOLDER,
};
use tokio::task::spawn_blocking;

use super::running::RunningMachines;

/// The logs of all groups.
pub enum Logs {
    /// In RocksDB, on disk.
    Durable(Store),
    /// In memory. They are lost when the process ends.
    Memory(MemoryStore),
}

/// The stored data of this host's replicas, whether they run or not. Cheap to clone.
#[derive(Clone)]
pub struct ReplicaStorage {
    pub(super) shared: ReplicaServices,
    pub(super) logs: Arc<Logs>,
    pub(super) running: Arc<RunningMachines>,
}

thread_safe!(ReplicaStorage: shared, logs, running);

impl ReplicaStorage {
    /// Removes the data of a stopped replica whose machine is now on other hosts. Its promises are kept.
    pub(super) fn give_up(&self, group: u64) -> anyhow::Result<()> {
        let data_dir = &self.shared.host.settings.data_dir;
        let earlier = RemovedReplica::read(data_dir, group)?;
        let given_up = match &*self.logs {
            Logs::Durable(logs) => RemovedReplica::from_log(&logs.group(group)?, earlier)?,
            Logs::Memory(logs) => RemovedReplica::from_log(&logs.group(group), earlier)?,
        };
        given_up.write(data_dir, group)?;
        self.remove_given_up(group, given_up)?;
        tracing::info!(group, "the machine's replica on this host was removed: others have it now");
        Ok(())
    }

    /// Removes the log and the folder of a replica whose promises are recorded in `given_up`, and then records that
    /// they are gone.
    pub(super) fn remove_given_up(&self, group: u64, given_up: RemovedReplica) -> anyhow::Result<()> {
        ensure!(self.shared.log.remove(group), "the host is stopping");
        remove_folder(&self.machine_folder(group))?;
        RemovedReplica { is_removed: true, ..given_up }.write(&self.shared.host.settings.data_dir, group)
    }

    /// What this host has of a machine, which may be on other hosts now.
    pub fn stored_on_host(&self, group: u64) -> StoredReplica {
        tokio::task::block_in_place(|| {
            let given_up = RemovedReplica::read(&self.shared.host.settings.data_dir, group);
            if self.machine_folder(group).is_dir() {
                return StoredReplica::Data;
            }
            match given_up {
                Ok(None) => StoredReplica::Nothing,
                // A record that cannot be read may have promises too.
                Ok(Some(_)) | Err(_) => StoredReplica::Promises,
            }
        })
    }

    fn machines_folder(&self) -> PathBuf {
        telegraft_ports::anchor::resolve(&self.shared.host.settings.data_dir.join(MACHINES_FOLDER))
    }

    pub(super) fn machine_folder(&self, group: u64) -> PathBuf {
        self.machines_folder().join(group.to_string())
    }

    /// Removes the data of a dropped machine that has been stopped.
    pub fn remove_data(&self, group: u64) {
        self.shared.log.remove(group);
        if let Err(error) = remove_folder(&self.machine_folder(group)) {
            // The next start of the host tries again.
            tracing::warn!(error = %chain(&*error), "the data of a dropped machine cannot be removed");
        }
        given_up::forget(&self.shared.host.settings.data_dir, group);
    }

    /// Removes the data of machines that were dropped while this host was down or could not remove it.
    pub(super) fn clear_dropped(&self, state: &State) -> anyhow::Result<()> {
        let is_dropped =
            |group: &u64| (MAIN_GROUP..=state.last_group).contains(group) && !state.machines.contains_key(group);
        let mut groups: Vec<u64> = match &*self.logs {
            Logs::Durable(logs) => logs.groups()?,
            Logs::Memory(_) => Vec::new(),
        };
        if let Ok(folders) = fs::read_dir(self.machines_folder()) {
            groups.extend(folders.flatten().filter_map(|folder| folder.file_name().to_str()?.parse::<u64>().ok()));
        }
        groups.extend(given_up::groups(&self.shared.host.settings.data_dir));
        groups.sort_unstable();
        groups.dedup();
        groups.into_iter().filter(is_dropped).for_each(|group| self.remove_data(group));
        Ok(())
    }

    /// Describes damage to this host's log, which cannot be rebuilt; `None` if none is known.
    pub(crate) async fn describe_log_damage(&self) -> Option<String> {
        if self.shared.damage.log_table_damage().is_some() {
            return Some("a table of its log is damaged".to_owned());
        }
        let quarantined = self.running.replicas().into_iter().filter(|replica| replica.group.status.has_forked());
        let quarantined: Vec<u64> = quarantined.map(|it| it.group.id).collect();
        let failed = self.running.start_failures();
        if quarantined.is_empty() && failed.is_empty() {
            return None;
        }
        let storage = self.clone();
        let search = spawn_blocking(move || {
            let Logs::Durable(logs) = &*storage.logs else { return None };
            let data_dir = &storage.shared.host.settings.data_dir;
            let is_recorded = |group: &u64| data_dir.join(format!("{}{group}", damaged_log::RECORD_PREFIX)).exists();
            let is_corrupt = |group: &u64| matches!(logs.group_lazily(*group), Err(OpenError::Corrupt { .. }));
            quarantined.into_iter().find(is_recorded).or_else(|| failed.into_keys().find(is_corrupt))
        });
        Some(match search.await.ok()?? {
            DIRECTORY_GROUP => "its log of the directory is damaged".to_owned(),
            group => format!("its log of the machine {} is damaged", self.shared.host.machine_name(group)),
        })
    }

    /// Index of the oldest entry in the log of a group.
    pub(super) fn first_index(&self, group: u64) -> anyhow::Result<Index> {
        Ok(match &*self.logs {
            Logs::Durable(logs) => logs.group(group)?.first_index(),
            Logs::Memory(logs) => logs.group(group).first_index(),
        })
    }

    /// The size of the logs of all groups, in bytes; 0 if they are in memory.
    pub fn log_bytes(&self) -> u64 {
        match &*self.logs {
            Logs::Durable(logs) => logs.group(DIRECTORY_GROUP).map_or(0, |log| log.stats().stored_bytes),
            Logs::Memory(_) => 0,
        }
    }
}

/// Removes a machine's folder, if it exists.
pub(super) fn remove_folder(folder: &Path) -> anyhow::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", folder.display()))
        }
        _ => Ok(()),
    }
}
