//! Restores the cluster's redundancy without an operator. Every host watches the hosts and replicas that it can see,
//! and the directory's leader collects that and runs the planner. While all is well, it asks no other host.
//!
//! | file | owns |
//! |---|---|
//! | `rounds` | when the directory's leader makes a plan, and which hosts it declares lost |
//! | `presence`, `watch` | for how long hosts have been gone or back; the controller that counts it |
//! | `progress`, `failures` | whether replicas work; when their failures are reported |
//! | `tally` | how separate failures add up |
//! | `health` | the troubles of this host, for `telegraft status` and for the planner |
//! | `survey` | what hosts tell the planner |
//! | `margin`, `margin_report` | how many more failures the machines can take; what this host knows and says of that |
//! | `notes` | the other conditions of healing |
//! | `requests` | operators' uses of the planner, and the pause |

mod failures;
pub mod health;
mod margin;
mod margin_report;
mod notes;
mod presence;
mod progress;
pub mod requests;
mod rounds;
pub mod survey;
mod tally;
mod watch;

use std::sync::Arc;

use parking_lot::Mutex;
use telegraft_server_base::{process::faults::Faults, telemetry::page::Page};

use self::{
    margin_report::MarginReporter,
    presence::PresenceTracker,
    progress::{ProgressFindings, ProgressWatch},
    rounds::Healer,
    watch::PresenceWatch,
};
use crate::machines::{
    Feature, Machine, Machines,
    problems::{Problems, ReportScope},
};

/// Healing, as a feature of a host.
#[derive(Default)]
pub struct HealingFeature {
    progress: Arc<ProgressFindings>,
    margin: MarginReporter,
}

impl Feature for HealingFeature {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        let presence = Arc::new(Mutex::new(PresenceTracker::new(machines.host.live_settings().heal.after)));
        machines.controllers.start(PresenceWatch { directory: machines.directory.clone(), presence: presence.clone() });
        machines.controllers.start(Healer::new(machines, presence));
        machines.controllers.start(ProgressWatch::new(machines, self.progress.clone()));
    }

    fn replica_starts(&self, machine: &Arc<Machine>, _faults: &Faults) {
        progress::note_start(&machine.group);
    }

    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        match subject {
            ReportScope::Machine(machine) => problems.conditions.extend(self.progress.conditions(machine)),
            ReportScope::Cluster => problems.conditions.extend(notes::cluster_conditions(&machines.host)),
            // Each host reports the margin, because the directory may have no leader when it matters most.
            ReportScope::Host => self.margin.report(&machines.host, &machines.running, &self.progress, problems),
        }
    }

    fn metrics(&self, machines: &Machines, page: &mut Page) {
        let host = &machines.host;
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
