//! Backups and archives of logs that the host writes by itself, or sends to clients. `telegraft-object-store` has their
//! locations.
//!
//! | module | owns |
//! |---|---|
//! | `state`, `needs` | what this host has for them; what each archive still needs |
//! | `owners`, `presence` | which host looks after a machine; which hosts share the location |
//! | `schedule`, `timetable`, `write` | the controller of backups; when each is due; writing one |
//! | `sharing` | whether the location gets whole files |
//! | `packs`, `modules` | the files that backups share |
//! | `checks`, `verdicts`, `repair` | the controller that reads all backups; what it has found; mending damage |
//! | `cluster_checks`, `cluster_verdicts` | the same controller and findings for the records, and for former machines |
//! | `check_rules`, `verdict_files` | the intervals and the pace of all checks; storing their verdicts |
//! | `removal`, `expiry`, `module_removal` | the removal of old backups, of those of ended machines, and of unused modules |
//! | `history`, `branch` | whether a file is this cluster's; where the cluster continues if one is not |
//! | `chunks` | the chunks that backups give to a rebuild |
//! | `archive`, `archive_state` | the archives of logs |
//! | `records` | the cluster's records in backups, and their restoration |
//! | `recorder` | the files of these in `backups.folder` |
//! | `place` | the files of one machine in `backups.folder` |
//! | `sources`, `source` | the choice of the replica from which a backup comes; reading it, here or on another host |
//! | `unfinished_restores` | the record of a restore of many machines, and its condition |
//! | `report` | conditions and metrics |
//! | `send` | backups that clients ask for |

#![deny(unsafe_code)]

pub mod archive;
mod archive_state;
mod branch;
mod check_rules;
mod checks;
mod chunks;
mod cluster_checks;
mod cluster_verdicts;
mod expiry;
mod history;
mod module_removal;
mod modules;
mod needs;
mod owners;
mod packs;
mod place;
mod presence;
mod recorder;
pub mod records;
mod removal;
mod repair;
mod report;
mod schedule;
pub mod send;
mod sharing;
mod source;
mod sources;
mod state;
mod timetable;
pub mod unfinished_restores;
mod verdict_files;
mod verdicts;
mod write;

use std::sync::Arc;

use futures::future::BoxFuture;
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Index;
use telegraft_server_base::{process::faults::Faults, telemetry::page::Page};
use telegraft_server_cluster::machines::{
    Feature, Machine, Machines,
    chunk_search::ChunkSource,
    problems::{Problems, ReportScope},
};

pub use self::state::Backups;
use self::{
    check_rules::CheckRules,
    checks::Checks,
    chunks::BackupChunkSource,
    cluster_checks::ClusterChecks,
    expiry::Expiry,
    module_removal::ModuleRemoval,
    needs::ArchiveNeeds,
    presence::Presence,
    recorder::{Recorder, RecordsWriter},
    schedule::Scheduler,
    sources::Sources,
};

impl Feature for Backups {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        if self.root.is_none() {
            return;
        }
        let host = &machines.host;
        self.branch.load(host);
        let sources = Sources::new(host.clone(), machines.running.clone());
        let controllers = &machines.controllers;
        controllers.start(Presence::new(self.clone(), host.clone(), machines.directory.clone()));
        controllers.start(Scheduler {
            backups: self.clone(),
            host: host.clone(),
            sources: sources.clone(),
            workspace: machines.trial_workspace.clone(),
            controllers: controllers.clone(),
        });
        let records_writer = RecordsWriter::new(machines);
        controllers.start(Recorder::new(self.clone(), records_writer.clone()));
        controllers.start(ModuleRemoval::new(self.clone(), host.clone(), machines.directory.clone()));
        let rules = Arc::new(CheckRules::new(&host.settings.backups));
        controllers.start(ClusterChecks::new(self.clone(), machines, records_writer, rules.clone()));
        controllers.start(Checks::new(self.clone(), host.clone(), sources, machines.modules.files.clone(), rules));
        if !host.settings.backups.expire_after.is_zero() {
            controllers.start(Expiry::new(self.clone(), host.clone(), machines.directory.clone()));
        }
        archive::start_controllers(&self, machines);
    }

    fn replica_starts(&self, machine: &Arc<Machine>, _: &Faults) {
        self.archives.insert(machine, ArchiveNeeds::new(self.scheduler.clone()));
    }

    fn before_removal<'a>(&'a self, record: &'a MachineRecord) -> BoxFuture<'a, ()> {
        Box::pin(archive::rest::before_removal(self, record))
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
        Some(Arc::new(BackupChunkSource::new(self.location()?)))
    }

    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        match subject {
            ReportScope::Host => {
                report::add_conditions(self, &machines.host.settings.backups, problems);
                problems.checked_backups = report::checked_backups(self, &machines.host.directory.current());
                archive::report(self, machines, problems);
            }
            ReportScope::Cluster => {
                problems.conditions.extend(unfinished_restores::conditions(&machines.host.directory.current()));
            }
            ReportScope::Machine(_) => {}
        }
    }

    fn metrics(&self, machines: &Machines, page: &mut Page) {
        report::add_metrics(self, &machines.controllers, page);
        archive::add_metrics(self, machines, page);
    }
}
