//! The controller that ends a [recovery](super::recovery): it removes the hosts from the directory that
//! `telegraft cluster recover` has given up.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use telegraft_directory::command;
use telegraft_proto::internal::{HostState as Standing, SetHostState, directory_command::Body};
use telegraft_raft::NodeId;
use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec};
use tokio::task::spawn_blocking;

use crate::machines::DirectoryHandle;

/// Time limit for the directory to record one change.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause before the next attempt. An operator waits for the cluster meanwhile.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Makes this host the only member of its cluster. Nothing wakes it, so its first step that succeeds is its last.
pub struct RecoveryEnd {
    /// The cluster's directory.
    pub directory: DirectoryHandle,
    /// The hosts that were given up.
    pub lost_hosts: Vec<NodeId>,
    /// Records in the data folder that the recovery has ended. Until then, each start of the host repeats it. Blocks.
    pub record_end: Arc<dyn Fn() -> anyhow::Result<()> + Send + Sync>,
}

impl Controller for RecoveryEnd {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("recovery", Scope::Host).retry_pause_max(RETRY_PAUSE_MAX).cancellation(Cancellation::Never)
    }

    fn keys(&self) -> Vec<()> {
        vec![()]
    }

    async fn reconcile(&self, _key: &(), progress: &Progress) -> anyhow::Result<Next> {
        // This host may have been draining. Then the others could not be removed.
        self.set_state(self.directory.host.id(), Standing::Active).await?;
        for id in &self.lost_hosts {
            progress.advance();
            self.set_state(*id, Standing::Removed).await?;
        }
        let record_end = self.record_end.clone();
        spawn_blocking(move || record_end()).await?.context("the end of the recovery cannot be recorded")?;
        tracing::info!(hosts = ?self.lost_hosts, "the cluster was recovered from this host: the others were removed");
        Ok(Next::AtNextScan)
    }
}

impl RecoveryEnd {
    /// Sets a host's state, also if this host's copy of the directory has it already: that copy may be outdated.
    async fn set_state(&self, id: NodeId, state: Standing) -> anyhow::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        let set = Body::SetHostState(SetHostState { host_id: id, state: state.into(), ..SetHostState::default() });
        let submitted = self.directory.replica.writes.submit(command(set), deadline).await;
        let (index, _) =
            submitted.with_context(|| format!("the recovery is not complete yet, because of host {id}"))?;
        self.directory.host.directory.wait_until(deadline, |state| state.index >= index).await;
        Ok(())
    }
}
