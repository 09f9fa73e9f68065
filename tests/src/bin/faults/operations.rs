//! An operator's actions, as docs/operating describes them. Commands are repeated until they succeed, because a
//! fault may be under way.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use fastrand::Rng;
use telegraft_proto::v1::{ListMachines, MachineInfo, Role};
use telegraft_tests::{
    client::HostClient,
    cluster::Cluster,
    command::{Ran, telegraft},
    host::HostProcess,
    http,
    polling::{INTERVAL, PATIENCE, until},
};
use tokio::{task::JoinHandle, time::timeout};
use tonic::{Request, metadata::MetadataValue};

use crate::{
    checks::{DAMAGE_BEGINS, DAMAGE_ENDS},
    load::{MAIN, SECOND},
    plan::Operation,
};

/// File with the module that both machines have, in the cluster's folder.
pub const MODULE_FILE: &str = "kv.wasm";

/// Time limit for a command to succeed, from before the end of a fault.
pub const COMMAND: Duration = Duration::from_secs(90);
/// How long one attempt of a command waits for a host.
const ATTEMPT: &str = "4s";

/// An operation that has begun.
pub struct Begun {
    operation: Operation,
    host: u64,
    /// The host's id in the cluster when the operation began.
    member: String,
    commands: JoinHandle<Result<()>>,
}

impl Begun {
    /// Begins an operation on a host whose process runs.
    ///
    /// # Errors
    ///
    /// If the host does not answer, or its files cannot be changed.
    pub async fn begin(cluster: &mut Cluster, operation: Operation, host: u64, rng: &mut Rng) -> Result<Self> {
        let id = member_id(cluster, host).await?.to_string();
        let module = cluster.folder()?.join(MODULE_FILE).to_string_lossy().into_owned();
        let commands: Vec<Vec<&str>> = match operation {
            Operation::Transfer => vec![vec!["cluster", "transfer-leader", "--to", &id]],
            Operation::Snapshot => vec![vec!["machine", "snapshot"], vec!["machine", "snapshot", SECOND]],
            Operation::Drain => vec![vec!["cluster", "drain", &id], vec!["cluster", "resume", &id]],
            Operation::Remove => vec![vec!["cluster", "remove", &id]],
            Operation::Activate => vec![vec!["module", "activate", &module]],
            Operation::Replace => {
                cluster.kill(host)?;
                start_without_data(cluster, host)?;
                vec![vec!["cluster", "replace", &id]]
            }
            Operation::Damage => {
                cluster.kill(host)?;
                damage(cluster.host(host)?, rng)?;
                cluster.host_mut(host)?.start()?;
                Vec::new()
            }
            Operation::Rebuild => {
                cluster.kill(host)?;
                remove_databases(&cluster.host(host)?.data_dir().join("machines"))?;
                cluster.host_mut(host)?.start()?;
                Vec::new()
            }
            Operation::Restart => {
                stop(cluster, host)?;
                cluster.host_mut(host)?.start()?;
                Vec::new()
            }
            Operation::Upgrade => {
                upgrade(cluster).await?;
                Vec::new()
            }
        };
        let commands: Vec<Vec<String>> =
            commands.into_iter().map(|command| command.into_iter().map(str::to_owned).collect()).collect();
        let hosts = others(cluster, host)?;
        let commands = tokio::spawn(async move {
            for command in commands {
                succeed(&hosts, &command).await?;
            }
            Ok(())
        });
        Ok(Self { operation, host, member: id, commands })
    }

    /// Waits for the operation's commands, after all faults have ended.
    ///
    /// # Errors
    ///
    /// If a command does not succeed.
    pub async fn end(self, cluster: &mut Cluster) -> Result<()> {
        self.commands.await??;
        if self.operation == Operation::Remove {
            cluster.kill(self.host)?;
            start_without_data(cluster, self.host)?;
        }
        if self.operation == Operation::Damage {
            replace(cluster, self.host, &self.member).await?;
            cluster.host(self.host)?.note(DAMAGE_ENDS)?;
        }
        Ok(())
    }
}

/// Replaces a host, whose id in the cluster is `member`, by one with an empty data folder.
pub async fn replace(cluster: &mut Cluster, host: u64, member: &str) -> Result<()> {
    cluster.host_mut(host)?.end();
    start_without_data(cluster, host)?;
    succeed(&others(cluster, host)?, &["cluster", "replace", member].map(str::to_owned)).await
}

/// Makes a host take two snapshots of a machine. They replace its older ones, and it removes all entries
/// from its log that are committed by now.
pub async fn compact(cluster: &Cluster, host: u64, machine: &str) -> Result<()> {
    let client = [cluster.client(host)?.clone()];
    for _ in 0..2 {
        applies_more(cluster, host, machine).await?;
        succeed(&client, &["machine", "snapshot", machine].map(str::to_owned)).await?;
    }
    Ok(())
}

/// Waits until a host's replica of a machine has applied an entry that no host has yet.
pub async fn applies_more(cluster: &Cluster, host: u64, machine: &str) -> Result<()> {
    let replica = async |client: &HostClient| {
        let replicas = client.status(false).await?.machines;
        replicas.into_iter().find(|replica| replica.machine == machine).context("no replica")
    };
    let mut newest = 0;
    for client in cluster.clients() {
        newest = newest.max(replica(client).await.map_or(0, |replica| replica.last_index));
    }
    until(&format!("host {host} to apply new entries of {machine}"), PATIENCE, async || {
        let replica = replica(cluster.client(host)?).await?;
        ensure!(replica.applied_index > newest, "it is not after entry {newest}: {replica:?}");
        Ok(())
    })
    .await
}

/// The clients of all hosts but one, which may belong to no cluster.
fn others(cluster: &Cluster, host: u64) -> Result<Vec<HostClient>> {
    let without = cluster.client(host)?.address();
    Ok(cluster.clients().iter().filter(|client| client.address() != without).cloned().collect())
}

/// Runs a command until it succeeds, on one host after the other.
///
/// # Errors
///
/// The last attempt's error.
pub async fn succeed(hosts: &[HostClient], command: &[String]) -> Result<()> {
    let begun = Instant::now();
    for host in hosts.iter().cycle() {
        let Err(error) = attempt(host, command).await? else { return Ok(()) };
        ensure!(begun.elapsed() < COMMAND, error);
        tokio::time::sleep(INTERVAL).await;
    }
    bail!("there are no hosts")
}

/// Runs a command once. The inner error is its failure.
///
/// # Errors
///
/// If it cannot be run, or does not end.
pub async fn attempt(host: &HostClient, command: &[String]) -> Result<Result<()>> {
    let target = ["--host", &host.address().to_string(), "--timeout", ATTEMPT].map(str::to_owned);
    let Ran { code, stdout, stderr } = telegraft(&[&target, command].concat()).await?;
    Ok(if code == 0 { Ok(()) } else { Err(anyhow!("telegraft {} fails: {stdout}{stderr}", command.join(" "))) })
}

/// The cluster's machines, as a majority confirms them.
///
/// # Errors
///
/// If the host fails, or does not answer `within` this time.
pub async fn machines(host: &HostClient, within: Duration) -> Result<Vec<MachineInfo>> {
    let mut list = Request::new(ListMachines::default());
    list.metadata_mut().insert("telegraft-consistency", MetadataValue::from_static("linearizable"));
    Ok(timeout(within, host.machines().list(list)).await??.into_inner().machines)
}

/// Waits until all hosts run, all replicas are where they belong, and `telegraft status` finds no problem.
///
/// # Errors
///
/// If it takes too long, or a host has ended by itself.
pub async fn complete(cluster: &mut Cluster) -> Result<()> {
    for id in cluster.ids() {
        let host = cluster.host_mut(id)?;
        if let Some(status) = host.ended() {
            bail!("host {id} has ended by itself ({status}):\n{}", host.tail(10));
        }
        member_id(cluster, id).await?;
    }
    for command in [["cluster", "balance"].as_slice(), &["status"]] {
        let command: Vec<String> = command.iter().map(|word| (*word).to_owned()).collect();
        succeed(cluster.clients(), &command).await?;
    }
    Ok(())
}

/// Waits until a host leads `main`, and returns it.
///
/// # Errors
///
/// If it takes too long, or a host has ended by itself.
pub async fn leader(cluster: &mut Cluster) -> Result<u64> {
    until("a leader", PATIENCE, async || {
        let mut leader = None;
        for id in cluster.ids() {
            if let Some(status) = cluster.host_mut(id)?.ended() {
                return Ok(Err(anyhow!("host {id} has ended by itself ({status}):\n{}", cluster.host(id)?.tail(10))));
            }
            let Ok(status) = cluster.client(id)?.status(false).await else { continue };
            let leads =
                status.machines.iter().find(|machine| machine.machine == MAIN && machine.role() == Role::Leader);
            leader = leader.max(leads.map(|machine| (machine.term, id)));
        }
        leader.map(|(_, id)| Ok(id)).context("no host leads")
    })
    .await?
}

/// The id of a host in the cluster. A host that has replaced another one has a new id.
async fn member_id(cluster: &Cluster, host: u64) -> Result<u64> {
    until("the host to be a member", PATIENCE, async || {
        let status = cluster.client(host)?.status(false).await.with_context(|| format!("host {host}"))?;
        ensure!(status.host_id > 0, "host {host}: {}", status.waiting);
        Ok(status.host_id)
    })
    .await
}

/// Stops a host (SIGTERM), which must end without an error.
pub fn stop(cluster: &mut Cluster, host: u64) -> Result<()> {
    let status = cluster.host_mut(host)?.terminate(PATIENCE)?;
    ensure!(status.success(), "host {host} was stopped, and ended with {status}");
    Ok(())
}

fn start_without_data(cluster: &mut Cluster, host: u64) -> Result<()> {
    let host = cluster.host_mut(host)?;
    host.wipe()?;
    host.start()
}

/// Flips a bit in the host's log, snapshots or modules, or truncates such a file, and notes that in the host's log.
/// The newest write-ahead file is not
/// truncated, because a host cannot distinguish that from a torn write.
fn damage(host: &HostProcess, rng: &mut Rng) -> Result<()> {
    let data = host.data_dir();
    let mut folders = vec![data.join("log"), data.join("directory").join("modules")];
    for machine in fs::read_dir(data.join("machines")).context("listing the machines")? {
        folders.push(machine?.path().join("states"));
    }
    let mut files = Vec::new();
    for folder in folders {
        for file in fs::read_dir(folder).into_iter().flatten() {
            let path = file?.path();
            let is_data = path.extension().is_none_or(|end| end == "log" || end == "sst" || end == "db");
            if is_data && path.is_file() && path.metadata()?.len() > 0 {
                files.push(path);
            }
        }
    }
    let path = rng.choice(files).context("no files")?;
    let mut bytes = fs::read(&path)?;
    let position = rng.usize(..bytes.len());
    let what = if rng.bool() && path.extension().is_none_or(|end| end != "log") {
        bytes.truncate(position);
        "truncated the file at"
    } else {
        bytes[position] ^= 1 << rng.u8(..8);
        "flipped a bit of"
    };
    fs::write(&path, bytes)?;
    host.note(&format!("{DAMAGE_BEGINS}: {what} byte {position} of {}", path.display()))
}

/// Removes the machines' databases, and leaves their snapshots.
pub fn remove_databases(machines: &Path) -> Result<()> {
    // A host that has just joined has none yet.
    if !machines.exists() {
        return Ok(());
    }
    for machine in fs::read_dir(machines).context("listing the machines")? {
        let machine = machine?.path();
        for file in ["machine.db", "machine.db-wal", "machine.db-shm"] {
            match fs::remove_file(machine.join(file)) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
                _ => {}
            }
        }
    }
    Ok(())
}

/// Gives each host an engine with another name, one host after the other (docs/operating/upgrade.md).
async fn upgrade(cluster: &mut Cluster) -> Result<()> {
    for id in cluster.ids() {
        stop(cluster, id)?;
        cluster.host_mut(id)?.upgrade_to("version two");
        cluster.start_host(id).await?;
        until("the upgraded host to be ready", PATIENCE, async || {
            let page = http::get(cluster.host(id)?.addresses().http, "/readyz").await?;
            ensure!(page.status == 200, "host {id}: {}", page.body);
            Ok(())
        })
        .await?;
        succeed(cluster.clients(), &["status".to_owned()]).await?;
    }
    Ok(())
}
