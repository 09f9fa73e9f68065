//! Brings a cluster to a revision of a project. `telegraft-project` decides what to do. This crate observes the cluster
//! and carries out the steps. It uses only the public API, so each step is forwarded, checked and audited like an
//! operator's call.
//!
//! Hosts run it with their own services. The command line runs it only for a cluster that has no revisions yet.
//!
//! | file | owns |
//! |---|---|
//! | `api` | the calls and their time limits |
//! | `failures` | which failures are transient |
//! | `observe` | the current state of a cluster |
//! | `trials` | dry runs |
//! | `steps` | how each change is made |
//! | `reconcile` | the loop of plans and steps, and when it gives up |
//! | `catch_up` | the same for one machine that a revision has deferred |
//! | `direct` | deployments to a cluster below feature level 12 |

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod api;
mod catch_up;
mod direct;
mod failures;
mod observe;
mod reconcile;
mod steps;
mod trials;

pub use api::{ClusterApi, LONG_TIMEOUT, ResponseFuture};
pub use catch_up::CatchUpError;
pub use direct::{DeploymentFiles, DirectDeployment};
pub use observe::Observation;
pub use reconcile::{Driver, reconcile, step_target};
