//! The files that users upload (docs/modules/files.md). A machine has a row for each, and its project's bucket has the
//! bytes. The row exists before the object, can be attached only when that is complete, and outlasts it.
//!
//! | file | owns |
//! |---|---|
//! | `state` | what this host's transfers share, and the failures that it reports |
//! | `storage` | how a project's bucket or folder is reached, and the names in it |
//! | `tasks` | what hosts ask each other of a machine's rows |
//! | `upload`, `download`, `error` | the two transfers, and why they fail |
//! | `links` | the proofs of links, and how long they last |
//! | `spans` | which states of machines the scheduled backups can restore |
//! | `claims` | which objects restored machines need of their originals |
//! | `removal` | when an object may go |
//! | `rounds` | who removes objects, and how often |

#![deny(unsafe_code)]

mod claims;
pub mod download;
mod error;
mod links;
mod removal;
mod rounds;
mod spans;
mod state;
mod storage;
pub mod tasks;
pub mod upload;

use std::sync::{Arc, atomic::Ordering::Relaxed};

use telegraft_server_base::{
    process::faults::{Faults, spawn_task},
    telemetry::page::{Page, Row},
};
use telegraft_server_cluster::machines::{
    Feature, Machine, Machines,
    problems::{Problems, ReportScope},
};

use self::links::Signer;
pub use self::{error::TransferError, state::Files, storage::check_host};

impl Feature for Files {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        spawn_task("removal of files", machines.shared().faults.clone(), rounds::drive(self, machines.clone()));
    }

    fn replica_starts(&self, machine: &Arc<Machine>, _: &Faults) {
        let signer = Signer { host: machine.host.clone(), keys: self.keys.clone(), group: machine.group.id };
        machine.reader.set_linker(Arc::new(signer));
    }

    fn report(&self, _: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        if let ReportScope::Host = subject {
            problems.warnings.extend(self.warnings());
        }
    }

    fn metrics(&self, _: &Machines, page: &mut Page) {
        let counts = &self.counts;
        page.add_rows([
            (
                "file_uploaded_bytes_total",
                "Bytes of users' files that this host has stored.",
                counts.uploaded_bytes.load(Relaxed),
            ),
            (
                "file_downloaded_bytes_total",
                "Bytes of users' files that this host has sent.",
                counts.downloaded_bytes.load(Relaxed),
            ),
            (
                "file_removals_total",
                "Users' files that this host has removed from their storage.",
                counts.removals.load(Relaxed),
            ),
            (
                "file_failures_total",
                "Transfers that a project's storage has failed, and failed rounds of removal.",
                counts.failures.load(Relaxed),
            ),
        ]);
    }

    fn machine_metrics(&self, machine: &Machine) -> Vec<Row> {
        vec![(
            "file_bytes",
            "Bytes of users' files that count for the machine's quota.",
            machine.reader.file_totals().used_bytes(),
        )]
    }
}
