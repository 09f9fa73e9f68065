//! Delivers the webhooks of the machines that this host leads, and reports their progress to the directory. Without
//! webhooks, nothing here wakes up but for changes of the directory.
//!
//! | file | owns |
//! |---|---|
//! | `delivery` | one webhook for one machine: its position, the size of its requests, and which changes are reported |
//! | `batch` | the next events, and the bodies of requests |
//! | `size` | how large a request may be |
//! | `signatures` | the headers that identify and sign a request |
//! | `endpoints` | one attempt of a request, and what its failure means |
//! | `metrics` | the metrics of all webhooks |
//! | `requests` | how operators create, update and remove webhooks |

mod batch;
mod delivery;
mod endpoints;
mod metrics;
pub mod requests;
mod signatures;
mod size;

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use telegraft_directory::{State, command, lag_us, progress_in};
use telegraft_ports::chain;
use telegraft_proto::internal::{ReportWebhooks, WebhookProgress, directory_command::Body};
use telegraft_raft::{Role, Term};
use telegraft_server_base::{process::faults::spawn_task, telemetry::page::Page};
use telegraft_server_cluster::machines::{
    Feature, Machine, Machines,
    problems::{Problems, ReportScope},
};
use telegraft_server_outside::sender::Sender;
use telegraft_server_replica::routing::writes::WriteRouter;
use tokio::{sync::Semaphore, task::AbortHandle, time::sleep};

use self::delivery::{Deliveries, Delivery, is_held};

/// Interval at which to look which machines with webhooks this host leads.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum time between two reports of this host. Each is one entry of the directory, for many webhooks.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of positions in one report, which must fit into a forwarded command with their failures.
const REPORTS_MAX: usize = 500;
/// Maximum number of machines for which this host sends the events of one webhook at once. Each holds a batch and a
/// connection.
const CONCURRENT_MACHINES_MAX: usize = 16;

/// The tasks of one webhook.
struct Tasks {
    /// Each of them takes one of these turns to read and send a batch.
    permits: Arc<Semaphore>,
    /// By group.
    running: BTreeMap<u64, DeliveryTask>,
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

/// Describes a machine's webhooks that send nothing more, or are being retried.
fn report_failing(Machine { host, group, .. }: &Machine, problems: &mut Problems) {
    let directory = host.directory.current();
    let Some(record) = directory.machines.get(&group.id) else { return };
    for webhook in directory.webhooks_of(record) {
        let (name, Some(progress)) = (&webhook.name, progress_in(webhook, record)) else { continue };
        if progress.stopped {
            problems.troubles.push(format!(
                "the webhook {name} has stopped, and its endpoint misses events: `telegraft webhook list` says what to do; see \
                 docs/clients/webhooks.md"
            ));
        } else if !progress.failure.is_empty() {
            let lag = Duration::from_secs(lag_us(progress, host.clock.now_us()) / 1_000_000);
            problems.warnings.push(format!(
                "the webhook {name} fails, and its events have waited for {}: `telegraft webhook list` says why; see \
                 docs/clients/webhooks.md",
                humantime::format_duration(lag)
            ));
        }
    }
}

/// The webhooks of the cluster.
pub struct Webhooks(Arc<Deliveries>);

impl Webhooks {
    /// Creates the webhooks of a host, which use its sender.
    pub fn new(http: Arc<Sender>) -> Arc<Self> {
        Arc::new(Self(Arc::new(Deliveries::new(http))))
    }
}

impl Feature for Webhooks {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        let faults = machines.shared().faults.clone();
        let machines = machines.clone();
        spawn_task("webhooks", faults, async move {
            tokio::join!(
                follow_leadership(&machines, &self.0),
                report_progress(&self.0, &machines.directory.replica.writes)
            );
        });
    }

    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        let host = &machines.shared().host;
        match subject {
            ReportScope::Host => {}
            ReportScope::Cluster => {
                problems.warnings.extend(requests::held_warnings(machines, &host.directory.current()))
            }
            ReportScope::Machine(machine) => report_failing(machine, problems),
        }
    }

    fn metrics(&self, machines: &Machines, page: &mut Page) {
        metrics::render(&machines.shared().host, page);
    }
}

/// Keeps one delivery running for each webhook of each machine that this host leads.
async fn follow_leadership(machines: &Machines, deliveries: &Arc<Deliveries>) {
    let mut directory = machines.shared().host.directory.subscribe();
    let mut running = BTreeMap::new();
    loop {
        let state = directory.borrow_and_update().clone();
        let confirmations = &machines.shared().host.confirmations;
        // A host that runs on a copy of a disk, and reaches no other host, still leads the machines of which it has the
        // only replica. It must not send their webhooks, so nothing starts before a majority has confirmed this host
        // once.
        let needs_majority =
            !state.webhooks.is_empty() && !confirmations.has_any() && machines.check_directory().is_ok();
        if needs_majority && confirmations.confirm().await.is_none() {
            continue;
        }
        running = reconcile_tasks(machines, deliveries, &state, running);
        let mut interval = POLL_INTERVAL;
        // A prefix may have thousands of machines, and the directory changes often while they are created.
        if state.webhooks.values().any(|webhook| !webhook.machines.is_empty()) {
            interval = machines.running.scan_interval(POLL_INTERVAL);
            sleep(interval / 4).await;
        }
        tokio::select! {
            _ = directory.changed() => {}
            () = sleep(interval), if !state.webhooks.is_empty() => {}
        }
    }
}

/// Returns the tasks that should run now, by the ids of their webhooks. Keeps those from `before` whose replica and
/// term are unchanged, and starts the missing ones. The others end when they are dropped here.
fn reconcile_tasks(
    machines: &Machines,
    deliveries: &Arc<Deliveries>,
    state: &State,
    mut before: BTreeMap<u64, Tasks>,
) -> BTreeMap<u64, Tasks> {
    let mut now = BTreeMap::new();
    for (id, webhook) in &state.webhooks {
        let new = || Tasks { permits: Arc::new(Semaphore::new(CONCURRENT_MACHINES_MAX)), running: BTreeMap::new() };
        let mut tasks = before.remove(id).unwrap_or_else(new);
        let mut earlier = std::mem::take(&mut tasks.running);
        for record in state.webhook_machines(webhook) {
            let Some(machine) = machines.running.by_group(record.group) else { continue };
            let leadership = machine.group.leadership();
            let replica = Arc::downgrade(&machine);
            if leadership.role != Role::Leader || is_held(machines, &machine, webhook) {
                continue;
            }
            let is_same = |running: &DeliveryTask| running.term == leadership.term && running.machine.ptr_eq(&replica);
            let running = earlier.remove(&record.group).filter(is_same).unwrap_or_else(|| {
                let permits = tasks.permits.clone();
                let delivery =
                    Delivery::new(deliveries.clone(), permits, machine, record, webhook.clone(), leadership.term);
                let task = spawn_task("webhook", machines.shared().faults.clone(), delivery.run());
                DeliveryTask { machine: replica, term: leadership.term, task }
            });
            tasks.running.insert(record.group, running);
        }
        now.insert(*id, tasks);
    }
    now
}

/// Proposes the queued progress of deliveries to the directory, at most once in [`REPORT_INTERVAL`].
async fn report_progress(deliveries: &Deliveries, directory: &WriteRouter) {
    let mut unreported = deliveries.unreported.subscribe();
    while unreported.wait_for(|reports| !reports.is_empty()).await.is_ok() {
        sleep(REPORT_INTERVAL).await;
        let all: Vec<WebhookProgress> = unreported.borrow().values().cloned().collect();
        for sent in all.chunks(REPORTS_MAX) {
            let reports = Body::ReportWebhooks(ReportWebhooks { reports: sent.to_vec() });
            if let Err(refusal) = directory.submit(command(reports), directory.deadline(None)).await {
                tracing::debug!(refusal = %chain(&refusal), "the progress of webhooks was not recorded");
                break;
            }
            // Progress that has changed during the report stays for the next one.
            deliveries.unreported.send_modify(|now| {
                for report in sent {
                    if now.get(&(report.id, report.group)) == Some(report) {
                        now.remove(&(report.id, report.group));
                    }
                }
            });
        }
    }
}
