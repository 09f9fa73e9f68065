//! Has the logs of all replicas checked once a table of the log has turned out to be damaged. RocksDB does not say whose
//! entries the damaged block has.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_replica::ReplicaServices;

use super::running::RunningMachines;

/// The controller that begins the checks.
pub(super) struct DamagedTable {
    shared: ReplicaServices,
    running: Arc<RunningMachines>,
    have_begun: AtomicBool,
}

impl DamagedTable {
    pub(super) fn new(shared: ReplicaServices, running: Arc<RunningMachines>) -> Self {
        Self { shared, running, have_begun: AtomicBool::new(false) }
    }
}

impl Controller for DamagedTable {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("damaged_log_table", Scope::Host).scan_on_change(self.shared.damage.watch_log_table())
    }

    fn keys(&self) -> Vec<()> {
        let is_due = self.shared.damage.log_table_damage().is_some() && !self.have_begun.load(SeqCst);
        if is_due { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        for replica in self.running.replicas() {
            replica.check_log(&self.shared);
        }
        self.have_begun.store(true, SeqCst);
        Ok(Next::AtNextScan)
    }
}
