//! `telegraft backup` and `telegraft restore`.

mod cluster;
mod compression;
pub mod contents;
pub mod file;
mod points;
mod replay;
pub mod salvage;
mod stream;
mod write;

use std::{
    collections::BTreeSet,
    env,
    fs::{File, Permissions},
    io::BufWriter,
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use clap::{Args, Subcommand};
use comfy_table::Cell;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use telegraft_backup::Content;
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    machines,
    operation::Operation,
    output::{Output, counted, grouped, quoted},
    streams::stderr_line,
};
use telegraft_directory::MAIN_NAME;
use telegraft_machine::SavedMachine;
use telegraft_ports::{chain, input};
use telegraft_proto::v1::{GetLimits, MachineInfo, RestoreMachine};
use tokio::{task::spawn_blocking, time::timeout};

use self::{
    cluster::TIMEOUT,
    compression::Compression,
    contents::Contents,
    file::{Backup, NOT_SAVED, plain, replicas_of, show, unusable, verify_file},
    points::{Moment, Point},
    replay::Replay,
};
use crate::cli::{
    machine::{
        held::{AlarmHold, Held},
        lifecycle::{self, replicas},
    },
    module::compiler::temporary_compiler,
};

/// Number of replicas of a restored machine, unless the backup or the user names one. `main` gets more by itself.
const REPLICAS: u32 = 3;
/// Bytes of a backup in one message.
const PART_BYTES: usize = 256 << 10;
/// Maximum time that an upload waits for the index of the machine that it replaces.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(2);

/// Where the log of a machine that replaces another one continues.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Continues {
    /// After the backup's index.
    AfterBackup,
    /// After the other machine's index, if that is higher.
    AfterReplaced,
}

/// The machine that a backup is to become.
#[derive(Clone, Copy)]
struct Wanted<'a> {
    name: &'a str,
    replicas: u32,
    hold: AlarmHold,
}

/// `telegraft backup`
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct BackupArgs {
    /// File to write, also s3://BUCKET/NAME; `-`: standard output
    #[arg(value_name = "FILE", required = true)]
    file: Option<PathBuf>,
    /// How to compress it [default: by the file's name: gzip for .gz and .tgz, zstd for .zst and .tzst, otherwise none]
    #[arg(long, value_name = "FORMAT")]
    compress: Option<Compression>,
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
        /// A machine's folder in `backups.folder`, also s3://BUCKET/PREFIX/MACHINE
        folder: PathBuf,
    },
    /// Read a whole backup, and check that it is complete and undamaged
    Verify {
        /// The backup, which may be compressed: a file, s3://BUCKET/NAME, or `-` for standard input
        file: PathBuf,
    },
}

/// `telegraft restore`
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// The backup, which may be compressed: a file, s3://BUCKET/NAME, or `-` for standard input; with --at, a machine's folder in `backups.folder`
    file: PathBuf,
    /// Restore the state at a log index, at a time in UTC (2026-01-31T14:05:00Z), or the `latest` that is archived
    #[arg(long, value_name = "INDEX|TIME")]
    at: Option<Point>,
    /// Which machine to restore, if several have had its name; `telegraft backup list` shows them
    #[arg(long, requires = "at")]
    origin: Option<String>,
    /// Name of the new machine. From a cluster's backup, this restores the machine that --machine names, otherwise the only
    /// one, otherwise the one with this name
    #[arg(long, value_name = "NAME", required_unless_present = "all")]
    into: Option<String>,
    /// Restore all machines of the backup under their names. Keeps those that exist, unless --replace is given
    #[arg(long, conflicts_with_all = ["into", "at", "replicas"])]
    all: bool,
    /// Number of hosts that keep the machine's log and vote on it: 1, 3 or 5 [default: as in a cluster's backup, or 3]
    #[arg(long, value_name = "N", value_parser = replicas)]
    replicas: Option<u32>,
    /// Replace the machine of this name, for example `main`: drop it with all of its data when the restored one is complete
    #[arg(long)]
    replace: bool,
    /// Do not ask for confirmation
    #[arg(long, requires = "replace")]
    yes: bool,
    /// Replace the machine even if it has no majority or is halted. Hosts that are cut off may then still acknowledge writes to
    /// it, which are lost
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
            Backup::open(file, false).await?.inspect(&target.machine, output).await
        }
        (Some(BackupCommand::List { folder }), _) => points::list(folder, output).await,
        (Some(BackupCommand::Verify { file }), _) => {
            show(&verify_file(file).await?, "complete and undamaged: ", output)
        }
        (None, Some(file)) => write::run(target, file, args.compress, output).await,
        (None, None) => Err(Failure::usage("name the file to write".to_owned())),
    }
}

/// Creates machines from a backup.
///
/// # Errors
///
/// Returns the cluster's refusal, or why the file cannot be used.
pub async fn restore(target: &Target, args: &RestoreArgs, output: Output) -> Result<(), Failure> {
    let (Some(point), Some(into)) = (args.at, &args.into) else { return restore_file(target, args, output).await };
    let replay = Replay::plan(&args.file, args.origin.as_deref(), point).await?;
    let connection = Connection { machine: String::new(), ..target.connect().await? };
    if args.replace {
        warn_of_unarchived(&connection, into, replay.newest_index()).await;
    }
    if args.replace && !args.yes {
        lifecycle::confirm_replacement(into)?;
    }
    // The replay may take long.
    if !args.replace && lifecycle::find(&connection, into).await?.is_some() {
        return Err(Failure::refused(format!("the machine {into:?} already exists: name another one")));
    }
    tokio::select! {
        restored = restore_point(&connection, replay, (into, args), output) => restored,
        // So that the temporary copies of the data are removed.
        Ok(()) = tokio::signal::ctrl_c() => {
            Err(Failure::refused("interrupted: `telegraft machine list` shows whether the machine was restored"))
        }
    }
}

/// Restores one machine of a file, or all.
async fn restore_file(target: &Target, args: &RestoreArgs, output: Output) -> Result<(), Failure> {
    if args.file.is_dir() {
        return Err(Failure::usage(format!("{} is a folder: name a backup, or add --at", args.file.display())));
    }
    // A host checks the machine that it gets. Of several, none is restored unless all can be.
    let backup = Backup::open(&args.file, args.all).await?;
    let Some(into) = &args.into else { return restore_all(target, &backup, args, output).await };
    let saved = backup.choose(&target.machine, into)?;
    let connection = Connection { machine: String::new(), ..target.connect().await? };
    if args.replace && !args.yes {
        lifecycle::confirm_replacement(into)?;
    }
    print(create(&connection, &backup, saved, (into, args)).await?, json!({}), args.hold, output)
}

/// Prints a restored machine. `result` has the other keys of its JSON.
fn print(restored: MachineInfo, mut result: Value, hold: AlarmHold, output: Output) -> Result<(), Failure> {
    let machines = [restored];
    let held = Held::One(&machines[0].name);
    if output.json {
        result["machines"] = machines.iter().map(lifecycle::json_of).collect();
        return output.json(&hold.added_to(held.added_to(result)));
    }
    lifecycle::print(&machines, output)?;
    held.print(output);
    hold.print(output);
    Ok(())
}

/// `telegraft restore --all`
async fn restore_all(target: &Target, backup: &Backup, args: &RestoreArgs, output: Output) -> Result<(), Failure> {
    let Contents::Cluster(info) = &backup.contents else {
        return Err(Failure::usage(format!(
            "{} is the backup of one machine: use --into NAME",
            input::name(&args.file)
        )));
    };
    if !target.machine.is_empty() {
        return Err(Failure::usage("--all restores all machines: to restore one, use --machine with --into"));
    }
    let connection = target.connect().await?;
    let existing: BTreeSet<String> = machines::all(&connection, "").await?.into_iter().map(|one| one.name).collect();
    let exists = |machine: &SavedMachine| existing.contains(&machine.name);
    let both: Vec<&str> = info.machines.iter().filter(|one| exists(one)).map(|one| &*one.name).collect();
    let count = counted(both.len() as u64, "machine");
    let question = format!("This permanently removes the present data of {count}: {}.\nType `all`", both.join(", "));
    if args.replace && !args.yes && !both.is_empty() && !lifecycle::confirmed(&question, "all") {
        return Err(Failure::refused("nothing was replaced: type `all`, or give --yes"));
    }
    let wanted = info.machines.iter().filter(|machine| args.replace || !exists(machine));
    let again = if args.replace { "--all --replace" } else { "--all" };
    let wanted = wanted.map(|machine| (machine, exists(machine))).collect();
    let restored = restore_each(&connection, backup, wanted, args.force, args.hold).await;
    let restored = restored.map_err(|(failure, _)| failure.after(&to_continue(backup, again, args.hold)))?;
    let (replaced, kept) = if args.replace { (both, Vec::new()) } else { (Vec::new(), both) };
    if output.json {
        let machines: Vec<_> = restored.iter().map(lifecycle::json_of).collect();
        let result = json!({ "machines": machines, "replaced": replaced, "kept": kept, "held": false });
        return output.json(&if restored.is_empty() {
            result
        } else {
            args.hold.added_to(Held::Restored.added_to(result))
        });
    }
    let mut table = output.table(&["machine", "replicas", "result"]);
    for machine in &info.machines {
        let result = match (exists(machine), args.replace) {
            (true, false) => output.bad("not restored: it exists"),
            (true, true) => output.good(format!("replaced, at index {}", grouped(machine.index))),
            (false, _) => output.good(format!("restored at index {}", grouped(machine.index))),
        };
        table.add_row([Cell::new(plain(&machine.name)), Cell::new(replicas_of(machine)), result]);
    }
    output.print_table(&table);
    output.line("");
    if !kept.is_empty() {
        output.line("to replace a machine that exists, use --into NAME --replace; for all of them, --all --replace");
    }
    output.line(NOT_SAVED);
    if !restored.is_empty() {
        Held::Restored.print(output);
        args.hold.print(output);
    }
    Ok(())
}

/// Restores the machines of a cluster that was just created. Returns their number.
///
/// # Errors
///
/// Returns the cluster's refusal, with the command that continues.
pub async fn fill(connection: Result<Connection, Failure>, backup: &Backup, hold: AlarmHold) -> Result<usize, Failure> {
    let failed = |failure: Failure, how: &str| {
        failure.after(&format!("the cluster was created, but lacks data. {}", to_continue(backup, how, hold)))
    };
    let Contents::Cluster(info) = &backup.contents else {
        let restored = async {
            put(
                &connection?,
                backup.content_of(None).await?,
                Wanted { name: MAIN_NAME, replicas: REPLICAS, hold },
                Some(Continues::AfterReplaced),
                false,
            )
            .await
        };
        return restored.await.map(|_| 1).map_err(|failure| failed(failure, "--into main --replace"));
    };
    let connection = connection.map_err(|failure| failed(failure, "--all --replace"))?;
    let wanted = info.machines.iter().map(|machine| (machine, machine.name == MAIN_NAME)).collect();
    match restore_each(&connection, backup, wanted, false, hold).await {
        Ok(restored) => Ok(restored.len()),
        Err((failure, MAIN_NAME)) => Err(failed(failure, "--all --replace")),
        Err((failure, _)) => Err(failed(failure, "--all")),
    }
}

fn to_continue(backup: &Backup, flags: &str, hold: AlarmHold) -> String {
    format!("To continue, run `telegraft restore {} {flags}{}`", quoted(&backup.file), hold.flag())
}

/// Restores machines under their names, `main` first. Each comes with whether it replaces one. Stops at the first failure,
/// which comes with the machine's name.
async fn restore_each<'a>(
    connection: &Connection,
    backup: &Backup,
    mut machines: Vec<(&'a SavedMachine, bool)>,
    force: bool,
    hold: AlarmHold,
) -> Result<Vec<MachineInfo>, (Failure, &'a str)> {
    machines.sort_by_key(|(machine, _)| machine.name != MAIN_NAME);
    let (mut restored, all) = (Vec::new(), counted(machines.len() as u64, "machine"));
    for (machine, replace) in machines {
        let wanted = Wanted { name: &machine.name, replicas: replicas_in(machine), hold };
        let replace = replace.then_some(Continues::AfterReplaced);
        match async { put(connection, backup.content_of(Some(machine)).await?, wanted, replace, force).await }.await {
            Ok(machine) => restored.push(machine),
            Err(failure) => {
                let done = format!("{} of {all} were restored before {}", restored.len(), plain(&machine.name));
                return Err((failure.after(&done), &machine.name));
            }
        }
    }
    Ok(restored)
}

/// The number of replicas with which a machine of a cluster's backup is restored.
fn replicas_in(saved: &SavedMachine) -> u32 {
    if saved.name == MAIN_NAME { REPLICAS } else { saved.replicas }
}

/// The applied index of a machine.
fn live_index(connection: &Connection, name: &str) -> impl Future<Output = Result<u64, tonic::Status>> + use<> {
    let (mut machines, request) = (connection.machines(), connection.request(GetLimits { machine: name.to_owned() }));
    async move { Ok(machines.limits(request).await?.get_ref().index) }
}

/// Warns if the machine that is to be replaced may have entries after the index `archived`.
async fn warn_of_unarchived(connection: &Connection, name: &str, archived: u64) {
    let state = match live_index(connection, name).await {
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

/// Makes a backup of the state at a point, and restores that.
async fn restore_point(
    connection: &Connection,
    replay: Replay,
    (into, args): (&str, &RestoreArgs),
    output: Output,
) -> Result<(), Failure> {
    let failed = |why: &(dyn std::error::Error + 'static)| {
        Failure::refused(format!("cannot write the state in {}: {}", env::temp_dir().display(), chain(why)))
    };
    let folder = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
    let (folder, (_cache, compiler)) = (folder.map_err(|e| failed(&e))?, temporary_compiler()?);
    // Clients may hold the indexes of the entries that are left out. Their reads must not wait for these.
    let mut newest = replay.newest_index();
    let state = replay.run(compiler, folder.path()).await?;
    if args.replace {
        // A machine may be replaced because it no longer answers.
        newest = newest.max(live_index(connection, into).await.unwrap_or(0));
    }
    let (at, file) = (Moment { index: state.index(), time_us: state.time_us() }, folder.path().join("point.tar"));
    let to = BufWriter::with_capacity(PART_BYTES, File::create(&file).map_err(|e| failed(&e))?);
    let written = spawn_blocking(move || state.finish(newest, to)).await.map_err(|e| failed(&e))?;
    let index = written.map_err(|e| failed(&e))?.index;
    let backup = Backup::open(&file, false).await?;
    let wanted = Wanted { name: into, replicas: args.replicas.unwrap_or(REPLICAS), hold: args.hold };
    let replace = args.replace.then_some(Continues::AfterBackup);
    let restored = put(connection, backup.content_of(None).await?, wanted, replace, args.force).await?;
    if !output.json {
        output.line(&format!("restored the state at {at}; the log continues after index {index}"));
    }
    print(restored, json!({ "at": at.json(), "index": index }), args.hold, output)
}

/// Creates or replaces the machine `into` as `args` say, from a machine's backup or from `saved` in a cluster's.
async fn create(
    connection: &Connection,
    backup: &Backup,
    saved: Option<&SavedMachine>,
    (into, args): (&str, &RestoreArgs),
) -> Result<MachineInfo, Failure> {
    let replicas = args.replicas.or(saved.map(replicas_in)).unwrap_or(REPLICAS);
    let replace = args.replace.then_some(Continues::AfterReplaced);
    put(
        connection,
        backup.content_of(saved).await?,
        Wanted { name: into, replicas, hold: args.hold },
        replace,
        args.force,
    )
    .await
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
    let content = Backup::open(file, false).await?.content_of(None).await?;
    let wanted = Wanted { name, replicas: replicas.unwrap_or(REPLICAS), hold: AlarmHold::default() };
    put(connection, content, wanted, replaces.then_some(Continues::AfterReplaced), false).await
}

/// Creates a machine from its backup. One that replaces another has a name of its own until it is complete.
async fn put(
    connection: &Connection,
    content: Content,
    wanted @ Wanted { name, .. }: Wanted<'_>,
    replace: Option<Continues>,
    force: bool,
) -> Result<MachineInfo, Failure> {
    let Some(continues) = replace else { return send(connection, content, wanted, None).await };
    let new = free_name(connection, name).await?;
    let replaced = (continues == Continues::AfterReplaced).then(|| live_index(connection, name).boxed());
    let restored = send(connection, content, Wanted { name: &new, ..wanted }, replaced).await?;
    lifecycle::replace(connection, &restored.name, name, force).await.map_err(|failure| {
        failure.after(&format!(
            "the backup was restored as {new}. If that machine still exists, continue with `telegraft machine rename {new} \
             {name} --replace`, or drop it"
        ))
    })
}

/// The name that a machine has until it replaces the machine `name`. Fails if it is taken.
async fn free_name(connection: &Connection, name: &str) -> Result<String, Failure> {
    let new = format!("{name}.restored");
    if matches!(lifecycle::find(connection, &new).await, Ok(Some(_))) {
        return Err(Failure::refused(format!(
            "the machine {new} already exists, and its name is needed\n  what to do: if an interrupted command has left it, \
             drop it with `telegraft machine drop {new}`; otherwise rename it"
        )));
    }
    Ok(new)
}

/// Creates a machine from a backup. Its log continues after the index of the machine that it replaces, if `replaced` gives that.
async fn send(
    connection: &Connection,
    content: Content,
    Wanted { name, replicas, hold }: Wanted<'_>,
    replaced: Option<BoxFuture<'static, Result<u64, tonic::Status>>>,
) -> Result<MachineInfo, Failure> {
    hold.check(connection).await?;
    let bar = ProgressBar::new(content.bytes).with_message(plain(name));
    if let Ok(style) = ProgressStyle::with_template("restoring {msg} {wide_bar} {bytes}/{total_bytes}, {elapsed}") {
        bar.set_style(style);
    }
    let operation = Operation::new("restoring the machine", &format!("machine list {name}")).with_bar(bar.clone());
    let (seen, name) = (bar, name.to_owned());
    // If the file cannot be read to its end, the host finds that the backup is incomplete, and this is why.
    let not_read = Arc::new(OnceLock::new());
    let parts = futures::stream::unfold((content, not_read.clone()), |(mut content, not_read)| async move {
        let part = content.next(PART_BYTES).await.map_err(|error| not_read.set(error)).ok()?;
        (!part.is_empty()).then_some((part, (content, not_read)))
    });
    let parts = parts.map(move |data| {
        seen.inc(data.len() as u64);
        RestoreMachine { name: name.clone(), replicas, data, replaced_index: 0, hold_alarms: hold.hold_alarms }
    });
    // Asked after the upload, during which clients may write. The wait counts against the upload's deadline.
    let patience = LOOKUP_TIME_MAX.min(connection.timeout.or(TIMEOUT) / 4);
    let last = futures::stream::iter(replaced).then(move |index| async move {
        let replaced_index = timeout(patience, index).await.ok().and_then(Result::ok).unwrap_or(0);
        RestoreMachine { replaced_index, ..RestoreMachine::default() }
    });
    let parts = parts.chain(last);
    let restored = operation.run(connection.machines().restore(connection.request_within(parts, TIMEOUT))).await;
    lifecycle::until_copied(connection, not_read.get().map_or(restored, |why| Err(unusable(why)))?).await
}
