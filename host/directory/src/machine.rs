//! The directory as a replicated state machine. Owns its SQLite file, in which every record is a row, and the files of
//! the modules. A commit writes only changed records, and is durable when it returns.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use imbl::{OrdMap, ordmap::DiffItem};
use prost::Message;
use rusqlite::{Connection, ErrorCode, OptionalExtension as _, ToSql, TransactionBehavior, params};
use telegraft_ports::{
    Cause, Digest, FaultKind, Machine, MachineFault, Outcome, Rejection, RootCause, WaitReason, conf_state,
};
use telegraft_proto::internal::{
    Actor, Call, Command, DirectoryCommand, DirectoryState, HostRecord, MachineRecord, RaftSnapshot, RevisionFence,
    StoreModule, command, directory_command::Body,
};
use telegraft_raft::{Entry, EntryKind, Index, Snapshot, SnapshotMeta, Storage};

use crate::{
    audit_events,
    checksum::{Checksum, Table},
    commands,
    features::{ClusterFeature, FEATURE_LEVEL},
    former_names,
    modules::ModuleFiles,
    prefix_quotas,
    state::{State, StoredModule},
};

const FILE: &str = "directory.db";
/// The folder of a damaged file, in the directory's folder.
const DAMAGED_FOLDER: &str = "damaged";
/// Number of prepared statements that are kept: all that a commit may need.
const STATEMENTS_MAX: usize = 61;

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS head (
        id INTEGER PRIMARY KEY CHECK (id = 0), applied INTEGER NOT NULL, state BLOB NOT NULL, restored_from BLOB
    ) STRICT;
    CREATE TABLE IF NOT EXISTS hosts (id INTEGER PRIMARY KEY, record BLOB NOT NULL) STRICT;
    CREATE TABLE IF NOT EXISTS machines (id INTEGER PRIMARY KEY, record BLOB NOT NULL) STRICT;
    CREATE TABLE IF NOT EXISTS modules (
        digest BLOB PRIMARY KEY, size INTEGER NOT NULL, stored INTEGER NOT NULL, first INTEGER NOT NULL
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS retired (digest BLOB PRIMARY KEY, at INTEGER NOT NULL) STRICT, WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS writer (id INTEGER PRIMARY KEY CHECK (id = 0), applied INTEGER NOT NULL) STRICT;
    CREATE TABLE IF NOT EXISTS access (id TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS audit (id INTEGER PRIMARY KEY, record BLOB NOT NULL) STRICT;
    CREATE TABLE IF NOT EXISTS rollouts (id INTEGER PRIMARY KEY, record BLOB NOT NULL) STRICT;
    CREATE TABLE IF NOT EXISTS webhooks (id INTEGER PRIMARY KEY, record BLOB NOT NULL) STRICT;
    CREATE TABLE IF NOT EXISTS rules (id TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS templates (id TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS endings (id TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS revisions (id TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT;
    CREATE TABLE IF NOT EXISTS logins (id TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS awaited (id TEXT PRIMARY KEY, record BLOB NOT NULL) STRICT, WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS rules_checksum (id INTEGER PRIMARY KEY CHECK (id = 0), sum BLOB NOT NULL) STRICT;
";

/// Bytes of the log that are read at once to find a module.
const READ_BYTES: u64 = 4 << 20;

/// The `method` of all calls in the directory's log.
const METHOD: &str = "directory";

/// Wraps a command of the directory in a log entry's command.
#[must_use]
pub fn command(body: Body) -> Command {
    let no_actor = None;
    command_by(no_actor, body)
}

/// Like [`command()`], with the actor for the audit log.
#[must_use]
pub fn command_by(actor: Option<Actor>, body: Body) -> Command {
    // The tenant is empty, because the caller is not limited to a prefix.
    let no_fence = None;
    command_for_tenant(actor, String::new(), no_fence, body)
}

/// Like [`command_by`], for a caller who administers only the machines with the prefix `tenant`, or for a step of a
/// revision.
#[must_use]
pub fn command_for_tenant(actor: Option<Actor>, tenant: String, fence: Option<RevisionFence>, body: Body) -> Command {
    let payload = DirectoryCommand { body: Some(body), actor, tenant, fence }.encode_to_vec().into();
    Command { body: Some(command::Body::Call(Call { method: METHOD.to_owned(), payload })), ..Command::default() }
}

/// The directory of this host. It publishes each new state to its readers.
pub struct Directory {
    file: Connection,
    checksum: Checksum,
    modules: ModuleFiles,
    state: State,
    applied: Index,
    restored_from: Option<SnapshotMeta>,
    halted: Option<String>,
    /// Whether the directory waits for a snapshot from another host.
    awaits_data: bool,
    on_change: Box<dyn Fn(&State) + Send>,
}

impl Directory {
    /// Opens the directory in an existing folder. `on_change` is called with the current state, and later with each new
    /// one.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened or read; with [`FaultKind::Damaged`] if it is damaged.
    pub fn open(folder: &Path, on_change: impl Fn(&State) + Send + 'static) -> Result<Self, MachineFault> {
        let path = Self::file(folder);
        let damaged =
            |how: &str| MachineFault::new(format!("{} is damaged{how}", path.display())).with_kind(FaultKind::Damaged);
        let fault = |error: rusqlite::Error| {
            if is_damage(&error) {
                damaged("").caused_by(RootCause(error))
            } else {
                fault(&format!("cannot open {}", path.display()), error)
            }
        };
        if has_bad_header(&path) {
            return Err(damaged(": its header is invalid"));
        }
        let file = Connection::open(&path).map_err(fault)?;
        if !prepare_file(&file).map_err(fault)? {
            return Err(damaged(": its structure is invalid"));
        }
        let checksum = Checksum::verify(&file).map_err(fault)?.ok_or_else(|| damaged(": its checksum is wrong"))?;
        let StoredDirectory { applied, state, restored_from } = load(&file).map_err(fault)?;
        check_level(&state)?;
        let modules = ModuleFiles::in_folder(folder);
        on_change(&state);
        let halted = None;
        let on_change = Box::new(on_change);
        Ok(Self { file, checksum, modules, state, applied, restored_from, halted, awaits_data: false, on_change })
    }

    /// The path of the directory's file in its folder.
    #[must_use]
    pub fn file(folder: &Path) -> PathBuf {
        folder.join(FILE)
    }

    /// Moves the file of a directory that is not open to the folder `damaged`. The directory then begins empty.
    ///
    /// # Errors
    ///
    /// If a file cannot be moved.
    pub fn set_aside(folder: &Path) -> Result<(), MachineFault> {
        let aside = folder.join(DAMAGED_FOLDER);
        let move_all = || {
            fs::create_dir_all(&aside)?;
            // The database first: SQLite does not use a WAL for an empty one.
            for name in ["", "-wal", "-shm", "-journal"].map(|ending| format!("{FILE}{ending}")) {
                match fs::rename(folder.join(&name), aside.join(&name)) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
            [&aside, folder].into_iter().try_for_each(|folder| File::open(folder)?.sync_all())
        };
        let failed =
            |error| MachineFault::new(format!("cannot move {FILE} to {}", aside.display())).caused_by(RootCause(error));
        move_all().map_err(failed)
    }

    /// Makes the directory apply nothing until it is restored from a snapshot, because the log no longer has its next
    /// entry.
    pub fn await_data(&mut self) {
        self.awaits_data = true;
    }

    /// Removes the files of modules that the directory does not have. Call this only when the directory is as new as it
    /// has ever been on this host: an older state lacks modules that are still needed.
    pub fn remove_unused_modules(&self) {
        self.modules.keep_only(&self.state.modules);
    }

    /// Writes the files of modules that are missing, as far as the directory's log has their bytes.
    ///
    /// # Errors
    ///
    /// If a file cannot be written. A module that the log does not have is left out.
    pub fn recover_modules_from_log(&self, log: &dyn Storage) -> Result<(), MachineFault> {
        for (digest, module) in self.state.modules.iter().filter(|(digest, module)| !self.modules.has(digest, module)) {
            if let Some(bytes) = module_bytes_in_log(log, digest, module, self.applied) {
                let offset = 0;
                self.modules.write(digest, offset, &bytes)?;
                self.modules.sync([digest].into_iter())?;
            }
        }
        Ok(())
    }

    /// Writes the differences between the current state and `next` in one transaction, and then publishes `next`.
    fn save(
        &mut self,
        mut next: State,
        applied: Index,
        restored_from: Option<SnapshotMeta>,
    ) -> Result<(), MachineFault> {
        next.index = applied;
        let saved = self.file.transaction_with_behavior(TransactionBehavior::Immediate).and_then(|transaction| {
            let old = &self.state;
            let by_number = |number: &u64| number.cast_signed();
            let mut rows = RowWriter { file: &transaction, checksum: self.checksum };
            save_hosts(&mut rows, old, &next)?;
            save_records(&mut rows, "machines", &old.machines, &next.machines, by_number)?;
            save_records(&mut rows, "rollouts", &old.rollouts, &next.rollouts, by_number)?;
            save_records(&mut rows, "audit", &old.audit.records, &next.audit.records, by_number)?;
            save_records(&mut rows, "access", &old.access.records, &next.access.records, String::clone)?;
            save_records(&mut rows, "webhooks", &old.webhooks, &next.webhooks, by_number)?;
            save_records(&mut rows, "rules", &old.rules.records, &next.rules.records, String::clone)?;
            save_records(&mut rows, "templates", &old.templates, &next.templates, String::clone)?;
            save_records(&mut rows, "endings", &old.tombstones, &next.tombstones, String::clone)?;
            save_records(&mut rows, "logins", &old.logins.records, &next.logins.records, String::clone)?;
            let awaited = &next.unfinished_restores.awaited;
            save_records(&mut rows, "awaited", &old.unfinished_restores.awaited, awaited, String::clone)?;
            let by_project = |(project, number): &(String, u64)| format!("{project} {number}");
            save_records(&mut rows, "revisions", &old.revisions, &next.revisions, by_project)?;
            save_modules(&mut rows, old, &next)?;
            let head = DirectoryState {
                cluster_id: next.cluster_id.clone(),
                name: next.name.clone(),
                level: next.level,
                last_group: next.last_group,
                uploads: next.uploads.iter().cloned().collect(),
                default_limits: next.default_limits,
                settings_version: next.rules.settings_version,
                holds_new_machines: next.holds_new_machines,
                is_healing_paused: next.is_healing_paused,
                lost_hosts: next.lost_hosts.iter().copied().collect(),
                owed_hosts: next.owed_hosts.iter().copied().collect(),
                unfinished_restores: next.unfinished_restores.all().cloned().collect(),
                configuration: next.configuration.to_record(),
                managed: next.managed.as_deref().cloned(),
                ..DirectoryState::default()
            };
            let meta = restored_from.as_ref().map(encode_meta);
            rows.put(Table::keyed_by_id("head"), &0, params![applied.cast_signed(), head.encode_to_vec(), meta])?;
            // The release with feature level 9 refuses a file without this, and a host may return to it during an
            // upgrade.
            rows.put(Table::keyed_by_id("writer"), &0, params![applied.cast_signed()])?;
            let checksum = rows.checksum;
            checksum.store(&transaction)?;
            transaction.commit().map(|()| checksum)
        });
        self.checksum = saved.map_err(|error| fault("cannot write its file", error))?;
        // Files are removed only after the commit, so that a crash leaves no record without its file.
        for change in self.state.modules.diff(&next.modules) {
            if let DiffItem::Remove(digest, _) = change {
                self.modules.remove(digest);
            }
        }
        self.applied = applied;
        self.restored_from = restored_from;
        self.state = next;
        (self.on_change)(&self.state);
        Ok(())
    }
}

impl Machine for Directory {
    fn applied_index(&self) -> Index {
        self.applied
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, MachineFault> {
        let mut next = self.state.clone();
        let mut applied = self.applied;
        let mut outcomes = Vec::new();
        let mut written = BTreeSet::new();
        for entry in entries {
            if entry.index <= self.applied {
                outcomes.push(Ok(Bytes::new()));
                continue;
            }
            let before = next.modules.clone();
            let Some((outcome, chunk)) = apply_entry(&mut next, entry) else {
                self.halted = Some(format!(
                    "entry {} of the cluster's directory holds a command that only a newer version of Telegraft knows: run \
                     that version on this host",
                    entry.index
                ));
                break;
            };
            if let Some(StoreModule { digest, offset, data, .. }) = chunk
                && let Ok(digest) = Digest::try_from(&*digest)
                && let Some(module) = next.modules.get(&digest)
            {
                // Write the chunk if it has added bytes. A repeated chunk is of use only if this host has lost the
                // file.
                if before.get(&digest).map(|module| module.stored) != Some(module.stored) {
                    if self.modules.write(&digest, offset, &data)? {
                        written.insert(digest);
                    }
                } else if module.is_complete() && !self.modules.has(&digest, module) {
                    self.modules.write_replacement(&digest, module.size, offset, &data)?;
                }
            }
            outcomes.push(outcome);
            applied = entry.index;
        }
        check_released(&next)?;
        // The modules' bytes must be durable before the records that count them.
        self.modules.sync(written.iter())?;
        if applied > self.applied {
            self.save(next, applied, self.restored_from.clone())?;
        }
        Ok(outcomes)
    }

    fn make_durable(&mut self) -> Result<Index, MachineFault> {
        // Every commit is durable, so there is nothing to sync.
        Ok(self.applied)
    }

    fn restore(&mut self, snapshot: &Snapshot) -> Result<(), MachineFault> {
        if snapshot.meta.index <= self.applied {
            return Ok(());
        }
        let state = DirectoryState::decode(snapshot.data.clone()).map_err(|error| {
            let what = format!("the snapshot at index {} does not hold a directory", snapshot.meta.index);
            MachineFault::new(what).caused_by(error)
        })?;
        let state = State::from(state);
        check_level(&state)?;
        self.halted = None;
        self.awaits_data = false;
        self.save(state, snapshot.meta.index, Some(snapshot.meta.clone()))
    }

    fn restored_from(&self) -> Option<SnapshotMeta> {
        self.restored_from.clone()
    }

    fn halted(&self) -> Option<String> {
        self.halted.clone().or_else(|| self.waits_for().map(|wait| wait.to_string()))
    }

    fn waits_for(&self) -> Option<WaitReason> {
        self.awaits_data.then_some(WaitReason::Data)
    }
}

/// Refuses a state of which this version would keep only the parts that it knows.
fn check_level(state: &State) -> Result<(), MachineFault> {
    if state.level <= FEATURE_LEVEL {
        return check_released(state);
    }
    Err(MachineFault::new(
        "this cluster uses features that only a newer version of Telegraft has: run that version on this host",
    ))
}

/// Refuses a state to which this version would apply commands differently than the cluster's other hosts have.
fn check_released(state: &State) -> Result<(), MachineFault> {
    if !(1..ClusterFeature::Directory.level()).contains(&state.level) {
        return Ok(());
    }
    Err(MachineFault::new(
        "a version of Telegraft that was never released has created this cluster: run that version again, take backups, and \
         restore them in a new cluster",
    ))
}

impl State {
    /// Applies one entry to the records alone, without any file. Returns `None` if only a newer version knows its
    /// content.
    pub fn apply(&mut self, entry: &Entry) -> Option<Outcome> {
        apply_entry(self, entry).map(|(outcome, _)| outcome)
    }

    /// Applies a command as the next entry of this copy of the records, to learn whether the directory would take it.
    ///
    /// # Errors
    ///
    /// Returns its refusal.
    pub fn try_command(&mut self, body: Body) -> Result<(), Rejection> {
        let data = command(body).encode_to_vec().into();
        let entry = Entry { term: 0, index: self.index + 1, kind: EntryKind::Normal, data };
        self.apply(&entry).unwrap_or_else(|| Err(Cause::MalformedEntry.into())).map(drop)
    }
}

/// Applies one entry. Returns the outcome, and the chunk of a module that is to be written. Returns `None` if only a
/// newer version knows the entry's content.
fn apply_entry(state: &mut State, entry: &Entry) -> Option<(Outcome, Option<StoreModule>)> {
    state.index = entry.index;
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        return Some((Ok(Bytes::new()), None));
    }
    let malformed = || Some((Err(Cause::MalformedEntry.into()), None));
    let Ok(command) = Command::decode(entry.data.clone()) else { return malformed() };
    let Some(command::Body::Call(call)) = command.body else { return None };
    let Ok(directory_command) = DirectoryCommand::decode(call.payload.clone()) else { return malformed() };
    // Decoding drops unknown fields, so a command that has become shorter has one that only a newer version knows.
    if directory_command.encoded_len() < call.payload.len() {
        return None;
    }
    let chunk = if let Some(Body::StoreModule(chunk)) = &directory_command.body { Some(chunk.clone()) } else { None };
    let before = state.clone();
    let mut outcome = commands::apply(state, directory_command.clone())?;
    if let Some(Err(refused)) = directory_command
        .body
        .as_ref()
        .map(|body| prefix_quotas::check(&before, state, body, &directory_command.tenant))
    {
        // The quota is checked on the command's result, so a refusal must undo the command.
        *state = before.clone();
        outcome = Err(refused);
    }
    if let Ok(reply) = &mut outcome {
        former_names::record_naming_time(&before, state, directory_command.body.as_ref(), command.time_us);
        audit_events::record_command(&before, state, directory_command, command.time_us, reply);
    }
    let chunk_to_write = if outcome.is_ok() { chunk } else { None };
    Some((outcome, chunk_to_write))
}

/// Changes rows in a transaction, and keeps the checksum up to date.
struct RowWriter<'t> {
    file: &'t Connection,
    checksum: Checksum,
}

impl RowWriter<'_> {
    fn put(&mut self, table: Table<'_>, key: &dyn ToSql, values: &[&dyn ToSql]) -> rusqlite::Result<()> {
        let put = format!("INSERT OR REPLACE INTO {} VALUES (?{})", table.name, ", ?".repeat(values.len()));
        let write = || self.file.prepare_cached(put.as_str())?.execute(&*[&[key], values].concat());
        self.checksum.change(self.file, table, key, write)
    }

    fn delete(&mut self, table: Table<'_>, key: &dyn ToSql) -> rusqlite::Result<()> {
        let delete = format!("DELETE FROM {} WHERE {} = ?1", table.name, table.key_column);
        self.checksum.change(self.file, table, key, || self.file.prepare_cached(delete.as_str())?.execute([key]))
    }
}

/// Writes new and changed records, and deletes those that no longer exist. `id` converts a key to the table's.
fn save_records<K: Ord + Clone, R: Message + PartialEq, I: ToSql>(
    rows: &mut RowWriter<'_>,
    table: &str,
    old: &OrdMap<K, Arc<R>>,
    new: &OrdMap<K, Arc<R>>,
    id: impl Fn(&K) -> I,
) -> rusqlite::Result<()> {
    let table = Table::keyed_by_id(table);
    for change in old.diff(new) {
        match change {
            DiffItem::Add(key, record) | DiffItem::Update { new: (key, record), .. } => {
                rows.put(table, &id(key), params![record.encode_to_vec()])?;
            }
            DiffItem::Remove(key, _) => rows.delete(table, &id(key))?,
        }
    }
    Ok(())
}

/// Writes new and changed hosts. None is ever deleted.
fn save_hosts(rows: &mut RowWriter<'_>, old: &State, new: &State) -> rusqlite::Result<()> {
    for (id, record) in new.hosts.iter().filter(|(id, record)| old.hosts.get(id) != Some(record)) {
        rows.put(Table::keyed_by_id("hosts"), &id.cast_signed(), params![record.encode_to_vec()])?;
    }
    Ok(())
}

/// Writes new and changed modules, and deletes removed ones.
fn save_modules(rows: &mut RowWriter<'_>, old: &State, new: &State) -> rusqlite::Result<()> {
    let modules = Table { name: "modules", key_column: "digest" };
    let retired = Table { name: "retired", key_column: "digest" };
    for change in old.modules.diff(&new.modules) {
        let (digest, module) = match change {
            DiffItem::Add(digest, module) | DiffItem::Update { new: (digest, module), .. } => (digest, Some(module)),
            DiffItem::Remove(digest, _) => (digest, None),
        };
        match module {
            Some(&StoredModule { size, stored, first, .. }) => {
                rows.put(modules, &digest.0, params![size.cast_signed(), stored.cast_signed(), first.cast_signed()])?;
            }
            None => rows.delete(modules, &digest.0)?,
        }
        match module.map_or(0, |module| module.retired) {
            0 => rows.delete(retired, &digest.0)?,
            at => rows.put(retired, &digest.0, params![at.cast_signed()])?,
        }
    }
    Ok(())
}

/// Reads the records of the stored modules, but not their bytes. `retired` is 0 for a module that is not retired.
fn load_modules(file: &Connection) -> rusqlite::Result<OrdMap<Digest, StoredModule>> {
    let mut statement = file
        .prepare("SELECT digest, size, stored, first, coalesce(at, 0) FROM modules LEFT JOIN retired USING (digest)")?;
    let rows = statement.query_map([], |row| {
        let values = [row.get::<_, i64>(1)?, row.get(2)?, row.get(3)?, row.get(4)?];
        let [size, stored, first, retired] = values.map(i64::cast_unsigned);
        Ok((Digest(row.get(0)?), StoredModule { size, stored, first, retired }))
    })?;
    rows.collect()
}

/// The stored bytes of a module, from the directory's log up to the index `applied`. `None` if the log does not have
/// them.
fn module_bytes_in_log(log: &dyn Storage, digest: &Digest, module: &StoredModule, applied: Index) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut next = module.first;
    while (bytes.len() as u64) < module.stored {
        let entries = log.entries(next, applied + 1, READ_BYTES).ok()?;
        next = entries.last()?.index + 1;
        for chunk in entries.iter().filter_map(chunk_of) {
            // Two hosts may have stored the module at the same time.
            if *chunk.digest == digest.0 && chunk.offset == bytes.len() as u64 {
                bytes.extend_from_slice(&chunk.data);
            }
        }
    }
    Some(bytes)
}

/// The chunk of a module that an entry stores.
fn chunk_of(entry: &Entry) -> Option<StoreModule> {
    let Some(command::Body::Call(call)) = Command::decode(entry.data.clone()).ok()?.body else { return None };
    match DirectoryCommand::decode(call.payload).ok()?.body {
        Some(Body::StoreModule(chunk)) => Some(chunk),
        _ => None,
    }
}

/// Whether the file's header has damage that SQLite would not report. SQLite treats a file of one byte as a new
/// database, and opens a file read-only if its write version, at offset 18, is unknown.
fn has_bad_header(path: &Path) -> bool {
    let mut header = Vec::new();
    let read = File::open(path).and_then(|file| file.take(19).read_to_end(&mut header));
    read.is_ok_and(|bytes| bytes > 0 && header.get(18).is_none_or(|version| *version > 2))
}

/// Whether an error at the start is caused by the file's content, and not by the disk or the system.
fn is_damage(error: &rusqlite::Error) -> bool {
    use ErrorCode::{ConstraintViolation, DatabaseCorrupt, NotADatabase, TooBig, Unknown};
    error
        .sqlite_error_code()
        .is_none_or(|code| matches!(code, DatabaseCorrupt | NotADatabase | Unknown | TooBig | ConstraintViolation))
}

/// Sets up the connection, and creates the tables that are missing. Returns whether the file's structure is intact.
fn prepare_file(file: &Connection) -> rusqlite::Result<bool> {
    file.set_prepared_statement_cache_capacity(STATEMENTS_MAX);
    if file.pragma_query_value(None, "integrity_check", |row| row.get::<_, String>(0))? != "ok" {
        return Ok(false);
    }
    file.pragma_update(None, "journal_mode", "WAL")?;
    // A power loss must not undo an acknowledged change of the members.
    file.pragma_update(None, "synchronous", "FULL")?;
    file.execute_batch(SCHEMA).map(|()| true)
}

/// What the directory's file contains.
#[derive(Default)]
struct StoredDirectory {
    /// Index of the newest applied entry.
    applied: Index,
    state: State,
    /// The snapshot from which the directory was last restored, if any.
    restored_from: Option<SnapshotMeta>,
}

/// Reads the whole directory from its file into memory, when the directory is opened. A file to which nothing was
/// committed yet gives the empty directory.
fn load(file: &Connection) -> rusqlite::Result<StoredDirectory> {
    let head = file
        .query_row("SELECT applied, state, restored_from FROM head", [], |row| {
            Ok((row.get::<_, i64>(0)?, decode::<DirectoryState>(row, 1)?, row.get::<_, Option<Vec<u8>>>(2)?))
        })
        .optional()?;
    let Some((applied, mut state, restored_from)) = head else { return Ok(StoredDirectory::default()) };
    state.hosts = load_records::<HostRecord>(file, "hosts")?;
    state.machines = load_records::<MachineRecord>(file, "machines")?;
    state.access = load_records(file, "access")?;
    state.rollouts = load_records(file, "rollouts")?;
    state.audit = load_records(file, "audit")?;
    state.rules = load_records(file, "rules")?;
    state.templates = load_records(file, "templates")?;
    state.webhooks = load_records(file, "webhooks")?;
    state.revisions = load_records(file, "revisions")?;
    state.ended_logins = load_records(file, "logins")?;
    state.awaited_machines = load_records(file, "awaited")?;
    state.endings = load_records(file, "endings")?;
    let state = State { index: applied.cast_unsigned(), modules: load_modules(file)?, ..state.into() };
    let restored_from = restored_from.and_then(|bytes| decode_meta(&bytes));
    Ok(StoredDirectory { applied: state.index, state, restored_from })
}

fn load_records<T: Message + Default>(file: &Connection, table: &str) -> rusqlite::Result<Vec<T>> {
    let mut statement = file.prepare(format!("SELECT record FROM {table} ORDER BY id"))?;
    let rows = statement.query_map([], |row| decode(row, 0))?;
    rows.collect()
}

fn decode<T: Message + Default>(row: &rusqlite::Row<'_>, column: usize) -> rusqlite::Result<T> {
    let bytes: Vec<u8> = row.get(column)?;
    T::decode(&*bytes).map_err(|error| {
        rusqlite::Error::FromSqlConversionFailure(column, rusqlite::types::Type::Blob, Box::new(error))
    })
}

fn encode_meta(meta: &SnapshotMeta) -> Vec<u8> {
    let conf_state = Some(conf_state::to_proto(meta.conf_state.clone()));
    RaftSnapshot { index: meta.index, term: meta.term, conf_state, data: Bytes::new() }.encode_to_vec()
}

fn decode_meta(bytes: &[u8]) -> Option<SnapshotMeta> {
    let RaftSnapshot { index, term, conf_state, .. } = RaftSnapshot::decode(bytes).ok()?;
    Some(SnapshotMeta { conf_state: conf_state::from_proto(conf_state.unwrap_or_default()), index, term })
}

fn fault(doing: &str, error: rusqlite::Error) -> MachineFault {
    MachineFault::new(format!("the cluster's directory: {doing}")).caused_by(RootCause(error))
}

#[cfg(test)]
mod tests;
