//! Rollouts: activations and rollbacks for all machines of a prefix. The directory has their records and decides when
//! they stop or end, and each machine makes its own steps safe to repeat. This crate does the work in between, and
//! keeps no state that a new leader of the directory would need.
//!
//! | file | owns |
//! |---|---|
//! | `driver` | the controller: the order of a rollout's work |
//! | `batches` | many machines at a time: retries, and the reports of their outcomes |
//! | `canaries` | the machines on which a module is tried first |
//! | `tasks`, `peers` | what a host does for a driver; how a driver asks it |
//! | `requests`, `reports`, `metrics` | what operators ask for, and what they see |
//! | `templates` | operators' changes of the templates, whose modules rollouts replace |

#![deny(unsafe_code)]

mod batches;
mod canaries;
mod driver;
mod metrics;
mod peers;
mod reports;
pub mod requests;
pub mod tasks;
pub mod templates;

use std::sync::Arc;

use telegraft_server_base::telemetry::page::Page;
use telegraft_server_cluster::machines::{
    Feature, Machines,
    problems::{Problems, ReportScope},
};

use self::{driver::RolloutDriver, tasks::Worker};

/// The rollouts of the cluster.
pub struct Rollouts;

impl Feature for Rollouts {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        machines.controllers.start(RolloutDriver::new(Worker::new(machines)));
    }

    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        if let ReportScope::Cluster = subject {
            reports::conditions(&machines.host.directory.current()).into_iter().for_each(|one| problems.add(one));
        }
    }

    fn metrics(&self, machines: &Machines, page: &mut Page) {
        metrics::render(&machines.host, page);
    }
}
