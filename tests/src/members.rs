//! The membership of a cluster: creating it, joining hosts, and changing their addresses.

use anyhow::{Context, Result, anyhow, ensure};
use telegraft_proto::v1::{InitCluster, ListHosts};

use crate::{
    client::HostClient,
    cluster::{Cluster, Plan},
    host::{HostProcess, HostSettings},
    namespaces::Namespaces,
    network::{Direction, Network},
    polling::{PATIENCE, until},
    ports::HOSTS_MAX,
};

impl Cluster {
    /// Creates the cluster with host 1. The others then join it.
    pub(crate) async fn create(&mut self) -> Result<()> {
        let first = self.clients.first().cloned().context("no hosts")?;
        until("the first host to create the cluster", PATIENCE, async || {
            // Do not wait for a host that has ended; return the reason at once.
            if let Some(ended) = self.ended() {
                return Ok(Err(ended));
            }
            match first.cluster().init(InitCluster::default()).await {
                Ok(_) => Ok(Ok(())),
                // The reply to the previous call may have been lost.
                Err(status) => match first.status(false).await {
                    Ok(now) if now.host_id > 0 => Ok(Ok(())),
                    _ => Err(anyhow!("{status}")),
                },
            }
        })
        .await??;
        self.wait_for_members(self.hosts.len()).await
    }

    /// Starts another host, which joins the cluster through host `through`. Returns its id, which is the next free one.
    ///
    /// # Errors
    ///
    /// If there are no ports left, or the host does not start.
    pub fn join(&mut self, through: u64) -> Result<u64> {
        let id = self.hosts.len() as u64 + 1;
        ensure!(id <= HOSTS_MAX, "no ports are left for host {id}");
        ensure!(
            self.network.is_none() && self.namespaces.is_none(),
            "a host that joins later would not be part of the network"
        );
        let addresses = self.ports.as_ref().context("the cluster has no block of ports")?.addresses(id);
        let settings = HostSettings {
            cluster: String::from("ignored"),
            id,
            log: "rocksdb".to_owned(),
            hosts: vec![(id, addresses)],
            peer_listen: None,
            join: Some(self.host(through)?.addresses().peer),
            tables: Plan::default().tables,
        };
        let mut host = HostProcess::prepare(&settings, self.folder()?.join(format!("host-{id}")))?;
        host.start()?;
        self.hosts.push(host);
        self.clients.push(HostClient::new(addresses.client));
        Ok(id)
    }

    /// The network between the hosts.
    ///
    /// # Errors
    ///
    /// If the cluster was planned without one.
    pub fn network(&self) -> Result<&Network> {
        self.network.as_ref().context("the cluster has no network that can be cut")
    }

    /// Cuts these directions between hosts, in namespaces or in proxies.
    ///
    /// # Errors
    ///
    /// If the cluster has neither, or the namespaces cannot be changed.
    pub fn cut(&self, directions: impl IntoIterator<Item = Direction>) -> Result<()> {
        match &self.namespaces {
            Some(namespaces) => namespaces.cut(directions),
            None => self.network().map(|network| network.cut(directions)),
        }
    }

    /// Ends all cuts.
    ///
    /// # Errors
    ///
    /// Those of [`Cluster::cut`].
    pub fn heal(&self) -> Result<()> {
        self.namespaces.as_ref().map_or_else(|| self.network().map(Network::heal), Namespaces::heal)
    }

    /// Changes the addresses of all hosts in their settings. No host may be running.
    ///
    /// # Errors
    ///
    /// If there are too few ports, or the settings cannot be written.
    pub fn move_all(&mut self) -> Result<()> {
        let count = self.hosts.len() as u64;
        ensure!(count * 2 <= HOSTS_MAX, "no ports are left for {count} hosts");
        let ports = self.ports.as_ref().context("the cluster has no block of ports")?;
        let moves: Vec<_> = (1..=count).map(|id| (ports.addresses(id), ports.addresses(id + count))).collect();
        for ((host, client), (_, to)) in self.hosts.iter_mut().zip(&mut self.clients).zip(&moves) {
            host.move_to(*to, &moves)?;
            *client = HostClient::new(to.client);
        }
        Ok(())
    }

    /// Waits until the cluster has `count` hosts, and all of them vote on all machines.
    ///
    /// # Errors
    ///
    /// If it takes too long, or a host has ended.
    pub async fn wait_for_members(&mut self, count: usize) -> Result<()> {
        until("all hosts to vote", PATIENCE, async || {
            if let Some(ended) = self.ended() {
                return Ok(Err(ended));
            }
            let mut asked = 0;
            for id in self.live() {
                let hosts = self.client(id)?.cluster().hosts(ListHosts {}).await?.into_inner().hosts;
                let all = hosts.iter().map(|host| host.replicas).max().unwrap_or_default();
                let vote = hosts.iter().filter(|host| host.votes > 0 && host.votes == all).count();
                ensure!(hosts.len() == count && vote == count, "{vote} of {count}, as host {id} knows: {hosts:?}");
                asked += 1;
            }
            ensure!(asked > 0, "no host runs");
            Ok(Ok(()))
        })
        .await?
    }

    fn ended(&mut self) -> Option<anyhow::Error> {
        self.hosts.iter_mut().find_map(|host| {
            host.ended().map(|status| anyhow!("host {} has ended ({status}):\n{}", host.id(), host.tail(30)))
        })
    }
}
