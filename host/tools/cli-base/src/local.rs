//! A cluster of child processes on loopback, for `dev` and `bench`. The children are killed when this process ends,
//! even if it crashes.
//!
//! A cluster's folder has a folder `host-N` for each host, with `host.toml` (rewritten at each start), `data`, and
//! `host.log`, the host's output.

use std::{
    fs::{self, File},
    io::{Read, Seek, SeekFrom},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    ops::Range,
    os::unix::process::{CommandExt, ExitStatusExt},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus},
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;
use telegraft_config::settings::{DEV_LOCK_FILE, HostAddress, KEYS, Key, Settings, Sources, load, storable_keys};
use telegraft_process::{Process, log_to};
use telegraft_proto::v1::{HostInfo, Role};

use crate::{
    cert_folder, cluster,
    connect::{Connection, Timeout},
    failure::Failure,
    files,
    secure::ClientFiles,
    token,
};

/// Interval at which the hosts are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Deadline of one status call to a host.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// Number of lines of a dead host's log that are shown.
const LOG_TAIL_LINES: usize = 15;
const LOG_TAIL_BYTES: u64 = 16 * 1024;
/// Settings that differ between the hosts, so environment variables must not set them.
const PER_HOST_KEYS: [&str; 13] = [
    "create",
    "recovery_file",
    "join_token_file",
    "credentials_dir",
    "host_id",
    "data_dir",
    "client_listen",
    "peer_listen",
    "http_listen",
    "client_address",
    "peer_address",
    "join",
    "hosts",
];

/// The ports on which one host listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// Port of the client API.
    pub client: u16,
    /// Port for other hosts.
    pub peer: u16,
    /// Port for metrics and health.
    pub http: u16,
}

/// One host, which runs as a child process.
pub struct LocalHost {
    /// The host's id.
    pub id: u64,
    /// The host's settings.
    pub settings: Settings,
    /// The host's settings file.
    pub config: PathBuf,
    /// The file with the host's output.
    pub log: PathBuf,
    process: Process,
}

impl LocalHost {
    /// Creates a host's own folder within the cluster's, and writes its settings there: `base` with the host's id, data
    /// folder and ports.
    fn create(folder: &Path, id: u64, ports: Ports, base: Settings) -> Result<Self, Failure> {
        let host_folder = folder.join(format!("host-{id}"));
        let listen = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let settings = Settings {
            host_id: id,
            data_dir: host_folder.join("data"),
            client_listen: listen(ports.client),
            peer_listen: listen(ports.peer),
            http_listen: listen(ports.http),
            ..base
        };
        let config = host_folder.join("host.toml");
        let log = host_folder.join("host.log");
        let host = Self { id, settings, config, log, process: Process::default() };
        host.write_config()?;
        let data = &host.settings.data_dir;
        fs::create_dir_all(data)
            .map_err(|error| Failure::usage(format!("cannot create {}: {error}", data.display())))?;
        Ok(host)
    }

    fn write_config(&self) -> Result<(), Failure> {
        let write = || -> std::io::Result<()> {
            self.config.parent().map_or(Ok(()), fs::create_dir_all)?;
            let text = config_text(&self.settings).map_err(std::io::Error::other)?;
            fs::write(&self.config, format!("# Rewritten whenever this cluster starts; do not edit.\n{text}"))
        };
        write().map_err(|error| Failure::usage(format!("cannot write {}: {error}", self.config.display())))
    }

    /// The address of the host's client API.
    pub fn client_address(&self) -> String {
        self.settings.client_listen.to_string()
    }

    /// The host's process id, while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.process.pid()
    }
}

/// A cluster of child processes. Dropping it kills them.
pub struct LocalCluster {
    /// The hosts, in order of their ids.
    pub hosts: Vec<LocalHost>,
    /// The `telegraft` program that the hosts run; `None` for this one.
    pub program: Option<PathBuf>,
    /// The number by which `nice` lowers the hosts' priority.
    pub nice: Option<u8>,
    /// The folder in which the hosts share what they compile.
    pub compiled: Option<PathBuf>,
    /// Further names for the hosts' certificates, if these are created.
    pub domains: Vec<String>,
    /// The files with which clients connect, if the hosts use TLS.
    pub client_files: Option<ClientFiles>,
    /// Locks the folder while this process uses it. It is the last field, so that the hosts end first.
    _lock: fs::File,
}

impl LocalCluster {
    /// Writes the hosts' files below `folder`. Starts nothing.
    ///
    /// # Errors
    ///
    /// Fails if another process runs a cluster in the folder, if the folder has a cluster of another size, if an
    /// environment variable has an invalid value, or if a file cannot be written.
    pub fn prepare(folder: &Path, ports: &[Ports]) -> Result<Self, Failure> {
        let folder = std::path::absolute(folder)
            .map_err(|error| Failure::usage(format!("cannot use {} as a folder: {error}", folder.display())))?;
        refuse_other_size(&folder, ports.len())?;
        let lock = lock(&folder)?;
        let mut base = settings_from_environment()?;
        token::become_admin(&folder, &mut base.access)?;
        enable_outgoing_calls(&folder, &mut base)?;
        let listen = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let addresses: Vec<HostAddress> = (1..)
            .zip(ports)
            .map(|(id, ports)| HostAddress {
                id,
                client: listen(ports.client).to_string(),
                peer: listen(ports.peer).to_string(),
            })
            .collect();
        let mut hosts = Vec::with_capacity(ports.len());
        for (id, ports) in (1..).zip(ports) {
            hosts.push(LocalHost::create(&folder, id, *ports, Settings { hosts: addresses.clone(), ..base.clone() })?);
        }
        Ok(Self {
            hosts,
            program: None,
            nice: None,
            compiled: None,
            domains: Vec::new(),
            client_files: None,
            _lock: lock,
        })
    }

    /// Gives all ports TLS, with certificates in `folder`, which are created if they are missing. From then on this
    /// process connects with TLS.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be written or used.
    pub fn use_tls(&mut self, folder: &Path) -> Result<(), Failure> {
        let (of_hosts, client) = cert_folder::for_local_cluster(folder, self.hosts.len(), &self.domains)?;
        for (host, certificates) in self.hosts.iter_mut().zip(of_hosts) {
            host.settings.tls.folder = certificates;
            host.write_config()?;
        }
        self.client_files.insert(client).apply()
    }

    /// Has the hosts reach each other at these addresses, such as those of proxies.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be written.
    pub fn set_peer_addresses(&mut self, peers: &[String]) -> Result<(), Failure> {
        for (host, own_address) in self.hosts.iter_mut().zip(peers) {
            host.settings.peer_address.clone_from(own_address);
            host.settings.hosts.iter_mut().zip(peers).for_each(|(listed, peer)| listed.peer.clone_from(peer));
            host.write_config()?;
        }
        Ok(())
    }

    /// Starts all hosts that are not running.
    ///
    /// # Errors
    ///
    /// Fails if ports are in use. The message lists them, and nothing is started.
    pub fn start(&mut self) -> Result<(), Failure> {
        self.refuse_taken_ports()?;
        for host in self.hosts.iter_mut().filter(|host| host.pid().is_none()) {
            let fitted = self.program.as_ref().map_or(Ok(()), |program| remove_unknown_settings(&host.config, program));
            let child =
                fitted.and_then(|()| spawn_host(host, self.program.clone(), self.nice, self.compiled.as_deref()));
            let child = child.map_err(|error| Failure::refused(format!("cannot start host {}: {error}", host.id)))?;
            host.process = child.into();
        }
        Ok(())
    }

    /// Starts another host, with the settings of the first one, which it asks to admit it.
    ///
    /// # Errors
    ///
    /// Fails if its file cannot be written, or if it cannot be started.
    pub fn add_host(&mut self, ports: Ports) -> Result<(), Failure> {
        let Some(first) = self.hosts.first() else { return Ok(()) };
        let folder = first.config.ancestors().nth(2).unwrap_or(&first.config);
        let join = vec![first.settings.peer_listen.to_string()];
        let settings = Settings { join, hosts: Vec::new(), peer_address: String::new(), ..first.settings.clone() };
        let host = LocalHost::create(folder, self.hosts.len() as u64 + 1, ports, settings)?;
        self.hosts.push(host);
        self.start()
    }

    /// Fails if a port of a host that is not running is in use, and lists all such ports. Each port is tested by
    /// binding it for a moment.
    fn refuse_taken_ports(&self) -> Result<(), Failure> {
        let mut taken = Vec::new();
        for host in self.hosts.iter().filter(|host| host.pid().is_none()) {
            let settings = &host.settings;
            for (what, address) in [
                ("client API", settings.client_listen),
                ("peers", settings.peer_listen),
                ("HTTP", settings.http_listen),
            ] {
                if let Err(error) = TcpListener::bind(address) {
                    taken.push(format!("\n  {address} ({what} of host {}): {error}", host.id));
                }
            }
        }
        if taken.is_empty() {
            return Ok(());
        }
        Err(Failure::usage(format!(
            "cannot listen on these addresses; another cluster may be running:{}\n  what to do: stop it, or choose other ports with --base-port",
            taken.concat()
        )))
    }

    /// Creates the cluster if its hosts do not belong to one yet, and waits until all of them are members.
    async fn wait_for_members(&mut self, started_at: Instant, limit: Duration) -> Result<(), Failure> {
        let mut is_new = false;
        loop {
            if let Some(death) = self.reap_exited_hosts().into_iter().next() {
                return Err(Failure::refused(death.report));
            }
            let mut answers = Vec::new();
            for host in &self.hosts {
                let Ok(connection) = Connection::to(&host.client_address(), Timeout(Some(STATUS_TIMEOUT))).await else {
                    continue;
                };
                let Ok(status) = connection.status(false).await else { continue };
                answers.push((connection, status));
            }
            if answers.len() == self.hosts.len()
                && let Some((first, _)) = answers.first()
            {
                // A host has the id 0 until it is a member of a cluster.
                if answers.iter().all(|(_, status)| status.host_id == 0) {
                    let first = self.hosts.first().map(LocalHost::client_address);
                    cluster::init(&Connection::to_any(first.as_slice(), Timeout(Some(limit))).await?, None).await?;
                    is_new = true;
                } else if let Ok(members) = cluster::hosts(first).await
                    && members.len() >= self.hosts.len()
                    && has_formed(&members, is_new)
                {
                    return Ok(());
                }
            }
            if started_at.elapsed() > limit {
                return Err(self.timeout_failure("the hosts did not form a cluster", limit));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn timeout_failure(&self, what: &str, limit: Duration) -> Failure {
        let logs: Vec<String> = self.hosts.iter().map(|host| host.log.display().to_string()).collect();
        Failure::refused(format!("{what} within {} s; see their logs: {}", limit.as_secs(), logs.join(", ")))
    }

    /// Waits until all hosts are members and know the same leader, and returns the leader's id. Creates the cluster at
    /// its first start.
    ///
    /// # Errors
    ///
    /// Fails if a host dies meanwhile, or if `limit` has passed.
    pub async fn wait_for_leader(&mut self, limit: Duration) -> Result<u64, Failure> {
        let started_at = Instant::now();
        self.wait_for_members(started_at, limit).await?;
        loop {
            if let Some(death) = self.reap_exited_hosts().into_iter().next() {
                return Err(Failure::refused(death.report));
            }
            if let Some(leader) = self.leader().await
                && leader.known_by_all
            {
                return Ok(leader.id);
            }
            if started_at.elapsed() > limit {
                return Err(self.timeout_failure("the hosts elected no leader", limit));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The leader of the first machine in the newest term, according to the running hosts. `None` if no host leads in
    /// it.
    pub async fn leader(&self) -> Option<Leader> {
        let running = self.hosts.iter().filter(|host| host.pid().is_some());
        let answers = futures::future::join_all(running.map(|host| async move {
            let connection = Connection::to(&host.client_address(), Timeout(Some(STATUS_TIMEOUT))).await.ok()?;
            connection.status(false).await.ok()
        }))
        .await;
        // Each host's id, with its view of the machine. A host that does not answer has `None`, and so knows no leader.
        let machine = |status: &Option<telegraft_proto::v1::HostStatus>| {
            let status = status.as_ref()?;
            Some((status.host_id, status.machines.first()?.clone()))
        };
        let machines: Vec<_> = answers.iter().map(machine).collect();
        let newest_term = machines.iter().flatten().map(|(_, machine)| machine.term).max()?;
        let (id, _) = machines
            .iter()
            .flatten()
            .find(|(_, machine)| machine.term == newest_term && machine.role() == Role::Leader)?;
        let known_by_all = machines.iter().all(|one| one.as_ref().is_some_and(|(_, machine)| machine.leader_id == *id));
        Some(Leader { id: *id, known_by_all })
    }

    /// The hosts that have died since the last call, each with a report that includes the end of its log.
    pub fn reap_exited_hosts(&mut self) -> Vec<HostExit> {
        let mut deaths = Vec::new();
        for host in &mut self.hosts {
            let Ok(Some(status)) = host.process.reap() else { continue };
            let lines = tail(&host.log);
            let what = if lines.is_empty() { "is empty" } else { "ends:" };
            let mut report = format!("host {} {}; its log {} {what}", host.id, exit_text(status), host.log.display());
            for line in lines {
                report.push_str(&format!("\n  | {line}"));
            }
            deaths.push(HostExit { id: host.id, config: host.config.clone(), report });
        }
        deaths
    }

    /// Kills a host immediately, as in a crash, and waits for its exit.
    ///
    /// # Errors
    ///
    /// Fails if the host is not running.
    pub fn kill(&mut self, id: u64) -> Result<(), Failure> {
        let killed = self.running_process(id, "kill")?.kill();
        killed.map_err(|error| Failure::refused(format!("cannot kill host {id}: {error}")))
    }

    /// The process of a host. `verb` says what cannot be done without one.
    fn running_process(&mut self, id: u64, verb: &str) -> Result<&mut Process, Failure> {
        let host = self.hosts.iter_mut().find(|host| host.id == id && host.pid().is_some());
        let host = host.ok_or_else(|| Failure::refused(format!("cannot {verb} host {id}: it is not running")))?;
        Ok(&mut host.process)
    }

    /// Asks a host to stop (SIGTERM), and waits up to `grace` for its exit.
    ///
    /// # Errors
    ///
    /// Fails if the host is not running, or does not stop in time.
    pub async fn stop_host(&mut self, id: u64, grace: Duration) -> Result<(), Failure> {
        if stop_all(&mut [self.running_process(id, "stop")?], grace).await {
            return Ok(());
        }
        Err(Failure::refused(format!("host {id} did not stop within {} s", grace.as_secs())))
    }

    /// Stops all hosts: with SIGTERM, and with SIGKILL after `grace`. Returns the ids of those that had to be killed.
    pub async fn stop(&mut self, grace: Duration) -> Vec<u64> {
        let mut processes: Vec<&mut Process> = self.hosts.iter_mut().map(|host| &mut host.process).collect();
        stop_all(&mut processes, grace).await;
        let killed = self.hosts.iter().filter(|host| host.pid().is_some()).map(|host| host.id).collect();
        for host in &mut self.hosts {
            // If the kernel refuses, the host dies with this process.
            let _ = host.process.kill();
        }
        killed
    }
}

/// Whether every member has a replica. In a cluster that `is_new`, each group must also have all its voters. That
/// cannot be expected of an older cluster, which may have drained hosts, and machines with fewer replicas.
fn has_formed(members: &[HostInfo], is_new: bool) -> bool {
    // The first host has a replica of every group from the beginning, so the highest count is the number of groups.
    let Some(groups) = members.iter().map(|host| host.replicas).max() else { return false };
    let votes: u32 = members.iter().map(|host| host.votes).sum();
    let voters_per_group = if members.len() == 4 { 3 } else { members.len().min(5) };
    let has_all_voters = votes as usize >= groups as usize * voters_per_group;
    members.iter().all(|host| host.replicas > 0) && (has_all_voters || !is_new)
}

/// Sends SIGTERM to processes. Returns whether all have ended within `grace`.
async fn stop_all(processes: &mut [&mut Process], grace: Duration) -> bool {
    for process in &*processes {
        // It may have exited meanwhile.
        let _ = process.signal(Signal::SIGTERM);
    }
    let started_at = Instant::now();
    loop {
        let mut all_gone = true;
        for process in &mut *processes {
            all_gone &= process.forget_if_ended();
        }
        if all_gone || started_at.elapsed() > grace {
            return all_gone;
        }
        tokio::time::sleep(POLL_INTERVAL / 2).await;
    }
}

/// A host that has exited by itself.
#[derive(Clone, Debug)]
pub struct HostExit {
    /// The host's id.
    pub id: u64,
    /// The settings file with which the host can be started again.
    pub config: PathBuf,
    /// What happened, for people, with the end of the host's log.
    pub report: String,
}

/// The leader of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The leader's host id.
    pub id: u64,
    /// Whether all running hosts agree on the leader.
    pub known_by_all: bool,
}

/// Refuses a folder whose cluster has another number of hosts than `wanted`.
fn refuse_other_size(folder: &Path, wanted: usize) -> Result<(), Failure> {
    let existing = (1..).take_while(|id| folder.join(format!("host-{id}/data")).is_dir()).count();
    if existing == 0 || existing == wanted {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "{} holds the data of a cluster of {existing} hosts, not {wanted}\n  what to do: run with --hosts {existing}, or name another folder with --data",
        folder.display()
    )))
}

/// Locks the folder before any file in it is written, so that no other process can change the files of running hosts.
fn lock(folder: &Path) -> Result<fs::File, Failure> {
    let path = folder.join(DEV_LOCK_FILE);
    let file = fs::create_dir_all(folder).and_then(|()| fs::File::create(&path));
    let file = file.map_err(|error| Failure::usage(format!("cannot write {}: {error}", path.display())))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => Err(Failure::usage(format!(
            "another process runs a cluster in {}\n  what to do: stop it, or name another folder with --data (and other ports with --base-port)",
            folder.display()
        ))),
        Err(fs::TryLockError::Error(error)) => Err(Failure::usage(format!("cannot lock {}: {error}", path.display()))),
    }
}

/// The names of those among these environment variables that configure the hosts of a local cluster.
#[must_use]
pub fn shared_variables(variables: &[(String, String)]) -> Vec<String> {
    let shared = KEYS.iter().filter(|key| !PER_HOST_KEYS.contains(&key.path)).map(Key::variable);
    let is_set = |name: &String| variables.iter().any(|(set, value)| set == name && !value.is_empty());
    shared.filter(|name| !name.starts_with("TELEGRAFT_TLS_") && is_set(name)).collect()
}

/// The text of a host's file. It leaves out the storable keys that have their defaults, because the file would override
/// what `telegraft cluster config` stores.
fn config_text(settings: &Settings) -> Result<String, toml::ser::Error> {
    let mut values = toml::Value::try_from(settings)?;
    let defaults = toml::Value::try_from(Settings::default())?;
    for key in storable_keys() {
        let Some((section, name)) = key.path.rsplit_once('.') else { continue };
        let default = key.path.split('.').try_fold(&defaults, |table, part| table.get(part));
        let table = section.split('.').try_fold(&mut values, |table, part| table.get_mut(part));
        if let Some(table) = table.and_then(toml::Value::as_table_mut)
            && table.get(name) == default
        {
            table.remove(name);
        }
    }
    toml::to_string(&values)
}

/// The default settings, with those values from the environment that all hosts share.
fn settings_from_environment() -> Result<Settings, Failure> {
    let mut sources = Sources::from_process(None);
    let shared = shared_variables(&sources.variables);
    sources.variables.retain(|(name, _)| shared.contains(name));
    Ok(load(&sources)?.settings)
}

/// Lets modules call servers on this computer, and gives the hosts a key for secrets beside their data folders, unless
/// the environment says otherwise.
fn enable_outgoing_calls(folder: &Path, settings: &mut Settings) -> Result<(), Failure> {
    settings.destinations.loopback |= std::env::var_os("TELEGRAFT_DESTINATIONS_LOOPBACK").is_none();
    let file = &mut settings.secrets.key_file;
    if file.as_os_str().is_empty() {
        *file = folder.join("secrets.key");
        if !file.exists() {
            let key = format!("{:032x}{:032x}\n", rand::random::<u128>(), rand::random::<u128>());
            files::create(file, key.as_bytes(), 0o600).map_err(|error| files::write_failure(file, &error))?;
        }
    }
    Ok(())
}

/// Removes the settings that another program does not know from a host's file. An earlier release would refuse them.
fn remove_unknown_settings(config: &Path, program: &Path) -> std::io::Result<()> {
    fn keep_known(settings: &mut toml::Table, known: &toml::Table) {
        settings.retain(|name, value| match (value, known.get(name)) {
            (toml::Value::Table(settings), Some(toml::Value::Table(known))) => {
                keep_known(settings, known);
                true
            }
            (_, known) => known.is_some(),
        });
    }
    let printed = Command::new(program)
        .arg("config")
        .env_clear()
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
        .output()?;
    // A default is a comment without a space after the `#`.
    let with_defaults = String::from_utf8_lossy(&printed.stdout).replace("\n#", "\n").replace("\n ", "\n# ");
    let known = if printed.status.success() { with_defaults.parse().ok() } else { None };
    let known = known
        .ok_or_else(|| std::io::Error::other(format!("`{} config` prints no configuration", program.display())))?;
    let mut settings = fs::read_to_string(config)?.parse().map_err(std::io::Error::other)?;
    keep_known(&mut settings, &known);
    fs::write(config, settings.to_string())
}

/// Starts `telegraft serve` for `host` as a child process, which writes to the host's log file and ends with this
/// process. Without a `program`, this executable is run. `nice` lowers the child's priority, and `compiled` is a folder
/// in which hosts share compiled modules.
fn spawn_host(
    host: &LocalHost,
    program: Option<PathBuf>,
    nice: Option<u8>,
    compiled: Option<&Path>,
) -> std::io::Result<Child> {
    let program = program.map_or_else(std::env::current_exe, Ok)?;
    let mut command = Command::new(if nice.is_some() { Path::new("nice") } else { &program });
    if let Some(nice) = nice {
        command.arg("-n").arg(nice.to_string()).arg(&program);
    }
    command.arg("serve").arg("--config").arg(&host.config).arg("--end-with").arg(std::process::id().to_string());
    for key in KEYS {
        // Remove the variables: their values are in the settings file already.
        command.env_remove(key.variable());
    }
    command.envs(compiled.map(|folder| (telegraft_wasm::SHARED_VARIABLE, folder)));
    // Start a new process group, so that Ctrl-C reaches only this process, which then stops the hosts cleanly.
    log_to(&mut command, &host.log)?.process_group(0).spawn()
}

/// Says how a process has ended, as words that follow its name: "exited with code 1".
fn exit_text(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(0), _) => "has stopped".to_owned(),
        (Some(code), _) => format!("exited with code {code}"),
        (None, Some(number)) => {
            let name = Signal::try_from(number).map_or("a signal", Signal::as_str);
            format!("was killed by {name}")
        }
        (None, None) => "has ended".to_owned(),
    }
}

/// The last lines of a file. Empty if the file cannot be read.
pub fn tail(file: &Path) -> Vec<String> {
    let read = || -> std::io::Result<String> {
        let mut file = File::open(file)?;
        let size = file.metadata()?.len();
        file.seek(SeekFrom::Start(size.saturating_sub(LOG_TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    let text = read().unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines.iter().skip(lines.len().saturating_sub(LOG_TAIL_LINES)).map(|line| (*line).to_owned()).collect()
}

/// The ports for temporary clusters. They are below 32768, because Linux gives the ports from there on to outgoing
/// connections, and one of those could take the port of a host that is being restarted.
const TEMPORARY_PORTS: Range<u16> = 10_000..18_000;

/// Finds unused ports for `hosts` hosts. They are not reserved: another process may take them first, so the caller must
/// handle a failed start.
///
/// # Errors
///
/// Fails if the system has no free port.
pub fn free_ports(hosts: usize) -> Result<Vec<Ports>, Failure> {
    let Range { start, end } = TEMPORARY_PORTS;
    let first = rand::random_range(TEMPORARY_PORTS);
    let mut free =
        (first..end).chain(start..first).filter(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok());
    let ports = (0..hosts).map(|_| Some(Ports { client: free.next()?, peer: free.next()?, http: free.next()? }));
    ports
        .collect::<Option<_>>()
        .ok_or_else(|| Failure::refused(format!("cannot find free ports from {start} to {end} on loopback")))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_host_gets_a_file_that_loads() {
        let folder = tempfile::tempdir().unwrap();
        let cluster = LocalCluster::prepare(folder.path(), &free_ports(3).unwrap()).unwrap();
        assert_eq!(cluster.hosts.len(), 3);
        for host in &cluster.hosts {
            let loaded = load(&Sources { file: Some(host.config.clone()), ..Sources::default() }).unwrap();
            assert_eq!(loaded.settings, host.settings);
            assert_eq!((loaded.settings.host_id, loaded.settings.hosts.len()), (host.id, 3));
        }
    }

    #[test]
    fn a_folder_of_another_size_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        for id in 1..=3 {
            fs::create_dir_all(folder.path().join(format!("host-{id}/data"))).unwrap();
        }
        assert!(refuse_other_size(folder.path(), 3).is_ok());
        let failure = refuse_other_size(folder.path(), 5).unwrap_err();
        assert!(failure.message.contains("--hosts 3"), "{}", failure.message);
    }

    #[test]
    fn a_folder_in_use_is_refused_and_left_unchanged() {
        let folder = tempfile::tempdir().unwrap();
        let cluster = LocalCluster::prepare(folder.path(), &free_ports(1).unwrap()).unwrap();
        let config = fs::read(&cluster.hosts[0].config).unwrap();
        let failure = LocalCluster::prepare(folder.path(), &free_ports(1).unwrap()).err().unwrap();
        assert!(failure.message.contains("another process runs a cluster"), "{}", failure.message);
        assert_eq!(fs::read(&cluster.hosts[0].config).unwrap(), config);
        drop(cluster);
        assert!(LocalCluster::prepare(folder.path(), &free_ports(1).unwrap()).is_ok());
    }

    #[test]
    fn a_taken_port_is_named_before_anything_starts() {
        let folder = tempfile::tempdir().unwrap();
        let ports = free_ports(2).unwrap();
        let _taken = TcpListener::bind((Ipv4Addr::LOCALHOST, ports[1].peer)).unwrap();
        let mut cluster = LocalCluster::prepare(folder.path(), &ports).unwrap();
        let failure = cluster.start().unwrap_err();
        assert!(
            failure.message.contains(&format!("127.0.0.1:{} (peers of host 2)", ports[1].peer)),
            "{}",
            failure.message
        );
        assert!(cluster.hosts.iter().all(|host| host.pid().is_none()));
    }

    #[test]
    fn free_ports_differ_and_are_not_those_of_outgoing_connections() {
        let ports = free_ports(5).unwrap();
        let all: BTreeSet<u16> = ports.iter().flat_map(|ports| [ports.client, ports.peer, ports.http]).collect();
        assert_eq!(all.len(), 15);
        assert!(all.iter().all(|port| *port < 32_768), "{all:?}");
    }

    #[test]
    fn an_exit_status_becomes_text() {
        assert_eq!(exit_text(ExitStatus::from_raw(0)), "has stopped");
        assert_eq!(exit_text(ExitStatus::from_raw(2 << 8)), "exited with code 2");
        assert_eq!(exit_text(ExitStatus::from_raw(9)), "was killed by SIGKILL");
    }

    #[test]
    fn the_tail_is_the_last_lines() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text: String = (0..5000).map(|line| format!("line {line}\n")).collect();
        fs::write(file.path(), text).unwrap();
        let lines = tail(file.path());
        assert_eq!((lines.len(), lines.last().map(String::as_str)), (LOG_TAIL_LINES, Some("line 4999")));
        assert!(tail(Path::new("/nowhere/host.log")).is_empty());
    }
}
