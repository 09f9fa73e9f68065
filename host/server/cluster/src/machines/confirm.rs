//! Asks the directory's majority: for its current state, and for the answer to a command. Also makes the reads that
//! confirm that this host's copy of the directory is current (`host::confirmations`).

use std::{sync::Arc, time::Instant};

use prost::Message;
use telegraft_directory::{State, command_by};
use telegraft_proto::internal::{Actor, directory_command::Body};
use telegraft_server_base::refusal::{Cause, Refusal};

use super::Machines;

impl Machines {
    /// The directory's state, with all changes that were committed before this call. Fails if no majority confirms it
    /// in time.
    pub async fn current_directory(&self, deadline: Instant) -> Result<Arc<State>, Refusal> {
        self.directory.until_current(&self.shared.host, deadline).await?;
        Ok(self.shared.host.directory.current())
    }

    /// Has the directory apply a command, and returns its answer. `actor` is for the audit log.
    pub async fn ask_directory<T: Message + Default>(
        &self,
        actor: Option<Actor>,
        body: Body,
        deadline: Instant,
    ) -> Result<T, Refusal> {
        let (_, reply) = self.directory.writes.submit(command_by(actor, body), deadline).await?;
        T::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e))
    }

    /// Confirms the directory whenever a call asks for it.
    pub async fn confirm_directory(self: Arc<Self>) {
        self.shared.host.confirmations.serve(|deadline| self.is_directory_current(deadline)).await;
    }

    /// Waits until this host knows all machines that the cluster had before this call.
    pub async fn until_all_are_known(&self, deadline: Instant) -> Result<(), Refusal> {
        if let Some(why) = self.directory.group.status.halted() {
            let message = format!("the cluster's directory has halted on this host; ask another host. {why}");
            return Err(Refusal::new(Cause::Halted, message));
        }
        self.current_directory(deadline).await.map(drop)
    }

    /// Makes one linearizable read of the directory. Returns whether the copy that calls see is current afterwards.
    async fn is_directory_current(&self, deadline: Instant) -> bool {
        // While states are withheld, calls see an older one than the replica has.
        self.current_directory(deadline).await.is_ok() && self.withheld.release_condition().is_none()
    }
}
