//! `telegraft dev`: runs a whole cluster on this computer until Ctrl-C.

mod application;
mod build_inputs;
mod changes;
mod journal;
mod origins;
mod page_check;
mod start_over;
mod variables;
mod vite;
mod watch;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use comfy_table::Cell;
use serde_json::json;
use telegraft_cli_base::{
    connect::{Connection, HOST_VARIABLE, Target, Timeout},
    descriptors::Service,
    failure::Failure,
    local::{LocalCluster, Ports},
    modules::info_json,
    output::{Output, counted, format_count, number_cell, quoted, short_digest},
    secure::ClientFiles,
    signals::StopSignals,
    streams::stderr_line,
    token,
};
use telegraft_project::file::{DEV, ProjectFile};
use telegraft_proto::v1::ModuleInfo;

use self::{
    application::{Application, write_test_users},
    journal::Journal,
    origins::RefusedOrigins,
    vite::Vite,
    watch::{
        ModuleSource, SharedTools, WatchOptions, Watcher, active_module, ensure_active, is_worth_watching,
        wait_for_engine, wait_until_active,
    },
};
use super::project::file::{file_error_failure, is_application, load};
use crate::cli::module::examples::Example;

/// Difference between the ports of two hosts.
const PORTS_PER_HOST: u16 = 10;
/// Time limit for the hosts to elect a leader: generous, for a cold start on a busy computer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a host may take to stop before it is killed.
const STOP_GRACE: Duration = Duration::from_secs(5);
/// Interval at which the child processes are checked.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// The port of the default `--host`. Printed examples omit `--host` if the cluster uses this port.
const DEFAULT_BASE_PORT: u16 = 7400;

/// `telegraft dev`
#[derive(Args, Debug)]
#[command(after_help = "\
In the folder of an application (see `telegraft new`), it deploys that, and again after each change.
Call as any test user with --as NAME, in the console, or with ?as=NAME in the page's address.
A page with [sign_in] ignores ?as=NAME, and offers the test users when you sign in.

Set options that all hosts share through TELEGRAFT_… variables, for example: TELEGRAFT_RAFT_HEARTBEAT=20ms telegraft dev
With TELEGRAFT_ACCESS_REQUIRED=true, the folder gets an admin token.
The log lines and the failed calls of all machines are printed, each once.
The data stays in the folder, and the next start continues with it.
Older versions of a module are removed, except for those that the two newest rollbacks return to.")]
pub struct DevArgs {
    /// Hosts of the cluster, up to 9
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    hosts: u16,
    /// Component to upload and activate, or a module's folder (see `telegraft module new`), which
    /// is built first
    #[arg(long, value_name = "FILE|DIR", group = "source")]
    module: Option<PathBuf>,
    /// Example module to activate, instead of your own
    #[arg(long, value_name = "NAME", group = "source", conflicts_with = "watch")]
    example: Option<Example>,
    /// Rebuild and swap the module whenever its file or one of its sources changes, in `main` and in
    /// every machine that runs a module of its name; data is kept
    #[arg(long, requires = "module")]
    watch: bool,
    /// Folder of an application, which is deployed at the start and after each change [default: the present folder, if
    /// its telegraft.toml describes more than a module]
    #[arg(long, value_name = "DIR", conflicts_with = "source")]
    project: Option<PathBuf>,
    /// Do not ask before a machine loses its data because a migration that it has run was edited or removed, as by a
    /// change of the branch
    #[arg(long)]
    start_over: bool,
    /// Folder for data and logs
    #[arg(long, value_name = "DIR", default_value = "telegraft-dev")]
    data: PathBuf,
    /// Client port of the first host; its peer and HTTP ports are the next two, and each further
    /// host's are 10 higher
    #[arg(long, value_name = "PORT", default_value_t = DEFAULT_BASE_PORT, value_parser = clap::value_parser!(u16).range(1..=65_400))]
    base_port: u16,
    /// Activate the module with reuse: one guest instance serves many entries. Only for modules
    /// that keep no state in memory between calls; reuse ends for a module that is found to keep
    /// some
    #[arg(long, requires = "source")]
    activate_reuse: bool,
    /// Use TLS on all ports, with certificates that are created in the folder for data
    #[arg(long)]
    tls: bool,
}

impl DevArgs {
    fn ports(&self) -> Vec<Ports> {
        let first = (0..self.hosts).map(|host| self.base_port + host * PORTS_PER_HOST);
        first.map(|port| Ports { client: port, peer: port + 1, http: port + 2 }).collect()
    }

    fn application(&self, file: &ProjectFile, target: Target, output: Output) -> Application {
        // A page without TLS could not call hosts that have it.
        let vite = (!self.tls).then(|| Vite::new(self.base_port, absolute(&self.data)));
        Application::new(&file.folder, &self.data, target, vite, output)
    }

    /// The application to deploy, if there is one.
    fn project(&self) -> Result<Option<ProjectFile>, Failure> {
        let current_folder = Path::new(".");
        let has_module = self.module.is_some() || self.example.is_some();
        let folder = match &self.project {
            Some(folder) => folder.as_path(),
            None if !has_module && is_application(current_folder) => current_folder,
            None => return Ok(None),
        };
        load(folder, Some(DEV)).map(Some)
    }
}

/// Runs the cluster until a signal arrives.
pub async fn run(args: &DevArgs, timeout: Timeout, output: Output) -> Result<(), Failure> {
    // This comes before the build, so that the user has time to stop the command after a warning.
    variables::announce(output);
    // Install the handlers before the first child starts, so that a signal always stops all of them.
    let mut stop = StopSignals::new()?;
    let source = args.module.as_deref().map(ModuleSource::from_path);
    let ports = args.ports();
    let project = args.project()?;
    let addresses: Vec<String> = ports.iter().map(|ports| format!("127.0.0.1:{}", ports.client)).collect();
    let watched = if args.watch { source.clone() } else { None };
    let tools = SharedTools::default();
    let target = Target { hosts: addresses.clone(), timeout, machine: String::new() };
    let options = WatchOptions { reuse: args.activate_reuse, starts_over: args.start_over };
    let mut watcher =
        watched.map(|from| Watcher::new(from, tools.clone(), &args.data, target.clone(), options, output));
    let mut application = project.as_ref().map(|file| args.application(file, target, output));
    let module = match &source {
        Some(source) => tokio::select! {
            module = source.build_or_read(&tools, output) => continue_if_watched(module, args.watch, output)?,
            () = stop.wait() => return Ok(()),
        },
        None => args.example.map(|example| Bytes::from_static(example.bytes())),
    };
    let bytes_before = bytes_in(&args.data);
    // Tools stay running between builds. Without a watcher there is no further build, and this ends them.
    drop(tools);
    let mut cluster = start(args, &ports, project.as_ref())?;

    let until_stopped = async {
        let (leader, connection) = connect_to_leader(&mut cluster, &addresses, timeout).await?;
        let mut journal = Journal::begin(&addresses, host_flag(&cluster), output).await;
        let mut running = None;
        if let Some(bytes) = module {
            let activated = match &mut watcher {
                Some(watcher) => watcher.activate(&connection, &bytes).await,
                None => ensure_active(&connection, bytes.clone(), args.activate_reuse, output).await,
            };
            if activated.is_err() && !output.json {
                // The lines of a migration say why it has failed, and the command may end here.
                journal.print_new().await;
            }
            if let Some(module) = continue_if_watched(activated, args.watch, output)? {
                wait_until_active(&addresses, "", &module.digest).await;
                running = Some((module, bytes));
            }
        }
        let module = active_module(&connection).await?;
        let introduction =
            Introduction { args, project: project.as_ref(), bytes_before, leader, module: module.as_ref() };
        print_introduction(&cluster, introduction, &connection, output).await?;
        let swap = async {
            match (&mut watcher, &mut application) {
                (Some(watcher), _) => watcher.run(running).await,
                (_, Some(application)) => application.run(args.start_over).await,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            result = supervise_hosts(&mut cluster, output) => result,
            () = swap => Ok(()),
            () = journal.follow() => Ok(()),
        }
    };
    let result = tokio::select! {
        result = until_stopped => result,
        () = stop.wait() => {
            if !output.json {
                stderr_line("\nstopping");
            }
            Ok(())
        }
    };
    stop_hosts(&mut cluster).await;
    result
}

async fn stop_hosts(cluster: &mut LocalCluster) {
    for id in cluster.stop(STOP_GRACE).await {
        stderr_line(format_args!("host {id} did not stop within {} s and was killed", STOP_GRACE.as_secs()));
    }
}

/// Starts the hosts.
fn start(args: &DevArgs, ports: &[Ports], project: Option<&ProjectFile>) -> Result<LocalCluster, Failure> {
    let mut cluster = LocalCluster::prepare(&args.data, ports)?;
    let data = absolute(&args.data);
    write_test_users(
        &data,
        &project.map(ProjectFile::test_users).transpose().map_err(file_error_failure)?.unwrap_or_default(),
    )?;
    changes::remove_shared_modules(&data);
    // If the environment already names a folder for compiled modules, as in tests, the hosts keep that one.
    if telegraft_wasm::shared_modules_folder().is_none() {
        let compiled = data.join(changes::COMPILED_FOLDER);
        if fs::create_dir_all(&compiled).is_ok() {
            cluster.compiled = Some(compiled);
        }
    }
    cluster.domains = project.map(ProjectFile::domains).unwrap_or_default();
    if args.tls {
        cluster.use_tls(&data.join("certs"))?;
    }
    cluster.start().map(|()| cluster)
}

/// Waits until the cluster serves `main`. Returns the leader's id, and a connection to it.
async fn connect_to_leader(
    cluster: &mut LocalCluster,
    addresses: &[String],
    timeout: Timeout,
) -> Result<(u64, Connection), Failure> {
    cluster.wait_for_leader(LEADER_TIMEOUT).await?;
    // A change of the engine may change the leader, so the leader is determined again afterwards.
    wait_for_engine(addresses).await;
    let leader = cluster.wait_for_leader(LEADER_TIMEOUT).await?;
    let address =
        cluster.hosts.iter().find(|host| host.id == leader).map(|host| host.client_address()).unwrap_or_default();
    Ok((leader, Connection::to_any(&[address], timeout).await?))
}

/// Decides whether a failure ends the command. With `--watch` it does not, because the next change may fix it: the
/// failure is reported, and the result is `None`.
fn continue_if_watched<T>(result: Result<T, Failure>, watch: bool, output: Output) -> Result<Option<T>, Failure> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(failure) if watch && is_worth_watching(&failure) => {
            failure.print(output.json);
            Ok(None)
        }
        Err(failure) => Err(failure),
    }
}

/// Total size, in bytes, of the files in a folder and its subfolders. Files that cannot be read do not count.
fn bytes_in(folder: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(folder) else { return 0 };
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_in(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.filter_map(Result::ok).map(bytes).sum()
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// What `dev` tells about itself when its cluster runs.
struct Introduction<'a> {
    args: &'a DevArgs,
    project: Option<&'a ProjectFile>,
    /// The size of the data that earlier runs have left.
    bytes_before: u64,
    /// The id of the host that leads `main`.
    leader: u64,
    /// The active module of `main`.
    module: Option<&'a ModuleInfo>,
}

/// Prints the hosts with their addresses, and commands to try.
async fn print_introduction(
    cluster: &LocalCluster,
    Introduction { args, project, bytes_before, leader, module }: Introduction<'_>,
    connection: &Connection,
    output: Output,
) -> Result<(), Failure> {
    let data = absolute(&args.data);
    if output.json {
        let hosts: Vec<_> = cluster
            .hosts
            .iter()
            .map(|host| {
                json!({
                    "id": host.id, "client": host.client_address(), "peer": host.settings.peer_listen.to_string(),
                    "http": host.settings.http_listen.to_string(), "pid": host.pid(), "config": host.config, "log": host.log,
                })
            })
            .collect();
        let tls =
            cluster.client_files.as_ref().map(|files| json!({ "ca": files.ca, "cert": files.cert, "key": files.key }));
        return output.json(&json!({
            "data": data, "data_bytes": bytes_before, "leader": leader, "module": module.map(info_json), "hosts": hosts,
            "tls": tls, "token_file": token_file(cluster),
        }));
    }
    output.line(&format!("a cluster of {}, data in {}", counted(cluster.hosts.len() as u64, "host"), data.display()));
    if bytes_before > 0 {
        output.line(&format!("the data of earlier runs takes {} MiB", format_count(bytes_before.div_ceil(1 << 20))));
    }
    output.line("");
    let mut table = output.table(&["host", "client API", "peers", "http", "process", "log"]);
    for host in &cluster.hosts {
        let log = host.log.strip_prefix(&data).unwrap_or(&host.log);
        table.add_row(vec![
            if host.id == leader { output.good(format!("{} (leader)", host.id)) } else { Cell::new(host.id) },
            Cell::new(host.client_address()),
            Cell::new(host.settings.peer_listen),
            Cell::new(host.settings.http_listen),
            number_cell(host.pid().unwrap_or_default()),
            Cell::new(log.display()),
        ]);
    }
    output.print_table(&table);
    output.line("");
    match module {
        _ if project.is_some() => {}
        Some(module) => {
            output.line(&format!("module {} {} ({})", module.name, module.version, short_digest(&module.digest)))
        }
        None => output.line("no module is active"),
    }
    if let Some(host) = cluster.hosts.first() {
        output.line(&format!("console {}://{}/ui", if args.tls { "https" } else { "http" }, host.client_address()));
    }
    output.line(if project.is_some() { "\nwhen it is built and deployed, try:" } else { "\ntry:" });
    for line in suggestions(cluster, module.is_some(), project.is_some(), connection).await {
        output.line(&format!("  {line}"));
    }
    if args.watch
        && let Some(module) = &args.module
    {
        output.line(&format!("\nwatching {}: the module is swapped when it changes, data is kept", module.display()));
    }
    if let Some(project) = project {
        output.line(&format!("\nwatching {}: it is deployed again when it changes, data is kept", project.name));
    }
    output.line("\nstop with Ctrl-C");
    Ok(())
}

/// The file with the admin token, if the hosts require access.
fn token_file(cluster: &LocalCluster) -> Option<&Path> {
    let access = &cluster.hosts.first()?.settings.access;
    access.required.then_some(&access.admin_token_file)
}

/// The flag `--host` with which a command reaches this cluster, with a space before it. Empty if a command reaches the
/// cluster by default.
fn host_flag(cluster: &LocalCluster) -> String {
    let first = cluster.hosts.first().map(|host| host.client_address()).unwrap_or_default();
    // The variable may name another cluster.
    let is_default = first.ends_with(&format!(":{DEFAULT_BASE_PORT}")) && std::env::var_os(HOST_VARIABLE).is_none();
    if is_default { String::new() } else { format!(" --host {first}") }
}

/// The commands that the introduction suggests, after those that set up a shell for this cluster.
async fn suggestions(
    cluster: &LocalCluster,
    has_module: bool,
    has_project: bool,
    connection: &Connection,
) -> Vec<String> {
    let address = |position: usize| {
        cluster.hosts.get(position % cluster.hosts.len().max(1)).map(|host| host.client_address()).unwrap_or_default()
    };
    let host = host_flag(cluster);
    let mut lines: Vec<String> = cluster.client_files.iter().flat_map(ClientFiles::exports).collect();
    // Otherwise the suggested commands would go to the profile's cluster.
    if std::env::var_os(telegraft_cli_base::profile::PROFILE_VARIABLE).is_some_and(|path| !path.is_empty()) {
        lines.insert(0, "unset TELEGRAFT_PROFILE".to_owned());
    }
    lines.extend(token_file(cluster).map(token::export_command));
    if has_project {
        lines.extend([
            format!("telegraft machine list{host}"),
            format!("telegraft call METHOD '{{}}' --machine NAME --as ada{host}"),
        ]);
        return lines;
    }
    lines.extend([format!("telegraft status{host}"), format!("telegraft module list{host}")]);
    if !has_module {
        lines.push(format!("telegraft module activate FILE{host}"));
        return lines;
    }
    let service = Service::active(connection).await.ok().flatten();
    let methods = service.iter().flat_map(Service::methods);
    let mut unary_methods = methods.filter(|method| !method.streams && !method.is_general_stream);
    if let Some(method) = unary_methods.find(|method| !method.query) {
        let example = method.example();
        lines.push(format!("telegraft call {} '{example}'{host}", method.name));
        let transport = if cluster.client_files.is_some() { "-cacert \"$TELEGRAFT_CA\"" } else { "-plaintext" };
        let token = if token_file(cluster).is_some() { " -H \"authorization: Bearer $TELEGRAFT_TOKEN\"" } else { "" };
        lines.push(format!("grpcurl {transport}{token} -d '{example}' {} {}", address(1), method.name));
    }
    lines
}

/// Reports hosts that die, and web pages that the hosts refuse. Fails when no host is left.
async fn supervise_hosts(cluster: &mut LocalCluster, output: Output) -> Result<(), Failure> {
    let mut origins = RefusedOrigins::follow_logs(cluster);
    loop {
        tokio::time::sleep(WATCH_INTERVAL).await;
        let warnings = origins.new_warnings();
        if !output.json {
            warnings.into_iter().for_each(stderr_line);
        }
        for death in cluster.reap_exited_hosts() {
            if output.json {
                stderr_line(json!({ "died": death.id, "report": death.report }));
            } else {
                stderr_line(format_args!("\n{}", death.report));
                stderr_line(format_args!("restart it with: telegraft serve --config {}", quoted(&death.config)));
            }
        }
        if cluster.hosts.iter().all(|host| host.pid().is_none()) {
            return Err(Failure::refused("all hosts have died"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_has_the_bytes_of_all_files_below_it() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(bytes_in(&folder.path().join("missing")), 0);
        fs::create_dir_all(folder.path().join("host-1/data")).unwrap();
        fs::write(folder.path().join("host-1/host.log"), [0; 30]).unwrap();
        fs::write(folder.path().join("host-1/data/a"), [0; 1_000]).unwrap();
        assert_eq!(bytes_in(folder.path()), 1_030);
    }
}
