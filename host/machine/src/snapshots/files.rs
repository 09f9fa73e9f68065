//! Snapshots as files. A machine's folder has a folder `snapshots`, and in it one for each snapshot, named after its
//! index:
//!
//! | file | what |
//! |---|---|
//! | `machine.state` | the database, as a [state](telegraft_states::State). Below feature level 12, `machine.db` is all of it |
//! | `kept-N.*` | a [state that is kept](kept_files) for a rollback, shared with the machine by a hard link |
//! | `info` | a [`SnapshotInfo`]: written last and removed first, so a snapshot without it is incomplete |
//!
//! That description names the files as [another host gets them](super::arrival): all states together are one, a
//! [`Bundle`]. Raft messages do not carry them: their snapshot has only the [`SnapshotInfo`]
//! ([`encode_snapshot_info`]).

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::{Bytes, BytesMut};
use prost::Message;
use sha2::{Digest as _, Sha256};
use telegraft_ports::{FaultKind, MachineFault, chain};
use telegraft_proto::internal::{SnapshotFile, SnapshotInfo};
use telegraft_raft::Index;
use telegraft_sqlite::{
    BackgroundWork, Database,
    files::{file_fault, sync_dir},
};
use telegraft_states::{Bundle, EXTENSION, FileImage, Image, IoThrottle, PinnedCommit, State, Store, check_space};

use super::damaged_folder::{self, DAMAGED_FOLDER};
use crate::state::{
    kept_files,
    schema::{self, DATABASE_FILE},
};

/// The name under which a snapshot's states are sent. The label of its database is 0, and that of a kept state is its
/// index.
pub const BUNDLE: &str = "states";
/// The beginning of a Raft snapshot's data if the state is in files.
const FILES_MAGIC: &[u8; 8] = b"TGFILES1";

/// Folder of a machine's snapshots, in the machine's folder.
const SNAPSHOTS_FOLDER: &str = "snapshots";
/// Folder for the copy of a snapshot that replaces a missing database.
const REBUILT_FOLDER: &str = "rebuilt";
/// File that describes a snapshot.
const INFO_FILE: &str = "info";

/// Bytes of a file that are added to its digest at a time.
const DIGEST_STEP_BYTES: usize = 256 << 10;

/// The data of a Raft snapshot whose state is in these files.
#[must_use]
pub fn encode_snapshot_info(info: &SnapshotInfo) -> Bytes {
    let mut data = BytesMut::from(&FILES_MAGIC[..]);
    data.extend_from_slice(&info.encode_to_vec());
    data.freeze()
}

/// The files that a Raft snapshot's data describes; `None` for other data, such as the directory's state.
#[must_use]
pub fn decode_snapshot_info(data: &Bytes) -> Option<SnapshotInfo> {
    SnapshotInfo::decode(data.strip_prefix(FILES_MAGIC)?).ok()
}

/// The snapshots of one machine on this host. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SnapshotFolder {
    pub(super) machine: PathBuf,
    store: Arc<Store>,
    /// The disk space that a rebuild must leave free, in bytes.
    reserve_bytes: u64,
}

impl SnapshotFolder {
    /// The snapshots of the machine in the folder `machine`.
    #[must_use]
    pub fn new(machine: &Path) -> SnapshotFolder {
        SnapshotFolder { machine: machine.to_owned(), store: Store::for_machine(machine), reserve_bytes: 0 }
    }

    /// The same snapshots, whose [rebuild](Self::rebuild) leaves so much disk space free for the log.
    #[must_use]
    pub fn with_reserve(self, reserve_bytes: u64) -> SnapshotFolder {
        SnapshotFolder { reserve_bytes, ..self }
    }

    pub(super) fn folder(&self) -> PathBuf {
        self.machine.join(SNAPSHOTS_FOLDER)
    }

    /// The folder of the snapshot at this index.
    pub(super) fn folder_at(&self, index: Index) -> PathBuf {
        self.folder().join(index.to_string())
    }

    /// The chunks of the machine's snapshots and kept states.
    #[must_use]
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Checks that the disk has room for a snapshot's files of this size, in bytes, and that `reserve_bytes` stay free.
    ///
    /// # Errors
    ///
    /// If it has not, or does not say.
    pub fn check_space(&self, bytes: u64, reserve_bytes: u64) -> Result<(), MachineFault> {
        check_space(&self.machine, bytes, reserve_bytes)
    }

    /// Completes a snapshot with its description.
    ///
    /// # Errors
    ///
    /// If the description cannot be written.
    pub fn complete(&self, info: &SnapshotInfo) -> Result<(), MachineFault> {
        let folder = self.folder_at(info.index);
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
        // The data that a rebuild has set aside is no longer needed. The rebuilt database works, because its first
        // snapshot has read all of it.
        remove_folder(&self.machine.join(DAMAGED_FOLDER)).inspect(|()| self.store.note_garbage())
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
        let mut snapshots = Vec::new();
        for entry in entries {
            let path = entry.map_err(|e| file_fault("list", &folder, e))?.path();
            let info = fs::read(path.join(INFO_FILE)).ok().and_then(|bytes| SnapshotInfo::decode(&*bytes).ok());
            snapshots.extend(info);
        }
        snapshots.sort_by_key(|info| info.index);
        Ok(snapshots)
    }

    /// Removes the snapshot at this index.
    ///
    /// # Errors
    ///
    /// If its files cannot be removed.
    pub fn remove(&self, index: Index) -> Result<(), MachineFault> {
        let folder = self.folder_at(index);
        // After a crash in the middle, the rest must not look like a complete snapshot that is damaged.
        let info = folder.join(INFO_FILE);
        match fs::remove_file(&info) {
            Ok(()) => sync_dir(&folder)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(file_fault("remove", &info, error)),
        }
        remove_folder(&folder).inspect(|()| self.store.note_garbage())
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

    /// The file of a snapshot that has its database, or the list of that.
    #[must_use]
    pub fn database_file(&self, index: Index) -> PathBuf {
        kept_files::in_either_form(self.folder_at(index).join(DATABASE_FILE))
    }

    /// When a snapshot was completed.
    #[must_use]
    pub fn taken_at(&self, index: Index) -> Option<SystemTime> {
        self.folder_at(index).join(INFO_FILE).metadata().ok()?.modified().ok()
    }

    /// Opens one of the files that a snapshot's description names. It can be read even after the snapshot is removed.
    ///
    /// # Errors
    ///
    /// If there is no such file.
    pub fn open(&self, index: Index, name: &str) -> Result<Arc<dyn Image>, MachineFault> {
        match name {
            BUNDLE => Ok(Arc::new(Bundle::new(&self.states_in(&self.folder_at(index))?))),
            name if is_database_name(name) => Ok(Arc::new(FileImage::open(&self.folder_at(index).join(name))?)),
            _ => Err(MachineFault::new("no snapshot has a file of this name")),
        }
    }

    /// The states in a snapshot's folder, with their labels.
    pub(super) fn states_in(&self, folder: &Path) -> Result<Vec<(Index, Arc<State>)>, MachineFault> {
        let database = (0, kept_files::in_either_form(folder.join(DATABASE_FILE)));
        let lists = [database]
            .into_iter()
            .chain(kept_files::complete_in(folder)?)
            .filter(|(_, path)| kept_files::is_list(path));
        lists.map(|(label, path)| Ok((label, self.store.open(&path)?))).collect()
    }

    /// Moves the machine's database and the snapshots after the index `trusted` out of the way, so that it is rebuilt
    /// without them.
    ///
    /// # Errors
    ///
    /// If a file cannot be moved or removed.
    pub fn set_data_aside(&self, trusted: Index) -> Result<(), MachineFault> {
        // The database comes last: a host that starts without it would rebuild it from any snapshot, and no longer be
        // halted.
        self.list()?.iter().filter(|info| info.index > trusted).try_for_each(|info| self.set_aside(info.index))?;
        self.set_database_aside()
    }

    /// Moves the machine's database out of the way, so that it can be rebuilt. It stays a source of chunks until the
    /// machine's next snapshot.
    ///
    /// # Errors
    ///
    /// If a file cannot be moved or removed.
    pub fn set_database_aside(&self) -> Result<(), MachineFault> {
        damaged_folder::move_database(&self.machine, &self.store)
    }

    /// Undoes the rebuilds of a machine that no replica has any more, and whose log begins at `first_index`. Takes back
    /// the newest database that was set aside, and the snapshots, in case that database is damaged. The machine must be
    /// closed.
    ///
    /// # Errors
    ///
    /// If a file cannot be moved or removed.
    pub fn take_back_data(&self, first_index: Index) -> Result<(), MachineFault> {
        self.set_database_aside()?;
        let folder = self.folder();
        for (index, from) in damaged_folder::snapshots(&self.machine) {
            let to = self.folder_at(index);
            remove_folder(&to)?;
            let moved =
                fs::create_dir_all(&folder).and_then(|()| self.store.while_moving_lists(|| fs::rename(&from, &to)));
            moved.map_err(|e| file_fault("move", &from, e))?;
            sync_dir(&folder)?;
        }
        let Some(newest) = damaged_folder::newest_database(&self.machine, first_index) else { return Ok(()) };
        tracing::warn!(folder = %newest.display(), "no replica has the machine's data, so the old database is taken back");
        damaged_folder::move_database_back(&self.machine, &newest, &self.store)
    }

    /// Gives a machine whose database is missing or empty the state of a snapshot, so that a log that begins at
    /// `first_index` can bring it up to date. First mends the snapshots, and then uses the oldest usable one: if this
    /// replica differs from the others, the difference most likely began after that snapshot.
    ///
    /// Returns the snapshot's index. `None` if the machine has a database, or if no snapshot can be used. In the second
    /// case the machine begins without data, and needs the log from its beginning or the state of another host.
    ///
    /// # Errors
    ///
    /// If a file cannot be written or removed.
    pub fn rebuild(&self, first_index: Index) -> Result<Option<Index>, MachineFault> {
        if !self.machine.exists() || self.has_database() {
            return Ok(None);
        }
        // A leftover WAL is moved away, because SQLite would apply it to the new file.
        self.set_database_aside()?;
        // The space is checked before the snapshots are read, because the host repeats a failed rebuild every few
        // seconds.
        if let Some(needed_bytes) = self.space_needed_for_rebuild(first_index)? {
            let message = format!(
                "rebuilding the machine's data needs {} MiB of free disk space. Nothing is lost: make room, and the rebuild \
                 continues by itself; see docs/operating/repair/full-disk.md",
                needed_bytes.div_ceil(1 << 20)
            );
            return Err(MachineFault::new(message).with_kind(FaultKind::NoSpace));
        }
        self.mend(None)?;
        // Applying the log again brings back old pages, whose chunks may be the damaged ones.
        self.store.stop_sharing_chunks()?;
        let Some(info) = self.oldest_usable(first_index)? else { return Ok(None) };
        self.install(&info)?;
        damaged_folder::remove_surplus(&self.machine)?;
        tracing::info!(index = info.index, "the missing database is rebuilt from a snapshot and the log");
        Ok(Some(info.index))
    }

    /// The free disk space that a rebuild needs, in bytes, if the disk has less. Reads none of the snapshots' data.
    ///
    /// # Errors
    ///
    /// If the snapshots cannot be listed, or the disk does not say what is free.
    pub fn space_needed_for_rebuild(&self, first_index: Index) -> Result<Option<u64>, MachineFault> {
        let snapshots = self.list()?.into_iter().filter(|info| first_index > 1 && info.index + 1 >= first_index);
        let Some(database_bytes) = snapshots.map(|info| info.database_bytes).min() else { return Ok(None) };
        match self.check_space(database_bytes, self.reserve_bytes) {
            Err(fault) if fault.kind == FaultKind::NoSpace => {
                Ok(Some(database_bytes.saturating_add(self.reserve_bytes)))
            }
            checked => checked.map(|()| None),
        }
    }

    /// How long ago a rebuild has last set files aside; `None` if there are none. The next snapshot removes them.
    #[must_use]
    pub fn age_of_replaced_data(&self) -> Option<Duration> {
        let changed_at = fs::metadata(self.machine.join(DAMAGED_FOLDER)).ok()?.modified().ok()?;
        Some(changed_at.elapsed().unwrap_or_default())
    }

    /// Mends the chunks of all snapshots from whatever has a sound copy: the `live` database, those that were set
    /// aside, and the other snapshots and kept states. What remains damaged is found when a snapshot is
    /// [chosen](SnapshotFolder::oldest_usable).
    pub(super) fn mend(&self, live: Option<&PinnedCommit>) -> Result<(), MachineFault> {
        let snapshots = self.list()?;
        let states: Vec<_> = snapshots.iter().flat_map(|info| self.states_of(info).unwrap_or_default()).collect();
        if states.is_empty() {
            return Ok(());
        }
        let folder = self.machine.display();
        let databases = damaged_folder::closed_databases(&self.machine, &self.folder());
        match self.store.scrub_with(&states, live, &databases, 0..usize::MAX, &mut IoThrottle::unthrottled()) {
            Ok(checked) if checked.mended == 0 => {}
            Ok(checked) => {
                tracing::error!(%folder, mended = checked.mended, "chunks of snapshots were damaged: check this disk");
            }
            // Another snapshot, or another host, may still have the data.
            Err(fault) => {
                tracing::error!(%folder, error = %chain(&fault), "the check of the snapshots has met a fault")
            }
        }
        Ok(())
    }

    /// Whether the machine's database exists. SQLite would take an empty file for a new database.
    #[must_use]
    pub fn has_database(&self) -> bool {
        fs::metadata(self.machine.join(DATABASE_FILE)).is_ok_and(|file| file.len() > 0)
    }

    /// The oldest undamaged snapshot from which a log that begins at `first_index` can continue. `None` if there is
    /// none, or if the log is complete and needs none.
    ///
    /// # Errors
    ///
    /// If the folder cannot be read.
    pub fn oldest_usable(&self, first_index: Index) -> Result<Option<SnapshotInfo>, MachineFault> {
        let mut usable = self.list()?.into_iter().filter(|info| first_index > 1 && info.index + 1 >= first_index);
        Ok(usable.find(|info| self.is_undamaged(info)))
    }

    /// Moves a snapshot that must not be used to the old database. Both are kept until the machine's next snapshot.
    ///
    /// # Errors
    ///
    /// If its folder cannot be moved.
    pub(crate) fn set_aside(&self, index: Index) -> Result<(), MachineFault> {
        let from = self.folder_at(index);
        let damaged = self.machine.join(DAMAGED_FOLDER);
        let to = damaged.join(index.to_string());
        remove_folder(&to)?;
        let moved =
            fs::create_dir_all(&damaged).and_then(|()| self.store.while_moving_lists(|| fs::rename(&from, &to)));
        moved.map_err(|e| file_fault("move", &from, e))?;
        sync_dir(&self.folder())
    }

    /// Whether all of a snapshot can be read and is unchanged.
    #[must_use]
    pub fn is_undamaged(&self, info: &SnapshotInfo) -> bool {
        self.check_files(info, |states| {
            Ok(self.store.scrub(states, None, 0..usize::MAX, &mut IoThrottle::unthrottled())?.damaged.is_empty())
        })
    }

    /// The same, without the chunks of its states. Each of these is checked when it is read.
    #[must_use]
    pub fn can_be_opened(&self, info: &SnapshotInfo) -> bool {
        self.check_files(info, |_| Ok(true))
    }

    /// Whether all files of a snapshot are sound: its whole databases have their digests, and its states pass `check`.
    /// Logs the first file that is not.
    fn check_files(&self, info: &SnapshotInfo, check: impl Fn(&[Arc<State>]) -> Result<bool, MachineFault>) -> bool {
        let folder = self.folder_at(info.index);
        info.files.iter().all(|file| {
            let is_same = match &*file.name {
                BUNDLE => self.states_of(info).and_then(|states| check(&states)),
                name => file_digest(&folder.join(name)).map(|digest| digest == *file.sha256),
            };
            if !matches!(is_same, Ok(true)) {
                let error = is_same.as_ref().err().map(|fault| chain(fault));
                tracing::error!(folder = %folder.display(), file = file.name, error, "a snapshot is damaged, and is not used");
            }
            matches!(is_same, Ok(true))
        })
    }

    /// The states of a complete snapshot, if they are those that it was taken with.
    pub(super) fn states_of(&self, info: &SnapshotInfo) -> Result<Vec<Arc<State>>, MachineFault> {
        let Some(file) = info.files.iter().find(|file| file.name == BUNDLE) else { return Ok(Vec::new()) };
        let states = self.states_in(&self.folder_at(info.index))?;
        if Bundle::describe(&states).0 != *file.sha256 {
            return Err(MachineFault::new("one of a snapshot's states is missing").with_kind(FaultKind::Damaged));
        }
        Ok(states.into_iter().map(|(_, state)| state).collect())
    }

    /// Copies a snapshot to the place of the machine's state.
    fn install(&self, info: &SnapshotInfo) -> Result<(), MachineFault> {
        let from = self.folder_at(info.index);
        let new = self.machine.join(REBUILT_FOLDER);
        remove_folder(&new)?;
        fs::create_dir_all(&new).map_err(|e| file_fault("make the folder", &new, e))?;
        for (_, file) in kept_files::complete_in(&from)? {
            kept_files::move_to(&self.store, &self.link(&file, &new)?, &self.machine)?;
        }
        if state_list_path(&from, 0).exists() {
            self.store.continue_from(&self.link(&state_list_path(&from, 0), &new)?)?;
        }
        remove_folder(&new)?;
        // The database comes last. After a crash before that, it is still missing, so the rebuild begins again.
        sync_dir(&self.machine)?;
        let database = kept_files::open(&self.store, &from.join(DATABASE_FILE))?;
        let mut effort = IoThrottle::unthrottled().with_disk_reserve(self.reserve_bytes);
        FileImage::write(&*database, &self.machine.join(DATABASE_FILE), &mut effort)
    }

    /// Links a state into another folder, and returns its path there.
    pub(super) fn link(&self, file: &Path, folder: &Path) -> Result<PathBuf, MachineFault> {
        let to = folder.join(file.file_name().unwrap_or_default());
        match self.store.while_moving_lists(|| fs::hard_link(file, &to)) {
            Ok(()) => Ok(to),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(kept_files::damaged(file, "it is missing")),
            Err(error) => Err(file_fault("link", file, error)),
        }
    }
}

/// The path of the list with a label, in a snapshot's folder.
pub(super) fn state_list_path(folder: &Path, label: Index) -> PathBuf {
    let plain = if label == 0 { folder.join(DATABASE_FILE) } else { kept_files::path(folder, label) };
    plain.with_extension(EXTENSION)
}

/// Syncs and describes the whole databases in `folder`: the machine's, and these kept states.
pub(super) fn sync_and_describe_all(folder: &Path, kept_at: &[Index]) -> Result<Vec<SnapshotFile>, MachineFault> {
    let names = [DATABASE_FILE.to_owned()].into_iter().chain(kept_at.iter().map(|at| kept_files::name(*at)));
    let names = names.filter(|name| !folder.join(name).with_extension(EXTENSION).exists());
    let files = names.map(|name| sync_and_describe(folder, &name)).collect::<Result<_, _>>()?;
    sync_dir(folder).map(|()| files)
}

/// Opens the database of a snapshot, and checks that it is a machine's state at this index.
pub(super) fn open_checked(path: &Path, index: Index) -> Result<Database, MachineFault> {
    let refused = || MachineFault::new(format!("the snapshot at index {index} is refused: it is not a valid snapshot"));
    let bytes = fs::metadata(path).map_err(|e| file_fault("read the size of", path, e))?.len();
    // With its journal in memory, so that it leaves no other file.
    let database = Database::open_replacement(path).map_err(|e| refused().caused_by(e))?;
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
pub(super) fn file_digest(path: &Path) -> Result<[u8; 32], MachineFault> {
    digest_in_steps(path, || {})
}

/// The SHA-256 of a file. Calls `pause` between the steps.
fn digest_in_steps(path: &Path, mut pause: impl FnMut()) -> Result<[u8; 32], MachineFault> {
    let mut digest = || {
        let mut file = File::open(path)?;
        let mut hasher = Sha256::new();
        let mut buffer = vec![0; DIGEST_STEP_BYTES];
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
fn sync_and_describe(folder: &Path, name: &str) -> Result<SnapshotFile, MachineFault> {
    let path = folder.join(name);
    let size = || {
        let file = File::open(&path)?;
        file.sync_all()?;
        io::Result::Ok(file.metadata()?.len())
    };
    let bytes = size().map_err(|e| file_fault("sync", &path, e))?;
    let mut background = BackgroundWork::begin();
    let sha256 = Bytes::copy_from_slice(&digest_in_steps(&path, || background.pause())?);
    Ok(SnapshotFile { name: name.to_owned(), bytes, sha256 })
}

/// Whether a snapshot or a backup may have a whole database of this name. The names come from other hosts and become
/// paths, so no others are accepted.
pub(super) fn is_database_name(name: &str) -> bool {
    name == DATABASE_FILE || kept_files::index_of(name).is_some()
}

pub(super) fn remove_folder(path: &Path) -> Result<(), MachineFault> {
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
        let snapshots = SnapshotFolder::new(machine.path());
        // The order in which a folder's files are removed depends on the file system, and on their names.
        for index in 1..=5 {
            let folder = snapshots.folder().join(index.to_string());
            fs::create_dir_all(&folder).unwrap();
            let create = |at| fs::write(kept_files::path(&folder, index * 10_000 + at), "").unwrap();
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
        let snapshots = SnapshotFolder::new(machine.path());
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
