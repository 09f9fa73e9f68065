//! The scenario `neighbors`: what it costs the writes to one machine that others use all their fuel in every call.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::future::try_join_all;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Timeout},
    failure::Failure,
    modules::upload,
    streams::stderr_line,
    switch::activate,
};
use telegraft_proto::v1::CreateMachine;
use tonic::Code;

use crate::{
    cluster::Cluster,
    link::{Call, Link},
    measure,
    plan::Plan,
    report::{Run, median, rounded},
    workload::{Workload, machine_name},
};

/// The write of the hostile test modules.
const ATTACK: &str = "/hostile.v1.Hostile/Attack";
/// Number of greedy machines. The load runs beside none of them, beside one, and so on.
const NEIGHBORS: usize = 2;
/// Number of calls to each of them that are in flight.
const CALLS: usize = 4;
/// Deadline of such a call, which waits for the others.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The settings of the scenario `neighbors`.
pub struct NeighborsScenario {
    /// The module of the other machines, whose write uses all its fuel.
    pub greedy: Bytes,
    pub plan: Plan,
    pub rounds: u32,
}

/// Creates the greedy machines. In each round, runs the load while none of them is called, then one, and so on. Returns
/// the results, and the runs.
pub async fn run(
    cluster: &mut Cluster,
    workload: &Arc<Workload>,
    scenario: NeighborsScenario,
    timeout: Timeout,
) -> Result<(Value, Vec<Run>), Failure> {
    let NeighborsScenario { greedy, plan, rounds } = scenario;
    let mut connection = Connection::to_any(&cluster.addresses, timeout).await?;
    for name in (0..NEIGHBORS).map(machine_name) {
        let create = connection.request(CreateMachine { name: name.clone(), ..CreateMachine::default() });
        connection
            .machines()
            .create(create)
            .await
            .map_err(|status| Failure::from_status("creating a machine", &status))?;
        connection.machine = name;
        activate(&connection, &upload(&connection, greedy.clone(), false).await?.digest, false, Vec::new()).await?;
    }
    let link = Link::new(&cluster.addresses[0], true, CALL_TIMEOUT)?;
    let mut runs = Vec::new();
    for count in (0..rounds).flat_map(|_| 0..=NEIGHBORS) {
        let is_over = AtomicBool::new(false);
        let load = async { measure::load(cluster, workload, plan).await.inspect(|_| is_over.store(true, Relaxed)) };
        let callers =
            (0..count * CALLS).map(|caller| call_greedy_machine(&link, machine_name(caller / CALLS), &is_over));
        let (run, _) = tokio::try_join!(load, try_join_all(callers))?;
        runs.push(run.with_label(&format!("{count} greedy")));
    }
    let medians = |figure| {
        let beside = |count| {
            median(runs.iter().skip(count).step_by(NEIGHBORS + 1).filter_map(|run| run.figure(figure)).collect())
        };
        (0..=NEIGHBORS).map(beside).collect::<Vec<f64>>()
    };
    let rates = medians("operations_per_second");
    let shares: Vec<f64> = rates.iter().map(|rate| rounded(rate / rates[0], 2)).collect();
    stderr_line(format_args!(
        "beside 0 to {NEIGHBORS} greedy machines, a machine kept these shares of its writes: {shares:?}"
    ));
    Ok((json!({ "writes_per_second": rates, "shares": shares, "p99_ms": medians("p99_ms") }), runs))
}

/// Calls a greedy machine again and again.
async fn call_greedy_machine(link: &Link, machine: String, is_over: &AtomicBool) -> Result<(), Failure> {
    let call = Call { machine, ..Call::new(ATTACK, &()) };
    while !is_over.load(Relaxed) {
        match link.call(&call).await {
            Err(status) if matches!(status.code(), Code::Aborted | Code::Unavailable | Code::ResourceExhausted) => {}
            Err(status) => return Err(Failure::from_status("calling a greedy machine", &status)),
            Ok(_) => return Err(Failure::usage("the module of --greedy has not used all its fuel")),
        }
    }
    Ok(())
}
