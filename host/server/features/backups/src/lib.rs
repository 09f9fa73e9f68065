//! Backups and archives of logs that the host writes by itself, or sends to clients. `telegraft-object-store` has their
//! locations.
//!
//! | module | owns |
//! |---|---|
//! | `state`, `needs` | what this host has for them; what each archive still needs |
//! | `schedule`, `write` | when a backup is due; writing it |
//! | `sharing` | whether the location gets whole files |
//! | `packs`, `modules` | the files that backups share: their checks, and their removal |
//! | `idle` | whether the backup of an unchanged machine still has these |
//! | `chunks` | the chunks that backups give to a rebuild |
//! | `archive` | the archives of logs |
//! | `records` | the cluster's records in backups, and their restoration |
//! | `recorder` | the files of these in `backups.folder` |
//! | `place` | the files of one machine in `backups.folder` |
//! | `source` | the replica from which a backup comes, on this host or on another one |
//! | `status` | what is known of the newest backups and archives |
//! | `send` | backups that clients ask for |

#![deny(unsafe_code)]

pub mod archive;
mod chunks;
mod idle;
mod modules;
mod needs;
mod packs;
mod place;
mod recorder;
pub mod records;
mod schedule;
pub mod send;
mod sharing;
mod source;
mod state;
mod status;
mod write;

use std::sync::Arc;

use futures::future::BoxFuture;
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Index;
use telegraft_server_base::{
    process::faults::{Faults, spawn_task},
    telemetry::page::Page,
};
use telegraft_server_cluster::machines::{
    Feature, Machine, Machines,
    chunk_search::ChunkSource,
    problems::{Problems, ReportScope},
};

pub use self::state::Backups;
use self::{archive::rest::Archiver, chunks::BackupChunkSource, needs::ArchiveNeeds, status::BackupStatus};

impl Feature for Backups {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        spawn_task("backups", machines.shared().faults.clone(), schedule::write_at_intervals(self, machines.clone()));
    }

    fn replica_starts(&self, machine: &Arc<Machine>, _: &Faults) {
        self.archives.insert(machine, ArchiveNeeds::default());
    }

    fn before_removal<'a>(&'a self, machines: &'a Machines, record: &'a MachineRecord) -> BoxFuture<'a, ()> {
        Box::pin(Archiver::new(self, machines).before_removal(record))
    }

    fn replica_stops(&self, machine: &Machine) {
        self.archives.remove(machine);
    }

    fn needs_log_after(&self, machine: &Machine) -> Option<Index> {
        let archive = self.archives.get(machine);
        let archived = machine
            .host
            .settings
            .backups
            .archives_logs()
            .then(|| archive.as_ref().map_or(0, |archive| archive.through()));
        archived.into_iter().chain(archive.and_then(|archive| archive.log_held_after())).min()
    }

    fn chunk_source(self: Arc<Self>) -> Option<Arc<dyn ChunkSource>> {
        Some(Arc::new(BackupChunkSource::new(self.location.clone()?)))
    }

    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        if let ReportScope::Host = subject {
            problems.warnings.extend(self.status.alarms(&machines.shared().host.settings));
        }
    }

    fn metrics(&self, _: &Machines, page: &mut Page) {
        let BackupStatus { scheduled, archives, .. } = &self.status;
        page.add_rows([
            (
                "backup_age_seconds",
                "Age of the most outdated backup that this host writes at intervals; 0 if it writes none.",
                scheduled.age().map_or(0, |age| age.as_secs()),
            ),
            (
                "backups_failed",
                "Machines whose backup is due and could not be written.",
                self.status.failed_count() as u64,
            ),
            (
                "archive_age_seconds",
                "Time since the most outdated log archive had all entries of this host; 0 if it archives none.",
                archives.age().map_or(0, |age| age.as_secs()),
            ),
            ("archives_failed", "Machines whose log could not be archived.", archives.failed_count() as u64),
        ]);
    }
}
