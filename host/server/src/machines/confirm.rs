//! Makes the reads that confirm that this host's copy of the directory is current (`host::confirmations`).

use std::{sync::Arc, time::Instant};

use telegraft_directory::DIRECTORY_GROUP;

use super::Machines;

impl Machines {
    /// Confirms the directory whenever a call asks for it.
    pub async fn confirm_directory(self: Arc<Self>) {
        self.shared.host.confirmations.serve(|deadline| self.is_directory_current(deadline)).await;
    }

    async fn is_directory_current(&self, deadline: Instant) -> bool {
        let Some(directory) = self.replica(DIRECTORY_GROUP) else { return false };
        // While states are withheld, calls see an older one than the replica has.
        directory.until_current(&self.shared.host, deadline).await.is_ok() && self.withheld.until().is_none()
    }
}
