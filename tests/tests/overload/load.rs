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
use telegraft_proto::{
    kv::{PutRequest, kv_client::KvClient},
    v1::WriteCall,
};
use telegraft_tests::{
    command::{at, telegraft},
    polling::{PATIENCE, until},
    probe::{self, PROBE, RUN},
};
use tokio::task::JoinSet;
use tonic::{Code, Request, Status};

use super::{
    clients::{Deaf, framed},
    cluster_with, is_overload, metric, until_refused,
};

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
    let refused = Arc::new(AtomicU64::new(0));
    let answered = Arc::new(AtomicU64::new(0));
    let mut clients = JoinSet::<Result<()>>::new();
    for _ in 0..300 {
        let host = host.clone();
        let refused = refused.clone();
        let answered = answered.clone();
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
        let refused = refused.load(Relaxed);
        let answered = answered.load(Relaxed);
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
    let options =
        ["--rounds", "1", "--seconds", "1", "--warmup", "0", "--clients", "1", "--report", &report.to_string_lossy()];
    let ran = at(cluster.client(1)?, &[&["bench", "overload"], &options[..]].concat()).await?;
    let runs = ran.stdout.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    ensure!(ran.code == 0 && runs.len() == 5, "{ran:?}");
    let figure = |run: usize, key: &str| runs[run][key].as_f64().with_context(|| format!("no {key} in {ran:?}"));
    let capacity = figure(0, "goodput_per_second")?;
    ensure!((figure(3, "rate")? - 4.0 * capacity).abs() <= 1.0, "{ran:?}");
    let goodput = 100.0 * figure(3, "goodput_per_second")? / capacity;
    ensure!(goodput > 0.0 && (figure(3, "goodput_percent")? - goodput).abs() <= 0.1, "{ran:?}");
    let peak = (0..4).try_fold(0.0, |peak, run| anyhow::Ok(figure(run, "goodput_per_second")?.max(peak)))?;
    let of_peak = runs[4]["loads"][3]["percent_of_peak"].as_f64().unwrap_or_default();
    ensure!(figure(4, "peak_per_second")? == peak && (of_peak - goodput * capacity / peak).abs() <= 0.1, "{ran:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_of_a_module_s_method_is_refused_behind_a_long_queue_unless_it_has_time_to_wait() -> Result<()> {
    let cluster = cluster_with(1, "", telegraft_modules::KV).await?;
    let kv = KvClient::new(cluster.client(1)?.channel());
    let body = framed(&PutRequest { key: "k".into(), ..PutRequest::default() })?;
    let mut hasty = Deaf::connect(cluster.client(1)?.address()).await?;
    hasty.time_limit = Some("18m");
    let put = async |client: &Deaf| {
        let (response, _) = client.call("/kv.v1.Kv/Put", "application/grpc", &body, true).await?;
        anyhow::Ok(Status::from_header_map(response.await?.headers()))
    };
    // These have time, and keep the queue long.
    let mut patient = JoinSet::<Result<()>>::new();
    for _ in 0..500 {
        let mut kv = kv.clone();
        patient.spawn(async move {
            loop {
                let mut request = Request::new(PutRequest { key: "k".into(), value: vec![7; 20_000].into() });
                request.set_timeout(Duration::from_secs(600));
                kv.put(request).await?;
            }
        });
    }
    let refused = until("a refusal", PATIENCE * 2, async || {
        let status = put(&hasty).await?.context("the write was applied")?;
        ensure!(status.code() == Code::ResourceExhausted, "{status:?}");
        Ok(status)
    });
    let refused = tokio::select! {
        refused = refused => refused?,
        Some(failed) = patient.join_next() => return failed?,
    };
    is_overload(&refused)?;
    ensure!(refused.message().contains("half of its time limit"), "{refused:?}");
    ensure!(metric(&cluster, 1, "refused_total{bound=\"queue_time\"}").await? >= 1);
    // The same connection, method and machine.
    hasty.time_limit = Some("600S");
    let refusal = put(&hasty).await?;
    ensure!(refusal.is_none(), "{refusal:?}");
    ensure!(patient.try_join_next().is_none(), "a write with enough time was refused");
    cluster.passed()
}

#[tokio::test]
async fn the_benchmark_counts_elections_on_a_busy_computer() -> Result<()> {
    let folder = tempfile::tempdir()?;
    std::fs::write(folder.path().join("kv.wasm"), telegraft_modules::KV)?;
    let line = "bench starved --own-cluster --cluster-size 1 --busy 1 --nice 1 --seconds 1 --clients 1 --timeout 30s \
                --module DIR/kv.wasm --data DIR --report DIR/report.html";
    let words: Vec<_> = line.split(' ').map(|word| word.replace("DIR", &folder.path().to_string_lossy())).collect();
    let run = telegraft(&words.iter().map(String::as_str).collect::<Vec<_>>()).await?.json()?;
    ensure!(run["operations"] == 10 && run["busy_threads"] == 1 && run["elections"] == 0, "{run}");
    Ok(())
}
