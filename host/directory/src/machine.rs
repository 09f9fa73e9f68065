//! The directory as a replicated state machine. Owns its SQLite file, in which every record is a row, and the files of the
//! modules. A commit writes only changed records, and is durable when it returns.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use bytes::Bytes;
use imbl::{OrdMap, ordmap::DiffItem};
use prost::Message;
use rusqlite::{Connection, OptionalExtension as _, ToSql, Transaction, TransactionBehavior, params};
use telegraft_ports::{Cause, Digest, Machine, MachineFault, Outcome, Root, conf_state};
use telegraft_proto::internal::{
    Actor, Call, Command, DirectoryCommand, DirectoryState, HostRecord, MachineRecord, RaftSnapshot, StoreModule,
    command, directory_command::Body,
};
use telegraft_raft::{Entry, EntryKind, Index, Snapshot, SnapshotMeta, Storage};

use crate::{
    actions,
    commands::{self, ACCESS_LEVEL, FEATURE_LEVEL},
    modules::ModuleFiles,
    state::{State, StoredModule},
};

const FILE: &str = "directory.db";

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
    CREATE TABLE IF NOT EXISTS webhooks (id INTEGER PRIMARY KEY, record BLOB NOT NULL) STRICT;
";

/// Bytes of the log that are read at once to find a module.
const READ_BYTES: u64 = 4 << 20;

/// The `method` of all calls in the directory's log.
const METHOD: &str = "directory";

/// Wraps a command of the directory in a log entry's command.
#[must_use]
pub fn command(body: Body) -> Command {
    command_by(None, body)
}

/// Like [`command()`], with the actor for the audit log. Hosts below [`ACCESS_LEVEL`] halt at a command that has one.
#[must_use]
pub fn command_by(actor: Option<Actor>, body: Body) -> Command {
    let payload = DirectoryCommand { body: Some(body), actor }.encode_to_vec().into();
    Command { body: Some(command::Body::Call(Call { method: METHOD.to_owned(), payload })), ..Command::default() }
}

/// The directory of this host. It publishes each new state to its readers.
pub struct Directory {
    file: Connection,
    modules: ModuleFiles,
    state: State,
    applied: Index,
    restored_from: Option<SnapshotMeta>,
    halted: Option<String>,
    on_change: Box<dyn Fn(&State) + Send>,
}

impl Directory {
    /// Opens the directory in an existing folder. `on_change` is called with the current state, and later with each new
    /// one.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened or read.
    pub fn open(folder: &Path, on_change: impl Fn(&State) + Send + 'static) -> Result<Self, MachineFault> {
        let path = folder.join(FILE);
        let fault = |error: rusqlite::Error| fault(&format!("cannot open {}", path.display()), error);
        let file = Connection::open(&path).map_err(fault)?;
        let (applied, state, restored_from) = load(&file).map_err(fault)?;
        // Versions below `ACCESS_LEVEL` leave this row alone, and would have skipped changes such as a token's revocation.
        let written: Option<i64> =
            file.query_row("SELECT applied FROM writer", [], |row| row.get(0)).optional().map_err(fault)?;
        if state.level >= ACCESS_LEVEL && written != Some(applied.cast_signed()) {
            return Err(MachineFault::new(format!(
                "a version that is too old for this cluster has changed {}, so its tokens and roles may be outdated. If a \
                 majority of the other hosts is up, move this host's data folder away and keep it, start the host with an \
                 empty one, and run `telegraft cluster replace` with its id",
                path.display()
            )));
        }
        check_level(&state)?;
        let modules = ModuleFiles::of(folder);
        modules.keep_only(&state.modules);
        on_change(&state);
        Ok(Self { file, modules, state, applied, restored_from, halted: None, on_change: Box::new(on_change) })
    }

    /// Writes the files of modules that only the directory's log has: earlier versions left the bytes there.
    ///
    /// # Errors
    ///
    /// If a file cannot be written. A module that the log does not have is left out.
    pub fn take_modules_from(&self, log: &dyn Storage) -> Result<(), MachineFault> {
        for (digest, module) in self.state.modules.iter().filter(|(digest, module)| !self.modules.has(digest, module)) {
            if let Some(bytes) = bytes_in(log, digest, module, self.applied) {
                self.modules.write(digest, 0, &bytes)?;
                self.modules.sync([digest].into_iter())?;
            }
        }
        Ok(())
    }

    fn save(
        &mut self,
        mut next: State,
        applied: Index,
        restored_from: Option<SnapshotMeta>,
    ) -> Result<(), MachineFault> {
        next.index = applied;
        let saved = self.file.transaction_with_behavior(TransactionBehavior::Immediate).and_then(|transaction| {
            save_hosts(&transaction, &self.state, &next)?;
            let (old, by_number) = (&self.state, |number: &u64| number.cast_signed());
            save_records(&transaction, "machines", [&old.machines, &next.machines], by_number)?;
            save_records(&transaction, "audit", [&old.audit.records, &next.audit.records], by_number)?;
            save_records(&transaction, "access", [&old.access.records, &next.access.records], String::clone)?;
            save_records(&transaction, "webhooks", [&old.webhooks, &next.webhooks], by_number)?;
            save_modules(&transaction, &self.state, &next)?;
            let head = DirectoryState {
                cluster_id: next.cluster_id.clone(),
                name: next.name.clone(),
                level: next.level,
                last_group: next.last_group,
                ..DirectoryState::default()
            };
            transaction.prepare_cached("INSERT OR REPLACE INTO head VALUES (0, ?1, ?2, ?3)")?.execute(params![
                applied.cast_signed(),
                head.encode_to_vec(),
                restored_from.as_ref().map(encode_meta)
            ])?;
            transaction
                .prepare_cached("INSERT OR REPLACE INTO writer VALUES (0, ?1)")?
                .execute([applied.cast_signed()])?;
            transaction.commit()
        });
        saved.map_err(|error| fault("cannot write its file", error))?;
        for change in self.state.modules.diff(&next.modules) {
            if let DiffItem::Remove(digest, _) = change {
                self.modules.remove(digest);
            }
        }
        (self.applied, self.restored_from) = (applied, restored_from);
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
        let (mut next, mut applied, mut outcomes) = (self.state.clone(), self.applied, Vec::new());
        let mut written = BTreeSet::new();
        for entry in entries {
            if entry.index <= self.applied {
                outcomes.push(Ok(Bytes::new()));
                continue;
            }
            let before = next.modules.clone();
            let Some((outcome, chunk)) = apply(&mut next, entry) else {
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
                if before.get(&digest).map(|module| module.stored) != Some(module.stored) {
                    if self.modules.write(&digest, offset, &data)? {
                        written.insert(digest);
                    }
                } else if module.is_complete() && !self.modules.has(&digest, module) {
                    self.modules.write_again(&digest, module.size, offset, &data)?;
                }
            }
            outcomes.push(outcome);
            applied = entry.index;
        }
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
        self.save(state, snapshot.meta.index, Some(snapshot.meta.clone()))
    }

    fn restored_from(&self) -> Option<SnapshotMeta> {
        self.restored_from.clone()
    }

    fn halted(&self) -> Option<String> {
        self.halted.clone()
    }
}

/// Refuses a state of which this version would keep only the parts that it knows.
fn check_level(state: &State) -> Result<(), MachineFault> {
    if state.level <= FEATURE_LEVEL {
        return Ok(());
    }
    Err(MachineFault::new(
        "this cluster uses features that only a newer version of Telegraft has: run that version on this host",
    ))
}

/// Applies one entry. Returns the outcome, and the chunk of a module that is to be written. Returns `None` if only a newer
/// version knows the entry's content.
fn apply(state: &mut State, entry: &Entry) -> Option<(Outcome, Option<StoreModule>)> {
    state.index = entry.index;
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        return Some((Ok(Bytes::new()), None));
    }
    let malformed = || Some((Err(Cause::MalformedEntry.into()), None));
    let Ok(command) = Command::decode(entry.data.clone()) else { return malformed() };
    let Some(command::Body::Call(call)) = command.body else { return None };
    let Ok(inner) = DirectoryCommand::decode(call.payload.clone()) else { return malformed() };
    if inner.encoded_len() < call.payload.len() {
        return None;
    }
    let chunk = if let Some(Body::StoreModule(chunk)) = &inner.body { Some(chunk.clone()) } else { None };
    let before = state.clone();
    let mut outcome = commands::apply(state, inner.clone())?;
    if let Ok(reply) = &mut outcome
        && state.level >= ACCESS_LEVEL
    {
        actions::record(&before, state, inner, command.time_us, reply);
    }
    let is_stored = outcome.is_ok();
    Some((outcome, chunk.filter(|_| is_stored)))
}

/// Writes new and changed records, and deletes those that no longer exist. `id` converts a key to the table's.
fn save_records<K: Ord + Clone, R: Message + PartialEq, I: ToSql>(
    transaction: &Transaction<'_>,
    table: &str,
    [old, new]: [&OrdMap<K, Arc<R>>; 2],
    id: impl Fn(&K) -> I,
) -> rusqlite::Result<()> {
    for change in old.diff(new) {
        match change {
            DiffItem::Add(key, record) | DiffItem::Update { new: (key, record), .. } => {
                put(transaction, table, id(key), &**record)?;
            }
            DiffItem::Remove(key, _) => {
                transaction.prepare_cached(&format!("DELETE FROM {table} WHERE id = ?1"))?.execute([id(key)])?;
            }
        }
    }
    Ok(())
}

/// Writes new and changed hosts. None is ever deleted.
fn save_hosts(transaction: &Transaction<'_>, old: &State, new: &State) -> rusqlite::Result<()> {
    for (id, record) in new.hosts.iter().filter(|(id, record)| old.hosts.get(id) != Some(record)) {
        put(transaction, "hosts", id.cast_signed(), &**record)?;
    }
    Ok(())
}

fn put(transaction: &Transaction<'_>, table: &str, id: impl ToSql, record: &impl Message) -> rusqlite::Result<()> {
    let mut put = transaction.prepare_cached(&format!("INSERT OR REPLACE INTO {table} VALUES (?1, ?2)"))?;
    put.execute(params![id, record.encode_to_vec()]).map(drop)
}

/// Writes new and changed modules, and deletes removed ones.
fn save_modules(transaction: &Transaction<'_>, old: &State, new: &State) -> rusqlite::Result<()> {
    let mut put = transaction
        .prepare_cached("INSERT OR REPLACE INTO modules (digest, size, stored, first) VALUES (?1, ?2, ?3, ?4)")?;
    let mut remove = transaction.prepare_cached("DELETE FROM modules WHERE digest = ?1")?;
    // Earlier versions do not know this table, and may open the file again.
    let mut retire = transaction.prepare_cached("INSERT OR REPLACE INTO retired VALUES (?1, ?2)")?;
    let mut resume = transaction.prepare_cached("DELETE FROM retired WHERE digest = ?1")?;
    for change in old.modules.diff(&new.modules) {
        let (digest, module) = match change {
            DiffItem::Add(digest, module) | DiffItem::Update { new: (digest, module), .. } => (digest, Some(module)),
            DiffItem::Remove(digest, _) => (digest, None),
        };
        match module {
            Some(&StoredModule { size, stored, first, .. }) => {
                put.execute(params![digest.0, size.cast_signed(), stored.cast_signed(), first.cast_signed()])?
            }
            None => remove.execute([digest.0])?,
        };
        match module.map_or(0, |module| module.retired) {
            0 => resume.execute([digest.0])?,
            at => retire.execute(params![digest.0, at.cast_signed()])?,
        };
    }
    Ok(())
}

fn modules(file: &Connection) -> rusqlite::Result<OrdMap<Digest, StoredModule>> {
    let mut statement = file
        .prepare("SELECT digest, size, stored, first, coalesce(at, 0) FROM modules LEFT JOIN retired USING (digest)")?;
    let rows = statement.query_map([], |row| {
        let values = [row.get::<_, i64>(1)?, row.get(2)?, row.get(3)?, row.get(4)?];
        let [size, stored, first, retired] = values.map(i64::cast_unsigned);
        Ok((Digest(row.get(0)?), StoredModule { size, stored, first, retired }))
    })?;
    rows.collect()
}

/// The stored bytes of a module, from the directory's log up to the index `applied`. `None` if the log does not have them.
fn bytes_in(log: &dyn Storage, digest: &Digest, module: &StoredModule, applied: Index) -> Option<Vec<u8>> {
    let (mut bytes, mut next) = (Vec::new(), module.first);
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

fn load(file: &Connection) -> rusqlite::Result<(Index, State, Option<SnapshotMeta>)> {
    file.pragma_update(None, "journal_mode", "WAL")?;
    // A power loss must not undo an acknowledged change of the members.
    file.pragma_update(None, "synchronous", "FULL")?;
    file.execute_batch(SCHEMA)?;
    let head = file
        .query_row("SELECT applied, state, restored_from FROM head", [], |row| {
            Ok((row.get::<_, i64>(0)?, decode::<DirectoryState>(row, 1)?, row.get::<_, Option<Vec<u8>>>(2)?))
        })
        .optional()?;
    let Some((applied, mut state, restored_from)) = head else { return Ok((0, State::default(), None)) };
    state.hosts = records::<HostRecord>(file, "hosts")?;
    state.machines = records::<MachineRecord>(file, "machines")?;
    state.access = records(file, "access")?;
    state.audit = records(file, "audit")?;
    state.webhooks = records(file, "webhooks")?;
    let state = State { index: applied.cast_unsigned(), modules: modules(file)?, ..state.into() };
    Ok((state.index, state, restored_from.and_then(|bytes| decode_meta(&bytes))))
}

fn records<T: Message + Default>(file: &Connection, table: &str) -> rusqlite::Result<Vec<T>> {
    let mut statement = file.prepare(&format!("SELECT record FROM {table} ORDER BY id"))?;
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
    MachineFault::new(format!("the cluster's directory: {doing}")).caused_by(Root(error))
}

#[cfg(test)]
mod tests;
