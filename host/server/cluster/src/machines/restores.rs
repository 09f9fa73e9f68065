//! Backups from which machines are being created on this host: receives and checks them, and moves their files to
//! the machines.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context as _;
use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use telegraft_machine::{bootstrap_from_backup, calls_in_folder, check_space, mark_unreleased, read_backup};
use telegraft_ports::{Digest, anchor};
use telegraft_proto::{
    internal::{MachineRecord, Source},
    v1::RestoreMachine,
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::start::MACHINES_FOLDER;
use tokio::{io::AsyncWriteExt as _, task::spawn_blocking};

use super::hold;

/// The folder for their files.
pub const RESTORES_FOLDER: &str = "restores";

/// Number of indexes that a restored log leaves out after those of the machine that it replaces. They cover what that
/// machine still applies meanwhile, and make the writes that are in doubt there expire.
const SKIPPED_ENTRIES: u64 = telegraft_machine::SESSION_ENTRIES / 2;
/// Maximum index of a machine that is replaced. No log gets so far, and JSON's numbers hold twice as much.
const REPLACED_INDEX_MAX: u64 = 1 << 52;

/// Moves the files of a backup to the machine's folder, before its first start.
///
/// # Errors
///
/// If they are missing or cannot be moved.
pub fn move_into_place(host: &HostState, record: &MachineRecord, folder: &Path) -> anyhow::Result<()> {
    let machines = folder.parent().unwrap_or(folder);
    let from = host.settings.data_dir.join(RESTORES_FOLDER).join(&record.restored);
    if !folder.exists() && from.exists() {
        fs::create_dir_all(machines)?;
        let draft = drafts_folder(host).join(&record.restored);
        move_folder(&from, folder, &draft, host.reserve_bytes_for_copies())
            .with_context(|| format!("cannot move {} to {}", from.display(), folder.display()))?;
    }
    let name = &record.name;
    anyhow::ensure!(
        folder.join("machine.db").exists(),
        "the state from which the machine {name} is restored is gone. Drop it, and restore the backup again: \
         telegraft machine drop {name} --force"
    );
    Ok(())
}

/// The folder for unfinished copies, if the machines are on another disk than the rest of the data folder.
pub(super) fn drafts_folder(host: &HostState) -> PathBuf {
    anchor::resolve(&host.settings.data_dir.join(MACHINES_FOLDER)).join(RESTORES_FOLDER)
}

/// Moves a folder durably. To another disk it is copied by way of `draft`, so that a crash leaves no machine with a
/// part of its files. A copy leaves `reserve_bytes` of that disk free.
fn move_folder(from: &Path, to: &Path, draft: &Path, reserve_bytes: u64) -> anyhow::Result<()> {
    let sync_destination = || fs::File::open(to.parent().unwrap_or(to))?.sync_all();
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
        renamed => return Ok(renamed.and_then(|()| sync_destination())?),
    }
    if draft.exists() {
        fs::remove_dir_all(draft)?;
    }
    if let Err(error) = copy_durably(from, draft, reserve_bytes) {
        // The next attempt begins again, and the other machines may need the space until then.
        let _ = fs::remove_dir_all(draft);
        return Err(error);
    }
    fs::rename(draft, to)?;
    sync_destination()?;
    Ok(fs::remove_dir_all(from)?)
}

/// Copies a folder with all that is in it, and syncs each file and folder. Fails before a file would leave less than
/// `reserve_bytes` free.
fn copy_durably(from: &Path, to: &Path, reserve_bytes: u64) -> anyhow::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        let copy = to.join(entry.file_name());
        if metadata.is_dir() {
            copy_durably(&entry.path(), &copy, reserve_bytes)?;
        } else {
            check_space(to, metadata.len(), reserve_bytes)?;
            fs::copy(entry.path(), &copy)?;
            fs::File::open(&copy)?.sync_all()?;
        }
    }
    Ok(fs::File::open(to)?.sync_all()?)
}

/// The files of a machine that is to be restored from a backup. They are removed on drop, unless the machine was
/// created.
pub struct StagedRestore {
    folder: PathBuf,
    /// The modules that the cluster must get first, with their files.
    pub modules: Vec<(Digest, PathBuf)>,
    /// The machine in the backup, and the index at which the new log begins.
    pub source: Source,
    /// That machine's name.
    pub former_name: String,
    /// Whether the backup says that it was held.
    was_held: bool,
}

impl StagedRestore {
    /// Receives a backup, whose first part is in `first`, and checks it. `replaced_index` is the newest index of the
    /// machine that the restore replaces, or 0. Each further part of the stream may raise it.
    ///
    /// # Errors
    ///
    /// Returns the refusal of a bad backup, or the error with which the stream failed.
    pub async fn receive<E: From<Refusal>>(
        host: &HostState,
        first: Bytes,
        mut replaced_index: u64,
        mut stream: impl Stream<Item = Result<RestoreMachine, E>> + Unpin,
    ) -> Result<Self, E> {
        let name = format!("{:032x}", rand::random::<u128>());
        let folder = host.settings.data_dir.join(RESTORES_FOLDER).join(name);
        // From here on, dropping `restored` removes the folder.
        let restored = Self {
            folder,
            modules: Vec::new(),
            source: Source::default(),
            former_name: String::new(),
            was_held: false,
        };
        tokio::fs::create_dir_all(&restored.folder).await.map_err(not_stored)?;
        let path = restored.folder.join("backup.tar");
        let mut file = tokio::fs::File::create(&path).await.map_err(not_stored)?;
        let mut part = first;
        let reserve_bytes = host.reserve_bytes_for_copies();
        loop {
            let folder = restored.folder.clone();
            let bytes = part.len() as u64;
            let checked = spawn_blocking(move || check_space(&folder, bytes, reserve_bytes)).await;
            checked.map_err(not_stored)?.map_err(not_stored)?;
            file.write_all(&part).await.map_err(not_stored)?;
            let Some(next) = stream.try_next().await? else { break };
            part = next.data;
            replaced_index = replaced_index.max(next.replaced_index);
        }
        file.flush().await.map_err(not_stored)?;
        if replaced_index > REPLACED_INDEX_MAX {
            return Err(Refusal::bad_call(format!("`replaced_index` is at most {REPLACED_INDEX_MAX}")).into());
        }
        let founder = host.id();
        let unpacked = spawn_blocking(move || unpack(restored, &path, reserve_bytes, founder, replaced_index)).await;
        unpacked.map_err(|e| Refusal::defect("the check of the backup panicked").caused_by(e))?.map_err(E::from)
    }

    /// The folder with the machine's state.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Gives the state its [mark](hold), and returns that. Needs a feature level with calls.
    ///
    /// # Errors
    ///
    /// Refuses a state that cannot be read or written.
    pub async fn mark(&self, host: Arc<HostState>) -> Result<u64, Refusal> {
        let folder = self.folder.clone();
        let held_as = self.was_held.then(|| self.source.origin.clone());
        let marking = spawn_blocking(move || {
            let mark = hold::mark_for_restore(&host, calls_in_folder(&folder)?.released_origin, held_as.as_deref());
            mark_unreleased(&folder, mark).map(|()| mark)
        });
        let marked = marking.await.map_err(|e| Refusal::defect("the check of the backup panicked").caused_by(e))?;
        marked.map_err(|e| Refusal::bad_call("the backup is refused").caused_by(e))
    }

    /// The name of the folder, under which the machine finds it.
    pub fn name(&self) -> String {
        self.folder.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Leaves the files to the machine that is being created. Returns their folder.
    pub fn keep(mut self) -> PathBuf {
        std::mem::take(&mut self.folder)
    }
}

impl Drop for StagedRestore {
    fn drop(&mut self) {
        if self.folder.as_os_str().is_empty() {
            return;
        }
        let folder = std::mem::take(&mut self.folder);
        spawn_blocking(move || {
            if let Err(error) = fs::remove_dir_all(&folder) {
                tracing::warn!(%error, "the files of a backup cannot be removed from {}", folder.display());
            }
        });
    }
}

fn not_stored(error: impl std::error::Error + Send + Sync + 'static) -> Refusal {
    Refusal::new(Cause::ReadExhausted, "the backup cannot be stored").caused_by(error)
}

/// Checks and unpacks the archive at `backup`, removes the archive, and turns its state into that of a new machine
/// whose first voter is `founder`. Leaves `reserve_bytes` of the disk free.
fn unpack(
    mut restored: StagedRestore,
    backup: &Path,
    reserve_bytes: u64,
    founder: u64,
    replaced_index: u64,
) -> Result<StagedRestore, Refusal> {
    let bad = || Refusal::bad_call("the backup is refused");
    let file = fs::File::open(backup).map_err(|e| bad().caused_by(e))?;
    let info = read_backup(file, Some((&restored.folder, reserve_bytes))).map_err(|e| bad().caused_by(e))?;
    fs::remove_file(backup).map_err(|e| bad().caused_by(e))?;
    // Indexes under one name must not go back, so the new log begins beyond that of the machine that it replaces.
    let after = if replaced_index > info.index { replaced_index + SKIPPED_ENTRIES } else { 0 };
    restored.modules =
        bootstrap_from_backup(&restored.folder, &info, founder, after).map_err(|e| bad().caused_by(e))?;
    restored.was_held = info.held;
    restored.source = Source { origin: info.origin, index: after.max(info.index), ..Source::default() };
    restored.former_name = info.machine;
    Ok(restored)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn a_restored_state_reaches_a_folder_of_machines_on_another_disk() {
        let data_disk = tempfile::tempdir().unwrap();
        // This is a file system of its own that needs no privileges.
        let other_disk = tempfile::tempdir_in("/dev/shm").unwrap();
        let from = data_disk.path().join("backup");
        let to = other_disk.path().join("2");
        let draft = other_disk.path().join("restores/backup");
        fs::create_dir_all(from.join("snapshots")).unwrap();
        fs::write(from.join("snapshots/info"), "state").unwrap();

        let error = move_folder(&from, &to, &draft, u64::MAX).unwrap_err();
        assert!(error.to_string().contains("free disk space"), "{error}");
        assert!(from.exists() && !to.exists() && !draft.exists());

        fs::create_dir_all(draft.join("left by a crash")).unwrap();
        move_folder(&from, &to, &draft, 0).unwrap();
        assert_eq!(fs::read_to_string(to.join("snapshots/info")).unwrap(), "state");
        assert_eq!(fs::read_dir(&to).unwrap().count(), 1);
        assert!(!from.exists() && !draft.exists());
    }
}
