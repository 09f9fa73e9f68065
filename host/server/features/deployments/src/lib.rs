//! The revisions of projects (docs/modules/projects.md). Any host checks a new one and has the directory store it, and
//! the directory's leader deploys it. Both call this host's own API through `telegraft-reconciler`. This crate keeps no
//! state that a new leader would need.
//!
//! | file | owns |
//! |---|---|
//! | `own_api` | the calls that this host makes to itself |
//! | `hidden_values` | the hashes of hidden values, and how these reach the driver |
//! | `checks` | what would refuse a step, before the first one is made |
//! | `uploads` | that the files of a new revision outlast its checks |
//! | `submission` | the way from a request to a stored revision, and its permissions |
//! | `driver` | the running revisions, on the directory's leader |
//! | `catching_up` | the machines that a revision still owes, on the directory's leader |
//! | `cancellation` | an operator's order to end a revision |
//! | `reports` | lists, drift and warnings |

#![deny(unsafe_code)]

pub mod cancellation;
mod catching_up;
mod checks;
mod driver;
mod hidden_values;
mod own_api;
pub mod reports;
pub mod submission;
mod uploads;

use std::sync::Arc;

use telegraft_server_base::process::faults::spawn_task;
use telegraft_server_cluster::machines::{
    Feature, Machines,
    problems::{Problems, ReportScope},
};
use tokio::sync::watch;

pub use self::own_api::{Deployments, OwnApi};

impl Deployments {
    /// Takes and drives revisions, until the host is `stopped`.
    pub fn serve(self: Arc<Self>, machines: Arc<Machines>, api: OwnApi, mut stopped: watch::Receiver<()>) {
        *self.own_api.lock() = Some(api);
        spawn_task("deployments", machines.shared().faults.clone(), async move {
            tokio::select! {
                biased;
                _ = stopped.changed() => {}
                () = driver::drive_revisions(&self, &machines) => {}
            }
            // The API's services hold this feature, so keeping the API here would be a reference cycle.
            *self.own_api.lock() = None;
        });
    }
}

impl Feature for Deployments {
    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        if let ReportScope::Cluster = subject {
            problems.warnings.extend(reports::warnings(&machines.shared().host.directory.current()));
        }
    }
}
