//! `soak`: a benchmark of the budget of memory (docs/operating/sizing.md). On three hosts of 512 MiB, it times the
//! writes to one machine, alone and beside all [`loads`]. It fails if a host ends or exceeds its budget, or if that
//! machine stops answering.

#![forbid(unsafe_code)]

mod loads;

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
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
/// Pause between two samples of the memory.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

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
    let peaks = Peaks::watch(&cluster)?;
    let loads = Loads::new(&cluster).await?;
    peaks.report("responses", loads.fetch_at_once().await?);
    loads.create_machines().await?;
    peaks.report("quiet", writes(cluster.clients(), QUIET).await?);

    eprintln!("all loads run for {seconds} s");
    let running = loads.start();
    let mut figures = writes(cluster.clients(), Duration::from_secs(seconds)).await?;
    drop(running);
    figures["loads"] = loads.counts();
    let peak = peaks.report("soak", figures);
    ensure!(cluster.live().len() == 3, "a host has ended");
    ensure!(peak <= BUDGET_MIB, "a host has used {peak} MiB");
    cluster.discard_when_dropped();
    Ok(())
}

/// The most memory that each host has had so far.
struct Peaks {
    processes: Vec<u32>,
    /// What the system cannot take back, in MiB: a container's limit ends a process for this. Only samples show its
    /// peak.
    anonymous: Arc<[AtomicU64; 3]>,
}

/// A size in a process's status (proc_pid_status(5)), in MiB; 0 if it has ended.
fn mebibytes(process: u32, key: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let kibibytes =
        status.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse::<u64>().ok());
    kibibytes.unwrap_or(0).div_ceil(1_024)
}

impl Peaks {
    fn watch(cluster: &Cluster) -> Result<Self> {
        let process = |id| Ok(cluster.host(id)?.process().load(Relaxed));
        let this = Self {
            processes: cluster.ids().into_iter().map(process).collect::<Result<_>>()?,
            anonymous: Arc::default(),
        };
        let processes = this.processes.clone();
        let peaks = this.anonymous.clone();
        thread::spawn(move || {
            loop {
                for (process, peak) in processes.iter().zip(&*peaks) {
                    peak.fetch_max(mebibytes(*process, "RssAnon:"), Relaxed);
                }
                thread::sleep(SAMPLE_INTERVAL);
            }
        });
        Ok(this)
    }

    /// Prints the figures of a phase with the peaks, also of all resident memory. Returns the highest anonymous one.
    fn report(&self, phase: &str, mut figures: Value) -> u64 {
        let anonymous = self.anonymous.each_ref().map(|peak| peak.load(Relaxed));
        figures["resident_mib"] = self.processes.iter().map(|process| mebibytes(*process, "VmHWM:")).collect();
        (figures["phase"], figures["anonymous_mib"]) = (json!(phase), json!(anonymous));
        println!("{figures}");
        anonymous.into_iter().max().unwrap_or(0)
    }
}

/// Writes to `main` for this long. A latency includes the retries.
async fn writes(hosts: &[HostClient], time: Duration) -> Result<Value> {
    let begun = Instant::now();
    let mut clients = JoinSet::new();
    for (client, hosts) in std::iter::repeat_n(hosts.to_vec(), CLIENTS).enumerate() {
        clients.spawn(async move {
            let mut times = Vec::new();
            while begun.elapsed() < time {
                let sent = Instant::now();
                let payload = "INSERT INTO t(v) VALUES ('timed')".into();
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
