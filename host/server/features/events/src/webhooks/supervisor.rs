//! The controller that keeps one delivery running for each webhook of each machine that this host leads.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use telegraft_conditions::Subject;
use telegraft_directory::State;
use telegraft_proto::internal::WebhookRecord;
use telegraft_raft::{Role, Term};
use telegraft_server_base::process::{
    faults::{Faults, spawn_task},
    periodic,
};
use telegraft_server_cluster::machines::{DirectoryHandle, Machine, RunningMachines};
use telegraft_server_controllers::{Controller, Key, Next, Progress, Scope, Spec};
use tokio::{sync::Semaphore, task::AbortHandle, time::Instant};

use super::delivery::{Deliveries, Delivery, is_held};

/// Interval at which to look which machines of a webhook this host leads.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of machines for which this host sends the events of one webhook at once. Each holds a batch and a
/// connection.
const CONCURRENT_MACHINES_MAX: usize = 16;

/// A webhook, by its key in the directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct WebhookKey {
    id: u64,
    name: String,
}

impl Key for WebhookKey {
    fn subject(&self) -> Option<Subject> {
        Some(Subject::Webhook(self.name.clone()))
    }
}

/// The tasks of one webhook.
struct WebhookTasks {
    /// Each of them takes one of these turns to read and send a batch.
    permits: Arc<Semaphore>,
    by_group: BTreeMap<u64, DeliveryTask>,
}

impl Default for WebhookTasks {
    fn default() -> Self {
        Self { permits: Arc::new(Semaphore::new(CONCURRENT_MACHINES_MAX)), by_group: BTreeMap::new() }
    }
}

/// The task of one webhook for one machine, which ends when this is dropped.
struct DeliveryTask {
    machine: Weak<Machine>,
    term: Term,
    task: AbortHandle,
}

impl Drop for DeliveryTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Starts and ends the deliveries of this host.
pub struct Supervisor {
    directory: DirectoryHandle,
    running: Arc<RunningMachines>,
    deliveries: Arc<Deliveries>,
    faults: Faults,
    tasks: Mutex<BTreeMap<WebhookKey, WebhookTasks>>,
}

impl Supervisor {
    /// Creates the controller. A panic of a delivery is one of the `faults`.
    pub fn new(
        directory: DirectoryHandle,
        running: Arc<RunningMachines>,
        deliveries: Arc<Deliveries>,
        faults: Faults,
    ) -> Self {
        Self { directory, running, deliveries, faults, tasks: Mutex::default() }
    }

    /// Whether a majority has confirmed this host since its start. A host that runs on a copy of a disk, and reaches no
    /// other host, still leads the machines of which it has the only replica. It must not send their webhooks.
    async fn may_start_deliveries(&self) -> bool {
        let confirmations = &self.directory.host.confirmations;
        // A quarantined directory is never confirmed. Its deliveries start, and post nothing.
        confirmations.has_any()
            || self.directory.check_not_quarantined().is_err()
            || confirmations.confirm().await.is_some()
    }

    /// Keeps the tasks whose replica and term are unchanged, starts the missing ones, and ends the others.
    fn update_tasks(&self, tasks: &mut WebhookTasks, state: &State, webhook: &Arc<WebhookRecord>) {
        let mut earlier_tasks = std::mem::take(&mut tasks.by_group);
        for record in state.webhook_machines(webhook) {
            let Some(machine) = self.running.by_group(record.group) else { continue };
            let leadership = machine.group.leadership();
            if leadership.role != Role::Leader || is_held(&self.running, &machine, webhook) {
                continue;
            }
            let term = leadership.term;
            let replica = Arc::downgrade(&machine);
            let is_current = |task: &DeliveryTask| task.term == term && task.machine.ptr_eq(&replica);
            let task = earlier_tasks.remove(&record.group).filter(is_current).unwrap_or_else(|| {
                let permits = tasks.permits.clone();
                let delivery = Delivery::new(self.deliveries.clone(), permits, machine, record, webhook.clone(), term);
                let task = spawn_task("webhook", self.faults.clone(), delivery.run());
                DeliveryTask { machine: replica, term, task }
            });
            tasks.by_group.insert(record.group, task);
        }
    }
}

impl Controller for Supervisor {
    type Key = WebhookKey;

    fn spec(&self) -> Spec {
        Spec::new("webhooks", Scope::Host).scan_on_change(self.directory.host.directory.subscribe())
    }

    fn keys(&self) -> Vec<WebhookKey> {
        let state = self.directory.host.directory.current();
        let existing = state.webhooks.iter().map(|(id, webhook)| WebhookKey { id: *id, name: webhook.name.clone() });
        // A removed webhook needs one more step, which ends its tasks.
        let tasks = self.tasks.lock();
        let removed = tasks.keys().filter(|key| !state.webhooks.contains_key(&key.id));
        existing.chain(removed.cloned()).collect()
    }

    async fn reconcile(&self, key: &WebhookKey, _: &Progress) -> anyhow::Result<Next> {
        if !self.may_start_deliveries().await {
            return Ok(Next::Postponed(POLL_INTERVAL));
        }
        let state = self.directory.host.directory.current();
        let mut tasks = self.tasks.lock();
        // A changed webhook has a new id. Its earlier deliveries must end before the new ones start.
        tasks.retain(|known, _| state.webhooks.contains_key(&known.id));
        let Some(webhook) = state.webhooks.get(&key.id) else { return Ok(Next::AtNextScan) };
        self.update_tasks(tasks.entry(key.clone()).or_default(), &state, webhook);
        // A prefix may have thousands of machines.
        let is_prefix = !webhook.machines.is_empty();
        let interval = if is_prefix { self.running.scan_interval(POLL_INTERVAL) } else { POLL_INTERVAL };
        // All webhooks share one wake-up.
        Ok(Next::After(periodic::next(interval).duration_since(Instant::now())))
    }
}
