//! `telegraft bench etcd`: the same clients put the same load on etcd and on Telegraft, in turns, each time on a new
//! cluster. Owns the rows of the comparison.

use std::{path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use clap::{Args, ValueEnum, value_parser};
use serde_json::json;
use telegraft_cli_base::{connect::Timeout, failure::Failure, modules::read, output::Output};

use super::turns::{
    BUSIEST, CPU, ComparisonRow, Figure, HOSTS, P50, P99, RATE, Results, Turns, given_or_all, in_rounds,
};
use crate::{
    cluster::Cluster,
    etcd,
    install::serve,
    link::Level,
    measure::{self, PROBE_TIMEOUT},
    plan::{Loss, Plan, To, name_of},
    workload::{Api, Data, Workload},
};

/// Size of a message's content, in bytes. With its two ids, it is about as large as a value with its key.
const MESSAGE_BYTES: usize = 200;
/// Size of a value that is written to etcd, in bytes.
const VALUE_BYTES: usize = 256;
/// Size of a value that is read from either system, in bytes.
const SMALL_VALUE_BYTES: usize = 64;
/// Time limit for a cluster to take writes again after its leader was killed.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Time without load after which a host's memory is measured again.
const REST: Duration = Duration::from_secs(4);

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
    /// 16 clients, on the leader
    #[value(name = "16")]
    Clients16,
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
    /// 64 clients, half reads
    Mixed,
    /// 64 clients, one core taken
    Busy,
    /// killed leader
    Failover,
    /// restart of all hosts
    Restart,
}

impl ComparisonRow for Row {
    fn figures(self) -> &'static [Figure] {
        match self {
            Self::Leader | Self::Follower | Self::Clients16 => &[P50, P99, CPU, BUSIEST],
            Self::Clients64 | Self::Clients256 | Self::Stream | Self::Mixed => &[RATE, P50, P99, CPU, BUSIEST, DISK],
            Self::Linearizable | Self::Local | Self::Busy => &[RATE, P99, CPU],
            Self::Failover => &[GAP],
            Self::Restart => &[RESTART, MEMORY, OWN_MEMORY, IDLE_MEMORY],
        }
    }
}

impl Row {
    /// The calls with which a system runs this row; `None` if it does not.
    fn api(self, system: System) -> Option<Api> {
        match (system, self) {
            (System::Etcd | System::EtcdModule, _) => Some(Api::Etcd),
            (System::Fresh | System::Reuse, Self::Linearizable | Self::Local) => Some(Api::Kv),
            (System::Fresh | System::Reuse, _) => Some(Api::Chat),
            (System::Health, row) => (row == Self::Local).then_some(Api::Floor),
            (System::Floor | System::FreshFloor, Self::Linearizable | Self::Mixed | Self::Failover | Self::Restart) => {
                None
            }
            (System::Floor | System::FreshFloor, Self::Local) => Some(Api::Echo),
            (System::Floor | System::FreshFloor, _) => Some(Api::Floor),
        }
    }

    /// The load that measures this row on `system`: the `usual` plan with the row's changes. Clients of etcd have
    /// neither streams of calls nor sessions, so the module that serves them gets none either.
    fn plan(self, system: System, usual: Plan) -> Plan {
        let Plan { warmup, measured, .. } = usual;
        let has_telegraft_clients = self.api(system) != Some(Api::Etcd);
        match self {
            Self::Leader => Plan { clients: 1, to: To::Leader, ..usual },
            Self::Follower => Plan { clients: 1, to: To::Follower, ..usual },
            Self::Clients64 | Self::Busy | Self::Restart => usual,
            Self::Clients16 => Plan { clients: 16, to: To::Leader, ..usual },
            Self::Clients256 => Plan { clients: 256, ..usual },
            Self::Stream => Plan { warmup, measured, streams: has_telegraft_clients, ..Plan::STREAM },
            Self::Linearizable => Plan { reads_percent: 100, consistency: Level::Linearizable, ..usual },
            Self::Local => Plan { reads_percent: 100, ..usual },
            Self::Mixed => Plan { reads_percent: 50, consistency: Level::Linearizable, ..usual },
            Self::Failover => Plan {
                clients: 2 * HOSTS,
                sessions: has_telegraft_clients,
                loss: Some(Loss::KilledAtOnce),
                measured: FAILOVER_TIMEOUT,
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
    /// Telegraft with the example module etcd, which gets the same calls as etcd
    EtcdModule,
}

/// `telegraft bench etcd`
#[derive(Args, Debug)]
pub struct EtcdArgs {
    /// The chat module, for writes
    #[arg(long, value_name = "FILE")]
    module: PathBuf,
    /// The key-value module, for reads and for the floor under writes [default: kv.wasm next to the chat module]
    #[arg(long, value_name = "FILE")]
    kv_module: Option<PathBuf>,
    /// The echo module, for the floor under reads [default: echo.wasm next to the chat module]
    #[arg(long, value_name = "FILE")]
    echo_module: Option<PathBuf>,
    /// The module of the system etcd-module [default: etcd.wasm next to the chat module]
    #[arg(long, value_name = "FILE")]
    etcd_module: Option<PathBuf>,
    /// The etcd program
    #[arg(long, value_name = "FILE", default_value = "etcd")]
    etcd: PathBuf,
    /// What to measure [default: all]
    #[arg(long, value_name = "ROW,…", value_delimiter = ',')]
    rows: Vec<Row>,
    /// The systems that take turns
    #[arg(long, value_name = "SYSTEM,…", value_delimiter = ',', default_value = "etcd,fresh,reuse,floor")]
    systems: Vec<System>,
    /// Number of killed leaders in the row failover
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = value_parser!(u16).range(1..))]
    kills: u16,
    /// Number of messages or keys in the row restart
    #[arg(long, value_name = "N", default_value_t = 200_000)]
    preload: usize,
    #[command(flatten)]
    pub turns: Turns,
}

impl EtcdArgs {
    /// The file of the module that answers these calls in this system.
    fn module_for(&self, system: System, api: Api) -> PathBuf {
        let (given, name) = match api {
            Api::Etcd if system == System::EtcdModule => (&self.etcd_module, "etcd.wasm"),
            Api::Kv | Api::Floor => (&self.kv_module, "kv.wasm"),
            Api::Echo => (&self.echo_module, "echo.wasm"),
            _ => return self.module.clone(),
        };
        given.clone().unwrap_or_else(|| self.module.with_file_name(name))
    }
}

/// Runs the comparison, and prints its table and its JSON line.
pub async fn run(args: &EtcdArgs, timeout: Timeout, output: Output) -> Result<(), Failure> {
    let version = args.systems.contains(&System::Etcd).then(|| etcd::version(&args.etcd)).transpose()?;
    let mut turns = Vec::new();
    for &row in given_or_all(&args.rows) {
        let mut round = Vec::new();
        for (system, api) in args.systems.iter().filter_map(|&system| Some((system, row.api(system)?))) {
            round.push(Turn { row, system, api, module: read(&args.module_for(system, api))? });
        }
        // The row failover repeats its runs on one cluster.
        turns.extend(in_rounds(&round, if row == Row::Failover { 1 } else { args.turns.rounds }));
    }
    if turns.is_empty() {
        return Err(Failure::usage("none of these systems runs any of these rows: add other --systems or --rows"));
    }
    let mut results = Results::new(name_of(&System::Etcd), args.systems.iter().map(name_of).collect(), turns.len());
    for next in turns {
        let system = next.system;
        results.begin(next.row, &name_of(&system));
        let mut cluster = match system {
            System::Etcd => Cluster::etcd(&args.turns.site, HOSTS, &args.etcd).await?,
            _ => Cluster::telegraft(&args.turns.site, HOSTS).await?,
        };
        let measured = run_turn(args, &mut cluster, next, timeout, &mut results).await;
        cluster.check_alive().and(measured)?;
    }
    results.print(
        &args.turns,
        json!({ "etcd_version": version, "kills": args.kills, "preload": args.preload }),
        output,
    );
    Ok(())
}

/// One system's turn at one row of the comparison.
#[derive(Clone)]
struct Turn {
    row: Row,
    system: System,
    api: Api,
    /// The module that answers the calls, unless the system is etcd.
    module: Bytes,
}

/// Measures one row on a new cluster.
async fn run_turn(
    args: &EtcdArgs,
    cluster: &mut Cluster,
    Turn { row, system, api, module }: Turn,
    timeout: Timeout,
    results: &mut Results<Row>,
) -> Result<(), Failure> {
    let plan = row.plan(system, args.turns.plan());
    if system != System::Etcd {
        serve(cluster, Some(module), matches!(system, System::Reuse | System::Floor), timeout).await?;
    }
    let written_bytes = if api == Api::Chat { MESSAGE_BYTES } else { VALUE_BYTES };
    let payload_bytes = if plan.reads_percent == 100 { SMALL_VALUE_BYTES } else { written_bytes };
    let data = Data::new(plan.clients, if row == Row::Restart { args.preload } else { 0 }, payload_bytes);
    let workload = Workload::set_up(api, data, &cluster.addresses).await?;
    let _other_work = (row == Row::Busy).then(take_a_core);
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
        results.add(row, &name_of(&system), run);
    }
    Ok(())
}

/// Keeps one thread busy until the result is dropped.
fn take_a_core() -> Arc<()> {
    let guard = Arc::new(());
    let alive = Arc::downgrade(&guard);
    // No `spin_loop` hint: a hypervisor may take the core away from a thread that gives it.
    tokio::task::spawn_blocking(move || while alive.strong_count() > 0 {});
    guard
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_etcd_module_gets_the_same_load_as_etcd() {
        for &row in Row::value_variants() {
            let load_of = |system| format!("{:?} {:?}", row.api(system), row.plan(system, Plan::STRESS));
            assert_eq!(load_of(System::EtcdModule), load_of(System::Etcd), "{row:?}");
        }
    }
}
