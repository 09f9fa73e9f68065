//! Archives the logs of the machines that have a replica on this host: writes their applied entries as segments beside
//! their backups. Hosts that share the location need no agreement, because committed entries are the same everywhere:
//! each writes what it has and does not find there.
//!
//! | module | owns |
//! |---|---|
//! | `controller` | when a machine's entries are archived |
//! | `segments` | writing them |
//! | [`rest`] | doing so once more before a replica ends |

mod controller;
pub mod rest;
mod segments;

use std::sync::Arc;

use telegraft_conditions::{Condition, Subject, kinds::backups::ARCHIVE_GAP};
use telegraft_server_base::telemetry::page::Page;
use telegraft_server_cluster::machines::{Machines, problems::Problems};

use self::controller::{LogArchiver, has_unarchived_entries, lasting_gap};
use crate::state::Backups;

/// Starts the archiving of logs, if this host's configuration asks for it.
pub(crate) fn start_controllers(backups: &Arc<Backups>, machines: &Machines) {
    let host = &machines.host;
    if host.settings.backups.archives_logs() {
        machines.controllers.start(LogArchiver {
            backups: backups.clone(),
            host: host.clone(),
            running: machines.running.clone(),
        });
    }
}

/// Reports the gaps in the archives. The runtime of controllers reports the steps that fail.
pub(crate) fn report(backups: &Backups, _: &Machines, problems: &mut Problems) {
    gaps(backups).for_each(|gap| problems.add(gap));
}

/// Adds the metrics of the archives.
pub(crate) fn add_metrics(backups: &Backups, machines: &Machines, page: &mut Page) {
    let failing = machines.controllers.failures_of(LogArchiver::NAME).into_iter().map(|failure| failure.subject);
    let mut failed: Vec<Subject> = failing.chain(gaps(backups).map(|gap| gap.subject)).collect();
    failed.sort_unstable();
    failed.dedup();
    page.add_rows([
        (
            "archive_age_seconds",
            "Time since the most outdated log archive had all entries of this host; 0 if it archives none.",
            age_seconds(backups),
        ),
        ("archives_failed", "Machines whose log could not be archived.", failed.len() as u64),
    ]);
}

/// The time since the most outdated archive had all entries of this host.
fn age_seconds(backups: &Backups) -> u64 {
    let behind = backups.archives.all().into_iter().filter(|(machine, needs)| has_unarchived_entries(machine, needs));
    let oldest = behind.filter_map(|(_, needs)| needs.progress.lock().complete_at).min();
    // The clock may have been set back.
    oldest.and_then(|oldest| oldest.elapsed().ok()).map_or(0, |age| age.as_secs())
}

/// One condition for each machine whose newest backup does not lead to the end of its archive.
fn gaps(backups: &Backups) -> impl Iterator<Item = Condition> {
    backups.archives.all().into_iter().filter_map(|(machine, needs)| {
        let progress = needs.progress.lock();
        let missing = lasting_gap(&machine, &progress)?;
        let name = &progress.name;
        let message = format!(
            "the log archive of the machine {name} lacks entry {missing}, which is not in this host's log. No point \
             from there to the next backup can be restored, so that backup is written early"
        );
        Some(Condition::new(&ARCHIVE_GAP, Subject::Machine(name.clone()), message))
    })
}
