//! PostgreSQL, for the comparison: a primary and its standbys on loopback, in a temporary folder, and the programs that
//! call them. A commit waits until the primary and one standby have synced it, like a write to three hosts of
//! Telegraft.

use std::{
    env,
    fs::{self, File, Permissions},
    io,
    os::unix::{
        fs::{MetadataExt as _, PermissionsExt as _, chown},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use telegraft_cli_base::{
    failure::Failure,
    local::{free_ports, tail},
};
use tempfile::TempDir;

use crate::{cluster::Site, processes::Usage, workload::unique_name};

/// The user and the group `nobody`, as which PostgreSQL runs if the benchmark runs as root, which PostgreSQL refuses.
const NOBODY: u32 = 65_534;
/// Pause between two looks at a process or a server.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time limit for a server to start, or for a standby to catch up.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// The settings of all servers. `fsync` and `synchronous_commit` are on by default.
const SETTINGS: [&str; 7] = [
    "listen_addresses=127.0.0.1",
    "unix_socket_directories=",
    "synchronous_standby_names=ANY 1 (*)",
    // The default number of accounts fits into memory, and no checkpoint interrupts a short run.
    "shared_buffers=512MB",
    "max_wal_size=4GB",
    "wal_keep_size=1GB",
    "jit=off",
];
/// Number of connections besides those of the load.
const SPARE_CONNECTIONS: u32 = 10;

/// The folder with PostgreSQL's programs; empty to search the PATH.
#[derive(Clone)]
pub struct Programs(PathBuf);

impl Programs {
    /// The programs in a folder, or on the PATH.
    pub fn in_folder(folder: Option<&Path>) -> Result<Self, Failure> {
        let folder = folder.map(std::path::absolute).transpose().map_err(anyhow::Error::from)?;
        Ok(Self(folder.unwrap_or_default()))
    }

    /// The server's version.
    pub fn version(&self) -> Result<String, Failure> {
        let unusable = |why: String| {
            Failure::usage(format!(
                "cannot use {}: {why}\n  what to do: install PostgreSQL, and name the folder of its programs with --postgres DIR",
                self.0.join("postgres").display()
            ))
        };
        let output = self.command("postgres").arg("--version").output().map_err(|error| unusable(error.to_string()))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text.trim().strip_prefix("postgres (PostgreSQL) ").map(str::to_owned);
        let complaint = String::from_utf8_lossy(&output.stderr);
        version.ok_or_else(|| unusable(format!("it does not print a version of PostgreSQL\n  | {}", complaint.trim())))
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.0.join(program));
        // These variables are settings, and can name another server.
        for (variable, _) in env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("PG")) {
            command.env_remove(variable);
        }
        command.env("LC_ALL", "C").stdin(Stdio::null());
        command
    }
}

/// A running program of PostgreSQL. Dropping it ends the program and its children, and waits for its exit.
pub struct Process {
    program: &'static str,
    child: Child,
    /// The file with its output.
    log: PathBuf,
}

impl Process {
    /// Whether it has ended with success. Fails if it has ended without.
    pub fn has_ended(&mut self) -> Result<bool, Failure> {
        match self.child.try_wait().map_err(anyhow::Error::from)? {
            Some(status) if !status.success() => Err(Failure::refused(format!(
                "{} failed ({status}); its output ends:\n  | {}",
                self.program,
                tail(&self.log).join("\n  | ")
            ))),
            status => Ok(status.is_some()),
        }
    }

    /// Waits for its end, and returns its output.
    pub async fn output(mut self) -> Result<String, Failure> {
        while !self.has_ended()? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(fs::read_to_string(&self.log).map_err(anyhow::Error::from)?)
    }

    /// Sends a signal to its process group, unless it has ended.
    pub fn signal(&mut self, signal: Signal) {
        if let Ok(None) = self.child.try_wait() {
            // It may have ended meanwhile.
            let _ = killpg(Pid::from_raw(self.child.id().cast_signed()), signal);
        }
    }

    /// What it and its children have used.
    pub fn usage(&self) -> Option<Usage> {
        Usage::of_family(self.child.id())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // SIGQUIT stops a server without a checkpoint. SIGKILL would leave its shared memory behind.
        self.signal(if self.program == "postgres" { Signal::SIGQUIT } else { Signal::SIGTERM });
        let _ = self.child.wait();
    }
}

/// A primary and its standbys. Dropping it stops them, and removes their data.
pub struct Postgres {
    programs: Programs,
    /// The primary's port.
    port: u16,
    /// Keeps this computer's other users out.
    password: String,
    /// The user and the group as which the programs run; `None` for those of the benchmark.
    user: Option<u32>,
    /// The primary comes first.
    servers: Vec<Process>,
    // Dropped after the servers.
    folder: TempDir,
}

impl Postgres {
    /// Starts so many servers, and waits until the standbys follow the primary.
    pub async fn start(site: &Site, programs: &Programs, size: usize, clients_max: u32) -> Result<Self, Failure> {
        let ports: Vec<u16> = free_ports(size)?.iter().map(|ports| ports.client).collect();
        let folder = site.folder()?;
        let user = make_private(folder.path()).map_err(|error| {
            Failure::refused(format!("cannot prepare {} for PostgreSQL: {error}", folder.path().display()))
        })?;
        let mut this = Self {
            programs: programs.clone(),
            port: ports[0],
            password: unique_name(),
            user,
            servers: Vec::new(),
            folder,
        };
        this.write("password", &this.password)?;
        for (number, port) in ports.into_iter().enumerate() {
            let data = format!("host-{}", number + 1);
            let (program, options) = if number == 0 {
                // With SCRAM, hundreds of clients would take seconds longer to connect.
                ("initdb", &["--username=postgres", "--auth=md5", "--pwfile=password", "--no-locale"][..])
            } else {
                ("pg_basebackup", &["--write-recovery-conf", "--checkpoint=fast"][..])
            };
            // `--no-sync` concerns only the thousand files of the empty database, and saves seconds in each turn.
            this.spawn(program, program, &[options, &["--no-sync", "-D", &data]].concat())?.output().await?;
            let own = [format!("port={port}"), format!("max_connections={}", clients_max + SPARE_CONNECTIONS)];
            let settings = SETTINGS.into_iter().chain(own.iter().map(String::as_str));
            let arguments: Vec<&str> = ["-D", &data].into_iter().chain(settings.flat_map(|one| ["-c", one])).collect();
            this.servers.push(this.spawn("postgres", &data, &arguments)?);
            this.until_replayed().await?;
        }
        Ok(this)
    }

    /// Waits until the primary answers, and each standby can confirm commits and has replayed all that is synced so
    /// far.
    pub async fn until_replayed(&mut self) -> Result<(), Failure> {
        const READY: &str = "SELECT count(*) FROM pg_stat_replication \
                             WHERE sync_state = 'quorum' AND replay_lsn >= pg_current_wal_flush_lsn()";
        let started_at = Instant::now();
        let standbys = (self.servers.len() - 1).to_string();
        loop {
            self.check()?;
            match self.psql(&["--command", READY]).await {
                Ok(ready) if ready.trim() == standbys => return Ok(()),
                _ if started_at.elapsed() < READY_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
                answer => {
                    return Err(Failure::refused(format!(
                        "only {} of {standbys} standbys of PostgreSQL caught up within {} s",
                        answer?.trim(),
                        READY_TIMEOUT.as_secs()
                    )));
                }
            }
        }
    }

    /// Fails if a server has exited by itself.
    pub fn check(&mut self) -> Result<(), Failure> {
        for server in &mut self.servers {
            if server.has_ended()? {
                return Err(Failure::refused("a server of PostgreSQL was stopped"));
            }
        }
        Ok(())
    }

    /// What each server has used since its start.
    pub fn usage(&self) -> Vec<Option<Usage>> {
        self.servers.iter().map(Process::usage).collect()
    }

    /// The folder in which the programs run.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Writes a file for the programs.
    pub fn write(&self, name: &str, text: &str) -> Result<(), Failure> {
        let file = self.folder().join(name);
        fs::write(&file, text)
            .and_then(|()| chown(&file, self.user, self.user))
            .map_err(|error| Failure::refused(format!("cannot write {}: {error}", file.display())))
    }

    /// Runs psql on the primary. Returns the rows, with `|` between the columns.
    pub async fn psql(&self, arguments: &[&str]) -> Result<String, Failure> {
        let options = ["--no-psqlrc", "--quiet", "--no-align", "--tuples-only", "--set=ON_ERROR_STOP=1"];
        self.spawn("psql", "psql", &[&options[..], arguments].concat())?.output().await
    }

    /// Starts a program, whose output goes to `NAME.log`. If it is a client, it connects to the primary.
    pub fn spawn(&self, program: &'static str, name: &str, arguments: &[&str]) -> Result<Process, Failure> {
        let mut command = self.programs.command(program);
        let log = self.folder().join(format!("{name}.log"));
        // In a process group of its own, it does not get Ctrl-C, and can be ended together with its children.
        command.args(arguments).current_dir(self.folder()).process_group(0);
        command.env("PGHOST", "127.0.0.1").env("PGPORT", self.port.to_string());
        command.env("PGUSER", "postgres").env("PGPASSWORD", &self.password);
        command.env("PGSSLMODE", "disable").env("PGGSSENCMODE", "disable");
        if let Some(user) = self.user {
            command.uid(user).gid(user).env("HOME", self.folder());
        }
        let child = File::create(&log).and_then(|log| command.stdout(log.try_clone()?).stderr(log).spawn());
        let child = child.map_err(|error| {
            let advice = if self.user.is_some() && error.kind() == io::ErrorKind::PermissionDenied {
                "\n  what to do: PostgreSQL runs as nobody instead of root, so name folders that every user can enter with \
                 --data and --postgres"
            } else {
                ""
            };
            Failure::refused(format!("cannot start {}: {error}{advice}", self.programs.0.join(program).display()))
        })?;
        Ok(Process { program, child, log })
    }
}

/// Leaves a new folder to the user as which PostgreSQL runs. Returns that user, unless it is the benchmark's.
fn make_private(folder: &Path) -> io::Result<Option<u32>> {
    let user = (fs::metadata(folder)?.uid() == 0).then_some(NOBODY);
    fs::set_permissions(folder, Permissions::from_mode(0o700))?;
    chown(folder, user, user).map(|()| user)
}
