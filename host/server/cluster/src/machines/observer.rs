//! What the code that starts and stops replicas tells the features, and asks of them, without knowing them.

use std::sync::Arc;

use futures::future::BoxFuture;
use telegraft_proto::internal::MachineRecord;
use telegraft_server_base::process::faults::Faults;

use super::{chunk_search::ChunkSource, machine::Machine};

/// All features together. `Feature` documents each of these events.
pub(super) trait ReplicaObserver: Send + Sync {
    fn replica_starts(&self, machine: &Arc<Machine>, faults: &Faults);

    fn before_removal<'a>(&'a self, record: &'a MachineRecord) -> BoxFuture<'a, ()>;

    fn replica_stops(&self, machine: &Machine);

    fn chunk_sources(&self) -> Vec<Arc<dyn ChunkSource>>;
}
