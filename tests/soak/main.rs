//! `soak`: a benchmark of the budget of memory (docs/operating/sizing.md). On three hosts of 512 MiB, it times the writes to one
//! machine, alone and beside all [`loads`]. It fails if a host ends or exceeds its budget, or if that machine stops answering.

#![forbid(unsafe_code)]

mod loads;

use std::{
    fs,
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_proto::v1::WriteCall;
use telegraft_tests::{
    client::{HostClient, write},
    cluster::{Cluster, Plan},
    polling::PATIENCE,
    probe::{PROBE, RUN},
};
use tokio::task::JoinSet;

use self::loads::Loads;

const USAGE: &str = "usage: soak [SECONDS]      prints one JSON line for each phase; 300 seconds by default";
const BUDGET_MIB: u64 = 512;
/// The limits are the defaults, except that hostile modules cannot fill the disk.
const TABLES: &str = "[destinations]\nloopback = true\n[machine]\ndatabase_bytes = \"256MiB\"\n";
/// Number of clients of the well-behaved machine, each with one write in flight.
const CLIENTS: usize = 6;
/// Duration of the phase in which nothing else happens.
const QUIET: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<()> {
    let seconds = std::env::args().nth(1).map_or(Ok(300), |seconds| seconds.parse()).context(USAGE)?;
    let mut cluster = Cluster::prepare(Plan { tables: TABLES.to_owned(), ..Plan::default() }).await?;
    for id in cluster.ids() {
        let file = cluster.host(id)?.config();
        fs::write(&file, format!("memory_max = \"{BUDGET_MIB}MiB\"\n{}", fs::read_to_string(&file)?))?;
    }
    cluster.start_all().await?;
    cluster.wait_for_members(3).await?;
    cluster.install(&PROBE.build()?).await?;
    let loads = Loads::new(&cluster).await?;
    report("responses", &cluster, loads.fetch_at_once().await?)?;
    loads.create_machines().await?;
    report("quiet", &cluster, writes(cluster.clients(), QUIET).await?)?;

    eprintln!("all loads run for {seconds} s");
    let running = loads.start();
    let mut figures = writes(cluster.clients(), Duration::from_secs(seconds)).await?;
    drop(running);
    figures["loads"] = loads.counts();
    let peak = report("soak", &cluster, figures)?;
    ensure!(cluster.live().len() == 3, "a host has ended");
    ensure!(peak <= BUDGET_MIB, "a host has used {peak} MiB");
    cluster.discard_when_dropped();
    Ok(())
}

/// Prints the figures of a phase, with the most memory that each host has had so far. Returns the highest, in MiB.
fn report(phase: &str, cluster: &Cluster, mut figures: Value) -> Result<u64> {
    let peak = |id| {
        let status = fs::read_to_string(format!("/proc/{}/status", cluster.host(id)?.process().load(Relaxed)))?;
        let kibibytes = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
        Ok(kibibytes.with_context(|| format!("host {id} has ended"))?.parse::<u64>()?.div_ceil(1_024))
    };
    let peaks = cluster.ids().into_iter().map(peak).collect::<Result<Vec<_>>>()?;
    (figures["phase"], figures["peak_mib"]) = (json!(phase), json!(peaks));
    println!("{figures}");
    Ok(peaks.into_iter().max().unwrap_or(0))
}

/// Writes to `main` for this long. A latency includes the retries.
async fn writes(hosts: &[HostClient], time: Duration) -> Result<Value> {
    let (begun, mut clients) = (Instant::now(), JoinSet::new());
    for (client, hosts) in std::iter::repeat_n(hosts.to_vec(), CLIENTS).enumerate() {
        clients.spawn(async move {
            let mut times = Vec::new();
            while begun.elapsed() < time {
                let (sent, payload) = (Instant::now(), "INSERT INTO t(v) VALUES ('timed')".into());
                let call = WriteCall { method: RUN.to_owned(), payload, ..WriteCall::default() };
                write(&hosts, client, call, PATIENCE).await.context("the well-behaved machine")?;
                times.push(sent.elapsed());
            }
            anyhow::Ok(times)
        });
    }
    let mut times = clients.join_all().await.into_iter().collect::<Result<Vec<_>>>()?.concat();
    times.sort();
    let ms = |percent: usize| times[(times.len() - 1) * percent / 100].as_micros() as f64 / 1_000.0;
    let rate = (times.len() as f64 / begun.elapsed().as_secs_f64()).round();
    Ok(json!({ "writes_per_second": rate, "p50_ms": ms(50), "p99_ms": ms(99), "max_ms": ms(100) }))
}
