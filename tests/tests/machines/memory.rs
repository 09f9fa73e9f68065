//! Entries that need much memory: they cost at most their machine, and no host's budget decides a result.

use std::fs;

use anyhow::{Result, ensure};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
    probe::{PROBE, RUN, write},
};
use tonic::Code;

/// A statement that holds so many values of 1 MB while it computes `last`.
fn holding(megabytes: usize, last: &str) -> String {
    let values: Vec<_> = (0..megabytes).map(|at| format!("hex(zeroblob({}))", 500_000 + at)).collect();
    format!("SELECT {}, {last}", values.join(", "))
}

async fn until_halted(cluster: &Cluster, host: u64, why: &str) -> Result<u64> {
    until(why, PATIENCE, async || {
        let machine = cluster.machine(host).await?;
        ensure!(machine.halted.contains(why), "{machine:?}");
        Ok(machine.applied_index + 1)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_is_too_small_for_an_entry_halts_its_replica_until_it_has_more() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.install(&PROBE.build()?).await?;
    let small = cluster.wait_for_leader().await?.id % 3 + 1;
    let file = cluster.host(small)?.config();
    let large = cluster.client(small % 3 + 1)?.clone();
    let settings = fs::read_to_string(&file)?;
    let restart = async |cluster: &mut Cluster, budget: &str| {
        cluster.kill(small)?;
        fs::write(&file, format!("memory_max = \"{budget}\"\n{settings}"))?;
        cluster.start_host(small).await
    };
    restart(&mut cluster, "160MiB").await?;
    at(&large, &["machine", "limits", "--set", "sql_steps=100000000", "--json"]).await?.json()?;
    write(&large, RUN, "INSERT INTO t VALUES (1, 'before')").await?;
    let refused = write(&large, RUN, &holding(300, "0")).await.expect_err("it exceeds the bound");
    ensure!(refused.code() == Code::ResourceExhausted && refused.message().contains("memory"), "{refused}");
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000) SELECT hex(randomblob(900)) v FROM n";
    let distinct: Vec<_> = (0..200).map(|at| format!("count(DISTINCT v || {at})")).collect();
    let tables = write(&large, RUN, &format!("SELECT {} FROM ({rows})", distinct.join(", "))).await;
    ensure!(tables.as_ref().is_err_and(|status| status.message() == refused.message()), "{tables:?}");
    let terms = " UNION ALL SELECT 1, 2, 3, 4, 5, 6, 7, 8".repeat(300);
    write(&large, RUN, "CREATE TABLE wide(a, b, c, d, e, f, g, h)").await?;
    write(&large, RUN, &format!("INSERT INTO wide SELECT '{}', 2, 3, 4, 5, 6, 7, 8 {terms}", "x".repeat(40_000)))
        .await?;

    until_halted(&cluster, small, "needs more memory than this host has").await?;
    let status = at(cluster.client(small)?, &["status", "--memory"]).await?;
    ensure!(status.stdout.contains("160"), "{status:?}");
    restart(&mut cluster, "1GiB").await?;
    until("the order is taken", PATIENCE, async || at(&large, &["machine", "resume", "main", "--json"]).await?.json())
        .await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_third_kill_in_one_large_entry_halts_its_machine() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(&PROBE.build()?).await?;
    let host = cluster.client(1)?.clone();
    let listed = cluster.host(1)?.data_dir().join("large-entries");
    at(&host, &["machine", "limits", "--set", "sql_steps=1000000000", "--json"]).await?.json()?;
    let endless =
        holding(150, "(WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n)");
    let writer = host.clone();
    tokio::spawn(async move { write(&writer, RUN, &endless).await });
    for _ in 0..3 {
        until("a large entry", PATIENCE, async || {
            ensure!(!fs::read(&listed)?.is_empty(), "there is none");
            Ok(())
        })
        .await?;
        cluster.kill(1)?;
        cluster.start_host(1).await?;
    }
    let entry = until_halted(&cluster, 1, "was killed 3 times").await?.to_string();
    until("the order is taken", PATIENCE, async || {
        at(&host, &["machine", "resume", "main", "--skip", &entry, "--json"]).await?.json()
    })
    .await?;
    until("a write", PATIENCE, async || Ok(write(&host, RUN, "INSERT INTO t(v) VALUES ('after')").await?)).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_is_short_of_memory_says_so_and_refuses_only_large_calls() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.host(1)?.simulate("")?;
    cluster.start_all().await?;
    cluster.install(&PROBE.build()?).await?;
    let host = cluster.client(1)?.clone();
    let large = format!("INSERT INTO t(v) VALUES ('{}')", "x".repeat(200_000));
    cluster.host(1)?.simulate(&format!("used_bytes = {}", 1_u64 << 50))?;
    until("a warning", PATIENCE, async || {
        let status = at(&host, &["status"]).await?;
        ensure!(status.stdout.contains("busy connections are refused"), "{status:?}");
        Ok(())
    })
    .await?;
    let refused = write(&host, RUN, &large).await.expect_err("it is large");
    ensure!(refused.code() == Code::ResourceExhausted && refused.message().contains("memory_max"), "{refused}");
    write(&host, RUN, "INSERT INTO t(v) VALUES ('small')").await?;
    cluster.host(1)?.simulate("")?;
    until("a large write", PATIENCE, async || Ok(write(&host, RUN, &large).await?)).await?;
    cluster.passed()
}
