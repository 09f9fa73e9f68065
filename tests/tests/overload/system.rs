//! A system that fails under single calls: a disk that does not answer, and a lack of disk space or memory. The host's
//! own calls of the C library fail (`tests/disk`).

use anyhow::{Context, Result, ensure};
use telegraft_disk::Slot;
use telegraft_proto::v1::{Consistency, GetHistory, GetLimits, ListModules};
use telegraft_tests::{
    client::{HostClient, reason},
    cluster::{Cluster, Plan},
    http,
    polling::{PATIENCE, until},
    probe::{self, PROBE, RUN},
};
use tokio::{task::JoinSet, time::timeout};
use tonic::{Code, Status};

use super::{is_overload, metric, until_refused};

const INSERT: &str = "INSERT INTO t(v) VALUES ('')";
/// A read that sorts 20 MB, in a growing block of memory and then in a temporary file.
const SORT: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20000) \
                    SELECT 'sorted ' || count(*) FROM (SELECT hex(zeroblob(500)) || i AS v FROM n GROUP BY v)";

async fn start() -> Result<Cluster> {
    let tables = "[machine]\nsql_steps = 1000000000\nquery_time_max = \"0s\"\n".to_owned();
    let mut cluster = Cluster::prepare(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    cluster.host(1)?.system()?;
    cluster.start_all().await?;
    cluster.install(&PROBE.build()?).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_without_disk_space_or_memory_fails_alone() -> Result<()> {
    let mut cluster = start().await?;
    let host = cluster.client(1)?;
    let system = cluster.host(1)?.system()?;
    let read = async |sql| probe::read(host, sql, Consistency::Local, 0).await;
    let faults = [(Slot::TemporaryFilesFull, 1, "disk is full"), (Slot::ReadAllocationBytes, 1 << 20, "out of memory")];
    for (failed, (slot, value, words)) in (1..).zip(faults) {
        system.set(slot, value)?;
        let status = read(SORT).await.err().with_context(|| format!("the read has succeeded with {slot:?}"))?;
        ensure!(status.code() == Code::ResourceExhausted && status.message().contains(words), "{status:?}");
        ensure!(reason(&status).is_some_and(|(reason, _)| reason == "READ_FAILED"), "{status:?}");
        ensure!(metric(&cluster, 1, "reads_failed_total{machine=\"main\"}").await? == failed);
        probe::write(host, RUN, INSERT).await?;
        ensure!(read("SELECT 'rows: ' || count(*) FROM t").await?.payload == format!("rows: {failed}"));
        system.set(slot, 0)?;
        ensure!(read(SORT).await?.payload == "sorted 20000");
    }
    ensure!(cluster.live() == [1] && cluster.machine(1).await?.halted.is_empty());
    cluster.passed()
}

/// Calls History, Limits or List.
async fn inspect(host: HostClient, number: usize) -> Result<(), Status> {
    match number % 3 {
        0 => host.machines().history(GetHistory::default()).await.map(drop),
        1 => host.machines().limits(GetLimits::default()).await.map(drop),
        _ => host.modules().list(ListModules::default()).await.map(drop),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_limits_and_lists_wait_for_a_slow_disk_outside_the_io_threads() -> Result<()> {
    /// More than the runtime has threads, for I/O and for blocking work together.
    const CALLS: usize = 600;
    /// The calls that a host lets read at once.
    const AT_ONCE: usize = 16;
    let cluster = start().await?;
    let host = cluster.client(1)?;
    let system = cluster.host(1)?.system()?;
    // After a write, no connection trusts its cache.
    let index = probe::write(host, RUN, INSERT).await?.index;
    until("the write to be visible", PATIENCE, async || {
        ensure!(host.machines().limits(GetLimits::default()).await?.into_inner().index >= index);
        Ok(())
    })
    .await?;
    system.set(Slot::HoldsReads, 1)?;
    let mut calls: JoinSet<_> = (0..CALLS).map(|number| inspect(host.clone(), number)).collect();
    while calls.len() > AT_ONCE {
        // A connection may have the pages in its cache.
        if let Err(status) = timeout(PATIENCE, calls.join_next()).await?.context("no calls")?? {
            is_overload(&status)?;
        }
    }
    until_refused(&cluster, 1, "inspections", 1).await?;
    ensure!(system.get(Slot::HeldReads)? > 0, "no call waits for the disk");
    let answered = timeout(PATIENCE, http::get(cluster.host(1)?.addresses().http, "/livez")).await?;
    ensure!(answered?.status == 200);
    // A write passes the node's turn and the log, and is committed. Applying it may need the disk.
    let committed = async || metric(&cluster, 1, "raft_commit_index{machine=\"main\"}").await;
    let before = committed().await?;
    let writer = host.clone();
    calls.spawn(async move { probe::write(&writer, RUN, INSERT).await.map(drop) });
    until("a commit", PATIENCE, async || {
        ensure!(committed().await? > before);
        Ok(())
    })
    .await?;

    system.set(Slot::HoldsReads, 0)?;
    for answer in timeout(PATIENCE, calls.join_all()).await? {
        answer?;
    }
    cluster.passed()
}
