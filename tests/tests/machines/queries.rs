//! Tests of reads whose callers are gone: however the client gave up, the host's threads are soon free for other reads.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use telegraft_proto::v1::{
    CallReply, Consistency, LiveRead, LiveReads, ReadCall, WriteCall, events_client::EventsClient,
};
use telegraft_tests::{
    client::{HostClient, reason},
    cluster::{Cluster, Plan},
    http,
    polling::{PATIENCE, until},
    probe::{PROBE, QUERY, RUN},
};
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use super::number;

/// A SQL query that runs until it reaches the step limit.
const ENDLESS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";

/// The largest step limit, with which [`ENDLESS`] takes most of a minute.
const LIMITS: &str = "[machine]\nsql_steps = 1000000000\nquery_threads = 2\n";

/// Longer than any finite read here takes, and far shorter than an endless one.
const SOON: Duration = Duration::from_secs(5);

async fn read(host: HostClient, sql: &str, consistency: Consistency, within: Duration) -> Result<CallReply, Status> {
    let payload = sql.to_owned().into_bytes().into();
    let call = ReadCall { method: QUERY.to_owned(), payload, consistency: consistency.into(), ..Default::default() };
    host.query(call, within).await
}

/// Waits until `count` reads are running.
async fn until_running(cluster: &Cluster, count: u64, within: Duration) -> Result<()> {
    until("the running reads", within, async || {
        let running = metric(cluster, "reads_running").await?;
        ensure!(running == count, "{running} reads are running, not {count}");
        Ok(())
    })
    .await
}

/// Sends a read that takes almost no time, but needs a thread: it has too many steps to run between writes.
async fn short(host: &HostClient, within: Duration) -> Result<CallReply, Status> {
    let sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2000) SELECT count(*) FROM n";
    read(host.clone(), sql, Consistency::Local, within).await
}

/// Sends `count` short reads at once, each of which is soon canceled.
fn hurried(host: &HostClient, count: usize) -> Vec<JoinHandle<Result<(), Status>>> {
    let one = |host: HostClient| async move { short(&host, Duration::from_millis(20)).await.map(drop) };
    (0..count).map(|_| tokio::spawn(one(host.clone()))).collect()
}

/// Checks that every thread is soon free, and can answer reads.
async fn all_are_free(cluster: &Cluster, when: &str) -> Result<()> {
    until_running(cluster, 0, SOON).await.with_context(|| format!("after {when}"))?;
    let host = cluster.client(1)?;
    short(host, SOON).await.map(drop).with_context(|| format!("after {when}"))
}

/// A metric of the host.
async fn metric(cluster: &Cluster, name: &str) -> Result<u64> {
    let page = http::get(cluster.host(1)?.addresses().http, "/metrics").await?;
    let line = page.body.lines().find_map(|line| line.strip_prefix(&format!("telegraft_{name}{{machine=\"main\"}} ")));
    Ok(line.with_context(|| format!("{name} is not in\n{}", page.body))?.trim().parse()?)
}

async fn cluster(query_time_max: &str) -> Result<Cluster> {
    let tables = format!("{LIMITS}query_time_max = \"{query_time_max}\"\n");
    let mut cluster = Cluster::start_with(Plan { hosts: 1, tables, ..Default::default() }).await?;
    cluster.install(&PROBE.build()?).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_whose_callers_are_gone_free_their_threads() -> Result<()> {
    let cluster = cluster("0s").await?;
    let host = cluster.client(1)?.clone();
    let address = host.address();
    for (when, consistency, own_connections) in [
        ("canceled calls", Consistency::Local, false),
        ("canceled linearizable calls", Consistency::Linearizable, false),
        ("closed connections", Consistency::Local, true),
    ] {
        let given_up = [(); 2].map(|()| {
            let host = if own_connections { HostClient::new(address) } else { host.clone() };
            tokio::spawn(async move { read(host, ENDLESS, consistency, PATIENCE * 2).await })
        });
        until_running(&cluster, 2, PATIENCE).await?;
        if !own_connections && consistency == Consistency::Local {
            // More reads than may wait. None keeps its place after its caller is gone.
            for _ in 0..20 {
                for asked in hurried(&HostClient::new(address), 256) {
                    let Err(status) = asked.await? else { bail!("a thread was free") };
                    // The client's own timer may fire first.
                    let late = matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled);
                    ensure!(late, "{status:?}");
                }
            }
        }
        let asked = until("an answer before the client's own timer fires", PATIENCE, async || {
            let asked = short(&host, Duration::from_millis(200)).await;
            ensure!(!asked.as_ref().is_err_and(|status| status.code() == Code::Cancelled), "{asked:?}");
            Ok(asked)
        })
        .await?;
        let Err(status) = asked else { bail!("a thread was free: {asked:?}") };
        ensure!(status.code() == Code::DeadlineExceeded, "{status:?}");
        ensure!(status.message().contains("machine.query_threads"), "{status:?}");
        for call in given_up {
            call.abort();
            ensure!(call.await.is_err_and(|error| error.is_cancelled()), "it ended by itself");
        }
        all_are_free(&cluster, when).await?;
    }

    // An exceeded deadline is reported, with advice.
    let late = || read(host.clone(), ENDLESS, Consistency::Local, Duration::from_secs(3));
    let (first, second, both) = tokio::join!(late(), late(), until_running(&cluster, 2, PATIENCE));
    both?;
    for asked in [first, second] {
        let Err(status) = asked else { bail!("it succeeded: {asked:?}") };
        // On a busy computer, the client's own timer may fire first.
        if status.code() != Code::Cancelled {
            ensure!(status.code() == Code::DeadlineExceeded, "{status:?}");
            ensure!(status.message().contains("requests.timeout_max, 1m"), "{status:?}");
        }
    }
    all_are_free(&cluster, "deadlines").await?;
    let canceled = metric(&cluster, "reads_canceled_total").await?;
    ensure!(canceled == 8, "{canceled} reads were canceled");

    // A write continues, even if its caller is gone.
    let sql = "INSERT INTO t(v) WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5000000) \
               SELECT max(i) FROM n";
    let write = WriteCall { method: RUN.to_owned(), payload: sql.into(), ..Default::default() };
    let asked = host.request(write, Duration::from_millis(300)).await;
    ensure!(asked.as_ref().is_err_and(|status| status.code() == Code::DeadlineExceeded), "{asked:?}");
    until("the write", PATIENCE * 2, async || {
        let rows = number(&host, "SELECT count(*) FROM t WHERE v = '5000000'", 1).await?;
        ensure!(rows == 1, "{rows} rows");
        Ok(())
    })
    .await?;
    cluster.passed()
}

/// A host that was busy sees many calls and their cancellations at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_outlives_many_calls_that_are_canceled_at_once() -> Result<()> {
    let mut cluster = cluster("0s").await?;
    let host = cluster.client(1)?.clone();
    let long = tokio::spawn(read(host.clone(), ENDLESS, Consistency::Local, PATIENCE * 2));
    until_running(&cluster, 1, PATIENCE).await?;
    cluster.host_mut(1)?.pause()?;
    for asked in hurried(&host, 512) {
        ensure!(asked.await?.is_err(), "a paused host answered");
    }
    cluster.host_mut(1)?.resume()?;
    short(&host, PATIENCE).await?;
    ensure!(!long.is_finished(), "the connection was closed: {:?}", long.await?);
    long.abort();
    all_are_free(&cluster, "the canceled calls").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_that_cannot_open_a_file_fails_alone() -> Result<()> {
    let mut cluster = cluster("0s").await?;
    let host = cluster.client(1)?.clone();
    let write =
        || WriteCall { method: RUN.to_owned(), payload: "INSERT INTO t(v) VALUES (1)".into(), ..Default::default() };
    host.request(write(), PATIENCE).await?;
    // The other thread for reads has the only open connection to the database.
    let long = tokio::spawn(read(host.clone(), ENDLESS, Consistency::Local, PATIENCE * 2));
    until_running(&cluster, 1, PATIENCE).await?;
    let limit = cluster.host(1)?.exhaust_open_files()?;
    let mut newest = 0;
    for _ in 0..4 {
        let asked = short(&host, PATIENCE).await;
        let Err(status) = asked else { bail!("it succeeded: {asked:?}") };
        ensure!(status.code() == Code::ResourceExhausted, "{status:?}");
        ensure!(reason(&status).context("no reason")?.0 == "READ_FAILED", "{status:?}");
        newest = host.request(write(), PATIENCE).await?.index;
    }
    cluster.host(1)?.set_open_files(limit)?;
    long.abort();
    ensure!(number(&host, "SELECT count(*) FROM t", newest).await? == 5, "a write is missing");
    ensure!(cluster.host_mut(1)?.is_running(), "the host has stopped");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_ends_at_the_time_limit_of_its_host() -> Result<()> {
    let cluster = cluster("500ms").await?;
    let host = cluster.client(1)?.clone();
    let begun = Instant::now();
    let asked = || read(host.clone(), ENDLESS, Consistency::Local, PATIENCE);
    // The last two reads wait for the first two, and then have their own time limits.
    let (first, second, third, fourth) = tokio::join!(asked(), asked(), asked(), asked());
    let took = begun.elapsed();
    for asked in [first, second, third, fourth] {
        let Err(status) = asked else { bail!("it succeeded: {asked:?}") };
        ensure!(status.code() == Code::DeadlineExceeded, "{status:?}");
        for part in ["canceled after 500ms", "machine.query_time_max", "read less"] {
            ensure!(status.message().contains(part), "{status:?}");
        }
        let (reason, metadata) = reason(&status).context("no reason")?;
        ensure!(
            (reason.as_str(), metadata.get("applied").map(String::as_str)) == ("DEADLINE", Some("no")),
            "{status:?}"
        );
    }
    ensure!((Duration::from_secs(1)..SOON * 2).contains(&took), "after {took:?}");
    all_are_free(&cluster, "the host's own limit").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_endless_live_read_holds_up_no_other_and_ends_with_its_stream() -> Result<()> {
    let cluster = cluster("0s").await?;
    let host = cluster.client(1)?.clone();
    let open = async |sql: &'static str| {
        let reads = vec![LiveRead { method: QUERY.to_owned(), payload: sql.into(), ..Default::default() }];
        let asked = LiveReads { reads, ..Default::default() };
        anyhow::Ok(EventsClient::new(host.channel()).live(asked).await?.into_inner())
    };
    let mut endless = open(ENDLESS).await?;
    until_running(&cluster, 1, PATIENCE).await?;
    // On a busy computer, any read may seem slow once.
    let quick = until("the result of a quick read", PATIENCE, async || {
        let mut stream = open("SELECT 1").await?;
        tokio::time::timeout(SOON, stream.message()).await??.context("the stream has ended")
    });
    tokio::select! {
        biased;
        first = endless.message() => bail!("the endless read came first: {first:?}"),
        results = quick => ensure!(results?.results.len() == 1),
    }
    drop(endless);
    until_running(&cluster, 0, PATIENCE).await?;
    cluster.passed()
}
