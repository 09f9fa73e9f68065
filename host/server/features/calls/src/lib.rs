//! The calls that modules make of HTTP servers and of other machines (docs/modules/calls.md). A machine's leader sends
//! them. [`telegraft_machine::Sender`] decides what and when; this crate has the sockets, the timers and the limits of
//! the host.
//!
//! | file | owns |
//! |---|---|
//! | `rounds` | how many entries of calls a machine gets at once |
//! | `backlog` | when calls need an operator, and what the status says then |
//! | `failures` | the log lines and the counters of failed attempts |
//! | `state` | what this host and each machine have for calls; which machines need a task |
//! | `http` | one attempt of a request |
//! | `receiving` | the calls of other machines, at the receiver's leader |
//! | `shipping` | one step with calls of another machine: who has the name, and which host leads it |
//! | `dropping` | one step with a call that drops a machine |
//! | `sending` | the task of a machine that has made calls, and the controller that starts it |
//! | `logins` | the call that ends a user's logins |
//! | `parts` | the pace at which the parts of responses enter the log |
//! | `permits` | what a machine may call, by a directory that is recent enough |
//! | `release` | what must be allowed before a held machine may send |
//! | `rules` | how operators change destinations and secrets |
//! | `requests` | how operators list, retry, cancel and release calls |

#![deny(unsafe_code)]

mod backlog;
mod dropping;
mod failures;
mod http;
mod logins;
mod parts;
mod permits;
pub mod receiving;
mod release;
pub mod requests;
mod rounds;
pub mod rules;
mod sending;
mod shipping;
mod state;

use std::sync::Arc;

use telegraft_conditions::{Condition, Subject, kinds::modules::CLUSTER_HELD};
use telegraft_server_base::{
    process::faults::Faults,
    telemetry::page::{Page, Row},
};
use telegraft_server_cluster::machines::{
    Feature, Machine, Machines, hold,
    problems::{Problems, ReportScope},
};

pub use self::state::Calls;
use self::{
    backlog::{Backlog, BacklogTotals},
    sending::SenderStarter,
    state::MachineCalls,
};

impl Feature for Calls {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        let faults = machines.shared.faults.clone();
        machines.controllers.start(SenderStarter { calls: self, machines: Arc::downgrade(machines), faults });
    }

    fn replica_starts(&self, machine: &Arc<Machine>, _: &Faults) {
        self.machines.insert(machine, MachineCalls::default());
        self.callers.watch(machine.group.id, &machine.reader);
    }

    fn replica_stops(&self, machine: &Machine) {
        self.machines.remove(machine);
    }

    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        let host = &machines.host;
        match subject {
            ReportScope::Host => {}
            ReportScope::Cluster => {
                if let Some(message) = hold::warning(&host.directory.current()) {
                    problems.add(Condition::new(&CLUSTER_HELD, Subject::Cluster, message));
                }
            }
            ReportScope::Machine(machine) => {
                Backlog::of_machine(machine).report(|| host.machine_name(machine.group.id), problems);
            }
        }
    }

    fn metrics(&self, machines: &Machines, page: &mut Page) {
        let mut all = BacklogTotals::default();
        machines.running.all().iter().for_each(|machine| all.add(&Backlog::of_machine(machine)));
        page.add_rows([
            (
                "machines_with_stuck_calls",
                "Machines that are not held, and have had a call pending for a minute.",
                all.stuck,
            ),
            ("machines_with_held_calls", "Machines whose pending calls wait for a release.", all.held),
            ("machines_with_parked_results", "Machines with results whose handlers have failed too often.", all.parked),
            ("machines_calls_pending", "Calls of all modules that have no result yet.", all.pending),
            (
                "machines_oldest_call_seconds",
                "Age of the oldest pending call of a machine that is not held; 0 if there is none.",
                all.oldest_age_max.as_secs(),
            ),
        ]);
    }

    fn machine_metrics(&self, machine: &Machine) -> Vec<Row> {
        let Backlog { calls, oldest_age: waited, .. } = Backlog::of_machine(machine);
        vec![
            ("module_calls_pending", "Calls of servers and machines that have no result yet.", calls.pending),
            ("module_calls_oldest_seconds", "Age of the oldest pending call; 0 if there is none.", waited.as_secs()),
            ("module_results_handling", "Results that their handlers get after a pause.", calls.handling),
            (
                "module_results_parked",
                "Results whose handlers have failed too often, and wait for an operator.",
                calls.parked,
            ),
            ("machine_held", "1 while the machine sends no calls until it is released.", u64::from(calls.held)),
        ]
    }
}
