//! The hosts' processes, settings and disks. A host is known by its number, which is the last part of its address.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    env, fs,
    mem::ManuallyDrop,
    os::unix::{fs::symlink, process::ExitStatusExt as _},
    path::{Path, PathBuf},
    process::Command,
    rc::Rc,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use nix::sys::signal::Signal;
use telegraft_disk::{Call, DATA_VARIABLE, Disk, Loss};
use telegraft_lockstep::{ADDRESS_VARIABLE, CLOCK_VARIABLE};
use telegraft_process::{Process, log_to};

use super::{
    backups::{BUCKET_VARIABLES, Backups},
    script::Script,
    stage::Stage,
    wires::{Wires, announced, listening},
};
use crate::plan::{Operation, Plan};

/// The folder of compiled modules, in a data folder and in the campaign's.
pub const COMPILED: &str = "modules";
/// The folder of users' files, in the worlds that have it. Each data folder has a link to it, in place of a bucket.
pub const FILES: &str = "files";
/// The token of the operator and of most calls.
pub const ADMIN_TOKEN: &str = "the-admin-token-of-a-simulated-world";
/// The file with the newest join token, in the worlds that have managed certificates.
pub const JOIN_TOKEN_FILE: &str = "join.token";
/// The lifetimes of managed certificates from which a world draws. A certificate is backdated by a tenth of its lifetime,
/// which must cover [`SKEW`].
const CERTIFICATE_LIFETIMES: [Duration; 2] = [Duration::from_secs(40), Duration::from_secs(50)];
/// The time within which a revocation must take effect on all hosts.
pub const REVOCATION_TIME: Duration = Duration::from_secs(3);
/// By how much a host's wall clock may be wrong.
pub const CLOCK_ERROR_MS: i64 = 2_000;
/// By how much two hosts' clocks may differ.
pub const SKEW: Duration = Duration::from_millis(2 * CLOCK_ERROR_MS.unsigned_abs());
/// `heal.after` in the worlds that [heal soon](Script::heals_soon).
pub const HEAL_AFTER: Duration = Duration::from_secs(5);
/// The cluster's public name, its CA's address, and `tls.acme.retry_time`, in the worlds that order certificates.
pub const DOMAIN: &str = "shop.test";
pub const CA_ADDRESS: &str = "127.0.2.9:8000";
pub const RETRY_TIME: Duration = Duration::from_secs(3);
/// The free space of a host that is filling: between `disk.free_min` and `disk.free_alarm`.
const FILLING_FREE_BYTES: u64 = 700 << 20;
/// Number of entries for which machines remember a session.
pub const SESSION_ENTRIES: u64 = 48;
/// What no host may log, and what it may log only after the world has damaged a file.
const NEVER_LOGGED: [&str; 3] = ["panicked at", "nothing is simulated", "has changed unseen"];
const DAMAGE_LOGGED: [&str; 3] = [" is damaged", " were damaged", " arrived damaged"];
/// What a host may log only after the world has damaged an index.
const INDEX_DAMAGE_LOGGED: &str = "from their tables";

#[derive(Default)]
struct Host {
    /// It ends with the world's process. To kill it before that would add turns to the world.
    process: ManuallyDrop<Process>,
    /// Whether it was told to end, or may do so because it is no member.
    may_end: bool,
    engine: u32,
    /// The text of its test conditions.
    conditions: String,
    /// A further line of them, which breaks one of its controllers.
    controller_fault: String,
    /// Further lines of them, which make some of its calls fail.
    failpoint: String,
    /// Whether it is a cluster of its own, which joins nobody and writes no backups.
    is_apart: bool,
    is_filling: bool,
    /// How much longer each sync takes, also between faults.
    sync_delay: Duration,
}

pub struct Hosts {
    stage: Rc<Stage>,
    pub wires: Rc<Wires>,
    program: PathBuf,
    settings: Vec<(&'static str, String)>,
    /// Number of entries after which hosts let a write expire.
    expiry_entries: u64,
    /// Whether the hosts' disks can stall, and lose what was not synced.
    simulates_disks: bool,
    /// The intervals of the check of stored states from which a host draws; none for a program without it.
    check_intervals_ms: &'static [u64],
    /// Whether the program's `status` lists conditions.
    has_conditions: bool,
    has_damage: Cell<bool>,
    has_damaged_index: Cell<bool>,
    /// Number of zones; 0 if the hosts have none.
    zones: u8,
    /// See [`Script::replicas`].
    replicas: &'static [u8],
    /// See [`Script::used_memory_gib`].
    used_memory_gib: &'static [u64],
    pub backups: Option<Backups>,
    /// `tls.certificate_lifetime`, if the cluster has managed certificates.
    pub certificate_lifetime: Option<Duration>,
    all: RefCell<BTreeMap<u8, Host>>,
    /// The hosts that belong to the cluster, as far as the operator knows.
    pub members: RefCell<Vec<u8>>,
    /// The engine with which hosts are added.
    pub engine: Cell<u32>,
    /// After a loss of the cluster, the host that begins the next one, and so joins nobody.
    pub founder: Cell<Option<u8>>,
    /// The end of the last fault that may have delayed a host's timers; the maximum while it lasts.
    pub delayed_until: Cell<Duration>,
}

/// The address at which clients call a host.
pub fn address(host: u8) -> String {
    format!("127.0.0.{host}:7400")
}

/// The address of a host's health checks.
pub fn http_address(host: u8) -> String {
    format!("127.0.0.{host}:7402")
}

/// A host's data folder.
pub fn data(host: u8) -> PathBuf {
    format!("host-{host}/data").into()
}

/// All that a host has logged.
pub fn output(host: u8) -> Result<String> {
    Ok(fs::read_to_string(log_file(host))?)
}

/// The disk of a host, in a world that [simulates](Script::simulates_disks) it.
pub fn disk(host: u8) -> Result<Disk> {
    Ok(Disk::of(&data(host))?)
}

fn log_file(host: u8) -> PathBuf {
    format!("host-{host}/host.log").into()
}

fn conditions_file(host: u8) -> String {
    format!("host-{host}/conditions.toml")
}

/// Settings under which a world of seconds has snapshots, slow transfers, closed machines and compared replicas.
fn settings(stage: &Stage) -> Vec<(&'static str, String)> {
    let one_of = |values: &[&'static str]| stage.pick(values).to_owned();
    // Most turns of a world are ticks and heartbeats.
    let paces = [(10, 50), (25, 50), (25, 50), (50, 100), (50, 100), (50, 100)];
    let (tick_ms, heartbeat_ms) = stage.pick(&paces);
    vec![
        ("TELEGRAFT_ACCESS_REQUIRED", one_of(&["true", "true", "false"])),
        ("TELEGRAFT_ACCESS_ADMIN_TOKEN_FILE", "admin.token".to_owned()),
        ("TELEGRAFT_ACCESS_REVOCATION_TIME", format!("{}ms", REVOCATION_TIME.as_millis())),
        ("TELEGRAFT_MEMORY_MAX", "8GiB".to_owned()),
        ("TELEGRAFT_RAFT_TICK", format!("{tick_ms}ms")),
        ("TELEGRAFT_RAFT_HEARTBEAT", format!("{heartbeat_ms}ms")),
        ("TELEGRAFT_RAFT_ELECTION_MIN", format!("{}ms", 3 * heartbeat_ms)),
        ("TELEGRAFT_RAFT_ELECTION_MAX", format!("{}ms", 6 * heartbeat_ms)),
        ("TELEGRAFT_RAFT_READ", one_of(&["read-index", "lease"])),
        ("TELEGRAFT_SNAPSHOTS_ENTRIES", one_of(&["30", "100", "100000"])),
        ("TELEGRAFT_SNAPSHOTS_SEND_RATE_MAX", one_of(&["1MiB", "100MiB"])),
        ("TELEGRAFT_MACHINE_MOVE_RATE_MAX", one_of(&["256KiB", "8MiB"])),
        ("TELEGRAFT_MACHINE_DIGEST_INTERVAL", one_of(&["1s", "10s"])),
        ("TELEGRAFT_MACHINE_OPEN_MAX", one_of(&["3", "1000", "1000"])),
    ]
}

/// Settings with which hosts order certificates. Their clients stay without TLS.
fn acme_settings() -> Result<[(&'static str, String); 6]> {
    let own = rcgen::generate_simple_self_signed(["host.test".to_owned()])?;
    fs::write("host.pem", own.cert.pem() + &own.signing_key.serialize_pem())?;
    Ok([
        ("TELEGRAFT_TLS_CLIENT_CERT", "host.pem".to_owned()),
        ("TELEGRAFT_TLS_CLIENT_KEY", "host.pem".to_owned()),
        ("TELEGRAFT_TLS_CLIENT_PLAINTEXT", "accept".to_owned()),
        ("TELEGRAFT_TLS_ACME_URL", format!("http://{CA_ADDRESS}/directory")),
        ("TELEGRAFT_TLS_ACME_DOMAINS", DOMAIN.to_owned()),
        ("TELEGRAFT_TLS_ACME_RETRY_TIME", format!("{}s", RETRY_TIME.as_secs())),
    ])
}

/// Copies a folder. No other process runs meanwhile, so the copy is like the snapshot of a disk.
fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let from = entry.path();
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&from, &to)?;
        } else if !from.is_symlink() {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

impl Hosts {
    /// Starts the first hosts, which belong to no cluster yet. With managed certificates, all but one wait for a join
    /// token, and do not run yet.
    pub async fn start(stage: &Rc<Stage>, plan: &Plan, script: &Script) -> Result<Rc<Self>> {
        fs::write("admin.token", ADMIN_TOKEN)?;
        let wires = Wires::new(stage);
        let mut settings = settings(stage);
        let size = script.hosts;
        let certificate_lifetime = script.is_managed.then(|| stage.pick(&CERTIFICATE_LIFETIMES));
        if let Some(lifetime) = certificate_lifetime {
            settings.push(("TELEGRAFT_TLS_CERTIFICATE_LIFETIME", format!("{}s", lifetime.as_secs())));
            // Such a host refuses to be open.
            settings.retain(|(name, _)| *name != "TELEGRAFT_ACCESS_REQUIRED");
            settings.push(("TELEGRAFT_ACCESS_REQUIRED", "true".to_owned()));
            // Only the hosts use TLS, and not the clients or the operator.
            settings.push(("TELEGRAFT_TLS_CLIENT_PLAINTEXT", "accept".to_owned()));
        } else if !plan.no_calls {
            fs::write("secrets.key", "ab".repeat(32))?;
            settings.push(("TELEGRAFT_SECRETS_KEY_FILE", "secrets.key".to_owned()));
        }
        if !plan.no_healing {
            settings.push(("TELEGRAFT_WEB_TRUSTED_PROXIES", "127.0.0.0/8".to_owned()));
        }
        if script.plays(Operation::Certify) {
            settings.extend(acme_settings()?);
        }
        if script.episodes.iter().any(|(operation, _)| operation.has_users()) {
            fs::create_dir(FILES)?;
        }
        if script.plays(Operation::RollingRestart) {
            // On loopback addresses, hosts expect no load balancer.
            settings.push(("TELEGRAFT_SHUTDOWN_DELAY", "1s".to_owned()));
            settings.push(("TELEGRAFT_SHUTDOWN_GRACE", "10s".to_owned()));
        }
        if script.heals_soon() {
            settings.push(("TELEGRAFT_HEAL_AFTER", format!("{}s", HEAL_AFTER.as_secs())));
        }
        let simulates_disks = script.simulates_disks();
        let backups = Backups::draw(stage, plan, script).await?;
        if backups.is_some() {
            settings.extend(Backups::settings(stage, script));
        }
        let program = plan.program()?;
        let expiry_entries = if plan.no_expiry { 1 << 20 } else { SESSION_ENTRIES / 2 };
        let zones = stage.pick(script.zones());
        stage.note(format_args!("{size} hosts in {zones} zones with {settings:?}"));
        let stage = stage.clone();
        let (all, members, engine, founder) = Default::default();
        let hosts = Rc::new(Self {
            stage,
            wires,
            program,
            settings,
            expiry_entries,
            simulates_disks,
            check_intervals_ms: match script.plays(Operation::DamageChunk) {
                _ if plan.no_healing => &[],
                true => &[3_000],
                false => &[5_000, 15_000, 30_000],
            },
            has_conditions: !plan.no_deferrals,
            has_damage: Cell::new(false),
            has_damaged_index: Cell::new(false),
            zones,
            replicas: script.replicas(),
            used_memory_gib: script.used_memory_gib(),
            backups,
            certificate_lifetime,
            all,
            members,
            engine,
            founder,
            delayed_until: Cell::default(),
        });
        hosts.begin_new_backups()?;
        for _ in 0..size {
            let host = hosts.add().await?;
            hosts.members.borrow_mut().push(host);
            if host == 1 || !script.is_managed {
                hosts.run(host)?;
            }
        }
        hosts.stage.spawn(hosts.clone().watch());
        Ok(hosts)
    }

    /// See [`Script::is_managed`].
    pub fn is_managed(&self) -> bool {
        self.certificate_lifetime.is_some()
    }

    pub fn requires_access(&self) -> bool {
        self.settings.contains(&("TELEGRAFT_ACCESS_REQUIRED", "true".to_owned()))
    }

    /// Whether the program is of feature level 12, which knows proxies and the overlaps of secrets.
    pub fn knows_proxies(&self) -> bool {
        self.settings.iter().any(|(name, _)| *name == "TELEGRAFT_WEB_TRUSTED_PROXIES")
    }

    /// See [`Script::heals_soon`].
    pub fn heals_soon(&self) -> bool {
        self.settings.iter().any(|(name, _)| *name == "TELEGRAFT_HEAL_AFTER")
    }

    /// A host's zone, if the world has any.
    pub fn zone(&self, host: u8) -> Option<u8> {
        host.checked_rem(self.zones)
    }

    /// Draws the flag for the number of a new machine's replicas.
    pub fn draw_replicas(&self) -> String {
        match self.replicas {
            [_] => String::new(),
            some => format!(" --replicas {}", self.stage.pick(some)),
        }
    }

    pub fn members(&self) -> Vec<u8> {
        self.members.borrow().clone()
    }

    /// The location of the scheduled backups, if the world has them.
    pub fn backups(&self) -> Option<String> {
        self.backups.as_ref().map(Backups::location)
    }

    /// Gives the hosts that start from now on an empty location for them.
    pub fn begin_new_backups(&self) -> Result<()> {
        self.backups.as_ref().map_or(Ok(()), Backups::begin_new)
    }

    /// Adds a computer with an empty disk.
    pub async fn add(&self) -> Result<u8> {
        let host = u8::try_from(self.all.borrow().len() + 1)?;
        self.all
            .borrow_mut()
            .insert(host, Host { engine: self.engine.get(), conditions: self.conditions(), ..Host::default() });
        self.wipe(host)?;
        self.set_full(host, false)?;
        self.wires.lay(host).await?;
        Ok(host)
    }

    /// Draws a host's thresholds, which no world would reach otherwise (host/server/base/src/process/simulated.rs).
    fn conditions(&self) -> String {
        let mut conditions = vec![
            format!("session_entries = {SESSION_ENTRIES}"),
            format!("expiry_entries = {}", self.expiry_entries),
            format!("nodes_per_stretch = {}", self.stage.pick(&[2, 100, 100, 100, 100, 100])),
            format!("checkpoint_bytes = {}", self.stage.pick(&[100_000, 1_000_000, 100_000_000])),
            format!("fresh_instances = {}", self.stage.one_in(3)),
            format!("used_bytes = {}", self.stage.pick(self.used_memory_gib) << 30),
        ];
        if !self.check_intervals_ms.is_empty() {
            conditions.push(format!("check_interval_ms = {}", self.stage.pick(self.check_intervals_ms)));
            // The same programs have a slow lane. Live reads move there after their run, or are canceled for it.
            // Under a load, they also pause.
            let (stall_ms, load) = self.stage.pick(&[(0, 0), (0, 8), (30, 50), (110, 0)]);
            conditions.extend([format!("live_stall_ms = {stall_ms}"), format!("live_load = {load}")]);
        }
        self.stage.note(format_args!("a new host has {conditions:?}"));
        conditions.join("\n")
    }

    /// Says whether a host finds its disk full.
    pub fn set_full(&self, host: u8, is_full: bool) -> Result<()> {
        let free =
            if is_full { Some(0) } else { self.with(host, |host| host.is_filling).then_some(FILLING_FREE_BYTES) };
        let free = free.map(|bytes| format!("\nfree_bytes = {bytes}")).unwrap_or_default();
        let others = self.with(host, |host| format!("{}{}{}", host.conditions, host.controller_fault, host.failpoint));
        Ok(fs::write(conditions_file(host), others + &free)?)
    }

    /// Gives the named controller of a host a fault, such as `hang`, or ends that. Not for a host whose disk is full.
    pub fn set_controller_fault(&self, host: u8, fault: Option<(&str, &str)>) -> Result<()> {
        self.stage.note(format_args!("host {host} has the broken controller {fault:?}"));
        let line = fault.map(|(name, fault)| format!("\ncontrollers.{name} = '{fault}'")).unwrap_or_default();
        self.with(host, |host| host.controller_fault = line);
        self.set_full(host, false)
    }

    /// Makes the writes with this text fail in the replicas that these hosts start from now on, or ends that. Not for
    /// hosts whose disk is full.
    pub fn fail_calls(&self, hosts: &[u8], text: Option<&str>) -> Result<()> {
        self.stage.note(format_args!("on the hosts {hosts:?}, writes with the text {text:?} fail"));
        let lines = text.map(|text| format!("\ncrash_on = '{text}'\ncrash_by = 'inconsistency'")).unwrap_or_default();
        hosts.iter().try_for_each(|host| {
            self.with(*host, |host| host.failpoint.clone_from(&lines));
            self.set_full(*host, false)
        })
    }

    pub fn has_conditions(&self) -> bool {
        self.has_conditions
    }

    /// Says whether a host is short of space, also between faults.
    pub fn set_filling(&self, host: u8, is_filling: bool) -> Result<()> {
        self.stage.note(format_args!("host {host} is filling: {is_filling}"));
        self.with(host, |host| host.is_filling = is_filling);
        self.set_full(host, false)
    }

    /// Makes each sync of these hosts take so much longer, also between faults. Zero ends that.
    pub fn slow_disks(&self, hosts: &[u8], sync_delay: Duration) -> Result<()> {
        self.stage.note(format_args!("the syncs of the hosts {hosts:?} take {sync_delay:?} longer"));
        for host in hosts {
            self.with(*host, |host| host.sync_delay = sync_delay);
        }
        self.resume_disks()
    }

    /// Ends the stalls and delays of all disks, except those of [`Self::slow_disks`].
    pub fn resume_disks(&self) -> Result<()> {
        let mut delayed_until = self.delayed_until.get().min(self.stage.now());
        for (number, host) in self.all.borrow().iter() {
            let disk = disk(*number)?;
            disk.resume()?;
            if !host.sync_delay.is_zero() {
                disk.slow(Call::Sync, host.sync_delay, "")?;
                delayed_until = Duration::MAX;
            }
        }
        self.delayed_until.set(delayed_until);
        Ok(())
    }

    /// Gives a host that does not run a new disk.
    pub fn wipe(&self, host: u8) -> Result<()> {
        if data(host).exists() {
            fs::remove_dir_all(data(host))?;
        }
        fs::create_dir_all(data(host))?;
        if Path::new(FILES).exists() {
            symlink(Path::new("../..").join(FILES), data(host).join(FILES))?;
        }
        Ok(())
    }

    /// Gives all hosts the campaign's compiled modules, because compiling takes more real time than the rest of a
    /// world. A host removes those that it does not need yet when it starts.
    pub fn supply_modules(&self) -> Result<()> {
        for file in fs::read_dir(Path::new("..").join(COMPILED)).into_iter().flatten() {
            let file = file?;
            for cache in self.all.borrow().keys().map(|host| data(*host).join(COMPILED)) {
                if cache.exists() && !cache.join(file.file_name()).exists() {
                    fs::hard_link(file.path(), cache.join(file.file_name()))?;
                }
            }
        }
        Ok(())
    }

    /// Copies a host's disk to another computer.
    pub async fn copy_of(&self, host: u8) -> Result<u8> {
        let other = self.add().await?;
        copy(&data(host), &data(other)).map(|()| other)
    }

    /// Starts such a copy.
    pub async fn run_copy_of(&self, host: u8) -> Result<u8> {
        let other = self.copy_of(host).await?;
        self.run(other).map(|()| other)
    }

    /// Starts a host that is no part of the cluster.
    pub fn run_apart(&self, host: u8) -> Result<()> {
        self.with(host, |host| host.is_apart = true);
        self.run(host)
    }

    /// A command on a host's computer, with the host's settings and its disk. `arguments` must be those of one that
    /// takes them.
    pub fn command(&self, host: u8, arguments: &[String]) -> Result<Command> {
        let mut command = Command::new(&self.program);
        command.args(arguments).arg("--data-dir").arg(data(host)).envs(self.settings.iter().cloned());
        command.envs(BUCKET_VARIABLES);
        if self.simulates_disks {
            let disk = telegraft_tests::built::find("examples/libdisk_preload.so")?;
            command
                .env("LD_PRELOAD", env::join_paths([env::var("LD_PRELOAD")?.into(), disk])?)
                .env(DATA_VARIABLE, data(host));
        }
        Ok(command)
    }

    fn with<T>(&self, host: u8, work: impl FnOnce(&mut Host) -> T) -> T {
        work(self.all.borrow_mut().entry(host).or_default())
    }

    /// Starts a host's process, unless it runs.
    pub fn run(&self, host: u8) -> Result<()> {
        if self.with(host, |host| host.process.pid().is_some()) {
            return Ok(());
        }
        let is_joined = |other: &u8| *other != host && self.founder.get() != Some(host);
        let others: Vec<String> = self.members().into_iter().filter(is_joined).map(announced).collect();
        let mut command = self.command(host, &["serve".to_owned()])?;
        if !self.with(host, |host| host.is_apart) {
            command
                .args(["--join", &others.join(",")])
                .envs(self.backups().map(|folder| ("TELEGRAFT_BACKUPS_FOLDER", folder)));
        }
        // A host keeps these flags, as in a service's file. A member must ignore them.
        if self.is_managed() && host == 1 {
            command.args(["--create", "admin"]);
        }
        if Path::new(JOIN_TOKEN_FILE).exists() {
            command.args(["--join-token-file", JOIN_TOKEN_FILE]);
        }
        command.args(["--client-listen", &address(host), "--http-listen", &http_address(host)]);
        command.args(["--peer-listen", &listening(host), "--peer-address", &announced(host)]);
        if let engine @ 1.. = self.with(host, |host| host.engine) {
            command.args(["--test-engine", &format!("version {engine}")]);
        }
        command.env("TELEGRAFT_TEST_CONDITIONS", conditions_file(host));
        command.envs(self.zone(host).map(|zone| ("TELEGRAFT_ZONE", zone.to_string())));
        let ahead_ms =
            if self.stage.one_in(4) { self.stage.draw(|rng| rng.i64(-CLOCK_ERROR_MS..CLOCK_ERROR_MS)) } else { 0 };
        command.env(ADDRESS_VARIABLE, format!("127.0.0.{host}")).env(CLOCK_VARIABLE, ahead_ms.to_string());
        self.stage.note(format_args!("host {host} starts, with its clock {ahead_ms} ms ahead"));
        let process = log_to(&mut command, &log_file(host))?.spawn()?;
        self.with(host, |host| (*host.process, host.may_end) = (Process::from(process), false));
        Ok(())
    }

    /// Sends a signal to a host, if it runs.
    pub fn signal(&self, host: u8, signal: Signal) -> Result<()> {
        Ok(self.with(host, |host| host.process.signal(signal))?)
    }

    /// Kills a host, if it runs.
    pub fn kill(&self, host: u8) -> Result<()> {
        self.stage.note(format_args!("host {host} is killed"));
        Ok(self.with(host, |host| host.process.kill())?)
    }

    /// Kills a host, and no longer counts it as a member. So the end of a fault does not start it again.
    pub fn take_out(&self, host: u8) -> Result<()> {
        self.members.borrow_mut().retain(|member| *member != host);
        self.kill(host)
    }

    /// Starts a host that is new or was taken out, and counts it as a member.
    pub fn bring_back(&self, host: u8) -> Result<()> {
        self.members.borrow_mut().push(host);
        self.run(host)
    }

    /// Kills a host, and drops what it has not synced.
    pub fn cut_power(&self, host: u8) -> Result<()> {
        self.kill(host)?;
        let disk = disk(host)?;
        let loss = self.stage.pick(&[Loss::All, Loss::Part, Loss::Sectors]);
        Ok(self.stage.draw(|rng| disk.lose_power(loss, rng))?)
    }

    pub fn allow_to_end(&self, host: u8) {
        self.with(host, |host| host.may_end = true);
    }

    /// Stops a host as its operator does.
    pub async fn stop(&self, host: u8) -> Result<()> {
        self.stage.note(format_args!("host {host} is told to stop"));
        self.allow_to_end(host);
        self.signal(host, Signal::SIGTERM)?;
        let has_ended = async || self.with(host, |host| host.process.pid().is_none()).then_some(()).context("it runs");
        self.stage.until("a host does not stop", has_ended).await
    }

    /// Does that, and starts it with the newest engine.
    pub async fn restart(&self, host: u8) -> Result<()> {
        self.stop(host).await?;
        self.run_upgraded(host)
    }

    /// Starts a host with the newest engine.
    pub fn run_upgraded(&self, host: u8) -> Result<()> {
        self.with(host, |host| host.engine = self.engine.get());
        self.run(host)
    }

    /// Notices hosts that end by themselves. Starts those again that ask for it after damage.
    async fn watch(self: Rc<Self>) -> Result<()> {
        loop {
            self.stage.pause(100..200).await;
            self.supply_modules()?;
            let mut restarting = Vec::new();
            for (number, host) in self.all.borrow_mut().iter_mut() {
                if let Some(status) = host.process.reap()? {
                    let output = output(*number)?;
                    let last = output.lines().last().unwrap_or_default();
                    let has_crashed = status.signal().is_some_and(|signal| signal != Signal::SIGTERM as i32);
                    if self.has_damage.get() && last.contains("must be started again") {
                        restarting.push(*number);
                    } else {
                        ensure!(host.may_end && !has_crashed, "host {number} has ended by itself ({status}): {last}");
                    }
                }
            }
            restarting.into_iter().try_for_each(|host| self.run(host))?;
        }
    }

    /// Whether the world has damaged any host's files.
    pub fn has_damage(&self) -> bool {
        self.has_damage.get()
    }

    /// Announces damage to a host's files. Copies and snapshots may carry it to the others.
    pub fn expect_damage(&self, host: u8) -> Result<()> {
        self.stage.note(format_args!("a file of host {host} gets damaged"));
        self.check_output().map(|()| self.has_damage.set(true))
    }

    /// Announces damage to an index on these hosts.
    pub fn expect_damaged_index(&self, hosts: &[u8]) -> Result<()> {
        self.stage.note(format_args!("an index of the hosts {hosts:?} gets damaged"));
        self.check_output().map(|()| self.has_damaged_index.set(true))
    }

    /// Fails if a host has panicked at any time, has not understood its conditions, or has found damage that nobody has
    /// caused. It repairs such damage, so no other check would notice.
    pub fn check_output(&self) -> Result<()> {
        let mut texts = NEVER_LOGGED.to_vec();
        if !self.has_damage.get() {
            texts.extend(DAMAGE_LOGGED);
        }
        if !self.has_damaged_index.get() {
            texts.push(INDEX_DAMAGE_LOGGED);
        }
        let is_expected = |line: &str| self.backups.as_ref().is_some_and(|backups| backups.explains_damage(line));
        let is_wrong = |line: &&str| texts.iter().any(|text| line.contains(text)) && !is_expected(line);
        for host in self.all.borrow().keys() {
            if let Some(line) = output(*host)?.lines().find(is_wrong) {
                bail!("host {host} has logged: {line}");
            }
        }
        Ok(())
    }
}
