//! Keeps the directory's log short. The directory's file is durable and small, so it needs no copies: its state is
//! encoded for hosts that are behind, and the log is compacted. A host that gets such a state fetches the files of the
//! modules that it lacks.

use std::{sync::Arc, time::Duration};

use prost::Message as _;
use telegraft_directory::{DIRECTORY_GROUP, State};
use telegraft_proto::internal::DirectoryState;
use telegraft_raft::{Index, Snapshot};
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_replica::tasks::log::LogThread;
use tokio::task::spawn_blocking;

use super::directory_handle::DirectoryHandle;

/// Interval at which the log's length is examined.
const INTERVAL: Duration = Duration::from_secs(1);
/// Number of entries after which the log is compacted, unless `snapshots.entries` is lower.
const ENTRIES_MAX: u64 = 2_000;
/// Size of the entries after which the log is compacted, in bytes, unless `snapshots.log_bytes` is lower.
const BYTES_MAX: u64 = 32 << 20;

/// The controller that publishes a snapshot of the directory when one is due, and compacts the log up to the previous
/// snapshot. The entries between the two stay, so that a follower that is a little behind needs no snapshot.
pub(super) struct DirectoryCompaction {
    pub(super) directory: DirectoryHandle,
    pub(super) log: LogThread,
}

impl Controller for DirectoryCompaction {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("directory_compaction", Scope::Host).scan_every(INTERVAL)
    }

    fn keys(&self) -> Vec<()> {
        let state = self.directory.host.directory.current();
        if self.due_compaction(&state).is_some() { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let state = self.directory.host.directory.current();
        let replica = &self.directory.replica;
        let applied_bytes = replica.group.positions.applied_bytes.get();
        let Some(through) = self.due_compaction(&state) else { return Ok(Next::AtNextScan) };
        // A large state would hold up an I/O thread. It is encoded first, so that nothing waits between the metadata and
        // its use.
        let encoded_state = Arc::clone(&state);
        let data = spawn_blocking(move || DirectoryState::from(&*encoded_state).encode_to_vec()).await?.into();
        let Some(meta) = replica.node.snapshot_meta(state.index).await else { return Ok(Next::Postponed(INTERVAL)) };
        replica.group.snapshots.publish(Snapshot { meta, data }, applied_bytes);
        if through > 0 {
            self.log.compact(DIRECTORY_GROUP, through, None);
        }
        Ok(Next::AtNextScan)
    }
}

impl DirectoryCompaction {
    /// If a snapshot of `state` is due, the last entry that the log then loses, or 0 for none.
    fn due_compaction(&self, state: &State) -> Option<Index> {
        let group = &self.directory.replica.group;
        let snapshots = &group.snapshots;
        let positions = &group.positions;
        let previous_index = snapshots.index();
        let applied_bytes = positions.applied_bytes.get();
        let entries = state.index.saturating_sub(previous_index.max(positions.first.get()));
        let settings = &self.directory.host.settings.snapshots;
        // A start of the host forgets the previous snapshot and the size of the entries. So that frequent starts cannot let
        // the log grow without bound, a log that is twice too long is *overdue*, and loses its older half even without a
        // previous snapshot.
        let module_bytes = || {
            state.modules.values().filter(|one| one.first >= positions.first.get()).map(|one| one.stored).sum::<u64>()
        };
        let is_overdue = previous_index == 0 && (entries >= 2 * ENTRIES_MAX || module_bytes() >= 2 * BYTES_MAX);
        let is_due = is_overdue
            || snapshots.is_wanted()
            || entries >= settings.entries.min(ENTRIES_MAX)
            || snapshots.bytes_since(applied_bytes) >= settings.log_bytes.min(BYTES_MAX);
        if !is_due || state.index <= previous_index {
            return None;
        }
        Some(if is_overdue { state.index - entries / 2 } else { previous_index })
    }
}
