//! What a host tells operators and their tools (docs/operating/monitoring.md). Features add to it through their trait,
//! so this crate knows none of them.
//!
//! | module | owns |
//! |---|---|
//! | `conditions` | the one list of what this host knows to be wrong |
//! | `status`, `listing` | what `telegraft status` shows; the conditions in its reply |
//! | `overview` | all machines at a glance, and their activity |
//! | `http` | the HTTP port: metrics and health checks |
//! | `process`, `samples` | the metrics of this process; their recent values, for the console |
//! | `access` | tokens that expire, and issuers that fail |
//! | `bundle` | the files for `telegraft debug bundle` |

#![deny(unsafe_code)]

pub mod access;
pub mod bundle;
mod conditions;
pub mod http;
mod listing;
pub mod overview;
mod process;
pub mod samples;
pub mod status;

use std::sync::Arc;

use telegraft_server_cluster::machines::Machines;

/// Starts the controllers that sample this host's figures and watch its conditions.
pub fn start_controllers(machines: &Arc<Machines>) {
    machines.controllers.start(samples::Sampler::new(machines.host.clone(), machines.running.clone()));
    machines.controllers.start(conditions::watch::ConditionWatch(machines.clone()));
}
