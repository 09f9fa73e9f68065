//! Archives the logs of the machines that have a replica on this host, so that any point after a backup can be restored.
//!
//! **What is written.** The lasting archive of a machine is *segments* in its folder. A request costs money, so a host
//! with many busy machines writes each one's segment only a few times between two backups. In the meantime it saves the
//! new entries of all of them in one [bundle](telegraft_object_store::bundles) for each *round*. Segments always come
//! from the log, and a log is compacted only behind them. So bundles only shorten what a disaster loses.
//!
//! **Who writes.** A machine's owner (`owners.rs`) does. The other replicas ask it for its *marks*, which say how
//! far it has come. A replica whose entries are not saved in time writes them itself, whatever the reason is. Two
//! writers do no harm, because committed entries are the same everywhere.
//!
//! | module | owns |
//! |---|---|
//! | `pace` | the intervals, which follow from the configuration |
//! | `replica` | one replica's archive, and what it needs now |
//! | `rounds` | the controller that decides who saves which entries, and how |
//! | [`marks`] | asking other hosts, and answering them |
//! | `bundler` | writing bundles and their keys |
//! | `controller`, `segments` | the controller that writes segments; writing them |
//! | `history` | whether the files that were found are this cluster's |
//! | `bundle_removal` | the controller that removes bundles and their keys |
//! | [`rest`] | archiving once more before a replica ends |

mod bundle_removal;
mod bundler;
mod controller;
mod history;
pub mod marks;
mod pace;
mod replica;
pub mod rest;
mod rounds;
mod segments;

use std::{sync::Arc, time::Instant};

use telegraft_conditions::{Condition, Subject, kinds::backups::ARCHIVE_GAP};
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Index;
use telegraft_server_base::telemetry::page::Page;
use telegraft_server_cluster::machines::{Machines, problems::Problems};
use telegraft_server_controllers::{Controllers, Failure};

pub(crate) use self::history::find_foreign_segment;
use self::{
    bundle_removal::BundleRemoval,
    controller::{LogArchiver, lasting_gap},
    replica::ArchivedReplica,
    rounds::Rounds,
};
use crate::state::Backups;

/// Starts the archiving of logs, if this host's configuration asks for it.
pub(crate) fn start_controllers(backups: &Arc<Backups>, machines: &Machines, controllers: &Controllers) {
    let Machines { host, running, .. } = machines;
    if backups.settings.archives_logs() {
        controllers.start(Rounds::new(backups.clone(), host.clone(), running.clone()));
        controllers.start(LogArchiver { backups: backups.clone(), host: host.clone(), running: running.clone() });
    }
    // Bundles may be left from the time before the configuration was changed.
    controllers.start(BundleRemoval::new(backups.clone(), host.clone()));
}

/// Tells the archive of the machine `group` that this host is about to take a backup of it.
pub(crate) fn note_backup_begins(backups: &Backups, group: u64) {
    if let Some((machine, needs)) = backups.archives.get_by_group(group) {
        needs.progress.lock().backup_boundary = machine.group.applied_index();
    }
}

/// The newest entry of a machine to which files in the location have led, as far as this host knows. 0 if it does not
/// archive the machine.
pub(crate) fn restorable_through(backups: &Backups, record: &MachineRecord) -> Index {
    let replica = ArchivedReplica::find(backups, record);
    replica.and_then(|replica| replica.update(|known| known.restorable_through)).unwrap_or(0)
}

/// Reports the gaps in the archives. The runtime of controllers reports the steps that fail.
pub(crate) fn report(backups: &Backups, _: &Machines, problems: &mut Problems) {
    gaps(backups).for_each(|gap| problems.add(gap));
}

/// Adds the metrics of the archives.
pub(crate) fn add_metrics(backups: &Backups, machines: &Machines, page: &mut Page) {
    let failures = machines.controllers.failures_of(LogArchiver::NAME);
    let age = age_seconds(backups, &failures);
    let failing = failures.into_iter().map(|failure| failure.subject);
    let mut failed: Vec<Subject> = failing.chain(gaps(backups).map(|gap| gap.subject)).collect();
    failed.sort_unstable();
    failed.dedup();
    page.add_rows([
        (
            "archive_age_seconds",
            "Time since the most outdated log archive had all entries of this host; 0 if it archives none.",
            age,
        ),
        ("archives_failed", "Machines whose log could not be archived.", failed.len() as u64),
    ]);
}

/// The time since the most outdated archive had all entries of this host.
fn age_seconds(backups: &Backups, failures: &[Failure]) -> u64 {
    let now = Instant::now();
    let ages = backups.archives.all().into_iter().filter_map(|(_, needs)| {
        let known = needs.progress.lock();
        known.unsaved_age(now).max(known.gap_since.map(|since| since.elapsed()))
    });
    // A halted replica has no new entries, but its archive falls behind the other replicas.
    let failure_ages = failures.iter().filter_map(|failure| failure.since.elapsed().ok());
    ages.chain(failure_ages).max().map_or(0, |age| age.as_secs())
}

/// One condition for each machine whose newest backup does not lead to the end of its archive.
fn gaps(backups: &Backups) -> impl Iterator<Item = Condition> {
    backups.archives.all().into_iter().filter_map(|(machine, needs)| {
        let known = needs.progress.lock();
        let missing = lasting_gap(&machine, &known)?;
        let name = &known.place.name;
        let message = format!(
            "the log archive of the machine {name} lacks entry {missing}, which is not in this host's log. No point \
             from there to the next backup can be restored, so that backup is written early"
        );
        Some(Condition::new(&ARCHIVE_GAP, Subject::Machine(name.clone()), message))
    })
}
