//! Makes the reads that confirm that this host's copy of the directory is current (`host::confirmations`).

use std::{sync::Arc, time::Instant};

use telegraft_directory::DIRECTORY_GROUP;

use super::Machines;
use crate::refusal::{Cause, Refusal};

impl Machines {
    /// Confirms the directory whenever a call asks for it.
    pub async fn confirm_directory(self: Arc<Self>) {
        self.shared.host.confirmations.serve(|deadline| self.is_directory_current(deadline)).await;
    }

    /// Waits until this host knows all machines that the cluster had before this call.
    pub async fn until_all_are_known(&self, deadline: Instant) -> Result<(), Refusal> {
        let directory = self.replica(DIRECTORY_GROUP);
        let directory = directory.ok_or_else(|| Refusal::new(Cause::Stopping, "this host is stopping"))?;
        if let Some(why) = directory.group.status.halted() {
            let message = format!("the cluster's directory has halted on this host; ask another host. {why}");
            return Err(Refusal::new(Cause::Halted, message));
        }
        directory.until_current(&self.shared.host, deadline).await
    }

    async fn is_directory_current(&self, deadline: Instant) -> bool {
        let Some(directory) = self.replica(DIRECTORY_GROUP) else { return false };
        // While states are withheld, calls see an older one than the replica has.
        directory.until_current(&self.shared.host, deadline).await.is_ok() && self.withheld.until().is_none()
    }
}
