//! The conditions and the metrics of scheduled backups. Failing controllers are conditions by themselves.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use telegraft_conditions::{
    Condition, Subject,
    kinds::backups::{
        BACKUP_COLD, BACKUP_DAMAGED, BACKUP_FORKED, BACKUP_LATE, BACKUP_REMOVAL_REFUSED, BACKUP_UNCHECKED,
        BACKUP_UNRESTORABLE,
    },
};
use telegraft_config::settings::{BackupSettings, format_roughly};
use telegraft_directory::{DIRECTORY_GROUP, State};
use telegraft_object_store::{
    names::{RECORDS_FOLDER, StoredBackup, branch_name},
    verdict::{CHECKS_FOLDER, Verdict},
};
use telegraft_proto::v1::CheckedBackups;
use telegraft_restore::points::{format_time, unix_micros};
use telegraft_server_base::telemetry::page::Page;
use telegraft_server_cluster::machines::problems::Problems;
use telegraft_server_controllers::Controllers;

use crate::{cluster_verdicts::FileSet, recorder, schedule, state::Backups, verdicts::CheckState};

/// Time beyond `backups.interval` after which a backup is late. An idle machine is asked every ten minutes whether it
/// has changed, and a large backup takes a while.
const LATE_AFTER: Duration = Duration::from_mins(30);

/// Adds what is wrong with the backups that this host looks after.
pub(crate) fn add_conditions(backups: &Backups, settings: &BackupSettings, problems: &mut Problems) {
    if let Some((machine, current_at)) = backups.timetable.most_outdated()
        && let Some(late) = lateness(machine, current_at, backups.interval)
    {
        problems.add(late);
    }
    let mut overdue = Vec::new();
    backups.verdicts.for_each(|state| {
        if let Some(verdict) = &state.verdict {
            problems.conditions.extend(damage(verdict));
            problems.conditions.extend(coldness(verdict));
        }
        if is_check_overdue(state, settings) {
            overdue.push(state.name.clone());
        }
    });
    add_flaws_of_cluster_files(backups, problems);
    let limit = overdue_limit(settings);
    if backups.cluster_verdicts.has_overdue_check(limit) {
        let message = format!(
            "the check of the cluster's records, or of a former machine's backups, is overdue by more than {}: \
             backups.check_rate_max is too low for backups.check_interval, or backups.folder is too slow",
            format_roughly(limit),
        );
        problems.add(Condition::new(&BACKUP_UNCHECKED, Subject::Cluster, message));
    }
    if let Some(machine) = overdue.first() {
        let message = format!(
            "the check of the backups of {} of this host's machines is overdue by more than {}, among them {machine}: \
             backups.check_rate_max is too low for backups.check_interval, or backups.folder is too slow",
            overdue.len(),
            format_roughly(settings.time_between_checks()),
        );
        problems.add(Condition::new(&BACKUP_UNCHECKED, Subject::Host, message));
    }
    if let Some(emptied_at) = *backups.emptied_at.lock()
        && emptied_at.elapsed().is_ok_and(|age| age < backups.interval.max(LATE_AFTER))
    {
        let message = "backups.folder has lost its files: it was emptied, or another disk is mounted there. The hosts \
                       write new backups, but earlier points cannot be restored from there";
        problems.add(Condition::new(&BACKUP_DAMAGED, Subject::Host, message).since(emptied_at));
    }
    let refusals = backups.timetable.refusals();
    if let Some(why) = refusals.first() {
        let count = refusals.len();
        let message = format!("old backups of {count} of this host's machines stay in backups.folder for now: {why}");
        problems.add(Condition::new(&BACKUP_REMOVAL_REFUSED, Subject::Host, message));
    }
    if backups.branch() != 0 {
        let branch = settings.folder.join(branch_name(backups.branch()));
        let message = format!(
            "a copy of this cluster has written to backups.folder: {}. This cluster's backups continue in {}, so restore \
             from there",
            backups.branch.reason(),
            branch.display(),
        );
        problems.add(Condition::new(&BACKUP_FORKED, Subject::Host, message));
    }
}

/// Adds the conditions of the records, and of former machines. Those share one, because their names may be in use again.
fn add_flaws_of_cluster_files(backups: &Backups, problems: &mut Problems) {
    let mut damaged = Vec::new();
    let mut with_losses = Vec::new();
    let mut cold = Vec::new();
    for (files, verdict) in backups.cluster_verdicts.flawed() {
        if files == FileSet::Records {
            problems.conditions.extend(damage_of_records(&verdict));
            continue;
        }
        if !verdict.damaged.is_empty() {
            damaged.push(verdict.clone());
        }
        if !verdict.lost_backups.is_empty() {
            with_losses.push(verdict.clone());
        }
        if !verdict.cold.is_empty() {
            cold.push(verdict);
        }
    }
    let mut harms = Vec::new();
    if let Some(mut message) = damaged.first().and_then(|verdict| describe_damage(verdict, "former machine")) {
        if damaged.len() > 1 {
            let count = damaged.len();
            message = format!("{message}. `telegraft backup verify` lists all {count} former machines with damage");
        }
        harms.push(message);
    }
    harms.extend(describe_losses(&with_losses));
    if !harms.is_empty() {
        problems.add(Condition::new(&BACKUP_DAMAGED, Subject::Cluster, harms.join(". Also, ")));
    }
    if let Some(verdict) = cold.first() {
        let message = format!(
            "the backups of {} of the former machines need objects in a cold storage class, among them those of {}. \
             They cannot be checked or restored until those are retrieved",
            cold.len(),
            verdict.machine,
        );
        problems.add(Condition::new(&BACKUP_COLD, Subject::Cluster, message));
    }
}

/// Says which backups the former machines with these verdicts have lost, and what ends the report.
fn describe_losses(verdicts: &[Arc<Verdict>]) -> Option<String> {
    let verdict = verdicts.first()?;
    let file = verdict.lost_backups.last()?;
    let origin = StoredBackup::from_name(file)?.origin;
    let others = match verdicts.len() - 1 {
        0 => String::new(),
        count => format!(". {count} more of the former machines have lost backups"),
    };
    Some(format!(
        "the former machine {} has lost {} of its backups, among them {file}. Put them back, or accept the loss by removing \
         the subfolder of {CHECKS_FOLDER} whose name begins with {origin}-{others}",
        verdict.machine,
        verdict.lost_backups.len(),
    ))
}

/// The condition of the cluster's records, if some of their files are damaged.
fn damage_of_records(verdict: &Verdict) -> Option<Condition> {
    let (file, why) = verdict.damaged.last_key_value()?;
    let others = match verdict.damaged.len() - 1 {
        0 => String::new(),
        count => format!(", and so are {count} more"),
    };
    let message =
        format!("the file {RECORDS_FOLDER}/{file} with the cluster's records is damaged or incomplete ({why}){others}");
    let kind = if verdict.is_newest_damaged { &BACKUP_UNRESTORABLE } else { &BACKUP_DAMAGED };
    Some(Condition::new(kind, Subject::Cluster, message))
}

/// The condition of a machine whose files are damaged.
fn damage(verdict: &Verdict) -> Option<Condition> {
    let message = describe_damage(verdict, "machine")?;
    let kind = if verdict.is_newest_damaged { &BACKUP_UNRESTORABLE } else { &BACKUP_DAMAGED };
    Some(Condition::new(kind, Subject::Machine(verdict.machine.clone()), message))
}

/// Says which files of a machine are damaged, and what is left. `noun` says what the machine is.
fn describe_damage(verdict: &Verdict, noun: &str) -> Option<String> {
    let (file, why) = verdict.damaged.last_key_value()?;
    let machine = &verdict.machine;
    let others = match verdict.damaged.len() - 1 {
        0 => String::new(),
        count => format!(", and neither can {count} more of its backups and segments"),
    };
    let reach = match verdict.restorable {
        None => "No backup of it can be restored".to_owned(),
        Some(state) => format!("It can be restored up to index {} ({})", state.index, format_time(state.until_us)),
    };
    Some(format!("the backup file {file} of the {noun} {machine} cannot be restored ({why}){others}. {reach}"))
}

/// The condition of a machine with files in a cold storage class.
fn coldness(verdict: &Verdict) -> Option<Condition> {
    let file = verdict.cold.last()?;
    let machine = &verdict.machine;
    let count = verdict.cold.len();
    let message = format!(
        "{count} of the backups and segments of the machine {machine} need objects in a cold storage class, among them \
         {file}. They cannot be checked or restored until those are retrieved"
    );
    Some(Condition::new(&BACKUP_COLD, Subject::Machine(machine.clone()), message))
}

/// The time after its turn at which a check is overdue.
fn overdue_limit(settings: &BackupSettings) -> Duration {
    settings.time_between_checks().max(LATE_AFTER)
}

/// Whether a machine has missed a whole check, although this host has had the time for one.
fn is_check_overdue(state: &CheckState, settings: &BackupSettings) -> bool {
    let limit = overdue_limit(settings);
    state.owned_since.elapsed() > limit && state.verdict.as_ref().is_none_or(|it| age_of(it.checked_us) / 2 > limit)
}

/// The time since a moment in microseconds since the Unix epoch.
fn age_of(time_us: u64) -> Duration {
    Duration::from_micros(unix_micros(SystemTime::now()).saturating_sub(time_us))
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

/// Up to which moments the checks of this host have shown that the machines in `state` can be restored. `None` if it
/// writes no backups.
pub(crate) fn checked_backups(backups: &Backups, state: &State) -> Option<CheckedBackups> {
    backups.root.as_ref()?;
    let machine_count = state.machines.keys().filter(|group| **group != DIRECTORY_GROUP).count() as u64;
    let mut checked = CheckedBackups { machine_count, ..CheckedBackups::default() };
    backups.verdicts.for_each(|check| {
        if let Some(restorable) = check.verdict.as_ref().and_then(|verdict| verdict.restorable)
            && state.machines.contains_key(&check.group)
            // All backups that the check has read may have been removed since.
            && backups.timetable.oldest_index(check.group).is_none_or(|oldest| oldest <= restorable.index)
        {
            checked.checked_to_us.insert(check.group, restorable.until_us);
        }
    });
    Some(checked)
}

/// Adds the metrics of the backups that this host looks after.
pub(crate) fn add_metrics(backups: &Backups, controllers: &Controllers, page: &mut Page) {
    // The clock may have been set back.
    let age = backups.timetable.most_outdated().and_then(|(_, current_at)| current_at.elapsed().ok());
    // The cluster's records count as one machine.
    let failed_count = controllers.failures_of(schedule::NAME).len() + controllers.failures_of(recorder::NAME).len();
    let mut damaged_count = 0;
    let mut restorable_age = Duration::ZERO;
    backups.verdicts.for_each(|state| {
        damaged_count += u64::from(state.verdict.as_ref().is_some_and(|verdict| !verdict.damaged.is_empty()));
        // A machine of which nothing can be restored is as old as the Unix epoch, so that every threshold is passed.
        let until_us = state.verdict.as_ref().map(|verdict| verdict.restorable.map_or(0, |state| state.until_us));
        let age = until_us.map_or_else(|| state.owned_since.elapsed(), age_of);
        restorable_age = restorable_age.max(age);
    });
    let flawed = backups.cluster_verdicts.flawed();
    damaged_count += flawed.iter().filter(|(_, verdict)| verdict.has_harm()).count() as u64;
    page.add_rows([
        ("backups_damaged", "Machines, also former ones, of which the last check has found a damaged file. The records count as one.", damaged_count),
        (
            "backup_restorable_age_seconds",
            "Age of the moment up to which checks have shown that all machines whose backups this host writes can be restored.",
            restorable_age.as_secs(),
        ),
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

    #[test]
    fn a_cold_file_does_not_hide_that_the_newest_backup_is_damaged() {
        let verdict = Verdict {
            damaged: [("new.tar".to_owned(), "it is damaged".to_owned())].into(),
            cold: ["old.tar".to_owned()].into(),
            needs_backup_from: Some(5),
            is_newest_damaged: true,
            ..Verdict::default()
        };
        assert_eq!(damage(&verdict).unwrap().kind.name, BACKUP_UNRESTORABLE.name);
    }
}
