//! Restores the cluster's redundancy without an operator. Every host watches the hosts and replicas that it can see,
//! and the directory's leader collects that and runs the planner. While all is well, it asks no other host.
//!
//! | file | owns |
//! |---|---|
//! | `rounds` | when the directory's leader makes a plan, and which hosts it declares lost |
//! | `presence` | for how long hosts have been gone or back |
//! | `progress`, `failures` | whether replicas work; when their failures are reported |
//! | `tally` | how separate failures add up |
//! | `health` | the troubles of this host, for `telegraft status` and for the planner |
//! | `survey` | what hosts tell the planner |
//! | `notes` | what operators are told |
//! | `requests` | operators' uses of the planner, and the pause |

mod failures;
pub mod health;
mod notes;
mod presence;
mod progress;
pub mod requests;
mod rounds;
pub mod survey;
mod tally;

use std::sync::Arc;

use telegraft_server_base::{
    process::faults::{Faults, spawn_task},
    telemetry::page::Page,
};

use self::progress::ProgressMonitor;
use crate::machines::{
    Feature, Machine, Machines,
    problems::{Problems, ReportScope},
};

/// Healing, as a feature of a host.
#[derive(Default)]
pub struct HealingFeature {
    progress: Arc<ProgressMonitor>,
}

impl Feature for HealingFeature {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        spawn_task("healing", machines.shared().faults.clone(), rounds::run(machines.clone()));
        spawn_task("progress", machines.shared().faults.clone(), self.progress.clone().watch(machines.clone()));
    }

    fn replica_starts(&self, machine: &Arc<Machine>, _faults: &Faults) {
        progress::note_start(&machine.group);
    }

    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        match subject {
            ReportScope::Machine(machine) => problems.troubles.extend(self.progress.describe(machine)),
            ReportScope::Cluster => problems.warnings.extend(notes::cluster_notes(&machines.shared().host)),
            ReportScope::Host => {}
        }
    }

    fn metrics(&self, machines: &Machines, page: &mut Page) {
        let host = &machines.shared().host;
        let state = host.directory.current();
        page.add_rows([
            (
                "hosts_lost",
                "Members that have been gone for heal.after, and get no replicas.",
                state.lost_hosts.len() as u64,
            ),
            ("healing_paused", "1 while the cluster moves no replicas by itself.", state.is_healing_paused.into()),
            (
                "machines_in_one_zone",
                "Machines, with the directory, that have a majority of their voters in one zone although the hosts allow better.",
                notes::machines_in_one_zone(host, &state).len() as u64,
            ),
        ]);
    }
}
