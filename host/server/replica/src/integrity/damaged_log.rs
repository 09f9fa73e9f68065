//! Damage to the entries in the log of one machine. A start reads only the last entry of each log, so such damage is
//! found later: by the check that follows the start or a failed merge of RocksDB's tables, or when the node needs the
//! entry.
//!
//! The replica is then quarantined like one whose log has forked: it has lost an entry that it had acknowledged, so it
//! neither votes nor follows. The host's other machines continue. A file records that, so that the next start reads the
//! whole log before the replica takes part. If it finds no damage, the error was a temporary one.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use telegraft_directory::DIRECTORY_GROUP;
use telegraft_log::KEEP_DATA_ADVICE;
use telegraft_ports::chain;
use telegraft_raft::{Index, Storage, StorageError};
use telegraft_server_member::host::state::HostState;
use tokio::task::spawn_blocking;

use crate::group::{damage::DamageTracker, state::GroupState};

/// The name of the file that records damage, before the group's number.
pub const RECORD_PREFIX: &str = "damaged-log-";

/// Bytes of entries that are checked at a time.
const STEP_BYTES: u64 = 256 << 10;

fn record_file(data_dir: &Path, group: u64) -> PathBuf {
    data_dir.join(format!("{RECORD_PREFIX}{group}"))
}

/// Describes a damaged table of the log, which concerns the whole host.
pub fn describe_table_damage(damage: &DamageTracker) -> Option<String> {
    let found = damage.log_table_damage()?;
    Some(format!(
        "a table of this host's log is damaged ({found}). Machines whose entries can be read continue, but the log no longer \
         frees its disk space, and gets slower. While the host still runs, save the machines that have no other replica with \
         `telegraft backup FILE --machine NAME`. Then replace the host with `telegraft host repair --replace`; \
         docs/operating/repair/damaged-log.md has the steps"
    ))
}

/// Quarantines a replica whose log cannot be read.
pub async fn quarantine(host: &HostState, group: &GroupState, error: &StorageError) {
    halt(group, error);
    let file = record_file(&host.settings.data_dir, group.id);
    let folder = host.settings.data_dir.clone();
    let recorded = spawn_blocking(move || File::create(file).and_then(|_| File::open(folder)?.sync_all())).await;
    if let Err(error) = recorded.unwrap_or_else(|ended| Err(ended.into())) {
        tracing::error!(%error, "damage to the log cannot be recorded: do not start this host again");
    }
}

/// Halts the group on this host because its log is damaged, with a message for the operator. The replica gets the same
/// status as one whose log has forked.
fn halt(group: &GroupState, error: &StorageError) {
    let cause = chain(error);
    group.status.halt_forked(match group.id {
        DIRECTORY_GROUP => format!("the directory's log is damaged on this host, and is not used any more ({cause})"),
        _ => format!(
            "this machine's log is damaged on this host, and is not used any more ({cause}). If the machine has no other \
             replica, save its data with `telegraft backup FILE --machine NAME` first \
             (docs/operating/repair/damaged-log.md). {KEEP_DATA_ADVICE}"
        ),
    });
}

/// If damage is on record for a replica that starts, reads its whole log, and quarantines it if the damage is still
/// there.
pub fn check_if_recorded(host: &HostState, group: &GroupState, log: &dyn Storage) {
    let data_dir = &host.settings.data_dir;
    match confirm_record(data_dir, group.id, log) {
        // If this fails, the next start reads the log again.
        Ok(true) => drop(fs::remove_file(record_file(data_dir, group.id))),
        Ok(false) => {}
        Err(error) => halt(group, &error),
    }
}

/// If damage is on record for a group, reads its whole log. Returns whether it was on record.
///
/// # Errors
///
/// Fails if the damage is still there.
pub fn confirm_record(data_dir: &Path, group: u64, log: &dyn Storage) -> Result<bool, StorageError> {
    let is_recorded = record_file(data_dir, group).exists();
    let mut next = is_recorded.then_some(0);
    while let Some(from) = next {
        next = check_step(log, from, Index::MAX)?;
    }
    Ok(is_recorded)
}

/// Reads some of the entries from `from` on and before `end`. Returns where to continue; `None` if all are read.
pub(super) fn check_step(log: &dyn Storage, from: Index, end: Index) -> Result<Option<Index>, StorageError> {
    let from = from.max(log.first_index());
    let end = end.min(log.last_index().saturating_add(1));
    if from >= end {
        return Ok(None);
    }
    match log.entries(from, end, STEP_BYTES) {
        Ok(entries) => Ok(entries.last().map(|last| last.index + 1).filter(|next| *next < end)),
        Err(error @ StorageError::Other(_)) => Err(error),
        // The log was compacted or truncated just now.
        Err(_) => Ok(Some(from)),
    }
}
