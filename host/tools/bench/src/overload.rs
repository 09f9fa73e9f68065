//! The scenario `overload`: finds a cluster's capacity, and offers it several times as much. Owns the runs, and their
//! goodput: the calls that are answered before their deadlines.

use std::sync::Arc;

use serde_json::{Value, json};
use telegraft_cli_base::{failure::Failure, output::format_count, streams::stderr_line};

use crate::{
    cluster::Cluster,
    measure,
    plan::{Pace, Plan},
    report::{Run, median, rounded},
    workload::Workload,
};

/// The runs after the first: the multiple of the capacity, and whether clients pause as long as refusals ask them to.
const OVERLOADS: [(u32, bool); 3] = [(2, true), (4, true), (4, false)];

/// The key of the calls that are answered in a second of the load. After its end the queues empty faster, because no
/// calls have to be refused.
const GOODPUT: &str = "goodput_per_second";
/// The key of the CPU time of all hosts for one answered call.
const HOSTS_CPU: &str = "cpu_us_per_operation";

/// Runs all loads in turns, `rounds` times, and shows each run to `done`. Returns the results, and the runs.
pub async fn run(
    cluster: &mut Cluster,
    workload: &Arc<Workload>,
    closed: Plan,
    rounds: u32,
    done: impl Fn(&Run),
) -> Result<(Value, Vec<Run>), Failure> {
    let mut runs = Vec::new();
    for _ in 0..rounds {
        runs.append(&mut round(cluster, workload, closed, &done).await?);
    }
    Ok((results(&runs), runs))
}

/// Runs `closed`, whose rate is the capacity, and then the open loops.
async fn round(
    cluster: &mut Cluster,
    workload: &Arc<Workload>,
    closed: Plan,
    done: impl Fn(&Run),
) -> Result<Vec<Run>, Failure> {
    let mut first = measure::load(cluster, workload, closed).await?;
    add_client_cpu_share(&mut first);
    let cost = first.figure(HOSTS_CPU);
    let capacity = first.figure(GOODPUT).unwrap_or_default();
    done(&first);
    if capacity < 1.0 {
        return Err(Failure::refused("the cluster has answered less than one call a second without overload"));
    }
    let mut runs = vec![first];
    for (times, pauses) in OVERLOADS {
        let rate = (capacity * f64::from(times)) as u32;
        let mut run =
            measure::load(cluster, workload, Plan { pace: Pace::Overload { rate, pauses }, ..closed }).await?;
        let goodput = run.figure(GOODPUT).unwrap_or_default();
        let name = format!("{}, {}", run.figures["run"].as_str().unwrap_or_default(), overload_name(times, pauses));
        run.figures["run"] = json!(name);
        run.figures["times_capacity"] = json!(times);
        run.figures["clients_pause"] = json!(pauses);
        run.figures["goodput_percent"] = json!(rounded(100.0 * goodput / capacity, 1));
        let efficiency = cost.zip(run.figure(HOSTS_CPU)).filter(|(_, now)| *now > 0.0);
        run.figures["goodput_per_host_cpu_percent"] =
            json!(efficiency.map(|(cost, now)| rounded(100.0 * cost / now, 1)));
        add_client_cpu_share(&mut run);
        done(&run);
        runs.push(run);
    }
    Ok(runs)
}

fn overload_name(times: u32, pauses: bool) -> String {
    format!("{times}x, {}", if pauses { "clients pause" } else { "clients insist" })
}

/// The median goodput of each load, and its share of the peak: the highest of these medians.
fn results(runs: &[Run]) -> Value {
    let names =
        ["capacity".to_owned()].into_iter().chain(OVERLOADS.map(|(times, pauses)| overload_name(times, pauses)));
    let of_load = |load| runs.iter().skip(load).step_by(1 + OVERLOADS.len()).filter_map(|run| run.figure(GOODPUT));
    let medians: Vec<_> = names.enumerate().map(|(load, name)| (name, median(of_load(load).collect()))).collect();
    let peak = medians.iter().map(|(_, goodput)| *goodput).fold(0.0, f64::max);
    let loads = medians.into_iter().map(|(load, goodput)| {
        let percent = rounded(100.0 * goodput / peak, 1);
        stderr_line(format_args!("{load}: {} calls a second, {percent:.0}% of the peak", format_count(goodput as u64)));
        json!({ "load": load, "goodput_per_second": goodput, "percent_of_peak": percent })
    });
    json!({ "peak_per_second": peak, "loads": loads.collect::<Vec<_>>() })
}

/// Adds the clients' share of the CPU time that they and the hosts have used, if both are known.
fn add_client_cpu_share(run: &mut Run) {
    let both = run.figure("client_cpu_us_per_operation").zip(run.figure(HOSTS_CPU));
    let share = both.filter(|(_, hosts)| *hosts > 0.0).map(|(clients, hosts)| 100.0 * clients / (clients + hosts));
    run.figures["client_cpu_share_percent"] = json!(share.map(|share| rounded(share, 1)));
}
