//! A snapshot from another host. Its files are fetched into the folder `incoming`. When all have arrived, they are
//! moved to `arrived`, where the machine finds them.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

#[cfg(doc)]
use telegraft_ports::Machine;
use telegraft_ports::MachineFault;
use telegraft_proto::internal::{SnapshotFile, SnapshotInfo};
use telegraft_raft::{
    Index,
    defects::{self, Defect},
};
use telegraft_sqlite::{
    files::{file_fault, sync_dir},
    on_large_stack,
};
use telegraft_states::{Bundle, FileImage, IoThrottle, Store};

use super::files::{
    BUNDLE, SnapshotFolder, file_digest, is_database_name, open_checked, remove_folder, state_list_path,
};
use crate::{
    read::reader::MachineReader,
    state::{kept_files, schema::DATABASE_FILE},
};

/// Folder of the files that are coming from another host, in the machine's folder.
const INCOMING_FOLDER: &str = "incoming";
/// Folder of complete snapshots from another host, each in a folder named after its index.
const ARRIVED_FOLDER: &str = "arrived";
/// Time without a new part after which a transfer is given up. A leader offers its snapshot again much sooner.
const ABANDONED_AFTER: Duration = Duration::from_secs(3_600);

/// Whether the bytes at `path` are those of a snapshot's file.
///
/// # Errors
///
/// If they cannot be read.
pub fn has_arrived_intact(file: &SnapshotFile, path: &Path) -> Result<bool, MachineFault> {
    if file.name == BUNDLE { Bundle::is_intact(path, &file.sha256) } else { Ok(file_digest(path)? == *file.sha256) }
}

impl SnapshotFolder {
    /// The path for a file of a snapshot that another host sends; `None` if no snapshot can have a file of this name.
    #[must_use]
    pub fn incoming(&self, name: &str) -> Option<PathBuf> {
        (name == BUNDLE || is_database_name(name)).then(|| self.machine.join(INCOMING_FOLDER).join(name))
    }

    /// Removes all files that another host has sent, except `wanted`.
    ///
    /// # Errors
    ///
    /// If one cannot be removed.
    pub fn clear_incoming(&self, wanted: &[&Path]) -> Result<(), MachineFault> {
        let folder = self.machine.join(INCOMING_FOLDER);
        let Ok(entries) = fs::read_dir(&folder) else { return Ok(()) };
        for path in entries.flatten().map(|entry| entry.path()).filter(|path| !wanted.contains(&&**path)) {
            fs::remove_file(&path).map_err(|e| file_fault("remove", &path, e))?;
        }
        Ok(())
    }

    /// Removes the files of a transfer that nobody has continued, because the replica has caught up from a log.
    ///
    /// # Errors
    ///
    /// If one cannot be removed.
    pub fn clear_abandoned_incoming(&self) -> Result<(), MachineFault> {
        let Ok(entries) = fs::read_dir(self.machine.join(INCOMING_FOLDER)) else { return Ok(()) };
        let age = |entry: fs::DirEntry| entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        // The first files of a long transfer are old, so the newest one decides.
        let youngest = entries.flatten().map(|entry| age(entry).unwrap_or_default()).min();
        if youngest.is_some_and(|age| age >= ABANDONED_AFTER) { self.clear_incoming(&[]) } else { Ok(()) }
    }

    /// Moves the complete files of a snapshot, given in the order of `info`, to where [`Machine::restore`] finds them.
    /// Checks that they are a state that `live` can continue with, and compiles its module, so that the restoration
    /// cannot fail because of them. Compares no digests.
    ///
    /// # Errors
    ///
    /// If they are not such a state. Then they are removed.
    pub fn accept(&self, live: &MachineReader, info: &SnapshotInfo, files: &[PathBuf]) -> Result<(), MachineFault> {
        // A snapshot that has arrived earlier must stay while the machine is behind it, because its installation may be
        // waiting for the machine's other work. The injected defect removes all of them.
        let through = if defects::active(Defect::ArrivedSnapshotRemoved) { Index::MAX } else { live.applied_index() };
        clear_arrived(&self.machine, through)?;
        let folder = self.machine.join(ARRIVED_FOLDER).join(info.index.to_string());
        fs::create_dir_all(&folder).map_err(|e| file_fault("make the folder", &folder, e))?;
        let database = folder.join(DATABASE_FILE);
        let list = state_list_path(&folder, 0);
        let unpack = || {
            for (SnapshotFile { name, .. }, from) in info.files.iter().zip(files) {
                match &**name {
                    BUNDLE => Bundle::unpack(from, self.store(), |label| state_list_path(&folder, label))?,
                    name => fs::rename(from, folder.join(name)).map_err(|e| file_fault("rename", from, e))?,
                }
            }
            if info.files.iter().all(|file| file.name != DATABASE_FILE) {
                let mut effort = IoThrottle::unthrottled().with_disk_reserve(live.options().reserve_bytes);
                FileImage::write(&*self.store().open(&list)?, &database, &mut effort)?;
            }
            let database = open_checked(&database, info.index)?;
            live.check_can_load(&database)?;
            database.close()
        };
        on_large_stack(unpack).inspect_err(|_| {
            let _ = remove_folder(&folder);
            self.store().note_garbage();
        })
    }
}

/// Removes the snapshots of other hosts up to the index `through`.
pub(super) fn clear_arrived(dir: &Path, through: Index) -> Result<(), MachineFault> {
    let Ok(entries) = fs::read_dir(dir.join(ARRIVED_FOLDER)) else { return Ok(()) };
    for entry in entries.flatten() {
        if entry.file_name().to_str().and_then(|name| name.parse().ok()).is_some_and(|at: Index| at <= through) {
            remove_folder(&entry.path())?;
            Store::for_machine(dir).note_garbage();
        }
    }
    Ok(())
}

/// Moves the files of a snapshot that has arrived: the database to `database`, the kept states to their places in
/// `dir`.
pub(super) fn move_arrived(dir: &Path, index: Index, database: &Path) -> Result<(), MachineFault> {
    let arrived = dir.join(ARRIVED_FOLDER).join(index.to_string());
    let store = Store::for_machine(dir);
    let from = arrived.join(DATABASE_FILE);
    let list = state_list_path(&arrived, 0);
    fs::rename(&from, database).map_err(|e| file_fault("rename", &from, e))?;
    kept_files::complete_in(&arrived)?.iter().try_for_each(|(_, file)| kept_files::move_to(&store, file, dir))?;
    if list.exists() {
        store.continue_from(&list)?;
    }
    clear_arrived(dir, index)?;
    sync_dir(dir)
}
