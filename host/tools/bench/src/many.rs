//! The scenario `many`: creates many machines with one module, and measures how fast that is, what they cost while they
//! are idle, the writes a second to one, to a few and to many of them, how soon all take writes again after a host is
//! killed, and how soon a host with them is ready after a restart. On a given cluster, it measures only the creation
//! and the writes.

use std::{
    cell::Cell,
    collections::BTreeMap,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::{Duration, Instant},
};

use futures::{StreamExt as _, future::try_join_all, stream};
use serde_json::{Value, json};
use telegraft_cli_base::{
    cluster,
    connect::{Connection, Timeout},
    failure::Failure,
    machines,
    output::counted,
    streams::stderr_line,
};
use telegraft_directory::MACHINES_MAX;
use telegraft_proto::v1::{
    CreateMachine, DropMachine, HostStatus, MachineStatus, TransferLeadership, cluster_client::ClusterClient,
};
use tonic::Code;

use crate::{
    cluster::{Cluster, ELECTION_WAIT_MAX, machines_led_by},
    link::Link,
    measure,
    plan::{Loss, Plan},
    progress::progress,
    report::{Run, merge, milliseconds, rounded},
    workload::{Api, Data, MACHINES_PREFIX, Workload, machine_name, write_to_machine},
};

/// Maximum number of machines that are created. The cluster's limit counts `main` too.
const COUNT_MAX: u32 = MACHINES_MAX as u32 - 1;
/// Number of machines that are being created at the same time.
const CREATORS: usize = 32;
/// Time limit for the creation of one machine.
const CREATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for the comparison of replicas to make progress.
const COMPARING_TIME: Duration = Duration::from_secs(15);
/// Time after which hosts have closed idle databases and freed their memory.
const CLOSING_TIME: Duration = Duration::from_secs(40);
/// How long the CPU use of the idle hosts is measured.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// Maximum number of machines that get writes.
const ACTIVE_MAX: usize = 1_000;
/// The share of them that a host is given before it is killed.
const LED_PERCENT: usize = 60;
/// Pause between two questions whether a host has applied all entries.
const APPLIED_POLL: Duration = Duration::from_millis(250);
/// Number of times that the writes are measured. The runs take turns, so that other work on this computer affects all
/// of them.
const ROUNDS: u32 = 2;

/// The scenario's machines on a given cluster.
pub struct CreatedMachines {
    connection: Connection,
    count: u32,
}

impl CreatedMachines {
    /// Drops those that exist. A creation that was interrupted may still complete afterwards; the next run then says
    /// so.
    pub async fn drop_all(self) -> Result<(), Failure> {
        let Self { connection, count } = self;
        stderr_line("dropping the benchmark's machines");
        let bar = progress(count.into(), "machines dropped");
        let drop_one = async |name| {
            let dropped = connection
                .machines()
                .drop(connection.request_within(DropMachine { name, force: false }, CREATION_TIMEOUT))
                .await;
            bar.inc(1);
            match dropped {
                Err(status) if status.code() != Code::NotFound => Err(leftover_machines_failure(&format!(
                    "cannot drop the benchmark's machines: {}",
                    status.message()
                ))),
                _ => Ok(()),
            }
        };
        let dropped = stream::iter((0..count as usize).map(machine_name)).map(drop_one).buffer_unordered(CREATORS);
        // One failure must not leave the other machines behind.
        dropped.collect::<Vec<_>>().await.into_iter().collect()
    }
}

/// An error that says how to find the machines that a run has left.
pub fn leftover_machines_failure(what: &str) -> Failure {
    Failure::refused(format!(
        "{what}. If an interrupted run has left machines, drop them: `telegraft machine list {MACHINES_PREFIX}` lists them"
    ))
}

/// Creates `count` machines like the machine `main`, and measures them. Returns the results, and the runs with writes.
/// On a given cluster, sets `created` before the first one.
pub async fn run(
    cluster: &mut Cluster,
    count: u32,
    plan: Plan,
    timeout: Timeout,
    created: &Cell<Option<CreatedMachines>>,
) -> Result<(Value, Vec<Run>), Failure> {
    let count = count.min(COUNT_MAX);
    if !cluster.is_given() {
        return create_and_measure(cluster, count, plan, timeout).await;
    }
    let connection = Connection::to_any(&cluster.addresses, timeout).await?;
    if let Some(found) = machines::local_list(&connection, MACHINES_PREFIX).await?.first() {
        return Err(leftover_machines_failure(&format!(
            "the scenario many names its machines {MACHINES_PREFIX}N, and the cluster has the machine {}",
            found.name
        )));
    }
    created.set(Some(CreatedMachines { connection, count }));
    create_and_measure(cluster, count, plan, timeout).await
}

/// Creates `count` machines, and returns the figures of that as JSON. If the benchmark has started the cluster itself,
/// it then waits until the hosts are idle, and measures them for `idle_time`.
pub async fn create_and_leave_idle(
    cluster: &mut Cluster,
    count: u32,
    idle_time: Duration,
    timeout: Timeout,
) -> Result<Value, Failure> {
    let count = count.min(COUNT_MAX);
    // The clients may know only some hosts of a given cluster.
    let hosts = cluster::hosts(&Connection::to_any(&cluster.addresses, timeout).await?).await?;
    let replicas = if hosts.len().max(cluster.addresses.len()) < 3 { 1 } else { 3 };
    let per_second = create(&cluster.addresses, count, replicas, timeout).await?;
    stderr_line(format_args!("{} created, {per_second:.0} a second", counted(count.into(), "machine")));
    let mut results = json!({ "machines": count, "replicas": replicas, "created_per_second": per_second.round() });
    if !cluster.is_given() {
        until_compared(&cluster.addresses[0]).await;
        merge(&mut results, measure::idle(cluster, CLOSING_TIME, idle_time).await?);
    }
    Ok(results)
}

/// Creates `count` machines and measures writes to them. Returns the figures as JSON, and the runs of the writes. If
/// the benchmark has started the cluster itself, it also measures the idle cluster, and kills a host to measure the
/// failover and the restart.
async fn create_and_measure(
    cluster: &mut Cluster,
    count: u32,
    plan: Plan,
    timeout: Timeout,
) -> Result<(Value, Vec<Run>), Failure> {
    let mut results = create_and_leave_idle(cluster, count, IDLE_TIME, timeout).await?;
    let active = ACTIVE_MAX.min(count as usize);
    let (figures, runs) = measure_writes(cluster, active, plan).await?;
    merge(&mut results, figures);
    if cluster.is_given() {
        return Ok((results, runs));
    }
    let killed = if cluster.addresses.len() > 1 {
        let (killed, figures) = measure_failover(cluster, active).await?;
        merge(&mut results, figures);
        killed
    } else {
        cluster.end_host(0, Loss::Killed).await.map(|()| 0)?
    };
    let ready = start_again(cluster, killed).await?;
    stderr_line(format_args!("a host was ready {ready:.1?} after its restart"));
    results["ready_after_restart_ms"] = json!(milliseconds(ready));
    Ok((results, runs))
}

/// Measures the writes to one, to a few and to all `active` machines, in turns.
async fn measure_writes(cluster: &mut Cluster, active: usize, plan: Plan) -> Result<(Value, Vec<Run>), Failure> {
    let mut rates = BTreeMap::from([1, 8.min(active), active].map(|spread| (spread, 0.0)));
    let mut runs = Vec::new();
    let opened = measure_opening(&cluster.addresses, active).await?;
    stderr_line(format_args!("all hosts had applied a first write to {active} idle machines after {opened:.1?}"));
    for _ in 0..ROUNDS {
        for (spread, rate) in &mut rates {
            let workload = Workload::set_up(Api::Machines(*spread), Data::default(), &cluster.addresses).await?;
            until_applied(&cluster.addresses).await?;
            let run = measure::load(cluster, &workload, plan).await?;
            *rate += (run.figure("operations_per_second").unwrap_or(0.0) / f64::from(ROUNDS)).round();
            runs.push(run);
        }
    }
    let ratios: BTreeMap<_, _> = rates.iter().map(|(spread, rate)| (*spread, rounded(rate / rates[&1], 2))).collect();
    stderr_line(format_args!("writes to so many machines, as a share of those to one: {ratios:?}"));
    Ok((
        json!({ "writes_per_second": rates, "shares_of_one_machine": ratios, "opened_ms": milliseconds(opened) }),
        runs,
    ))
}

/// Waits until the replicas of all new machines have compared their digests once, or until that makes no more progress.
async fn until_compared(address: &str) {
    let mut before = usize::MAX;
    loop {
        tokio::time::sleep(COMPARING_TIME).await;
        let Ok(connection) = Connection::to(address, Timeout::default()).await else { return };
        let machines = connection.status(false).await.unwrap_or_default().machines;
        let left = machines.iter().filter(|machine| machine.verified_index == 0).count();
        if left == 0 || left >= before {
            return;
        }
        before = left;
        stderr_line(format_args!("the replicas of {} have yet to be compared", counted(left as u64, "machine")));
    }
}

/// Writes to so many machines. Returns how long it took until all hosts had opened them.
async fn measure_opening(addresses: &[String], count: usize) -> Result<Duration, Failure> {
    let started_at = Instant::now();
    Workload::set_up(Api::Machines(count), Data::default(), addresses).await?;
    until_applied(addresses).await.map(|()| started_at.elapsed())
}

/// Waits until the hosts have applied and committed all entries. A write is answered before its followers have, and
/// their work would count in the next run.
async fn until_applied(addresses: &[String]) -> Result<(), Failure> {
    let deadline = Instant::now() + CREATION_TIMEOUT;
    for address in addresses {
        let connection = Connection::to_any(std::slice::from_ref(address), Timeout::default()).await?;
        // Later entries do not count: thousands of machines may have checkpoints all the time.
        let ends: BTreeMap<_, _> =
            status(&connection).await?.machines.into_iter().map(|one| (one.machine, one.last_index)).collect();
        let is_behind = |one: &MachineStatus| ends.get(&one.machine).is_some_and(|end| one.applied_index < *end);
        while status(&connection).await?.machines.iter().any(is_behind) && Instant::now() < deadline {
            tokio::time::sleep(APPLIED_POLL).await;
        }
    }
    Ok(())
}

async fn status(connection: &Connection) -> Result<HostStatus, Failure> {
    connection.status(false).await.map_err(|status| Failure::from_read_status("asking for a host's status", &status))
}

/// Has a host lead half of these machines, or somewhat more: it soon hands some back.
async fn lead_half(address: &String, names: &[String]) -> Result<(), Failure> {
    let connection = Connection::to_any(std::slice::from_ref(address), Timeout::default()).await?;
    let to = status(&connection).await?.host_id;
    let led = machines_led_by(address).await.unwrap_or_default();
    let (own, others): (Vec<_>, Vec<_>) = names.iter().partition(|name| led.contains(name));
    let transfers = others.into_iter().take((names.len() * LED_PERCENT / 100).saturating_sub(own.len())).map(|name| {
        let request = connection.request(TransferLeadership { machine: name.clone(), to });
        let mut client = ClusterClient::new(connection.channel.clone());
        // The results say how many it leads.
        async move { drop(client.transfer_leader(request).await) }
    });
    stream::iter(transfers).buffer_unordered(CREATORS).count().await;
    Ok(())
}

/// Writes to all active machines at once, kills a host that leads half of them, and writes to all again. Returns that
/// host, and the results.
async fn measure_failover(cluster: &mut Cluster, active: usize) -> Result<(usize, Value), Failure> {
    let names: Vec<String> = (0..active).map(machine_name).collect();
    let host = cluster.addresses.len() - 1;
    let mut links = Link::to_each(&cluster.addresses, false, ELECTION_WAIT_MAX)?;
    links.remove(host);
    let write_to_all = async || {
        let machines = (0..active).zip(links.iter().cycle());
        try_join_all(machines.map(async |(machine, link)| link.call_with_retries(&write_to_machine(machine)).await))
            .await
    };
    let started_at = Instant::now();
    write_to_all().await?;
    let before = started_at.elapsed();
    lead_half(&cluster.addresses[host], &names).await?;
    let led =
        machines_led_by(&cluster.addresses[host]).await.iter().flatten().filter(|name| names.contains(name)).count();
    let killed_at = Instant::now();
    cluster.end_host(host, Loss::Killed).await?;
    write_to_all().await?;
    let after = killed_at.elapsed();
    stderr_line(format_args!(
        "the leader of {led} of {active} active machines was killed; all had taken a write {after:.1?} later \
         ({before:.1?} without a kill)"
    ));
    let results = json!({
        "active_machines": active, "led_by_killed_host": led,
        "all_written_ms": milliseconds(before), "all_written_after_kill_ms": milliseconds(after),
    });
    Ok((host, results))
}

/// Creates the machines through all hosts. Returns how many were created a second.
pub async fn create(addresses: &[String], count: u32, replicas: u32, timeout: Timeout) -> Result<f64, Failure> {
    let connect = addresses.iter().map(|address| Connection::to_any(std::slice::from_ref(address), timeout));
    let connections = try_join_all(connect).await?;
    let next = AtomicU32::new(0);
    let bar = progress(count.into(), "machines");
    let begin = Instant::now();
    let creator = async |number: usize| {
        let connection = &connections[number % connections.len()];
        loop {
            let number = next.fetch_add(1, Relaxed);
            if number >= count {
                return Ok::<_, Failure>(());
            }
            let message = CreateMachine {
                name: machine_name(number as usize),
                replicas,
                from: "main".to_owned(),
                own_module: false,
            };
            let created = connection.machines().create(connection.request_within(message, CREATION_TIMEOUT)).await;
            created.map_err(|status| Failure::from_status("creating a machine", &status))?;
            bar.inc(1);
        }
    };
    try_join_all((0..CREATORS).map(creator)).await?;
    Ok(f64::from(count) / begin.elapsed().as_secs_f64())
}

/// Starts the host that was killed. Returns how long it took to serve clients.
async fn start_again(cluster: &mut Cluster, host: usize) -> Result<Duration, Failure> {
    let begin = Instant::now();
    cluster.start()?;
    until_served(&cluster.addresses[host]).await.map(|()| begin.elapsed())
}

/// Waits until a host has answered a write to one of the machines.
async fn until_served(address: &str) -> Result<(), Failure> {
    Link::new(address, false, measure::PROBE_TIMEOUT)?.call_with_retries(&write_to_machine(0)).await.map(drop)
}
