//! `telegraft backup list`: what can be restored from scheduled backups, of one machine or of whole clusters.

use std::path::Path;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use telegraft_cli_base::{
    failure::Failure,
    output::{Output, counted},
};
use telegraft_directory::records::counts;
use telegraft_object_store::names::StoredBackup;
use telegraft_proto::internal::Tenure;
use telegraft_restore::{
    points::{LogPosition, MachineArchive, format_time},
    scheduled::{BackupFolder, ClusterBackups, LISTED_AT_ONCE},
};

use super::{
    failures::{escape_line, restore_failure, unusable_backup_failure},
    records::describe_counts,
};

/// Shows what can be restored from `backups.folder`, or from the folder of one machine in it.
///
/// # Errors
///
/// If the folder cannot be read, or has no backups.
pub async fn run(place: &Path, output: Output) -> Result<(), Failure> {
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
    let mut table = output.table(&["origin", "from", "to", "backups"]);
    let mut ranges = Vec::new();
    let mut unreadable = Vec::new();
    for past in MachineArchive::all_in(folder).await.map_err(|why| unusable_backup_failure(&why))? {
        let (found, errors) = past.ranges().await;
        unreadable.extend(errors);
        for (from, to) in found {
            let within = past.backups.iter().filter(|kept| (from.index..=to.index).contains(&kept.index));
            let backups: Vec<String> = within.map(StoredBackup::name).collect();
            table.add_row([past.origin.clone(), from.to_string(), to.to_string(), backups.len().to_string()]);
            ranges.push(json!({ "origin": past.origin, "from": from.json(), "to": to.json(), "backups": backups }));
        }
    }
    if output.json {
        return output.json(&json!({ "ranges": ranges, "unreadable": unreadable }));
    }
    output.print_table(&table);
    unreadable.iter().for_each(|why| output.line(why));
    Ok(())
}

/// What can be restored of one machine, for the time in which it had one name.
struct RestorableMachine {
    tenure: Tenure,
    /// The first and the last moment of each range that can be restored.
    ranges: Vec<(LogPosition, LogPosition)>,
    /// Why some files cannot be read.
    unreadable: Vec<String>,
}

/// Reads the ranges to which the machine of `tenure` can be restored. They are empty if its group has no archive.
async fn read_restorable(written: &ClusterBackups<'_>, tenure: Tenure) -> anyhow::Result<RestorableMachine> {
    let mut pasts = written.archives_of(tenure.group).await?;
    // The folder of the present name comes first. That of a former name counts only until the present one has a backup.
    pasts.sort_by_key(|(name, _)| *name != tenure.name);
    let (ranges, unreadable) = match pasts.first() {
        Some((_, past)) => past.ranges().await,
        None => Default::default(),
    };
    Ok(RestorableMachine { tenure, ranges, unreadable })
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

/// Returns the JSON of one cluster. Without `--json`, also prints its table.
async fn list_cluster(written: &ClusterBackups<'_>, output: Output) -> anyhow::Result<Value> {
    let present = written.machines(None);
    let records = written.records.as_ref();
    let count = counted(present.len() as u64, "machine");
    let ended = records.iter().flat_map(|records| &records.tenures).filter(|tenure| tenure.until_us > 0).cloned();
    let lines = stream::iter(present.into_iter().chain(ended)).map(|tenure| read_restorable(written, tenure));
    let lines: Vec<RestorableMachine> = lines.buffered(LISTED_AT_ONCE).try_collect().await?;
    let mut table = output.table(&["machine", "origin", "from", "to", "note"]);
    let mut machines = Vec::new();
    for RestorableMachine { tenure, ranges, unreadable } in &lines {
        let Tenure { name, group, from_us, until_us, .. } = tenure;
        let origin = format!("{}.{group}", written.cluster);
        let time_if_known = |at: u64| (at > 0).then(|| format_time(at));
        let end = records.map(|records| describe_end(tenure, &records.tenures)).unwrap_or_default();
        let spans = ranges.iter().map(|(from, to)| [from.to_string(), to.to_string()]);
        for [from, to] in spans.chain(ranges.is_empty().then(|| ["no backup".to_owned(), String::new()])) {
            table.add_row([escape_line(name), escape_line(&origin), from, to, end.clone()]);
        }
        let ranges: Vec<_> = ranges.iter().map(|(from, to)| json!({ "from": from.json(), "to": to.json() })).collect();
        machines.push(json!({
            "name": name, "origin": origin, "since": time_if_known(*from_us), "until": time_if_known(*until_us), "ranges": ranges,
            "unreadable": unreadable,
        }));
    }
    let name = records.map(|records| &records.name);
    let saved = written.files.last().map(|file| format_time(file.time_us));
    if !output.json {
        let named = name.map(|name| format!(" ({})", escape_line(name))).unwrap_or_default();
        output.line(&format!("the cluster {}{named} has {count}", escape_line(written.cluster)));
        output.line(&match records.zip(saved.as_ref()) {
            Some((records, saved)) => format!("its records of {saved} have {}\n", describe_counts(&counts(records))),
            None => "it has saved no records, so some of these machines may have been dropped\n".to_owned(),
        });
        output.print_table(&table);
        lines.iter().flat_map(|line| &line.unreadable).for_each(|why| output.line(why));
        output.line("");
    }
    Ok(json!({
        "origin": written.cluster, "name": name, "records": records.map(counts), "records_time": saved, "machines": machines,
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
