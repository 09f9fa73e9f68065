//! Copies of a machine's state without free space, and so without the bytes of deleted rows: for backups, and for a replica
//! that is shrunk. Snapshots are copied page by page instead, which is faster.

use std::{fs, path::Path};

use telegraft_ports::MachineFault;
use telegraft_proto::internal::SnapshotFile;
use telegraft_raft::Index;
use telegraft_sqlite::{
    Compacted, Database, compact, fault,
    files::{file_fault, with_suffix},
};

use super::files::{DamagedKept, all_described, check_space, copy_state, link_kept};
use crate::{
    modules::{activations, kept},
    read::reader::MachineReader,
    state::schema::{self, DATABASE_FILE},
};

/// Copies the database at `from` to `to`, if at least `left` bytes of the disk stay free.
pub(crate) fn copy_file(from: &Path, to: &Path, left: u64, stop: &dyn Fn() -> bool) -> Result<Compacted, MachineFault> {
    let database = Database::open_reader(from)?;
    let pragma = |name| database.host().pragma_query_value(None, name, |row| row.get::<_, i64>(0));
    let used = || Ok((pragma("page_count")? - pragma("freelist_count")?).saturating_mul(pragma("page_size")?));
    let bytes = used().map_err(|e| fault("cannot ask for the size of the database", e))?;
    database.close()?;
    check_space(to.parent().unwrap_or(to), bytes.max(0).unsigned_abs(), left)?;
    compact(from, to, stop)
}

/// Copies the machine's database as of its newest commit into the folder `to`, while entries are applied. Also stops if the
/// database is to be replaced.
pub(crate) fn copy_live(
    live: &MachineReader,
    to: &Path,
    left: u64,
    stop: &dyn Fn() -> bool,
) -> Result<Compacted, MachineFault> {
    let _entered = live.connections().enter();
    copy_file(live.connections().path(), &to.join(DATABASE_FILE), left, &|| live.is_in_the_way() || stop())
}

/// Like [`copy_state`], but without free space, also in the kept states. Gives up those that are damaged.
pub(super) fn copy_for_backup(
    live: &MachineReader,
    to: &Path,
    left: u64,
    stop: &dyn Fn() -> bool,
) -> Result<Option<(Index, Vec<SnapshotFile>)>, MachineFault> {
    match copy_live(live, to, left, stop)? {
        Compacted::Done => {}
        Compacted::Stopped => return Ok(None),
        Compacted::Impossible(why) => {
            warn_of_free_space(&why);
            return copy_state(live, to, left, DamagedKept::GiveUp, stop);
        }
    }
    let copy = Database::open_reader(&to.join(DATABASE_FILE))?;
    let (index, kept_at) = (schema::read_meta(copy.host())?.applied, activations::kept(copy.host())?);
    copy.close()?;
    if !link_kept(live, to, &kept_at, DamagedKept::GiveUp)? {
        return Ok(None);
    }
    for link in kept_at.iter().map(|at| kept::path(to, *at)).filter(|link| !kept::is_lost(link)) {
        let new = with_suffix(&link, ".new");
        match copy_file(&link, &new, left, stop)? {
            Compacted::Done => fs::rename(&new, &link).map_err(|e| file_fault("rename", &new, e))?,
            Compacted::Stopped => return Ok(None),
            Compacted::Impossible(why) => warn_of_free_space(&why),
        }
    }
    Ok(Some((index, all_described(to, &kept_at)?)))
}

/// Such a backup is better than none.
fn warn_of_free_space(why: &str) {
    tracing::warn!(why, "a database is backed up with its free space, which may have the bytes of deleted rows");
}
