//! The controller that starts the controllers of backups, and starts them anew when `backups.…` change.
//!
//! What they know holds for one location, and their timers for one set of intervals. So a change replaces all of it, as
//! a restart of the host would.

use std::sync::{Arc, Weak, atomic::Ordering::Relaxed};

use anyhow::Context as _;
use parking_lot::Mutex;
use telegraft_conditions::kinds::backups::BACKUP_FAILING;
use telegraft_server_cluster::machines::Machines;
use telegraft_server_controllers::{Controller, Controllers, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;
use tokio::task::spawn_blocking;

use crate::{
    archive,
    check_rules::CheckRules,
    checks::Checks,
    cluster_checks::ClusterChecks,
    current::CurrentBackups,
    expiry::Expiry,
    module_removal::ModuleRemoval,
    presence::Presence,
    recorder::{Recorder, RecordsWriter},
    schedule::Scheduler,
    sources::Sources,
    state::Backups,
};

/// Keeps the working generation of backups equal to the live settings.
pub(crate) struct Generations {
    current: Arc<CurrentBackups>,
    host: Arc<HostState>,
    machines: Weak<Machines>,
    /// `None` before the first one has started.
    working: Mutex<Option<WorkingGeneration>>,
}

#[derive(Clone)]
struct WorkingGeneration {
    /// The number for the next generation. Only those with a location count, because only they write drafts.
    next_number: u64,
    controllers: Controllers,
}

impl Generations {
    pub(crate) fn new(current: Arc<CurrentBackups>, machines: &Arc<Machines>) -> Self {
        Self { current, host: machines.host.clone(), machines: Arc::downgrade(machines), working: Mutex::new(None) }
    }

    /// Whether a generation must be started. The first one waits for the directory, because with the default of
    /// `backups.kept` it could remove backups that the stored value keeps.
    fn is_outdated(&self) -> bool {
        let has_directory = !self.host.directory.current().cluster_id.is_empty();
        let has_started = self.working.lock().is_some();
        has_directory && (!has_started || self.current.get().settings != self.host.live_settings().backups)
    }
}

impl Controller for Generations {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("backup_settings", Scope::Host)
            .scan_on_change(self.host.directory.subscribe())
            .fails_as(&BACKUP_FAILING)
    }

    fn keys(&self) -> Vec<()> {
        if self.is_outdated() { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let Some(machines) = self.machines.upgrade() else { return Ok(Next::AtNextScan) };
        // The settings may change again during a step.
        while self.is_outdated() {
            let earlier = self.working.lock().clone();
            let number = earlier.as_ref().map_or(0, |earlier| earlier.next_number);
            let host = self.host.clone();
            let keys = self.current.keys.clone();
            // If this fails, the earlier generation keeps working.
            let opened = spawn_blocking(move || Backups::new(&host.live_settings().backups, number, keys)).await?;
            let backups = opened.context("this host cannot use the new settings of backups")?;
            if let Some(earlier) = earlier {
                earlier.controllers.remove_all().await;
            }
            self.host.backups.token.store(0, Relaxed);
            self.host.backups.branch.store(0, Relaxed);
            self.current.replace(backups.clone());
            let controllers = machines.controllers.group();
            let has_location = backups.root.is_some();
            if has_location {
                backups.branch.load(&self.host);
                start_controllers(&backups, &machines, &controllers);
            }
            *self.working.lock() =
                Some(WorkingGeneration { next_number: number + u64::from(has_location), controllers });
        }
        Ok(Next::AtNextScan)
    }
}

/// Starts the controllers of a generation that has a location.
fn start_controllers(backups: &Arc<Backups>, machines: &Arc<Machines>, controllers: &Controllers) {
    let host = &machines.host;
    let sources = Sources::new(host.clone(), machines.running.clone());
    controllers.start(Presence::new(backups.clone(), host.clone(), machines.directory.clone()));
    controllers.start(Scheduler {
        backups: backups.clone(),
        host: host.clone(),
        sources: sources.clone(),
        workspace: machines.trial_workspace.clone(),
        controllers: controllers.clone(),
    });
    let records_writer = RecordsWriter::new(machines);
    controllers.start(Recorder::new(backups.clone(), records_writer.clone()));
    controllers.start(ModuleRemoval::new(backups.clone(), host.clone(), machines.directory.clone()));
    let rules = Arc::new(CheckRules::new(&backups.settings));
    controllers.start(ClusterChecks::new(backups.clone(), machines, records_writer, rules.clone()));
    controllers.start(Checks::new(backups.clone(), host.clone(), sources, machines.modules.files.clone(), rules));
    if !backups.settings.expire_after.is_zero() {
        controllers.start(Expiry::new(backups.clone(), host.clone(), machines.directory.clone()));
    }
    archive::start_controllers(backups, machines, controllers);
}
