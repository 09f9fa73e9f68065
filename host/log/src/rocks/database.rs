//! Opens the database, and verifies everything that does not belong to one group: that the folder contains a log and
//! nothing else, that its write-ahead files are undamaged, and that the format's version is right.
//!
//! If RocksDB finds a damaged block while it merges tables, it refuses all later writes, of every group. The writer
//! then has the database opened again without merges ([`Database::reopen_without_merges`]). The block stays where it
//! is, so each read that needs it still fails.

use std::{
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
};

use parking_lot::{RwLock, RwLockReadGuard};
use rocksdb::{ColumnFamily, ColumnFamilyDescriptor, DB, ErrorKind, IteratorMode, WriteOptions};

use super::{
    Options,
    options::{self, TableMerging},
    synced::SyncRecorder,
    torn::{self, TornEnd},
};
use crate::{
    OpenError,
    codec::{self, FORMAT_KEY, FORMAT_VERSION, STATE_FAMILY, StateRecord},
};

/// Name of a file that is locked while the log is open. RocksDB takes its own lock only after its files were checked
/// here.
const LOCK_FILE: &str = "telegraft.lock";

/// The database that the logs of all groups share.
pub(super) struct Database {
    /// Locked for writing only while the writer opens the database again. `None` if that has failed.
    db: RwLock<Option<DB>>,
    /// The options with which the database was opened, for opening it again.
    sizes: Options,
    /// The database's folder, for messages.
    pub(super) path: PathBuf,
    /// Tells other processes that the database is open. Released last.
    _lock: File,
}

/// Keeps the database open. A thread must hold at most one, and must not wait for the writer meanwhile.
pub(super) struct DatabaseGuard<'a>(RwLockReadGuard<'a, Option<DB>>);

/// The error of every use of a database that could not be opened again.
const CLOSED: &str = "the database was closed because it is damaged";

impl DatabaseGuard<'_> {
    pub(super) fn db(&self) -> Result<&DB, &'static str> {
        self.0.as_ref().ok_or(CLOSED)
    }

    /// The database and its column family `state`, with everything except entries.
    pub(super) fn with_state(&self) -> Result<(&DB, &ColumnFamily), &'static str> {
        let db = self.db()?;
        Ok((db, db.cf_handle(STATE_FAMILY).ok_or("the column family 'state' is missing")?))
    }
}

impl Database {
    /// Opens or creates the database in a folder, and verifies everything that does not belong to one group.
    pub(super) fn open(path: &Path, options: &Options) -> Result<Self, OpenError> {
        let database = Self::open_any_format(path, options)?;
        database.check_format().map(|()| database)
    }

    /// Like [`Self::open`], without the check of the format.
    pub(super) fn open_any_format(path: &Path, options: &Options) -> Result<Self, OpenError> {
        let exists = prepare_folder(path)?;
        let lock = lock_folder(path)?;
        let db = open_database(path, options, exists, TableMerging::Automatic)?;
        let is_new = db.latest_sequence_number() == 0;
        let database = Self { db: RwLock::new(Some(db)), sizes: *options, path: path.into(), _lock: lock };
        if is_new {
            database.write_format_record()?;
        }
        Ok(database)
    }

    /// Begins to record how far the log is synced. Must be called after each opening, before the first write.
    pub(super) fn start_recording_syncs(&self) -> Result<SyncRecorder, OpenError> {
        SyncRecorder::begin(&self.path).map_err(io_error(&self.path, "recording how far it is synced"))
    }

    /// Closes the database, and opens it with the checks of a start. Readers wait meanwhile. All earlier writes must be
    /// durable.
    pub(super) fn reopen_without_merges(&self) -> Result<(), OpenError> {
        let mut db = self.db.write();
        *db = None;
        let exists = true;
        *db = Some(open_database(&self.path, &self.sizes, exists, TableMerging::Never)?);
        drop(db);
        self.check_format()
    }

    pub(super) fn lock_shared(&self) -> DatabaseGuard<'_> {
        DatabaseGuard(self.db.read())
    }

    /// A number that RocksDB reports. Does not wait: `None` while the database is opened again.
    pub(super) fn property(&self, name: &str) -> Option<u64> {
        self.db.try_read()?.as_ref()?.property_int_value(name).ok()?
    }

    /// Reads a record of the column family `state`.
    pub(super) fn read_record(&self, key: &[u8]) -> Result<Option<Vec<u8>>, OpenError> {
        let held = self.lock_shared();
        let (db, family) = held.with_state().map_err(|what| OpenError::corrupt(&self.path, what))?;
        db.get_cf(family, key).map_err(store_error(&self.path))
    }

    /// The groups that have records, in order. No group has entries without records.
    pub(super) fn groups(&self) -> Result<Vec<u64>, OpenError> {
        let held = self.lock_shared();
        let (db, family) = held.with_state().map_err(|what| OpenError::corrupt(&self.path, what))?;
        let mut groups = Vec::new();
        for record in db.iterator_cf(family, IteratorMode::Start) {
            let (key, _) = record.map_err(store_error(&self.path))?;
            groups.extend(StateRecord::group_of_key(&key));
        }
        groups.dedup();
        Ok(groups)
    }

    /// Writes the format record of a new database directly into a table file. So a database that has this record cannot
    /// look new, whatever happens to the write-ahead file later.
    pub(super) fn write_format_record(&self) -> Result<(), OpenError> {
        let held = self.lock_shared();
        let (db, family) = held.with_state().map_err(|what| OpenError::corrupt(&self.path, what))?;
        let mut synced = WriteOptions::default();
        synced.set_sync(true);
        let written = db.put_cf_opt(family, FORMAT_KEY, codec::encode_format(), &synced);
        written.and_then(|()| db.flush_cf(family)).map_err(store_error(&self.path))?;
        sync_folder(&self.path)
    }

    /// Fails unless the database has a valid format record, with the version that this program reads and writes.
    pub(super) fn check_format(&self) -> Result<(), OpenError> {
        let path = &self.path;
        let format = self.read_record(FORMAT_KEY)?.ok_or_else(|| {
            OpenError::corrupt(path, "the format record is missing: this is not a log, or its beginning is lost")
        })?;
        let found = codec::decode_format(&format)
            .map_err(|what| OpenError::corrupt(path, format!("the format record: {what}")))?;
        if found != FORMAT_VERSION {
            return Err(OpenError::Format { path: path.clone(), found, expected: FORMAT_VERSION });
        }
        Ok(())
    }
}

/// Creates the folder if necessary. Returns whether it contains a database. Without RocksDB's file `CURRENT`, it must
/// have neither data nor foreign files: a new database there would hide a loss, or be mixed with something else.
fn prepare_folder(path: &Path) -> Result<bool, OpenError> {
    match fs::metadata(path) {
        Ok(metadata) if !metadata.is_dir() => return Err(OpenError::NotAFolder { path: path.into() }),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let parent = match path.parent() {
                Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
                Some(parent) => parent,
                None => path,
            };
            match fs::create_dir(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    return Err(OpenError::MissingParent { path: path.into() });
                }
                made => made.map_err(io_error(path, "creating the folder"))?,
            }
            // RocksDB syncs its files and its folder, but not the entry of the folder itself in its parent.
            sync_folder(parent)?;
        }
        Err(error) => return Err(io_error(path, "reading the folder's metadata")(error)),
    }
    let mut has_current_file = false;
    let mut data_file = None;
    let mut foreign_file = None;
    for item in fs::read_dir(path).map_err(io_error(path, "listing the folder"))? {
        let name = item.map_err(io_error(path, "listing the folder"))?.file_name().to_string_lossy().into_owned();
        if name == "CURRENT" {
            has_current_file = true;
        } else if name.ends_with(".sst") || name.ends_with(".log") {
            data_file = Some(name);
        } else if !(name == LOCK_FILE || name == "lost+found" || is_bookkeeping(&name)) {
            foreign_file = Some(name);
        }
    }
    match (has_current_file, data_file, foreign_file) {
        (true, ..) => Ok(true),
        (false, Some(data_file), _) => {
            Err(OpenError::corrupt(path, format!("the file CURRENT is missing, although there is data ({data_file})")))
        }
        (false, None, Some(found)) => Err(OpenError::Foreign { path: path.into(), found }),
        (false, None, None) => Ok(false),
    }
}

/// Names of files that RocksDB leaves behind if it is killed while it creates a database.
fn is_bookkeeping(name: &str) -> bool {
    matches!(name, "LOCK" | "IDENTITY")
        || ["LOG", "MANIFEST-", "OPTIONS-"].iter().any(|prefix| name.starts_with(prefix))
        || name.ends_with(".dbtmp")
}

/// Locks the log's folder against other processes, for as long as the returned file is open.
fn lock_folder(path: &Path) -> Result<File, OpenError> {
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path.join(LOCK_FILE))
        .map_err(io_error(path, "opening its lock file"))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(OpenError::Locked { path: path.into() }),
        Err(TryLockError::Error(error)) => Err(io_error(path, "locking its lock file")(error)),
    }
}

/// Cuts off the writes that a power loss has torn, and opens the database. `exists` says whether the folder already
/// contains one.
fn open_database(path: &Path, sizes: &Options, exists: bool, merges: TableMerging) -> Result<DB, OpenError> {
    let torn_ends = if exists { torn::find(path)? } else { Vec::new() };
    torn_ends.iter().try_for_each(TornEnd::cut_off).map_err(io_error(path, "dropping an incomplete write"))?;
    let opened = open_rocksdb(path, sizes, exists, merges);
    if matches!(opened, Err(OpenError::Corrupt { .. } | OpenError::Foreign { .. })) {
        // What looked torn may be a part of the damage, and a damaged database must be left unchanged.
        torn_ends.iter().rev().try_for_each(TornEnd::put_back).map_err(io_error(path, "restoring a damaged file"))?;
    }
    opened
}

/// Opens or creates the RocksDB database. If it `exists`, first makes sure that it has no column family that a log does
/// not have, so that another program's database is not opened.
fn open_rocksdb(path: &Path, sizes: &Options, exists: bool, merges: TableMerging) -> Result<DB, OpenError> {
    let settings = options::database(sizes);
    if exists {
        let family_names = DB::list_cf(&settings, path).map_err(store_error(path))?;
        let is_ours = |name: &String| [rocksdb::DEFAULT_COLUMN_FAMILY_NAME, STATE_FAMILY].contains(&name.as_str());
        if let Some(foreign) = family_names.into_iter().find(|name| !is_ours(name)) {
            return Err(OpenError::Foreign { path: path.into(), found: format!("the column family {foreign}") });
        }
    }
    DB::open_cf_descriptors(&settings, path, families(sizes, merges)).map_err(store_error(path))
}

fn families(sizes: &Options, merges: TableMerging) -> [ColumnFamilyDescriptor; 2] {
    let cache = options::cache(sizes);
    [
        ColumnFamilyDescriptor::new(rocksdb::DEFAULT_COLUMN_FAMILY_NAME, options::entries(sizes, &cache, merges)),
        ColumnFamilyDescriptor::new(STATE_FAMILY, options::state(&cache, merges)),
    ]
}

fn sync_folder(path: &Path) -> Result<(), OpenError> {
    File::open(path).and_then(|folder| folder.sync_all()).map_err(io_error(path, "syncing the folder"))
}

fn io_error(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> OpenError {
    move |source| OpenError::Io { path: path.into(), action, source }
}

fn store_error(path: &Path) -> impl FnOnce(rocksdb::Error) -> OpenError {
    move |source| match source.kind() {
        ErrorKind::Corruption => OpenError::corrupt(path, source),
        _ => OpenError::Store { path: path.into(), source },
    }
}
