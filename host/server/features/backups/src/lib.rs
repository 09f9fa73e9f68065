//! Backups and archives of logs that the host writes by itself, or sends to clients. `telegraft-object-store` has their
//! locations.
//!
//! | module | owns |
//! |---|---|
//! | `state`, `needs` | what this host has for them; what each archive still needs |
//! | `current`, `generations`, `probe` | the state under the present settings; replacing it after a change; trying a new location |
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
mod current;
mod expiry;
mod generations;
mod history;
mod losses;
mod module_removal;
mod modules;
mod needs;
mod owners;
mod packs;
mod place;
mod presence;
pub mod probe;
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
use telegraft_object_store::Location;
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Index;
use telegraft_server_base::{process::faults::Faults, telemetry::page::Page};
use telegraft_server_cluster::machines::{
    Feature, Machine, Machines,
    chunk_search::ChunkSource,
    problems::{Problems, ReportScope},
};
use telegraft_server_member::host::live_settings::LiveSettings;

use self::{chunks::BackupChunkSource, generations::Generations};
pub use self::{current::CurrentBackups, state::Backups};

/// Backups, as a feature of a host.
pub struct BackupsFeature {
    /// The generation that works now.
    pub current: Arc<CurrentBackups>,
    /// The host's settings, which that generation follows after a moment.
    pub live: Arc<LiveSettings>,
}

impl Feature for BackupsFeature {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        machines.controllers.start(Generations::new(self.current.clone(), machines));
    }

    fn replica_starts(&self, machine: &Arc<Machine>, _: &Faults) {
        self.current.add_replica(machine);
    }

    fn before_removal<'a>(&'a self, record: &'a MachineRecord) -> BoxFuture<'a, ()> {
        let backups = self.current.get();
        Box::pin(async move { archive::rest::before_removal(&backups, record).await })
    }

    fn replica_stops(&self, machine: &Machine) {
        self.current.remove_replica(machine);
    }

    fn needs_log_after(&self, machine: &Machine) -> Option<Index> {
        let archive = self.current.get().archives.get(machine);
        let archives_logs = self.live.current().backups.archives_logs();
        let archived = archives_logs.then(|| archive.as_ref().map_or(0, |archive| archive.through()));
        archived.into_iter().chain(archive.and_then(|archive| archive.log_held_after())).min()
    }

    fn chunk_source(self: Arc<Self>) -> Option<Arc<dyn ChunkSource>> {
        let backups = self.current.get();
        let settings = self.live.current();
        let location = if backups.settings.folder == settings.backups.folder {
            backups.location()?
        } else {
            // A damaged replica starts with the host, before the generation of a stored location does.
            Location::from_backups_setting(&settings.backups.folder).ok()??
        };
        Some(Arc::new(BackupChunkSource::new(location)))
    }

    fn report(&self, machines: &Machines, subject: ReportScope<'_>, problems: &mut Problems) {
        match subject {
            ReportScope::Host => {
                let backups = self.current.get();
                report::add_conditions(&backups, &backups.settings, problems);
                problems.checked_backups = report::checked_backups(&backups, &machines.host.directory.current());
                archive::report(&backups, machines, problems);
            }
            ReportScope::Cluster => {
                problems.conditions.extend(unfinished_restores::conditions(&machines.host.directory.current()));
            }
            ReportScope::Machine(_) => {}
        }
    }

    fn metrics(&self, machines: &Machines, page: &mut Page) {
        let backups = self.current.get();
        report::add_metrics(&backups, &machines.controllers, page);
        archive::add_metrics(&backups, machines, page);
    }
}
