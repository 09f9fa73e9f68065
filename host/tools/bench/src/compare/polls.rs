//! `telegraft bench polls`: the same load on several builds of the poll module, in turns, each time on a new cluster.

use std::{collections::BTreeSet, path::PathBuf};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use telegraft_cli_base::{connect::Timeout, failure::Failure, modules::read, output::Output};

use super::turns::{
    BUSIEST, CPU, ComparisonRow, Figure, HOSTS, P50, P99, RATE, Results, Turns, given_or_all, in_rounds,
};
use crate::{
    cluster::Cluster,
    install::serve,
    measure,
    plan::Plan,
    workload::{Api, Data, Workload},
};

/// Size of a poll's question, in bytes.
const QUESTION_BYTES: usize = 64;
/// Number of polls in each reply of the row `list`.
const LISTED_POLLS: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Row {
    /// 64 clients
    #[value(name = "64")]
    Clients64,
    /// 64 clients, local reads of ten polls
    List,
}

impl ComparisonRow for Row {
    fn figures(self) -> &'static [Figure] {
        &[RATE, P50, P99, CPU, BUSIEST]
    }
}

/// `telegraft bench polls`
#[derive(Args, Debug)]
pub struct PollsArgs {
    /// The modules, built from what `telegraft module new` creates. The ratios refer to the first
    #[arg(value_name = "FILE", required = true)]
    modules: Vec<PathBuf>,
    /// What to measure [default: all]
    #[arg(long, value_name = "ROW,…", value_delimiter = ',')]
    rows: Vec<Row>,
    #[command(flatten)]
    pub turns: Turns,
}

/// Runs the comparison, and prints its table and its JSON line.
pub async fn run(args: &PollsArgs, timeout: Timeout, output: Output) -> Result<(), Failure> {
    let names = system_names(&args.modules);
    let modules = args.modules.iter().map(|file| read(file)).collect::<Result<Vec<_>, _>>()?;
    let systems: Vec<(String, Bytes)> = names.iter().cloned().zip(modules).collect();
    let turns_of_row = |&row| in_rounds(&systems, args.turns.rounds).map(move |system| (row, system));
    let turns: Vec<(Row, (String, Bytes))> = given_or_all(&args.rows).iter().flat_map(turns_of_row).collect();
    let mut results = Results::new(names.first().cloned().unwrap_or_default(), names, turns.len());
    for (row, (name, module)) in turns {
        results.begin(row, &name);
        let mut cluster = Cluster::telegraft(&args.turns.site, HOSTS).await?;
        let run = run_turn(&mut cluster, row, module, args.turns.plan(), timeout).await;
        results.add(row, &name, cluster.check_alive().and(run)?);
    }
    results.print(&args.turns, json!({}), output);
    Ok(())
}

async fn run_turn(
    cluster: &mut Cluster,
    row: Row,
    module: Bytes,
    writes_plan: Plan,
    timeout: Timeout,
) -> Result<Value, Failure> {
    let (plan, preloaded_polls) = match row {
        Row::Clients64 => (writes_plan, 0),
        Row::List => (Plan { reads_percent: 100, ..writes_plan }, LISTED_POLLS),
    };
    serve(cluster, Some(module), false, timeout).await?;
    let data = Data::new(plan.clients, preloaded_polls, QUESTION_BYTES);
    let workload = Workload::set_up(Api::Poll, data, &cluster.addresses).await?;
    Ok(measure::load(cluster, &workload, plan).await?.figures)
}

/// The files' names without the ending, or their paths if those names do not differ.
fn system_names(files: &[PathBuf]) -> Vec<String> {
    let stems: Vec<String> =
        files.iter().map(|file| file.file_stem().unwrap_or_default().display().to_string()).collect();
    if stems.iter().collect::<BTreeSet<_>>().len() == files.len() {
        return stems;
    }
    files.iter().map(|file| file.display().to_string()).collect()
}
