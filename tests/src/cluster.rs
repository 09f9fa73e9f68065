//! A cluster of child processes: its hosts, their status, and comparisons of their states.

use std::{collections::BTreeMap, fmt::Write as _, path::PathBuf, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use telegraft_proto::v1::{
    ActivateModule, ActivatedModule, HostStatus, ListModules, MachineStatus, ModuleInfo, Role, UploadModule,
    UploadedModule,
};
use tempfile::TempDir;
use tonic::Status;

use crate::{
    client::{HostClient, may_try_again},
    host::{HostProcess, HostSettings},
    namespaces::Namespaces,
    network::Network,
    polling::{INTERVAL, PATIENCE, stretched, until},
    ports::{Addresses, PortBlock},
};

/// Size of each message of an upload, in bytes.
const UPLOAD_CHUNK_BYTES: usize = 256 << 10;

/// The configuration of a new cluster.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Name of the cluster.
    pub name: String,
    /// Number of hosts, at most [`crate::ports::HOSTS_MAX`].
    pub hosts: u64,
    /// The log that hosts use: "rocksdb" or "memory".
    pub log: String,
    /// Further configuration in TOML, as whole tables.
    pub tables: String,
    /// Ports to use; if `None`, free ones are reserved.
    pub addresses: Option<Vec<Addresses>>,
    /// Whether the hosts reach each other through a [`Network`], which can be cut.
    pub network: bool,
    /// Whether they reach each other through [`Namespaces`] instead.
    pub namespaces: bool,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            name: "test".to_owned(),
            hosts: 3,
            log: "rocksdb".to_owned(),
            tables: "[telemetry]\nlog_level = \"info\"\n".to_owned(),
            addresses: None,
            network: false,
            namespaces: false,
        }
    }
}

/// A leader that a majority follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leader {
    /// Id of the host.
    pub id: u64,
    /// The leader's term.
    pub term: u64,
}

/// A state on which all hosts agree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Agreement {
    /// The newest index, which all hosts have applied.
    pub index: u64,
    /// The state digest at this index.
    pub digest: String,
}

/// A cluster of child processes, which are killed when it is dropped. Call [`Cluster::passed`] at the end of a
/// successful test. Otherwise a drop prints the hosts' last log lines, and keeps their folder.
#[derive(Debug)]
pub struct Cluster {
    pub(crate) hosts: Vec<HostProcess>,
    pub(crate) clients: Vec<HostClient>,
    folder: Option<TempDir>,
    /// Whether to remove the files when the cluster is dropped.
    discard: bool,
    /// Whether the cluster was created.
    created: bool,
    pub(crate) ports: Option<PortBlock>,
    pub(crate) network: Option<Network>,
    pub(crate) namespaces: Option<Namespaces>,
}

impl Cluster {
    /// Starts three hosts with RocksDB, and waits until they have a leader.
    ///
    /// # Errors
    ///
    /// Those of [`Cluster::prepare`], [`Cluster::start_all`] and [`Cluster::wait_for_leader`].
    pub async fn start() -> Result<Self> {
        Self::start_with(Plan::default()).await
    }

    /// Starts three hosts that serve the chat module.
    ///
    /// # Errors
    ///
    /// Those of [`Cluster::start`] and [`Cluster::install`].
    pub async fn start_with_chat() -> Result<Self> {
        let mut cluster = Self::start().await?;
        cluster.install(telegraft_modules::CHAT).await?;
        Ok(cluster)
    }

    /// Starts a cluster as planned, and waits until it has a leader.
    ///
    /// # Errors
    ///
    /// Those of [`Cluster::start`].
    pub async fn start_with(plan: Plan) -> Result<Self> {
        let mut cluster = Self::prepare(plan).await?;
        cluster.start_all().await?;
        cluster.wait_for_leader().await?;
        Ok(cluster)
    }

    /// Reserves ports and writes the configuration, without starting a host.
    ///
    /// # Errors
    ///
    /// If there are no free ports, or a folder cannot be created.
    pub async fn prepare(plan: Plan) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("telegraft-").tempdir().context("creating a folder for data")?;
        let (ports, addresses) = match plan.addresses {
            Some(addresses) => (None, addresses),
            None => {
                let block = PortBlock::reserve()?;
                let addresses = (1..=plan.hosts).map(|id| block.addresses(id)).collect();
                (Some(block), addresses)
            }
        };
        let mut network = plan.network.then(Network::default);
        let mut listen: Vec<(u64, Addresses)> = (1..).zip(addresses).collect();
        let mut namespaces = plan.namespaces.then(Namespaces::default);
        let mut files = BTreeMap::new();
        for (id, addresses) in &mut listen {
            files.insert(*id, namespaces.as_mut().map(|all| all.add(*id, addresses)).transpose()?);
        }
        let mut all = listen.clone();
        for (id, addresses) in &mut all {
            if let Some(network) = &mut network {
                addresses.peer = network.connect(*id, addresses.peer)?;
            }
        }
        let mut hosts = Vec::new();
        for (id, own) in &listen {
            let settings = HostSettings {
                cluster: plan.name.clone(),
                id: *id,
                log: plan.log.clone(),
                hosts: all.clone(),
                peer_listen: network.is_some().then_some(own.peer),
                join: None,
                tables: plan.tables.clone(),
            };
            let mut host = HostProcess::prepare(&settings, folder.path().join(format!("host-{id}")))?;
            host.namespace = files.remove(id).flatten();
            if let Some(network) = &network {
                network.identify(*id, host.process());
            }
            hosts.push(host);
        }
        let clients = all.iter().map(|(_, addresses)| HostClient::new(addresses.client)).collect();
        let folder = Some(folder);
        Ok(Self { hosts, clients, folder, discard: false, created: false, ports, network, namespaces })
    }

    /// Starts every host that is not running, and waits until all of them answer. The first call also creates the
    /// cluster, and waits until all hosts are voting members.
    ///
    /// # Errors
    ///
    /// If a host exits or does not answer.
    pub async fn start_all(&mut self) -> Result<()> {
        for host in &mut self.hosts {
            if !host.is_running() {
                host.start()?;
            }
        }
        if !self.created {
            self.create().await?;
            self.created = true;
        }
        for id in self.ids() {
            self.wait_until_it_answers(id).await?;
        }
        Ok(())
    }

    /// Starts one host, and waits until it answers.
    ///
    /// # Errors
    ///
    /// If the host exits or does not answer.
    pub async fn start_host(&mut self, id: u64) -> Result<()> {
        self.host_mut(id)?.start()?;
        self.wait_until_it_answers(id).await
    }

    /// Kills a host (`kill -9`).
    ///
    /// # Errors
    ///
    /// If the host is not running.
    pub fn kill(&mut self, id: u64) -> Result<()> {
        self.host_mut(id)?.kill()
    }

    /// The ids of all hosts.
    pub fn ids(&self) -> Vec<u64> {
        self.hosts.iter().map(HostProcess::id).collect()
    }

    /// The ids of the hosts that are running and not paused.
    pub fn live(&mut self) -> Vec<u64> {
        self.hosts.iter_mut().filter_map(|host| host.is_live().then_some(host.id())).collect()
    }

    /// The host with this id.
    ///
    /// # Errors
    ///
    /// If there is none.
    pub fn host(&self, id: u64) -> Result<&HostProcess> {
        self.hosts.iter().find(|host| host.id() == id).ok_or_else(|| anyhow!("no host {id}"))
    }

    /// The host with this id, mutable.
    ///
    /// # Errors
    ///
    /// If there is none.
    pub fn host_mut(&mut self, id: u64) -> Result<&mut HostProcess> {
        self.hosts.iter_mut().find(|host| host.id() == id).ok_or_else(|| anyhow!("no host {id}"))
    }

    /// The clients of all hosts, in the order of their ids.
    pub fn clients(&self) -> &[HostClient] {
        &self.clients
    }

    /// The client of the host with this id.
    ///
    /// # Errors
    ///
    /// If there is none.
    pub fn client(&self, id: u64) -> Result<&HostClient> {
        let position = self.hosts.iter().position(|host| host.id() == id);
        position.and_then(|position| self.clients.get(position)).ok_or_else(|| anyhow!("no host {id}"))
    }

    /// The folder with all files of the cluster.
    ///
    /// # Errors
    ///
    /// Never, before the cluster is dropped.
    pub fn folder(&self) -> Result<PathBuf> {
        Ok(self.folder.as_ref().ok_or_else(|| anyhow!("the cluster was dropped"))?.path().to_owned())
    }

    /// Gets the status of the default machine on one host.
    ///
    /// # Errors
    ///
    /// If the host does not answer or has no machine.
    pub async fn machine(&self, id: u64) -> Result<MachineStatus> {
        let status =
            self.client(id)?.status(false).await.with_context(|| format!("asking host {id} for its status"))?;
        machine_of(status)
    }

    /// Gets the status of the default machine on all live hosts.
    ///
    /// # Errors
    ///
    /// If a host does not answer.
    pub async fn machines(&mut self) -> Result<BTreeMap<u64, MachineStatus>> {
        let mut all = BTreeMap::new();
        for id in self.live() {
            all.insert(id, self.machine(id).await?);
        }
        Ok(all)
    }

    /// Waits until a live host leads, and a majority of the cluster follows it in its term.
    ///
    /// # Errors
    ///
    /// If it takes too long; the error has the hosts' last status.
    pub async fn wait_for_leader(&mut self) -> Result<Leader> {
        self.wait_for_leader_within(PATIENCE).await
    }

    /// Like [`Cluster::wait_for_leader`], with another time limit.
    ///
    /// # Errors
    /// Those of [`Cluster::wait_for_leader`].
    pub async fn wait_for_leader_within(&mut self, within: Duration) -> Result<Leader> {
        let size = self.hosts.len();
        until("a leader that a majority follows", within, async || {
            let mut seen = BTreeMap::new();
            for id in self.live() {
                if let Ok(machine) = self.machine(id).await {
                    seen.insert(id, machine);
                }
            }
            leader_of(&seen, size).ok_or_else(|| anyhow!("{}", describe(&seen)))
        })
        .await
    }

    /// Waits until all live hosts have applied the leader's whole log.
    ///
    /// # Errors
    ///
    /// If it takes too long.
    pub async fn wait_until_applied(&mut self) -> Result<u64> {
        until("all live hosts at the leader's last index", PATIENCE, async || {
            let machines = self.machines().await?;
            let newest = machines.values().map(|machine| machine.last_index).max().unwrap_or_default();
            let level = machines.values().all(|machine| machine.applied_index == newest);
            ensure!(newest > 0 && level, "{}", describe(&machines));
            Ok(newest)
        })
        .await
    }

    /// Waits until all live hosts have applied the same entries, and compares their state digests.
    ///
    /// # Errors
    ///
    /// If the hosts do not reach the same index, or their states differ. The latter is not retried, because it must
    /// never occur.
    pub async fn wait_for_agreement(&mut self) -> Result<Agreement> {
        let found = until("digests of one index", PATIENCE, async || {
            let index = self.wait_until_applied().await?;
            let mut digests = BTreeMap::new();
            for id in self.live() {
                let machine = machine_of(self.client(id)?.status(true).await?)?;
                ensure!(machine.applied_index == index, "host {id} is at another index");
                digests.insert(id, machine.digest);
            }
            Ok((index, digests))
        });
        let (index, digests) = found.await?;
        let digest = digests.values().next().cloned().unwrap_or_default();
        ensure!(digest.len() == 64, "a digest must have 64 digits: {digest:?}");
        ensure!(digests.values().all(|one| *one == digest), "states differ at index {index}: {digests:?}");
        Ok(Agreement { index, digest })
    }

    /// Uploads a module through host `id`, and retries while there is no leader.
    ///
    /// # Errors
    ///
    /// The host's error.
    pub async fn upload(&self, id: u64, bytes: &[u8]) -> Result<UploadedModule, Status> {
        let client = self.client(id).map_err(|error| Status::not_found(error.to_string()))?;
        again(async || upload_once(client, "", bytes).await).await
    }

    /// Activates a module through host `id`, and retries while there is no leader. If an attempt with an unknown
    /// outcome has activated the module, it is not repeated, because that would add another entry to the machine's
    /// history.
    ///
    /// # Errors
    ///
    /// The host's error.
    pub async fn activate(&self, id: u64, digest: &str) -> Result<ActivatedModule, Status> {
        let client = self.client(id).map_err(|error| Status::not_found(error.to_string()))?;
        // Tests swap modules freely. Those of the gate make their own calls.
        let allowed_losses = vec!["*".to_owned()];
        let request = ActivateModule { digest: digest.to_owned(), allowed_losses, ..ActivateModule::default() };
        let before = self.activations().await.into_iter().map(|module| module.activated_index).max().unwrap_or(0);
        let mut tried = false;
        again(async || {
            if tried {
                let mut since = self.activations().await.into_iter().filter(|module| module.activated_index > before);
                if let Some(module) = since.find(|module| module.digest.starts_with(digest)) {
                    return Ok(ActivatedModule {
                        index: module.activated_index,
                        module: Some(module),
                        pending_work: None,
                    });
                }
            }
            tried = true;
            client.modules().activate(request.clone()).await.map(tonic::Response::into_inner)
        })
        .await
    }

    /// The modules that were ever active, according to any host that answers.
    async fn activations(&self) -> Vec<ModuleInfo> {
        let mut found = Vec::new();
        for client in &self.clients {
            let list = async { client.modules().list(ListModules::default()).await };
            if let Ok(Ok(list)) = tokio::time::timeout(Duration::from_secs(1), list).await {
                found.extend(list.into_inner().modules.into_iter().filter(|module| module.activated_index > 0));
            }
        }
        found
    }

    /// Uploads and activates a module, and waits until every live host serves it.
    ///
    /// # Errors
    ///
    /// A host's error, or a host that does not switch to the module.
    pub async fn install(&mut self, bytes: &[u8]) -> Result<ActivatedModule> {
        let through = self.live().first().copied().ok_or_else(|| anyhow!("no host runs"))?;
        let uploaded = self.upload(through, bytes).await.context("uploading a module")?;
        let activated = self.activate(through, &uploaded.digest).await.context("activating a module")?;
        self.wait_for_module(&uploaded.digest).await?;
        Ok(activated)
    }

    /// Waits until every live host serves the module with this digest.
    ///
    /// # Errors
    ///
    /// If a host does not switch to it.
    pub async fn wait_for_module(&mut self, digest: &str) -> Result<()> {
        until("the module active on all live hosts", PATIENCE, async || {
            for (id, machine) in self.machines().await? {
                let active = machine.module.map(|module| module.digest).unwrap_or_default();
                ensure!(active == digest, "host {id} serves {active:?}, not {digest}");
            }
            Ok(())
        })
        .await
    }

    /// Waits until `count` more entries are committed. For tests in which clients keep writing.
    ///
    /// # Errors
    ///
    /// If there is no leader, or the entries do not come.
    pub async fn wait_for_entries(&mut self, count: u64) -> Result<()> {
        let leader = self.wait_for_leader().await?.id;
        let wanted = self.machine(leader).await?.last_index + count;
        until("more entries", PATIENCE, async || {
            let committed = self.machine(leader).await?.commit_index;
            ensure!(committed >= wanted, "{committed} of {wanted} are committed");
            Ok(())
        })
        .await
    }

    /// Ends a successful test: checks that no host has panicked, and removes all files.
    ///
    /// # Errors
    ///
    /// If a host has panicked at any time, or exited by itself.
    pub fn passed(mut self) -> Result<()> {
        for host in &mut self.hosts {
            if let Some(status) = host.ended() {
                bail!("host {} has exited by itself: {status}", host.id());
            }
            if host.log_file().exists() {
                let output = host.output()?;
                // A panic of a guest is not one of the host. It is a line of the guest in the host's log.
                // A controller's simulated panic is one that the test has asked for.
                let is_expected =
                    |line: &str| line.contains(" telegraft::guest: ") || line.contains("controllers/src/simulated.rs");
                let panics = |line: &&str| line.contains("panicked at") && !is_expected(line);
                let panic = output.lines().find(panics);
                ensure!(panic.is_none(), "host {} has panicked: {}", host.id(), panic.unwrap_or_default());
            }
        }
        let folder = self.folder.take();
        // The hosts must end before their folder is removed.
        self.hosts.clear();
        drop(folder);
        Ok(())
    }

    /// Makes a drop discard the cluster without printing or keeping anything.
    pub fn discard_when_dropped(&mut self) {
        self.discard = true;
    }

    /// Makes a drop keep the files and print their place, because something failed.
    pub fn keep(&mut self) {
        self.discard = false;
    }

    async fn wait_until_it_answers(&mut self, id: u64) -> Result<()> {
        until(&format!("an answer of host {id}"), PATIENCE, async || {
            // Do not wait for a host that has ended; return the reason at once.
            if let Some(status) = self.host_mut(id)?.ended() {
                return Ok(Err(anyhow!("host {id} has ended ({status}):\n{}", self.host(id)?.tail(30))));
            }
            self.machine(id).await.map(|_| Ok(()))
        })
        .await?
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let Some(folder) = self.folder.take() else { return };
        if self.discard {
            // The hosts must end before their folder is removed.
            self.hosts.clear();
            return;
        }
        let mut report = String::new();
        for host in &self.hosts {
            let _ = write!(report, "\n  last lines of host {}:\n{}", host.id(), host.tail(25));
        }
        // Printed to the output of errors, next to the failure.
        eprintln!("the cluster's files are kept in {}{report}", folder.keep().display());
    }
}

/// The status of the default machine in a host's status.
///
/// # Errors
///
/// If the host has no machine.
pub fn machine_of(status: HostStatus) -> Result<MachineStatus> {
    let HostStatus { host_id, machines, .. } = status;
    machines.into_iter().next().ok_or_else(|| anyhow!("host {host_id} has no machine"))
}

/// Uploads a module in chunks, without retries.
///
/// # Errors
///
/// The host's error.
pub async fn upload_once(client: &HostClient, machine: &str, bytes: &[u8]) -> Result<UploadedModule, Status> {
    let mut messages: Vec<UploadModule> = bytes
        .chunks(UPLOAD_CHUNK_BYTES)
        .map(|chunk| UploadModule { machine: String::new(), data: chunk.to_vec().into() })
        .collect();
    if messages.is_empty() {
        messages.push(UploadModule::default());
    }
    if let Some(first) = messages.first_mut() {
        machine.clone_into(&mut first.machine);
    }
    client.modules().upload(tokio_stream::iter(messages)).await.map(tonic::Response::into_inner)
}

/// Repeats a call while a retry may succeed.
async fn again<T>(mut attempt: impl AsyncFnMut() -> Result<T, Status>) -> Result<T, Status> {
    let begun = std::time::Instant::now();
    let within = stretched(PATIENCE);
    loop {
        let late = |_| Err(Status::deadline_exceeded(format!("the host has not answered within {within:?}")));
        match tokio::time::timeout(within, attempt()).await.unwrap_or_else(late) {
            Err(status) if may_try_again(&status) && begun.elapsed() < within => tokio::time::sleep(INTERVAL).await,
            answer => return answer,
        }
    }
}

/// The leader of the newest term, if it reports itself as the leader, and a majority of `size` hosts agrees.
fn leader_of(seen: &BTreeMap<u64, MachineStatus>, size: usize) -> Option<Leader> {
    let term = seen.values().map(|machine| machine.term).max()?;
    let (id, _) = seen.iter().find(|(_, machine)| machine.term == term && machine.role() == Role::Leader)?;
    let followers = seen.values().filter(|machine| machine.term == term && machine.leader_id == *id).count();
    (followers > size / 2).then_some(Leader { id: *id, term })
}

/// Describes the hosts in one line, for an error message.
fn describe(machines: &BTreeMap<u64, MachineStatus>) -> String {
    let mut text = String::new();
    for (id, machine) in machines {
        let role = machine.role().as_str_name();
        let leader = machine.leader_id;
        let last = machine.last_index;
        let commit = machine.commit_index;
        let applied = machine.applied_index;
        let _ = write!(
            text,
            "[host {id}: {role}, term {}, follows {leader}, last {last}, committed {commit}, applied {applied}] ",
            machine.term
        );
    }
    if text.is_empty() { "no host answers".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(hosts: &[(u64, Role, u64, u64)]) -> BTreeMap<u64, MachineStatus> {
        let status =
            |role: Role, term, leader_id| MachineStatus { role: role.into(), term, leader_id, ..Default::default() };
        hosts.iter().map(|(id, role, term, leader)| (*id, status(*role, *term, *leader))).collect()
    }

    #[test]
    fn a_leader_needs_a_majority_in_the_newest_term() {
        use Role::{Follower, Leader as Leads};
        let leader = |hosts: &[_]| leader_of(&seen(hosts), 3);
        assert_eq!(leader(&[(1, Leads, 2, 1), (2, Follower, 2, 1)]), Some(Leader { id: 1, term: 2 }));
        assert_eq!(leader(&[(1, Leads, 2, 1)]), None, "alone");
        assert_eq!(leader(&[(1, Leads, 2, 1), (2, Follower, 2, 1), (3, Follower, 3, 0)]), None, "an older term");
        assert_eq!(leader(&[(1, Follower, 2, 2), (3, Follower, 2, 2)]), None, "the leader is silent");
    }
}
