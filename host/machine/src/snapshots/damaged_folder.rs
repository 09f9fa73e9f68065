//! The folder `damaged` of a machine, which has what a rebuild replaces. Each step only moves or links a file, so a
//! rebuild that fails or is killed has lost nothing, and the next attempt finds the same copies of chunks.
//!
//! | path | what |
//! |---|---|
//! | `machine.db`, `machine.db-wal`, `kept-N.*` | the first database that was set aside, with its kept states |
//! | `later-N/` | the same for each further one |
//! | `INDEX/` | a snapshot that must not be used |

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use telegraft_ports::MachineFault;
use telegraft_raft::Index;
use telegraft_sqlite::{
    Database,
    files::{file_fault, remove_database, sync_dir, with_suffix},
};
use telegraft_states::Store;

use crate::state::{
    kept_files,
    schema::{self, DATABASE_FILE},
};

/// The name of that folder.
pub(super) const DAMAGED_FOLDER: &str = "damaged";
const LATER_PREFIX: &str = "later-";
/// Number of later databases that stay when a rebuild has succeeded. The newest one may be only a copy of a useless
/// snapshot.
const LATER_KEPT: usize = 2;

fn has_bytes(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.len() > 0)
}

/// The folder of the database with this number. The first one that was set aside has the number 0.
fn folder_of(machine: &Path, number: u64) -> PathBuf {
    let damaged = machine.join(DAMAGED_FOLDER);
    if number == 0 { damaged } else { damaged.join(format!("{LATER_PREFIX}{number}")) }
}

/// The paths in a folder, which may be missing or unreadable, by their names.
fn paths_in(folder: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// The numbers of the folders that have a database or its WAL, in their order.
fn occupied_folder_numbers(machine: &Path) -> Vec<u64> {
    let number =
        |path: &PathBuf| -> Option<u64> { path.file_name()?.to_str()?.strip_prefix(LATER_PREFIX)?.parse().ok() };
    let mut numbers: Vec<u64> = paths_in(&machine.join(DAMAGED_FOLDER)).iter().filter_map(number).chain([0]).collect();
    numbers.retain(|number| {
        let database = folder_of(machine, *number).join(DATABASE_FILE);
        database.exists() || with_suffix(&database, "-wal").exists()
    });
    numbers.sort_unstable();
    numbers
}

/// Moves the machine's database, or what is left of it, into the folder. Links its kept states there, because the
/// database that replaces it removes those that it does not know.
pub(super) fn move_database(machine: &Path, store: &Store) -> Result<(), MachineFault> {
    let database = machine.join(DATABASE_FILE);
    let wal = with_suffix(&database, "-wal");
    let last = occupied_folder_numbers(machine).pop();
    let lacks_wal = |number: u64| !with_suffix(&folder_of(machine, number).join(DATABASE_FILE), "-wal").exists();
    let folder = match last {
        // The host was killed after it had moved the database itself.
        Some(last) if !database.exists() && lacks_wal(last) => folder_of(machine, last),
        Some(last) => folder_of(machine, last.saturating_add(1)),
        None => folder_of(machine, 0),
    };
    // The database comes first: without its WAL it could be taken for an undamaged one.
    let files: Vec<&PathBuf> = [&database, &wal].into_iter().filter(|file| has_bytes(file)).collect();
    if !files.is_empty() {
        fs::create_dir_all(&folder).map_err(|e| file_fault("make the folder", &folder, e))?;
        sync_dir(&machine.join(DAMAGED_FOLDER))?;
        sync_dir(machine)?;
        let place = |file: &Path| folder.join(file.file_name().unwrap_or_default());
        for (_, kept) in kept_files::complete_in(machine)? {
            match store.while_moving_lists(|| fs::hard_link(&kept, place(&kept))) {
                Err(error) if !matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound) => {
                    return Err(file_fault("link", &kept, error));
                }
                _ => {}
            }
        }
        for file in files {
            fs::rename(file, place(file)).map_err(|e| file_fault("move", file, e))?;
        }
        sync_dir(&folder)?;
        sync_dir(machine)?;
    }
    remove_database(&database)
}

/// The folder of the database that has applied the most, if a log that begins at `first_index` can continue it.
pub(super) fn newest_database(machine: &Path, first_index: Index) -> Option<PathBuf> {
    let with_applied_index = |folder: PathBuf| {
        let database = Database::open_reader(&folder.join(DATABASE_FILE)).ok()?;
        Some((schema::read_meta(database.host()).ok()?.applied, folder))
    };
    let folders = occupied_folder_numbers(machine).into_iter().map(|number| folder_of(machine, number));
    let (applied, folder) = folders.filter_map(with_applied_index).max()?;
    (applied + 1 >= first_index).then_some(folder)
}

/// Moves the database in `folder` back, with its kept states. The machine must have no database.
pub(super) fn move_database_back(machine: &Path, folder: &Path, store: &Store) -> Result<(), MachineFault> {
    for (_, kept) in kept_files::complete_in(folder)? {
        kept_files::move_to(store, &kept, machine)?;
    }
    let from = folder.join(DATABASE_FILE);
    let to = machine.join(DATABASE_FILE);
    // The WAL is linked first, so that a crash leaves it beside the database in either place.
    let wal = with_suffix(&from, "-wal");
    if has_bytes(&wal) {
        fs::hard_link(&wal, with_suffix(&to, "-wal")).map_err(|e| file_fault("link", &wal, e))?;
    }
    sync_dir(machine)?;
    fs::rename(&from, &to).map_err(|e| file_fault("move", &from, e))?;
    sync_dir(machine)?;
    remove_database(&from)?;
    sync_dir(folder)
}

/// The snapshots that were set aside, each with its index.
pub(super) fn snapshots(machine: &Path) -> Vec<(Index, PathBuf)> {
    let with_index = |path: PathBuf| Some((path.file_name()?.to_str()?.parse().ok()?, path));
    paths_in(&machine.join(DAMAGED_FOLDER)).into_iter().filter_map(with_index).collect()
}

/// Removes the databases that are neither the first nor among the newest. Only after a rebuild has succeeded.
pub(super) fn remove_surplus(machine: &Path) -> Result<(), MachineFault> {
    for number in occupied_folder_numbers(machine).into_iter().filter(|number| *number > 0).rev().skip(LATER_KEPT) {
        let folder = folder_of(machine, number);
        fs::remove_dir_all(&folder).map_err(|e| file_fault("remove", &folder, e))?;
    }
    Ok(())
}

/// The paths of all whole databases that no connection has open: kept states, and those that were set aside or are in
/// the folder `snapshots`. Of some, only the WAL may exist.
pub(super) fn closed_databases(machine: &Path, snapshots: &Path) -> Vec<PathBuf> {
    let damaged = machine.join(DAMAGED_FOLDER);
    let mut folders: Vec<PathBuf> = [paths_in(snapshots), paths_in(&damaged), vec![damaged]].concat();
    folders.retain(|folder| folder.is_dir());
    let mut databases: Vec<PathBuf> = folders.iter().map(|folder| folder.join(DATABASE_FILE)).collect();
    for folder in folders.iter().map(PathBuf::as_path).chain([machine]) {
        let kept = kept_files::complete_in(folder).unwrap_or_default().into_iter().map(|(_, path)| path);
        databases.extend(kept.filter(|path| !kept_files::is_list(path)));
    }
    databases
}
