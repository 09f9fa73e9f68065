//! The scenario `rollout`: how long the cluster takes to upgrade many small machines, and what that does to their
//! writes.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use bytes::Bytes;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Timeout},
    failure::Failure,
    modules::{UPLOAD_TIMEOUT, upload},
    output::counted,
    streams::stderr_line,
};
use telegraft_directory::MACHINES_MAX;
use telegraft_proto::v1::{GetRollout, Rollout, StartRollout, rollout::State};

use crate::{
    cluster::{Cluster, ELECTION_WAIT_MAX},
    join::p99_ms,
    many, measure,
    plan::Plan,
    progress::progress,
    report::{Run, rounded},
    workload::{Api, Data, MACHINES_PREFIX, Workload},
};

/// Pause between two questions about the rollout.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// An empty custom section with the name `next`. It gives a component another digest, and changes nothing else.
const SECTION: &[u8] = b"\0\x05\x04next";

/// Another module that does the same.
pub fn variant(module: &[u8]) -> Bytes {
    [module, SECTION].concat().into()
}

/// Creates machines like `main`, runs the load, and then again while `next` is rolled out to them, until that is done.
/// Returns the results, and the runs.
pub async fn run(
    cluster: &mut Cluster,
    count: u32,
    next: Bytes,
    plan: Plan,
    timeout: Timeout,
) -> Result<(Value, Vec<Run>), Failure> {
    // The limit counts `main` too.
    let count = count.min(MACHINES_MAX as u32 - 1);
    many::create(&cluster.addresses, count, cluster.addresses.len().min(3) as u32, timeout).await?;
    let workload = Workload::set_up(Api::Machines(count as usize), Data::default(), &cluster.addresses).await?;
    let mut runs = vec![measure::load(cluster, &workload, plan).await?.with_label("before the rollout")];
    let connection = Connection::to_any(&cluster.addresses, timeout).await?.to_machine(&format!("{MACHINES_PREFIX}*"));
    let is_done = AtomicBool::new(false);
    let load = async {
        loop {
            let plan = Plan { warmup: Duration::ZERO, ..plan };
            runs.push(measure::load(cluster, &workload, plan).await?.with_label("during the rollout"));
            if is_done.load(Relaxed) {
                return Ok(());
            }
        }
    };
    let upgrade = async { roll_out(&connection, next).await.inspect(|_| is_done.store(true, Relaxed)) };
    let ((), (rollout, took)) = tokio::try_join!(load, upgrade)?;
    let (before, during) = runs.split_at(1);
    let sum = |runs: &[Run], key: &str| runs.iter().filter_map(|run| run.figures[key].as_u64()).sum::<u64>();
    let writes = sum(during, "operations");
    let failed = sum(during, "errors");
    let without = p99_ms(before);
    let with = p99_ms(during);
    stderr_line(format_args!(
        "{} upgraded in {took:.1?}; {writes} writes succeeded meanwhile, and {failed} failed; p99 was {with:.2} ms, and \
         {without:.2} ms before",
        counted(rollout.changed.into(), "machine")
    ));
    let results = json!({
        "machines": count, "upgraded": rollout.changed, "rollout_seconds": rounded(took.as_secs_f64(), 2),
        "next": { "name": rollout.name, "version": rollout.version, "digest": rollout.digest, "schema": rollout.schema },
        "rate": plan.rate(), "writes": writes, "failed_writes": failed, "failed_writes_before": sum(before, "errors"),
        "p99_ms_without": without, "p99_ms_with": with,
    });
    Ok((results, runs))
}

/// Uploads a module for the connection's prefix, and rolls it out. Returns the rollout, and how long both took.
async fn roll_out(connection: &Connection, module: Bytes) -> Result<(Rollout, Duration), Failure> {
    let started_at = Instant::now();
    let mut client = connection.rollouts();
    let digest = upload(connection, module, false).await?.digest;
    let request = StartRollout { machines: connection.machine.clone(), digest, ..StartRollout::default() };
    let started = client.start(connection.request_within(request, UPLOAD_TIMEOUT)).await;
    let mut rollout = started.map_err(|status| Failure::from_status("starting the rollout", &status))?.into_inner();
    let bar = progress(rollout.total.into(), "machines upgraded");
    while rollout.state() == State::Running {
        tokio::time::sleep(POLL_INTERVAL).await;
        rollout = get_rollout(connection, rollout.number, false).await?;
        bar.set_position(rollout.changed.into());
    }
    if rollout.state() != State::Done {
        let outcomes = get_rollout(connection, rollout.number, true).await?.outcomes;
        let reason = outcomes.iter().map(|outcome| &*outcome.reason).find(|reason| !reason.is_empty());
        return Err(Failure::refused(format!(
            "the rollout has stopped: {}. {}",
            rollout.why,
            reason.unwrap_or_default()
        )));
    }
    Ok((rollout, started_at.elapsed()))
}

async fn get_rollout(connection: &Connection, number: u64, with_outcomes: bool) -> Result<Rollout, Failure> {
    let request = connection.request_within(GetRollout { number, with_outcomes }, ELECTION_WAIT_MAX);
    let got = connection.rollouts().get(request).await;
    Ok(got.map_err(|status| Failure::from_read_status("watching the rollout", &status))?.into_inner())
}
