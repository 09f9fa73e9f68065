//! The command line of `telegraft bench`: the scenarios, their defaults, and the runs that follow from the options.

use std::{path::PathBuf, time::Duration};

use clap::{Args, ValueEnum, builder::RangedU64ValueParser, value_parser};
use telegraft_cli_base::{connect::Timeout, failure::Failure};

use crate::{
    cluster::{LISTED_MAX, Site},
    compare::Comparison,
    link::Level,
    plan::{Loss, Pace, Plan, To},
    workload::Data,
};

/// Deadline of one attempt if clients retry: a host that died silently must not block a client.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// Writes a second in the scenario `starved`: enough that no machine becomes quiescent.
const STARVED_RATE: u32 = 10;

/// A kind of load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// More and more users read and write in turns
    Ramp,
    /// Each client writes again as soon as it has its reply
    Stress,
    /// Writes at a fixed rate; a latency counts from when the write was due
    Throttle,
    /// Reads, with each consistency
    Reads,
    /// Half reads, half writes
    Mixed,
    /// Writes in streams
    Stream,
    /// Many machines: creation, idling, a restart, writes, a killed host
    Many,
    /// Many hosts: what an idle one costs, each further write, and the capacity
    Scale,
    /// Writes while the leader is killed
    Failover,
    /// Writes at two and four times the rate that the cluster can take
    Overload,
    /// Few writes to hosts at a low priority, while other threads keep all cores busy; counts elections
    Starved,
    /// Subscribers of events: their memory, the time from a write to many, and their cost for other writes
    Subscribers,
    /// Live reads: their memory, the time from a write to its last reader beside that of events, and their cost for
    /// writes
    Live,
    /// Writes at a fixed rate while a large database is snapshotted, and while it is not
    Snapshot,
    /// The time until a killed host with long logs serves again
    Restart,
    /// How fast a host that was down gets the entries that it has missed
    CatchUp,
    /// Writes at a fixed rate while a host joins and gets its share of many machines, and before
    Join,
    /// Writes while other machines use all their fuel in every call, and while they do not
    Neighbors,
    /// Calls of modules: their rate between two machines, the delay of an HTTP request, and the cost of pending ones
    Calls,
    /// Writes at a fixed rate while many machines get another module, and before
    Rollout,
}

/// `telegraft bench`
#[derive(Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples:
  telegraft bench ramp --own-cluster --module chat.wasm                use temporary clusters
  telegraft bench stress --hosts a:7400,b:7400 --clients 1,64,256      three runs on these hosts
  telegraft bench throttle --rate 500,2000                             measure the latency at these rates
  telegraft bench reads --own-cluster --module kv.wasm                 read small values, with each consistency
  telegraft bench failover --own-cluster --module chat.wasm            measure how long a crash interrupts writes
  telegraft bench --own-cluster --module chat.wasm --idle 10           measure the CPU time of an idle cluster

Each run prints one JSON line on stdout; progress and a table go to stderr. See docs/benchmark.md."
)]
pub struct BenchArgs {
    #[command(subcommand)]
    pub(crate) comparison: Option<Comparison>,
    /// The kind of load [default: stress, without preloading and without a report]
    scenario: Option<Scenario>,
    /// Hosts to put under load, separated by commas [default: --host]
    #[arg(long, value_name = "ADDR,…", value_delimiter = ',', conflicts_with = "own_cluster")]
    pub(crate) hosts: Vec<String>,
    /// Start a cluster, in a temporary folder that is removed afterwards
    #[arg(long, requires = "module")]
    pub(crate) own_cluster: bool,
    /// Numbers of hosts of own clusters [default: 3; ramp: 3,5; scale: 3,6,30]
    #[arg(long, value_name = "N,…", value_delimiter = ',', requires = "own_cluster",
          value_parser = RangedU64ValueParser::<usize>::new().range(1..=64))]
    cluster_size: Vec<usize>,
    /// The chat, key-value or teller module, to upload and activate if no module is active
    #[arg(long, value_name = "FILE")]
    pub(crate) module: Option<PathBuf>,
    /// Activate the module with reuse: one guest instance for many entries
    #[arg(long, requires = "module")]
    pub(crate) reuse: bool,
    /// Messages (of 1,000 users in 200 chats) or keys to write first [default: 100,000 for most scenarios on an own
    /// cluster; restart: 1,000,000]
    #[arg(long, value_name = "N")]
    preload: Option<u32>,
    /// Numbers of clients, each with one call in flight [default: 64; ramp: 100; overload: 256; stream: 1024]
    #[arg(long, visible_alias = "users", value_name = "N,…", value_delimiter = ',',
          value_parser = value_parser!(u32).range(1..=100_000))]
    clients: Vec<u32>,
    /// Calls a second; for ramp at most so many, and 0 for no limit [default: throttle, snapshot: 1000; join, rollout:
    /// 300; scale: 50,150; ramp: 0,130]
    #[arg(long, value_name = "N,…", value_delimiter = ',', value_parser = value_parser!(u32).range(..=1_000_000))]
    rate: Vec<u32>,
    /// The hosts that get the calls
    #[arg(long, value_name = "HOSTS", default_value = "all")]
    to: To,
    /// Clients that share one HTTP/2 connection [default: 16; stream: 512]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=10_000))]
    clients_per_connection: Option<u16>,
    /// Number of chats [default: one per client, at most 256; 200 if preloaded]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    chats: Option<u32>,
    /// Duration of a run [default: 10; ramp: 20; many, calls, rollout: 4; starved: 120; subscribers, live: 5]
    #[arg(long, value_name = "SECONDS", value_parser = value_parser!(u64).range(1..=86_400))]
    seconds: Option<u64>,
    /// Duration of the load before a run [default: 2; ramp, many, join, rollout and starved: 0; subscribers, live,
    /// calls: 1]
    #[arg(long, value_name = "SECONDS", value_parser = value_parser!(u64).range(0..=3_600))]
    warmup: Option<u64>,
    /// Bytes of a message's content, or of a value
    #[arg(long, value_name = "BYTES", default_value_t = 64, value_parser = value_parser!(u16).range(1..=4_096))]
    payload: u16,
    /// Percentage of reads among the calls [default: 0; mixed: 50; reads: 100]
    #[arg(long, value_name = "PERCENT", value_parser = value_parser!(u8).range(0..=100))]
    reads: Option<u8>,
    /// Consistencies of reads [default: local; reads: all]
    #[arg(long, value_name = "LEVEL,…", value_delimiter = ',')]
    consistency: Vec<Level>,
    /// Give every write a session, like clients that retry
    #[arg(long)]
    sessions: bool,
    /// Kill the leader (SIGKILL) halfway; clients retry, and the longest time without a write is reported
    #[arg(long, requires = "own_cluster")]
    kill_leader: bool,
    /// Stop the leader (SIGTERM) halfway, like a planned restart; otherwise like --kill-leader
    #[arg(long, requires = "own_cluster", conflicts_with = "kill_leader")]
    stop_leader: bool,
    /// Kill all hosts after each run, and measure the time until all serve again
    #[arg(long, requires = "own_cluster")]
    pub(crate) restart: bool,
    /// Generate no load; measure each host's CPU use and memory for this long; takes --machines
    #[arg(long, value_name = "SECONDS", requires = "own_cluster", value_parser = value_parser!(u64).range(1..=86_400),
          conflicts_with_all = ["scenario", "kill_leader", "stop_leader", "report", "restart"])]
    pub(crate) idle: Option<u64>,
    /// Number of machines [default: many, rollout: 1000; scale: 300; join: 100; restart: 10]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub(crate) machines: Option<u32>,
    /// Size of the data of the scenarios snapshot and join [default: 1000]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=16_000))]
    pub(crate) megabytes: Option<u32>,
    /// The module of the other machines of the scenario neighbors: `endless_loop.wasm` of the hostile test modules
    #[arg(long, value_name = "FILE", required_if_eq("scenario", "neighbors"))]
    pub(crate) greedy: Option<PathBuf>,
    /// The module that the scenario rollout activates [default: --module with another digest, so without a migration]
    #[arg(long, value_name = "FILE")]
    pub(crate) next: Option<PathBuf>,
    /// Number of measurements of the scenarios overload, snapshot, restart, join, neighbors and calls, whose median
    /// counts [default: 3]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=100))]
    rounds: Option<u32>,
    /// Let the clients of the scenario overload run on the hosts' cores, as those of the other scenarios do
    #[arg(long, requires = "own_cluster")]
    share_cores: bool,
    /// Number of idle subscribers of the scenario subscribers. A tenth get messages, a hundredth are quiet. For
    /// live, the number of readers [default: 10000; live: 1000]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=15_000))]
    pub(crate) subscribers: Option<u32>,
    /// Number of calls of a dead server in the scenario calls [default: 100000]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=200_000))]
    pub(crate) pending: Option<u32>,
    /// Number of busy threads of the scenario starved [default: 6 for each core]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(..=4_096))]
    pub(crate) busy: Option<u16>,
    /// The nice value of the hosts of the scenario starved [default: 19]
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(..=19))]
    nice: Option<u8>,
    /// The HTML file with plots [default: telegraft-bench.html for a scenario]
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) site: Site,
}

fn given_or_default<T: Copy>(given: &[T], default: &[T]) -> Vec<T> {
    if given.is_empty() { default } else { given }.to_vec()
}

impl BenchArgs {
    pub(crate) fn scenario(&self) -> Scenario {
        self.scenario.unwrap_or(if self.machines.is_some() { Scenario::Many } else { Scenario::Stress })
    }

    /// The number by which the hosts' priority is lowered.
    pub(crate) fn nice(&self) -> Option<u8> {
        (self.scenario() == Scenario::Starved).then(|| self.nice.unwrap_or(19))
    }

    pub(crate) fn rounds(&self) -> u32 {
        self.rounds.unwrap_or(3)
    }

    /// Whether the clients are to have cores of their own.
    pub(crate) fn divides_cores(&self) -> bool {
        self.scenario() == Scenario::Overload && self.own_cluster && !self.share_cores
    }

    pub(crate) fn report(&self) -> Option<PathBuf> {
        let has_runs = |scenario: &Scenario| !matches!(scenario, Scenario::Restart | Scenario::CatchUp);
        self.report.clone().or_else(|| self.scenario.filter(has_runs).map(|_| "telegraft-bench.html".into()))
    }

    /// The sizes of the clusters to start, or one `None` for a given cluster.
    pub(crate) fn sizes(&self) -> Vec<Option<usize>> {
        let sizes = given_or_default(
            &self.cluster_size,
            match self.scenario() {
                Scenario::Ramp => &[3, 5],
                Scenario::Scale => &[3, 6, 30],
                _ => &[3],
            },
        );
        if self.own_cluster { sizes.into_iter().map(Some).collect() } else { vec![None] }
    }

    /// The data that all these runs need.
    pub(crate) fn data(&self, plans: &[Plan]) -> Data {
        // Without an explicit scenario, or on a given cluster, nothing is preloaded by default.
        let scenario = if self.own_cluster { self.scenario } else { None };
        let default_preload = match scenario {
            None => 0,
            // Memory that a host has freed after preloading would hide that of subscribers.
            Some(Scenario::Subscribers | Scenario::Live) => 0,
            Some(Scenario::Starved | Scenario::Snapshot | Scenario::Join) => 0,
            Some(Scenario::Calls | Scenario::Rollout | Scenario::Scale) => 0,
            Some(Scenario::Restart) => 1_000_000,
            Some(_) => 100_000,
        };
        let preload = self.preload.unwrap_or(default_preload);
        let clients = plans.iter().map(|plan| plan.clients).max().unwrap_or(1);
        let data = Data::new(clients, preload as usize, self.payload.into());
        // The scenarios restart and catch-up measure the preloaded entries, so they create few users and chats besides.
        let with_few_users = Data { preload: data.preload, ..Data::new(clients, 0, data.payload_bytes) };
        let data = if matches!(self.scenario(), Scenario::Restart | Scenario::CatchUp) { with_few_users } else { data };
        Data { chats: self.chats.map_or(data.chats, |chats| data.users.min(chats as usize)), ..data }
    }

    /// How the leader is lost during a run; `None` if it stays.
    fn loss(&self) -> Option<Loss> {
        if self.stop_leader {
            Some(Loss::Stopped)
        } else if self.kill_leader || self.scenario() == Scenario::Failover {
            Some(Loss::Killed)
        } else {
            None
        }
    }

    /// The rules for the options for many hosts and slow networks: whether each rule is violated, and its message.
    fn size_violations(&self) -> [(bool, &'static str); 2] {
        let scenario = self.scenario();
        let loses_leader = self.loss().is_some();
        [
            (
                scenario == Scenario::Scale
                    && (!self.own_cluster
                        || loses_leader
                        || self.restart
                        || self.reads.is_some()
                        || self.clients.len() > 1),
                "the scenario scale needs --own-cluster, and takes no --kill-leader, --stop-leader, --restart, --reads, or list of clients",
            ),
            (
                self.site.round_trip > 0
                    && (!self.own_cluster
                        || scenario == Scenario::Join
                        || self.sizes().into_iter().max() > Some(Some(LISTED_MAX))),
                "--round-trip needs --own-cluster with up to 9 hosts, and is not for the scenario join",
            ),
        ]
    }

    /// Refuses options that contradict each other.
    fn check(&self) -> Result<(), Failure> {
        use Scenario::*;
        let scenario = self.scenario();
        let loses_leader = self.loss().is_some();
        let has_subscribers = matches!(scenario, Subscribers | Scenario::Live);
        let has_lists = self.clients.len() > 1 || self.cluster_size.len() > 1;
        let violations = [
            (
                !matches!(scenario, Many | Join | Restart | Rollout | Scenario::Scale) && self.machines.is_some(),
                "--machines is only for many, join, restart, rollout and scale",
            ),
            (
                !matches!(scenario, Snapshot | Join) && self.megabytes.is_some(),
                "--megabytes is only for snapshot and join",
            ),
            (scenario != Calls && self.pending.is_some(), "--pending is only for the scenario calls"),
            (scenario != Rollout && self.next.is_some(), "--next is only for the scenario rollout"),
            (scenario != Neighbors && self.greedy.is_some(), "--greedy is only for the scenario neighbors"),
            (
                !matches!(scenario, Overload | Snapshot | Restart | Join | Neighbors | Calls) && self.rounds.is_some(),
                "--rounds is only for overload, snapshot, restart, join, neighbors and calls",
            ),
            (
                matches!(scenario, Snapshot | Restart | CatchUp | Join | Neighbors | Calls | Rollout)
                    && (!self.own_cluster || loses_leader || self.restart || has_lists || self.rate.len() > 1),
                "this scenario needs --own-cluster, and takes no --kill-leader, --stop-leader, --restart, or lists",
            ),
            (
                scenario == Many && (loses_leader || self.restart || self.preload.is_some() || has_lists),
                "the scenario many takes no --kill-leader, --stop-leader, --restart, --preload, or lists of values",
            ),
            (
                !has_subscribers && self.subscribers.is_some(),
                "--subscribers is only for the scenarios subscribers and live",
            ),
            (
                has_subscribers && (!self.own_cluster || loses_leader || self.restart || has_lists),
                "the scenarios subscribers and live need --own-cluster, and take no --kill-leader, --stop-leader, --restart, or lists",
            ),
            (
                scenario != Scenario::Starved && (self.busy.is_some() || self.nice.is_some()),
                "--busy and --nice are only for the scenario starved",
            ),
            (
                scenario == Scenario::Starved && (!self.own_cluster || loses_leader),
                "the scenario starved needs --own-cluster, and takes no --kill-leader or --stop-leader",
            ),
            (
                matches!(scenario, Many | Ramp | Calls | Rollout) && self.reads.is_some(),
                "many, ramp, calls and rollout take no --reads",
            ),
            (
                !matches!(scenario, Ramp | Throttle | Snapshot | Join | Rollout | Scenario::Scale)
                    && !self.rate.is_empty(),
                "--rate is only for ramp, throttle, snapshot, join, rollout and scale",
            ),
            (scenario != Ramp && self.rate.contains(&0), "this scenario needs a --rate above 0"),
            (
                scenario == Overload && (loses_leader || self.restart),
                "the scenario overload takes no --kill-leader, --stop-leader or --restart",
            ),
            (
                loses_leader && self.to == To::Leader,
                "clients need another host when the leader is lost: leave --to out",
            ),
            (
                self.cluster_size.contains(&1) && (loses_leader || self.to == To::Follower || scenario == CatchUp),
                "a cluster of one host has no follower: use --cluster-size 3",
            ),
        ];
        let mut all = violations.into_iter().chain(self.size_violations());
        all.find(|(is_violated, _)| *is_violated).map_or(Ok(()), |(_, text)| Err(Failure::usage(text)))
    }

    /// The runs on each cluster, at least one: every combination of clients, rate and consistency.
    pub(crate) fn plans(&self, timeout: Timeout) -> Result<Vec<Plan>, Failure> {
        self.check()?;
        let scenario = self.scenario();
        let loss = self.loss();
        let without_warmup =
            |seconds| Plan { warmup: Duration::ZERO, measured: Duration::from_secs(seconds), ..Plan::STRESS };
        let defaults = match scenario {
            Scenario::Stress | Scenario::Throttle | Scenario::Failover | Scenario::Scale => Plan::STRESS,
            Scenario::Snapshot | Scenario::Restart | Scenario::CatchUp | Scenario::Neighbors => Plan::STRESS,
            Scenario::Join => without_warmup(10),
            Scenario::Ramp => Plan { clients: 100, reads_percent: 50, ..without_warmup(20) },
            Scenario::Reads => Plan { reads_percent: 100, ..Plan::STRESS },
            Scenario::Mixed => Plan { reads_percent: 50, ..Plan::STRESS },
            Scenario::Stream => Plan::STREAM,
            Scenario::Overload => Plan { clients: 256, ..Plan::STRESS },
            Scenario::Many | Scenario::Rollout => without_warmup(4),
            Scenario::Calls => Plan { warmup: Duration::from_secs(1), ..without_warmup(4) },
            Scenario::Starved => without_warmup(120),
            Scenario::Subscribers | Scenario::Live => Plan { warmup: Duration::from_secs(1), ..without_warmup(5) },
        };
        let plan = Plan {
            to: self.to,
            clients_per_connection: self.clients_per_connection.map_or(defaults.clients_per_connection, usize::from),
            reads_percent: self.reads.unwrap_or(defaults.reads_percent),
            sessions: self.sessions || loss.is_some(),
            loss: loss.map(|loss| if self.own_cluster { loss } else { Loss::ByOperator }),
            warmup: self.warmup.map_or(defaults.warmup, Duration::from_secs),
            measured: self.seconds.map_or(defaults.measured, Duration::from_secs),
            timeout: timeout.or(if loss.is_some() { ATTEMPT_TIMEOUT } else { defaults.timeout }),
            ..defaults
        };
        let ramp = |rate| Pace::Ramp((rate > 0).then_some(rate));
        let paces = match scenario {
            Scenario::Ramp => given_or_default(&self.rate, &[0, 130]).into_iter().map(ramp).collect(),
            Scenario::Throttle | Scenario::Snapshot => {
                given_or_default(&self.rate, &[1_000]).into_iter().map(Pace::Open).collect()
            }
            Scenario::Join | Scenario::Rollout => {
                given_or_default(&self.rate, &[300]).into_iter().map(Pace::Open).collect()
            }
            Scenario::Scale => given_or_default(&self.rate, &[50, 150]).into_iter().map(Pace::Open).collect(),
            Scenario::Starved => vec![Pace::Open(STARVED_RATE)],
            _ => vec![Pace::Closed],
        };
        let levels = if scenario == Scenario::Reads { Level::value_variants() } else { &[Level::Local] };
        let mut plans = Vec::new();
        for consistency in given_or_default(&self.consistency, levels) {
            for clients in given_or_default(&self.clients, &[defaults.clients as u32]) {
                plans.extend(paces.iter().map(|&pace| Plan { consistency, clients: clients as usize, pace, ..plan }));
            }
        }
        Ok(plans)
    }
}
