//! `telegraft cluster init --once`: the form of `cluster init` that a script may run at every start.
//!
//! A host that has lost its data looks like a new one, and cannot tell the difference while the others are down. So a
//! cluster is created only after every host has answered that it belongs to none.

use std::time::{Duration, Instant};

use telegraft_cli_base::{
    connect::{Connection, Target, Timeout, endpoint},
    failure::{Failure, FailureKind, in_one_line},
    output::Output,
    streams::stderr_line,
};
use telegraft_proto::v1::{HostStatus, InitCluster, InitializedCluster, cluster_client::ClusterClient};

/// How long to wait for all hosts, unless `--timeout` sets another time. They may have to fetch an image first.
const HOSTS_TIMEOUT: Duration = Duration::from_secs(300);
/// Deadline of the call that creates the cluster, for which the host asks the other hosts.
const CREATE_TIMEOUT: Duration = Duration::from_secs(15);
/// Pause between two rounds of questions.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How the command has ended.
pub enum InitOutcome {
    /// It has created this cluster.
    Created(InitializedCluster),
    /// This host was a member already.
    AlreadyMember(Box<HostStatus>),
}

/// Creates a cluster with the first of the target's hosts, unless one of them is a member of a cluster.
///
/// # Errors
///
/// Fails if no host is known to be a member, and not all have answered in time.
pub async fn init_once(target: &Target, name: Option<&str>, output: Output) -> Result<InitOutcome, Failure> {
    for address in &target.hosts {
        endpoint(address).map_err(Failure::usage)?;
    }
    let started_at = Instant::now();
    let mut reported = String::new();
    loop {
        let missing = match try_init(&target.hosts, name).await {
            Ok(outcome) => return Ok(outcome),
            Err(missing) => missing,
        };
        if started_at.elapsed() >= target.timeout.or(HOSTS_TIMEOUT) {
            let advice = "start all hosts, and run this command again: a host that does not answer may have the data";
            return Err(Failure::new(
                FailureKind::Unreachable,
                format!("no cluster yet: {missing}\n  what to do: {advice}"),
            ));
        }
        if !output.json && missing != reported {
            stderr_line(format_args!("waiting for {missing}"));
            reported = missing;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Asks all hosts, and creates the cluster if none of them belongs to one. The error names the hosts that have not
/// answered, or the one that has refused.
async fn try_init(hosts: &[String], name: Option<&str>) -> Result<InitOutcome, String> {
    let ask = async |address: &String| {
        let connection = Connection::to(address, Timeout::default()).await?;
        let status = connection.status(false).await.map_err(|status| in_one_line(&status))?;
        Ok::<_, String>((connection, status))
    };
    let mut first = None;
    let mut silent = Vec::new();
    for (address, answer) in hosts.iter().zip(futures::future::join_all(hosts.iter().map(ask)).await) {
        match answer {
            Ok((_, status)) if !status.cluster_id.is_empty() => {
                return Ok(InitOutcome::AlreadyMember(Box::new(status)));
            }
            Ok((connection, _)) => first = first.or(Some((address, connection))),
            Err(why) => silent.push(format!("{address}: {why}")),
        }
    }
    let (address, connection) = match first {
        Some(first) if silent.is_empty() => first,
        _ => return Err(silent.join("; ")),
    };
    let request = connection.request_within(InitCluster { name: name.unwrap_or_default().to_owned() }, CREATE_TIMEOUT);
    match ClusterClient::new(connection.channel.clone()).init(request).await {
        Ok(created) => Ok(InitOutcome::Created(created.into_inner())),
        Err(status) => Err(format!("{address}: {}", in_one_line(&status))),
    }
}
