//! The scenario `starved`: hosts at a low priority get few writes, while other threads keep all cores busy. Owns these
//! threads, and counts the elections.

use std::{fs, sync::Arc, thread, time::Instant};

use serde_json::json;
use telegraft_cli_base::{failure::Failure, output::counted};

use crate::{
    cluster::Cluster,
    measure,
    plan::Plan,
    report::{Run, merge, rounded},
    workload::Workload,
};

/// Number of busy threads for each core, unless it is given.
const BUSY_PER_CORE: usize = 6;
/// The metric that counts how often a host has stood for election, in any group.
const ELECTIONS: &str = "telegraft_elections_total";

/// Runs the load while `busy` threads compute.
pub async fn run(
    cluster: &mut Cluster,
    workload: &Arc<Workload>,
    plan: Plan,
    busy: Option<u16>,
) -> Result<Run, Failure> {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let busy = busy.map_or(BUSY_PER_CORE * cores, usize::from);
    let before = cluster.metric_sum(ELECTIONS).await?;
    let started_at = Instant::now();
    let running = Arc::new(());
    for _ in 0..busy {
        let running = Arc::downgrade(&running);
        // Without the hint for spinning, with which a virtual machine would give its core away.
        let compute = move || while running.strong_count() > 0 {};
        thread::Builder::new()
            .spawn(compute)
            .map_err(|error| Failure::refused(format!("cannot start a busy thread: {error}")))?;
    }
    let mut run = measure::load(cluster, workload, plan).await?;
    let load = fs::read_to_string("/proc/loadavg").ok().and_then(|text| text.split(' ').next()?.parse::<f64>().ok());
    drop(running);
    let hours = started_at.elapsed().as_secs_f64() / 3_600.0;
    let elections = cluster.metric_sum(ELECTIONS).await?.saturating_sub(before);
    let name = format!("{}, {}", run.figures["run"].as_str().unwrap_or_default(), counted(busy as u64, "busy thread"));
    let more = json!({
        "run": name, "busy_threads": busy, "cores": cores, "load_average": load,
        "elections": elections, "elections_per_hour": rounded(elections as f64 / hours, 1),
    });
    merge(&mut run.figures, more);
    Ok(run)
}
