//! The measurements, which are the same for every cluster: a load from its warm-up to its end, idle hosts, a restart.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use telegraft_cli_base::{failure::Failure, output::counted, safe_text::one_line, streams::stderr_line};
use tokio::time::{sleep, timeout};

use crate::{
    cluster::Cluster,
    load::Load,
    plan::{Loss, Plan},
    processes::{Usage, usage_between},
    progress::progress,
    report::{self, Run, merge, milliseconds, rounded},
    tally::Tally,
    workload::Workload,
};

/// Minimum time between two samples: the kernel counts CPU time in hundredths of a second.
const SAMPLE_TIME_MIN: Duration = Duration::from_millis(250);
/// Maximum number of samples in the planned time of a run.
const SAMPLES_MAX: u32 = 240;
/// Deadline of a call that finds out when a cluster serves again. A call that a host has lost delays the result by this
/// much.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// The counters at one time.
#[derive(Clone)]
struct CounterSnapshot {
    at: Instant,
    hosts: Vec<Option<Usage>>,
    clients: Option<Usage>,
    failures: u64,
}

impl CounterSnapshot {
    fn now(cluster: &Cluster, failures: u64) -> Self {
        Self { hosts: cluster.usage(), clients: Usage::of_process(std::process::id()), failures, at: Instant::now() }
    }
}

/// Runs a load, and samples it at intervals. If the plan has a loss, this also kills or stops the leader, and starts
/// that host again afterwards.
pub async fn load(cluster: &mut Cluster, workload: &Arc<Workload>, plan: Plan) -> Result<Run, Failure> {
    let hosts = cluster.targets(plan.to).await?;
    let mut figures = report::conditions(&plan, workload, &hosts, cluster.addresses.len());
    let bar = progress(plan.measured.as_secs(), "s");
    bar.set_message("warming up");
    let mut first = CounterSnapshot::now(cluster, 0);
    let mut load = Load::start(plan, workload.clone(), &hosts)?;
    if !plan.warmup.is_zero() {
        sleep(plan.warmup).await;
        first = CounterSnapshot::now(cluster, 0);
        *load.tally() = Tally::new(first.at);
    }
    let mut last = first.clone();
    let mut samples = Vec::new();
    let mut leader_lost_at = None;
    while timeout(SAMPLE_TIME_MIN.max(plan.measured / SAMPLES_MAX), load.finish()).await.is_err() {
        cluster.check_alive()?;
        let sample = sample(cluster, &load, first.at, &mut last);
        bar.set_position(first.at.elapsed().as_secs());
        bar.set_message(report::progress_line(&sample, last.failures));
        samples.push(sample);
        let at_once = plan.loss == Some(Loss::KilledAtOnce);
        // Such a run ends as soon as a write is answered that began after the kill.
        let has_recovered = || {
            at_once && leader_lost_at.is_some_and(|leader_lost_at| load.tally().newest_answered_start > leader_lost_at)
        };
        if load.has_given_up() || has_recovered() {
            break;
        }
        let is_due = leader_lost_at.is_none() && (at_once || first.at.elapsed() >= plan.measured / 2);
        if is_due
            && let Some(loss) = plan.loss
            && loss != Loss::ByOperator
        {
            let leader = cluster.find_host(true).await?;
            figures[format!("{}_host", loss.verb())] = json!(leader + 1);
            figures["leader_lost_at_seconds"] = json!(rounded(first.at.elapsed().as_secs_f64(), 3));
            cluster.end_host(leader, loss).await?;
            leader_lost_at = Some(Instant::now());
        }
    }
    let gave_up = load.has_given_up();
    figures["gave_up"] = json!(gave_up);
    let end = CounterSnapshot::now(cluster, 0);
    let tally = std::mem::replace(&mut *load.tally(), Tally::new(end.at));
    drop(load);
    let seconds = (end.at - first.at).as_secs_f64();
    let all = tally.all();
    let clients = end.clients.zip(first.clients).map(|(end, first)| end.since(first));
    merge(&mut figures, report::client_figures(&tally, seconds));
    for (why, count) in &tally.reasons {
        bar.suspend(|| stderr_line(format_args!("  {} failed: {}", counted(*count, "attempt"), one_line(why))));
    }
    figures["goodput_per_second"] = json!(rounded(tally.under_load as f64 / plan.measured.as_secs_f64(), 1));
    merge(&mut figures, report::costs(&usage_between(&first.hosts, &end.hosts), clients, all.len(), seconds));
    cluster.check_alive()?;
    if plan.loss.is_some() {
        figures["leader_gap_ms"] = json!(milliseconds(tally.gap(end.at)));
    }
    if leader_lost_at.is_some() {
        cluster.start()?;
        workload.wait_until_served(&cluster.addresses, plan.timeout).await?;
    }
    Ok(Run { figures, samples, latencies: all, gave_up })
}

/// The figures since the `last` reading, which is then replaced.
fn sample(cluster: &Cluster, load: &Load, begin: Instant, last: &mut CounterSnapshot) -> Value {
    let failures = load.tally().failures();
    let now = CounterSnapshot::now(cluster, failures);
    let seconds = (now.at - last.at).as_secs_f64();
    let mut sample = {
        let mut tally = load.tally();
        let sample = report::rate_and_latencies(&tally.recent, seconds);
        tally.recent.reset();
        sample
    };
    let used = usage_between(&last.hosts, &now.hosts);
    let each = |figure: &dyn Fn(Usage) -> Option<f64>| used.iter().map(|used| figure((*used)?)).collect::<Vec<_>>();
    let more = json!({
        "seconds": rounded((now.at - begin).as_secs_f64(), 3),
        "users": load.users(),
        "errors_per_second": rounded((now.failures - last.failures) as f64 / seconds, 1),
        "cpu_percent": each(&|used| Some(used.cpu_percent(seconds))),
        "disk_mb_per_second": each(&|used| Some(rounded(used.disk_bytes? as f64 / 1e6 / seconds, 2))),
    });
    merge(&mut sample, more);
    *last = now;
    sample
}

/// Measures the hosts' CPU use and memory without calls, after a pause.
pub async fn idle(cluster: &mut Cluster, pause: Duration, measured: Duration) -> Result<Value, Failure> {
    stderr_line(format_args!("leaving the hosts idle for {} s", (pause + measured).as_secs()));
    sleep(pause).await;
    let before = CounterSnapshot::now(cluster, 0);
    sleep(measured).await;
    cluster.check_alive()?;
    let mut percents = Vec::new();
    let mut memory = Vec::new();
    let mut own_memory = Vec::new();
    for (id, used) in (1..).zip(usage_between(&before.hosts, &cluster.usage())) {
        let used = used.ok_or_else(|| Failure::refused(format!("cannot read the CPU time of host {id} from /proc")))?;
        let percent = used.cpu_percent(before.at.elapsed().as_secs_f64());
        stderr_line(format_args!("host {id} used {percent:.2}% of a core and {} MB while idle", used.memory_mb));
        percents.push(percent);
        memory.push(used.memory_mb);
        own_memory.push(used.own_memory_mb);
    }
    let most = percents.iter().copied().fold(0.0, f64::max);
    Ok(json!({
        "idle_cpu_percent": percents, "idle_cpu_percent_max": most, "idle_memory_mb": memory,
        "idle_own_memory_mb": own_memory, "seconds": measured.as_secs(),
    }))
}

/// Kills all hosts, and starts them again. Returns the milliseconds until each has answered a linearizable read.
pub async fn restart(cluster: &mut Cluster, workload: &Workload) -> Result<f64, Failure> {
    for host in 0..cluster.addresses.len() {
        cluster.end_host(host, Loss::Killed).await?;
    }
    let started_at = Instant::now();
    cluster.start()?;
    workload.wait_until_served(&cluster.addresses, PROBE_TIMEOUT).await?;
    Ok(milliseconds(started_at.elapsed()))
}
