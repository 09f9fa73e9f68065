//! `faults`: a campaign of faults against clusters of real processes. Each round has a new cluster under load, faults
//! and operations drawn from a seed, and checks at the end. Exit code 0: all rounds passed; 1: a round failed; 2: wrong
//! usage.
//!
//! | file | owns |
//! |---|---|
//! | `plan.rs` | what a seed decides: the cluster, its faults and its operations |
//! | `round.rs` | one round from beginning to end |
//! | `faults.rs`, `operations.rs` | the effects of faults; what an operator does |
//! | `points.rs`, `failpoints.rs` | the points of the persistence path; how a host is made to fail there |
//! | `damage.rs` | damaged files that a host must notice |
//! | `load.rs` | the clients, and what they see |
//! | `live.rs` | subscribers and alarms, and their checks |
//! | `names.rs` | machines that are renamed and replaced, their clients, and their check |
//! | `money.rs` | machines that call each other and an HTTP server |
//! | `checks.rs` | what must hold after a round |
//! | `report.rs` | the output |

#![forbid(unsafe_code)]

mod checks;
mod damage;
mod failpoints;
mod faults;
mod live;
mod load;
mod migration;
mod money;
mod names;
mod operations;
mod plan;
mod points;
mod report;
mod round;

use std::{process::ExitCode, time::Instant};

use plan::{Fault, Plan, Step};
use report::Report;
use telegraft_tests::namespaces;

const USAGE: &str = "\
usage: faults [--rounds N] [--seed SEED] [--only TEXT | --ignore-log-syncs] [--proxies] [--json]

Kills, pauses and cuts off the hosts of real clusters under load, and lets their disks fail, while an operator changes
them. Checks that no acknowledged write is lost, that the clients' history is linearizable, also by the names of machines
that are renamed and replaced, that all replicas are equal, that subscribers receive each event once, that each
alarm fires once, and that machines which transfer money and call an HTTP server lose and repeat no call.

  --rounds N    number of rounds, each with a cluster of its own (default: 5)
  --seed SEED   seed of the first round; the others follow it (default: drawn at random, and printed)
  --only TEXT   play only the faults, operations and failpoints whose names contain TEXT, each once in a round:
                for example power, damage/, ENOSPC or log-wal/sync/kill-before
  --ignore-log-syncs
                play only a power loss of all hosts whose logs' syncs do nothing: the round must fail
  --proxies     put the hosts behind proxies in all rounds. Otherwise those of rounds with odd seeds are in network
                namespaces, if that is allowed
  --json        print one line of JSON instead of text
  --help        print this text

Set TELEGRAFT_BIN to use another telegraft binary than the one in this program's folder.";

/// The command line.
struct Arguments {
    rounds: u64,
    seed: u64,
    json: bool,
    /// Whether rounds may use network namespaces.
    namespaces: bool,
    /// The steps of each round, instead of those of its seed.
    steps: Option<Vec<Step>>,
    /// The variable of `make faults` that chooses these steps, after a space.
    choice: String,
}

impl Arguments {
    /// Parses the arguments; `None` if help is requested.
    fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Option<Self>, String> {
        // Draw a number that is small enough to be typed by hand.
        let mut parsed = Self {
            rounds: 5,
            seed: fastrand::u64(..1_000_000),
            json: false,
            namespaces: true,
            steps: None,
            choice: String::new(),
        };
        while let Some(argument) = arguments.next() {
            let mut number = || {
                let value = arguments.next().unwrap_or_default();
                value.parse::<u64>().map_err(|_| format!("{argument} needs a number, not {value:?}"))
            };
            match argument.as_str() {
                "--rounds" => parsed.rounds = number()?,
                "--seed" => parsed.seed = number()?,
                "--only" => {
                    let text = arguments.next().ok_or("--only needs a text")?;
                    let steps = Step::named(&text);
                    if steps.is_empty() {
                        return Err(format!("no name contains {text:?}; `--rounds 0` lists all"));
                    }
                    (parsed.steps, parsed.choice) = (Some(steps), format!(" ONLY={text:?}"));
                }
                "--ignore-log-syncs" => {
                    parsed.steps = Some(vec![Step::of(Fault::IgnoreLogSyncs)]);
                    parsed.choice = " IGNORE_LOG_SYNCS=1".to_owned();
                }
                "--proxies" => parsed.namespaces = false,
                "--json" => parsed.json = true,
                "--help" | "-h" => return Ok(None),
                other => return Err(format!("unknown argument {other:?}")),
            }
        }
        Ok(Some(parsed))
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let mut arguments = match Arguments::parse(std::env::args().skip(1)) {
        Ok(Some(arguments)) => arguments,
        Ok(None) => {
            println!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        Err(why) => {
            eprintln!("faults: {why}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    arguments.namespaces = arguments.namespaces && namespaces::rerun_privately();
    // Dropping the future at Ctrl-C ends its hosts and removes their data.
    tokio::select! {
        has_passed = campaign(&arguments) => if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE },
        _ = tokio::signal::ctrl_c() => ExitCode::FAILURE,
    }
}

/// Plays all rounds. Returns whether they have passed.
async fn campaign(arguments: &Arguments) -> bool {
    let mut report = Report::new(arguments.json);
    for round in 0..arguments.rounds {
        let seed = arguments.seed.wrapping_add(round);
        let begun = Instant::now();
        let mut plan = Plan::of(seed);
        plan.namespaces &= arguments.namespaces;
        if let Some(steps) = &arguments.steps {
            plan.steps.clone_from(steps);
        }
        report.round(round + 1, arguments.rounds, seed, &plan);
        let outcome = round::play(&plan, seed, &mut report).await;
        report.ended(seed, &arguments.choice, outcome, begun.elapsed());
    }
    report.summary()
}
