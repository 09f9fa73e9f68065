//! Backups: a machine's whole state in one file, which another cluster can continue with.
//!
//! A backup is a tar archive:
//!
//! | entry | what |
//! |---|---|
//! | `backup.json` | a [`BackupInfo`], with the size and the SHA-256 of each other entry |
//! | `machine.db` | the database, [without its free space](super::compact), or with [zeros](SanitizedImage) there |
//! | `kept-N.db` | the states that are kept for rollbacks |
//! | `modules/DIGEST.wasm` | the uploaded modules |
//!
//! Format 2 is a recipe for such an archive, which `telegraft-object-store` writes and follows.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use telegraft_ports::{Digest, MachineFault};
use telegraft_proto::internal::SnapshotFile;
use telegraft_raft::{ConfState, Index, NodeId, SnapshotMeta};
use telegraft_sqlite::{
    Database, fault,
    files::{file_fault, sync_dir},
    on_large_stack,
};
use telegraft_states::{Image, IoThrottle, SanitizedImage, check_space};

use super::{
    compact::copy_for_backup,
    files::{is_database_name, open_checked},
    images::{MachineImages, skip_if_damaged},
    staged::mark_restored_from,
};
use crate::{
    modules::{catalog, engine::repair_indexes_of},
    options::engine_name,
    read::reader::MachineReader,
    state::{
        calls::{Calls, ledger::exchanges_calls},
        detail::Part,
        fence, history, kept_files, limits,
        live::EventsAndAlarms,
        record::ModuleRecord,
        schema::{self, DATABASE_FILE},
    },
};

/// The version of this format. Later versions read earlier ones.
const FORMAT: u32 = 1;
/// The format of scheduled backups that share their data.
const SHARED_FORMAT: u32 = 2;
/// The unit of a tar archive, in bytes.
const BLOCK: u64 = 512;
/// The entry that describes the others. It comes first.
const INFO_ENTRY: &str = "backup.json";
/// Maximum size of that entry, in bytes.
pub(super) const INFO_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of lines of the history that the description repeats.
const HISTORY_LINES_MAX: usize = 10;
/// The folder of the modules in the archive.
const MODULES: &str = "modules/";

/// What a backup says about itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupInfo {
    /// The version of the format.
    pub format: u32,
    /// Name of the cluster that it comes from.
    pub cluster: String,
    /// Name of the machine.
    pub machine: String,
    /// Index of the newest entry in it.
    pub index: Index,
    /// The machine's time, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// The engine that computed the state.
    pub engine: String,
    /// Name and version of the active module; empty if there is none.
    pub module: String,
    /// The other entries of the archive.
    pub files: Vec<BackupFile>,
    /// More about the state, for people. Backups of earlier versions lack it, and no restoration uses it.
    #[serde(default)]
    pub state: Option<BackupState>,
    /// Whether no majority has confirmed the state, so that it may lack writes that were acknowledged before.
    #[serde(default)]
    pub possibly_old: bool,
    /// The machine's origin; empty if it is unknown.
    #[serde(default)]
    pub origin: String,
    /// Whether the machine has ever sent a call to another one, or got one. Backups of earlier versions do not say.
    #[serde(default)]
    pub exchanges_calls: Option<bool>,
    /// Whether the machine was held when its state was copied. Entries that were applied to the copy may have released
    /// it.
    #[serde(default)]
    pub held: bool,
}

/// What a backup says about where it comes from. The fields are those of [`BackupInfo`].
#[derive(Clone, Copy, Debug, Default)]
#[allow(missing_docs, reason = "`BackupInfo` has them")]
pub struct BackupLabel<'a> {
    pub cluster: &'a str,
    pub machine: &'a str,
    pub origin: &'a str,
    pub possibly_old: bool,
    pub held: bool,
}

impl<'a> BackupLabel<'a> {
    /// A label with only the names of the cluster and the machine.
    #[must_use]
    pub fn new(cluster: &'a str, machine: &'a str) -> Self {
        Self { cluster, machine, ..Self::default() }
    }
}

/// A summary of what a backup's database has besides the guest's tables.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupState {
    /// The digest of the active module.
    pub module_digest: Option<String>,
    /// The effect digest at the backup's index.
    pub effect_digest: String,
    /// The limits by their names; empty before the first activation.
    pub limits: BTreeMap<String, u64>,
    /// Number of answers that are kept for the sessions of clients.
    pub remembered_answers: u64,
    /// Number of lines in the history.
    pub history_lines: u64,
    /// The newest of them, the newest first.
    pub history: Vec<BackupLine>,
}

/// A line of the history in a backup's description.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupLine {
    /// Index of the entry.
    pub index: Index,
    /// Time of the entry, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// What happened.
    pub what: String,
    /// Name and version of the module concerned; empty if none is.
    pub module: String,
}

/// Collects the summary of a state for a backup's description.
fn summarize_state(
    conn: &Connection,
    meta: &schema::Meta,
    active: Option<&ModuleRecord>,
) -> Result<BackupState, MachineFault> {
    let count = |table: &str| {
        let sql = format!("SELECT count(*) FROM {table}");
        schema::host_sql(table, || conn.query_row(sql.as_str(), [], |row| row.get(0))).map(i64::unsigned_abs)
    };
    let limits = limits::read(conn)?.into_iter().flat_map(|limits| limits::named_values(&limits));
    let limits = limits.filter_map(|(name, value)| match value {
        Part::Count(value) | Part::Bytes(value) => Some((name.to_owned(), value)),
        Part::Words(_) | Part::Digest(_) => None,
    });
    let history = history::newest(conn, HISTORY_LINES_MAX)?.into_iter().map(|line| {
        let module = format!("{} {}", line.name, line.version).trim().to_owned();
        BackupLine { index: line.index, time_us: line.time_us, what: line.what, module }
    });
    Ok(BackupState {
        module_digest: active.map(|record| record.digest.to_string()),
        effect_digest: Digest(meta.effects).to_string(),
        limits: limits.collect(),
        remembered_answers: count("_telegraft_sessions")?,
        history_lines: count("_telegraft_history")?,
        history: history.collect(),
    })
}

impl BackupInfo {
    /// The indexes of the activations whose kept states are not in the backup, because they were damaged.
    pub fn lost_kept_states(&self) -> impl Iterator<Item = Index> {
        let lost = self.files.iter().filter(|file| file.bytes == kept_files::LOST.len() as u64);
        lost.filter_map(|file| kept_files::index_of(&file.name))
    }

    /// The digests of its modules, in the order of their entries.
    pub fn modules(&self) -> impl Iterator<Item = Digest> {
        self.files.iter().filter_map(|file| module_of(&file.name))
    }

    /// Whether it has a state that is kept for a rollback, with the rows of that time.
    #[must_use]
    pub fn has_kept_state(&self) -> bool {
        self.files
            .iter()
            .any(|file| file.bytes != kept_files::LOST.len() as u64 && kept_files::index_of(&file.name).is_some())
    }
}

/// An entry of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFile {
    /// Its name in the archive.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// Its SHA-256, in hexadecimal.
    pub sha256: String,
}

/// Writes a backup of the machine as of its newest applied entry, while entries are applied. `folder`, which must be
/// empty, is used for a copy of the state, which leaves at least `reserve_bytes` of the disk free. `stop` returns true
/// when the caller is gone.
///
/// # Errors
///
/// If the state cannot be copied, or the backup cannot be written.
pub fn back_up(
    live: &MachineReader,
    folder: &Path,
    reserve_bytes: u64,
    label: BackupLabel<'_>,
    to: impl Write,
    stop: &dyn Fn() -> bool,
) -> Result<BackupInfo, MachineFault> {
    back_up_without_modules(live, folder, reserve_bytes, label, &[], to, stop)
}

/// Like [`back_up`], for a receiver that already has the `known_modules`. The backup describes them, but lacks their
/// entries.
///
/// # Errors
///
/// If the state cannot be copied, or the backup cannot be written.
pub fn back_up_without_modules(
    live: &MachineReader,
    folder: &Path,
    reserve_bytes: u64,
    label: BackupLabel<'_>,
    known_modules: &[Digest],
    to: impl Write,
    stop: &dyn Fn() -> bool,
) -> Result<BackupInfo, MachineFault> {
    let Some((index, states)) = copy_for_backup(live, folder, reserve_bytes, stop)? else {
        return Err(MachineFault::new("the machine's state was replaced meanwhile: try again"));
    };
    let files = states.into_iter().map(|SnapshotFile { name, bytes, sha256 }| {
        let sha256 = Digest::try_from(&*sha256).map(|digest| digest.to_string()).unwrap_or_default();
        BackupFile { name, bytes, sha256 }
    });
    let contents =
        ArchiveContents { database: &folder.join(DATABASE_FILE), index, files: files.collect(), known_modules };
    write_archive(live, contents, label, to, &mut |name, to| {
        let path = folder.join(name);
        let mut content = File::open(&path).map_err(|e| file_fault("read", &path, e))?;
        io::copy(&mut content, to).map(drop).map_err(write_fault)
    })
}

/// Writes a backup whose databases keep their pages where they are, so that it has most of them in common with the last
/// one. Needs no copy, but reads the images three times: for their structure, for their hashes, and to write them.
///
/// # Errors
///
/// If the database cannot be read, or the backup cannot be written.
pub fn back_up_images(
    live: &MachineReader,
    MachineImages { index, database, kept }: MachineImages,
    label: BackupLabel<'_>,
    to: impl Write,
    effort: &mut IoThrottle<'_>,
) -> Result<BackupInfo, MachineFault> {
    let keeper = live.connections().keeper();
    let mut states = vec![(DATABASE_FILE.to_owned(), Some(with_free_space_zeroed(live, database.clone(), effort)?))];
    for (at, image) in kept {
        let read = image.map(|image| {
            keeper.check_index(at, image.clone()).and_then(|()| with_free_space_zeroed(live, image, effort))
        });
        states.push((kept_files::name(at), skip_if_damaged(live, at, read.transpose())?.flatten()));
    }
    let mut write = |name: &str, to: &mut dyn Write| {
        let Some((_, Some(image))) = states.iter().find(|(known, _)| known == name) else {
            return to.write_all(kept_files::LOST).map_err(write_fault);
        };
        (0..image.chunks()).try_for_each(|number| {
            let chunk = image.chunk(number)?;
            to.write_all(&chunk).map_err(write_fault)?;
            effort.record_read(chunk.len())
        })
    };
    let mut files = Vec::new();
    for (name, image) in &states {
        let mut hashing = HashingWriter { to: io::sink(), hasher: Sha256::new() };
        write(name, &mut hashing)?;
        let bytes = image.as_ref().map_or(kept_files::LOST.len() as u64, Image::bytes);
        let sha256 = Digest(hashing.hasher.finalize().into()).to_string();
        files.push(BackupFile { name: name.clone(), bytes, sha256 });
    }
    let opened = keeper.open(database)?;
    let contents = ArchiveContents { database: opened.path(), index, files, known_modules: &[] };
    write_archive(live, contents, label, to, &mut write)
}

/// The image with zeros in place of its free space, so that a backup does not have the bytes of deleted rows.
fn with_free_space_zeroed(
    live: &MachineReader,
    image: Arc<dyn Image>,
    effort: &mut IoThrottle<'_>,
) -> Result<SanitizedImage, MachineFault> {
    let opened = live.connections().keeper().open(image.clone())?;
    let roots = on_large_stack(|| {
        let database = Database::open_reader(opened.path())?;
        let roots = database.host().prepare("SELECT rootpage FROM sqlite_schema WHERE rootpage > 0");
        let roots = roots.and_then(|mut all| all.query_map([], |row| row.get(0))?.collect::<Result<Vec<u32>, _>>());
        roots.map_err(|e| fault("cannot list the tables of a database", e))
    })?;
    SanitizedImage::new(image, &roots, effort)
}

/// Writes the content of the database with this name.
type WriteState<'a> = dyn FnMut(&str, &mut dyn Write) -> Result<(), MachineFault> + 'a;

/// The databases that go into a backup.
struct ArchiveContents<'a> {
    /// A path at which SQLite can read the machine's database.
    database: &'a Path,
    /// That database's applied index.
    index: Index,
    /// The entries of that database and of its kept states.
    files: Vec<BackupFile>,
    /// The modules that get no entries, because the receiver has them.
    known_modules: &'a [Digest],
}

/// Writes a backup's archive: its description, the databases through `write_state`, and the modules.
fn write_archive(
    live: &MachineReader,
    contents: ArchiveContents<'_>,
    label: BackupLabel<'_>,
    to: impl Write,
    write_state: &mut WriteState<'_>,
) -> Result<BackupInfo, MachineFault> {
    let ArchiveContents { database, index, mut files, known_modules } = contents;
    let BackupLabel { cluster, machine, origin, possibly_old, held } = label;
    // The modules are listed from the copy, because the live machine may have others by now.
    let copy = Database::open_reader(database)?;
    let modules = catalog::modules(copy.host())?;
    let meta = schema::read_meta(copy.host())?;
    let active = catalog::active(copy.host())?;
    let active = active.and_then(|active| modules.iter().find(|record| record.digest == active.digest));
    for ModuleRecord { digest, size, .. } in &modules {
        files.push(BackupFile { name: module_entry(digest), bytes: *size, sha256: digest.to_string() });
    }
    let info = BackupInfo {
        format: FORMAT,
        cluster: cluster.to_owned(),
        machine: machine.to_owned(),
        index,
        time_us: meta.time_us,
        engine: engine_name().to_owned(),
        module: active.map(|record| format!("{} {}", record.name, record.version)).unwrap_or_default(),
        files,
        // If the summary cannot be read, the data is still worth saving.
        state: summarize_state(copy.host(), &meta, active).ok(),
        possibly_old,
        origin: origin.to_owned(),
        exchanges_calls: exchanges_calls(copy.host()).ok(),
        held,
    };
    let text = serde_json::to_vec_pretty(&info).map_err(|e| MachineFault::new("no backup can be made").caused_by(e))?;
    let mut archive = tar::Builder::new(to);
    append(&mut archive, INFO_ENTRY, text.len() as u64, &*text).map_err(write_fault)?;
    for file in info.files.iter().filter(|file| is_database_name(&file.name)) {
        append(&mut archive, &file.name, file.bytes, io::empty()).map_err(write_fault)?;
        write_state(&file.name, archive.get_mut())?;
        let padding = vec![0; (file.bytes.next_multiple_of(BLOCK) - file.bytes) as usize];
        archive.get_mut().write_all(&padding).map_err(write_fault)?;
    }
    for ModuleRecord { digest, size, .. } in modules.iter().filter(|record| !known_modules.contains(&record.digest)) {
        let bytes = catalog::bytes(copy.host(), live.options().modules.as_deref(), digest)?;
        append(&mut archive, &module_entry(digest), *size, &*bytes).map_err(write_fault)?;
    }
    copy.close()?;
    archive.into_inner().and_then(|mut to| to.flush()).map_err(write_fault)?;
    Ok(info)
}

fn write_fault(error: io::Error) -> MachineFault {
    MachineFault::new("the backup cannot be written").caused_by(error)
}

/// Appends an entry; without `content`, only its header.
fn append(archive: &mut tar::Builder<impl Write>, name: &str, bytes: u64, content: impl Read) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(bytes);
    header.set_mode(0o644);
    archive.append_data(&mut header, name, content)
}

/// Why a file is not a backup that can be used.
#[derive(Debug, thiserror::Error)]
pub enum BadBackup {
    /// It cannot be read, or is no tar archive.
    #[error("it cannot be read as a backup")]
    Unreadable(#[from] io::Error),
    /// Its first entry does not describe a backup.
    #[error("it does not begin with a description of a backup (backup.json)")]
    NoInfo,
    /// An entry that describes the backup is not the expected JSON.
    #[error("its entry {0} is malformed")]
    Malformed(&'static str, #[source] serde_json::Error),
    /// It was made by a later version.
    #[error("it has format {0}, which this version cannot read: use the version that made it")]
    Later(u32),
    /// It is a recipe, and was not read from its location.
    #[error(
        "it is a scheduled backup, which needs other files of its `backups.folder`: name it there, or first make a complete \
         one with `telegraft backup NEW --from FILE`"
    )]
    Shared,
    /// The disk has no room for it.
    #[error("it cannot be unpacked")]
    NoSpace(#[from] MachineFault),
    /// An entry is missing, damaged, or one too many.
    #[error("it is damaged: {0}")]
    Damaged(String),
}

/// Reads the description at the beginning of a backup.
///
/// # Errors
///
/// If it is not a backup, or one of a later version.
pub fn inspect(backup: impl Read) -> Result<BackupInfo, BadBackup> {
    let mut archive = tar::Archive::new(backup);
    parse_info(archive.entries()?.raw(true).next())
}

/// Parses the first entry of an archive as a backup's description, and checks its format.
fn parse_info<R: Read>(first: Option<io::Result<tar::Entry<'_, R>>>) -> Result<BackupInfo, BadBackup> {
    let entry = match first {
        Some(Ok(entry)) => entry,
        Some(Err(error)) if error.raw_os_error().is_some() || error.kind() == io::ErrorKind::ConnectionAborted => {
            return Err(error.into());
        }
        // The error of a file that is not a tar archive would quote from it.
        _ => return Err(BadBackup::NoInfo),
    };
    if &*entry.path_bytes() != INFO_ENTRY.as_bytes() || !entry.header().entry_type().is_file() {
        return Err(BadBackup::NoInfo);
    }
    let mut text = Vec::new();
    entry.take(INFO_BYTES_MAX).read_to_end(&mut text)?;
    // A later format may have other fields.
    let value: serde_json::Value =
        serde_json::from_slice(&text).map_err(|error| BadBackup::Malformed(INFO_ENTRY, error))?;
    match value["format"].as_u64().and_then(|format| u32::try_from(format).ok()) {
        Some(FORMAT) => serde_json::from_value(value).map_err(|error| BadBackup::Malformed(INFO_ENTRY, error)),
        Some(SHARED_FORMAT) => Err(BadBackup::Shared),
        Some(later) => Err(BadBackup::Later(later)),
        None => Err(BadBackup::NoInfo),
    }
}

/// Reads a whole backup, and checks every entry. If `to` has a folder and a reserve in bytes, also writes the entries
/// into that folder, provided that the reserve stays free on its disk.
///
/// # Errors
///
/// The first problem that was found.
pub fn read_backup(backup: impl Read, to: Option<(&Path, u64)>) -> Result<BackupInfo, BadBackup> {
    read_described_entries(backup, to, |_| true)
}

/// Like [`read_backup`], for a machine's entry in a cluster's backup, whose modules are in other entries.
pub(super) fn read_backup_without_modules(backup: impl Read) -> Result<BackupInfo, BadBackup> {
    read_described_entries(backup, None, |file| module_of(&file.name).is_none())
}

/// Reads an archive that must have those entries of its description for which `is_expected` holds, and no others.
fn read_described_entries(
    backup: impl Read,
    to: Option<(&Path, u64)>,
    is_expected: fn(&BackupFile) -> bool,
) -> Result<BackupInfo, BadBackup> {
    let mut archive = tar::Archive::new(backup);
    // Only plain entries: others could be expanded to any size.
    let mut entries = archive.entries()?.raw(true);
    let info = parse_info(entries.next())?;
    let mut expected: BTreeMap<&str, &BackupFile> = BTreeMap::new();
    for file in &info.files {
        // A restore takes each described file once, and would fail at the second time.
        if expected.insert(&file.name, file).is_some() {
            return Err(BadBackup::Damaged(format!("{:?} is twice in the description", file.name)));
        }
    }
    expected.retain(|_, file| is_expected(file));
    if let Some((to, reserve_bytes)) = to {
        check_space(to, info.files.iter().fold(0, |sum, file| file.bytes.saturating_add(sum)), reserve_bytes)?;
        fs::create_dir_all(to.join(MODULES))?;
    }
    for entry in entries {
        let mut entry = entry?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let Some(file) = expected.remove(&*name).filter(|file| is_allowed_name(&file.name)) else {
            return Err(BadBackup::Damaged(format!("it has an entry {name:?}, which is not in its description")));
        };
        if !entry.header().entry_type().is_file() || entry.size() != file.bytes {
            return Err(BadBackup::Damaged(format!("{name} has another size than in the description")));
        }
        if module_of(&name).is_some() && file.bytes > limits::MODULE_BYTES_MAX {
            return Err(BadBackup::Damaged(format!("{name} is larger than a module may be")));
        }
        let out: Box<dyn Write> = match to {
            Some((to, _)) => Box::new(File::create_new(to.join(&name))?),
            None => Box::new(io::sink()),
        };
        let mut hashing = HashingWriter { to: out, hasher: Sha256::new() };
        io::copy(&mut entry, &mut hashing)?;
        if Digest(hashing.hasher.finalize().into()).to_string() != file.sha256 {
            return Err(BadBackup::Damaged(format!("{name} has another SHA-256 than in the description")));
        }
    }
    match expected.keys().next() {
        Some(missing) => Err(BadBackup::Damaged(format!("{missing} is missing: is the file complete?"))),
        None => Ok(info),
    }
}

/// Whether a backup may have an entry of this name. The names become paths, and whoever made the file chose them, so no
/// others are accepted.
fn is_allowed_name(name: &str) -> bool {
    is_database_name(name) || module_of(name).is_some()
}

/// The name of a module's entry in a backup, which is also its path in the folder of an unpacked backup.
#[must_use]
pub fn module_entry(digest: &Digest) -> String {
    format!("{MODULES}{digest}.wasm")
}

/// The digest of the module in an entry of this name.
pub(super) fn module_of(name: &str) -> Option<Digest> {
    name.strip_prefix(MODULES)?.strip_suffix(".wasm")?.parse().ok()
}

/// Hashes what is written.
struct HashingWriter<W> {
    to: W,
    hasher: Sha256,
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.to.write(bytes)?;
        self.hasher.update(bytes.get(..written).unwrap_or_default());
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

/// Makes the entries of a backup in `folder` the beginning of a new machine, whose only member is the host `founder`.
/// Its log continues after the backup's index, or after `after` if that is higher: then its window of events begins
/// there too. Returns the modules, which the cluster must get before the machine starts.
///
/// # Errors
///
/// If the database is not a machine's, or cannot be written.
pub fn bootstrap_from_backup(
    folder: &Path,
    info: &BackupInfo,
    founder: NodeId,
    after: Index,
) -> Result<Vec<(Digest, PathBuf)>, MachineFault> {
    on_large_stack(|| bootstrap_database(folder, info, founder, after.max(info.index)))?;
    for BackupFile { name, .. } in &info.files {
        let path = folder.join(name);
        File::open(&path).and_then(|file| file.sync_all()).map_err(|e| file_fault("sync", &path, e))?;
    }
    sync_dir(folder)?;
    sync_dir(folder.parent().unwrap_or(folder))?;
    Ok(info.files.iter().filter_map(|file| Some((module_of(&file.name)?, folder.join(&file.name)))).collect())
}

/// Replaces the origin of the newest release by `mark`, in a state that [`bootstrap_from_backup`] has prepared. The
/// next release replaces the mark.
///
/// # Errors
///
/// If the database cannot be written.
pub fn mark_unreleased(folder: &Path, mark: u64) -> Result<(), MachineFault> {
    let path = folder.join(DATABASE_FILE);
    on_large_stack(|| {
        let database = Database::open_replacement(&path).map_err(|e| fault("cannot open a restored state", e))?;
        let mut calls = Calls::read(database.host())?;
        calls.totals.released_origin = mark;
        if calls.has_tables { calls.write(database.host()) } else { calls.create(database.host()) }?;
        database.close()
    })?;
    File::open(&path).and_then(|file| file.sync_all()).map_err(|e| file_fault("sync", &path, e))
}

/// Checks the backup's database, and turns it into the first state of a new log that continues after `index`.
fn bootstrap_database(folder: &Path, info: &BackupInfo, founder: NodeId, index: Index) -> Result<(), MachineFault> {
    let refuse = |why: &str| MachineFault::new(format!("the backup's database is refused: {why}"));
    let mut database = open_checked(&folder.join(DATABASE_FILE), info.index)?;
    let conn = database.host();
    if !schema::has_own_tables(conn).map_err(|e| refuse("it cannot be read").caused_by(e))? {
        return Err(refuse("it has other tables of the host than this version"));
    }
    if limits::read(conn)?.is_some_and(|limits| limits != limits.effective()) {
        return Err(refuse("its limits are higher than a machine's may be"));
    }
    // The new machine's log begins after this entry.
    let conf_state = ConfState { voters: vec![founder], ..ConfState::default() };
    mark_restored_from(conn, &SnapshotMeta { conf_state, index, term: 1 })?;
    fence::remove(conn)?;
    crate::modules::steps::forget_all(conn)?;
    if index > info.index {
        // A subscriber with a position among the skipped indexes has had events that are undone, and must read the
        // state again.
        let mut live = EventsAndAlarms::read(conn)?;
        if !live.has_tables {
            live.create(conn)?;
        }
        live.clear_events(conn, index)?;
        live.write(conn)?;
    }
    // All replicas begin with this state, so this program's engine continues it. The checkpoints and reports of the old
    // hosts mean nothing in the new log.
    conn.execute("UPDATE _telegraft_modules SET engine = ?1 WHERE engine <> ''", [engine_name()])
        .and_then(|_| conn.execute("UPDATE _telegraft_meta SET applied = ?1 WHERE applied < ?1", [index as i64]))
        .and_then(|_| conn.execute_batch("DELETE FROM _telegraft_checkpoints; DELETE FROM _telegraft_reports"))
        .map_err(|e| fault("cannot prepare a restored state", e))?;
    repair_indexes_of(&mut database)?;
    database.close()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A backup with these entries, of which the description has the first `described`.
    fn archive(entries: &[(&str, &[u8])], described: usize, format: u32) -> Vec<u8> {
        let files = entries.iter().take(described).map(|(name, content)| BackupFile {
            name: (*name).to_owned(),
            bytes: content.len() as u64,
            sha256: Digest::of(content).to_string(),
        });
        let info = BackupInfo {
            format,
            cluster: "c".into(),
            machine: "m".into(),
            index: 7,
            time_us: 0,
            engine: String::new(),
            module: String::new(),
            files: files.collect(),
            state: None,
            possibly_old: false,
            origin: String::new(),
            exchanges_calls: None,
            held: false,
        };
        let mut archive = tar::Builder::new(Vec::new());
        let text = serde_json::to_vec(&info).unwrap();
        append(&mut archive, INFO_ENTRY, text.len() as u64, &*text).unwrap();
        for (name, content) in entries {
            let mut header = tar::Header::new_gnu();
            // `append` refuses names that an attacker would use.
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_size(content.len() as u64);
            header.set_cksum();
            archive.append(&header, *content).unwrap();
        }
        archive.into_inner().unwrap()
    }

    #[test]
    fn a_backup_that_describes_a_file_twice_is_refused() {
        let entries: [(&str, &[u8]); 2] = [("machine.db", b"data"), ("machine.db", b"data")];
        let why = read_backup(&*archive(&entries, 2, FORMAT), None).unwrap_err().to_string();
        assert!(why.contains("\"machine.db\" is twice in the description"), "{why}");
    }

    #[test]
    fn every_entry_of_a_backup_is_checked() {
        let entries: [(&str, &[u8]); 2] = [("machine.db", b"data"), ("kept-3.db", b"older")];
        let whole = archive(&entries, 2, FORMAT);
        assert_eq!(inspect(&*whole).unwrap().index, 7);
        assert_eq!(read_backup(&*whole, None).unwrap().files.len(), 2);
        let why = |bytes: &[u8]| read_backup(bytes, None).unwrap_err().to_string();
        let at = whole.windows(4).position(|window| window == b"data").unwrap();
        let mut damaged = whole.clone();
        damaged[at] ^= 1;
        assert!(why(&damaged).contains("machine.db has another SHA-256"), "{}", why(&damaged));
        assert!(why(&archive(&entries, 1, FORMAT)).contains("not in its description"));
        assert!(why(&archive(&[("../evil", b"x")], 1, FORMAT)).contains("not in its description"));
        assert!(why(&archive(&entries, 2, SHARED_FORMAT + 1)).contains("use the version that made it"));
        // The end of the file is lost, with or without the marks of its end.
        let end = whole.windows(5).position(|window| window == b"older").unwrap();
        assert!(read_backup(&whole[..end - 512], None).is_err());
        assert!(read_backup(&whole[..end + 2], None).is_err());
        assert!(why(&[b'x'; 2048]).starts_with("it does not begin with a description"));
    }
}
