//! The runtime of a host's background work.
//!
//! A background job is a [`Controller`]. It lists the *keys* that it looks after, such as machines or projects. For one
//! key, its `reconcile` compares the actual state with the wanted one, makes one *step*, and says when to run again.
//!
//! The runtime owns the rest. It *scans* a controller's keys when a timer or an event wakes it, and runs the steps that
//! are due, a bounded number at a time. It retries failed steps, notices those that hang or panic, and reports them as
//! conditions. It passes a duty of the cluster on if this host keeps failing at it.
//!
//! A controller has one task and one timer, however many keys it has.
//!
//! | file | owns |
//! |---|---|
//! | `controller`, `spec`, `progress` | what a contributor writes and uses |
//! | `registry` | all controllers of a host, their groups, their start and their stop |
//! | `runner` | the task of one controller |
//! | `schedule`, `steps` | when each key is due; the steps that are running |
//! | `ownership`, `handover` | which work is this host's; when it passes a duty on |
//! | `record` | successes and failures, as operators see them |
//! | `simulated` | the faults that tests inject |

#![forbid(unsafe_code)]

mod controller;
mod handover;
mod ownership;
mod progress;
mod record;
mod registry;
mod runner;
mod schedule;
mod simulated;
mod spec;
mod steps;
#[cfg(test)]
mod tests;

pub use self::{
    controller::{Controller, Key, MachineKey, Next},
    ownership::Ownership,
    progress::Progress,
    record::{ControllerStatus, Failure, FailureCause},
    registry::Controllers,
    spec::{Cancellation, Scope, Spec, Trigger},
};
