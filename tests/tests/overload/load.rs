//! More writes than a machine can apply before their deadlines.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use telegraft_proto::v1::WriteCall;
use telegraft_tests::{
    command::at,
    polling::{PATIENCE, until},
    probe::{self, PROBE, RUN},
};
use tokio::task::JoinSet;
use tonic::Code;

use crate::{cluster_with, is_overload, until_refused};

/// A write that takes some milliseconds.
const SLOW: &str = "INSERT INTO t(v) WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 50000) \
                    SELECT max(i) FROM n";

/// Without admission, every write would wait behind all others, miss its deadline, and be applied all the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_would_wait_too_long_are_refused_and_the_others_are_answered_in_time() -> Result<()> {
    let cluster = cluster_with(1, "[machine]\nsql_steps = 1000000000\n", &PROBE.build()?).await?;
    let host = cluster.client(1)?;
    let mut one = Duration::MAX;
    for _ in 0..5 {
        let begun = Instant::now();
        probe::write(host, RUN, SLOW).await?;
        one = one.min(begun.elapsed());
    }
    let (refused, answered) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let mut clients = JoinSet::<Result<()>>::new();
    for _ in 0..300 {
        let (host, refused, answered) = (host.clone(), refused.clone(), answered.clone());
        clients.spawn(async move {
            loop {
                let write = WriteCall { method: RUN.to_owned(), payload: SLOW.into(), ..WriteCall::default() };
                match host.request(write, one * 100).await {
                    Ok(_) => _ = answered.fetch_add(u64::from(refused.load(Relaxed) > 0), Relaxed),
                    Err(status) if matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled) => {}
                    Err(status) => {
                        is_overload(&status)?;
                        refused.fetch_add(1, Relaxed);
                        tokio::time::sleep(one * 30).await;
                    }
                }
            }
        });
    }
    let enough = until("answers under overload", PATIENCE * 4, async || {
        let (refused, answered) = (refused.load(Relaxed), answered.load(Relaxed));
        ensure!(answered >= 100, "{answered} writes were answered, and {refused} refused; one takes {one:?}");
        Ok(())
    });
    tokio::select! {
        enough = enough => enough?,
        Some(failed) = clients.join_next() => failed??,
    }
    until_refused(&cluster, 1, "queue_time", 1).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmark_offers_a_multiple_of_the_capacity_and_reports_the_goodput() -> Result<()> {
    let cluster = cluster_with(1, "", telegraft_modules::KV).await?;
    let report = cluster.folder()?.join("report.html");
    let options = ["--seconds", "1", "--warmup", "0", "--clients", "1", "--report", &report.to_string_lossy()];
    let ran = at(cluster.client(1)?, &[&["bench", "overload"], &options[..]].concat()).await?;
    let runs = ran.stdout.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    ensure!(ran.code == 0 && runs.len() == 4, "{ran:?}");
    let figure = |run: usize, key: &str| runs[run][key].as_f64().with_context(|| format!("no {key} in {ran:?}"));
    let capacity = figure(0, "operations_per_second")?;
    ensure!((figure(3, "rate")? - 4.0 * capacity).abs() <= 1.0, "{ran:?}");
    let goodput = 100.0 * figure(3, "operations_per_second")? / capacity;
    ensure!(goodput > 0.0 && (figure(3, "goodput_percent")? - goodput).abs() <= 0.1, "{ran:?}");
    cluster.passed()
}
