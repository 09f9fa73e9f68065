//! `telegraft bench postgres`: the bank as a stored function and as a module, in turns, each time on a new cluster.
//! Owns the rows of the comparison, and the search for each system's best number of clients.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use bytes::Bytes;
use clap::{Args, ValueEnum, value_parser};
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::Timeout,
    failure::Failure,
    modules::read,
    output::{Output, counted},
    streams::stderr_line,
};

use super::turns::{
    BUSIEST, CLIENTS, CPU, ComparisonRow, Figure, HOSTS, P50, P99, RATE, Results, Turns, given_or_all, in_rounds,
};
use crate::{
    bank::{self, Bank},
    cluster::Cluster,
    install::serve,
    link::Level,
    measure,
    pgbench::StoredBank,
    plan::{Plan, To, name_of},
    postgres,
    report::format_figure,
    workload::{Api, Data, Workload},
};

/// Maximum duration of a run that only tries a number of clients.
const TRIAL_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Row {
    /// 1 client
    One,
    /// best rate
    Best,
    /// without contention
    Uncontended,
    /// half reads
    Mixed,
}

impl ComparisonRow for Row {
    fn figures(self) -> &'static [Figure] {
        match self {
            Self::One => &[RATE, P50, P99, CPU, BUSIEST],
            Self::Best | Self::Uncontended | Self::Mixed => &[RATE, CLIENTS, P99, CPU, BUSIEST],
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum System {
    Postgres,
    Telegraft,
}

/// `telegraft bench postgres`
#[derive(Args, Debug)]
pub struct PostgresArgs {
    /// The bank module, from `telegraft module example bank`
    #[arg(long, value_name = "FILE")]
    module: PathBuf,
    /// The folder with the programs of PostgreSQL 15 or later, such as /usr/lib/postgresql/17/bin [default: search the
    /// PATH]
    #[arg(long, value_name = "DIR")]
    postgres: Option<PathBuf>,
    /// What to measure [default: all]
    #[arg(long, value_name = "ROW,…", value_delimiter = ',')]
    rows: Vec<Row>,
    /// The systems that take turns
    #[arg(long, value_name = "SYSTEM,…", value_delimiter = ',', default_value = "postgres,telegraft")]
    systems: Vec<System>,
    /// Numbers of clients, among which each system gets its best for each row
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "4,8,16,32,64,128,256",
          value_parser = value_parser!(u32).range(1..=4_096))]
    clients: Vec<u32>,
    /// Number of accounts
    #[arg(long, value_name = "N", default_value_t = 1_000_000,
          value_parser = value_parser!(u32).range(1..=i64::from(bank::ACCOUNTS_MAX)))]
    accounts: u32,
    #[command(flatten)]
    pub turns: Turns,
}

/// Runs the comparison, and prints its table and its JSON line.
pub async fn run(args: &PostgresArgs, timeout: Timeout, output: Output) -> Result<(), Failure> {
    let module = read(&args.module)?;
    let site = &args.turns.site;
    let programs = postgres::Programs::in_folder(args.postgres.as_deref())?;
    let version = args.systems.contains(&System::Postgres).then(|| programs.version()).transpose()?;
    let of_row = |&row: &Row| in_rounds(&args.systems, args.turns.rounds).map(move |system| (row, system));
    let turns: Vec<(Row, System)> = given_or_all(&args.rows).iter().flat_map(of_row).collect();
    let mut results = Results::new(name_of(&System::Postgres), args.systems.iter().map(name_of).collect(), turns.len());
    let clients_max = args.clients.iter().copied().max().unwrap_or(1);
    let mut candidates = BTreeMap::new();
    for (row, system) in turns {
        results.begin(row, &name_of(&system));
        let bank = Bank { accounts: args.accounts, clients_max, is_contended: row != Row::Uncontended };
        // A primary has every write that it has confirmed, so a read must be linearizable to match it.
        let plan = Plan {
            to: To::Leader,
            reads_percent: if row == Row::Mixed { 50 } else { 0 },
            consistency: Level::Linearizable,
            ..args.turns.plan()
        };
        let clients = candidates.entry((row, system));
        let clients = clients.or_insert_with(|| if row == Row::One { vec![1] } else { args.clients.clone() });
        let run = match system {
            System::Postgres => {
                let mut stored = StoredBank::open(site, &programs, HOSTS, bank).await?;
                let run = measure_with_best_clients(clients, plan, async |plan| stored.load(plan).await).await?;
                stored.audit().await?;
                run
            }
            System::Telegraft => {
                let mut cluster = Cluster::telegraft(site, HOSTS).await?;
                let setup = TelegraftSetup { module: module.clone(), bank, plan };
                let run = measure_telegraft(&mut cluster, setup, clients, timeout).await;
                cluster.check_alive().and(run)?
            }
        };
        results.add(row, &name_of(&system), run);
    }
    results.print(&args.turns, json!({ "postgres_version": version, "accounts": args.accounts }), output);
    Ok(())
}

/// What one turn of Telegraft runs.
struct TelegraftSetup {
    module: Bytes,
    bank: Bank,
    plan: Plan,
}

/// Opens the bank on a new cluster, measures it with the best of the numbers of `clients`, and checks its books.
async fn measure_telegraft(
    cluster: &mut Cluster,
    setup: TelegraftSetup,
    clients: &mut Vec<u32>,
    timeout: Timeout,
) -> Result<Value, Failure> {
    let TelegraftSetup { module, bank, plan } = setup;
    serve(cluster, Some(module), false, timeout).await?;
    let workload = Workload::set_up(Api::Bank(bank), Data::new(1, 0, 0), &cluster.addresses).await?;
    let run = measure_with_best_clients(clients, plan, async |plan| {
        Ok(measure::load(cluster, &workload, plan).await?.figures)
    })
    .await?;
    workload.receipts.audit(&cluster.addresses[0]).await?;
    Ok(run)
}

/// Measures with the best of these numbers of clients, and leaves only that one for later rounds. The trials that find
/// it are not among the results, because the highest of several noisy rates is too high.
async fn measure_with_best_clients(
    clients: &mut Vec<u32>,
    plan: Plan,
    mut load: impl AsyncFnMut(Plan) -> Result<Value, Failure>,
) -> Result<Value, Failure> {
    let mut best_count = clients.first().copied().unwrap_or(1);
    let mut best_rate = 0.0;
    if clients.len() > 1 {
        for &count in clients.iter() {
            let trial = load(Plan { clients: count as usize, measured: plan.measured.min(TRIAL_MAX), ..plan }).await?;
            let rate = trial[RATE.0].as_f64().unwrap_or(0.0);
            stderr_line(format_args!(
                "  trying {}: {} calls/s",
                counted(count.into(), "client"),
                format_figure(Some(rate))
            ));
            if rate > best_rate {
                best_count = count;
                best_rate = rate;
            }
        }
    }
    *clients = vec![best_count];
    load(Plan { clients: best_count as usize, ..plan }).await
}
