//! Asks the directory's majority: for its current state, and for the answer to a command. Also makes the reads that
//! confirm that this host's copy of the directory is current (`host::confirmations`).

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use prost::Message;
use telegraft_directory::{State, command_by};
use telegraft_proto::internal::{Actor, directory_command::Body};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::Replica;

use super::directory_publisher::DirectoryPublisher;

/// Time limit for learning whether a machine that this host does not know exists.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// The cluster's directory, as this host reads and changes it. Cheap to clone.
#[derive(Clone)]
pub struct DirectoryHandle {
    /// This host.
    pub host: Arc<HostState>,
    /// The directory's replica, which runs as long as the host.
    pub replica: Arc<Replica>,
    pub(super) publisher: Arc<DirectoryPublisher>,
}

impl DirectoryHandle {
    pub(super) fn new(host: Arc<HostState>, replica: Arc<Replica>, publisher: Arc<DirectoryPublisher>) -> Self {
        Self { host, replica, publisher }
    }

    /// The directory's state, with all changes that were committed before this call. Fails if no majority confirms it
    /// in time.
    pub async fn current_state(&self, deadline: Instant) -> Result<Arc<State>, Refusal> {
        self.replica.until_current(&self.host, deadline).await?;
        Ok(self.host.directory.current())
    }

    /// The directory's state. If this host knows no machine of this name, first asks a majority for a moment: the
    /// machine may have been created through another host just now.
    pub async fn state_after_lookup(&self, name: &str) -> Arc<State> {
        let state = self.host.directory.current();
        if state.machine(name).is_some() {
            return state;
        }
        let _ = Box::pin(self.current_state(Instant::now() + LOOKUP_TIMEOUT)).await;
        self.host.directory.current()
    }

    /// Waits until the directory's states are no longer withheld from the rest of the host.
    pub async fn until_published(&self) {
        self.publisher.until_released().await;
    }

    /// Has the directory apply a command, and returns its answer. `actor` is for the audit log.
    pub async fn ask<T: Message + Default>(
        &self,
        actor: Option<Actor>,
        body: Body,
        deadline: Instant,
    ) -> Result<T, Refusal> {
        let (_, reply) = self.replica.writes.submit(command_by(actor, body), deadline).await?;
        T::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e))
    }

    /// Confirms the directory whenever a call asks for it.
    pub async fn serve_confirmations(self) {
        self.host.confirmations.serve(|deadline| self.is_current(deadline)).await;
    }

    /// Waits until this host knows all machines that the cluster had before this call.
    pub async fn until_all_are_known(&self, deadline: Instant) -> Result<(), Refusal> {
        if let Some(why) = self.replica.group.status.halted() {
            let message = format!("the cluster's directory has halted on this host; ask another host. {why}");
            return Err(Refusal::new(Cause::Halted, message));
        }
        self.current_state(deadline).await.map(drop)
    }

    /// Makes one linearizable read of the directory. Returns whether the copy that calls see is current afterwards.
    async fn is_current(&self, deadline: Instant) -> bool {
        // While states are withheld, calls see an older one than the replica has.
        self.current_state(deadline).await.is_ok() && self.publisher.release_condition().is_none()
    }
}
