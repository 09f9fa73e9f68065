//! The task that accepts the connections of one port. A host is of no use without it, so its failure stops the host.

use telegraft_server_base::process::faults::{Fault, Faults, spawn_task};
use tokio::{sync::oneshot, task::AbortHandle};

/// The running server of a port.
pub struct PortServer {
    task: AbortHandle,
    /// Closes when the task ends.
    end: oneshot::Receiver<()>,
}

impl PortServer {
    /// Runs `serve` as the server of the named port.
    pub fn start(
        port: &'static str,
        faults: &Faults,
        serve: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) -> Self {
        let (running, end) = oneshot::channel();
        let own_faults = faults.clone();
        let task = spawn_task("port's", faults.clone(), async move {
            if let Err(error) = serve.await {
                let _ = own_faults.send(Fault::Port(port, error));
            }
            drop(running);
        });
        Self { task, end }
    }

    /// Waits until the server has ended.
    pub async fn until_end(self) {
        let _ = self.end.await;
    }

    /// Ends the server at once.
    pub fn abort(&self) {
        self.task.abort();
    }
}
