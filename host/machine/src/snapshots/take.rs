//! Takes a snapshot, while entries are applied.

use std::{fs, io, path::Path, sync::Arc};

use bytes::Bytes;
use telegraft_ports::{FaultKind, MachineFault, chain};
use telegraft_proto::internal::{SnapshotFile, SnapshotInfo};
use telegraft_raft::Index;
use telegraft_sqlite::files::file_fault;
use telegraft_states::{Bundle, FileImage, Image as _, IoThrottle, State};

use super::{
    files::{BUNDLE, SnapshotFolder, remove_folder, state_list_path, sync_and_describe_all},
    images::{applied_and_kept_indexes, is_still_kept},
};
use crate::{
    read::reader::MachineReader,
    state::{kept_files, schema::DATABASE_FILE},
};

/// Folder of a snapshot that is being taken.
const NEW_FOLDER: &str = "new";

/// What a snapshot does about a kept state that is damaged or missing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DamagedKept {
    /// No snapshot is taken.
    Fail,
    /// The snapshot cannot be rolled back to that state.
    GiveUp,
}

impl SnapshotFolder {
    /// Stores the state as of the newest applied entry, while entries are applied. The snapshot is complete only after
    /// [`SnapshotFolder::complete`], which needs the entry's term and the members of that time. Returns `None` if it
    /// must be tried again: a rollback removed a kept state meanwhile, or the machine's database was replaced.
    ///
    /// # Errors
    ///
    /// If a file cannot be written, if fewer than `reserve_bytes` of the disk would stay free, or if the database or a
    /// kept state is damaged.
    pub fn take(&self, live: &MachineReader, reserve_bytes: u64) -> Result<Option<SnapshotInfo>, MachineFault> {
        self.take_with(live, reserve_bytes, DamagedKept::Fail, &|| ())
    }

    /// Like [`SnapshotFolder::take`], but gives up the kept states that are damaged. For a replica that cannot be
    /// rebuilt from another one.
    ///
    /// # Errors
    ///
    /// As for [`SnapshotFolder::take`], except for kept states.
    pub fn take_undamaged(
        &self,
        live: &MachineReader,
        reserve_bytes: u64,
    ) -> Result<Option<SnapshotInfo>, MachineFault> {
        self.take_with(live, reserve_bytes, DamagedKept::GiveUp, &|| ())
    }

    /// Like [`SnapshotFolder::take`], and calls `on_progress` after each part of the work. The snapshot is written into
    /// a temporary folder, which is then renamed after its index.
    ///
    /// # Errors
    ///
    /// As for [`SnapshotFolder::take`]. Whether a damaged kept state is an error depends on `if_damaged`.
    pub fn take_with(
        &self,
        live: &MachineReader,
        reserve_bytes: u64,
        if_damaged: DamagedKept,
        on_progress: &dyn Fn(),
    ) -> Result<Option<SnapshotInfo>, MachineFault> {
        let should_stop = || {
            on_progress();
            live.is_retired()
        };
        let new = self.folder().join(NEW_FOLDER);
        remove_folder(&new)?;
        fs::create_dir_all(&new).map_err(|e| file_fault("make the folder", &new, e))?;
        let filled = self.write_snapshot_files(
            live,
            &new,
            if_damaged,
            &mut IoThrottle::in_background(reserve_bytes, &should_stop),
        );
        let Ok(Some(info)) = filled else {
            // If the removal fails, the next attempt removes the folder.
            let _ = remove_folder(&new);
            return filled;
        };
        self.remove(info.index)?;
        self.store()
            .while_moving_lists(|| fs::rename(&new, self.folder_at(info.index)))
            .map_err(|e| file_fault("rename", &new, e))?;
        Ok(Some(info))
    }

    /// Writes and syncs the files of a snapshot in the empty folder `to`. `None` if it must be tried again, as for
    /// [`SnapshotFolder::take`].
    fn write_snapshot_files(
        &self,
        live: &MachineReader,
        to: &Path,
        if_damaged: DamagedKept,
        effort: &mut IoThrottle<'_>,
    ) -> Result<Option<SnapshotInfo>, MachineFault> {
        let keeper = live.connections().keeper();
        // The unwritten kept states are stored first. What has changed is known only relative to an earlier commit, so
        // states must be stored in their order.
        keeper.wait_until_written()?;
        let pinned = live.connections().pin()?;
        let mut write = || {
            let state = if live.options().shares_chunks() {
                Some(self.store().take(&pinned, Some(&state_list_path(to, 0)), effort)?)
            } else {
                FileImage::write(&*pinned, &to.join(DATABASE_FILE), effort).map(|()| None)?
            };
            Ok::<_, MachineFault>((applied_and_kept_indexes(&pinned)?, state))
        };
        let ((index, kept_at), mut newer) = match write() {
            Err(_) if pinned.has_ended() => return Ok(None),
            written => written?,
        };
        drop(pinned);
        let database_bytes = newer.as_ref().map_or(0, |state| state.bytes());
        keeper.wait_until_written()?;
        let mut lost = None;
        for &at in &kept_at {
            match self.add_kept(live, at, to, &mut newer, effort) {
                Err(_) if !is_still_kept(live, at)? => return Ok(None),
                Err(fault) if fault.kind == FaultKind::Damaged && if_damaged == DamagedKept::GiveUp => {
                    tracing::error!(error = %chain(&fault), "the state is copied without it, and cannot be rolled back to it");
                    kept_files::mark_lost(to, at)?;
                    lost = Some(at);
                }
                added => added?,
            }
        }
        *keeper.lost.lock() = lost;
        drop(newer);
        let states = self.states_in(to)?;
        let mut files = sync_and_describe_all(to, &kept_at)?;
        if !states.is_empty() {
            let (id, bytes) = Bundle::describe(&states);
            files.insert(0, SnapshotFile { name: BUNDLE.to_owned(), bytes, sha256: Bytes::copy_from_slice(&id) });
        }
        Ok(Some(SnapshotInfo { index, files, database_bytes, ..SnapshotInfo::default() }))
    }

    /// Links the kept state of the activation `at` into the snapshot's folder `to`. `newer` is the state that was
    /// stored last, or `None` if states share no chunks yet. With one, a kept state that is still a whole database is
    /// first converted into a state that shares its chunks, and becomes `newer` for the next one.
    fn add_kept(
        &self,
        live: &MachineReader,
        at: Index,
        to: &Path,
        newer: &mut Option<Arc<State>>,
        effort: &mut IoThrottle<'_>,
    ) -> Result<(), MachineFault> {
        let keeper = live.connections().keeper();
        let plain = kept_files::path(&self.machine, at);
        if plain.exists() && !kept_files::is_lost(&plain) {
            // The whole database is checked first, because the new hashes of its chunks would hide any damage.
            let image = keeper.verified_image(at)?;
            if let Some(newer) = newer {
                *newer = self.store().add(&*image, newer, &state_list_path(&self.machine, at), effort)?;
                match fs::remove_file(&plain) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        return Err(file_fault("remove", &plain, error));
                    }
                    Ok(()) => {}
                    // Its rollback was given up meanwhile, or the whole state replaced.
                    Err(_) if !is_still_kept(live, at)? && !live.is_retired() => kept_files::remove(&self.machine, at)?,
                    Err(_) => {}
                }
            }
        }
        let linked = self.link(&kept_files::in_either_form(plain), to)?;
        if kept_files::is_list(&linked) { keeper.image(at).map(drop) } else { Ok(()) }
    }
}
