//! The cluster under load: a given one, or one of Telegraft or etcd that the benchmark starts. Hosts are identified by
//! their position in the list of addresses.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Once,
    time::{Duration, Instant},
};

use clap::Args;
use telegraft_cli_base::{
    connect::{Connection, Timeout},
    failure::Failure,
    local::{LocalCluster, Ports, free_ports},
    streams::stderr_line,
};
use telegraft_directory::MAIN_NAME;
use telegraft_proto::v1::Role;
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{
    delay::Network,
    etcd::{self, EtcdHost},
    link::Link,
    plan::{Loss, To},
    processes::{self, Usage},
};

/// Time limit for a cluster to elect a leader.
pub const ELECTION_WAIT_MAX: Duration = Duration::from_secs(60);
/// Number of hosts that the settings of an own cluster list. Further ones join it, and cannot be behind proxies.
pub const LISTED_MAX: usize = 9;

/// Pause between two questions about the leader.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time limit for a host's metrics.
const METRICS_TIME_MAX: Duration = Duration::from_secs(60);
/// How long a host may take to stop.
const STOP_GRACE: Duration = Duration::from_secs(5);

/// Where and with what the benchmark runs.
#[derive(Args, Debug)]
pub struct Site {
    /// Parent of the temporary folders of own clusters; created if missing. Its disk is what is measured
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub data: PathBuf,
    /// Another `telegraft` program for the hosts of own clusters, to compare two builds with the same clients
    #[arg(long, value_name = "FILE", hide = true)]
    host_binary: Option<PathBuf>,
    /// Delay what the hosts of own clusters send each other, so that a round trip takes at least this long. Clients are
    /// not delayed
    #[arg(long, value_name = "MS", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=1_000))]
    pub round_trip: u64,

    /// Number of threads for the clients
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub threads: u16,
}

impl Site {
    async fn network(&self, size: usize) -> Result<(Vec<Ports>, Network), Failure> {
        let ports = free_ports(size)?;
        Network::start(&ports, Duration::from_millis(self.round_trip)).await.map(|network| (ports, network))
    }

    /// Creates the temporary folder of a cluster.
    pub fn folder(&self) -> Result<TempDir, Failure> {
        static WARNING: Once = Once::new();
        let data = self.data.display();
        let folder = std::fs::create_dir_all(&self.data)
            // The removal of an earlier cluster must not reach the disk during this one's measurement.
            .and_then(|()| std::fs::File::open(&self.data)?.sync_all())
            .and_then(|()| tempfile::Builder::new().prefix("telegraft-bench-").tempdir_in(&self.data))
            .map_err(|error| Failure::usage(format!("cannot create a folder in {data}: {error}")))?;
        if matches!(processes::file_system(&self.data).as_deref(), Some("tmpfs" | "ramfs")) {
            WARNING.call_once(|| {
                stderr_line(format_args!(
                    "warning: {data} is in memory, where fsync costs nothing; choose a folder on a disk with --data"
                ));
            });
        }
        Ok(folder)
    }
}

enum Hosts {
    Given,
    Telegraft(LocalCluster),
    Etcd(Vec<EtcdHost>),
}

/// A running cluster. Dropping one that the benchmark has started kills its hosts, and removes their data.
pub struct Cluster {
    /// The hosts' addresses for clients.
    pub addresses: Vec<String>,
    /// The machine under load; empty for `main`.
    pub machine: String,
    hosts: Hosts,
    // Dropped after the hosts.
    _folder: Option<TempDir>,
    _network: Option<Network>,
}

impl Cluster {
    /// A cluster that someone else runs, and the machine in it that gets the load.
    pub fn given(addresses: &[String], machine: &str) -> Self {
        Self {
            addresses: addresses.to_vec(),
            machine: machine.to_owned(),
            hosts: Hosts::Given,
            _folder: None,
            _network: None,
        }
    }

    /// Whether someone else runs it.
    pub fn is_given(&self) -> bool {
        matches!(self.hosts, Hosts::Given)
    }

    /// Starts a cluster of Telegraft, and waits for its leader.
    pub async fn telegraft(site: &Site, size: usize) -> Result<Self, Failure> {
        Self::telegraft_with(site, size, None).await
    }

    /// Like [`Self::telegraft`], with hosts whose priority is lowered by `nice`.
    pub async fn telegraft_with(site: &Site, size: usize, nice: Option<u8>) -> Result<Self, Failure> {
        let folder = site.folder()?;
        let (ports, network) = site.network(size).await?;
        let (listed, joining) = ports.split_at(size.min(LISTED_MAX));
        let mut local = LocalCluster::prepare(folder.path(), listed)?;
        local.set_peer_addresses(&network.peers)?;
        local.program.clone_from(&site.host_binary);
        local.nice = nice;
        local.start()?;
        joining.iter().try_for_each(|ports| local.add_host(*ports))?;
        local.wait_for_leader(ELECTION_WAIT_MAX).await?;
        let addresses = local.hosts.iter().map(|host| host.client_address()).collect();
        Ok(Self {
            addresses,
            machine: String::new(),
            hosts: Hosts::Telegraft(local),
            _folder: Some(folder),
            _network: Some(network),
        })
    }

    /// Starts a cluster of etcd, and waits for its leader.
    pub async fn etcd(site: &Site, size: usize, program: &Path) -> Result<Self, Failure> {
        let folder = site.folder()?;
        let (ports, network) = site.network(size).await?;
        let hosts = EtcdHost::prepare(program, folder.path(), &ports, &network.peers);
        let addresses = hosts.iter().map(|host| host.address.clone()).collect();
        let mut cluster = Self {
            addresses,
            machine: String::new(),
            hosts: Hosts::Etcd(hosts),
            _folder: Some(folder),
            _network: Some(network),
        };
        cluster.start()?;
        cluster.find_host(true).await?;
        Ok(cluster)
    }

    /// Starts the hosts that are not running.
    pub fn start(&mut self) -> Result<(), Failure> {
        match &mut self.hosts {
            Hosts::Given => Ok(()),
            Hosts::Telegraft(local) => local.start(),
            Hosts::Etcd(hosts) => hosts.iter_mut().try_for_each(EtcdHost::start),
        }
    }

    /// Starts another host of Telegraft, which joins the cluster. It gets no calls.
    pub fn add_host(&mut self) -> Result<(), Failure> {
        let Hosts::Telegraft(local) = &mut self.hosts else {
            return Err(Failure::usage("hosts join only --own-cluster"));
        };
        free_ports(1)?.into_iter().try_for_each(|ports| local.add_host(ports))
    }

    /// Ends a host, and waits for its exit. A host of etcd is always killed.
    pub async fn end_host(&mut self, host: usize, how: Loss) -> Result<(), Failure> {
        match &mut self.hosts {
            Hosts::Given => return Err(Failure::usage("only hosts of --own-cluster can be killed or stopped")),
            Hosts::Telegraft(local) if how == Loss::Stopped => {
                local.stop_host(local.hosts[host].id, STOP_GRACE).await?
            }
            Hosts::Telegraft(local) => local.kill(local.hosts[host].id)?,
            Hosts::Etcd(hosts) => hosts[host].kill(),
        }
        Ok(())
    }

    /// Fails if a host has exited by itself.
    pub fn check_alive(&mut self) -> Result<(), Failure> {
        let death = match &mut self.hosts {
            Hosts::Given => None,
            Hosts::Telegraft(local) => local.reap_exited_hosts().into_iter().next().map(|death| death.report),
            Hosts::Etcd(hosts) => hosts.iter_mut().find_map(EtcdHost::exit_report),
        };
        death.map_or(Ok(()), |report| Err(Failure::refused(report)))
    }

    /// What each host has used since its start; `None` if it is not running. Empty for a given cluster.
    pub fn usage(&self) -> Vec<Option<Usage>> {
        match &self.hosts {
            Hosts::Given => Vec::new(),
            Hosts::Telegraft(local) => local.hosts.iter().map(|host| Usage::of_process(host.pid()?)).collect(),
            Hosts::Etcd(hosts) => hosts.iter().map(|host| Usage::of_process(host.pid()?)).collect(),
        }
    }

    /// The process ids of the running hosts of Telegraft that the benchmark has started.
    pub fn processes(&self) -> Vec<u32> {
        let Hosts::Telegraft(local) = &self.hosts else { return Vec::new() };
        local.hosts.iter().filter_map(|host| host.pid()).collect()
    }

    /// The sum over all hosts of a metric without labels. It is 0 unless the benchmark has started hosts of Telegraft.
    pub async fn metric_sum(&self, name: &str) -> Result<u64, Failure> {
        let Hosts::Telegraft(local) = &self.hosts else { return Ok(0) };
        let mut sum = 0;
        for address in local.hosts.iter().map(|host| host.settings.http_listen) {
            let page = tokio::time::timeout(METRICS_TIME_MAX, metrics(address)).await.ok().and_then(Result::ok);
            let count = page.and_then(|page| {
                page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<u64>().ok())
            });
            sum += count.ok_or_else(|| Failure::refused(format!("cannot read {name} in http://{address}/metrics")))?;
        }
        Ok(sum)
    }

    /// The addresses that get the calls.
    pub async fn targets(&mut self, to: To) -> Result<Vec<String>, Failure> {
        if to == To::All {
            return Ok(self.addresses.clone());
        }
        let host = self.find_host(to == To::Leader).await?;
        Ok(vec![self.addresses[host].clone()])
    }

    /// The position of the host that leads the machine if `leads` is true, otherwise that of the first follower. In a
    /// cluster that the benchmark has started, this waits for an election. In a given cluster, it fails at once if
    /// there is no such host.
    pub async fn find_host(&mut self, leads: bool) -> Result<usize, Failure> {
        let started_at = Instant::now();
        loop {
            self.check_alive()?;
            for (host, address) in self.addresses.iter().enumerate() {
                if self.leads(address).await == Some(leads) {
                    return Ok(host);
                }
            }
            if self.is_given() || started_at.elapsed() > ELECTION_WAIT_MAX {
                let role = if leads { "the leader" } else { "a follower" };
                return Err(Failure::refused(format!("none of these hosts is {role}: {}", self.addresses.join(", "))));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the host with this address leads the machine, or etcd's cluster; `None` if it does not answer.
    async fn leads(&self, address: &str) -> Option<bool> {
        if matches!(self.hosts, Hosts::Etcd(_)) {
            return etcd::leads(&Link::new(address, false, Timeout::default().for_ordinary_call()).ok()?).await;
        }
        let name = if self.machine.is_empty() { MAIN_NAME } else { self.machine.as_str() };
        Some(machines_led_by(address).await?.iter().any(|machine| machine == name))
    }
}

/// The names of the machines that a host of Telegraft leads; `None` if it does not serve clients.
pub async fn machines_led_by(address: &str) -> Option<Vec<String>> {
    let status = Connection::to(address, Timeout::default()).await.ok()?.status(false).await.ok()?;
    let led = status.machines.into_iter().filter(|machine| machine.role() == Role::Leader);
    status.waiting.is_empty().then(|| led.map(|machine| machine.machine).collect())
}

async fn metrics(address: SocketAddr) -> std::io::Result<String> {
    let mut socket = TcpStream::connect(address).await?;
    let mut page = String::new();
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    socket.read_to_string(&mut page).await?;
    Ok(page)
}
