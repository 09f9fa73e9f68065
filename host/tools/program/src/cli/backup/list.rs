//! `telegraft backup list`: what can be restored from scheduled backups, of one machine or of whole clusters.

use std::path::Path;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use telegraft_cli_base::{
    failure::Failure,
    output::{Output, counted},
};
use telegraft_directory::records::counts;
use telegraft_object_store::{
    names::{StoredBackup, machine_of_location},
    verdict::Verdict,
};
use telegraft_proto::internal::Tenure;
use telegraft_restore::{
    points::{LogPosition, MachineArchive, format_time},
    scheduled::{BackupFolder, ClusterBackups, LISTED_AT_ONCE},
};

use super::{
    failures::{escape_line, restore_failure, unusable_backup_failure},
    reading::warn_if_forked,
    records::{describe_counts, describe_damaged_records},
};

/// Shows what can be restored from `backups.folder`, or from the folder of one machine in it.
///
/// # Errors
///
/// If the folder cannot be read, or has no backups.
pub async fn run(place: &Path, output: Output) -> Result<(), Failure> {
    warn_if_forked(place).await;
    let folder = if place.is_file() {
        None
    } else {
        BackupFolder::open(place).await.map_err(|why| unusable_backup_failure(&why))?
    };
    let Some(folder) = folder else { return list_machine(place, output).await };
    let mut clusters = Vec::new();
    for cluster in folder.clusters() {
        let written = folder.of_cluster(Some(cluster)).await.map_err(restore_failure)?;
        clusters.push(list_cluster(&written, output).await.map_err(|why| unusable_backup_failure(&why))?);
    }
    if output.json { output.json(&json!({ "clusters": clusters })) } else { Ok(()) }
}

/// Prints the ranges of the log to which one machine can be restored from the archives in `folder`, with the backups in
/// each range, and what could not be read.
async fn list_machine(folder: &Path, output: Output) -> Result<(), Failure> {
    let mut table = output.table(&["origin", "from", "to", "backups", "checked to"]);
    let mut ranges = Vec::new();
    let mut unreadable = Vec::new();
    let mut checks = Vec::new();
    let name = machine_of_location(&folder.file_name().unwrap_or_default().to_string_lossy());
    for mut past in MachineArchive::all_in(folder).await.map_err(|why| unusable_backup_failure(&why))? {
        let verdict = apply_verdict(&mut past, &name, &mut unreadable).await;
        let (found, errors) = past.ranges().await;
        unreadable.extend(errors);
        checks.extend(verdict.as_ref().map(|verdict| check_json(&past.origin, verdict)));
        for (from, to) in found {
            let within = past.backups.iter().filter(|kept| (from.index..=to.index).contains(&kept.index));
            let backups: Vec<String> = within.map(StoredBackup::name).collect();
            table.add_row([
                past.origin.clone(),
                from.to_string(),
                to.to_string(),
                backups.len().to_string(),
                checked_to(verdict.as_ref()),
            ]);
            ranges.push(json!({ "origin": past.origin, "from": from.json(), "to": to.json(), "backups": backups }));
        }
    }
    if output.json {
        return output.json(&json!({ "ranges": ranges, "unreadable": unreadable, "checks": checks }));
    }
    output.print_table(&table);
    unreadable.iter().for_each(|why| output.line(why));
    Ok(())
}

/// Reads the verdict of the hosts' last check of an archive, takes the files out of it that were found damaged, and adds
/// them to `unreadable`. The files of a cold storage class stay, and are only named there.
async fn apply_verdict(past: &mut MachineArchive, name: &str, unreadable: &mut Vec<String>) -> Option<Verdict> {
    let mut verdict = match Verdict::read(&past.location.parent(), &past.origin, name).await {
        Ok(verdict) => verdict?,
        Err(why) => {
            unreadable.push(format!("the last check of {} cannot be read: {why:#}", escape_line(name)));
            return None;
        }
    };
    // Files that were removed since the check are not worth a line.
    for file in past.backups.iter().map(StoredBackup::name).chain(past.segments.iter().map(|segment| segment.name())) {
        if let Some(why) = verdict.damaged.get(&file) {
            unreadable.push(escape_line(format!("{file} of {name} cannot be restored: {why}")));
        } else if verdict.cold.contains(&file) {
            unreadable.push(escape_line(format!("{file} of {name} needs an object in a cold storage class")));
        }
    }
    past.backups.retain(|backup| !verdict.damaged.contains_key(&backup.name()));
    past.segments.retain(|segment| !verdict.damaged.contains_key(&segment.name()));
    // The backup from which the check has reached its state may have been removed since.
    verdict.restorable.take_if(|state| past.backups.iter().all(|backup| backup.index > state.index));
    Some(verdict)
}

/// The moment up to which a check has shown that a machine can be restored, in microseconds since the Unix epoch.
fn checked_us(verdict: Option<&Verdict>) -> Option<u64> {
    Some(verdict?.restorable?.until_us)
}

/// The same moment for a table.
fn checked_to(verdict: Option<&Verdict>) -> String {
    let has_flaws = verdict.is_some_and(|verdict| verdict.needs_backup_from.is_some());
    checked_us(verdict).map_or_else(|| if has_flaws { "nothing" } else { "not yet" }.to_owned(), format_time)
}

fn check_json(origin: &str, verdict: &Verdict) -> Value {
    let restorable = verdict.restorable.map(|it| json!({ "index": it.index, "time": format_time(it.until_us) }));
    json!({
        "origin": origin, "time": format_time(verdict.checked_us), "restorable": restorable, "damaged": verdict.damaged,
        "cold": verdict.cold,
    })
}

/// What can be restored of one machine, for the time in which it had one name.
struct RestorableMachine {
    tenure: Tenure,
    /// The first and the last moment of each range that can be restored.
    ranges: Vec<(LogPosition, LogPosition)>,
    /// Why some files cannot be read.
    unreadable: Vec<String>,
    /// What the hosts have found at their last check.
    verdict: Option<Verdict>,
}

/// Reads the ranges to which the machine of `tenure` can be restored. They are empty if its group has no archive.
async fn read_restorable(written: &ClusterBackups<'_>, tenure: Tenure) -> anyhow::Result<RestorableMachine> {
    let mut pasts = written.archives_of(tenure.group).await?;
    // The folder of the present name comes first. That of a former name counts only until the present one has a backup.
    pasts.sort_by_key(|(name, _)| *name != tenure.name);
    let mut machine = RestorableMachine { tenure, ranges: Vec::new(), unreadable: Vec::new(), verdict: None };
    if let Some((name, past)) = pasts.first_mut() {
        machine.verdict = apply_verdict(past, name, &mut machine.unreadable).await;
        let (ranges, errors) = past.ranges().await;
        machine.ranges = ranges;
        machine.unreadable.extend(errors);
    }
    Ok(machine)
}

/// The moment up to which checks have shown that all existing machines can be restored. Otherwise the number of the
/// machines of which no check has shown that.
fn cluster_checked_us(machines: &[RestorableMachine]) -> Result<u64, usize> {
    let existing = machines.iter().filter(|machine| machine.tenure.until_us == 0);
    let moments: Vec<Option<u64>> = existing.map(|machine| checked_us(machine.verdict.as_ref())).collect();
    moments.iter().min().copied().flatten().ok_or_else(|| moments.iter().filter(|moment| moment.is_none()).count())
}

/// Says how a machine has lost the name of `tenure`; empty if it still has the name. `all` is sorted by the end of each
/// tenure, with those that have not ended last, so the first later tenure of the same group has the machine's next
/// name.
fn describe_end(tenure: &Tenure, all: &[Tenure]) -> String {
    if tenure.until_us == 0 {
        return String::new();
    }
    let at = format_time(tenure.until_us);
    match all.iter().find(|one| one.group == tenure.group && (one.until_us == 0 || one.until_us > tenure.until_us)) {
        Some(next) => format!("renamed to {} at {at}", escape_line(&next.name)),
        None => format!("dropped or replaced at {at}"),
    }
}

/// A line for each file of the cluster's records that the hosts' last check has found damaged, and that is still there.
async fn read_damaged_records(written: &ClusterBackups<'_>) -> Vec<String> {
    match written.verdict_on_records().await {
        Ok(Some(mut verdict)) => {
            verdict.damaged.retain(|name, _| written.files.iter().any(|file| file.name() == *name));
            describe_damaged_records(&verdict).map(escape_line).collect()
        }
        Ok(None) => Vec::new(),
        Err(why) => vec![format!("the last check of the records cannot be read: {why:#}")],
    }
}

/// Returns the JSON of one cluster. Without `--json`, also prints its table.
async fn list_cluster(written: &ClusterBackups<'_>, output: Output) -> anyhow::Result<Value> {
    let present = written.machines(None);
    let records = written.records.as_ref();
    let count = counted(present.len() as u64, "machine");
    let ended = records.iter().flat_map(|records| &records.tenures).filter(|tenure| tenure.until_us > 0).cloned();
    let lines = stream::iter(present.into_iter().chain(ended)).map(|tenure| read_restorable(written, tenure));
    let lines: Vec<RestorableMachine> = lines.buffered(LISTED_AT_ONCE).try_collect().await?;
    let mut table = output.table(&["machine", "origin", "from", "to", "checked to", "note"]);
    let mut machines = Vec::new();
    for RestorableMachine { tenure, ranges, unreadable, verdict } in &lines {
        let Tenure { name, group, from_us, until_us, .. } = tenure;
        let origin = format!("{}.{group}", written.cluster);
        let time_if_known = |at: u64| (at > 0).then(|| format_time(at));
        let end = records.map(|records| describe_end(tenure, &records.tenures)).unwrap_or_default();
        let spans = ranges.iter().map(|(from, to)| [from.to_string(), to.to_string()]);
        for [from, to] in spans.chain(ranges.is_empty().then(|| ["no backup".to_owned(), String::new()])) {
            table.add_row([
                escape_line(name),
                escape_line(&origin),
                from,
                to,
                checked_to(verdict.as_ref()),
                end.clone(),
            ]);
        }
        let ranges: Vec<_> = ranges.iter().map(|(from, to)| json!({ "from": from.json(), "to": to.json() })).collect();
        machines.push(json!({
            "name": name, "origin": origin, "since": time_if_known(*from_us), "until": time_if_known(*until_us), "ranges": ranges,
            "unreadable": unreadable, "check": verdict.as_ref().map(|verdict| check_json(&origin, verdict)),
        }));
    }
    let name = records.map(|records| &records.name);
    let saved = written.files.last().map(|file| format_time(file.time_us));
    let checked = cluster_checked_us(&lines);
    let damaged_records = read_damaged_records(written).await;
    if !output.json {
        let named = name.map(|name| format!(" ({})", escape_line(name))).unwrap_or_default();
        output.line(&format!("the cluster {}{named} has {count}", escape_line(written.cluster)));
        output.line(&match checked {
            Ok(time_us) => format!("checks have shown that all of them can be restored up to {}", format_time(time_us)),
            Err(count) => format!("no check has shown yet that {count} of them can be restored"),
        });
        output.line(&match records.zip(saved.as_ref()) {
            Some((records, saved)) => format!("its records of {saved} have {}\n", describe_counts(&counts(records))),
            None => "it has saved no records, so some of these machines may have been dropped\n".to_owned(),
        });
        output.print_table(&table);
        lines.iter().flat_map(|line| &line.unreadable).chain(&damaged_records).for_each(|why| output.line(why));
        output.line("");
    }
    Ok(json!({
        "origin": written.cluster, "name": name, "records": records.map(counts), "records_time": saved, "machines": machines,
        "checked_to": checked.ok().map(format_time), "damaged_records": damaged_records,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interim_name_of_a_restore_is_shown_as_renamed() {
        let all = [("main", 1, 5), ("main.restored", 2, 5), ("main", 2, 0)].map(|(name, group, until_us)| Tenure {
            name: name.to_owned(),
            group,
            until_us,
            ..Tenure::default()
        });
        let ends = all.each_ref().map(|tenure| describe_end(tenure, &all));
        let at = format_time(5);
        assert_eq!(ends, [format!("dropped or replaced at {at}"), format!("renamed to main at {at}"), String::new()]);
    }
}
