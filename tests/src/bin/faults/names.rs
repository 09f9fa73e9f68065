//! Names in a round: an operator renames, replaces and restores two machines of their own, while a client at each host
//! writes and reads them by name. At the end, one order of all calls and changes must explain what the clients saw. It
//! cannot if an acknowledged write is lost, or if a call has reached a machine that had lost its name.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use fastrand::Rng;
use telegraft_linearizability::names::{Content, NAMES, Name, Op};
use telegraft_tests::{
    client::HostClient,
    cluster::Cluster,
    kv::{KEY, OPERATOR, Record, check_names, content, put},
    polling::{PATIENCE, until},
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{
    checks::history_is_linearizable,
    load::{MAIN, put_plainly, read},
    operations::{COMMAND, attempt, machines, succeed},
    plan::Change,
};

/// The names that have a machine when a round begins, and the one that has none. A name that has lost its machine gets
/// none again, so a command that a host carries out late cannot change it once more.
const FIRST_NAMES: [Name; 2] = [0, 1];
const NEW_NAME: Name = 2;
/// File with the backup of a machine without keys, in the cluster's folder.
const BACKUP_FILE: &str = "empty.tar";
/// Time limit for a call. It is short, so that clients call often during a fault.
const CALL: Duration = Duration::from_secs(1);
/// Longest pause between two calls of a client, in milliseconds.
const THINK_MS: u64 = 30;
/// Pause after a command has failed, and after a write of unknown outcome: each of those makes the check slower.
const BACKOFF: Duration = Duration::from_millis(150);
/// Longest time by which a command begins before its step's faults, and after them, in milliseconds.
const EARLY_MS: u64 = 100;
const LATE_MS: u64 = 200;

/// The machines, their running clients, and the change that is under way. The tasks end when this is dropped.
pub struct Named {
    hosts: Vec<HostClient>,
    backup: String,
    rng: Rng,
    /// The names that have a machine, once the change that is under way is done.
    names: Vec<Name>,
    record: Arc<Record<Op, Content>>,
    stop: watch::Sender<bool>,
    clients: JoinSet<()>,
    change: JoinSet<Result<(Op, usize)>>,
}

impl Named {
    /// Creates the machines and the backup, and starts the clients. `main` must have its module, and no keys yet.
    ///
    /// # Errors
    ///
    /// If a command does not succeed.
    pub async fn start(cluster: &Cluster, seed: u64) -> Result<Self> {
        let hosts = cluster.clients().to_vec();
        let record = Arc::new(Record::new(Instant::now()));
        for name in FIRST_NAMES {
            let created = record.begin(OPERATOR, Op::Bind(name, Some(Content::default())));
            succeed(&hosts, &["machine", "create", NAMES[name], "--from", MAIN].map(str::to_owned)).await?;
            record.end(created, Some(Content::default()));
        }
        let backup = cluster.folder()?.join(BACKUP_FILE).to_string_lossy().into_owned();
        succeed(&hosts, &["backup", "--machine", MAIN, &backup].map(str::to_owned)).await?;
        let mut rng = Rng::with_seed(seed ^ 0x4a3e);
        let mut clients = JoinSet::new();
        let (stop, stopped) = watch::channel(false);
        for (number, host) in (1..).zip(&hosts) {
            clients.spawn(call(number, host.clone(), Arc::clone(&record), rng.fork(), stopped.clone()));
        }
        let names = FIRST_NAMES.to_vec();
        let change = JoinSet::new();
        Ok(Self { hosts, backup, rng, names, record, stop, clients, change })
    }

    /// Begins a change, and returns when the step's faults should begin: shortly before or after the command. A round
    /// may have each change once.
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
        let backup = self.backup.clone();
        let record = Arc::clone(&self.record);
        let delay = self.rng.u64(..EARLY_MS + LATE_MS);
        self.change.spawn(async move {
            sleep(Duration::from_millis(delay)).await;
            let begun = record.begin(OPERATOR, op);
            let failed = carry_out(op, &before?, &hosts, &backup).await.with_context(|| change.name())?;
            record.end(begun, Some(Content::default()));
            Ok((op, failed))
        });
        sleep(Duration::from_millis(EARLY_MS)).await;
    }

    /// Waits for the change, after all faults have ended. Returns how many of its commands have failed.
    ///
    /// # Errors
    ///
    /// If it cannot be completed.
    pub async fn complete(&mut self) -> Result<usize> {
        let (op, failed) = self.change.join_next().await.context("no change has begun")???;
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

    /// Stops the clients, reads each machine through every host, and checks the history. Returns the number of its
    /// operations. If the check fails, the history is written to a file in the cluster's folder.
    ///
    /// # Errors
    ///
    /// If a host does not answer, or the history is not linearizable.
    pub async fn end(mut self, cluster: &Cluster) -> Result<usize> {
        self.stop.send_replace(true);
        while let Some(ended) = self.clients.join_next().await {
            ended?;
        }
        for host in &self.hosts {
            for name in &self.names {
                until("a read by name", PATIENCE, async || get(&self.record, OPERATOR, host, *name).await).await?;
            }
        }
        history_is_linearizable(cluster, Arc::clone(&self.record), check_names, "names.txt").await?;
        Ok(self.record.counts().0)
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

/// Carries out a change exactly once, on one host after the other. After a command has failed, finds out whether the
/// name has another machine than `before`, and otherwise continues as docs/operating says. Returns how many commands
/// have failed.
async fn carry_out(op: Op, before: &BTreeMap<String, u64>, hosts: &[HostClient], backup: &str) -> Result<usize> {
    let begun = Instant::now();
    let mut now = before.clone();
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

/// Calls all names at one host until it is stopped, also those without a machine. It sends no origin and repeats
/// nothing, so only the hosts keep a call from an old machine.
async fn call(
    number: u8,
    host: HostClient,
    record: Arc<Record<Op, Content>>,
    mut rng: Rng,
    stopped: watch::Receiver<bool>,
) {
    let mut value = u64::from(number) << 32;
    while !*stopped.borrow() {
        let name = rng.usize(..NAMES.len());
        if rng.bool() {
            value += 1;
            let begun = record.begin(number, Op::Put(name, value));
            match put_plainly(&host, NAMES[name], &put(value), CALL).await {
                Ok(version) => record.end(begun, version.map(|version| Content { value, version })),
                Err(_) => sleep(BACKOFF).await,
            }
        } else {
            let _ = get(&record, number, &host, name).await;
        }
        sleep(Duration::from_millis(rng.u64(..THINK_MS))).await;
    }
}

async fn get(record: &Record<Op, Content>, number: u8, host: &HostClient, name: Name) -> Result<()> {
    let begun = record.begin(number, Op::Get(name));
    let found = read(host, NAMES[name], KEY, CALL).await;
    record.end(begun, found.as_ref().ok().map(|reply| reply.as_ref().map(content).unwrap_or_default()));
    Ok(found.map(drop)?)
}
