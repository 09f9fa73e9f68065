//! [`MachineImages`]: a machine's whole state at one index, without a copy. Trials and backups read it.

use std::{collections::BTreeMap, sync::Arc};

use telegraft_ports::{FaultKind, MachineFault, chain};
use telegraft_raft::Index;
use telegraft_states::{Image, IoThrottle, PinnedCommit};

use super::files::SnapshotFolder;
use crate::{
    modules::activations,
    read::reader::MachineReader,
    state::{
        kept_files,
        schema::{self, DATABASE_FILE},
    },
};

/// The databases of a machine. They stay readable while entries are applied and snapshots are removed.
#[derive(Clone)]
pub struct MachineImages {
    /// The applied index.
    pub index: Index,
    /// The machine's database.
    pub database: Arc<dyn Image>,
    /// The kept states, by the indexes of their activations; `None` for one that is lost.
    pub kept: BTreeMap<Index, Option<Arc<dyn Image>>>,
}

impl MachineImages {
    /// The newest commit of a machine. Its WAL grows until the result is dropped, and reads fail if its database is
    /// replaced.
    ///
    /// # Errors
    ///
    /// If the state cannot be read, or was rolled back in this moment.
    pub fn pinned(live: &MachineReader) -> Result<MachineImages, MachineFault> {
        MachineImages::from_pinned(live, live.connections().pin()?)
    }

    /// Like [`MachineImages::pinned`], for long work. First stores what has changed since the last state, as a snapshot
    /// does, so the WAL does not grow, and replacing the database does no harm. Below feature level 12, it is the same
    /// as `pinned`.
    ///
    /// # Errors
    ///
    /// Also if the state cannot be written.
    pub fn stored(live: &MachineReader, effort: &mut IoThrottle<'_>) -> Result<MachineImages, MachineFault> {
        let keeper = live.connections().keeper();
        keeper.wait_until_written()?;
        let pinned = live.connections().pin()?;
        let mut images = MachineImages::from_pinned(live, pinned.clone())?;
        if live.options().shares_chunks() {
            images.database = keeper.store().take(&pinned, None, effort)?;
        }
        Ok(images)
    }

    fn from_pinned(live: &MachineReader, pinned: Arc<PinnedCommit>) -> Result<MachineImages, MachineFault> {
        let (index, kept_at) = applied_and_kept_indexes(&pinned)?;
        let kept = |at| Ok((at, skip_if_damaged(live, at, live.connections().keeper().image(at))?));
        Ok(MachineImages {
            index,
            database: pinned,
            kept: kept_at.into_iter().map(kept).collect::<Result<_, MachineFault>>()?,
        })
    }

    /// A snapshot.
    ///
    /// # Errors
    ///
    /// If it cannot be read.
    pub fn of_snapshot(snapshots: &SnapshotFolder, index: Index) -> Result<MachineImages, MachineFault> {
        let folder = snapshots.folder_at(index);
        let store = snapshots.store();
        let database = kept_files::open(store, &folder.join(DATABASE_FILE))?;
        let kept = |(at, _)| (at, kept_files::open(store, &kept_files::path(&folder, at)).ok());
        Ok(MachineImages { index, database, kept: kept_files::complete_in(&folder)?.into_iter().map(kept).collect() })
    }
}

/// The applied index of a commit, and the activations whose states it keeps, the newest first.
pub(crate) fn applied_and_kept_indexes(pinned: &PinnedCommit) -> Result<(Index, Vec<Index>), MachineFault> {
    pinned.query(|database| {
        Ok((schema::read_meta(database.host())?.applied, activations::kept_state_indexes(database.host())?))
    })
}

/// Whether the machine still keeps the state of this activation.
pub(super) fn is_still_kept(live: &MachineReader, at: Index) -> Result<bool, MachineFault> {
    Ok(!live.is_retired() && live.read(|database, _| activations::kept_state_indexes(database.host()))?.contains(&at))
}

/// Judges the result of reading the kept state of the activation `at`. Returns `None` if that state is damaged, because
/// the data is still worth saving without it. If the machine no longer keeps the state, the error tells the caller to
/// try again.
pub(super) fn skip_if_damaged<T>(
    live: &MachineReader,
    at: Index,
    read: Result<T, MachineFault>,
) -> Result<Option<T>, MachineFault> {
    match read {
        Err(_) if !is_still_kept(live, at)? => {
            Err(MachineFault::new("the machine's state was replaced meanwhile: try again"))
        }
        Err(fault) if fault.kind == FaultKind::Damaged => {
            tracing::error!(error = %chain(&fault), "the state is copied without it, and cannot be rolled back to it");
            Ok(None)
        }
        read => read.map(Some),
    }
}
