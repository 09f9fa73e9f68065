//! The files that users upload (docs/modules/files.md). A machine has a row for each, and its project's bucket has the
//! bytes. The row exists before the object, can be attached only when that is complete, and outlasts it.
//!
//! | file | owns |
//! |---|---|
//! | `state` | what this host's transfers share, and the failures that it reports |
//! | `storage` | how a project's bucket or folder is reached, and the names in it |
//! | `tasks` | what hosts ask each other of a machine's rows |
//! | `upload`, `download`, `error` | the two transfers, and why they fail |
//! | `uploader_limits` | how much memory the uploads of one user may hold |
//! | `links` | the proofs of links, and how long they last |
//! | `spans`, `backup_lookup` | which states of machines the scheduled backups can restore; which of them are listed |
//! | `claims`, `leases` | which objects restored machines need of their originals; how long that counts |
//! | `removal`, `waiting` | when an object may go; why the others stay |
//! | `folders` | which changes of hosts would strand a folder of files |
//! | `probe` | how a deployment tries a storage |
//! | `projects` | which projects have files |
//! | `rounds` | the controllers that record claims and remove objects |
//! | `storage_checks` | the controller that finds a storage which this host cannot use |

#![deny(unsafe_code)]

mod backup_lookup;
mod claims;
pub mod download;
mod error;
mod folders;
mod leases;
mod links;
mod probe;
mod projects;
mod removal;
mod rounds;
mod spans;
mod state;
mod storage;
mod storage_checks;
pub mod tasks;
pub mod upload;
mod uploader_limits;
mod waiting;

use std::sync::{Arc, atomic::Ordering::Relaxed};

use parking_lot::Mutex;
use telegraft_server_base::{
    process::faults::Faults,
    telemetry::page::{Page, Row, labels},
};
use telegraft_server_cluster::machines::{
    Feature, Machine, Machines,
    problems::{Problems, ReportScope},
};

pub use self::{
    error::{QuotaExcess, TransferError},
    folders::{check_join, check_removal},
    probe::StorageProbe,
    state::Files,
    storage::check_host,
};
use self::{
    links::Signer,
    projects::StorageList,
    rounds::{FileClaims, FileRemoval, Rounds},
    storage_checks::StorageChecks,
    tasks::TaskRunner,
    waiting::Reason,
};

impl Feature for Files {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        let storages = Arc::new(StorageList::new(machines.host.clone()));
        let rounds = Arc::new(Rounds {
            files: self.clone(),
            tasks: TaskRunner::new(machines),
            directory: machines.directory.clone(),
            storages: storages.clone(),
            histories: Mutex::default(),
        });
        machines.controllers.start(FileClaims(rounds.clone()));
        machines.controllers.start(FileRemoval(rounds));
        machines.controllers.start(StorageChecks { files: self, host: machines.host.clone(), storages });
    }

    fn replica_starts(&self, machine: &Arc<Machine>, _: &Faults) {
        let signer = Signer { host: machine.host.clone(), keys: self.keys.clone(), group: machine.group.id };
        machine.reader.set_linker(Arc::new(signer));
    }

    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        if let ReportScope::Host = subject {
            let has_duties = machines.directory.replica.group.leads();
            self.conditions(&machines.host, has_duties).into_iter().for_each(|condition| problems.add(condition));
        }
        if let ReportScope::Cluster = subject {
            let waiting = self.waiting.lock();
            waiting.iter().filter_map(|(project, bytes)| bytes.condition(project)).for_each(|one| problems.add(one));
        }
    }

    fn metrics(&self, machines: &Machines, page: &mut Page) {
        // Only the host with the duty knows, so a sum over all hosts is right.
        let has_duties = machines.directory.replica.group.leads();
        let bytes_of = |reason: &str| -> u64 {
            if has_duties { self.waiting.lock().values().map(|bytes| bytes.with_label(reason)).sum() } else { 0 }
        };
        page.add_labeled_metric(
            "telegraft_file_deleted_bytes",
            "Bytes of deleted files that are still stored, by the reason. It is 0 on all hosts but the directory's leader.",
            Reason::LABELS.map(|reason| (labels(&[("reason", reason)]), bytes_of(reason))),
        );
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
