//! Copies of a machine's state without free space, and so without the bytes of deleted rows: for backups, and for a
//! replica that is shrunk. Snapshots keep the pages as they are, so that they can share them.

use std::{path::Path, sync::Arc};

use telegraft_ports::MachineFault;
use telegraft_proto::internal::SnapshotFile;
use telegraft_raft::Index;
use telegraft_sqlite::{CompactionOutcome, Database, compact, fault};
use telegraft_states::{FileImage, Image, IoThrottle, check_space};

use super::{
    files::sync_and_describe_all,
    images::{applied_and_kept_indexes, skip_if_damaged},
};
use crate::{
    read::reader::MachineReader,
    state::{kept_files, schema::DATABASE_FILE},
};

/// Copies one of a machine's databases to `to`, if at least `reserve_bytes` bytes of the disk stay free.
pub(crate) fn copy_image(
    live: &MachineReader,
    image: Arc<dyn Image>,
    to: &Path,
    reserve_bytes: u64,
    stop: &dyn Fn() -> bool,
) -> Result<CompactionOutcome, MachineFault> {
    let from = live.connections().keeper().open(image)?;
    let database = Database::open_reader(from.path())?;
    let pragma = |name| database.host().pragma_query_value(None, name, |row| row.get::<_, i64>(0));
    let used = || Ok((pragma("page_count")? - pragma("freelist_count")?).saturating_mul(pragma("page_size")?));
    let bytes = used().map_err(|e| fault("cannot ask for the size of the database", e))?;
    database.close()?;
    check_space(to.parent().unwrap_or(to), bytes.max(0).unsigned_abs(), reserve_bytes)?;
    compact(from.path(), to, stop)
}

/// Copies the state as of the newest applied entry into the empty folder `to`, while entries are applied. Gives up the
/// kept states that are damaged. Returns its index and its files, synced; `None` if it was stopped, or the database was
/// replaced.
pub(super) fn copy_for_backup(
    live: &MachineReader,
    to: &Path,
    reserve_bytes: u64,
    stop: &dyn Fn() -> bool,
) -> Result<Option<(Index, Vec<SnapshotFile>)>, MachineFault> {
    // The closure returns false if the copy was stopped.
    let copy = |image: Arc<dyn Image>, to: &Path| match copy_image(live, image.clone(), to, reserve_bytes, stop)? {
        CompactionOutcome::Impossible(why) => {
            // Such a backup is better than none.
            tracing::warn!(
                why,
                "a database is backed up with its free space, which may have the bytes of deleted rows"
            );
            FileImage::write(&*image, to, &mut IoThrottle::in_background(reserve_bytes, stop)).map(|()| true)
        }
        ended => Ok(ended == CompactionOutcome::Done),
    };
    let pinned = live.connections().pin()?;
    let (index, kept_at) = applied_and_kept_indexes(&pinned)?;
    let copied = copy(pinned.clone(), &to.join(DATABASE_FILE));
    if pinned.has_ended() || !copied? {
        return Ok(None);
    }
    drop(pinned);
    for &at in &kept_at {
        match skip_if_damaged(live, at, live.connections().kept_state(at))?
            .map(|image| copy(image, &kept_files::path(to, at)))
            .transpose()?
        {
            Some(true) => {}
            Some(false) => return Ok(None),
            None => kept_files::mark_lost(to, at)?,
        }
    }
    Ok(Some((index, sync_and_describe_all(to, &kept_at)?)))
}
