//! `telegraft module test`: runs a scenario against a component in a simulated cluster, with many seeds.

use std::{
    io::{IsTerminal, stderr},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use clap::Args;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::{Value, json};
use telegraft_cli_base::{
    failure::{Failure, FailureKind},
    modules::read,
    output::{Output, counted, format_count, quoted},
    signals::StopSignals,
};
use telegraft_ports::chain;
use telegraft_scenario::{
    FailedSeed, Mistake, Module, Report, RunError, Scenario, SeedResult, SeedRun, StepFailure, Tally,
};

/// Number of trace lines shown with a failure; a replay shows all.
const TRACE_LINES_SHOWN: usize = 30;

/// Scripts may read this key of `--json`. Whatever 0.6.0 listed in it now fails the seed.
const WARNINGS: [&str; 0] = [];

/// `telegraft module test`
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  telegraft module test chat.wasm --scenario chat.toml             run 200 seeds, on all cores
  telegraft module test chat.wasm --scenario chat.toml --seed 17   run one seed, with a full trace

Exit codes:
  0  every seed passed
  1  a seed failed: the report has the line of the scenario and the command that replays the seed
  2  the component or the scenario file is invalid")]
pub struct TestArgs {
    /// The component
    file: PathBuf,
    /// Scenario file (TOML): calls, expected results, and faults
    #[arg(long, value_name = "FILE")]
    scenario: PathBuf,
    /// Number of seeds to run
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    seeds: u64,
    /// The first seed; the others follow it
    #[arg(long, value_name = "N", default_value_t = 0)]
    first: u64,
    /// Run only this seed, and print a full trace
    #[arg(long, value_name = "N", conflicts_with_all = ["seeds", "first"])]
    seed: Option<u64>,
    /// Seeds to run in parallel; 0: one per core
    #[arg(long, value_name = "N", default_value_t = 0)]
    jobs: usize,
    /// Folder for compiled modules [default: the user's cache folder, if there is one]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
}

/// The user's cache folder, according to the XDG Base Directory Specification.
fn default_cache() -> Option<PathBuf> {
    let folder = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|folder| folder.is_absolute());
    let cache = folder("XDG_CACHE_HOME").or_else(|| Some(folder("HOME")?.join(".cache")))?;
    Some(cache.join("telegraft").join("modules"))
}

/// Runs the scenario with one seed or with many.
pub async fn run(args: &TestArgs, output: Output) -> Result<(), Failure> {
    let bytes = read(&args.file)?;
    // Only a folder that the user has named must be usable. Without the default one, the module is just compiled again.
    if let Some(folder) = args.cache.clone().or_else(default_cache)
        && let Err(failure) = telegraft_scenario::keep_compiled_in(&folder)
        && args.cache.is_some()
    {
        return Err(Failure::usage(chain(&failure)));
    }
    let module = Module::new(bytes)
        .map_err(|failure| Failure::usage(format!("{}: {}", args.file.display(), chain(&failure))))?;
    let read_module = |file: &Path| read(file).map_err(|failure| anyhow::Error::msg(failure.message));
    let scenario = Scenario::from_file_with_reader(&args.scenario, &module, &read_module)
        .map_err(|mistake| mistake_failure(&mistake))?;
    match args.seed {
        Some(seed) => run_one(args, &scenario, seed, output),
        None => run_many(args, scenario, output).await,
    }
}

/// Runs one seed, and prints its trace.
fn run_one(args: &TestArgs, scenario: &Scenario, seed: u64, output: Output) -> Result<(), Failure> {
    telegraft_scenario::quiet_panics();
    let played = scenario.play(seed, true);
    if !output.json {
        played.story.iter().for_each(|line| output.line(line));
        output.line("");
    }
    let Some(wrong) = played.wrong.clone() else {
        if output.json {
            return output.json(&json!({ "passed": true, "seed": seed, "story": played.story, "events_digest": played.digest.to_string(), "warnings": WARNINGS }));
        }
        output.line(&format!("seed {seed} passed (event digest {})", played.digest));
        return Ok(());
    };
    if wrong.mistake {
        let message = format!("{}: {}", wrong.step, wrong.what);
        return Err(mistake_failure(&Mistake::new(scenario.name(), wrong.line, message)));
    }
    let before = Report { passed: 0, tally: Tally::default(), wall: Duration::ZERO };
    report_failed(args, &FailedSeed { scenario: scenario.name().to_owned(), wrong, played, before }, false, output)
}

/// Runs many seeds, until one fails or a signal arrives.
async fn run_many(args: &TestArgs, scenario: Scenario, output: Output) -> Result<(), Failure> {
    let Some(end) = args.first.checked_add(args.seeds) else {
        return Err(Failure::usage(format!(
            "--first {} and --seeds {} exceed the largest seed: choose smaller ones",
            args.first, args.seeds
        )));
    };
    let mut signals = StopSignals::new()?;
    let stop = Arc::new(AtomicBool::new(false));
    let bar = seeds_bar(args.seeds, output.json);
    let thread_bar = bar.clone();
    let thread_stop = Arc::clone(&stop);
    let jobs = args.jobs;
    let first = args.first;
    let mut running = tokio::task::spawn_blocking(move || {
        let progress = |played: &SeedResult| {
            thread_bar.inc(1);
            if played.wrong.is_some() {
                thread_bar.set_message("a seed failed");
            }
        };
        scenario.run_seeds(&SeedRun { seeds: first..end, jobs, progress: &progress, stop: &thread_stop })
    });
    let result = tokio::select! {
        result = &mut running => result,
        () = signals.wait() => {
            // Let the seeds in progress finish, so that their files are removed.
            stop.store(true, Relaxed);
            running.await
        }
    };
    bar.finish_and_clear();
    let result = result.map_err(|error| Failure::refused(format!("the simulator itself failed: {error}")))?;
    match result {
        Ok(report) if report.passed < args.seeds => Err(Failure::refused(format!(
            "stopped by a signal after {} of {}; those passed",
            format_count(report.passed),
            counted(args.seeds, "seed")
        ))),
        Ok(report) => report_passed(args, &report, output),
        Err(RunError::Mistake(mistake)) => Err(mistake_failure(&mistake)),
        Err(RunError::Failed(failed)) => report_failed(args, &failed, true, output),
    }
}

/// Creates the progress bar, which is hidden without a terminal.
fn seeds_bar(seeds: u64, json: bool) -> ProgressBar {
    let bar = ProgressBar::new(seeds);
    if json || !stderr().is_terminal() {
        bar.set_draw_target(ProgressDrawTarget::hidden());
    }
    if let Ok(style) = ProgressStyle::with_template("{wide_bar} {pos}/{len} seeds  {elapsed} (left: {eta})  {msg}") {
        bar.set_style(style);
    }
    bar
}

fn mistake_failure(mistake: &Mistake) -> Failure {
    let mut failure = Failure::usage(chain(mistake));
    // Programs get the place in keys of its own, so their message does not repeat it.
    failure.details.message = chain(&*mistake.source);
    failure.details.add("file", json!(mistake.file));
    failure.details.add("line", json!(mistake.line));
    failure
}

fn simulated_seconds(tally: &Tally) -> f64 {
    tally.simulated_us as f64 / 1e6
}

fn tally_json(tally: &Tally) -> Value {
    json!({
        "simulated_s": simulated_seconds(tally), "calls": tally.calls, "retries": tally.retries, "duplicates": tally.duplicates,
        "entries": tally.entries, "leaders": tally.leaders, "events": tally.events,
    })
}

/// Prints the summary of a simulation in which all seeds have passed: its speed, and counts of what happened in it.
fn report_passed(args: &TestArgs, report: &Report, output: Output) -> Result<(), Failure> {
    let tally = &report.tally;
    if output.json {
        return output.json(&json!({
            "passed": true, "first": args.first, "seeds": report.passed, "wall_s": report.wall.as_secs_f64(), "tally": tally_json(tally),
            "warnings": WARNINGS,
        }));
    }
    output.line(&format!(
        "{} passed in {:.1} s ({:.0} a second; {:.0} simulated seconds)",
        counted(report.passed, "seed"),
        report.wall.as_secs_f64(),
        report.seeds_per_second(),
        simulated_seconds(tally),
    ));
    output.line(&format!(
        "{}; requests retried: {}, of which {} reached the log again and were applied once; {}",
        counted(tally.calls, "call"),
        format_count(tally.retries),
        format_count(tally.duplicates),
        counted(tally.leaders, "leader change"),
    ));
    let events: Vec<String> =
        tally.events.iter().map(|(name, count)| format!("{name} {}", format_count(*count))).collect();
    output.line(&format!("events: {}", if events.is_empty() { "none".to_owned() } else { events.join(", ") }));
    output.line("after each seed, all replicas were equal, and replaying the log gave the same state");
    Ok(())
}

/// Reports a failed seed. With `story`, also prints the end of its trace.
fn report_failed(args: &TestArgs, failed: &FailedSeed, story: bool, output: Output) -> Result<(), Failure> {
    let replay = replay_command(args, failed.played.seed);
    let StepFailure { line, step, what, expected, actual, .. } = &failed.wrong;
    if output.json {
        output.json(&json!({
            "passed": false, "seeds": failed.before.passed, "seed": failed.played.seed, "file": failed.scenario, "line": line,
            "step": step, "message": what, "expected": expected, "actual": actual, "replay": replay,
            "events_digest": failed.played.digest.to_string(), "tally": tally_json(&failed.played.tally), "story": failed.played.story,
        }))?;
        return Err(Failure::silent(FailureKind::Refused));
    }
    output.line(&format!("FAILED {failed}"));
    output.line(&format!("  replay:   {replay}"));
    if story {
        let lines = &failed.played.story;
        let from = lines.len().saturating_sub(TRACE_LINES_SHOWN);
        output.line(&format!("the last {} of {} trace lines:", lines.len() - from, lines.len()));
        lines.iter().skip(from).for_each(|line| output.line(&format!("  {line}")));
        output.line(&format!("{} passed", counted(failed.before.passed, "other seed")));
    }
    Err(Failure::silent(FailureKind::Refused))
}

/// The shell command that replays a seed.
fn replay_command(args: &TestArgs, seed: u64) -> String {
    format!("telegraft module test {} --scenario {} --seed {seed}", quoted(&args.file), quoted(&args.scenario))
}
