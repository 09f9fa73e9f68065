//! Runs many worlds, each in a process and a folder of its own, and reports them. This code is outside of the
//! simulation.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, bail, ensure};
use nix::{
    sched::{CpuSet, sched_getaffinity, sched_setaffinity},
    sys::statvfs::statvfs,
    unistd::Pid,
};
use telegraft_lockstep::{Progress, Run};
use telegraft_tests::tellers::has_calls;

use crate::{
    plan::{Plan, name},
    tally::Tally,
    world::{COMPILED, JOURNAL},
};

/// A folder in memory, which is used if it has this many free bytes.
const MEMORY: (&str, u64) = ("/dev/shm", 4 << 30);
/// A world in which one thread keeps the turn for so long is stuck.
const STUCK: Duration = Duration::from_secs(120);
/// Interval at which a world's process is looked at.
const INTERVAL: Duration = Duration::from_millis(10);
/// A campaign ends after so many failures, whose files are kept.
const FAILURES_MAX: usize = 10;
/// So many worlds have each operation, fault and feature, unless something keeps them from it.
const WORLDS_FOR_ALL: u64 = 300;

struct Campaign<'a> {
    plan: &'a Plan,
    folder: PathBuf,
    began: Instant,
    first: u64,
    begun: AtomicU64,
    passed: AtomicU64,
    /// For each failed world, its seed and the first line of its failure.
    failed: Mutex<Vec<String>>,
    tally: Mutex<Tally>,
    has_expected: AtomicBool,
}

/// Runs the worlds of a plan.
pub fn run(plan: &Plan) -> Result<()> {
    if plan.is_managed()
        && let Some(operation) = plan.operations.iter().find(|operation| !operation.suits_managed())
    {
        bail!("no world with managed certificates can play {}: give it a campaign of its own", name(operation));
    }
    // Templates, imports and shrinking came with rollouts.
    let no_rollouts = plan.no_rollouts || !has_command(&plan.program()?, &["rollout"])?;
    let no_healing = plan.no_healing || !has_command(&plan.program()?, &["cluster", "healing"])?;
    let no_deferrals = plan.no_deferrals || no_healing || !has_command(&plan.program()?, &["deploy", "--cancel"])?;
    let plan = &Plan {
        no_calls: plan.no_calls || !has_calls(&plan.program()?)?,
        no_rollouts,
        no_healing,
        no_deferrals,
        ..plan.clone()
    };
    if plan.no_calls {
        println!("the modules of these worlds make no calls");
    }
    let has_memory = statvfs(MEMORY.0).is_ok_and(|disk| disk.blocks_available() * disk.fragment_size() >= MEMORY.1);
    let parent = if has_memory { MEMORY.0.into() } else { std::env::temp_dir() };
    let folder = tempfile::Builder::new().prefix("sim-hosts-").tempdir_in(parent)?;
    let first = plan.first.unwrap_or_else(|| fastrand::u64(..1_000_000_000));
    let began = Instant::now();
    let (begun, passed, failed, tally, has_expected) = Default::default();
    let campaign =
        Campaign { plan, folder: folder.path().to_owned(), began, first, begun, passed, failed, tally, has_expected };

    let allowed = sched_getaffinity(Pid::from_raw(0))?;
    let cores: Vec<usize> = (0..CpuSet::count()).filter(|core| allowed.is_set(*core) == Ok(true)).collect();
    let result = campaign.compile().and_then(|()| {
        thread::scope(|scope| {
            let campaign = &campaign;
            let jobs = cores.iter().cycle().skip(fastrand::usize(..cores.len())).take(plan.jobs.unwrap_or(cores.len()));
            let jobs: Vec<_> = jobs.map(|core| scope.spawn(move || campaign.work(*core))).collect();
            jobs.into_iter().try_for_each(|job| job.join().map_err(|_| anyhow!("a job has panicked"))?)
        })
    });
    let failures = campaign.failed.into_inner().unwrap_or_else(PoisonError::into_inner);
    let passed = campaign.passed.into_inner();
    let failed = failures.len();
    let tally = campaign.tally.into_inner().unwrap_or_else(PoisonError::into_inner);
    println!(
        "{}\n{passed} passed and {failed} failed from the seed {first} on, in {:.0?}",
        tally.table(),
        began.elapsed()
    );
    if plan.keep || result.is_err() || (failed > 0 && plan.expect.is_none()) {
        println!("the files are kept in {}; each world's {JOURNAL} says what happened", folder.keep().display());
    }
    result?;
    match &plan.expect {
        Some(text) => ensure!(campaign.has_expected.into_inner(), "no world has failed with {text:?}"),
        None => ensure!(failed == 0, "{failed} of the worlds have failed:\n{}", failures.join("\n")),
    }
    let missing = tally.missing();
    ensure!(
        missing.is_empty() || passed < WORLDS_FOR_ALL || !plan.is_unlimited(),
        "no world has had {}",
        missing.join(", ")
    );
    Ok(())
}

fn has_command(program: &Path, words: &[&str]) -> Result<bool> {
    Ok(Command::new(program).args(words).arg("--help").output()?.status.success())
}

impl Campaign<'_> {
    /// Has a world without operations compile the modules, so that the others need not.
    fn compile(&self) -> Result<()> {
        let folder = self.folder.join("first");
        let (_, failure) = self.world(&Plan { episodes: 0, hosts: Some(3), ..self.plan.clone() }, 0, &folder)?;
        ensure!(failure.is_none(), "a world without faults has failed: {}", failure.unwrap_or_default());
        Ok(fs::rename(folder.join("host-1/data").join(COMPILED), self.folder.join(COMPILED))?)
    }

    /// Runs one world after the other on one core. The turn passes faster there, and hosts see the same computer
    /// everywhere.
    fn work(&self, core: usize) -> Result<()> {
        let mut only = CpuSet::new();
        only.set(core)?;
        sched_setaffinity(Pid::from_raw(0), &only)?;
        while let Some(seed) = self.next_seed() {
            let folder = self.folder.join(seed.to_string());
            let (Progress { turns, digest, now_ns }, failure) = self.world(self.plan, seed, &folder)?;
            let journal = fs::read_to_string(folder.join(JOURNAL))?;
            self.tally.lock().unwrap_or_else(PoisonError::into_inner).add(&journal);
            let seconds = now_ns / 1_000_000_000;
            let head = format!("seed {seed}: digest {digest:016x} of {turns} turns in {seconds} simulated seconds");
            let Some(failure) = failure else {
                println!("{head}");
                self.passed.fetch_add(1, Relaxed);
                if !self.plan.keep {
                    fs::remove_dir_all(folder)?;
                }
                continue;
            };
            let again = self.plan.arguments().join(" ");
            println!(
                "{head}: FAILED\n{failure}\nto see it again: make sim-hosts SEEDS=1 FIRST={seed} ARGS='{again}'\n"
            );
            let summary = format!("seed {seed}: {}", failure.lines().next().unwrap_or_default());
            self.failed.lock().unwrap_or_else(PoisonError::into_inner).push(summary);
            self.has_expected.fetch_or(self.plan.expect.as_ref().is_some_and(|text| failure.contains(text)), Relaxed);
        }
        Ok(())
    }

    fn next_seed(&self) -> Option<u64> {
        let is_late = self.plan.seconds.is_some_and(|seconds| self.began.elapsed().as_secs() >= seconds);
        let has_enough = match self.plan.expect {
            Some(_) => self.has_expected.load(Relaxed),
            None => self.failed.lock().unwrap_or_else(PoisonError::into_inner).len() >= FAILURES_MAX,
        };
        let number = self.begun.fetch_add(1, Relaxed);
        (number < self.plan.seeds && !is_late && !has_enough).then(|| self.first.wrapping_add(number))
    }

    /// Runs one world. Returns how far it came, and why it has failed.
    fn world(&self, plan: &Plan, seed: u64, folder: &Path) -> Result<(Progress, Option<String>)> {
        fs::create_dir(folder)?;
        let mut command = Command::new(std::env::current_exe()?);
        command
            .arg("--inside")
            .arg(format!("--first={seed}"))
            .args(plan.arguments())
            .arg("--program")
            .arg(plan.program()?);
        command.env_clear().current_dir(folder).stdin(Stdio::null());
        command.stdout(File::create(folder.join(JOURNAL))?).stderr(File::create(folder.join("failure"))?);
        let run = Run::prepare(
            &mut command,
            &telegraft_tests::built::find("examples/liblockstep_preload.so")?,
            folder.join("lockstep"),
            seed,
        )?;
        let mut child = command.spawn()?;
        let mut seen = (0, Instant::now());
        loop {
            thread::sleep(INTERVAL);
            let status = child.try_wait()?;
            let progress = run.progress()?;
            if let Some(status) = status {
                let said = fs::read_to_string(folder.join("failure"))?;
                let failure = if said.is_empty() { format!("the world has ended with {status}") } else { said };
                return Ok((progress, (!status.success()).then(|| failure.trim_end().to_owned())));
            }
            if progress.turns != seen.0 {
                seen = (progress.turns, Instant::now());
            } else if seen.1.elapsed() > STUCK {
                child.kill().and_then(|()| child.wait())?;
                return Ok((
                    progress,
                    Some("stuck: a thread loops, or waits in a way that is not simulated".to_owned()),
                ));
            }
        }
    }
}
