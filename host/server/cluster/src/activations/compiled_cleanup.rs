//! The controller that removes the compiled code of modules that are not [in use](ModulesInUse) on this host.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use telegraft_directory::ClusterFeature;
use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;
use telegraft_wasm::Compiler;
use tokio::task::spawn_blocking;

use crate::{
    machines::{Machines, RunningMachines},
    modules::{compiled::ModulesInUse, trials::TrialWorkspace},
};

/// Interval at which to look for compiled code to remove.
const INTERVAL: Duration = Duration::from_secs(2);

/// Removes unused compiled code.
pub(super) struct CompiledCodeCleanup {
    host: Arc<HostState>,
    running: Arc<RunningMachines>,
    trial_workspace: Arc<TrialWorkspace>,
    compiler: Compiler,
    in_use: Arc<Mutex<ModulesInUse>>,
}

impl CompiledCodeCleanup {
    pub fn new(machines: &Machines) -> Self {
        Self {
            host: machines.host.clone(),
            running: machines.running.clone(),
            trial_workspace: machines.trial_workspace.clone(),
            compiler: machines.compiler.clone(),
            in_use: Arc::default(),
        }
    }
}

impl Controller for CompiledCodeCleanup {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("compiled_code", Scope::Host).scan_every(INTERVAL).cancellation(Cancellation::Never)
    }

    fn scan_stretch(&self) -> u32 {
        self.running.scan_stretch()
    }

    fn keys(&self) -> Vec<()> {
        // Hosts of earlier releases do not have a module compiled again before they propose its entry, so its code must
        // stay.
        if self.host.directory.current().supports(ClusterFeature::ModulePruning) { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, _key: &(), _progress: &Progress) -> anyhow::Result<Next> {
        let directory = self.host.directory.current();
        let Some(machines) = self.trial_workspace.all_machines() else { return Ok(Next::AtNextScan) };
        let compiler = self.compiler.clone();
        let in_use = self.in_use.clone();
        let remove = move || {
            let unused = in_use.lock().update_and_find_unused(&machines, &directory);
            unused.iter().for_each(|digest| compiler.forget(digest));
        };
        spawn_blocking(remove).await?;
        Ok(Next::AtNextScan)
    }
}
