//! One round: a new cluster under load, the steps of its plan, and the checks.

use std::time::Instant;

use anyhow::{Context, Result};
use fastrand::Rng;
use telegraft_modules::{BEACON, KV};
use telegraft_tests::{
    cluster::{Cluster, Plan as ClusterPlan},
    host::binary,
    tellers::has_calls,
};

use crate::{
    checks, damage, failpoints,
    faults::Struck,
    live::{LIVE, Live},
    load::{Load, MAIN, SECOND},
    money::Money,
    names::Named,
    operations::{Begun, MODULE_FILE, complete, leader, succeed},
    plan::{DiskFault, Plan, Step},
    report::Report,
};

/// Plays a plan. The seed decides what the plan leaves open.
///
/// # Errors
///
/// If a check fails. Then the hosts' files are kept, and their place is printed.
pub async fn play(plan: &Plan, seed: u64, report: &mut Report) -> Result<()> {
    let mut cluster = prepare(plan).await?;
    cluster.discard_when_dropped();
    let outcome = async {
        begin(&mut cluster).await.context("starting the cluster")?;
        steps(&mut cluster, plan, seed, report).await
    }
    .await;
    if outcome.is_err() {
        cluster.keep();
        return outcome;
    }
    // A host that has panicked keeps its files too.
    cluster.keep();
    cluster.passed()
}

async fn prepare(plan: &Plan) -> Result<Cluster> {
    let Plan { hosts, read, snapshot_entries, namespaces, .. } = plan;
    let tables = format!(
        "[raft]\nread = \"{read}\"\n[snapshots]\nentries = {snapshot_entries}\n[machine]\ndigest_interval = \"1s\"\n\
         [telemetry]\nlog_level = \"info\"\n"
    );
    let network = !namespaces;
    let namespaces = *namespaces;
    let plan =
        ClusterPlan { name: "faults".to_owned(), hosts: *hosts, tables, network, namespaces, ..ClusterPlan::default() };
    let mut cluster = Cluster::prepare(plan).await?;
    for id in cluster.ids() {
        // A host looks for simulated conditions only if there are some, or none, when it starts.
        cluster.host(id)?.simulate("")?;
        cluster.host(id)?.set_clock(0)?;
        cluster.host_mut(id)?.simulate_disk()?;
    }
    Ok(cluster)
}

/// Starts the hosts, and creates the machines.
async fn begin(cluster: &mut Cluster) -> Result<()> {
    cluster.start_all().await?;
    cluster.install(KV).await?;
    std::fs::write(cluster.folder()?.join(MODULE_FILE), KV)?;
    let create = ["machine", "create", SECOND, "--from", MAIN].map(str::to_owned);
    succeed(cluster.clients(), &create).await?;
    let beacon = cluster.folder()?.join("beacon.wasm");
    std::fs::write(&beacon, BEACON)?;
    succeed(cluster.clients(), &["machine", "create", LIVE].map(str::to_owned)).await?;
    succeed(cluster.clients(), &["module", "activate", &beacon.to_string_lossy(), "--machine", LIVE].map(str::to_owned))
        .await
}

async fn steps(cluster: &mut Cluster, plan: &Plan, seed: u64, report: &mut Report) -> Result<()> {
    let mut named = Named::start(cluster, seed).await.context("creating the machines that change their names")?;
    let mut money = None;
    if has_calls(&binary()?)? {
        money = Some(Money::start(cluster, plan.namespaces, seed).await.context("creating the tellers")?);
    }
    let load = Load::start(cluster.clients(), seed);
    let live = Live::start(cluster.clients(), seed);
    let mut rng = Rng::with_seed(seed);
    for step in &plan.steps {
        tokio::time::sleep(step.pause).await;
        // How much a step draws depends on the hosts' files, and must not change the later steps.
        let rng = &mut rng.fork();
        match step.disk {
            Some(fault) => play_disk_fault(cluster, fault, &load, rng, report).await?,
            None => play_step(cluster, step, &load, &mut named, &mut money, rng, report).await?,
        }
    }
    complete(cluster).await?;
    load.until_served().await?;
    let machines = named.machines();
    let calls = async { Some(money?.end().await) };
    let (observed, checked, by_name, calls) = tokio::join!(load.end(), live.end(), named.end(cluster), calls);
    let observed = observed?;
    report.live(checked?);
    report.named(by_name?);
    report.calls(calls.transpose()?);
    checks::replicas_are_equal(cluster, &machines).await?;
    checks::no_write_is_lost(cluster, &observed).await?;
    checks::no_crash_has_damaged_data(cluster)?;
    report.observed(&observed);
    checks::history_is_linearizable(cluster, observed.record, checks::check_keys, "history.txt").await
}

async fn play_disk_fault(
    cluster: &mut Cluster,
    fault: DiskFault,
    load: &Load,
    rng: &mut Rng,
    report: &mut Report,
) -> Result<()> {
    complete(cluster).await?;
    // The leader or a follower.
    let host = order(cluster, rng).await?[rng.usize(..2)];
    report.disk_step(load.elapsed(), fault, host);
    let outcome = match fault {
        DiskFault::Failpoint(point, failure) => failpoints::hit(cluster, point, failure, host, rng).await,
        DiskFault::Damage(damage) => damage::inflict(cluster, damage, host, rng).await,
    };
    outcome.with_context(|| fault.name())?;
    report.survived(fault);
    Ok(())
}

async fn play_step(
    cluster: &mut Cluster,
    step: &Step,
    load: &Load,
    named: &mut Named,
    money: &mut Option<Money>,
    rng: &mut Rng,
    report: &mut Report,
) -> Result<()> {
    if step.operation.is_some_and(|operation| operation.needs_all_hosts()) {
        complete(cluster).await?;
    }
    let order = order(cluster, rng).await?;
    if let Some(change) = step.change {
        if let Some(money) = money {
            money.begin_renames().await;
        }
        named.begin(change).await;
    }
    if let Some(money) = money {
        money.rush().await;
    }
    let begun = Instant::now();
    let struck: Vec<Struck> =
        step.faults.iter().map(|fault| Struck::begin(cluster, *fault, &order, rng)).collect::<Result<_>>()?;
    // The last host, or the leader if it is free: an operation does not use the processes that a fault needs.
    let mut free = order.clone();
    free.retain(|id| !struck.iter().any(|struck| struck.hosts.contains(id)));
    let host = if rng.bool() { free.first() } else { free.last() };
    report.step(load.elapsed(), step, &struck, host.copied());
    let mut operation = None;
    if let (Some(wanted), Some(host)) = (step.operation, host) {
        operation = Some(Begun::begin(cluster, wanted, *host, rng).await.with_context(|| wanted.name())?);
    }
    tokio::time::sleep(step.lasts.saturating_sub(begun.elapsed())).await;
    for struck in struck {
        struck.end(cluster)?;
    }
    if let (Some(wanted), None) = (step.operation, &operation) {
        let host = order.first().context("no hosts")?;
        operation = Some(Begun::begin(cluster, wanted, *host, rng).await.with_context(|| wanted.name())?);
    }
    if let Some(operation) = operation {
        operation.end(cluster).await?;
    }
    if let Some(change) = step.change {
        let failed = named.complete().await?;
        report.changed(load.elapsed(), change, failed);
    }
    if let Some(money) = money {
        money.complete_renames().await?;
    }
    Ok(())
}

/// All hosts: the leader of `main` first, the others in an order that is drawn. Waits until there is a leader.
async fn order(cluster: &mut Cluster, rng: &mut Rng) -> Result<Vec<u64>> {
    let mut order = cluster.ids();
    rng.shuffle(&mut order);
    let leader = leader(cluster).await?;
    order.sort_by_key(|id| *id != leader);
    Ok(order)
}
