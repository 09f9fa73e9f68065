//! The scenario `join`: what it costs the writes to many machines that a new host gets its share of their data.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Timeout},
    failure::Failure,
    streams::stderr_line,
};
use telegraft_proto::v1::{BalanceMachines, ListHosts, cluster_client::ClusterClient};

use crate::{
    cluster::Cluster,
    large_data, many, measure,
    plan::Plan,
    report::{Run, milliseconds, rounded},
    workload::{Api, Data, Workload, machine_name},
};

/// Time limit for the new host to get its replicas.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1_800);
/// Pause between two questions whether it has them.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Bytes a second below which the hosts count as done with the filling, and the time limit for that.
const SETTLED_BYTES_MAX: u64 = 1 << 20;
const SETTLE_SECONDS_MAX: u32 = 120;

/// The settings of the scenario `join`.
pub struct JoinScenario {
    pub data: Data,
    pub machines: u32,
    /// The size of the values in all machines together.
    pub megabytes: u32,
    pub plan: Plan,
    /// Number of runs before the host joins.
    pub rounds: u32,
}

/// Creates and fills the machines. Runs the load for the given rounds, and then again and again while a host joins and
/// the machines are balanced. Returns the results, and the runs.
pub async fn run(
    cluster: &mut Cluster,
    scenario: JoinScenario,
    timeout: Timeout,
) -> Result<(Value, Vec<Run>), Failure> {
    let JoinScenario { data, machines, megabytes, plan, rounds } = scenario;
    let hosts = cluster.addresses.len();
    let count = machines as usize;
    many::create(&cluster.addresses, machines, hosts as u32, timeout).await?;
    large_data::fill(&cluster.addresses, megabytes, &|number| machine_name(number % count)).await?;
    let workload = Workload::set_up(Api::Stores(count), data, &cluster.addresses).await?;
    until_settled(cluster).await;
    let mut before = Vec::new();
    for _ in 0..rounds {
        before.push(measure::load(cluster, &workload, plan).await?.with_label("before the join"));
    }
    let connection = Connection::to_any(&cluster.addresses, timeout).await?;
    let is_done = AtomicBool::new(false);
    cluster.add_host()?;
    let load = async {
        let mut during = Vec::new();
        while !is_done.load(Relaxed) {
            during.push(
                measure::load(cluster, &workload, Plan { warmup: Duration::ZERO, ..plan })
                    .await?
                    .with_label("during the join"),
            );
        }
        Ok(during)
    };
    let join = async { balance(&connection, hosts + 1).await.inspect(|_| is_done.store(true, Relaxed)) };
    let (mut during, (took, replicas)) = tokio::try_join!(load, join)?;
    let without = p99_ms(&before);
    let with = p99_ms(&during);
    let ratio = rounded(with / without, 2);
    stderr_line(format_args!(
        "the new host had {replicas} replicas after {took:.1?}; p99 was {with:.2} ms meanwhile, and {without:.2} ms before: \
         {ratio} times as much"
    ));
    before.append(&mut during);
    let results = json!({
        "p99_ratio": ratio, "p99_ms_without": without, "p99_ms_with": with, "rate": plan.rate(),
        "errors": before.iter().filter_map(|run| run.figures["errors"].as_u64()).sum::<u64>(),
        "joined_ms": milliseconds(took), "replicas": replicas, "machines": machines, "megabytes": megabytes,
    });
    Ok((results, before))
}

/// Waits until the hosts and the system have written all values to their final places. That work would count as the
/// usual latency.
async fn until_settled(cluster: &Cluster) {
    let written = || cluster.usage().iter().flatten().filter_map(|usage| usage.disk_bytes).sum::<u64>();
    for _ in 0..SETTLE_SECONDS_MAX {
        let before = written();
        tokio::time::sleep(Duration::from_secs(1)).await;
        if written().saturating_sub(before) < SETTLED_BYTES_MAX {
            break;
        }
    }
    nix::unistd::sync();
}

/// The p99 of all calls of these runs.
pub fn p99_ms(runs: &[Run]) -> f64 {
    let all = runs.iter().map(|run| run.latencies.clone()).reduce(|all, more| all + more);
    milliseconds(Duration::from_micros(all.map_or(0, |all| all.value_at_percentile(99.0))))
}

/// Waits until the cluster has so many hosts, and balances its machines. Returns how long that took, and the number of
/// the last host's replicas.
async fn balance(connection: &Connection, hosts: usize) -> Result<(Duration, u32), Failure> {
    let mut client = ClusterClient::new(connection.channel.clone());
    let started_at = Instant::now();
    while started_at.elapsed() < JOIN_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        let listed = client.hosts(connection.request(ListHosts {})).await;
        let listed =
            listed.map_err(|status| Failure::from_read_status("listing the hosts", &status))?.into_inner().hosts;
        // A refusal is temporary here: the new host is not connected yet, or a leader has changed.
        if let Some(new) = listed.get(hosts - 1)
            && client
                .balance(connection.request(BalanceMachines {}))
                .await
                .is_ok_and(|reply| reply.get_ref().moving == 0)
        {
            return Ok((started_at.elapsed(), new.replicas));
        }
    }
    Err(Failure::refused(format!("the new host has not got its replicas within {} s", JOIN_TIMEOUT.as_secs())))
}
