//! Names in a round: an operator renames, replaces and restores two machines of their own, while a client at each host writes and
//! reads them by name. At the end, one order of all calls and changes must explain what the clients saw. It cannot if an acknowledged
//! write is lost, or if a call has reached a machine that had lost its name.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use fastrand::Rng;
use prost::Message as _;
use telegraft_linearizability::{
    History, Verdict, check,
    names::{Content, NAMES, Name, Names, Op},
};
use telegraft_proto::{
    kv::{GetReply, GetRequest, PutReply, PutRequest},
    v1::{Consistency, ReadCall, WriteCall},
};
use telegraft_tests::{
    client::{HostClient, decoded},
    cluster::Cluster,
    polling::{PATIENCE, until},
};
use tokio::{sync::watch, task::JoinSet, time::sleep};
use tonic::Code;

use crate::{
    load::{MAIN, is_not_applied, is_rejection},
    operations::{COMMAND, attempt, machines, succeed},
    plan::Change,
};

/// The names that have a machine when a round begins, and the one that has none. A name that has lost its machine gets none again,
/// so a command that a host carries out late cannot change it once more.
const FIRST_NAMES: [Name; 2] = [0, 1];
const NEW_NAME: Name = 2;
/// File with the backup of a machine without keys, in the cluster's folder.
const BACKUP_FILE: &str = "empty.tar";
/// The key that all clients write and read.
const KEY: &str = "key";
/// The number of the operator in the history. Clients count from 1.
const OPERATOR: u64 = 0;
/// Time limit for a call. It is short, so that clients call often during a fault.
const CALL: Duration = Duration::from_secs(1);
/// Longest pause between two calls of a client, in milliseconds.
const THINK_MS: u64 = 30;
/// Pause after a command has failed, and after a write of unknown outcome: each of those makes the check slower.
const BACKOFF: Duration = Duration::from_millis(150);
/// Longest time by which a command begins before its step's faults, and after them, in milliseconds.
const EARLY_MS: u64 = 100;
const LATE_MS: u64 = 200;

/// A call or a change, when it began and, if it is known, its result and when it returned; in microseconds.
type Seen = (Op, u64, Option<(Content, u64)>);

/// The clock of the history.
#[derive(Clone, Copy)]
struct Clock(Instant);

impl Clock {
    fn now(self) -> u64 {
        u64::try_from(self.0.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

/// The machines, their running clients, and the change that is under way. The tasks end when this is dropped.
pub struct Named {
    hosts: Vec<HostClient>,
    backup: String,
    clock: Clock,
    rng: Rng,
    /// The names that have a machine, once the change that is under way is done.
    names: Vec<Name>,
    history: History<Op, Content>,
    stop: watch::Sender<bool>,
    clients: JoinSet<(u64, Vec<Seen>)>,
    change: JoinSet<Result<(Seen, usize)>>,
}

impl Named {
    /// Creates the machines and the backup, and starts the clients. `main` must have its module, and no keys yet.
    ///
    /// # Errors
    ///
    /// If a command does not succeed.
    pub async fn start(cluster: &Cluster, seed: u64) -> Result<Self> {
        let (hosts, clock) = (cluster.clients().to_vec(), Clock(Instant::now()));
        let mut history = History::new();
        for name in FIRST_NAMES {
            let called = clock.now();
            succeed(&hosts, &["machine", "create", NAMES[name], "--from", MAIN].map(str::to_owned)).await?;
            let empty = Content::default();
            history.push(OPERATOR, Op::Bind(name, Some(empty)), called, Some((empty, clock.now())));
        }
        let backup = cluster.folder()?.join(BACKUP_FILE).to_string_lossy().into_owned();
        succeed(&hosts, &["backup", "--machine", MAIN, &backup].map(str::to_owned)).await?;
        let (mut rng, mut clients) = (Rng::with_seed(seed ^ 0x4a3e), JoinSet::new());
        let (stop, stopped) = watch::channel(false);
        for (number, host) in (1..).zip(&hosts) {
            clients.spawn(call(number, host.clone(), clock, rng.fork(), stopped.clone()));
        }
        let (names, change) = (FIRST_NAMES.to_vec(), JoinSet::new());
        Ok(Self { hosts, backup, clock, rng, names, history, stop, clients, change })
    }

    /// Begins a change, and returns when the step's faults should begin: shortly before or after the command. A round may have
    /// each change once.
    pub async fn begin(&mut self, change: Change) {
        self.rng.shuffle(&mut self.names);
        let name = self.names[0];
        let op = match change {
            Change::Rename => {
                self.names[0] = NEW_NAME;
                Op::Rename(name, NEW_NAME)
            }
            Change::RenameOver => Op::Rename(self.names.remove(0), self.names[0]),
            Change::Restore => Op::Bind(name, Some(Content::default())),
        };
        let mut hosts = self.hosts.clone();
        self.rng.shuffle(&mut hosts);
        // Without a fault yet, so that the command is not delayed.
        let before = listed(&hosts).await;
        let (backup, clock, delay) = (self.backup.clone(), self.clock, self.rng.u64(..EARLY_MS + LATE_MS));
        self.change.spawn(async move {
            sleep(Duration::from_millis(delay)).await;
            let called = clock.now();
            let failed = carry_out(op, &before?, &hosts, &backup).await.with_context(|| change.name())?;
            Ok(((op, called, Some((Content::default(), clock.now()))), failed))
        });
        sleep(Duration::from_millis(EARLY_MS)).await;
    }

    /// Waits for the change, after all faults have ended. Returns how many of its commands have failed.
    ///
    /// # Errors
    ///
    /// If it cannot be completed.
    pub async fn complete(&mut self) -> Result<usize> {
        let ((op, called, returned), failed) = self.change.join_next().await.context("no change has begun")???;
        self.history.push(OPERATOR, op, called, returned);
        if let Op::Bind(name, _) = op
            && listed(&self.hosts).await?.contains_key(&restored(name))
        {
            // A host has carried out an earlier attempt late.
            succeed(&self.hosts, &["machine", "drop", &restored(name), "--yes"].map(str::to_owned)).await?;
        }
        Ok(failed)
    }

    /// The names that have a machine.
    pub fn machines(&self) -> Vec<&'static str> {
        self.names.iter().map(|name| NAMES[*name]).collect()
    }

    /// Stops the clients, reads each machine through every host, and checks the history. Returns the number of its operations. If
    /// the check fails, the history is written to a file in the cluster's folder.
    ///
    /// # Errors
    ///
    /// If a host does not answer, or the history is not linearizable.
    pub async fn end(mut self, cluster: &Cluster) -> Result<usize> {
        self.stop.send_replace(true);
        while let Some(ended) = self.clients.join_next().await {
            let (number, seen) = ended?;
            seen.into_iter().for_each(|(op, called, returned)| self.history.push(number, op, called, returned));
        }
        for host in &self.hosts {
            for name in &self.names {
                let called = self.clock.now();
                let content = until("a read by name", PATIENCE, async || Ok(get(host, *name).await?)).await?;
                self.history.push(OPERATOR, Op::Get(*name), called, Some((content, self.clock.now())));
            }
        }
        let history = self.history;
        let (verdict, history) = tokio::task::spawn_blocking(move || (check(&history, &Names), history)).await?;
        let why = match verdict {
            Verdict::Linearizable => return Ok(history.operations().len()),
            Verdict::NotLinearizable { explanation, .. } => format!("are not linearizable: {explanation}"),
            Verdict::Undecided { explanation, .. } => format!("are too hard to check: {explanation}"),
        };
        let file = cluster.folder()?.join("names.txt");
        std::fs::write(&file, format!("{history:?}")).with_context(|| format!("writing {}", file.display()))?;
        bail!("the calls by name {why}\nthe whole history is in {}", file.display())
    }
}

/// The name under which `telegraft restore --replace` creates the new machine.
fn restored(name: Name) -> String {
    format!("{}.restored", NAMES[name])
}

/// The group of each machine, as the first host that has a majority lists them.
pub async fn listed(hosts: &[HostClient]) -> Result<BTreeMap<String, u64>> {
    let begun = Instant::now();
    for host in hosts.iter().cycle() {
        match machines(host, CALL).await {
            Ok(machines) => return Ok(machines.into_iter().map(|machine| (machine.name, machine.group)).collect()),
            Err(error) => ensure!(begun.elapsed() < COMMAND, "no host lists the machines: {error:#}"),
        }
        sleep(BACKOFF).await;
    }
    bail!("there are no hosts")
}

/// Carries out a change exactly once, on one host after the other. After a command has failed, finds out whether the name has
/// another machine than `before`, and otherwise continues as docs/operating says. Returns how many commands have failed.
async fn carry_out(op: Op, before: &BTreeMap<String, u64>, hosts: &[HostClient], backup: &str) -> Result<usize> {
    let (begun, mut now) = (Instant::now(), before.clone());
    for (failed, host) in hosts.iter().cycle().enumerate() {
        let (mut command, to) = match op {
            Op::Rename(from, to) => (["machine", "rename", NAMES[from]].map(str::to_owned).to_vec(), NAMES[to]),
            Op::Bind(to, _) if now.contains_key(&restored(to)) => {
                (["machine", "rename", &restored(to)].map(str::to_owned).to_vec(), NAMES[to])
            }
            Op::Bind(to, _) => (["restore", backup, "--into"].map(str::to_owned).to_vec(), NAMES[to]),
            Op::Put(..) | Op::Get(_) => bail!("{op:?} changes no name"),
        };
        command.push(to.to_owned());
        if before.contains_key(to) {
            command.extend(["--replace", "--yes"].map(str::to_owned));
        }
        let Err(error) = attempt(host, &command).await? else { return Ok(failed) };
        sleep(BACKOFF).await;
        now = listed(hosts).await?;
        if now.get(to) != before.get(to) {
            return Ok(failed + 1);
        }
        ensure!(begun.elapsed() < COMMAND, error);
    }
    bail!("there are no hosts")
}

/// Calls all names at one host until it is stopped, also those without a machine. It sends no origin and repeats nothing, so only
/// the hosts keep a call from an old machine.
async fn call(
    number: u64,
    host: HostClient,
    clock: Clock,
    mut rng: Rng,
    stopped: watch::Receiver<bool>,
) -> (u64, Vec<Seen>) {
    let (mut seen, mut value) = (Vec::new(), number << 32);
    while !*stopped.borrow() {
        let (name, called) = (rng.usize(..NAMES.len()), clock.now());
        if rng.bool() {
            value += 1;
            match put(&host, name, value).await {
                Ok(content) => seen.push((Op::Put(name, value), called, Some((content, clock.now())))),
                // If it was applied nevertheless, the versions of later writes show it.
                Err(status) if is_not_applied(&status) => {}
                Err(_) => {
                    seen.push((Op::Put(name, value), called, None));
                    sleep(BACKOFF).await;
                }
            }
        } else if let Ok(content) = get(&host, name).await {
            seen.push((Op::Get(name), called, Some((content, clock.now()))));
        }
        sleep(Duration::from_millis(rng.u64(..THINK_MS))).await;
    }
    (number, seen)
}

async fn put(host: &HostClient, name: Name, value: u64) -> Result<Content, tonic::Status> {
    let request = PutRequest { key: KEY.to_owned(), value: value.to_be_bytes().to_vec().into() };
    let call = WriteCall {
        machine: NAMES[name].to_owned(),
        method: "kv.v1.Kv/Put".to_owned(),
        payload: request.encode_to_vec().into(),
        ..WriteCall::default()
    };
    let PutReply { version } = decoded(host.request(call, CALL).await?)?.message;
    Ok(Content { value, version })
}

async fn get(host: &HostClient, name: Name) -> Result<Content, tonic::Status> {
    let call = ReadCall {
        machine: NAMES[name].to_owned(),
        method: "kv.v1.Kv/Get".to_owned(),
        payload: GetRequest { key: KEY.to_owned() }.encode_to_vec().into(),
        consistency: Consistency::Linearizable.into(),
        ..ReadCall::default()
    };
    match host.query(call, CALL).await {
        Ok(reply) => {
            let GetReply { value, version } = decoded(reply)?.message;
            Ok(Content { value: value[..].try_into().map_or(u64::MAX, u64::from_be_bytes), version })
        }
        Err(status) if is_rejection(&status, Code::NotFound) => Ok(Content::default()),
        Err(status) => Err(status),
    }
}
