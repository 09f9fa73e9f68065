//! Keeps the directory's log short. The directory's file is durable and small, so it needs no copies: its state is
//! encoded for hosts that are behind, and the log is compacted. A host that gets such a state fetches the files of the
//! modules that it lacks.

use std::{panic::resume_unwind, sync::Arc, time::Duration};

use prost::Message as _;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_proto::internal::DirectoryState;
use telegraft_raft::Snapshot;
use telegraft_server_base::process::periodic;
use tokio::task::spawn_blocking;

use super::Machines;

/// Interval at which the log's length is examined.
const INTERVAL: Duration = Duration::from_secs(1);
/// Number of entries after which the log is compacted, unless `snapshots.entries` is lower.
const ENTRIES_MAX: u64 = 2_000;
/// Size of the entries after which the log is compacted, in bytes, unless `snapshots.log_bytes` is lower.
const BYTES_MAX: u64 = 32 << 20;

/// Compacts the directory's log, as long as the host runs.
pub async fn run_directory_compaction(machines: Arc<Machines>) {
    loop {
        periodic::wait(INTERVAL).await;
        compact(&machines).await;
    }
}

/// Publishes a snapshot of the directory if one is due, and compacts the log up to the previous snapshot. The entries
/// between the two stay, so that a follower that is a little behind needs no snapshot.
async fn compact(machines: &Machines) {
    let state = machines.shared.host.directory.current();
    let group = &machines.directory.replica.group;
    let snapshots = &group.snapshots;
    let positions = &group.positions;
    let previous_index = snapshots.index();
    let applied_bytes = positions.applied_bytes.get();
    let entries = state.index.saturating_sub(previous_index.max(positions.first.get()));
    let settings = &machines.shared.host.settings.snapshots;
    // A start of the host forgets the previous snapshot and the size of the entries. So that frequent starts cannot let
    // the log grow without bound, a log that is twice too long is *overdue*, and loses its older half even without a
    // previous snapshot.
    let module_bytes =
        || state.modules.values().filter(|one| one.first >= positions.first.get()).map(|one| one.stored).sum::<u64>();
    let is_overdue = previous_index == 0 && (entries >= 2 * ENTRIES_MAX || module_bytes() >= 2 * BYTES_MAX);
    let is_due = is_overdue
        || snapshots.is_wanted()
        || entries >= settings.entries.min(ENTRIES_MAX)
        || snapshots.bytes_since(applied_bytes) >= settings.log_bytes.min(BYTES_MAX);
    if !is_due || state.index <= previous_index {
        return;
    }
    // A large state would hold up an I/O thread. It is encoded first, so that nothing waits between the metadata and
    // its use.
    let encoded_state = Arc::clone(&state);
    let data = match spawn_blocking(move || DirectoryState::from(&*encoded_state).encode_to_vec()).await {
        Ok(data) => data.into(),
        Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
        Err(_) => return,
    };
    let Some(meta) = machines.directory.replica.node.snapshot_meta(state.index).await else { return };
    snapshots.publish(Snapshot { meta, data }, applied_bytes);
    let through = if is_overdue { state.index - entries / 2 } else { previous_index };
    if through > 0 {
        machines.shared.log.compact(DIRECTORY_GROUP, through, None);
    }
}
