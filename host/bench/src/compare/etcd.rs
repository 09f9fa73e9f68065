//! `telegraft bench etcd`: the same clients put the same load on etcd and on Telegraft, in turns, each time on a new cluster.
//! Owns the rows of the comparison, and their ratios.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use clap::{Args, ValueEnum, value_parser};
use serde_json::{Value, json};
use telegraft_cli_base::{connect::Timeout, failure::Failure, modules::read, output::Output, streams::stderr_line};

use crate::{
    cluster::{Cluster, Site},
    etcd,
    install::serve,
    link::Level,
    measure::{self, PROBE_TIMEOUT},
    plan::{Loss, Plan, To, name_of},
    processes,
    report::{self, median, rounded, shown},
    workload::{Api, Data, Workload},
};

/// Number of hosts of each cluster.
const HOSTS: usize = 3;
/// Size of a message's content, in bytes. With its two ids, it is about as large as a value with its key.
const MESSAGE_BYTES: usize = 200;
/// Size of a value that is written to etcd, in bytes.
const VALUE_BYTES: usize = 256;
/// Size of a value that is read from either system, in bytes.
const SMALL_VALUE_BYTES: usize = 64;
/// Time limit for a cluster to take writes again after its leader was killed.
const FAILOVER_LIMIT: Duration = Duration::from_secs(30);
/// Time without load after which a host's memory is measured again.
const REST: Duration = Duration::from_secs(4);

/// A compared figure: its key in the JSON line, and its name in the table.
type Figure = (&'static str, &'static str);
const RATE: Figure = ("operations_per_second", "calls/s");
const P50: Figure = ("p50_ms", "p50 ms");
const P99: Figure = ("p99_ms", "p99 ms");
const CPU: Figure = ("cpu_us_per_operation", "CPU us/call");
const DISK: Figure = ("disk_bytes_per_operation", "disk B/call");
const GAP: Figure = ("leader_gap_ms", "ms without a write");
const RESTART: Figure = ("restart_ms", "ms");
const MEMORY: Figure = ("host_memory_mb_max", "memory MB at the end of the load");
const OWN_MEMORY: Figure = ("own_memory_mb_max", "of which not mapped files");
const IDLE_MEMORY: Figure = ("idle_memory_mb_max", "memory MB 4 s after the load");

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Row {
    /// 1 client, on the leader
    Leader,
    /// 1 client, on a follower
    Follower,
    /// 64 clients
    #[value(name = "64")]
    Clients64,
    /// 256 clients
    #[value(name = "256")]
    Clients256,
    /// 1,024 clients, Telegraft's in streams
    Stream,
    /// 64 clients, linearizable reads
    Linearizable,
    /// 64 clients, local reads
    Local,
    /// 64 clients, one core taken
    Busy,
    /// killed leader
    Failover,
    /// restart of all hosts
    Restart,
}

impl Row {
    fn figures(self) -> &'static [Figure] {
        match self {
            Self::Leader | Self::Follower => &[P50, P99, CPU],
            Self::Clients64 | Self::Clients256 | Self::Stream => &[RATE, P50, P99, CPU, DISK],
            Self::Linearizable | Self::Local | Self::Busy => &[RATE, P99, CPU],
            Self::Failover => &[GAP],
            Self::Restart => &[RESTART, MEMORY, OWN_MEMORY, IDLE_MEMORY],
        }
    }

    /// The calls with which a system runs this row; `None` if it does not.
    fn api(self, system: System) -> Option<Api> {
        match (system, self) {
            (System::Etcd, _) => Some(Api::Etcd),
            (System::Fresh | System::Reuse, Self::Linearizable | Self::Local) => Some(Api::Kv),
            (System::Fresh | System::Reuse, _) => Some(Api::Chat),
            (System::Health, row) => (row == Self::Local).then_some(Api::Floor),
            (System::Floor | System::FreshFloor, Self::Linearizable | Self::Failover | Self::Restart) => None,
            (System::Floor | System::FreshFloor, Self::Local) => Some(Api::Echo),
            (System::Floor | System::FreshFloor, _) => Some(Api::Floor),
        }
    }

    fn plan(self, system: System, args: &CompareArgs) -> Plan {
        let (warmup, measured) = (Duration::from_secs(args.warmup), Duration::from_secs(args.seconds));
        let usual = Plan { warmup, measured, ..Plan::STRESS };
        match self {
            Self::Leader => Plan { clients: 1, to: To::Leader, ..usual },
            Self::Follower => Plan { clients: 1, to: To::Follower, ..usual },
            Self::Clients64 | Self::Busy | Self::Restart => usual,
            Self::Clients256 => Plan { clients: 256, ..usual },
            Self::Stream => Plan { warmup, measured, streams: system != System::Etcd, ..Plan::STREAM },
            Self::Linearizable => Plan { reads_percent: 100, consistency: Level::Linearizable, ..usual },
            Self::Local => Plan { reads_percent: 100, ..usual },
            Self::Failover => Plan {
                clients: 2 * HOSTS,
                sessions: system != System::Etcd,
                loss: Some(Loss::KilledAtOnce),
                measured: FAILOVER_LIMIT,
                timeout: PROBE_TIMEOUT,
                ..usual
            },
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum System {
    Etcd,
    /// Telegraft with a fresh instance for each entry
    Fresh,
    /// Telegraft with reused instances
    Reuse,
    /// Telegraft with reused instances and calls that change nothing
    Floor,
    /// The same calls with fresh instances
    FreshFloor,
    /// Telegraft's health checks, which run no module; only in the row local
    Health,
}

/// `telegraft bench etcd`
#[derive(Args, Debug)]
pub struct CompareArgs {
    /// The chat module, for writes
    #[arg(long, value_name = "FILE")]
    module: PathBuf,
    /// The key-value module, for reads and for the floor under writes [default: kv.wasm next to the chat module]
    #[arg(long, value_name = "FILE")]
    kv_module: Option<PathBuf>,
    /// The echo module, for the floor under reads [default: echo.wasm next to the chat module]
    #[arg(long, value_name = "FILE")]
    echo_module: Option<PathBuf>,
    /// The etcd program
    #[arg(long, value_name = "FILE", default_value = "etcd")]
    etcd: PathBuf,
    /// What to measure [default: all]
    #[arg(long, value_name = "ROW,…", value_delimiter = ',')]
    rows: Vec<Row>,
    /// The systems that take turns
    #[arg(long, value_name = "SYSTEM,…", value_delimiter = ',', default_value = "etcd,fresh,reuse,floor")]
    systems: Vec<System>,
    /// Number of runs of each row and system; the median counts
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// Duration of a run
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Duration of the load before a run
    #[arg(long, value_name = "SECONDS", default_value_t = 1, value_parser = value_parser!(u64).range(0..=3_600))]
    warmup: u64,
    /// Number of killed leaders in the row failover
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = value_parser!(u16).range(1..))]
    kills: u16,
    /// Number of messages or keys in the row restart
    #[arg(long, value_name = "N", default_value_t = 200_000)]
    preload: usize,
    #[command(flatten)]
    pub site: Site,
}

impl CompareArgs {
    /// The file of the module that answers these calls.
    fn module_for(&self, api: Api) -> PathBuf {
        let (given, name) = match api {
            Api::Kv | Api::Floor => (&self.kv_module, "kv.wasm"),
            Api::Echo => (&self.echo_module, "echo.wasm"),
            _ => return self.module.clone(),
        };
        given.clone().unwrap_or_else(|| self.module.with_file_name(name))
    }
}

/// The figures of all runs.
type Results = BTreeMap<Row, BTreeMap<System, Vec<Value>>>;

/// Runs the comparison, and prints its table and its JSON line.
pub async fn run(args: &CompareArgs, timeout: Timeout, output: Output) -> Result<(), Failure> {
    let version = args.systems.contains(&System::Etcd).then(|| etcd::version(&args.etcd)).transpose()?;
    let mut turns = Vec::new();
    for &row in if args.rows.is_empty() { Row::value_variants() } else { &args.rows } {
        let mut round = Vec::new();
        for (system, api) in args.systems.iter().filter_map(|&system| Some((system, row.api(system)?))) {
            round.push((row, system, api, read(&args.module_for(api))?));
        }
        // The row failover repeats its runs on one cluster.
        for _ in 0..if row == Row::Failover { 1 } else { args.rounds } {
            turns.extend(round.iter().cloned());
            // Each round begins with another system.
            let first = round.len().min(1);
            round.rotate_left(first);
        }
    }
    if turns.is_empty() {
        return Err(Failure::usage("none of these systems runs any of these rows: add other --systems or --rows"));
    }
    let mut results = Results::new();
    for (row, system, api, module) in turns {
        let mut cluster = match system {
            System::Etcd => Cluster::etcd(&args.site, HOSTS, &args.etcd).await?,
            _ => Cluster::telegraft(&args.site, HOSTS).await?,
        };
        let runs = turn(args, &mut cluster, (row, system), (api, module), timeout).await;
        results.entry(row).or_default().entry(system).or_default().extend(cluster.check().and(runs)?);
    }
    let medians = medians(&results);
    stderr_line(table(&medians, &args.systems));
    let line = json!({
        "etcd_version": version, "rounds": args.rounds, "seconds": args.seconds, "kills": args.kills,
        "preload": args.preload, "cores": std::thread::available_parallelism().ok(),
        "file_system": processes::file_system(&args.site.data), "results": medians,
    });
    output.line(&line.to_string());
    Ok(())
}

/// Measures one row on a new cluster. Returns the figures of each run.
async fn turn(
    args: &CompareArgs,
    cluster: &mut Cluster,
    (row, system): (Row, System),
    (api, module): (Api, Bytes),
    timeout: Timeout,
) -> Result<Vec<Value>, Failure> {
    let plan = row.plan(system, args);
    if system != System::Etcd {
        serve(&cluster.addresses, Some(module), matches!(system, System::Reuse | System::Floor), timeout).await?;
    }
    let written_bytes = if api == Api::Chat { MESSAGE_BYTES } else { VALUE_BYTES };
    let payload_bytes = if plan.reads_percent > 0 { SMALL_VALUE_BYTES } else { written_bytes };
    let data = Data::new(plan.clients, if row == Row::Restart { args.preload } else { 0 }, payload_bytes);
    let workload = Workload::set_up(api, data, &cluster.addresses).await?;
    let _other_work = (row == Row::Busy).then(take_a_core);
    let mut runs = Vec::new();
    for _ in 0..if row == Row::Failover { args.kills } else { 1 } {
        let run = if row == Row::Restart {
            let used: Vec<_> = cluster.usage().into_iter().flatten().collect();
            tokio::time::sleep(REST).await;
            json!({
                IDLE_MEMORY.0: cluster.usage().into_iter().flatten().map(|used| used.memory_mb).max(),
                MEMORY.0: used.iter().map(|used| used.memory_mb).max(),
                OWN_MEMORY.0: used.iter().map(|used| used.own_memory_mb).max(),
                RESTART.0: measure::restart(cluster, &workload).await?, "errors": 0,
            })
        } else {
            measure::load(cluster, &workload, plan).await?.figures
        };
        let figures = row.figures().iter().chain(&[("errors", "errors")]);
        let figures: Vec<String> = figures.map(|(key, name)| format!("{} {name}", shown(run[key].as_f64()))).collect();
        stderr_line(format_args!("{:<12} {:<11}  {}", name_of(&row), name_of(&system), figures.join(", ")));
        runs.push(run);
    }
    Ok(runs)
}

/// Keeps one thread busy until the result is dropped.
fn take_a_core() -> Arc<()> {
    let guard = Arc::new(());
    let alive = Arc::downgrade(&guard);
    // No `spin_loop` hint: a hypervisor may take the core away from a thread that gives it.
    tokio::task::spawn_blocking(move || while alive.strong_count() > 0 {});
    guard
}

/// By row and figure: each system's median and range, and its ratio to etcd's. Also the sums of the errors.
fn medians(results: &Results) -> Value {
    let mut all = json!({});
    for (row, systems) in results {
        let of_row = &mut all[name_of(row)];
        for (system, runs) in systems {
            let name = name_of(system);
            of_row["errors"][&name] = json!(runs.iter().filter_map(|run| run["errors"].as_u64()).sum::<u64>());
            for (key, _) in row.figures() {
                let figures = |runs: &Vec<Value>| runs.iter().filter_map(|run| run[key].as_f64()).collect();
                let of = |runs: &Vec<Value>| Some(median(figures(runs))).filter(|median| !median.is_nan());
                of_row[key][&name] = json!(of(runs).map(|own| rounded(own, 3)));
                let own: Vec<f64> = figures(runs);
                let range = [f64::min, f64::max].map(|end| own.iter().copied().reduce(end));
                of_row[key][format!("{name}_range")] = json!(range);
                if let Some((own, etcd)) = of(runs).zip(systems.get(&System::Etcd).and_then(of))
                    && *system != System::Etcd
                {
                    of_row[key][format!("{name}_ratio")] = json!(rounded(own / etcd, 3));
                }
            }
        }
    }
    all
}

fn table(medians: &Value, systems: &[System]) -> String {
    // The key of each column, and its heading.
    let of_system = |system: &System| {
        let ratio = (*system != System::Etcd).then(|| (format!("{}_ratio", name_of(system)), "ratio".to_owned()));
        [(name_of(system), name_of(system))].into_iter().chain(ratio)
    };
    let (columns, headings): (Vec<String>, Vec<String>) = systems.iter().flat_map(of_system).unzip();
    let mut lines = Vec::new();
    for row in Row::value_variants() {
        let Some(of_row) = medians.get(name_of(row)) else { continue };
        let title = row.to_possible_value().and_then(|value| Some(value.get_help()?.to_string())).unwrap_or_default();
        let has_errors = of_row["errors"].as_object().is_some_and(|errors| errors.values().any(|count| count != 0));
        for (key, name) in row.figures().iter().chain(has_errors.then_some(&("errors", "failed attempts"))) {
            let figures = columns.iter().map(|column| shown(of_row[key][column].as_f64()));
            lines.push((format!("{title}: {name}"), figures.collect()));
        }
    }
    let headings: Vec<&str> = [""].into_iter().chain(headings.iter().map(String::as_str)).collect();
    report::table(&headings, lines.into_iter())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_those_of_the_medians() {
        let runs = |rates: &[u32]| rates.iter().map(|rate| json!({ RATE.0: rate, "errors": 1 })).collect();
        let systems = [(System::Etcd, runs(&[1_000, 9_000, 2_000])), (System::Reuse, runs(&[9_000, 0, 2_000, 4_000]))];
        let medians = medians(&Results::from([(Row::Clients64, systems.into())]));
        let expected = json!({
            "etcd": 2000.0, "etcd_range": [1000.0, 9000.0], "reuse": 3000.0, "reuse_range": [0.0, 9000.0], "reuse_ratio": 1.5,
        });
        assert_eq!(medians["64"][RATE.0], expected);
        let table = table(&medians, &[System::Etcd, System::Fresh, System::Reuse])
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        assert!(table.contains("64 clients: calls/s 2,000 - - 3,000 1.50"), "{table}");
        assert!(table.contains("p50 ms - - - - -") && table.contains("failed attempts 3 - - 4 -"), "{table}");
    }
}
