//! One host of a cluster: its configuration, its process and its output.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs::{self, OpenOptions},
    io::Write as _,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::signal::Signal;
use telegraft_disk::{DATA_VARIABLE, Disk, SYSTEM_VARIABLE, Slot, System};
use telegraft_process::{Process, log_to};

pub use crate::built::{BINARY_VARIABLE, binary};
use crate::{
    built::library,
    polling::{INTERVAL, PATIENCE, until},
    ports::Addresses,
    process,
};

/// The folder of compiled modules in a host's data folder.
pub const CACHE: &str = "modules";

/// The contents of a host's configuration file.
#[derive(Clone, Debug)]
pub struct HostSettings {
    /// Name of the cluster.
    pub cluster: String,
    /// Id of this host.
    pub id: u64,
    /// The log that the host uses: "rocksdb" or "memory".
    pub log: String,
    /// The first hosts of the cluster, including this one.
    pub hosts: Vec<(u64, Addresses)>,
    /// The address on which this host listens for the others, if they reach it at another one, through a
    /// [`Network`](crate::network::Network).
    pub peer_listen: Option<SocketAddr>,
    /// The peer address of a member through which this host joins a cluster. Then only this host's own addresses in
    /// `hosts` are used.
    pub join: Option<SocketAddr>,
    /// Further configuration in TOML, as whole tables, for example `[requests]` with its keys.
    pub tables: String,
}

impl HostSettings {
    /// The configuration as TOML, for data in `data_dir`.
    ///
    /// # Errors
    ///
    /// If the host is not among the hosts.
    pub fn to_toml(&self, data_dir: &Path) -> Result<String> {
        let own = self.hosts.iter().find(|(id, _)| *id == self.id).map(|(_, addresses)| addresses);
        let own = own.ok_or_else(|| anyhow!("host {} is not among the hosts", self.id))?;
        let mut toml = format!(
            "cluster = {:?}\ndata_dir = {:?}\nlog = {:?}\nclient_listen = \"{}\"\npeer_listen = \"{}\"\n\
             http_listen = \"{}\"\n",
            self.cluster,
            data_dir,
            self.log,
            own.client,
            self.peer_listen.unwrap_or(own.peer),
            own.http
        );
        if !own.client.ip().is_loopback() {
            // The host is in a network namespace that only its test reaches.
            toml.push_str("insecure = true\n");
        }
        if self.peer_listen.is_some() {
            let _ = writeln!(toml, "peer_address = \"{}\"", own.peer);
        }
        let _ = match self.join {
            Some(member) => writeln!(toml, "join = [\"{member}\"]"),
            None => writeln!(toml, "host_id = {}", self.id),
        };
        // A host that joins learns of the others from the cluster.
        let first_hosts = self.join.is_none().then_some(&self.hosts);
        for (id, addresses) in first_hosts.into_iter().flatten() {
            let _ = write!(
                toml,
                "\n[[hosts]]\nid = {id}\nclient = \"{}\"\npeer = \"{}\"\n",
                addresses.client, addresses.peer
            );
        }
        let _ = write!(toml, "\n{}", self.tables);
        Ok(toml)
    }
}

/// A host as a child process. Dropping it kills it.
#[derive(Debug)]
pub struct HostProcess {
    id: u64,
    addresses: Addresses,
    folder: PathBuf,
    child: Process,
    /// Id of the newest process; 0 before the first start.
    process: Arc<AtomicU32>,
    paused: bool,
    open_files: Option<u32>,
    engine: Option<String>,
    /// Further arguments of `telegraft serve`.
    arguments: Vec<String>,
    /// The program, if it is not [`binary`].
    program: Option<PathBuf>,
    /// The library that simulates the disk.
    preload: Option<PathBuf>,
    /// The file of the network namespace in which the host runs.
    pub(crate) namespace: Option<PathBuf>,
}

impl HostProcess {
    /// Writes the configuration into `folder`, without starting the host.
    ///
    /// # Errors
    ///
    /// If the folder cannot be written, or the host is not among the hosts.
    pub fn prepare(settings: &HostSettings, folder: PathBuf) -> Result<Self> {
        let data = folder.join("data");
        fs::create_dir_all(&data).with_context(|| format!("creating the folder {}", data.display()))?;
        let config = folder.join("host.toml");
        fs::write(&config, settings.to_toml(&data)?).with_context(|| format!("writing {}", config.display()))?;
        let addresses = settings.hosts.iter().find(|(id, _)| *id == settings.id).map(|(_, addresses)| *addresses);
        let addresses = addresses.ok_or_else(|| anyhow!("host {} is not among the hosts", settings.id))?;
        Ok(Self {
            id: settings.id,
            addresses,
            folder,
            child: Process::default(),
            process: Arc::default(),
            paused: false,
            open_files: None,
            engine: None,
            arguments: Vec::new(),
            program: None,
            preload: None,
            namespace: None,
        })
    }

    /// Replaces the host's data folder, if it has one, with an empty one, as on a new disk.
    ///
    /// # Errors
    ///
    /// If the folder cannot be removed or created.
    pub fn wipe(&self) -> Result<()> {
        let data = self.data_dir();
        let removed = if data.exists() { fs::remove_dir_all(&data) } else { Ok(()) };
        removed.and_then(|()| fs::create_dir(&data)).with_context(|| format!("emptying the folder {}", data.display()))
    }

    /// The host's id.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The host's addresses.
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// The host's data folder.
    pub fn data_dir(&self) -> PathBuf {
        self.folder.join("data")
    }

    /// The path of the host's configuration file.
    pub fn config(&self) -> PathBuf {
        self.folder.join("host.toml")
    }

    /// The path of the file with the host's output, including that before restarts.
    pub fn log_file(&self) -> PathBuf {
        self.folder.join("host.log")
    }

    /// Changes the host's addresses. Its settings then also have the new addresses of all hosts.
    ///
    /// # Errors
    ///
    /// If the settings cannot be written.
    pub fn move_to(&mut self, addresses: Addresses, moves: &[(Addresses, Addresses)]) -> Result<()> {
        let mut settings = fs::read_to_string(self.config())?;
        for (from, to) in moves {
            for (from, to) in [(from.client, to.client), (from.peer, to.peer), (from.http, to.http)] {
                settings = settings.replace(&from.to_string(), &to.to_string());
            }
        }
        fs::write(self.config(), settings)?;
        self.addresses = addresses;
        Ok(())
    }

    /// Limits how many files and connections the process may have open, from its next start on. Its soft limit is a
    /// quarter of that.
    pub fn limit_open_files(&mut self, max: u32) {
        self.open_files = Some(max);
    }

    /// Simulates conditions, in TOML: `free_bytes = 0` is a full disk. Takes effect within a second, but the first time
    /// only at the next start. docs/internals/testing.md lists the conditions.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn simulate(&self, conditions: &str) -> Result<()> {
        // The host must not read a part of it.
        let new = self.folder.join("conditions.new");
        fs::write(&new, conditions)?;
        Ok(fs::rename(new, self.conditions())?)
    }

    fn conditions(&self) -> PathBuf {
        self.folder.join("conditions.toml")
    }

    /// The system under the host, whose clock, disk and memory a test can make fail. The first call takes effect only
    /// at the next start.
    ///
    /// # Errors
    ///
    /// If its file cannot be written.
    pub fn system(&self) -> Result<System> {
        Ok(System::of(&self.system_file())?)
    }

    fn system_file(&self) -> PathBuf {
        self.folder.join("system")
    }

    /// Sets the clock of the host's [`system`](Self::system) ahead, or behind if `ahead_s` is negative.
    ///
    /// # Errors
    ///
    /// If its file cannot be written.
    pub fn set_clock(&self, ahead_s: i64) -> Result<()> {
        Ok(self.system()?.set(Slot::ClockAheadS, ahead_s)?)
    }

    /// Puts the data folder on a simulated disk, from the next start on.
    ///
    /// # Errors
    ///
    /// If its library was not built with the running program.
    pub fn simulate_disk(&mut self) -> Result<()> {
        self.preload = Some(library("disk_preload")?);
        Ok(())
    }

    /// The host's simulated disk.
    ///
    /// # Errors
    ///
    /// If it has none.
    pub fn disk(&self) -> Result<Disk> {
        ensure!(self.preload.is_some(), "host {} has no simulated disk", self.id);
        Ok(Disk::of(&self.data_dir())?)
    }

    /// Adds a line about what the test does to the host's output.
    ///
    /// # Errors
    ///
    /// If the host has never been started.
    pub fn note(&self, text: &str) -> Result<()> {
        Ok(OpenOptions::new().append(true).open(self.log_file())?.write_all(format!("TEST: {text}\n").as_bytes())?)
    }

    /// Gives the host another version, from its next start on: an engine whose name ends with `engine`. With an empty
    /// text, it gets its first version back.
    pub fn upgrade_to(&mut self, engine: &str) {
        self.engine = (!engine.is_empty()).then(|| engine.to_owned());
    }

    /// Gives the host another program, from its next start on.
    pub fn use_program(&mut self, program: PathBuf) {
        self.program = Some(program);
    }

    /// Gives `telegraft serve` these further arguments in place of earlier ones, from the host's next start on.
    pub fn use_arguments(&mut self, arguments: &[&str]) {
        self.arguments = arguments.iter().map(|argument| (*argument).to_owned()).collect();
    }

    /// Starts the process. The caller must wait until the host serves.
    ///
    /// # Errors
    ///
    /// If the host is running already, or cannot be started.
    pub fn start(&mut self) -> Result<()> {
        ensure!(self.child.pid().is_none(), "host {} is running already", self.id);
        let program = self.program.clone().map_or_else(binary, Ok)?;
        let mut command = match self.open_files {
            Some(max) => {
                let mut shell = Command::new("sh");
                shell
                    .arg("-c")
                    .arg(format!("ulimit -n {max} && ulimit -S -n {} && exec \"$0\" \"$@\"", max / 4))
                    .arg(program);
                shell
            }
            None => Command::new(program),
        };
        if let Some(namespace) = &self.namespace {
            let inner = std::mem::replace(&mut command, Command::new("nsenter"));
            command.arg(format!("--net={}", namespace.display())).arg(inner.get_program()).args(inner.get_args());
        }
        command.arg("serve").arg("--config").arg(self.config()).env("NO_COLOR", "1").env("RUST_BACKTRACE", "1");
        command.args(&self.arguments);
        if let Some(engine) = &self.engine {
            command.arg("--test-engine").arg(engine);
        }
        process::prepare(&mut command);
        if self.conditions().exists() {
            command.env("TELEGRAFT_TEST_CONDITIONS", self.conditions());
        }
        // The disk comes first: it must see all writes.
        let mut libraries = Vec::new();
        if let Some(library) = &self.preload {
            libraries.push(library.clone());
            command.env(DATA_VARIABLE, self.data_dir());
        }
        if self.system_file().exists() {
            libraries.push(library("system_preload")?);
            command.env(SYSTEM_VARIABLE, self.system_file());
        }
        if !libraries.is_empty() {
            command.env("LD_PRELOAD", std::env::join_paths(libraries)?);
        }
        let log = self.log_file();
        log_to(&mut command, &log).with_context(|| format!("opening {}", log.display()))?;
        let child = process::spawn(command).with_context(|| format!("starting host {}", self.id))?;
        self.process.store(child.id(), Ordering::Relaxed);
        self.child = child.into();
        Ok(())
    }

    fn pid(&self) -> Result<u32> {
        self.child.pid().ok_or_else(|| anyhow!("host {} is not running", self.id))
    }

    /// The id of the newest process, which each start changes.
    pub fn process(&self) -> Arc<AtomicU32> {
        Arc::clone(&self.process)
    }

    /// Whether the process is running. A paused one counts as running.
    pub fn is_running(&mut self) -> bool {
        self.child.is_running()
    }

    /// Whether the process is running and not paused.
    pub fn is_live(&mut self) -> bool {
        !self.paused && self.is_running()
    }

    /// The exit status, if the process has exited by itself.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.exit_status()
    }

    /// Sends SIGKILL, and waits until the process has ended.
    ///
    /// # Errors
    ///
    /// If the host is not running.
    pub fn kill(&mut self) -> Result<()> {
        self.signal(Signal::SIGKILL)?;
        self.paused = false;
        Ok(self.child.kill()?)
    }

    /// Kills the process if it is running.
    pub fn end(&mut self) {
        self.paused = false;
        self.child = Process::default();
    }

    /// Asks the process to stop (SIGTERM), and waits up to `within` for its exit.
    ///
    /// # Errors
    ///
    /// If the host is not running, or has not ended after `within`.
    pub fn terminate(&mut self, within: Duration) -> Result<ExitStatus> {
        self.signal(Signal::SIGTERM)?;
        self.wait_for_end(within)
    }

    /// Waits until the process ends by itself.
    ///
    /// # Errors
    ///
    /// If the host is not running, or has not ended after `within`.
    pub fn wait_for_end(&mut self, within: Duration) -> Result<ExitStatus> {
        let begun = Instant::now();
        self.pid()?;
        loop {
            if let Some(status) = self.child.reap()? {
                return Ok(status);
            }
            ensure!(begun.elapsed() <= within, "host {} is still running after {within:?}", self.id);
            std::thread::sleep(INTERVAL);
        }
    }

    /// Pauses the process (SIGSTOP): its sockets stay open, but it does not answer. Returns when it
    /// has stopped: the signal takes effect when one of its threads is scheduled, and the other
    /// threads run until then.
    ///
    /// # Errors
    ///
    /// If the host is not running.
    pub fn pause(&mut self) -> Result<()> {
        self.signal(Signal::SIGSTOP)?;
        self.paused = true;
        let begun = Instant::now();
        while !self.has_stopped()? {
            ensure!(begun.elapsed() < PATIENCE, "host {} does not stop", self.id);
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Whether every thread of the process is stopped (proc(5): state T).
    fn has_stopped(&self) -> Result<bool> {
        for thread in fs::read_dir(format!("/proc/{}/task", self.pid()?)).context("listing a host's threads")? {
            let stat = fs::read_to_string(thread?.path().join("stat")).unwrap_or_default();
            let state = stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().next());
            // A thread without a state has just ended.
            if state.is_some_and(|state| state != "T") {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Resumes a paused process (SIGCONT).
    ///
    /// # Errors
    ///
    /// If the host is not running.
    pub fn resume(&mut self) -> Result<()> {
        self.signal(Signal::SIGCONT)?;
        self.paused = false;
        Ok(())
    }

    /// Reads the host's output so far. That of a running host may lack lines about what it has already answered,
    /// because a thread of its own writes them: expect those with [`HostProcess::until_logged`].
    ///
    /// # Errors
    ///
    /// If the file cannot be read.
    pub fn output(&self) -> Result<String> {
        let log = self.log_file();
        let bytes = fs::read(&log).with_context(|| format!("reading {}", log.display()))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Waits until the host's output has this text, and so all that was logged before it.
    ///
    /// # Errors
    ///
    /// If it takes too long.
    pub async fn until_logged(&self, text: &str) -> Result<()> {
        until(&format!("{text:?} in the output of host {}", self.id), PATIENCE, async || {
            self.output()?.contains(text).then_some(()).context("it is not there")
        })
        .await
    }

    /// The last `lines` lines of the host's output.
    pub fn tail(&self, lines: usize) -> String {
        let output = self.output().unwrap_or_else(|error| format!("{error:#}"));
        let all: Vec<&str> = output.lines().collect();
        all.iter().skip(all.len().saturating_sub(lines)).fold(String::new(), |text, line| text + "    " + line + "\n")
    }

    /// Prevents the running process from opening any more files and connections. Returns the limit to give to
    /// [`HostProcess::set_open_files`] later.
    ///
    /// # Errors
    ///
    /// If the host is not running, or the program `prlimit` (package util-linux) is missing.
    pub fn exhaust_open_files(&self) -> Result<u64> {
        let limits = fs::read_to_string(format!("/proc/{}/limits", self.pid()?))?;
        let limit = limits.lines().find_map(|line| line.strip_prefix("Max open files")?.split_whitespace().next());
        let mut open = BTreeSet::new();
        for file in fs::read_dir(format!("/proc/{}/fd", self.pid()?)).context("listing a host's files")? {
            open.insert(file?.file_name().to_string_lossy().parse::<u64>()?);
        }
        // A new descriptor gets the lowest free number, which must be below the limit.
        self.set_open_files((0..).find(|number| !open.contains(number)).unwrap_or_default())?;
        Ok(limit.context("no limit of open files")?.parse()?)
    }

    /// Sets how many files and connections the running process may have open.
    ///
    /// # Errors
    ///
    /// Like [`HostProcess::exhaust_open_files`].
    pub fn set_open_files(&self, max: u64) -> Result<()> {
        let process = format!("--pid={}", self.pid()?);
        let limit = format!("--nofile={max}:");
        let status = Command::new("prlimit").args([process, limit]).status().context("running prlimit")?;
        ensure!(status.success(), "prlimit: {status}");
        Ok(())
    }

    /// Sends a signal, without waiting for its effect.
    ///
    /// # Errors
    ///
    /// If the host is not running.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.pid()?;
        self.child.signal(signal).with_context(|| format!("sending {signal} to host {}", self.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_names_every_host() -> Result<()> {
        let hosts = vec![(1, Addresses::from_port(7400)), (2, Addresses::from_port(7410))];
        let settings = HostSettings {
            cluster: "c".to_owned(),
            id: 2,
            log: "memory".to_owned(),
            hosts,
            peer_listen: None,
            join: None,
            tables: "[raft]\ntick = \"10ms\"\n".to_owned(),
        };
        let toml = settings.to_toml(Path::new("/data"))?;
        for line in ["host_id = 2", "client_listen = \"127.0.0.1:7410\"", "peer = \"127.0.0.1:7401\"", "[raft]"] {
            assert!(toml.contains(line), "{line} is missing in\n{toml}");
        }
        let behind = HostSettings { peer_listen: Some(([127, 0, 0, 1], 99).into()), ..settings.clone() };
        let toml = behind.to_toml(Path::new("/data"))?;
        assert!(toml.contains("peer_listen = \"127.0.0.1:99\"\n"), "{toml}");
        assert!(toml.contains("peer_address = \"127.0.0.1:7411\"\n"), "{toml}");
        assert!(HostSettings { id: 3, ..settings }.to_toml(Path::new("/data")).is_err());
        Ok(())
    }
}
