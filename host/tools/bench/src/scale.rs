//! The scenario `scale`: what it costs to be a member of a cluster, and what each further write costs there. Two fixed
//! rates tell these apart. If there are enough cores to give each host the same share in every cluster, it also finds
//! the capacity. Clients call any host, as behind a load balancer.

use std::{sync::Arc, time::Duration};

use serde_json::{Value, json};
use telegraft_cli_base::{connect::Timeout, failure::Failure, streams::stderr_line};

use crate::{
    cluster::Cluster,
    cores, many, measure,
    plan::{Pace, Plan},
    report::{Run, merge, rounded},
    workload::{Api, Data, Workload},
};

/// Time in which the hosts spread the leaders of new machines and compare their replicas, and that in which they are
/// then measured.
const SETTLE_TIME: Duration = Duration::from_secs(30);
const IDLE_TIME: Duration = Duration::from_secs(10);
/// Number of hosts that share a core while the capacity is measured.
const HOSTS_PER_CORE: usize = 3;
const ELECTIONS: &str = "telegraft_elections_total";

/// Creates machines like `main`, and measures the hosts without load and with each plan. Returns the results, and the
/// runs.
pub async fn run(
    cluster: &mut Cluster,
    count: u32,
    plans: &[Plan],
    timeout: Timeout,
) -> Result<(Value, Vec<Run>), Failure> {
    let hosts = cluster.addresses.len();
    let created = many::create(&cluster.addresses, count, if hosts < 3 { 1 } else { 3 }, timeout).await?;
    let mut results = measure::idle(cluster, SETTLE_TIME, IDLE_TIME).await?;
    let idle = results["idle_cpu_percent"].as_array().into_iter().flatten().filter_map(Value::as_f64).sum::<f64>()
        / hosts as f64;
    let workload = Workload::set_up(Api::Machines(count as usize), Data::default(), &cluster.addresses).await?;
    let elections = cluster.metric_sum(ELECTIONS).await?;
    let mut runs = Vec::new();
    for plan in plans {
        runs.push(measure::load(cluster, &workload, *plan).await?);
    }
    // The cost of a further write is the slope of the hosts' CPU time over the rate, between the first and the last
    // run.
    let rate_and_cpu_us = |run: Option<&Run>| {
        let rate = run?.figure("operations_per_second")?;
        Some((rate, rate * run?.figure("cpu_us_per_operation")?))
    };
    let further = match (rate_and_cpu_us(runs.first()), rate_and_cpu_us(runs.last())) {
        (Some((low_rate, low_cpu_us)), Some((high_rate, high_cpu_us))) => {
            Some(((high_cpu_us - low_cpu_us) / (high_rate - low_rate)).round())
        }
        _ => None,
    };
    // Hosts that have no core to spare use the same CPU time at any rate.
    let further = further.filter(|us| us.is_finite() && *us > 0.0);
    let cost = further.map_or_else(
        || "unknown: the rates need more cores, or a larger difference".to_owned(),
        |us| format!("{us} us"),
    );
    stderr_line(format_args!(
        "with {hosts} hosts, an idle one uses {idle:.2}% of a core; the cost of a further write is {cost}"
    ));
    let figures = json!({
        "hosts": hosts,
        "machines": count,
        "created_per_second": created.round(),
        "idle_cpu_percent_mean": rounded(idle, 2),
        "cpu_us_per_further_write": further,
        "cpu_us_per_write": runs.iter().map(|run| run.figure("cpu_us_per_operation")).collect::<Vec<_>>(),
        "failed_writes": runs.iter().filter_map(|run| run.figures["errors"].as_u64()).sum::<u64>(),
        "elections_under_load": cluster.metric_sum(ELECTIONS).await?.saturating_sub(elections),
    });
    merge(&mut results, figures);
    if let Some(run) = measure_capacity(cluster, &workload, plans[0]).await? {
        results["capacity_per_second"] = run.figures["operations_per_second"].clone();
        runs.push(run.with_label("each host with a third of a core"));
    }
    Ok((results, runs))
}

/// Confines each host to its share of a core, as if it had a small computer of its own, and writes as fast as the hosts
/// answer. The plan's clients are those of one core. They run on any core, which favors a cluster that leaves one free.
/// Returns `None` if the hosts do not fill whole cores, or need more than there are.
async fn measure_capacity(cluster: &mut Cluster, workload: &Arc<Workload>, plan: Plan) -> Result<Option<Run>, Failure> {
    let processes = cluster.processes();
    let allowed = cores::allowed();
    let needed = processes.len() / HOSTS_PER_CORE;
    if !processes.len().is_multiple_of(HOSTS_PER_CORE) || needed > allowed.len() {
        stderr_line(format_args!("the capacity is not measured: that needs a core for each {HOSTS_PER_CORE} hosts"));
        return Ok(None);
    }
    for (process, core) in processes.into_iter().zip(allowed[..needed].iter().cycle()) {
        cores::move_to(process, &[*core])
            .map_err(|e| Failure::refused(format!("cannot move a host to core {core}: {e}")))?;
    }
    measure::load(cluster, workload, Plan { pace: Pace::Closed, clients: plan.clients * needed, ..plan })
        .await
        .map(Some)
}
