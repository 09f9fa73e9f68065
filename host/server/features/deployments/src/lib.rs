//! The revisions of projects (docs/modules/projects.md). Any host checks a new one and has the directory store it, and
//! the directory's leader deploys it. Both call this host's own API through `telegraft-reconciler`. This crate keeps no
//! state that a new leader would need.
//!
//! | file | owns |
//! |---|---|
//! | `own_api` | the calls that this host makes to itself |
//! | `hidden_values` | the hashes of hidden values, and how these reach the driver |
//! | `checks` | what would refuse a step, before the first one is made |
//! | `credentials` | how the bucket's key and the secrets of sign-in are stored |
//! | `probes` | which providers and storages a deployment tries first |
//! | `uploads` | that the files of a new revision outlast its checks |
//! | `submission` | the way from a request to a stored revision, and its permissions |
//! | `driver` | the controller of the running revisions |
//! | `catching_up` | the controller of the machines that a revision still owes |
//! | `cancellation` | an operator's order to end a revision |
//! | `reports` | lists and drift |
//! | `conditions` | what is wrong with a project |

#![deny(unsafe_code)]

pub mod cancellation;
mod catching_up;
mod checks;
mod conditions;
pub mod credentials;
mod driver;
mod hidden_values;
mod own_api;
pub mod probes;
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
use self::{catching_up::DeferredMachines, driver::RunningRevisions};

impl Deployments {
    /// Takes and drives revisions, until the host is `stopped`.
    pub fn serve(self: Arc<Self>, machines: Arc<Machines>, api: OwnApi, mut stopped: watch::Receiver<()>) {
        *self.own_api.lock() = Some(api);
        self.is_serving.send_replace(true);
        spawn_task("deployments", machines.shared.faults.clone(), async move {
            let _ = stopped.changed().await;
            self.is_serving.send_replace(false);
            // The API's services hold this feature, so keeping the API here would be a reference cycle.
            *self.own_api.lock() = None;
        });
    }
}

impl Feature for Deployments {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        machines.controllers.start(RunningRevisions::new(self.clone(), machines.directory.clone()));
        machines.controllers.start(DeferredMachines::new(self, machines.directory.clone()));
    }

    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        let conditions = match subject {
            ReportScope::Cluster => conditions::of_revisions(&machines.host.directory.current()),
            ReportScope::Host => conditions::of_sign_in(&machines.host.directory.current(), &self.keys.current()),
            ReportScope::Machine(_) => return,
        };
        conditions.into_iter().for_each(|condition| problems.add(condition));
    }
}
