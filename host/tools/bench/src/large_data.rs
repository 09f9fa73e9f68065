//! The scenarios of a cluster with much data: `snapshot` (what the copy of a large database costs the writes),
//! `restart` (how soon a host with long logs serves again) and `catch-up` (how fast a host that was down gets the
//! entries that it has missed).

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use futures::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Timeout},
    failure::Failure,
    output::{counted, format_count},
    streams::stderr_line,
};
use telegraft_directory::MAIN_NAME;
use telegraft_proto::{
    kv::PutRequest,
    v1::{MachineStatus, TakeSnapshot, TakenSnapshot},
};

use crate::{
    cluster::Cluster,
    link::{Call, Link},
    many, measure,
    plan::{Loss, Plan},
    progress::progress,
    report::{Run, median, milliseconds, rounded},
    workload::{Api, Data, PUT, Workload, machine_name},
};

/// Size of the values that fill a database. The key-value module takes up to 65,536 bytes.
const VALUE_BYTES: usize = 62_500;
/// Number of these values that are being written at the same time.
const FILLERS: usize = 32;
/// Deadline of the write of one.
const FILL_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for a snapshot, and for a host to catch up.
const COPY_TIMEOUT: Duration = Duration::from_secs(1_800);
/// Pause between two questions to a host that catches up.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Fills the machine `main` with `megabytes` of values. Then, `rounds` times, runs the load once without snapshots, and
/// once while the leader takes one snapshot after the other. Returns the results, and the runs.
pub async fn snapshot(
    cluster: &mut Cluster,
    data: Data,
    megabytes: u32,
    rounds: u32,
    plan: Plan,
) -> Result<(Value, Vec<Run>), Failure> {
    fill(&cluster.addresses, megabytes, &|_| String::new()).await?;
    let workload = Workload::set_up(Api::Kv, data, &cluster.addresses).await?;
    // Take a snapshot on each host now, so that none becomes due by itself during the runs without snapshots.
    for address in &cluster.addresses {
        take_snapshot(address).await?;
    }
    let mut runs = Vec::new();
    let mut taken = Vec::new();
    let mut p99_ms = [Vec::new(), Vec::new()];
    for with_snapshots in (0..rounds).flat_map(|_| [false, true]) {
        let leader = cluster.find_host(true).await?;
        let leader = cluster.addresses[leader].clone();
        let is_over = AtomicBool::new(!with_snapshots);
        let load = async {
            let run = measure::load(cluster, &workload, plan).await;
            is_over.store(true, Relaxed);
            run
        };
        let snapshots = async {
            while !is_over.load(Relaxed) {
                let snapshot = take_snapshot(&leader).await?;
                if !snapshot.existed {
                    taken.push(snapshot);
                }
            }
            Ok(())
        };
        let (run, ()) = tokio::try_join!(load, snapshots)?;
        let run = run.with_label(if with_snapshots { "with snapshots" } else { "without snapshots" });
        p99_ms[usize::from(with_snapshots)].extend(run.figure("p99_ms"));
        runs.push(run);
    }
    let [without, with] = p99_ms.clone().map(median);
    let ratio = rounded(with / without, 2);
    stderr_line(format_args!("p99 is {with:.2} ms with snapshots and {without:.2} ms without: {ratio} times as much"));
    let results = json!({
        "p99_ratio": ratio, "p99_ms_without": p99_ms[0], "p99_ms_with": p99_ms[1], "rate": plan.rate(),
        "errors": runs.iter().filter_map(|run| run.figures["errors"].as_u64()).sum::<u64>(),
        "snapshots": taken.len(), "snapshot_bytes": taken.last().map(|snapshot| snapshot.bytes),
        "snapshot_ms": median(taken.iter().map(|snapshot| snapshot.duration_ms as f64).collect()),
    });
    Ok((results, runs))
}

/// Writes `megabytes` of large values, each to the machine that `machine_of` names for its number.
pub async fn fill(hosts: &[String], megabytes: u32, machine_of: &dyn Fn(usize) -> String) -> Result<(), Failure> {
    let values = megabytes as usize * 1_000_000 / VALUE_BYTES;
    let links = Link::to_each(hosts, false, FILL_TIMEOUT)?;
    let bar = &progress(values as u64, "values");
    let put = |(number, link): (usize, _)| async move {
        let mut value = vec![0_u8; VALUE_BYTES];
        rand::fill(&mut value[..]);
        let call = Call::new(PUT, &PutRequest { key: format!("large-{number:09}"), value: value.into() });
        Link::call_with_retries(link, &Call { machine: machine_of(number), ..call }).await.map(|_| bar.inc(1))
    };
    stream::iter((0..values).zip(links.iter().cycle())).map(put).buffer_unordered(FILLERS).try_collect().await
}

async fn take_snapshot(address: &str) -> Result<TakenSnapshot, Failure> {
    let connection = Connection::to_any(&[address.to_owned()], Timeout(Some(COPY_TIMEOUT))).await?;
    let taken = connection.machines().snapshot(connection.request(TakeSnapshot::default())).await;
    Ok(taken.map_err(|status| Failure::from_status("taking a snapshot", &status))?.into_inner())
}

/// The settings of the scenario `restart`.
pub struct RestartScenario {
    pub api: Api,
    pub data: Data,
    /// Number of machines over which the preloaded entries are spread, including `main`.
    pub machines: u32,
    pub rounds: u32,
}

/// Spreads the preloaded entries over the machines. Then, in each round, kills a host and measures the time from its
/// start until it has answered a linearizable read of each machine.
pub async fn restart(cluster: &mut Cluster, scenario: RestartScenario, timeout: Timeout) -> Result<Value, Failure> {
    let RestartScenario { api, data, machines, rounds } = scenario;
    many::create(&cluster.addresses, machines - 1, cluster.addresses.len() as u32, timeout).await?;
    let share = Data { preload: data.preload / machines as usize, ..data };
    let mut workloads = Vec::new();
    for machine in (0..machines as usize - 1).map(machine_name).chain([String::new()]) {
        workloads.push(Workload::set_up_in(machine, api, share, &cluster.addresses).await?);
    }
    let mut ready_ms = Vec::new();
    for host in (0..cluster.addresses.len()).cycle().take(rounds as usize) {
        cluster.end_host(host, Loss::Killed).await?;
        let started_at = Instant::now();
        cluster.start()?;
        let address = &cluster.addresses[host..=host];
        try_join_all(workloads.iter().map(|workload| workload.wait_until_served(address, measure::PROBE_TIMEOUT)))
            .await?;
        ready_ms.push(milliseconds(started_at.elapsed()));
    }
    let entries = workloads.iter().map(|workload| workload.index).sum::<u64>();
    let ready = median(ready_ms.clone());
    stderr_line(format_args!(
        "a host with {} entries in {} served all of them {ready:.0} ms after its start",
        format_count(entries),
        counted(machines.into(), "machine")
    ));
    Ok(json!({ "ready_ms": ready, "ready_ms_each": ready_ms, "entries": entries, "machines": machines }))
}

/// Stops a follower, writes the preloaded entries of `data`, and starts it again. Measures the time from its start
/// until it has them in its log, and until it has applied them.
pub async fn catch_up(cluster: &mut Cluster, api: Api, data: Data) -> Result<Value, Failure> {
    let before = Workload::set_up(api, Data { preload: 0, ..data }, &cluster.addresses).await?.index;
    let follower = cluster.find_host(false).await?;
    cluster.end_host(follower, Loss::Stopped).await?;
    let mut others = cluster.addresses.clone();
    let address = others.remove(follower);
    let newest = Workload::set_up(api, data, &others).await?.index;
    let started_at = Instant::now();
    let mut connection = None;
    let mut logged_after = None;
    cluster.start()?;
    loop {
        let status = main_machine_status(&address, &mut connection).await.unwrap_or_default();
        logged_after = logged_after.or_else(|| (status.last_index >= newest).then(|| started_at.elapsed()));
        if status.applied_index >= newest {
            break;
        }
        cluster.check_alive()?;
        if started_at.elapsed() > COPY_TIMEOUT {
            return Err(Failure::refused(format!("a host has not caught up within {} s", COPY_TIMEOUT.as_secs())));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let entries = newest - before;
    let applied = started_at.elapsed();
    let [logged_rate, applied_rate] =
        [logged_after.unwrap_or(applied), applied].map(|time| (entries as f64 / time.as_secs_f64()).round() as u64);
    stderr_line(format_args!(
        "a host caught up with {} entries in {applied:.1?}: {} a second into its log, {} a second applied",
        format_count(entries),
        format_count(logged_rate),
        format_count(applied_rate)
    ));
    Ok(json!({
        "entries": entries, "caught_up_ms": milliseconds(applied),
        "logged_per_second": logged_rate, "applied_per_second": applied_rate,
    }))
}

/// The status of the machine `main` on a host; `None` while the host starts. `kept` caches the connection while it
/// works.
async fn main_machine_status(address: &str, kept: &mut Option<Connection>) -> Option<MachineStatus> {
    let connection = match kept.take() {
        Some(connection) => connection,
        None => Connection::to(address, Timeout::default()).await.ok()?,
    };
    let status = connection.status(false).await.ok()?;
    *kept = Some(connection);
    status.machines.into_iter().find(|machine| machine.machine == MAIN_NAME)
}
