//! The scenario `overload`: finds a cluster's capacity, and offers it several times as much. Owns the runs, and their
//! goodput: the calls that are answered before their deadlines.

use std::sync::Arc;

use serde_json::json;

use super::{
    cluster::Cluster,
    measure,
    plan::{Pace, Plan},
    report::{Run, rounded},
    workload::Workload,
};
use crate::cli::Failure;

/// The runs after the first: the multiple of the capacity, and whether clients pause as long as refusals ask them to.
const OVERLOADS: [(u32, bool); 3] = [(2, true), (4, true), (4, false)];

/// The key of the CPU time of all hosts for one answered call.
const HOSTS_CPU: &str = "cpu_us_per_operation";

/// Runs `closed`, whose rate is the capacity, and then the open loops. Passes each run to `done`.
pub async fn run(
    cluster: &mut Cluster,
    workload: &Arc<Workload>,
    closed: Plan,
    mut done: impl FnMut(Run),
) -> Result<(), Failure> {
    let mut first = measure::load(cluster, workload, closed).await?;
    add_share(&mut first);
    let cost = first.figure(HOSTS_CPU);
    let capacity = first.figure("operations_per_second").unwrap_or_default();
    done(first);
    if capacity < 1.0 {
        return Err(Failure::refused("the cluster has answered less than one call a second without overload"));
    }
    for (times, pauses) in OVERLOADS {
        let rate = (capacity * f64::from(times)) as u32;
        let mut run =
            measure::load(cluster, workload, Plan { pace: Pace::Overload { rate, pauses }, ..closed }).await?;
        let goodput = run.figure("operations_per_second").unwrap_or_default();
        let clients = if pauses { "clients pause" } else { "clients insist" };
        run.figures["run"] = json!(format!("{}, {times}x, {clients}", run.figures["run"].as_str().unwrap_or_default()));
        run.figures["times_capacity"] = json!(times);
        run.figures["clients_pause"] = json!(pauses);
        run.figures["goodput_percent"] = json!(rounded(100.0 * goodput / capacity, 1));
        let efficiency = cost.zip(run.figure(HOSTS_CPU)).filter(|(_, now)| *now > 0.0);
        run.figures["goodput_per_host_cpu_percent"] =
            json!(efficiency.map(|(cost, now)| rounded(100.0 * cost / now, 1)));
        add_share(&mut run);
        done(run);
    }
    Ok(())
}

/// Adds the clients' share of the CPU time that they and the hosts have used, if both are known.
fn add_share(run: &mut Run) {
    let both = run.figure("client_cpu_us_per_operation").zip(run.figure(HOSTS_CPU));
    let share = both.filter(|(_, hosts)| *hosts > 0.0).map(|(clients, hosts)| 100.0 * clients / (clients + hosts));
    run.figures["client_cpu_share_percent"] = json!(share.map(|share| rounded(share, 1)));
}
