//! The process of a host: how it stops while it has much work, what it deletes, the priority of its threads, its log
//! and its probes.

use std::{
    collections::BTreeSet,
    fs,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use telegraft_proto::v1::WriteCall;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    host::binary,
    polling::{PATIENCE, until},
    probe::{PROBE, RUN},
    process,
};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};

use super::{cluster_with, metric, until_metric};

/// A write that runs until it reaches the step limit, for most of a minute.
const ENDLESS: &str =
    "INSERT INTO t(v) WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n";

async fn until_logged(cluster: &Cluster, text: &str, times: usize) -> Result<()> {
    until(text, PATIENCE, async || {
        ensure!(cluster.host(1)?.output()?.matches(text).count() >= times);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_with_queued_work_stops_in_time_and_at_once_after_a_second_signal() -> Result<()> {
    const COMMITTED: &str = "raft_commit_index{machine=\"main\"}";
    let mut cluster = cluster_with(1, "[machine]\nsql_steps = 1000000000\n", &PROBE.build()?).await?;
    let before = metric(&cluster, 1, COMMITTED).await?;
    let write = WriteCall { method: RUN.to_owned(), payload: ENDLESS.into(), ..WriteCall::default() };
    until("ten committed writes", PATIENCE, async || {
        let _ = cluster.client(1)?.request(write.clone(), Duration::from_millis(50)).await;
        ensure!(metric(&cluster, 1, COMMITTED).await? >= before + 10);
        Ok(())
    })
    .await?;
    let status = cluster.host_mut(1)?.terminate(PATIENCE)?;
    ensure!(status.success(), "{status}");
    until_logged(&cluster, "they continue at the next start", 1).await?;

    cluster.host_mut(1)?.start()?;
    until_metric(&cluster, 1, COMMITTED, |index| index >= before + 10).await?;
    cluster.host_mut(1)?.signal(Signal::SIGTERM)?;
    until_logged(&cluster, ": stopping", 2).await?;
    cluster.host_mut(1)?.signal(Signal::SIGINT)?;
    let status = cluster.host_mut(1)?.wait_for_end(PATIENCE)?;
    ensure!(status.code() == Some(130), "{status}");

    // With its log lost, the machine's database is all that is left of this host.
    let host = cluster.host_mut(1)?;
    fs::remove_dir_all(host.data_dir().join("log"))?;
    fs::write(host.config(), fs::read_to_string(host.config())?.replace("\"rocksdb\"", "\"memory\""))?;
    host.start()?;
    ensure!(!host.wait_for_end(PATIENCE)?.success() && host.output()?.contains("would delete"));
    ensure!(host.data_dir().join("machines/1/machine.db").exists());
    cluster.passed()
}

/// The nice values of a process's threads with this name.
fn nice_values(process: u32, name: &str) -> Result<BTreeSet<i32>> {
    let mut values = BTreeSet::new();
    for thread in fs::read_dir(format!("/proc/{process}/task"))? {
        let stat = fs::read_to_string(thread?.path().join("stat"))?;
        if let Some((_, fields)) = stat.split_once(&format!("({name}) ")) {
            // Field 19 of proc_pid_stat(5).
            values.insert(fields.split(' ').nth(16).context("too few fields")?.parse()?);
        }
    }
    Ok(values)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_threads_of_consensus_keep_the_normal_priority_where_that_is_permitted() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.kill(1)?;
    let nice = |arguments: &[&str]| -> Result<i32> {
        Ok(String::from_utf8(Command::new("nice").args(arguments).output()?.stdout)?.trim().parse()?)
    };
    let lowered = nice(&["-n", "2", "nice"])?;
    let urgent = nice(&["-n", "2", "nice", "-n", &(-lowered.max(0)).to_string(), "nice"])?;
    let mut command = Command::new("nice");
    command.args(["-n", "2"]).arg(binary()?).arg("serve").arg("--config").arg(cluster.host(1)?.config());
    command.stderr(fs::File::create(cluster.host(1)?.log_file())?);
    process::prepare(&mut command);
    let mut host = process::spawn(command)?;
    let found = until("the priorities", PATIENCE, async || {
        let [log, io, apply] = ["tg-log", "tg-io", "tg-apply"].map(|name| nice_values(host.id(), name));
        let log = log?;
        let io = io?;
        let apply = apply?;
        ensure!(
            log == [urgent].into() && io.contains(&urgent) && apply == [lowered].into(),
            "{log:?} {io:?} {apply:?}"
        );
        Ok(())
    })
    .await;
    host.kill()?;
    host.wait()?;
    found?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_serves_although_nobody_reads_its_log() -> Result<()> {
    let tables = "[telemetry]\nlog_level = \"info,telegraft::calls=debug\"\n".to_owned();
    let mut cluster = Cluster::start_with(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    cluster.kill(1)?;
    let mut command = Command::new(binary()?);
    command.arg("serve").arg("--config").arg(cluster.host(1)?.config()).stderr(Stdio::piped());
    process::prepare(&mut command);
    let mut host = process::spawn(command)?;
    // Each call is logged.
    let found = until("lost lines", 4 * PATIENCE, async || {
        for _ in 0..500 {
            cluster.client(1)?.status(false).await?;
        }
        ensure!(metric(&cluster, 1, "log_lines_dropped_total").await? > 0);
        Ok(())
    })
    .await;
    host.kill()?;
    host.wait()?;
    found?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probes_are_answered_while_somebody_holds_all_connections_for_monitoring() -> Result<()> {
    let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let address = cluster.host(1)?.addresses().http;
    let mut held = Vec::new();
    for _ in 0..40 {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(b"GET /li").await?;
        held.push(stream);
    }
    ensure!(telegraft_tests::http::get(address, "/livez").await?.status == 200);
    ensure!(metric(&cluster, 1, "refused_total{bound=\"monitoring\"}").await? >= 9);
    cluster.passed()
}
