//! `telegraft backup` and `telegraft restore`.

use std::{
    env,
    fs::{File, Permissions},
    io::{self, BufWriter, Write},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use clap::{Args, Subcommand};
use futures::StreamExt as _;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use serde_json::json;
use telegraft_machine::{BackupInfo, BadBackup, inspect_backup, read_backup};
use telegraft_ports::chain;
use telegraft_proto::v1::{BackupMachine, GetLimits, MachineInfo, RestoreMachine};
use tokio::task::spawn_blocking;

use super::{
    connect::{Connection, Target},
    failure::{Failure, Kind},
    machines::{self, print, replicas},
    module::temporary_compiler,
    output::{Output, grouped, quoted},
    points::{self, Moment, Point},
    replay::Replay,
};
use crate::location::{Content, Location, Reader};

/// Deadline of a backup and of a restoration, unless `--timeout` sets another.
const TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Bytes of a backup in one message.
const PART_BYTES: usize = 256 << 10;

/// `telegraft backup`
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct BackupArgs {
    /// File to write, also s3://BUCKET/NAME; `-`: standard output
    #[arg(value_name = "FILE", required = true)]
    file: Option<PathBuf>,
    #[command(subcommand)]
    command: Option<BackupCommand>,
}

#[derive(Subcommand, Debug)]
enum BackupCommand {
    /// Show what a backup contains
    Inspect {
        /// The backup, a file or s3://BUCKET/NAME
        file: PathBuf,
    },
    /// Show the indexes and times that `restore --at` can restore
    List {
        /// A machine's folder in `backups.folder`, also s3://BUCKET/PREFIX/MACHINE
        folder: PathBuf,
    },
    /// Read a whole backup, and check that it is complete and undamaged
    Verify {
        /// The backup, a file or s3://BUCKET/NAME
        file: PathBuf,
    },
}

/// `telegraft restore`
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// The backup, a file or s3://BUCKET/NAME; with --at, a machine's folder in `backups.folder`
    file: PathBuf,
    /// Restore the state at a log index, at a time in UTC (2026-01-31T14:05:00Z), or the `latest` that is archived
    #[arg(long, value_name = "INDEX|TIME")]
    at: Option<Point>,
    /// Which machine to restore, if several have had its name; `telegraft backup list` shows them
    #[arg(long, requires = "at")]
    origin: Option<String>,
    /// Name of the new machine
    #[arg(long, value_name = "NAME")]
    into: String,
    /// Number of hosts that keep the machine's log and vote on it: 1, 3 or 5
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = replicas)]
    replicas: u32,
    /// Replace the machine of this name, for example `main`: drop it with all of its data when the restored one is complete
    #[arg(long)]
    replace: bool,
    /// Do not ask for confirmation
    #[arg(long, requires = "replace")]
    yes: bool,
}

/// Makes a backup, or shows or checks one.
///
/// # Errors
///
/// Returns the cluster's refusal, or why the file cannot be used.
pub async fn backup(target: &Target, args: &BackupArgs, output: Output) -> Result<(), Failure> {
    match (&args.command, &args.file) {
        (Some(BackupCommand::Inspect { file }), _) => show(&read(file, inspect_backup).await?, "", output),
        (Some(BackupCommand::List { folder }), _) => points::list(folder, output).await,
        (Some(BackupCommand::Verify { file }), _) => {
            let info = read(file, |backup| read_backup(backup, None)).await?;
            show(&info, "complete and undamaged: ", output)
        }
        (None, Some(file)) if file.as_os_str() == "-" => receive(target, io::stdout().lock()).await,
        (None, Some(file)) => {
            let info = write(target, file).await?;
            show(&info, &format!("{} has ", quoted(file)), output)
        }
        (None, None) => Err(Failure::usage("name the file to write".to_owned())),
    }
}

/// Writes a backup to a file. An existing one is replaced only by a complete one.
async fn write(target: &Target, file: &Path) -> Result<BackupInfo, Failure> {
    let failed = |e: anyhow::Error| Failure::usage(format!("cannot write {}: {e:#}", file.display()));
    let (location, name) = place(file)?;
    let draft = location.begin(&format!("{name}.part"), (&*env::temp_dir(), 0)).await.map_err(failed)?;
    let write = async {
        receive(target, &draft).await?;
        let written = draft.written().map_err(|e| failed(e.into()))?;
        let info = read_backup(written, None).map_err(|bad| refused(file, &bad))?;
        let bar = ProgressBar::new(draft.file().metadata().map_or(0, |file| file.len()));
        if let Ok(style) = ProgressStyle::with_template("uploading {wide_bar} {bytes}/{total_bytes}") {
            bar.set_style(style);
        }
        let finished = draft.finish(&name, &|bytes| bar.inc(bytes)).await;
        bar.finish_and_clear();
        finished.map(|()| info).map_err(failed)
    };
    let written = write.await;
    if written.is_err() {
        draft.discard().await;
    }
    written
}

/// Receives a backup from the cluster.
async fn receive(target: &Target, mut to: impl Write) -> Result<(), Failure> {
    let connection = target.connect().await?;
    let request = connection.request_within(BackupMachine { machine: connection.machine.clone() }, TIMEOUT);
    let failed = |status| Failure::of_read("the backup", &status);
    let mut parts = connection.machines().backup(request).await.map_err(failed)?.into_inner();
    let bar = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} backing up: {bytes}, {binary_bytes_per_sec}") {
        bar.set_style(style);
    }
    while let Some(part) = parts.message().await.map_err(failed)? {
        to.write_all(&part.data)
            .map_err(|e| Failure::new(Kind::Refused, format!("the backup cannot be written: {e}")))?;
        bar.inc(part.data.len() as u64);
    }
    bar.finish_and_clear();
    to.flush().map_err(|e| Failure::new(Kind::Refused, format!("the backup cannot be written: {e}")))
}

/// Creates a machine from a backup.
///
/// # Errors
///
/// Returns the cluster's refusal, or why the file cannot be used.
pub async fn restore(target: &Target, args: &RestoreArgs, output: Output) -> Result<(), Failure> {
    let replay = match args.at {
        Some(point) => Some(Replay::plan(&args.file, args.origin.as_deref(), point).await?),
        None if args.file.is_dir() => {
            return Err(Failure::usage(format!("{} is a folder: name a backup, or add --at", args.file.display())));
        }
        None => read(&args.file, inspect_backup).await.map(|_| None)?,
    };
    let connection = target.connect().await?;
    if let Some(replay) = replay.as_ref().filter(|_| args.replace) {
        warn_of_unarchived(&connection, &args.into, replay.newest_index()).await;
    }
    if args.replace && !args.yes {
        machines::confirm_replacement(&args.into)?;
    }
    let Some(replay) = replay else { return print(&[create(&connection, &args.file, args).await?], output) };
    // The replay may take long.
    if !args.replace && machines::find(&connection, &args.into).await?.is_some() {
        return Err(Failure::refused(format!("the machine {:?} already exists: name another one", args.into)));
    }
    tokio::select! {
        restored = restore_point(&connection, replay, args, output) => restored,
        // So that the temporary copies of the data are removed.
        Ok(()) = tokio::signal::ctrl_c() => Err(Failure::refused("interrupted")),
    }
}

/// The applied index of a machine.
async fn live_index(connection: &Connection, name: &str) -> Result<u64, tonic::Status> {
    let request = connection.request(GetLimits { machine: name.to_owned() });
    Ok(connection.machines().limits(request).await?.get_ref().index)
}

/// Warns if the machine that is to be replaced may have entries after the index `archived`.
async fn warn_of_unarchived(connection: &Connection, name: &str, archived: u64) {
    let state = match live_index(connection, name).await {
        Ok(index) if index > archived => format!("is at index {index}"),
        Err(status) if status.code() != tonic::Code::NotFound => "does not answer".to_owned(),
        _ => return,
    };
    let _ = writeln!(
        io::stderr(),
        "warning: the machine {name} {state}, and this archive ends at index {archived}. If you replace it, writes that \
         are not archived are lost forever. To keep them, stop the clients, and wait for `backups.log_interval` or make a \
         backup first."
    );
}

/// Makes a backup of the state at a point, and restores that.
async fn restore_point(
    connection: &Connection,
    replay: Replay,
    args: &RestoreArgs,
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
        newest = newest.max(live_index(connection, &args.into).await.unwrap_or(0));
    }
    let (at, file) = (Moment { index: state.index(), time_us: state.time_us() }, folder.path().join("point.tar"));
    let to = BufWriter::with_capacity(PART_BYTES, File::create(&file).map_err(|e| failed(&e))?);
    let written = spawn_blocking(move || state.finish(newest, to)).await.map_err(|e| failed(&e))?;
    let index = written.map_err(|e| failed(&e))?.index;
    let restored = create(connection, &file, args).await?;
    if output.json {
        return output.json(&json!({ "machines": [machines::json_of(&restored)], "at": at.json(), "index": index }));
    }
    output.line(&format!("restored the state at {at}; the log continues after index {index}"));
    print(&[restored], output)
}

/// Creates or replaces the machine that `args` name, from a backup.
async fn create(connection: &Connection, file: &Path, args: &RestoreArgs) -> Result<MachineInfo, Failure> {
    match args.replace {
        true => replace_by(connection, file, &args.into, args.replicas).await,
        false => send(connection, file, &args.into, args.replicas).await,
    }
}

/// Checks a whole backup.
///
/// # Errors
///
/// If the file cannot be read, or is no complete backup.
pub async fn check(file: &Path) -> Result<(), Failure> {
    read(file, |content| read_backup(content, None)).await.map(drop)
}

/// Replaces a machine by the one in a backup, which has another name until it is complete.
///
/// # Errors
///
/// Returns the cluster's refusal, or why the file cannot be used.
pub async fn replace_by(
    connection: &Connection,
    file: &Path,
    name: &str,
    replicas: u32,
) -> Result<MachineInfo, Failure> {
    let new = format!("{name}.restored");
    let restored = send(connection, file, &new, replicas).await?;
    machines::replace(connection, &restored.name, name).await
}

/// Creates a machine from a backup.
async fn send(connection: &Connection, file: &Path, name: &str, replicas: u32) -> Result<MachineInfo, Failure> {
    let content = open(file).await?;
    let bar = ProgressBar::new(content.bytes);
    if let Ok(style) = ProgressStyle::with_template("restoring {wide_bar} {bytes}/{total_bytes}") {
        bar.set_style(style);
    }
    let (seen, name) = (bar.clone(), name.to_owned());
    // If the file cannot be read to its end, the host finds that the backup is incomplete, and this is why.
    let not_read = Arc::new(OnceLock::new());
    let parts = futures::stream::unfold((content, not_read.clone()), |(mut content, not_read)| async move {
        let part = content.next(PART_BYTES).await.map_err(|error| not_read.set(error)).ok()?;
        (!part.is_empty()).then_some((part, (content, not_read)))
    });
    let parts = parts.map(move |data| {
        seen.inc(data.len() as u64);
        RestoreMachine { name: name.clone(), replicas, data }
    });
    let restored = connection.machines().restore(connection.request_within(parts, TIMEOUT)).await;
    bar.finish_and_clear();
    if let Some(why) = not_read.get() {
        return Err(unusable(why));
    }
    restored.map(tonic::Response::into_inner).map_err(|status| Failure::of_status("restoring the machine", &status))
}

async fn open(file: &Path) -> Result<Content, Failure> {
    let (location, name) = place(file)?;
    location.read(&name).await.map_err(|why| unusable(&why))
}

/// The location of a file, and its name there.
fn place(file: &Path) -> Result<(Location, String), Failure> {
    // A wrong URL may contain a password, so this does not repeat it.
    Location::of_file(file).map_err(|why| Failure::usage(format!("the backup's place {why:#}")))
}

/// Opens a backup and reads it.
async fn read(
    file: &Path,
    read: impl FnOnce(Reader) -> Result<BackupInfo, BadBackup> + Send + 'static,
) -> Result<BackupInfo, Failure> {
    let info = open(file).await?.read(read).await.map_err(|why| unusable(&why))?;
    info.map_err(|bad| refused(file, &bad))
}

/// The failure of reading a backup. The error names it.
fn unusable(why: &anyhow::Error) -> Failure {
    Failure::usage(format!("{why:#}"))
}

fn refused(file: &Path, bad: &(dyn std::error::Error + 'static)) -> Failure {
    Failure::usage(format!("{} is no usable backup: {}", file.display(), chain(bad)))
}

fn show(info: &BackupInfo, verdict: &str, output: Output) -> Result<(), Failure> {
    let BackupInfo { cluster, machine, index, module, files, .. } = info;
    if output.json {
        return output.json(&json!(info));
    }
    let bytes: u64 = files.iter().map(|file| file.bytes).sum();
    let module = if module.is_empty() { "no module" } else { module };
    output.line(&format!(
        "{verdict}the machine {machine} of the cluster {cluster} at index {}, with {module} ({})",
        grouped(*index),
        HumanBytes(bytes)
    ));
    Ok(())
}
