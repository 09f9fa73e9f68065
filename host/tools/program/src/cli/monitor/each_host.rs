//! Asks every host of a cluster, for the commands that show what only each host knows. The hosts are asked at the same
//! time, and one that is down does not keep the command from showing the others.

use std::time::{Duration, Instant};

use clap::Args;
use futures::future::join_all;
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::{Failure, FailureKind},
};
use telegraft_proto::v1::{HostList, ListHosts, cluster_client::ClusterClient, monitor_client::MonitorClient};
use tonic::{Status, transport::Channel};

/// Interval at which a command that keeps running looks for new hosts.
const LIST_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum size of a reply, in bytes.
const REPLY_BYTES_MAX: usize = 64 << 20;

/// Chooses the hosts to ask.
#[derive(Args, Debug)]
pub struct WhichHosts {
    /// Ask only these hosts, separated by commas [default: all hosts of the cluster of --host]
    #[arg(long, value_name = "ADDR,…", value_delimiter = ',')]
    hosts: Vec<String>,
}

/// A host, and what a command remembers of it.
pub struct PolledHost<T> {
    /// The host's id; 0 if it was named by its address.
    pub id: u64,
    /// The host's client address.
    pub address: String,
    /// What the command remembers.
    pub state: T,
    connection: Option<Connection>,
}

/// The hosts that a command asks.
pub struct EachHost<'a, T> {
    /// The hosts, in the order of their ids or of the command line.
    pub hosts: Vec<PolledHost<T>>,
    target: &'a Target,
    /// When the cluster was last asked for its hosts; `None` if the command line names them.
    listed_at: Option<Instant>,
}

/// A client of the service `Monitor`.
pub fn monitor_client(connection: &Connection) -> MonitorClient<Channel> {
    MonitorClient::new(connection.channel.clone()).max_decoding_message_size(REPLY_BYTES_MAX)
}

/// Fetches the cluster's hosts, as one of them knows them.
pub async fn list_hosts(connection: &Connection) -> Result<HostList, Status> {
    Ok(ClusterClient::new(connection.channel.clone()).hosts(connection.request(ListHosts {})).await?.into_inner())
}

impl<'a, T: Default> EachHost<'a, T> {
    /// Finds the hosts.
    pub async fn find(target: &'a Target, which: &WhichHosts) -> Result<Self, Failure> {
        let mut all = Self { hosts: Vec::new(), target, listed_at: None };
        if which.hosts.is_empty() {
            let listed = list_hosts(&target.connect().await?).await;
            all.update_hosts(listed.map_err(|status| Failure::from_read_status("cannot list the hosts", &status))?);
        } else {
            all.hosts = which.hosts.iter().map(|address| PolledHost::new(0, address.clone())).collect();
        }
        Ok(all)
    }

    /// Replaces the hosts by those of a new list. A host with the same id and address keeps its connection and its
    /// state.
    fn update_hosts(&mut self, list: HostList) {
        let mut before = std::mem::take(&mut self.hosts);
        for host in list.hosts {
            let known = before.iter().position(|old| old.id == host.host_id && old.address == host.client_address);
            self.hosts
                .push(known.map_or_else(|| PolledHost::new(host.host_id, host.client_address), |at| before.remove(at)));
        }
        self.listed_at = Some(Instant::now());
    }

    /// Calls all hosts at once, and returns the results in the order of [`Self::hosts`]. `doing` begins the message of
    /// a failure. A host whose call fails gets a new connection the next time.
    pub async fn call_all<R>(
        &mut self,
        doing: &str,
        call: impl AsyncFn(&Connection, &T) -> Result<R, Status>,
    ) -> Vec<Result<R, Failure>> {
        if self.listed_at.is_some_and(|at| at.elapsed() >= LIST_INTERVAL)
            && let Some(connection) = self.hosts.iter().find_map(|host| host.connection.as_ref())
            && let Ok(listed) = list_hosts(connection).await
        {
            self.update_hosts(listed);
        }
        let target = self.target;
        let call = &call;
        join_all(self.hosts.iter_mut().map(|host| async move {
            let connection = match host.connection.take() {
                Some(connection) => connection,
                None => Connection::to(&host.address, target.timeout).await.map_err(|why| {
                    Failure::new(FailureKind::Unreachable, format!("cannot reach {}: {why}", host.address))
                })?,
            };
            let reply =
                call(&connection, &host.state).await.map_err(|status| Failure::from_read_status(doing, &status))?;
            host.connection = Some(connection);
            Ok(reply)
        }))
        .await
    }
}

impl<T: Default> PolledHost<T> {
    fn new(id: u64, address: String) -> Self {
        Self { id, address, state: T::default(), connection: None }
    }
}

/// Returns the replies if a host has answered. Otherwise the failure, preferably of a host that was reached.
pub fn unless_all_failed<R>(replies: Vec<Result<R, Failure>>) -> Result<Vec<Result<R, Failure>>, Failure> {
    if replies.iter().any(Result::is_ok) {
        return Ok(replies);
    }
    let first =
        replies.into_iter().filter_map(Result::err).min_by_key(|failure| failure.kind == FailureKind::Unreachable);
    Err(first.unwrap_or_else(|| Failure::refused("this host knows no hosts yet: try again")))
}

/// The first line of a failure's message.
pub fn first_line(failure: &Failure) -> &str {
    failure.message.lines().next().unwrap_or_default()
}
