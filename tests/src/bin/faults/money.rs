//! Calls in a round: runs the [tellers], and renames them during faults.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use telegraft_client::{Client, Options};
use telegraft_modules::TELLER;
use telegraft_tests::{
    client::{ATTEMPT, HostClient},
    cluster::Cluster,
    namespaces,
    polling::{PATIENCE, until},
    tellers::{self, Checked, Tellers},
};
use tokio::{task::JoinSet, time::sleep};

use crate::{
    names::listed,
    operations::{COMMAND, attempt, succeed},
};

/// Longest pause between two writes of a client.
const THINK: Duration = Duration::from_millis(300);
/// Longest time from a rush of writes to the faults.
const RUSH: Duration = Duration::from_millis(40);
/// Longest pause before a rename, in milliseconds.
const RENAME_MS: u64 = 300;

/// The running tellers, and the renames that are under way.
pub struct Money {
    hosts: Vec<HostClient>,
    tellers: Tellers,
    rng: Rng,
    renames: JoinSet<Result<()>>,
}

impl Money {
    /// Creates the machines, and starts their clients and their server.
    ///
    /// # Errors
    ///
    /// If a command does not succeed.
    pub async fn start(cluster: &Cluster, has_namespaces: bool, seed: u64) -> Result<Self> {
        let hosts = cluster.clients().to_vec();
        let mut rng = Rng::with_seed(seed ^ 0x7e11);
        let options = Options { timeout: ATTEMPT, attempt_timeout: ATTEMPT / 3, ..Options::default() };
        let client = Client::new(hosts.iter().map(|host| host.address().to_string()), options)?;
        let address = if has_namespaces { namespaces::router() } else { Ipv4Addr::LOCALHOST };
        let mut tellers = Tellers::listen(SocketAddr::from((address, 0)), &client, rng.fork()).await?;
        let module = cluster.folder()?.join("teller.wasm");
        std::fs::write(&module, TELLER)?;
        for command in tellers.commands(&module.to_string_lossy()) {
            succeed(&hosts, &command).await?;
        }
        tellers.start(THINK, Arc::new(|_| ())).await?;
        Ok(Self { hosts, tellers, rng, renames: JoinSet::new() })
    }

    /// Begins to rename two of the machines, one after the other.
    pub async fn begin_renames(&mut self) {
        let mut hosts = self.hosts.clone();
        let mut rng = self.rng.fork();
        rng.shuffle(&mut hosts);
        // Without a fault yet, so that the commands are not delayed.
        let before = listed(&hosts).await;
        self.renames.spawn(async move {
            let before = before?;
            for (from, to) in tellers::renames(|name| before.contains_key(name), &mut rng) {
                sleep(Duration::from_millis(rng.u64(..RENAME_MS))).await;
                rename(&hosts, &before, from, to).await?;
            }
            Ok(())
        });
    }

    /// Returns when many calls are on their way.
    pub async fn rush(&mut self) {
        self.tellers.rush(RUSH, &mut self.rng).await;
    }

    /// Waits for the renames, if there are any, after all faults have ended.
    ///
    /// # Errors
    ///
    /// If one cannot be completed.
    pub async fn complete_renames(&mut self) -> Result<()> {
        self.renames.join_next().await.transpose()?.unwrap_or(Ok(())).context("renaming a teller")
    }

    /// Stops the clients, waits for the results of all calls, and checks them.
    ///
    /// # Errors
    ///
    /// If a call does not end, or a check fails.
    pub async fn end(self) -> Result<Checked> {
        self.tellers.stop();
        until("the end of all calls", PATIENCE, async || self.tellers.books().await).await?.check()
    }
}

/// Gives the machine that had the name `from` in the list `before` the name `to`, through one host after the other.
async fn rename(hosts: &[HostClient], before: &BTreeMap<String, u64>, from: &str, to: &str) -> Result<()> {
    let begun = Instant::now();
    for host in hosts.iter().cycle() {
        let Err(error) = attempt(host, &["machine", "rename", from, to].map(str::to_owned)).await? else { break };
        if listed(hosts).await?.get(to) == before.get(from) {
            break;
        }
        ensure!(begun.elapsed() < COMMAND, error);
    }
    Ok(())
}
