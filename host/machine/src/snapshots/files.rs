//! Snapshots as files. A machine's folder has a folder `snapshots`, and in it one for each snapshot, named after its
//! index:
//!
//! | file | what |
//! |---|---|
//! | `machine.db` | the database, without a WAL |
//! | `kept-N.db` | a state that is kept for a rollback, shared with the machine by a hard link |
//! | `info` | a [`SnapshotInfo`]: written last and removed first, so a snapshot without it is incomplete |
//!
//! Another host fetches these files into the folder `incoming` of its own replica. When all have arrived, they are moved to
//! `arrived`, where the machine finds them. Raft messages do not carry them: their snapshot has only the [`SnapshotInfo`]
//! ([`in_files`]).

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use prost::Message;
use sha2::{Digest as _, Sha256};
#[cfg(doc)]
use telegraft_ports::Machine;
use telegraft_ports::{FaultKind, MachineFault, chain, free_bytes};
use telegraft_proto::internal::{SnapshotFile, SnapshotInfo};
use telegraft_raft::{
    Index,
    defects::{self, Defect},
};
use telegraft_sqlite::{
    Background, CopyOptions, Database, copy, fault,
    files::{file_fault, remove_database, sync_dir, with_suffix},
    on_large_stack,
};

use crate::{
    modules::{activations, kept},
    read::reader::MachineReader,
    state::schema::{self, DATABASE_FILE},
};

/// The beginning of a Raft snapshot's data if the state is in files.
const IN_FILES: &[u8; 8] = b"TGFILES1";

/// Folder of a machine's snapshots, in the machine's folder.
const SNAPSHOTS_FOLDER: &str = "snapshots";
/// Folder of a snapshot that is being taken.
const NEW_FOLDER: &str = "new";
/// Folder of the files that are coming from another host, in the machine's folder.
const INCOMING_FOLDER: &str = "incoming";
/// Folder of complete snapshots from another host, each in a folder named after its index.
const ARRIVED_FOLDER: &str = "arrived";
/// Folder for the copy of a snapshot that replaces a missing database.
const REBUILT_FOLDER: &str = "rebuilt";
/// Folder for a damaged database, in the machine's folder.
const DAMAGED_FOLDER: &str = "damaged";
/// File that describes a snapshot.
const INFO_FILE: &str = "info";

/// Pages that are copied without a pause: 256 KiB with SQLite's default page size. A sync of the log may wait for so many.
const PAGES_PER_STEP: i32 = 64;
/// Bytes of a file that are added to its digest at a time.
const DIGEST_STEP_BYTES: usize = 256 << 10;

/// The data of a Raft snapshot whose state is in these files.
#[must_use]
pub fn in_files(info: &SnapshotInfo) -> Bytes {
    let mut data = BytesMut::from(&IN_FILES[..]);
    data.extend_from_slice(&info.encode_to_vec());
    data.freeze()
}

/// The files that a Raft snapshot's data describes; `None` for other data, such as the directory's state.
#[must_use]
pub fn files_of(data: &Bytes) -> Option<SnapshotInfo> {
    SnapshotInfo::decode(data.strip_prefix(IN_FILES)?).ok()
}

/// The snapshots of one machine on this host. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SnapshotFolder {
    machine: PathBuf,
}

impl SnapshotFolder {
    /// The snapshots of the machine in the folder `machine`.
    #[must_use]
    pub fn of(machine: &Path) -> SnapshotFolder {
        SnapshotFolder { machine: machine.to_owned() }
    }

    fn folder(&self) -> PathBuf {
        self.machine.join(SNAPSHOTS_FOLDER)
    }

    /// Copies the state as of the newest applied entry, while entries are applied. The snapshot is complete only after
    /// [`SnapshotFolder::complete`], which needs the entry's term and the members of that time. Returns `None` if it must be
    /// tried again: a rollback removed a kept state meanwhile, or the machine's database is to be replaced.
    ///
    /// # Errors
    ///
    /// If a file cannot be written, if fewer than `left` bytes of the disk would stay free, or if the database or a kept state is
    /// damaged.
    pub fn take(&self, live: &MachineReader, left: u64) -> Result<Option<SnapshotInfo>, MachineFault> {
        self.take_with(live, left, DamagedKept::Fail)
    }

    /// Like [`SnapshotFolder::take`], but gives up the kept states that are damaged. For a replica that cannot be rebuilt from
    /// another one.
    ///
    /// # Errors
    ///
    /// As for [`SnapshotFolder::take`], except for kept states.
    pub fn take_undamaged(&self, live: &MachineReader, left: u64) -> Result<Option<SnapshotInfo>, MachineFault> {
        self.take_with(live, left, DamagedKept::GiveUp)
    }

    fn take_with(
        &self,
        live: &MachineReader,
        left: u64,
        kept: DamagedKept,
    ) -> Result<Option<SnapshotInfo>, MachineFault> {
        let new = self.folder().join(NEW_FOLDER);
        remove_folder(&new)?;
        fs::create_dir_all(&new).map_err(|e| file_fault("make the folder", &new, e))?;
        let Some((index, files)) = copy_state(live, &new, left, kept, &|| false)? else { return Ok(None) };
        self.remove(index)?;
        let folder = self.folder().join(index.to_string());
        fs::rename(&new, &folder).map_err(|e| file_fault("rename", &new, e))?;
        Ok(Some(SnapshotInfo { index, files, ..SnapshotInfo::default() }))
    }

    /// Checks that the disk has room for a snapshot's files of this size, in bytes, and that `left` bytes stay free.
    ///
    /// # Errors
    ///
    /// If it has not, or does not say.
    pub fn check_space(&self, bytes: u64, left: u64) -> Result<(), MachineFault> {
        check_space(&self.machine, bytes, left)
    }

    /// Completes a snapshot with its description.
    ///
    /// # Errors
    ///
    /// If the description cannot be written.
    pub fn complete(&self, info: &SnapshotInfo) -> Result<(), MachineFault> {
        let folder = self.folder().join(info.index.to_string());
        let path = folder.join(INFO_FILE);
        let new = folder.join("info.new");
        let write = || {
            fs::write(&new, info.encode_to_vec())?;
            File::open(&new)?.sync_all()?;
            fs::rename(&new, &path)
        };
        write().map_err(|e| file_fault("write", &path, e))?;
        sync_dir(&folder)?;
        sync_dir(&self.folder())?;
        // The rebuilt database works: it was just read from its beginning to its end.
        remove_folder(&self.machine.join(DAMAGED_FOLDER))
    }

    /// All complete snapshots, the oldest first.
    ///
    /// # Errors
    ///
    /// If the folder cannot be read.
    pub fn list(&self) -> Result<Vec<SnapshotInfo>, MachineFault> {
        let folder = self.folder();
        let entries = match fs::read_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(|e| file_fault("list", &folder, e))?,
        };
        let mut found = Vec::new();
        for entry in entries {
            let path = entry.map_err(|e| file_fault("list", &folder, e))?.path();
            let info = fs::read(path.join(INFO_FILE)).ok().and_then(|bytes| SnapshotInfo::decode(&*bytes).ok());
            found.extend(info);
        }
        found.sort_by_key(|info| info.index);
        Ok(found)
    }

    /// Removes the snapshot at this index.
    ///
    /// # Errors
    ///
    /// If its files cannot be removed.
    pub fn remove(&self, index: Index) -> Result<(), MachineFault> {
        let folder = self.folder().join(index.to_string());
        // After a crash in the middle, the rest must not look like a complete snapshot that is damaged.
        let info = folder.join(INFO_FILE);
        match fs::remove_file(&info) {
            Ok(()) => sync_dir(&folder)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(file_fault("remove", &info, error)),
        }
        remove_folder(&folder)
    }

    /// Removes all snapshots but these, also incomplete ones.
    ///
    /// # Errors
    ///
    /// If a file cannot be removed.
    pub fn keep_only(&self, kept: &[Index]) -> Result<(), MachineFault> {
        let folder = self.folder();
        let entries = fs::read_dir(&folder).map_err(|e| file_fault("list", &folder, e))?.flatten();
        let indexes = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        indexes.filter(|index| !kept.contains(index)).try_for_each(|index| self.remove(index))
    }

    /// The path of a snapshot's file; `None` if no snapshot can have a file of this name.
    #[must_use]
    pub fn file(&self, index: Index, name: &str) -> Option<PathBuf> {
        is_a_state(name).then(|| self.folder().join(index.to_string()).join(name))
    }

    /// Moves the machine's database and the snapshots after the index `trusted` out of the way, so that it is rebuilt without
    /// them.
    ///
    /// # Errors
    ///
    /// If a file cannot be moved or removed.
    pub fn set_data_aside(&self, trusted: Index) -> Result<(), MachineFault> {
        // The database comes last: a host that starts without it would rebuild it from any snapshot, and no longer be halted.
        self.list()?.iter().filter(|info| info.index > trusted).try_for_each(|info| self.set_aside(info.index))?;
        self.set_database_aside()
    }

    /// Moves the machine's database out of the way, so that it can be rebuilt. The first one is kept until the machine's next
    /// snapshot; others are removed.
    ///
    /// # Errors
    ///
    /// If a file cannot be moved or removed.
    pub fn set_database_aside(&self) -> Result<(), MachineFault> {
        let (database, damaged) = (self.machine.join(DATABASE_FILE), self.machine.join(DAMAGED_FOLDER));
        if damaged.join(DATABASE_FILE).exists() || !database.exists() {
            remove_database(&database)?;
            return sync_dir(&self.machine);
        }
        fs::create_dir_all(&damaged).map_err(|e| file_fault("make the folder", &damaged, e))?;
        // The database comes first: without its WAL it could be taken for an undamaged one.
        for suffix in ["", "-wal", "-shm"] {
            let from = with_suffix(&database, suffix);
            match fs::rename(&from, with_suffix(&damaged.join(DATABASE_FILE), suffix)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(file_fault("move", &from, error)),
                _ => {}
            }
        }
        sync_dir(&self.machine)
    }

    /// Gives a machine whose database is missing the state of a snapshot, so that a log that begins at `first_index` can bring
    /// it up to date. Uses the oldest one: if this replica differs from the others, it began to most probably after that.
    /// Returns the snapshot's index. `None` if the database exists and is not empty, or if no snapshot can be used: then the machine begins without
    /// data, and needs the log from its beginning or the state of another host.
    ///
    /// # Errors
    ///
    /// If a file cannot be written or removed.
    pub fn rebuild(&self, first_index: Index) -> Result<Option<Index>, MachineFault> {
        let database = self.machine.join(DATABASE_FILE);
        if !self.machine.exists() || self.has_database() {
            return Ok(None);
        }
        // An old WAL would be used for the new file.
        remove_database(&database)?;
        let Some(info) = self.usable(first_index)? else { return Ok(None) };
        self.install(&info)?;
        tracing::info!(index = info.index, "the missing database is rebuilt from a snapshot and the log");
        Ok(Some(info.index))
    }

    /// Whether the machine's database exists. SQLite would take an empty file for a new database.
    #[must_use]
    pub fn has_database(&self) -> bool {
        fs::metadata(self.machine.join(DATABASE_FILE)).is_ok_and(|file| file.len() > 0)
    }

    /// The oldest undamaged snapshot that a log that begins at `first_index` can follow. `None` if the log needs none.
    ///
    /// # Errors
    ///
    /// If the folder cannot be read.
    pub fn usable(&self, first_index: Index) -> Result<Option<SnapshotInfo>, MachineFault> {
        let mut usable = self.list()?.into_iter().filter(|info| first_index > 1 && info.index + 1 >= first_index);
        Ok(usable.find(|info| self.is_undamaged(info)))
    }

    /// Moves a snapshot that must not be used to the old database. Both are kept until the machine's next snapshot.
    ///
    /// # Errors
    ///
    /// If its folder cannot be moved.
    pub(crate) fn set_aside(&self, index: Index) -> Result<(), MachineFault> {
        let (from, damaged) = (self.folder().join(index.to_string()), self.machine.join(DAMAGED_FOLDER));
        let to = damaged.join(index.to_string());
        remove_folder(&to)?;
        fs::create_dir_all(&damaged).and_then(|()| fs::rename(&from, &to)).map_err(|e| file_fault("move", &from, e))?;
        sync_dir(&self.folder())
    }

    /// Whether all files of a snapshot can be read and are unchanged.
    #[must_use]
    pub fn is_undamaged(&self, info: &SnapshotInfo) -> bool {
        info.files.iter().all(|file| {
            let path = self.folder().join(info.index.to_string()).join(&file.name);
            let digest = file_digest(&path);
            let is_same = digest.as_ref().is_ok_and(|digest| digest[..] == file.sha256[..]);
            if !is_same {
                tracing::error!(file = %path.display(), error = ?digest.err(), "a snapshot is damaged, and is not used");
            }
            is_same
        })
    }

    /// Copies a snapshot to the place of the machine's state.
    fn install(&self, info: &SnapshotInfo) -> Result<(), MachineFault> {
        let new = self.machine.join(REBUILT_FOLDER);
        remove_folder(&new)?;
        fs::create_dir_all(&new).map_err(|e| file_fault("make the folder", &new, e))?;
        self.copy_to(info, &new)?;
        // The database comes last: without it, this begins again.
        for SnapshotFile { name, .. } in info.files.iter().rev() {
            let from = new.join(name);
            let moved = File::open(&from).and_then(|file| file.sync_all());
            moved
                .and_then(|()| fs::rename(&from, self.machine.join(name)))
                .map_err(|e| file_fault("rename", &from, e))?;
        }
        remove_folder(&new)?;
        sync_dir(&self.machine)
    }

    /// Copies a snapshot into the folder of another machine, which must exist.
    pub(crate) fn copy_to(&self, info: &SnapshotInfo, to: &Path) -> Result<(), MachineFault> {
        for SnapshotFile { name, .. } in &info.files {
            let from = self.folder().join(info.index.to_string()).join(name);
            fs::copy(&from, to.join(name)).map_err(|e| file_fault("copy", &from, e))?;
        }
        Ok(())
    }

    /// The path for a file of a snapshot that another host sends; `None` if no snapshot can have a file of this name.
    #[must_use]
    pub fn incoming(&self, name: &str) -> Option<PathBuf> {
        is_a_state(name).then(|| self.machine.join(INCOMING_FOLDER).join(name))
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

    /// Moves the complete files of a snapshot, given in the order of `info`, to where [`Machine::restore`] finds them. Checks
    /// that they are a state that `live` can continue with, and compiles its module, so that the restoration cannot fail
    /// because of them. Compares no digests.
    ///
    /// # Errors
    ///
    /// If they are not such a state. Then they are removed.
    pub fn accept(&self, live: &MachineReader, info: &SnapshotInfo, files: &[PathBuf]) -> Result<(), MachineFault> {
        // An earlier one stays while the machine is behind it: its restoration may be waiting for the machine's other work.
        let through = if defects::active(Defect::ArrivedSnapshotRemoved) { Index::MAX } else { live.applied_index() };
        clear_arrived(&self.machine, through)?;
        let folder = self.machine.join(ARRIVED_FOLDER).join(info.index.to_string());
        fs::create_dir_all(&folder).map_err(|e| file_fault("make the folder", &folder, e))?;
        for (SnapshotFile { name, .. }, from) in info.files.iter().zip(files) {
            fs::rename(from, folder.join(name)).map_err(|e| file_fault("rename", from, e))?;
        }
        let check = || {
            let database = checked(&folder.join(DATABASE_FILE), info.index)?;
            live.check(&database)?;
            database.close()
        };
        on_large_stack(check).inspect_err(|_| drop(remove_folder(&folder)))
    }
}

/// What a copy of the state does about a kept state that is damaged or missing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DamagedKept {
    Fail,
    /// The copy cannot be rolled back to that state.
    GiveUp,
}

/// Copies the state as of the newest applied entry into the folder `to`, which must be empty, while entries are applied. At
/// least `left` bytes of the disk stay free.
/// Returns its index and its files, synced; `None` if it must be tried again, because a rollback removed a kept state
/// meanwhile, or the machine's database is to be replaced, and if it was stopped.
pub(crate) fn copy_state(
    live: &MachineReader,
    to: &Path,
    left: u64,
    if_damaged: DamagedKept,
    stop: &dyn Fn() -> bool,
) -> Result<Option<(Index, Vec<SnapshotFile>)>, MachineFault> {
    let copied = live.read(|database, meta| {
        let pragma = |name| database.host().pragma_query_value(None, name, |row| row.get::<_, i64>(0));
        let bytes = pragma("page_count").and_then(|pages| Ok(pages.saturating_mul(pragma("page_size")?)));
        let bytes = bytes.map_err(|e| fault("cannot ask for the size of the database", e))?;
        check_space(to, bytes.unsigned_abs(), left)?;
        let stop = &|| live.is_in_the_way() || stop();
        let options = CopyOptions {
            purpose: "a snapshot",
            pages_per_step: PAGES_PER_STEP,
            pause: Duration::ZERO,
            in_background: true,
            stop,
        };
        let copied = copy(database, &to.join(DATABASE_FILE), &options)?;
        Ok(copied.then_some((meta.applied, activations::kept(database.host())?)))
    });
    let Some((index, kept_at)) = copied? else { return Ok(None) };
    if !link_kept(live, to, &kept_at, if_damaged)? {
        return Ok(None);
    }
    Ok(Some((index, all_described(to, &kept_at)?)))
}

/// Syncs and describes the database in `folder`, and its kept states.
pub(super) fn all_described(folder: &Path, kept_at: &[Index]) -> Result<Vec<SnapshotFile>, MachineFault> {
    let names = [DATABASE_FILE.to_owned()].into_iter().chain(kept_at.iter().map(|at| kept::name(*at)));
    let files = names.map(|name| described(folder, &name)).collect::<Result<_, _>>()?;
    sync_dir(folder).map(|()| files)
}

/// Links the machine's kept states of these activations into the folder `to`. Returns false if a rollback has removed one.
pub(super) fn link_kept(
    live: &MachineReader,
    to: &Path,
    kept_at: &[Index],
    if_damaged: DamagedKept,
) -> Result<bool, MachineFault> {
    for &at in kept_at {
        let from = kept::path(live.folder().unwrap_or(to), at);
        let linked = match fs::hard_link(&from, kept::path(to, at)) {
            // The new digest would hide damage from the hosts that get the copy.
            Ok(()) => kept::check(to, at),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_fault("link", &from, error)),
            Err(_) if !live.read(|database, _| activations::kept(database.host()))?.contains(&at) => return Ok(false),
            Err(_) => Err(kept::damaged(&from, "it is missing")),
        };
        match linked {
            Err(fault) if fault.kind == FaultKind::Damaged && if_damaged == DamagedKept::GiveUp => {
                tracing::error!(error = %chain(&fault), "the state is copied without it, and cannot be rolled back to it");
                kept::mark_lost(to, at)?;
            }
            linked => linked?,
        }
    }
    Ok(true)
}

pub(crate) fn check_space(folder: &Path, bytes: u64, left: u64) -> Result<(), MachineFault> {
    let free = free_bytes(folder).map_err(|e| file_fault("find the free space for", folder, e))?;
    let needed = bytes.saturating_add(left);
    if free >= needed {
        return Ok(());
    }
    let (needed, free) = (needed >> 20, free >> 20);
    Err(MachineFault::new(format!("a snapshot needs {needed} MiB of free disk space, and there are {free}: free some")))
}

/// Removes the snapshots of other hosts up to the index `through`.
pub(super) fn clear_arrived(dir: &Path, through: Index) -> Result<(), MachineFault> {
    let Ok(entries) = fs::read_dir(dir.join(ARRIVED_FOLDER)) else { return Ok(()) };
    for entry in entries.flatten() {
        if entry.file_name().to_str().and_then(|name| name.parse().ok()).is_some_and(|at: Index| at <= through) {
            remove_folder(&entry.path())?;
        }
    }
    Ok(())
}

/// Moves the files of a snapshot that has arrived: the database to `database`, the kept states to their places in `dir`.
pub(super) fn move_arrived(dir: &Path, info: &SnapshotInfo, database: &Path) -> Result<(), MachineFault> {
    let arrived = dir.join(ARRIVED_FOLDER).join(info.index.to_string());
    for SnapshotFile { name, .. } in info.files.iter().filter(|file| is_a_state(&file.name)) {
        let from = arrived.join(name);
        let to = if name == DATABASE_FILE { database.to_owned() } else { dir.join(name) };
        fs::rename(&from, &to).map_err(|e| file_fault("rename", &from, e))?;
    }
    clear_arrived(dir, info.index)?;
    sync_dir(dir)
}

/// Opens the database of a snapshot, and checks that it is a machine's state at this index.
pub(super) fn checked(path: &Path, index: Index) -> Result<Database, MachineFault> {
    let refused = || MachineFault::new(format!("the snapshot at index {index} is refused: it is not a valid snapshot"));
    let bytes = fs::metadata(path).map_err(|e| file_fault("read the size of", path, e))?.len();
    // With its journal in memory, so that it leaves no other file.
    let database = Database::open_aside(path).map_err(|e| refused().caused_by(e))?;
    schema::check(&database, bytes)
        .map_err(|e| refused().caused_by(e))?
        .map_err(|unsound| refused().caused_by(unsound))?;
    let applied = schema::read_meta(database.host())?.applied;
    if applied != index {
        return Err(refused().caused_by(format!("the database in it is at index {applied}")));
    }
    Ok(database)
}

/// The SHA-256 of a file.
///
/// # Errors
///
/// If the file cannot be read.
pub fn file_digest(path: &Path) -> Result<[u8; 32], MachineFault> {
    digest_in_steps(path, || {})
}

/// The SHA-256 of a file. Calls `pause` between the steps.
fn digest_in_steps(path: &Path, mut pause: impl FnMut()) -> Result<[u8; 32], MachineFault> {
    let mut digest = || {
        let (mut file, mut hasher, mut buffer) = (File::open(path)?, Sha256::new(), vec![0; DIGEST_STEP_BYTES]);
        loop {
            match file.read(&mut buffer)? {
                0 => return io::Result::Ok(hasher.finalize().into()),
                read => hasher.update(buffer.get(..read).unwrap_or_default()),
            }
            pause();
        }
    };
    digest().map_err(|e| file_fault("read", path, e))
}

/// Syncs and describes a file.
fn described(folder: &Path, name: &str) -> Result<SnapshotFile, MachineFault> {
    let path = folder.join(name);
    let size = || {
        let file = File::open(&path)?;
        file.sync_all()?;
        io::Result::Ok(file.metadata()?.len())
    };
    let bytes = size().map_err(|e| file_fault("sync", &path, e))?;
    let mut background = Background::begin();
    let sha256 = Bytes::copy_from_slice(&digest_in_steps(&path, || background.pause())?);
    Ok(SnapshotFile { name: name.to_owned(), bytes, sha256 })
}

/// Whether a snapshot may have a file of this name. Other hosts choose the names.
pub(super) fn is_a_state(name: &str) -> bool {
    name == DATABASE_FILE || kept::index_of(name).is_some()
}

fn remove_folder(path: &Path) -> Result<(), MachineFault> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_fault("remove", path, error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_no_longer_listed_once_one_of_its_files_is_removed() {
        let machine = tempfile::tempdir().unwrap();
        let snapshots = SnapshotFolder::of(machine.path());
        // The order in which a folder's files are removed depends on the file system, and on their names.
        for index in 1..=5 {
            let folder = snapshots.folder().join(index.to_string());
            fs::create_dir_all(&folder).unwrap();
            let create = |at| fs::write(kept::path(&folder, index * 10_000 + at), "").unwrap();
            (0..1_000).for_each(create);
            snapshots.complete(&SnapshotInfo { index, ..SnapshotInfo::default() }).unwrap();
            (1_000..2_000).for_each(create);
            std::thread::scope(|scope| {
                let removal = scope.spawn(|| snapshots.keep_only(&[]).unwrap());
                while !removal.is_finished() {
                    let files = fs::read_dir(&folder).map_or(0, Iterator::count);
                    assert!(files == 2_001 || snapshots.list().unwrap().is_empty(), "listed with {files} files");
                }
            });
            assert!(!folder.exists());
        }
    }

    #[test]
    fn the_database_stays_until_all_untrusted_snapshots_are_set_aside() {
        let machine = tempfile::tempdir().unwrap();
        let snapshots = SnapshotFolder::of(machine.path());
        fs::write(machine.path().join(DATABASE_FILE), "halted").unwrap();
        for index in [10, 20, 30] {
            fs::create_dir_all(snapshots.folder().join(index.to_string())).unwrap();
            snapshots.complete(&SnapshotInfo { index, ..SnapshotInfo::default() }).unwrap();
        }
        // A file in the place of the last snapshot's folder interrupts the work.
        let obstacle = machine.path().join(DAMAGED_FOLDER).join("30");
        fs::create_dir(machine.path().join(DAMAGED_FOLDER)).and_then(|()| fs::write(&obstacle, "")).unwrap();
        snapshots.set_data_aside(10).unwrap_err();
        assert!(snapshots.has_database(), "the next start would rebuild it from an untrusted snapshot");

        fs::remove_file(&obstacle).unwrap();
        snapshots.set_data_aside(10).unwrap();
        let left: Vec<Index> = snapshots.list().unwrap().iter().map(|info| info.index).collect();
        assert_eq!((snapshots.has_database(), left), (false, vec![10]));
    }
}
