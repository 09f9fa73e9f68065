//! Runs many seeds on all cores, with a progress bar. For those that failed, reports why, how to reproduce it, and the
//! smallest number of faults with which it still fails.

use std::{
    io::{IsTerminal, stderr},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Instant,
};

use anyhow::{Result, bail};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use parking_lot::Mutex;
use telegraft_sim::{
    run::{Report, Run},
    settings::{Focus, MachineKind},
    shrink::shrink,
    world::Tally,
};

use super::machine::Machine;

/// Maximum number of failing seeds that are shrunk and reported in full. For further ones, only the violation is
/// reported.
const REPORTED_IN_FULL: usize = 3;
/// Number of lines from the end of a trace that are shown; `replay` shows all of them.
const TRACE_LINES: usize = 40;

#[derive(clap::Args)]
pub struct Arguments {
    /// Number of seeds.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// The first seed; the others follow it. By default one is drawn at random, and printed.
    #[arg(long)]
    first: Option<u64>,
    /// Distance between two seeds. With `--first 0 --step 4`, all Wasm worlds have events and alarms.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    step: u64,
    /// The machine of the nodes.
    #[arg(long, value_enum, default_value = "wasm")]
    machine: Machine,
    /// Number of voters in every world; 0: the seed decides
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=9))]
    voters: u64,
    /// Of these seeds, run only those whose second period of faults has this subject
    #[arg(long, value_enum, value_delimiter = ',')]
    focus: Vec<Focus>,
    /// Number of concurrent worlds; 0: one per core
    #[arg(long, default_value_t = 0)]
    jobs: usize,
    /// Print one JSON object instead of text.
    #[arg(long)]
    json: bool,
}

/// Runs the campaign, and prints its report. Returns whether all seeds passed.
pub fn run(arguments: &Arguments) -> Result<bool> {
    // Draw a number that is small enough to be typed by hand.
    let first = arguments.first.unwrap_or_else(|| fastrand::u64(..1_000_000_000));
    let machine = MachineKind::from(arguments.machine);
    let Some(last) = first.checked_add((arguments.seeds - 1).saturating_mul(arguments.step)) else {
        bail!("--first {first} and --seeds {} go beyond the largest seed, {}", arguments.seeds, u64::MAX);
    };
    if !arguments.json {
        println!("seeds {first} to {last}, nodes with {}", describe(machine));
    }
    let started_at = Instant::now();
    let CampaignResult { tally, world_count, failed } = run_seeds(arguments, first, machine)?;
    let seconds = started_at.elapsed().as_secs_f64();
    let simulated = tally.simulated as f64 / 1e6;
    let passed = world_count - failed.len() as u64;
    let all_passed = failed.is_empty();
    let mut failures_json = Vec::new();
    for (number, report) in failed.into_iter().enumerate() {
        failures_json.push(format!("{{\"seed\":{},\"violation\":{:?}}}", report.run.seed, violation_text(&report)));
        if !arguments.json {
            report_failure(report, number < REPORTED_IN_FULL)?;
        }
    }
    if arguments.json {
        println!(
            "{{\"first\":{first},\"seeds\":{},\"passed\":{passed},\"failed\":[{}],\"simulated_s\":{simulated:.1},\"wall_s\":{seconds:.1},\
             \"events\":{},\"operations\":{},\"unknown\":{},\"entries\":{},\"checks\":{},\"faults\":{},\"counts\":{}}}",
            world_count,
            failures_json.join(","),
            tally.events,
            tally.operations,
            tally.unknown,
            tally.committed,
            tally.checks,
            tally.faults,
            tally.counts.json(),
        );
    } else {
        println!(
            "{simulated:.0} simulated seconds in {seconds:.1} s ({:.0} per second), {} events, {} faults, {} operations checked \
             ({} of unknown outcome), {} entries committed, {} comparisons",
            simulated / seconds.max(1e-9),
            tally.events,
            tally.faults,
            tally.operations + tally.unknown,
            tally.unknown,
            tally.committed,
            tally.checks,
        );
        print!("{}", tally.counts);
        println!("{passed} passed, {} failed", world_count - passed);
    }
    Ok(all_passed)
}

fn describe(machine: MachineKind) -> &'static str {
    match machine {
        MachineKind::Wasm => "the Wasm guest",
        MachineKind::Plain => "a plain machine",
    }
}

/// The results of all worlds of a campaign.
struct CampaignResult {
    /// The sum of the worlds' counters.
    tally: Tally,
    /// Number of worlds that were run. `--focus` may leave out some seeds.
    world_count: u64,
    /// The reports of the worlds that failed, in the order of their seeds.
    failed: Vec<Report>,
}

/// Runs all seeds from `first` on, in parallel.
fn run_seeds(arguments: &Arguments, first: u64, machine: MachineKind) -> Result<CampaignResult> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = if arguments.jobs == 0 { cores } else { arguments.jobs };
    let bar = bar(arguments.seeds, "seeds");
    let next = AtomicU64::new(0);
    let ran = AtomicU64::new(0);
    let collected = Mutex::new((Tally::default(), Vec::new()));
    let worker = || -> Result<()> {
        loop {
            let number = next.fetch_add(1, Relaxed);
            if number >= arguments.seeds {
                return Ok(());
            }
            let run = Run {
                voters: arguments.voters,
                ..Run::new(first.wrapping_add(number.wrapping_mul(arguments.step)), machine)
            };
            bar.inc(1);
            let focus = run.settings().second.map(|second| second.focus);
            if !arguments.focus.is_empty() && !focus.is_some_and(|focus| arguments.focus.contains(&focus)) {
                continue;
            }
            let report = run.report()?;
            ran.fetch_add(1, Relaxed);
            let (tally, failed) = &mut *collected.lock();
            tally.add(&report.tally);
            if report.violation.is_some() {
                failed.push(report);
                bar.set_message(format!("{} failed", failed.len()));
            }
        }
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().try_for_each(|worker| match worker.join() {
            Ok(ended) => ended,
            Err(_) => {
                Err(anyhow::anyhow!("a worker panicked outside its world: this is a bug in the simulator itself"))
            }
        })
    })?;
    bar.finish_and_clear();
    let (tally, mut failed) = collected.into_inner();
    failed.sort_by_key(|report| report.run.seed);
    Ok(CampaignResult { tally, world_count: ran.into_inner(), failed })
}

/// Creates a progress bar, which is hidden without a terminal.
pub fn bar(length: u64, unit: &str) -> ProgressBar {
    let bar = ProgressBar::new(length);
    if !stderr().is_terminal() {
        bar.set_draw_target(ProgressDrawTarget::hidden());
    }
    let style = format!("{{bar:40}} {{pos}}/{{len}} {unit}  {{elapsed}} (left: {{eta}})  {{msg}}");
    if let Ok(style) = ProgressStyle::with_template(&style) {
        bar.set_style(style);
    }
    bar
}

fn violation_text(report: &Report) -> String {
    report.violation.as_ref().map_or_else(String::new, ToString::to_string)
}

/// Reports a failure: what was violated, how to reproduce it, and the end of the shortest trace that shows it.
fn report_failure(report: Report, in_full: bool) -> Result<()> {
    println!();
    println!("seed {} FAILED  {}", report.run.seed, violation_text(&report));
    println!("  replay: {}", report.run.replay_command());
    if !in_full {
        return Ok(());
    }
    let fault_count = report.run.plan().len();
    let bar = bar(0, "attempts with fewer faults");
    let smallest = shrink(report, |tries, remaining| {
        bar.set_position(tries as u64);
        bar.set_message(format!("{remaining} faults left"));
    })?;
    bar.finish_and_clear();
    let kept = smallest.run.plan().into_iter().flatten().count();
    println!("  shrunk to {kept} of {fault_count} faults: {}", smallest.run.replay_command());
    println!("  {}", violation_text(&smallest));
    let traced = Run { trace: true, ..smallest.run.clone() }.report()?;
    let from = traced.lines.len().saturating_sub(TRACE_LINES);
    println!("  the last of {} lines:", traced.lines.len());
    for line in &traced.lines[from..] {
        println!("    {line}");
    }
    Ok(())
}
