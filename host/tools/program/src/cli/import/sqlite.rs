//! Creates a machine from a SQLite file. The machine is built on this computer and sent like a backup, so a failure
//! leaves none.

use std::{
    fs::{File, Permissions},
    io::BufWriter,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::{Failure, in_one_line},
    machines,
    operation::Operation,
    output::{Output, format_count},
    signals::StopSignals,
    streams::{is_stderr_json, stderr_line},
};
use telegraft_directory::{MAIN_NAME, machine_name_mistake};
use telegraft_machine::{
    Limits,
    trial::{ImportReport, SqliteImport},
};
use telegraft_project::losses::objections;
use telegraft_proto::{
    internal,
    v1::{self, DryRunReport, GetDefaultLimits, MachineInfo, ReleaseCalls, calls_client::CallsClient},
};
use tonic::Code;

use super::findings;
use crate::cli::{
    backup,
    lifecycle::{self, replicas},
    machine::Setting,
    module::compiler::temporary_compiler,
    sql::printable,
};

/// Bytes of the backup that are written at a time.
const BUFFER_BYTES: usize = 256 << 10;

/// The options for a SQLite file.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Options for a SQLite file")]
pub struct SqliteArgs {
    /// Activate this module. If the file has its tables, its migrations do not run
    #[arg(long, value_name = "FILE")]
    module: Option<PathBuf>,
    /// The module's schema version that the file has: only later migrations run, and all of them with 0
    #[arg(long, value_name = "N", requires = "module")]
    schema_version: Option<u32>,
    /// Accept values that the import changes, and a schema that differs from that of the module's migrations
    #[arg(long)]
    allow_differences: bool,
    /// Go on although the module's migrations lose rows of this table, or values of this column. May be given several times
    #[arg(long, value_name = "TABLE[.COLUMN]", requires = "module")]
    allow_data_loss: Vec<String>,
    /// Leave out this table, index, view or trigger. May be given several times
    #[arg(long, value_name = "NAME")]
    leave_out: Vec<String>,
    /// Set from the option that all kinds of files have.
    #[arg(skip)]
    pub(super) allow_orphans: bool,
    /// Give the machine another limit than the cluster's default, such as value_bytes=4MiB. May be given several times
    #[arg(long, value_name = "NAME=VALUE")]
    limit: Vec<Setting>,
    /// Number of hosts that keep the machine's log and vote on it: 1, 3 or 5 [default: 3]
    #[arg(long, value_name = "N", value_parser = replicas)]
    replicas: Option<u32>,
    /// Replace the machine of this name, for example `main`: drop it with all of its data when the new one is complete
    #[arg(long)]
    replace: bool,
    /// Do not ask for confirmation
    #[arg(long, requires = "replace")]
    yes: bool,
}

impl SqliteArgs {
    /// Whether any of these options is given. The options that are not checked here each require one that is.
    pub fn are_given(&self) -> bool {
        let has_list = !self.leave_out.is_empty() || !self.limit.is_empty();
        self.module.is_some() || self.replicas.is_some() || self.replace || has_list
    }
}

/// Checks a file, and creates a machine from it unless `is_dry`.
///
/// # Errors
///
/// Names all that a machine cannot take, or returns the cluster's refusal.
pub async fn run(target: &Target, file: &Path, args: &SqliteArgs, is_dry: bool, output: Output) -> Result<(), Failure> {
    let name = if target.machine.is_empty() { MAIN_NAME } else { &target.machine };
    if let Some(why) = machine_name_mistake(name) {
        return Err(Failure::usage(why));
    }
    // A file can be checked before there is a cluster.
    let connection = match Connection::to_any(&target.hosts, target.timeout).await {
        Err(_) if is_dry => None,
        connected => Some(connected?),
    };
    let limits = choose_limits(connection.as_ref(), &args.limit).await?;
    // A dry run needs the cluster only for its default limits.
    let connection = if is_dry { None } else { connection };
    let replaces = match &connection {
        Some(connection) => must_replace(connection, name, args).await?,
        None => false,
    };
    let mut signals = StopSignals::without_hangup()?;
    let folder = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
    let folder = folder.map_err(|error| findings::scratch_failure(&error))?;
    let import = async {
        let saved = connection.as_ref().map(|_| folder.path().join("machine.tar"));
        let report = build_machine(file, name, limits, args.clone(), folder.path(), saved.as_deref()).await?;
        findings::check(file, &report)?;
        check_losses(&report, &args.allow_data_loss)?;
        let created = match connection.as_ref().zip(saved) {
            Some((connection, saved)) => Some(create(connection, &saved, name, args.replicas, replaces).await?),
            None => None,
        };
        findings::print(&report, created.as_ref(), output)
    };
    tokio::select! {
        imported = import => imported,
        // The signal is handled so that the temporary copies of the data are removed.
        () = signals.wait() => {
            Err(Failure::refused("interrupted: `telegraft machine list` shows whether the machine was created"))
        }
    }
}

/// Refuses the losses of the module's migrations that are not `allowed`, as the cluster's gate would.
fn check_losses(report: &ImportReport, allowed: &[String]) -> Result<(), Failure> {
    let findings = DryRunReport { init_runs: true, data_losses: report.data_losses.clone(), ..DryRunReport::default() };
    match objections(&[("", &findings)], allowed).first() {
        Some(objection) => Err(Failure::refused(objection.to_string())),
        None => Ok(()),
    }
}

/// The limits of the new machine: the cluster's defaults, changed by those of `--limit`. Fails if one is out of range.
async fn choose_limits(connection: Option<&Connection>, settings: &[Setting]) -> Result<Limits, Failure> {
    let mut wanted = v1::Limits::default();
    if let Some(connection) = connection {
        match connection.machines().default_limits(connection.request(GetDefaultLimits {})).await {
            Ok(reply) => wanted = reply.into_inner().limits.unwrap_or_default(),
            Err(status) if status.code() == Code::PermissionDenied => {
                stderr_line(
                    "warning: you may not see the cluster's default limits, so the machine gets the built-in ones",
                );
            }
            Err(status) => return Err(Failure::from_read_status("getting the default limits", &status)),
        }
    }
    settings.iter().for_each(|setting| setting.apply_to(&mut wanted));
    let v1::Limits {
        fuel,
        memory_bytes,
        sql_steps,
        rows,
        result_bytes,
        reply_bytes,
        value_bytes,
        database_bytes,
        module_bytes,
    } = wanted;
    let wanted = Limits {
        fuel,
        memory_bytes,
        sql_steps,
        rows,
        result_bytes,
        reply_bytes,
        value_bytes,
        database_bytes,
        module_bytes,
    };
    // A limit of 0 is not set. Any other must be the same after it has been brought into its range.
    let [given, possible] = [wanted, wanted.effective()].map(|limits| internal::Limits::from(limits).named());
    match given.into_iter().zip(possible).find(|((_, given), (_, possible))| ![0, *possible].contains(given)) {
        Some(((name, given), (_, bound))) => {
            Err(Failure::usage(format!("{name} cannot be {given}: the nearest possible value is {bound}")))
        }
        None => Ok(wanted.effective()),
    }
}

/// Whether the import replaces an existing machine. Fails if one exists and `--replace` is not given or not confirmed.
/// This is checked first, because the copy may take long.
async fn must_replace(connection: &Connection, name: &str, args: &SqliteArgs) -> Result<bool, Failure> {
    let exists = match lifecycle::find(connection, name).await {
        Ok(found) => found.is_some(),
        // Not every caller may list machines.
        Err(failure) if failure.has_code(Code::PermissionDenied) => args.replace,
        Err(failure) => return Err(failure),
    };
    if exists && !args.replace {
        return Err(Failure::refused(format!(
            "the machine {name} already exists\n  what to do: name a new one with --machine NAME, or add --replace, which drops \
             all data that {name} has now"
        )));
    }
    if exists {
        backup::projects::warn_of_lost_files(connection, name).await;
    }
    if exists && !args.yes {
        lifecycle::confirm_replacement(name).await?;
    }
    Ok(exists)
}

/// Copies the file into a machine `name` in `folder`, and writes that machine's backup to `saved`. Without `saved`, as
/// in a dry run, the file is only checked.
async fn build_machine(
    file: &Path,
    name: &str,
    limits: Limits,
    args: SqliteArgs,
    folder: &Path,
    saved: Option<&Path>,
) -> Result<ImportReport, Failure> {
    let module = args.module.as_deref().map(lifecycle::read_checked_module).transpose()?;
    let backup = saved.map(File::create).transpose().map_err(|error| findings::scratch_failure(&error))?;
    let (_cache, compiler) = temporary_compiler()?;
    let work = tempfile::tempdir_in(folder).map_err(|error| findings::scratch_failure(&error))?;
    let bar = if is_stderr_json() { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
    if let Ok(style) = ProgressStyle::with_template("{spinner} checking and copying {msg}, {elapsed}") {
        bar.set_style(style);
    }
    let operation = Operation::repeatable("checking and copying the file").with_bar(bar.clone());
    let path = file.to_owned();
    let name = name.to_owned();
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let copy = move || {
        let import = SqliteImport {
            file: &path,
            skipped: &args.leave_out,
            allows_orphans: args.allow_orphans,
            limits,
            module,
            schema_version: args.schema_version,
            allows_differences: args.allow_differences,
            time_us: u64::try_from(since_epoch.as_micros()).unwrap_or_default(),
            entropy: rand::random(),
            compiler: &compiler,
            folder: work.path(),
            progress: &|table, rows| bar.set_message(format!("{}: {} rows", printable(table), format_count(rows))),
        };
        import.run(&name, backup.map(|to| BufWriter::with_capacity(BUFFER_BYTES, to)))
    };
    let copied = operation.wait(tokio::task::spawn_blocking(copy)).await;
    copied.map_err(|error| findings::scratch_failure(&error))?.map_err(|error| findings::import_failure(file, &error))
}

/// Creates the machine from the backup in `saved`. A restored machine is held, because it could repeat the calls of its
/// original. This one has no original, so it is released at once, unless the whole cluster may be a copy.
async fn create(
    connection: &Connection,
    saved: &Path,
    name: &str,
    replicas: Option<u32>,
    replaces: bool,
) -> Result<MachineInfo, Failure> {
    let created = backup::restore_built(connection, saved, name, replicas, replaces).await?;
    if !machines::cluster_facts(connection).await.is_ok_and(|cluster| !cluster.holds_new_machines) {
        stderr_line(format_args!(
            "note: {name} is held, since the cluster may be a copy: see `telegraft status --machine {name}`"
        ));
        return Ok(created);
    }
    let request = connection.request(ReleaseCalls { machine: name.to_owned() });
    if let Err(status) = CallsClient::new(connection.channel.clone()).release(request).await {
        stderr_line(format_args!(
            "warning: the machine sends no calls and no webhooks until `telegraft machine calls release --machine {name}`: {}",
            in_one_line(&status)
        ));
    }
    Ok(created)
}
