//! Delivers the webhooks of the machines that this host leads, and reports their progress to the directory. Without
//! webhooks, nothing here wakes up but for changes of the directory.
//!
//! | file | owns |
//! |---|---|
//! | `supervisor` | which deliveries run on this host |
//! | `reporter` | when their progress goes to the directory |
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
mod reporter;
pub mod requests;
mod signatures;
mod size;
mod supervisor;

use std::{sync::Arc, time::Duration};

use telegraft_conditions::{
    Condition, Subject,
    kinds::modules::{WEBHOOK_FAILING, WEBHOOK_STOPPED},
};
use telegraft_directory::{lag_us, progress_in};
use telegraft_server_base::telemetry::page::Page;
use telegraft_server_cluster::machines::{
    Feature, Machine, Machines,
    problems::{Problems, ReportScope},
};
use telegraft_server_outside::sender::Sender;

use self::{delivery::Deliveries, reporter::ProgressReporter, supervisor::Supervisor};

/// Describes a machine's webhooks that send nothing more, or are being retried.
fn report_failing(Machine { host, group, .. }: &Machine, problems: &mut Problems) {
    let directory = host.directory.current();
    let Some(record) = directory.machines.get(&group.id) else { return };
    for webhook in directory.webhooks_of(record) {
        let Some(progress) = progress_in(webhook, record) else { continue };
        let name = &webhook.name;
        let subject = || Subject::Machine(record.name.clone());
        if progress.stopped {
            let message = format!(
                "the webhook {name} has stopped, and its endpoint misses events: `telegraft webhook list` says what to do; see \
                 docs/clients/webhooks.md"
            );
            problems.add(Condition::new(&WEBHOOK_STOPPED, subject(), message));
        } else if !progress.failure.is_empty() {
            let lag = Duration::from_secs(lag_us(progress, host.clock.now_us()) / 1_000_000);
            let message = format!(
                "the webhook {name} fails, and its events have waited for {}: `telegraft webhook list` says why; see \
                 docs/clients/webhooks.md",
                humantime::format_duration(lag)
            );
            problems.add(Condition::new(&WEBHOOK_FAILING, subject(), message));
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
        let Machines { directory, running, controllers, .. } = &**machines;
        let faults = machines.shared.faults.clone();
        controllers.start(Supervisor::new(directory.clone(), running.clone(), self.0.clone(), faults));
        controllers.start(ProgressReporter::new(directory.clone(), self.0.clone()));
    }

    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        let host = &machines.host;
        match subject {
            ReportScope::Host => {}
            ReportScope::Cluster => requests::report_held(machines, &host.directory.current(), problems),
            ReportScope::Machine(machine) => report_failing(machine, problems),
        }
    }

    fn metrics(&self, machines: &Machines, page: &mut Page) {
        metrics::render(&machines.host, page);
    }
}
