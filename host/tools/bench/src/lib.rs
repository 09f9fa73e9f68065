//! `telegraft bench`: load on a cluster of its own or a given one (docs/benchmark.md). Owns the sequence of a scenario.
//!
//! | file | owns |
//! |---|---|
//! | `args`, `plan` | the command line, and the runs that follow from it |
//! | `cluster`, `install`, `cores`, `processes` | the hosts, their module, their cores, and what they use of the computer |
//! | `workload`, `load`, `link` | what the clients call, when, and how |
//! | `measure`, `tally`, `progress` | one measurement, and the bar that shows a long step |
//! | `report`, `page.html`, `page.js` | the results: JSON, table, plots |
//! | `many`, `join`, `neighbors` | the scenarios with several machines: many of them, a new host, machines that use all their fuel |
//! | `scale`, `delay` | the scenario with many hosts, and a slow network between hosts |
//! | `large_data` | the scenarios with much data: a snapshot, a restart, catching up |
//! | `overload` | the scenario with more calls than the cluster can take |
//! | `starved` | the scenario with a busy computer |
//! | `subscribers`, `live` | the scenarios with subscribers of events, and with live reads |
//! | `calls` | the scenario with calls of other machines and of HTTP servers |
//! | `rollout` | the scenario with a new module for many machines |
//! | `compare` | the comparisons: with etcd, with PostgreSQL, and of the poll's languages |
//! | `etcd`, `postgres` | the processes of these systems |
//! | `bank`, `pgbench`, `bank.sql` | the bank's calls and their checks, and the same for PostgreSQL |

#![forbid(unsafe_code)]

mod args;
mod bank;
mod calls;
mod cluster;
mod compare;
mod cores;
mod delay;
mod etcd;
mod install;
mod join;
mod large_data;
mod link;
mod live;
mod load;
mod many;
mod measure;
mod neighbors;
mod overload;
mod pgbench;
mod plan;
mod postgres;
mod processes;
mod progress;
mod report;
mod rollout;
mod scale;
mod starved;
mod subscribers;
mod tally;
mod workload;

use std::{cell::Cell, fs, path::Path, time::Duration};

use bytes::Bytes;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Target, Timeout},
    failure::Failure,
    modules::read,
    output::{Output, counted},
    signals::StopSignals,
    streams::stderr_line,
};

pub use self::args::BenchArgs;
use self::{
    args::Scenario,
    cluster::Cluster,
    compare::Comparison,
    cores::Cores,
    many::CreatedMachines,
    plan::{Plan, name_of},
    report::{Run, merge},
    workload::{Api, Workload},
};

/// Pause before an idle measurement, so that the work after a start does not count.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Runs the load and prints the results.
pub fn run(args: &BenchArgs, target: &Target, output: Output) -> Result<(), Failure> {
    let site = args.comparison.as_ref().map_or(&args.site, Comparison::site);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(site.threads.into()).enable_all().build();
    let runtime = runtime.map_err(|error| Failure::refused(format!("cannot start the async runtime: {error}")))?;
    let created = Cell::new(None);
    let work = async {
        match &args.comparison {
            Some(comparison) => comparison.run(target.timeout, output).await,
            None => run_scenario(args, target, output, &created).await,
        }
    };
    // Start the hosts on this thread: they are killed when the thread that started them ends.
    let result = runtime.block_on(async {
        let mut stop = StopSignals::new()?;
        let result = tokio::select! {
            result = work => result,
            () = stop.wait() => Err(Failure::refused("stopped by a signal before the end")),
        };
        // The scenario `many` may have created machines on a given cluster. They are dropped however it has ended.
        let Some(created) = created.take() else { return result };
        tokio::select! {
            dropped = created.drop_all() => {
                // Only one failure is returned, and neither may be lost.
                if let (Err(_), Err(failure)) = (&result, &dropped) {
                    stderr_line(format_args!("error: {}", failure.message));
                }
                result.and(dropped)
            }
            () = stop.wait() => Err(many::leftover_machines_failure("stopped by a signal while dropping machines")),
        }
    });
    runtime.shutdown_background();
    result
}

/// Runs a scenario on each of its clusters, and writes the summary and the report.
async fn run_scenario(
    args: &BenchArgs,
    target: &Target,
    output: Output,
    created: &Cell<Option<CreatedMachines>>,
) -> Result<(), Failure> {
    let timeout = target.timeout;
    let plans = args.plans(timeout)?;
    let module = args.module.as_deref().map(read).transpose()?;
    let report = args.report();
    if let Some(folder) =
        report.as_deref().and_then(Path::parent).filter(|folder| !Path::new(".").join(folder).is_dir())
    {
        return Err(Failure::usage(format!("cannot write the report: {} is not a folder", folder.display())));
    }
    if let Some(folder) = report.as_deref().filter(|report| report.is_dir()) {
        return Err(Failure::usage(format!("{} is a folder: name a file with --report", folder.display())));
    }
    let cores = if args.divides_cores() { Cores::divided(args.site.threads.into()) } else { None };
    let mut bench =
        Bench { args, plans, module, cores, timeout, output, created, runs: Vec::new(), facts: Value::Null };
    for size in args.sizes() {
        let mut cluster = match size {
            Some(size) => bench.start(size).await?,
            None => Cluster::given(if args.hosts.is_empty() { &target.hosts } else { &args.hosts }, &target.machine),
        };
        let measured = bench.run_on_cluster(&mut cluster).await;
        // The death of a host explains other failures.
        cluster.check_alive().and(measured)?;
    }
    if !bench.runs.is_empty() {
        stderr_line(report::summary(&bench.runs));
    }
    if let Some(file) = report {
        fs::write(&file, report::page(&name_of(&args.scenario()), &bench.runs, &bench.facts))
            .map_err(|error| Failure::refused(format!("cannot write {}: {error}", file.display())))?;
        stderr_line(format_args!("the plots are in {}", file.display()));
    }
    Ok(())
}

/// A scenario, and its results so far.
struct Bench<'a> {
    args: &'a BenchArgs,
    plans: Vec<Plan>,
    module: Option<Bytes>,
    /// `None` if clients and hosts share all cores.
    cores: Option<Cores>,
    timeout: Timeout,
    output: Output,
    /// What must be dropped from a given cluster, however the scenario ends.
    created: &'a Cell<Option<CreatedMachines>>,
    runs: Vec<Run>,
    /// Conditions and results that belong to no single run.
    facts: Value,
}

impl Bench<'_> {
    /// Starts an own cluster.
    async fn start(&self, size: usize) -> Result<Cluster, Failure> {
        let start = Cluster::telegraft_with(&self.args.site, size, self.args.nice());
        let Some(Cores { hosts, clients }) = &self.cores else { return start.await };
        stderr_line(format_args!("the hosts run on the cores {hosts:?}, and the clients on {clients:?}"));
        let failed = |error| Failure::refused(format!("cannot choose the cores: {error}; try --share-cores"));
        // The hosts inherit the cores of this process, so it moves to theirs while it starts them.
        cores::move_to(std::process::id(), hosts).map_err(failed)?;
        let cluster = start.await?;
        cores::move_to(std::process::id(), clients).map_err(failed)?;
        Ok(cluster)
    }

    /// Runs the scenario on one cluster.
    async fn run_on_cluster(&mut self, cluster: &mut Cluster) -> Result<(), Failure> {
        let args = self.args;
        stderr_line(format_args!("setting up the load on {}", counted(cluster.addresses.len() as u64, "host")));
        let (module, api) = install::install(cluster, self.module.clone(), args.reuse, self.timeout).await?;
        let file_system = if args.own_cluster { processes::file_system(&args.site.data) } else { None };
        self.facts = json!({
            "scenario": if args.idle.is_some() { "idle".to_owned() } else { name_of(&args.scenario()) },
            "module": { "name": module.name, "version": module.version, "digest": module.digest, "reuse": module.reuse },
            "file_system": file_system,
        });
        if let Some((facts, runs)) = self.run_with_own_data(cluster, api).await? {
            self.print(facts.clone());
            merge(&mut self.facts, facts);
            self.runs.extend(runs);
            return Ok(());
        }
        let data = args.data(&self.plans);
        let workload = Workload::set_up_in(cluster.machine.clone(), api, data, &cluster.addresses).await?;
        if let Some(seconds) = args.idle {
            self.print(measure::idle(cluster, SETTLE_TIME, Duration::from_secs(seconds)).await?);
            return Ok(());
        }
        if matches!(args.scenario(), Scenario::Subscribers | Scenario::Live) {
            let count = |usual| args.subscribers.unwrap_or(usual) as usize;
            let plan = self.plans[0];
            let (facts, runs) = match args.scenario() {
                Scenario::Live => live::run(cluster, &workload, count(1_000), plan, self.timeout).await?,
                _ => subscribers::run(cluster, &workload, count(10_000), plan, self.timeout).await?,
            };
            self.print(facts.clone());
            merge(&mut self.facts, facts);
            self.runs = runs;
            return Ok(());
        }
        if args.scenario() == Scenario::Failover && !args.own_cluster {
            stderr_line("the load begins: kill or stop the leader yourself while it runs");
        }
        for plan in &self.plans {
            if args.scenario() == Scenario::Overload {
                let done = |run: &Run| self.print(run.figures.clone());
                let (mut results, mut runs) = overload::run(cluster, &workload, *plan, args.rounds(), done).await?;
                results["host_cores"] = json!(self.cores.as_ref().map(|cores| cores.hosts.len()));
                self.print(results);
                self.runs.append(&mut runs);
                continue;
            }
            let mut run = match args.scenario() {
                Scenario::Starved => starved::run(cluster, &workload, *plan, args.busy).await?,
                _ => measure::load(cluster, &workload, *plan).await?,
            };
            if args.restart {
                run.figures["restart_ms"] = json!(measure::restart(cluster, &workload).await?);
            }
            self.print(run.figures.clone());
            self.runs.push(run);
        }
        Ok(())
    }

    /// Runs the scenario if it is one that creates its data itself, and returns its results and its runs. Returns
    /// `None` for the other scenarios.
    async fn run_with_own_data(&self, cluster: &mut Cluster, api: Api) -> Result<Option<(Value, Vec<Run>)>, Failure> {
        let args = self.args;
        let plan = self.plans[0];
        let timeout = self.timeout;
        let data = args.data(&self.plans);
        let rounds = args.rounds();
        Ok(Some(match args.scenario() {
            Scenario::Many | Scenario::Rollout | Scenario::Scale if api != Api::Chat => {
                return Err(Failure::usage(format!(
                    "the scenario {} needs the chat module",
                    name_of(&args.scenario())
                )));
            }
            Scenario::Rollout => {
                let next = args.next.as_deref().map(read).transpose()?;
                let next = next.unwrap_or_else(|| rollout::variant(self.module.as_deref().unwrap_or_default()));
                rollout::run(cluster, args.machines.unwrap_or(1_000), next, plan, timeout).await?
            }
            Scenario::Scale => scale::run(cluster, args.machines.unwrap_or(300), &self.plans, timeout).await?,
            Scenario::Many => {
                let count = args.machines.unwrap_or(1_000);
                match args.idle.map(Duration::from_secs) {
                    Some(time) => (many::create_and_leave_idle(cluster, count, time, timeout).await?, Vec::new()),
                    None => many::run(cluster, count, plan, timeout, self.created).await?,
                }
            }
            Scenario::Snapshot | Scenario::Join if api != Api::Kv => {
                return Err(Failure::usage("this scenario needs the key-value module"));
            }
            Scenario::Join => {
                let machines = args.machines.unwrap_or(100);
                let megabytes = args.megabytes.unwrap_or(1_000);
                join::run(cluster, join::JoinScenario { data, machines, megabytes, plan, rounds }, timeout).await?
            }
            Scenario::Neighbors => {
                let greedy = args.greedy.as_deref().map(read).transpose()?.unwrap_or_default();
                let workload = Workload::set_up(api, data, &cluster.addresses).await?;
                let scenario = neighbors::NeighborsScenario { greedy, plan, rounds };
                neighbors::run(cluster, &workload, scenario, timeout).await?
            }
            Scenario::Snapshot => {
                large_data::snapshot(cluster, data, args.megabytes.unwrap_or(1_000), rounds, plan).await?
            }
            Scenario::Restart => {
                let scenario = large_data::RestartScenario { api, data, machines: args.machines.unwrap_or(10), rounds };
                (large_data::restart(cluster, scenario, timeout).await?, Vec::new())
            }
            Scenario::Calls if api != Api::Teller => {
                return Err(Failure::usage("the scenario calls needs the module of `telegraft module example teller`"));
            }
            Scenario::Calls => {
                let pending = args.pending.unwrap_or(100_000);
                calls::run(cluster, calls::CallsScenario { data, pending, plan, rounds }, timeout).await?
            }
            Scenario::CatchUp => (large_data::catch_up(cluster, api, data).await?, Vec::new()),
            _ => return Ok(None),
        }))
    }

    /// Prints one line even on a terminal, because scripts parse it.
    fn print(&self, mut figures: Value) {
        merge(&mut figures, self.facts.clone());
        self.output.line(&figures.to_string());
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    /// `benches/speed_check.py` judges the JSON lines of this crate. Its tests are in Python.
    #[test]
    fn the_speed_check_passes_its_tests() {
        let ran = Command::new("python3")
            .args(["-B", "-m", "unittest", "test_speed_check"])
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../benches"))
            .output()
            .unwrap();
        assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    }
}
