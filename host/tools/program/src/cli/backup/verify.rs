//! `telegraft backup verify`: reads one backup, or all scheduled backups in a location, and says what is damaged.

mod file;
mod indexes;

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use serde_json::{Value, json};
use telegraft_cli_base::{
    failure::Failure,
    operation::Operation,
    output::{Output, counted},
};
use telegraft_object_store::{
    FailureKind, Location,
    bundles::BundleCache,
    names::{RecordsFile, StoredBackup, is_machine_folder, machine_of_location, records_location},
};
use telegraft_ports::input;
use telegraft_restore::{
    check::{Checker, Findings, ModuleFindings, check_records},
    contents::Contents,
    points::format_time,
    segments::check_bundled_entries,
};

use self::{file::check_file, indexes::IndexReport};
use super::{
    failures::{escape_line, restore_failure, unusable_backup_failure},
    reading::with_backups_held,
    records::describe_damaged_records,
    show::show,
};

/// What was found of the files of one origin.
struct CheckedMachine {
    name: String,
    origin: String,
    findings: Findings,
    /// Why some of its newest entries, which are in bundles, cannot be used.
    damaged_entries: Vec<String>,
    /// `None` if it has no sound backup.
    indexes: Option<IndexReport>,
}

impl CheckedMachine {
    /// Why the database in its newest backup cannot be used, although the files are unchanged.
    fn database_damage(&self) -> Option<&String> {
        self.indexes.as_ref()?.damage.as_ref()
    }
}

/// What was found in a location.
#[derive(Default)]
struct CheckedLocation {
    machines: Vec<CheckedMachine>,
    /// Why files of the clusters' records cannot be used.
    damaged_records: Vec<String>,
}

/// Checks the backup, the place that `backups.folder` names, or the folder of one machine in it.
///
/// # Errors
///
/// If anything cannot be read, or is damaged.
pub async fn run(place: &Path, output: Output) -> Result<(), Failure> {
    let is_in_bucket = matches!(Location::open(place), Ok(Location::Bucket(_)));
    let may_be_prefix = is_in_bucket && place.extension().is_none_or(|extension| extension != "tar");
    if !place.is_dir() && !may_be_prefix {
        return verify_one(place, output).await;
    }
    let checking = Box::pin(with_backups_held(place, check_location(place)));
    match Operation::repeatable("checking the backups").wait(checking).await {
        Ok(checked) if !checked.machines.is_empty() => report(&checked, output),
        // In a bucket, only requests tell an object from a prefix.
        Ok(_) if is_in_bucket => verify_one(place, output).await,
        Ok(_) => Err(Failure::usage(format!("{} has no backups that a host has written", place.display()))),
        // Credentials that may not list may still read an object.
        Err(why) if is_in_bucket && FailureKind::of(&why) == FailureKind::Refused => {
            let note = format!("it cannot be checked as a folder either: {why:#}");
            verify_one(place, output).await.map_err(|failure| failure.with_note(&note))
        }
        Err(why) => Err(unusable_backup_failure(&why)),
    }
}

async fn verify_one(file: &Path, output: Output) -> Result<(), Failure> {
    let checking = Box::pin(check_file(file));
    let (contents, indexes) =
        Operation::repeatable("checking the backup").wait(checking).await.map_err(restore_failure)?;
    if let Some(damage) = indexes.iter().find_map(|report| report.damage.as_ref()) {
        return Err(Failure::usage(format!("{} is no usable backup: {}", input::name(file), escape_line(damage))));
    }
    if output.json {
        let mut description = match &contents {
            Contents::Machine(info) => json!(info),
            Contents::Cluster(info) => json!(info),
        };
        description["indexes"] = json!(indexes);
        return output.json(&description);
    }
    show(&contents, "complete and undamaged: ", output)?;
    indexes.iter().for_each(IndexReport::print_notes);
    Ok(())
}

async fn check_location(place: &Path) -> anyhow::Result<CheckedLocation> {
    let location = Location::open(place).context("the place of the backups")?;
    let mut checked = CheckedLocation::default();
    let mut modules = ModuleFindings::default();
    let bundles = BundleCache::default();
    let own_name = place.file_name().unwrap_or_default().to_string_lossy();
    checked.machines = check_folder(&location, &own_name, &mut modules, &bundles).await?;
    if !checked.machines.is_empty() {
        return Ok(checked);
    }
    let mut folders = location.list_children().await?;
    folders.retain(|folder| is_machine_folder(folder) && folder != "lost+found");
    folders.sort_unstable();
    for folder in folders {
        checked.machines.extend(check_folder(&location.within(&folder), &folder, &mut modules, &bundles).await?);
    }
    checked.damaged_records = find_damaged_records(&location, &mut modules).await?;
    Ok(checked)
}

/// Checks the records of all clusters in the location. Returns a line for each file that cannot be used.
async fn find_damaged_records(location: &Location, modules: &mut ModuleFindings) -> anyhow::Result<Vec<String>> {
    let listed = records_location(location).list_after("").await?;
    let clusters: BTreeSet<String> =
        listed.iter().filter_map(|file| RecordsFile::from_name(&file.name)).map(|file| file.cluster).collect();
    let mut lines = Vec::new();
    for cluster in clusters {
        let verdict = check_records(location, &cluster, modules, Arc::new(|_| Duration::ZERO)).await?;
        lines.extend(verdict.iter().flat_map(describe_damaged_records));
    }
    Ok(lines)
}

/// Checks each origin in the folder of one machine.
async fn check_folder(
    location: &Location,
    folder: &str,
    modules: &mut ModuleFindings,
    bundles: &BundleCache,
) -> anyhow::Result<Vec<CheckedMachine>> {
    let listed = location.list().await?;
    let origins: BTreeSet<String> =
        listed.iter().filter_map(|file| StoredBackup::from_name(&file.name)).map(|backup| backup.origin).collect();
    let mut machines = Vec::new();
    for origin in origins {
        let findings = Checker::new(location, &origin, modules, Arc::new(|_| Duration::ZERO)).run().await?;
        let damaged_entries = check_bundled_entries(location, &origin, bundles).await?;
        let name = machine_of_location(folder);
        let indexes = Box::pin(IndexReport::of_newest_backup(&name, location, &findings)).await;
        machines.push(CheckedMachine { name, origin, findings, damaged_entries, indexes });
    }
    Ok(machines)
}

/// Prints what was found. Fails unless all files were read and are sound.
fn report(checked: &CheckedLocation, output: Output) -> Result<(), Failure> {
    let verdicts = || checked.machines.iter().map(|machine| &machine.findings.verdict);
    let count_damage = |machine: &CheckedMachine| {
        let damaged_databases = usize::from(machine.database_damage().is_some());
        machine.findings.verdict.damaged.len() + machine.damaged_entries.len() + damaged_databases
    };
    let damaged_count = checked.machines.iter().map(count_damage).sum::<usize>() + checked.damaged_records.len();
    let cold_count: usize = verdicts().map(|verdict| verdict.cold.len()).sum();
    let machines: Vec<Value> = checked.machines.iter().map(machine_json).collect();
    if !output.json {
        print_table(checked, output);
    }
    let mut failure = if damaged_count > 0 {
        Failure::usage(format!("{} cannot be restored", counted(damaged_count as u64, "file")))
    } else if cold_count > 0 {
        let count = counted(cold_count as u64, "file");
        Failure::refused(format!("{count} could not be checked: have the bucket retrieve its cold objects first"))
    } else if output.json {
        return output.json(&json!({ "machines": machines, "damaged_records": checked.damaged_records }));
    } else {
        output.line("\nall backups are complete and undamaged");
        return Ok(());
    };
    failure.details.add("machines", machines);
    failure.details.add("damaged_records", checked.damaged_records.clone());
    Err(failure)
}

fn machine_json(CheckedMachine { name, origin, findings, damaged_entries, indexes }: &CheckedMachine) -> Value {
    let verdict = &findings.verdict;
    let restorable = verdict.restorable.map(|it| json!({ "index": it.index, "time": format_time(it.until_us) }));
    json!({
        "name": name, "origin": origin, "backups": findings.backups.len(), "segments": findings.segment_count,
        "restorable": restorable, "damaged": verdict.damaged, "cold": verdict.cold,
        "damaged_entries": damaged_entries, "indexes": indexes,
    })
}

fn print_table(checked: &CheckedLocation, output: Output) {
    let mut table = output.table(&["machine", "origin", "backups", "segments", "restorable to"]);
    let mut problems = Vec::new();
    for machine in &checked.machines {
        let CheckedMachine { name, origin, findings, damaged_entries, .. } = machine;
        let verdict = &findings.verdict;
        let reach = verdict.restorable.map(|state| format!("index {} ({})", state.index, format_time(state.until_us)));
        table.add_row([
            escape_line(name),
            escape_line(origin),
            findings.backups.len().to_string(),
            findings.segment_count.to_string(),
            reach.unwrap_or_else(|| "nothing".to_owned()),
        ]);
        problems.extend(machine.database_damage().cloned());
        problems.extend(damaged_entries.iter().map(|why| format!("{name}: {why}")));
        problems.extend(verdict.damaged.iter().map(|(file, why)| format!("{name}: {file} cannot be restored: {why}")));
        problems
            .extend(verdict.cold.iter().map(|file| format!("{name}: {file} needs an object in a cold storage class")));
    }
    output.print_table(&table);
    problems.iter().chain(&checked.damaged_records).for_each(|problem| output.line(&escape_line(problem)));
    checked.machines.iter().filter_map(|machine| machine.indexes.as_ref()).for_each(IndexReport::print_notes);
}
