//! Shows what a backup contains, and finds the machine in it that the user means.

use comfy_table::Cell;
use indicatif::HumanBytes;
use serde_json::json;
use telegraft_cli_base::{
    failure::Failure,
    output::{Output, counted, format_count, format_time, number_cell},
    streams::stderr_line,
};
use telegraft_directory::MAIN_NAME;
use telegraft_machine::{BackupInfo, BackupState, ClusterInfo, SavedMachine, inspect_backup};
use telegraft_ports::input;
use telegraft_restore::{
    contents::{Contents, unusable_backup},
    file::{Backup, POSSIBLY_OLD},
};

use super::{
    failures::{escape_line, restore_failure, unusable_backup_failure},
    records::{NO_RECORDS_NOTE, describe_counts},
};

/// Maximum number of machines that an error names.
const NAMES_MAX: usize = 20;

/// Chooses a machine of a cluster's backup: the one `named` with `--machine`, otherwise the only one, otherwise the one
/// called `fallback`. `None` if this is the backup of a single machine.
///
/// # Errors
///
/// Lists the names, if none fits.
pub fn choose_machine<'b>(
    backup: &'b Backup,
    named: &str,
    fallback: &str,
) -> Result<Option<&'b SavedMachine>, Failure> {
    let Contents::Cluster(ClusterInfo { machines, .. }) = &backup.contents else { return Ok(None) };
    let name = match &machines[..] {
        [only] if named.is_empty() => &*only.name,
        _ if named.is_empty() => fallback,
        _ => named,
    };
    if let Some(machine) = machines.iter().find(|machine| machine.name == name) {
        return Ok(Some(machine));
    }
    let mut names: Vec<String> = machines.iter().take(NAMES_MAX).map(|machine| escape_line(&machine.name)).collect();
    if machines.len() > NAMES_MAX {
        names.push("and more, which `telegraft backup inspect` lists".to_owned());
    }
    let what = if named.is_empty() { "several machines".to_owned() } else { format!("no machine {named}") };
    let file = input::name(&backup.file);
    let names = names.join(", ");
    Err(Failure::usage(format!("{file} has {what}\n  what to do: choose one with --machine NAME: {names}")))
}

/// Shows what the backup contains, in detail for one machine: the one `named` with `--machine`, or the only one.
///
/// # Errors
///
/// If the file cannot be read, or lacks this machine.
pub async fn inspect(backup: &Backup, named: &str, output: Output) -> Result<(), Failure> {
    let machine = match &backup.contents {
        Contents::Machine(info) => return show_details(info, output),
        Contents::Cluster(info) if named.is_empty() && (output.json || info.machines.len() > 1) => {
            return show(&backup.contents, "", output);
        }
        Contents::Cluster(_) => choose_machine(backup, named, "")?,
    };
    let info =
        backup.content_of(machine).read_blocking(inspect_backup).await.map_err(|why| unusable_backup_failure(&why))?;
    let mut info = info.map_err(|bad| restore_failure(unusable_backup(&backup.file, &bad)))?;
    // It may have been renamed during the backup.
    info.machine = machine.map_or(info.machine, |machine| machine.name.clone());
    show_details(&info, output)
}

/// What a machine's backup lacks, and what to do about it.
pub fn describe_gaps(info: &BackupInfo) -> Vec<String> {
    let machine = escape_line(&info.machine);
    let lacking = |index| {
        format!(
            "the state of {machine} that was kept for a rollback of the activation at index {index} is damaged or lost. Try \
             another host with --host, or give up that rollback with `telegraft module prune --rollbacks N --machine {machine}`"
        )
    };
    info.lost_kept_states().map(lacking).collect()
}

/// Notes that the backup has the states that these machines keep for rollbacks. The user must know, because these
/// states have rows that were deleted since, and the backup may be passed on in the belief that they are gone.
pub fn note_kept_states(machines: &[&str]) {
    let (whose, name) = match machines {
        [] => return,
        [only] => (escape_line(only), escape_line(only)),
        many => (counted(many.len() as u64, "machine"), "NAME".to_owned()),
    };
    stderr_line(format_args!(
        "note: for a rollback, the backup also has the data of {whose} from before an activation, with rows that were deleted \
         since. `telegraft module prune --rollbacks 0 --machine {name}` gives up the rollbacks, and so keeps that out of \
         later backups"
    ));
}

/// A machine's number of replicas, for people.
fn replicas_of(machine: &SavedMachine) -> String {
    if machine.name == MAIN_NAME { "all hosts".to_owned() } else { machine.replicas.to_string() }
}

/// Prints a line about a machine's backup, or a table of a cluster's. The text begins with `verdict`.
pub fn show(contents: &Contents, verdict: &str, output: Output) -> Result<(), Failure> {
    match contents {
        Contents::Machine(info) if output.json => return output.json(&json!(info)),
        Contents::Cluster(info) if output.json => return output.json(&json!(info)),
        Contents::Machine(info) => output.line(&format!("{verdict}{}", summary(info))),
        Contents::Cluster(info) => {
            let ClusterInfo { cluster, time_us, machines, selector, records, has_one_moment, module_bytes, .. } = info;
            let bytes =
                HumanBytes(machines.iter().fold(*module_bytes, |sum, machine| machine.bytes.saturating_add(sum)));
            let count = counted(machines.len() as u64, "machine");
            let cluster = escape_line(cluster);
            let began = format_time(*time_us);
            let which = selector.as_ref().map(|selector| format!(" ({})", escape_line(selector))).unwrap_or_default();
            output.line(&format!("{verdict}{count}{which} of the cluster {cluster} ({bytes}), begun at {began}\n"));
            let mut table = output.table(&["machine", "replicas", "index", "module", "size"]);
            for machine in machines {
                table.add_row([
                    Cell::new(escape_line(&machine.name)),
                    Cell::new(replicas_of(machine)),
                    number_cell(format_count(machine.index)),
                    Cell::new(escape_line(if machine.module.is_empty() { "none" } else { &machine.module })),
                    number_cell(HumanBytes(machine.bytes)),
                ]);
            }
            output.print_table(&table);
            let records =
                records.as_ref().map(|counts| format!("the cluster's records have {}", describe_counts(counts)));
            output.line(&format!(
                "\neach machine is consistent at its own index{}\n{}",
                if *has_one_moment { ", and `restore --all` takes them to one moment" } else { "" },
                records.as_deref().unwrap_or(NO_RECORDS_NOTE)
            ));
            if *module_bytes > 0 {
                let bytes = HumanBytes(*module_bytes);
                output.line(&format!("each module is stored once ({bytes} in all), and is not in the machines' sizes"));
            }
        }
    }
    if contents.is_possibly_old() {
        output.line(&format!("this backup is {POSSIBLY_OLD}"));
    }
    Ok(())
}

fn summary(BackupInfo { cluster, machine, index, module, files, .. }: &BackupInfo) -> String {
    let bytes = HumanBytes(files.iter().fold(0, |sum, file| file.bytes.saturating_add(sum)));
    let module = if module.is_empty() { "no module" } else { module };
    let index = format_count(*index);
    escape_line(format_args!(
        "the machine {machine} of the cluster {cluster} at index {index}, with {module} ({bytes})"
    ))
}

/// Prints what a machine's backup says about itself: its time, engine and state, what it leaves out, and its entries.
fn show_details(info: &BackupInfo, output: Output) -> Result<(), Failure> {
    if output.json {
        return output.json(&json!(info));
    }
    let field = |name: &str, value: &str| output.line(&format!("{name:<15}{}", escape_line(value)));
    output.line(&format!("{}\n", summary(info)));
    field("time", &format_time(info.time_us));
    if info.possibly_old {
        field("warning", POSSIBLY_OLD);
    }
    field("engine", &info.engine);
    match &info.state {
        None => field("state", "not described by the version that made this backup; restore it to see more"),
        Some(BackupState { module_digest, effect_digest, limits, remembered_answers, history_lines, history }) => {
            field("module digest", module_digest.as_deref().unwrap_or("none"));
            field("effect digest", effect_digest);
            field("sessions", &counted(*remembered_answers, "remembered answer"));
            field("history", &counted(*history_lines, "line"));
            for line in history {
                let at = format_time(line.time_us);
                let index = format_count(line.index);
                field("", format!("{at}, index {index}: {} {}", line.what, line.module).trim_end());
            }
            if limits.is_empty() {
                field("limits", "the defaults");
            }
            for (row, (name, value)) in limits.iter().enumerate() {
                field(if row == 0 { "limits" } else { "" }, &format!("{name:<15}{:>16}", format_count(*value)));
            }
        }
    }
    describe_gaps(info).iter().for_each(|what| field("left out", what));
    let mut table = output.table(&["entry", "size", "SHA-256"]);
    for file in &info.files {
        // A module's entry is named after its digest.
        let name = if file.name.contains(&file.sha256) { "a module" } else { &file.name };
        table.add_row([
            Cell::new(escape_line(name)),
            number_cell(HumanBytes(file.bytes)),
            Cell::new(escape_line(&file.sha256)),
        ]);
    }
    output.line("");
    output.print_table(&table);
    Ok(())
}
