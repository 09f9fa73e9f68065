//! The hosts' processes, settings and disks. A host is known by its number, which is the last part of its address.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    env,
    fs::{self, File},
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    rc::Rc,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use telegraft_disk::{DATA_VARIABLE, Disk, Loss};
use telegraft_lockstep::{ADDRESS_VARIABLE, CLOCK_VARIABLE};

use super::{
    stage::Stage,
    wires::{Wires, announced, listening},
};
use crate::plan::Plan;

/// The folder of compiled modules, in a data folder and in the campaign's.
pub const COMPILED: &str = "modules";
/// The token of the operator and of most calls.
pub const ADMIN_TOKEN: &str = "the-admin-token-of-a-simulated-world";
/// The time within which a revocation must take effect on all hosts.
pub const REVOCATION_TIME: Duration = Duration::from_secs(3);
/// Number of entries for which machines remember a session.
pub const SESSION_ENTRIES: u64 = 48;

#[derive(Default)]
struct Host {
    process: Option<Child>,
    /// Whether it was told to end, or may do so because it is no member.
    may_end: bool,
    engine: u32,
}

pub struct Hosts {
    stage: Rc<Stage>,
    pub wires: Rc<Wires>,
    program: PathBuf,
    settings: Vec<(&'static str, String)>,
    /// Number of entries after which hosts let a write expire.
    expiry_entries: u64,
    all: RefCell<BTreeMap<u8, Host>>,
    /// The hosts that belong to the cluster, as far as the operator knows.
    pub members: RefCell<Vec<u8>>,
    /// The engine with which hosts are added.
    pub engine: Cell<u32>,
}

/// The address at which clients call a host.
pub fn address(host: u8) -> String {
    format!("127.0.0.{host}:7400")
}

fn data(host: u8) -> PathBuf {
    format!("host-{host}/data").into()
}

fn conditions_file(host: u8) -> String {
    format!("host-{host}/conditions.toml")
}

/// Settings under which a world of seconds has snapshots, slow transfers, closed machines and compared replicas.
fn settings(stage: &Stage) -> Vec<(&'static str, String)> {
    let one_of = |values: &[&'static str]| stage.pick(values).to_owned();
    vec![
        ("TELEGRAFT_ACCESS_REQUIRED", one_of(&["true", "true", "false"])),
        ("TELEGRAFT_ACCESS_ADMIN_TOKEN_FILE", "admin.token".to_owned()),
        ("TELEGRAFT_ACCESS_REVOCATION_TIME", format!("{}ms", REVOCATION_TIME.as_millis())),
        // Most turns of a world are ticks.
        ("TELEGRAFT_RAFT_TICK", one_of(&["10ms", "25ms", "25ms", "25ms"])),
        ("TELEGRAFT_RAFT_READ", one_of(&["read-index", "lease"])),
        ("TELEGRAFT_SNAPSHOTS_ENTRIES", one_of(&["30", "100", "100000"])),
        ("TELEGRAFT_SNAPSHOTS_SEND_RATE_MAX", one_of(&["1MiB", "100MiB"])),
        ("TELEGRAFT_MACHINE_MOVE_RATE_MAX", one_of(&["256KiB", "8MiB"])),
        ("TELEGRAFT_MACHINE_DIGEST_INTERVAL", one_of(&["1s", "10s"])),
        ("TELEGRAFT_MACHINE_OPEN_MAX", one_of(&["3", "1000", "1000"])),
    ]
}

/// Copies a folder. No other process runs meanwhile, so the copy is like the snapshot of a disk.
fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            copy(&from, &to)?;
        } else {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

impl Hosts {
    /// Starts the first hosts, which belong to no cluster yet.
    pub async fn start(stage: &Rc<Stage>, plan: &Plan) -> Result<Rc<Self>> {
        fs::write("admin.token", ADMIN_TOKEN)?;
        let (wires, settings, size) = (Wires::new(stage), settings(stage), plan.hosts.unwrap_or(stage.pick(&[3, 5])));
        let (program, expiry_entries) = (plan.program()?, if plan.no_expiry { 1 << 20 } else { SESSION_ENTRIES / 2 });
        stage.note(format_args!("{size} hosts with {settings:?}"));
        let (all, members, engine) = Default::default();
        let hosts =
            Rc::new(Self { stage: stage.clone(), wires, program, settings, expiry_entries, all, members, engine });
        for _ in 0..size {
            let host = hosts.add().await?;
            hosts.members.borrow_mut().push(host);
            hosts.run(host)?;
        }
        stage.spawn(hosts.clone().watch());
        Ok(hosts)
    }

    pub fn requires_access(&self) -> bool {
        self.settings.contains(&("TELEGRAFT_ACCESS_REQUIRED", "true".to_owned()))
    }

    pub fn members(&self) -> Vec<u8> {
        self.members.borrow().clone()
    }

    /// Adds a computer with an empty disk.
    pub async fn add(&self) -> Result<u8> {
        let host = u8::try_from(self.all.borrow().len() + 1)?;
        self.all.borrow_mut().insert(host, Host { engine: self.engine.get(), ..Host::default() });
        self.wipe(host)?;
        fs::write(conditions_file(host), self.conditions())?;
        self.wires.lay(host).await?;
        Ok(host)
    }

    /// Draws a host's thresholds, which no world would reach otherwise (host/server/base/src/process/simulated.rs).
    fn conditions(&self) -> String {
        let conditions = [
            format!("session_entries = {SESSION_ENTRIES}"),
            format!("expiry_entries = {}", self.expiry_entries),
            format!("nodes_per_stretch = {}", self.stage.pick(&[2, 100, 100, 100, 100, 100])),
            format!("checkpoint_bytes = {}", self.stage.pick(&[100_000, 1_000_000, 100_000_000])),
            format!("fresh_instances = {}", self.stage.one_in(3)),
        ];
        self.stage.note(format_args!("a new host has {conditions:?}"));
        conditions.join("\n")
    }

    /// Gives a host that does not run a new disk.
    pub fn wipe(&self, host: u8) -> Result<()> {
        if data(host).exists() {
            fs::remove_dir_all(data(host))?;
        }
        Ok(fs::create_dir_all(data(host))?)
    }

    /// Gives all hosts the campaign's compiled modules, because compiling takes more real time than the rest of a world. A host
    /// removes those that it does not need yet when it starts.
    pub fn supply_modules(&self) -> Result<()> {
        for file in fs::read_dir(Path::new("..").join(COMPILED)).into_iter().flatten() {
            let file = file?;
            for cache in self.all.borrow().keys().map(|host| data(*host).join(COMPILED)) {
                if cache.exists() && !cache.join(file.file_name()).exists() {
                    fs::copy(file.path(), cache.join(file.file_name()))?;
                }
            }
        }
        Ok(())
    }

    /// Starts a copy of a host's disk on another computer.
    pub async fn run_copy_of(&self, host: u8) -> Result<u8> {
        let other = self.add().await?;
        copy(&data(host), &data(other))?;
        self.run(other)?;
        Ok(other)
    }

    fn with<T>(&self, host: u8, work: impl FnOnce(&mut Host) -> T) -> T {
        work(self.all.borrow_mut().entry(host).or_default())
    }

    /// Starts a host's process, unless it runs.
    pub fn run(&self, host: u8) -> Result<()> {
        if self.with(host, |host| host.process.is_some()) {
            return Ok(());
        }
        let output = File::options().create(true).append(true).open(format!("host-{host}/host.log"))?;
        let others: Vec<String> = self.members().into_iter().filter(|other| *other != host).map(announced).collect();
        let mut command = Command::new(&self.program);
        command.arg("serve").arg("--data-dir").arg(data(host)).args(["--join", &others.join(",")]);
        command.args(["--client-listen", &address(host), "--http-listen", &format!("127.0.0.{host}:7402")]);
        command.args(["--peer-listen", &listening(host), "--peer-address", &announced(host)]);
        if let engine @ 1.. = self.with(host, |host| host.engine) {
            command.args(["--test-engine", &format!("version {engine}")]);
        }
        let libraries = env::join_paths([
            env::var("LD_PRELOAD")?.into(),
            telegraft_tests::built::find("examples/libdisk_preload.so")?,
        ])?;
        command.envs(self.settings.iter().cloned()).env("LD_PRELOAD", libraries).env(DATA_VARIABLE, data(host));
        command.env("TELEGRAFT_TEST_CONDITIONS", conditions_file(host));
        let ahead_ms = if self.stage.one_in(4) { self.stage.draw(|rng| rng.i64(-2_000..2_000)) } else { 0 };
        command.env(ADDRESS_VARIABLE, format!("127.0.0.{host}")).env(CLOCK_VARIABLE, ahead_ms.to_string());
        self.stage.note(format_args!("host {host} starts, with its clock {ahead_ms} ms ahead"));
        let process = command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn()?;
        self.with(host, |host| (host.process, host.may_end) = (Some(process), false));
        Ok(())
    }

    /// Sends a signal to a host, if it runs.
    pub fn signal(&self, host: u8, signal: Signal) -> Result<()> {
        let Some(pid) = self.with(host, |host| host.process.as_ref().map(Child::id)) else { return Ok(()) };
        Ok(kill(Pid::from_raw(pid.cast_signed()), signal)?)
    }

    /// Kills a host, if it runs.
    pub fn kill(&self, host: u8) -> Result<()> {
        self.stage.note(format_args!("host {host} is killed"));
        if let Some(mut process) = self.with(host, |host| host.process.take()) {
            process.kill().and_then(|()| process.wait())?;
        }
        Ok(())
    }

    /// Kills a host, and drops what it has not synced.
    pub fn cut_power(&self, host: u8) -> Result<()> {
        self.kill(host)?;
        let (disk, loss) = (Disk::of(&data(host))?, self.stage.pick(&[Loss::All, Loss::Part, Loss::Sectors]));
        Ok(self.stage.draw(|rng| disk.lose_power(loss, rng))?)
    }

    pub fn allow_to_end(&self, host: u8) {
        self.with(host, |host| host.may_end = true);
    }

    /// Stops a host as its operator does, and starts it with the newest engine.
    pub async fn restart(&self, host: u8) -> Result<()> {
        self.stage.note(format_args!("host {host} is told to stop"));
        self.allow_to_end(host);
        self.signal(host, Signal::SIGTERM)?;
        let has_ended = async || self.with(host, |host| host.process.is_none()).then_some(()).context("it runs");
        self.stage.until("a host does not stop", has_ended).await?;
        self.run_upgraded(host)
    }

    /// Starts a host with the newest engine.
    pub fn run_upgraded(&self, host: u8) -> Result<()> {
        self.with(host, |host| host.engine = self.engine.get());
        self.run(host)
    }

    /// Notices hosts that end by themselves.
    async fn watch(self: Rc<Self>) -> Result<()> {
        loop {
            self.stage.pause(100..200).await;
            self.supply_modules()?;
            for (number, host) in self.all.borrow_mut().iter_mut() {
                if let Some(status) = host.process.as_mut().map(Child::try_wait).transpose()?.flatten() {
                    let output = fs::read_to_string(format!("host-{number}/host.log"))?;
                    let last = output.lines().last().unwrap_or_default();
                    let has_crashed = status.signal().is_some_and(|signal| signal != Signal::SIGTERM as i32);
                    ensure!(host.may_end && !has_crashed, "host {number} has ended by itself ({status}): {last}");
                    host.process = None;
                }
            }
        }
    }

    /// Fails if a host has panicked at any time, or has not understood its conditions.
    pub fn check_output(&self) -> Result<()> {
        for host in self.all.borrow().keys() {
            let output = fs::read_to_string(format!("host-{host}/host.log"))?;
            if let Some(line) =
                output.lines().find(|line| line.contains("panicked at") || line.contains("nothing is simulated"))
            {
                bail!("host {host} has logged: {line}");
            }
        }
        Ok(())
    }
}
