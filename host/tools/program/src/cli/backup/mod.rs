//! `telegraft backup` and `telegraft restore`. [`telegraft_restore`] reads, plans and replays the backups.
//!
//! | module | content |
//! |---|---|
//! | `write`, `cluster` | writing a backup, and one of many machines |
//! | `show`, `list` | what a backup contains, and what scheduled backups can restore |
//! | `verify` | the check of a backup, or of all in a location |
//! | `modules` | whether this program runs the modules in a backup |
//! | `reading` | keeps hosts from removing the backups that a command reads |
//! | `choice` | the flags that choose among scheduled backups |
//! | `failures` | the texts of errors |
//! | `records` | saving and restoring the cluster's records, such as its tokens |
//! | `restore_machine` | the restore of one machine |
//! | `restore_all`, `init` | the restore of a whole cluster, and `cluster init --from` |
//! | `closing` | turning access control on before a closed cluster's machines arrive |
//! | `unfinished` | the cluster's record of such a restore, and `cluster abandon-restore` |
//! | `moment` | the calls about which restored machines would disagree |
//! | `template_drift` | the note about restored machines that lack their templates' modules |
//! | `projects` | the warning about restored machines that lack their projects' modules |
//! | `salvage` | the recovery of a machine that has lost its majority |

mod choice;
mod closing;
mod cluster;
mod failures;
pub mod init;
mod list;
mod modules;
mod moment;
pub mod projects;
pub mod reading;
mod records;
mod restore_all;
mod restore_machine;
pub mod salvage;
mod show;
mod template_drift;
pub mod unfinished;
mod verify;
mod write;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    files, machines,
    output::Output,
    signals::{StopSignals, unless_stopped},
    streams::stderr_line,
};
use telegraft_machine::origin_id;
use telegraft_object_store::names::machine_of_location;
use telegraft_ports::{chain, input};
use telegraft_proto::{Selector, v1::MachineInfo};
use telegraft_restore::{
    arrival::ArrivingMachine,
    file::Backup,
    plan::{Plan, REPLICAS, RestoreInput, origin_in, replicas_for},
    points::{Point, folder_of},
    replay::Replay,
    scratch::scratch_folder,
};

use self::{
    choice::ChoiceArgs,
    failures::{restore_failure, warn},
    reading::with_backups_held,
    restore_all::RestoreOptions,
    restore_machine::{
        LogContinuation, ReplayedMachine, ReplayedState, RestoreTarget, drop_leftover, fetch_applied_index,
        restore_backup, restore_replayed, run_replay,
    },
    show::{choose_machine, inspect},
    write::{Format, Source},
};
use crate::cli::{
    held_machines::{AlarmHold, HeldMachines},
    lifecycle::{self, replicas},
    module::compiler::temporary_compiler,
};

/// `telegraft backup`
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct BackupArgs {
    /// File to write, also s3://BUCKET/NAME; `-`: standard output
    #[arg(value_name = "FILE", required = true)]
    file: Option<PathBuf>,
    /// How to compress it [default: by the file's name: gzip for .gz and .tgz, zstd for .zst and .tzst, otherwise none]
    #[arg(long, value_name = "FORMAT")]
    compress: Option<Format>,
    /// Save what this host has, without a majority. The backup is marked as possibly old
    #[arg(long)]
    survivor: bool,
    /// Copy this backup instead of asking a host. The copy of a scheduled backup is complete by itself
    #[arg(long, value_name = "FILE", conflicts_with = "survivor")]
    from: Option<PathBuf>,
    #[command(subcommand)]
    command: Option<BackupCommand>,
}

#[derive(Subcommand, Debug)]
enum BackupCommand {
    /// Show what a backup contains; with --machine, one machine of a cluster's backup in detail
    Inspect {
        /// The backup, which may be compressed: a file, s3://BUCKET/NAME, or `-` for standard input
        file: PathBuf,
    },
    /// Show the indexes and times that `restore --at` can restore
    List {
        /// The place that `backups.folder` names, or a machine's folder in it; also s3://BUCKET/PREFIX
        folder: PathBuf,
    },
    /// Read a whole backup, or all scheduled ones, and check that they are complete and undamaged
    Verify {
        /// The backup, which may be compressed: a file, s3://BUCKET/NAME, or `-` for standard input. Also the place that
        /// `backups.folder` names, or a machine's folder in it
        file: PathBuf,
        /// Check whether this program runs every module in one backup, by compiling and starting it. Do that with the new
        /// program before an upgrade
        #[arg(long)]
        modules: bool,
    },
}

/// `telegraft restore`
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// The backup, which may be compressed: a file, s3://BUCKET/NAME, or `-` for standard input. Also the place that
    /// `backups.folder` names, with --all or --records, or with --machine, --at and --into; or a machine's folder in it
    file: PathBuf,
    #[command(flatten)]
    choice: ChoiceArgs,
    /// Name of the new machine. From a cluster's backup, this restores the machine that --machine names, otherwise the
    /// only one, otherwise the one with this name
    #[arg(long, value_name = "NAME", conflicts_with = "partial")]
    into: Option<String>,
    /// Restore all machines under their names, or those of --machine 'PREFIX*'. Keeps those that exist, unless
    /// --replace is given
    #[arg(long, conflicts_with_all = ["into", "replicas"])]
    all: bool,
    /// Restore the cluster's tokens, roles, grants, signers, templates, webhooks, default limits, destinations, secrets
    /// and settings of prefixes. Keeps those that exist, unless --replace is given
    #[arg(long, conflicts_with_all = ["into", "replicas"])]
    records: bool,
    /// Number of hosts that keep the machine's log and vote on it: 1, 3 or 5 [default: as in a cluster's backup, or 3]
    #[arg(long, value_name = "N", value_parser = replicas)]
    replicas: Option<u32>,
    /// Replace the machine of this name, for example `main`: drop it with all of its data when the restored one is
    /// complete
    #[arg(long)]
    replace: bool,
    /// Do not ask for confirmation
    #[arg(long, requires = "replace")]
    yes: bool,
    /// Continue an interrupted restore, which prints this number: leave alone the machines that were restored or
    /// created since it began
    #[arg(long = "continue", value_name = "N", requires = "replace")]
    continues: Option<u64>,
    /// Replace the machine even if it has no majority or is halted. Hosts that are cut off may then still acknowledge
    /// writes to it, which are lost
    #[arg(long, requires = "replace")]
    force: bool,
    #[command(flatten)]
    hold: AlarmHold,
}

/// Makes a backup, or shows or checks one.
///
/// # Errors
///
/// Returns the cluster's refusal, or why the file cannot be used.
pub async fn backup(target: &Target, args: &BackupArgs, output: Output) -> Result<(), Failure> {
    match (&args.command, &args.file) {
        (Some(BackupCommand::Inspect { file }), _) => {
            inspect(&Backup::open(file, false).await.map_err(restore_failure)?, &target.machine, output).await
        }
        (Some(BackupCommand::List { folder }), _) => list::run(folder, output).await,
        (Some(BackupCommand::Verify { file, modules: true }), _) => modules::run(file, output).await,
        (Some(BackupCommand::Verify { file, modules: false }), _) => verify::run(file, output).await,
        (None, Some(file)) => {
            let source = args.from.as_deref().map_or(Source::Hosts { target, survivor: args.survivor }, Source::File);
            let writing = Box::pin(write::run(source, file, args.compress.map(Into::into), output));
            match &args.from {
                Some(from) => with_backups_held(from, writing).await,
                None => writing.await,
            }
        }
        (None, None) => Err(Failure::usage("name the file to write".to_owned())),
    }
}

/// Creates machines from a backup.
///
/// # Errors
///
/// Returns the cluster's refusal, or why the file cannot be used.
pub async fn restore(target: &Target, args: &RestoreArgs, output: Output) -> Result<(), Failure> {
    let stopped = || Failure::refused("interrupted: `telegraft machine list` shows whether anything was restored");
    let restoring = unless_stopped(Box::pin(dispatch_restore(target, args, output)), stopped);
    with_backups_held(&args.file, restoring).await
}

/// Chooses the kind of restore by the flags.
async fn dispatch_restore(target: &Target, args: &RestoreArgs, output: Output) -> Result<(), Failure> {
    match (&args.into, args.choice.at) {
        (None, _) if !args.all && !args.records => Err(Failure::usage(
            "say what to restore: --into NAME for one machine, --all for all of them or those of --machine 'PREFIX*', or --records",
        )),
        (None, _) => restore_all(target, args, output).await,
        _ if Selector(&target.machine).is_prefix() => {
            Err(Failure::usage("--into restores one machine: for a prefix, use --all"))
        }
        (Some(into), _) if was_restored(target, into, args.continues).await? => {
            if output.json {
                return output.json(&json!({ "machines": [], "kept": [into] }));
            }
            output.line(&format!("{into} was restored before"));
            Ok(())
        }
        (Some(into), Some(point)) => restore_point(target, into, point, args, output).await,
        (Some(into), None) => restore_file(target, into, args, output).await,
    }
}

/// With `--continue`: whether the interrupted restore has already replaced the machine `name`. Groups are numbered in
/// the order of their creation, so that is the case if its group is newer than `continues`. If the machine is not
/// replaced yet, drops the interim machine that the interrupted restore may have left.
async fn was_restored(target: &Target, name: &str, continues: Option<u64>) -> Result<bool, Failure> {
    let Some(last_group) = continues else { return Ok(false) };
    let connection = target.connect().await?.to_machine("");
    if machines::freshest_list(&connection, name)
        .await?
        .iter()
        .any(|machine| machine.name == name && machine.group > last_group)
    {
        return Ok(true);
    }
    drop_leftover(&connection, name, last_group).await.map(|()| false)
}

/// Restores one machine of a file.
async fn restore_file(target: &Target, into: &str, args: &RestoreArgs, output: Output) -> Result<(), Failure> {
    if args.file.is_dir() {
        return Err(Failure::usage(format!("{} is a folder: name a backup, or add --at", args.file.display())));
    }
    if args.choice.to_choice().is_given() {
        return Err(Failure::usage("--origin chooses among scheduled backups: add --at"));
    }
    // The file is not verified here, because the host verifies the backup that it receives.
    let backup = Backup::open(&args.file, false).await.map_err(restore_failure)?;
    let saved = choose_machine(&backup, &target.machine, into)?;
    backup.warn_if_old(warn);
    let connection = target.connect().await?.to_machine("");
    let records = backup.records().await.ok().flatten();
    let origin = &saved.map(|saved| origin_in(saved, records.as_ref())).unwrap_or_default();
    // A copy under another name is compared as if it took the place of its original.
    let replaces = if args.replace { Some(into) } else { saved.map(|saved| &*saved.name) };
    let disagreements = moment::compare_backup(&connection, backup.content_of(saved), into, replaces, origin).await;
    if args.replace && !args.yes {
        lifecycle::confirm_replacement(into).await?;
    }
    let replicas = args.replicas.or(saved.map(|saved| replicas_for(&saved.name, saved.replicas))).unwrap_or(REPLICAS);
    let wanted = RestoreTarget { origin, ..RestoreTarget::new(into, replicas, args.hold) };
    let replace = args.replace.then_some(LogContinuation::AfterReplaced);
    let restored = restore_backup(&connection, backup.content_of(saved), wanted, replace, args.force).await?;
    let result = json!({ "possibly_old": backup.contents.is_possibly_old(), "disagreements": disagreements });
    print_restored(&connection, restored, result, args.hold, output).await
}

/// Restores the state of one machine at a point.
async fn restore_point(
    target: &Target,
    into: &str,
    point: Point,
    args: &RestoreArgs,
    output: Output,
) -> Result<(), Failure> {
    let folder = folder_of(&args.file, &target.machine).await;
    let replay = Replay::plan(&folder, args.choice.origin.as_deref(), point).await.map_err(restore_failure)?;
    let connection = target.connect().await?.to_machine("");
    // The new log continues after the archive's newest index, even if the restored state is older. Clients may hold the
    // indexes of the entries that are left out, and their reads must not wait for these.
    let newest = replay.newest_index();
    if args.replace {
        warn_of_unarchived(&connection, into, newest).await;
    }
    if args.replace && !args.yes {
        lifecycle::confirm_replacement(into).await?;
    }
    // The host would refuse a taken name too, but only after the replay, which may take long.
    if !args.replace && lifecycle::find(&connection, into).await?.is_some() {
        return Err(Failure::refused(format!("the machine {into:?} already exists: name another one")));
    }
    let (_cache, compiler) = temporary_compiler()?;
    let scratch = scratch_folder().map_err(restore_failure)?;
    let origin = &replay.origin().to_owned();
    let wanted = RestoreTarget { origin, ..RestoreTarget::new(into, args.replicas.unwrap_or(REPLICAS), args.hold) };
    let original = folder.file_name().map(|name| machine_of_location(&name.to_string_lossy())).unwrap_or_default();
    let mut state = run_replay(replay, compiler, &scratch, true).await?;
    state.follow_calls(0).map_err(|why| Failure::refused(chain(&why)))?;
    let replaces = if args.replace { into } else { &original };
    let timeline = &state.take_timeline();
    let disagreements =
        moment::compare(&connection, &[ArrivingMachine { name: into, replaces, origin: origin_id(origin), timeline }])
            .await;
    // The user confirms a second time, now that the warning about the calls has been printed.
    if !disagreements.is_empty() && args.replace && !args.yes {
        lifecycle::confirm_replacement(into).await?;
    }
    let state = ReplayedState { state, folder: &scratch, newest_index: newest };
    let ReplayedMachine { machine: restored, at, continues_after: index } =
        restore_replayed(&connection, state, wanted, args.replace, args.force).await?;
    if !output.json {
        output.line(&format!("restored the state at {at}; the log continues after index {index}"));
    }
    let result = json!({ "at": at.json(), "index": index, "disagreements": disagreements });
    print_restored(&connection, restored, result, args.hold, output).await
}

/// Prints a restored machine. `result` has the other keys of its JSON.
async fn print_restored(
    connection: &Connection,
    restored: MachineInfo,
    mut result: Value,
    hold: AlarmHold,
    output: Output,
) -> Result<(), Failure> {
    let machines = [restored];
    template_drift::print_notes(connection, &machines).await;
    let name = &*machines[0].name;
    let held = HeldMachines::One(name);
    let mismatches = projects::compare(connection, &[name], Selector(name)).await;
    if output.json {
        result["differing_modules"] = json!(mismatches);
        result["machines"] = machines.iter().map(lifecycle::machine_json).collect();
        return output.json(&hold.add_to_json(held.add_to_json(result)));
    }
    lifecycle::print_machines(&machines, output)?;
    held.print(output);
    hold.print(output);
    Ok(())
}

/// `telegraft restore --all`, and `--records`
async fn restore_all(target: &Target, args: &RestoreArgs, output: Output) -> Result<(), Failure> {
    let selector = &*target.machine;
    let place = input::name(&args.file);
    if !selector.is_empty() && !Selector(selector).is_prefix() {
        return Err(Failure::usage(
            "--all restores all machines, or those of a prefix: to restore one, use --machine with --into",
        ));
    }
    let mut choice = args.choice.to_choice();
    // Since the first attempt, the restored machines may have added backups of their own to a folder of scheduled
    // backups, which the plan must recognize. A file or a stream cannot have grown like that.
    if let Some(last_group) = args.continues
        && !args.file.is_file()
        && !files::is_stream(&args.file)
    {
        choice.continued = Some((moment::origin_of_main(&target.connect().await?.to_machine("")).await?, last_group));
    }
    let RestoreInput::Cluster(mut plan) =
        Plan::find(&args.file, &choice, Selector(selector).stem(), warn).await.map_err(restore_failure)?
    else {
        return Err(Failure::usage(format!("{place} is the backup of one machine: use --into NAME")));
    };
    if !args.all && plan.records.is_none() {
        return Err(Failure::usage(format!("{place} has no records of the cluster")));
    }
    let RestoreArgs { all: machines, records, replace, yes, force, hold, continues, .. } = *args;
    let options = RestoreOptions { selector, machines, records, replace, yes, force, hold, continues };
    // All replays share one compiler, so that each module is compiled once.
    let (_cache, compiler) = temporary_compiler()?;
    let connection = target.connect().await?.to_machine("");
    if machines {
        // Without --replace, every machine that exists may be from an earlier attempt.
        let restored = moment::restored_before(&connection, &plan, if replace { continues } else { Some(0) }).await;
        moment::align(&mut plan, &compiler, restored).await;
    }
    let restored = restore_all::run(&connection, &plan, &compiler, options).await?;
    // The notes need a call for each machine, which may take long. A signal skips them, and the report is still
    // printed.
    let machines = restored.machines();
    let mut signals = StopSignals::without_hangup()?;
    tokio::select! { biased; () = template_drift::print_notes(&connection, &machines) => {}, () = signals.wait() => {} }
    restored.report(json!({}), true, output)
}

/// Warns if the machine that is to be replaced may have entries after the index `archived`.
async fn warn_of_unarchived(connection: &Connection, name: &str, archived: u64) {
    let state = match fetch_applied_index(connection, name).await {
        Ok(index) if index > archived => format!("is at index {index}"),
        Err(status) if status.code() != tonic::Code::NotFound => "does not answer".to_owned(),
        _ => return,
    };
    stderr_line(format_args!(
        "warning: the machine {name} {state}, and this archive ends at index {archived}. If you replace it, writes that \
         are not archived are lost forever. To keep them, stop the clients, and wait for `backups.log_interval` or make a \
         backup first."
    ));
}

/// Creates or replaces the machine `name` from a backup that this command has built.
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn restore_built(
    connection: &Connection,
    file: &std::path::Path,
    name: &str,
    replicas: Option<u32>,
    replaces: bool,
) -> Result<MachineInfo, Failure> {
    let content = Backup::open(file, false).await.map_err(restore_failure)?.content_of(None);
    let wanted = RestoreTarget::new(name, replicas.unwrap_or(REPLICAS), AlarmHold::default());
    restore_backup(connection, content, wanted, replaces.then_some(LogContinuation::AfterReplaced), false).await
}
