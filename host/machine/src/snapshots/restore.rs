//! Replaces a machine's state by that of a snapshot.
//!
//! A crash at any point leaves the old state or the new one:
//!
//! 1. The snapshot's database is moved beside the machine's, checked, marked with where it comes from, loaded
//!    (sessions, active module) and synced. Any defect of the snapshot is found here, while the old state is untouched.
//! 2. Readers are kept out, and their connections closed.
//! 3. A checkpoint brings all of the old state into its own file and cuts its WAL to nothing; its last connection is
//!    closed, so SQLite removes the WAL and its index. If it does not, another process has the file open, and the old
//!    state stays: a process that closes an old file later would remove the new one's WAL. The folder is synced: from
//!    here on no old WAL can come back, not even after a power loss. The old state is complete in its one file.
//! 4. The new file is renamed over the old one, and the folder synced.
//! 5. The new file is opened and published, and readers are let in.

use std::{path::Path, sync::Arc};

use telegraft_ports::MachineFault;
use telegraft_raft::Snapshot;
use telegraft_sqlite::{Database, files};

use crate::{
    core::{Core, LoadedState},
    load::load,
    modules::catalog,
    snapshots::staged::StagedDatabase,
    state::schema,
};

/// The steps of a restoration, each named for what is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestoreStep {
    /// The new state is written beside the old one.
    Written,
    /// The old state is complete in its own file, and its WAL is empty.
    Checkpointed,
    /// The old state is closed, and its WAL removed.
    Closed,
    /// The new state has replaced the old one.
    Installed,
    /// The new state is open.
    Opened,
}

impl Core {
    /// Replaces the state by a snapshot, and calls `watch` after each step. Does nothing if the snapshot is not newer.
    pub(crate) fn restore(
        &mut self,
        snapshot: &Snapshot,
        mut watch: impl FnMut(RestoreStep, &Path),
    ) -> Result<(), MachineFault> {
        self.check_not_poisoned()?;
        if snapshot.meta.index <= self.committed().meta.applied {
            return Ok(());
        }
        self.reopen()?;
        self.keeper().finish()?;
        let (staged, loaded) = StagedDatabase::write(self.dir(), snapshot, |database| {
            load(self.compiler(), self.options().modules.as_deref(), database)
        })?;
        watch(RestoreStep::Written, self.dir());
        self.swap_database(staged, loaded, watch).inspect_err(|fault| self.poison(fault))?;
        tracing::info!(index = snapshot.meta.index, term = snapshot.meta.term, "state restored from a snapshot");
        Ok(())
    }

    /// Steps 2 to 5 of a restoration.
    fn swap_database(
        &mut self,
        staged: StagedDatabase,
        loaded: LoadedState,
        mut watch: impl FnMut(RestoreStep, &Path),
    ) -> Result<(), MachineFault> {
        let connections = Arc::clone(self.connections());
        let _alone = connections.lock_out_readers();
        let mut old = self.give_up_database()?;
        old.empty_wal()?;
        watch(RestoreStep::Checkpointed, self.dir());
        old.close()?;
        let path = connections.path();
        if ["-wal", "-shm"].iter().any(|suffix| files::with_suffix(path, suffix).exists()) {
            return Err(MachineFault::new(format!(
                "the state was not replaced: another process has {} open. Close that process and start this host \
                 again; only one host at a time can use the file",
                path.display()
            )));
        }
        files::sync_dir(self.dir())?;
        watch(RestoreStep::Closed, self.dir());
        staged.install(path)?;
        watch(RestoreStep::Installed, self.dir());
        let database = Database::open_writer(path)?;
        let meta = schema::read_meta(database.host())?;
        if meta != loaded.committed.meta {
            return Err(MachineFault::new(format!(
                "the state at index {} was restored, but the file has one at index {}; does another process use the folder?",
                loaded.committed.meta.applied, meta.applied
            )));
        }
        watch(RestoreStep::Opened, self.dir());
        self.replace_database(database, loaded)?;
        self.remove_old_states()?;
        self.publish_modules(catalog::digests(self.conn()?)?)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bytes::Bytes;
    use prost::Message;
    use telegraft_ports::{Digest, Machine};
    use telegraft_proto::{
        internal::{Activate, Call, Command, ModuleChunk, command::Body},
        kv,
    };
    use telegraft_raft::{Entry, EntryKind, Index, SnapshotMeta};
    use telegraft_states::{FileImage, IoThrottle};
    use telegraft_wasm::{Compiler, CompilerOptions};
    use tempfile::TempDir;

    use super::*;
    use crate::{MachineReader, SnapshotFolder, encode_snapshot_info, open};

    fn entry(index: Index, body: Body) -> Entry {
        let command = Command { time_us: index, body: Some(body), ..Command::default() };
        Entry { term: 1, index, kind: EntryKind::Normal, data: command.encode_to_vec().into() }
    }

    fn put(index: Index) -> Entry {
        let request = kv::PutRequest { key: format!("k{}", index % 50), value: vec![index as u8; 500].into() };
        let call = Call { method: "kv.v1.Kv/Put".to_owned(), payload: request.encode_to_vec().into() };
        entry(index, Body::Call(call))
    }

    fn history(len: u64) -> Vec<Entry> {
        let digest = Bytes::copy_from_slice(&Digest::of(telegraft_modules::KV).0);
        let data = Bytes::from_static(telegraft_modules::KV);
        let chunk = ModuleChunk { digest: digest.clone(), size: data.len() as u64, data, ..ModuleChunk::default() };
        let activate = Activate { digest, ..Activate::default() };
        let mut entries = vec![entry(1, Body::ModuleChunk(chunk)), entry(2, Body::Activate(activate))];
        entries.extend((3..=len).map(put));
        entries
    }

    fn digest(reader: &MachineReader) -> (Index, String) {
        reader.state_digest().unwrap()
    }

    /// Copies the machine's files as they are, like a killed process leaves them.
    fn copy(dir: &Path) -> TempDir {
        let to = tempfile::tempdir().unwrap();
        for file in fs::read_dir(dir).unwrap() {
            let file = file.unwrap();
            // Skips the WAL's index, which is memory and not a file's content.
            if file.file_type().unwrap().is_file() && !file.path().ends_with("machine.db-shm") {
                fs::copy(file.path(), to.path().join(file.file_name())).unwrap();
            }
        }
        to
    }

    #[test]
    fn a_crash_at_any_step_leaves_the_old_state_or_the_new_one() {
        let cache = tempfile::tempdir().unwrap();
        let compiler = Compiler::new(CompilerOptions::new(cache.path())).unwrap();
        let entries = history(400);
        let folders = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let (mut source, source_reader) = open(compiler.clone(), folders[0].path()).unwrap();
        source.apply(&entries[..300]).unwrap();
        let meta = SnapshotMeta { index: 300, term: 3, ..SnapshotMeta::default() };
        let taken = SnapshotFolder::new(folders[0].path());
        let info = taken.take(&source_reader, 0).unwrap().unwrap();
        let snapshot = Snapshot { meta: meta.clone(), data: encode_snapshot_info(&info) };
        let send = |to: &Path, reader: &MachineReader| {
            let file = to.join("sent");
            let sent = taken.open(info.index, &info.files[0].name).unwrap();
            FileImage::write(&*sent, &file, &mut IoThrottle::unthrottled()).unwrap();
            SnapshotFolder::new(to).accept(reader, &info, &[file]).unwrap();
        };
        let new = digest(&source_reader);

        let (mut machine, reader) = open(compiler.clone(), folders[1].path()).unwrap();
        machine.apply(&entries[..200]).unwrap();
        // Now the WAL holds a part of the old state, and the file the rest.
        machine.make_durable().unwrap();
        machine.apply(&entries[200..250]).unwrap();
        let old = digest(&reader);

        send(folders[1].path(), &reader);
        let mut crashes = Vec::new();
        machine.restore_watched(&snapshot, |step, dir| crashes.push((step, copy(dir)))).unwrap();
        assert_eq!(digest(&reader), new);
        let steps: Vec<RestoreStep> = crashes.iter().map(|(step, _)| *step).collect();
        assert_eq!(
            steps,
            [
                RestoreStep::Written,
                RestoreStep::Checkpointed,
                RestoreStep::Closed,
                RestoreStep::Installed,
                RestoreStep::Opened
            ]
        );

        source.apply(&entries[300..]).unwrap();
        let end = digest(&source_reader);
        for (step, folder) in crashes {
            let files = |suffix: &str| folder.path().join(format!("machine.db{suffix}")).exists();
            if step == RestoreStep::Checkpointed {
                assert_eq!(fs::metadata(folder.path().join("machine.db-wal")).unwrap().len(), 0);
            }
            if matches!(step, RestoreStep::Closed | RestoreStep::Installed) {
                // No WAL exists while either of the two files can have the name after a power loss.
                assert!(!files("-wal") && !files("-shm"), "{step:?}");
            }
            let (mut machine, reader) = open(compiler.clone(), folder.path()).unwrap();
            let installed = matches!(step, RestoreStep::Installed | RestoreStep::Opened);
            let (expected, from) = if installed { (&new, Some(meta.clone())) } else { (&old, None) };
            assert_eq!(digest(&reader), *expected, "{step:?}");
            assert_eq!(machine.restored_from(), from, "{step:?}");
            // The restoration can be repeated, and the machine continues.
            send(folder.path(), &reader);
            machine.restore(&snapshot).unwrap();
            assert_eq!(digest(&reader), new, "{step:?}");
            machine.apply(&entries).unwrap();
            assert_eq!(digest(&reader), end, "{step:?}");
        }
    }

    /// Shows why an old WAL must be removed before the new file gets its name: SQLite would use it for the new file.
    #[test]
    fn an_old_wal_beside_a_new_file_would_be_taken_for_its_own() {
        let cache = tempfile::tempdir().unwrap();
        let compiler = Compiler::new(CompilerOptions::new(cache.path())).unwrap();
        let entries = history(300);
        let folders = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let mut machines = folders.each_ref().map(|folder| open(compiler.clone(), folder.path()).unwrap());
        machines[0].0.apply(&entries[..300]).unwrap();
        machines[0].0.make_durable().unwrap();
        machines[1].0.apply(&entries[..100]).unwrap();
        let new = digest(&machines[0].1);
        let mixed = tempfile::tempdir().unwrap();
        fs::copy(folders[0].path().join("machine.db"), mixed.path().join("machine.db")).unwrap();
        fs::copy(folders[1].path().join("machine.db-wal"), mixed.path().join("machine.db-wal")).unwrap();
        let opened = open(compiler, mixed.path());
        assert!(opened.is_err() || opened.is_ok_and(|(_, reader)| digest(&reader) != new));
    }
}
