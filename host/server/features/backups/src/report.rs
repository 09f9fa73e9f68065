//! The conditions and the metrics of scheduled backups. Failing controllers are conditions by themselves.

use std::time::{Duration, SystemTime};

use telegraft_conditions::{
    Condition, Subject,
    kinds::backups::{BACKUP_DAMAGED, BACKUP_LATE},
};
use telegraft_server_base::telemetry::page::Page;
use telegraft_server_cluster::machines::problems::Problems;
use telegraft_server_controllers::Controllers;

use crate::{recorder, schedule, state::Backups};

/// Time beyond `backups.interval` after which a backup is late. An idle machine is asked every ten minutes whether it
/// has changed, and a large backup takes a while.
const LATE_AFTER: Duration = Duration::from_mins(30);

/// Adds what is wrong with the backups that this host looks after.
pub(crate) fn add_conditions(backups: &Backups, problems: &mut Problems) {
    if let Some((machine, current_at)) = backups.timetable.most_outdated()
        && let Some(late) = lateness(machine, current_at, backups.interval)
    {
        problems.add(late);
    }
    for (machine, file) in backups.damaged.lock().iter() {
        let message = format!(
            "the backup {file} of the machine {machine} is damaged, and earlier ones may be: check them with \
             `telegraft backup verify`, and remove those that fail; see docs/operating/point-in-time.md"
        );
        problems.add(Condition::new(&BACKUP_DAMAGED, Subject::Machine(machine.clone()), message));
    }
}

/// The condition of a machine whose newest backup had its state at the time `current_at`, if the next one is late.
fn lateness(machine: String, current_at: SystemTime, interval: Duration) -> Option<Condition> {
    let delay = current_at.elapsed().ok()?.checked_sub(interval).filter(|delay| *delay > LATE_AFTER)?;
    let minutes = delay.as_secs() / 60;
    let message = format!(
        "a backup is {minutes} minutes late, that of the machine {machine}: backups.folder fails, does not answer, or \
         is too slow; see docs/operating/point-in-time.md"
    );
    Some(Condition::new(&BACKUP_LATE, Subject::Host, message).since(current_at + interval + LATE_AFTER))
}

/// Adds the metrics of the backups that this host looks after.
pub(crate) fn add_metrics(backups: &Backups, controllers: &Controllers, page: &mut Page) {
    // The clock may have been set back.
    let age = backups.timetable.most_outdated().and_then(|(_, current_at)| current_at.elapsed().ok());
    // The cluster's records count as one machine.
    let failed_count = controllers.failures_of(schedule::NAME).len() + controllers.failures_of(recorder::NAME).len();
    page.add_rows([
        (
            "backup_age_seconds",
            "Age of the most outdated backup that this host writes at intervals; 0 if it writes none.",
            age.map_or(0, |age| age.as_secs()),
        ),
        ("backups_failed", "Machines whose backup is due and could not be written.", failed_count as u64),
    ]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_late_half_an_hour_after_its_interval_although_nothing_has_failed() {
        let late_at = |minutes| {
            lateness("main".to_owned(), SystemTime::now() - Duration::from_mins(minutes), Duration::from_hours(1))
        };
        assert_eq!(late_at(80), None);
        assert!(late_at(100).is_some_and(|late| late.message.contains("40 minutes late")));
    }
}
