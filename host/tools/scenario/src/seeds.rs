//! Plays many seeds of a scenario on all cores, until one fails. Then plays that one again, with its story.

use std::{
    fmt,
    ops::Range,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_sim::panics::keep_panics_quiet;

use crate::{
    play::SeedResult,
    scenario::{Mistake, Scenario},
    step_failure::StepFailure,
    tally::Tally,
};

/// Maximum number of concurrent seeds. Each one uses instances of the engine for its hosts, and there are 64.
const JOBS_MAX: usize = 12;

/// Maximum number of characters of an expected or actual value that are displayed.
const VALUE_SHOWN_MAX: usize = 600;

/// The result of a run over seeds.
#[derive(Clone, Debug)]
pub struct Report {
    /// Number of seeds that passed.
    pub passed: u64,
    /// The sum of all seeds' counters.
    pub tally: Tally,
    /// Real duration of the run.
    pub wall: Duration,
}

impl Report {
    /// Seeds played per second.
    pub fn seeds_per_second(&self) -> f64 {
        self.passed as f64 / self.wall.as_secs_f64().max(1e-9)
    }
}

/// A failed seed, with its story.
#[derive(Clone, Debug)]
pub struct FailedSeed {
    /// The name of the scenario's file.
    pub scenario: String,
    /// The failure.
    pub wrong: StepFailure,
    /// The result of the seed, with its story.
    pub played: SeedResult,
    /// The report of the seeds that were played before.
    pub before: Report,
}

impl std::error::Error for FailedSeed {}

impl fmt::Display for FailedSeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let StepFailure { line, step, what, expected, actual, .. } = &self.wrong;
        write!(f, "{}", self.scenario)?;
        if let Some(line) = line {
            write!(f, ":{line}")?;
        }
        write!(f, ": {step}: {what}")?;
        if let Some(expected) = expected {
            write!(f, "\n  expected: {}", shortened(expected))?;
        }
        if let Some(actual) = actual {
            write!(f, "\n  actual:   {}", shortened(actual))?;
        }
        write!(f, "\n  seed:     {} (event digest {})", self.played.seed, self.played.digest)
    }
}

/// Shortens a value for display. [`StepFailure`] always has the whole value.
fn shortened(value: &str) -> String {
    match value.char_indices().nth(VALUE_SHOWN_MAX) {
        Some((end, _)) => format!("{}… ({} bytes in all)", &value[..end], value.len()),
        None => value.to_owned(),
    }
}

/// Why not all seeds passed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RunError {
    /// The scenario's file is wrong, not the module.
    #[error(transparent)]
    Mistake(#[from] Mistake),
    /// A seed failed.
    #[error(transparent)]
    Failed(Box<FailedSeed>),
}

/// Which seeds to run, and how.
pub struct SeedRun<'a> {
    /// The seeds to play.
    pub seeds: Range<u64>,
    /// Number of concurrent seeds; 0: one per core.
    pub jobs: usize,
    /// Called after each seed.
    pub progress: &'a (dyn Fn(&SeedResult) + Sync),
    /// Stops the run: no further seed starts once this is set.
    pub stop: &'a AtomicBool,
}

/// What the threads of a run have collected so far.
#[derive(Default)]
struct RunTotals {
    passed: u64,
    /// The sum of the counters of the seeds that passed.
    tally: Tally,
    /// The lowest seed that failed.
    first_failure: Option<SeedResult>,
}

/// Keeps the messages of simulated hosts' panics for the reports of their seeds, instead of printing them. Applies to
/// the whole process.
pub fn quiet_panics() {
    static QUIET: std::sync::Once = std::sync::Once::new();
    QUIET.call_once(keep_panics_quiet);
}

impl Scenario {
    /// Plays these seeds on all cores.
    ///
    /// # Errors
    /// Returns the lowest seed that failed, with its failure and its story.
    pub fn run(&self, seeds: Range<u64>) -> Result<Report, RunError> {
        self.run_seeds(&SeedRun { seeds, jobs: 0, progress: &|_| (), stop: &AtomicBool::new(false) })
    }

    /// Plays seeds like [`Scenario::run`], with progress and a stop flag.
    ///
    /// # Errors
    /// Those of [`Scenario::run`].
    pub fn run_seeds(&self, run: &SeedRun<'_>) -> Result<Report, RunError> {
        quiet_panics();
        let started_at = Instant::now();
        let next = AtomicU64::new(run.seeds.start);
        let failed_at = AtomicU64::new(u64::MAX);
        let collected: Mutex<RunTotals> = Mutex::default();
        let worker = || {
            while !run.stop.load(Relaxed) {
                let seed = next.fetch_add(1, Relaxed);
                // Seeds are started in order, so all seeds below the lowest failing one are played.
                if seed >= run.seeds.end || seed > failed_at.load(Relaxed) {
                    return;
                }
                let with_story = false;
                let played = self.play(seed, with_story);
                (run.progress)(&played);
                let mut collected = collected.lock();
                if played.wrong.is_none() {
                    collected.passed += 1;
                    collected.tally.add(&played.tally);
                } else if seed < failed_at.fetch_min(seed, Relaxed) {
                    collected.first_failure = Some(played);
                }
            }
        };
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let jobs = if run.jobs == 0 { cores } else { run.jobs }.min(JOBS_MAX);
        std::thread::scope(|scope| {
            for _ in 0..jobs {
                scope.spawn(worker);
            }
        });
        let RunTotals { passed, tally, first_failure } = collected.into_inner();
        let report = Report { passed, tally, wall: started_at.elapsed() };
        let Some(played) = first_failure else { return Ok(report) };
        // Seeds run without a story, which costs time. So the failed one is played again, and must give the same
        // events.
        let with_story = true;
        let replayed = self.play(played.seed, with_story);
        let is_reproduced = replayed.digest == played.digest;
        let wrong = match (replayed.wrong.clone(), played.wrong) {
            (Some(wrong), _) if is_reproduced => wrong,
            (_, Some(mut wrong)) => {
                wrong.what += "\n  in addition, replaying the seed gave different events: please report this with the module and the scenario";
                wrong
            }
            (Some(wrong), None) => wrong,
            (None, None) => return Ok(report),
        };
        if wrong.mistake {
            let message = format!("{}: {}", wrong.step, wrong.what);
            return Err(RunError::Mistake(Mistake::new(&self.name, wrong.line, message)));
        }
        Err(RunError::Failed(Box::new(FailedSeed {
            scenario: self.name.clone(),
            wrong,
            played: replayed,
            before: report,
        })))
    }
}
