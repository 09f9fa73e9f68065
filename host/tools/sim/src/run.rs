//! Runs one seed from beginning to end.

use crate::{
    guests::{disk, modules},
    judge::Violation,
    panics::catch_panic,
    plan::{self, PlannedFault},
    second,
    settings::{MachineKind, Settings},
    trace::Digest,
    world::{Tally, World},
};

/// A seed with the options of its run.
#[derive(Clone, Debug)]
pub struct Run {
    /// The seed.
    pub seed: u64,
    /// The machine of the nodes.
    pub machine: MachineKind,
    /// Number of first voters; 0 lets the seed decide.
    pub voters: u64,
    /// Numbers of the plan's faults to keep; `None`: all.
    pub keep: Option<Vec<usize>>,
    /// Whether a readable trace is recorded.
    pub trace: bool,
}

impl Run {
    /// The run of a seed with all of its faults and without a trace.
    pub fn new(seed: u64, machine: MachineKind) -> Self {
        Run { seed, machine, voters: 0, keep: None, trace: false }
    }

    /// The settings of the world.
    pub fn settings(&self) -> Settings {
        Settings::draw(self.seed, self.machine, self.voters)
    }

    /// The faults of the plan. Those that are left out are `None`.
    pub fn plan(&self) -> Vec<Option<PlannedFault>> {
        let kept = |number: &usize| self.keep.as_ref().is_none_or(|keep| keep.contains(number));
        let settings = self.settings();
        let all = plan::draw(&settings).into_iter().chain(second::draw(&settings)).enumerate();
        all.map(|(number, planned)| kept(&number).then_some(planned)).collect()
    }

    /// The command that repeats this run and prints its trace.
    pub fn replay_command(&self) -> String {
        let mut command = format!("make sim-replay SEED={}", self.seed);
        if self.machine == MachineKind::Plain {
            command += " MACHINE=plain";
        }
        if self.voters != 0 {
            command += &format!(" VOTERS={}", self.voters);
        }
        if let Some(keep) = &self.keep {
            let numbers: Vec<String> = keep.iter().map(ToString::to_string).collect();
            command += &format!(" KEEP={}", if numbers.is_empty() { "none".to_owned() } else { numbers.join(",") });
        }
        command
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    /// The seed and its options.
    pub run: Run,
    /// The rule that was violated, if any.
    pub violation: Option<Violation>,
    /// Counters of the run.
    pub tally: Tally,
    /// The digest of all events.
    pub digest: Digest,
    /// The trace, if it was requested.
    pub lines: Vec<String>,
}

pub use crate::panics::keep_panics_quiet;

impl Run {
    /// Creates the world of the seed.
    ///
    /// # Errors
    /// Fails if the Wasm engine does not start, or if there is no space for the machines' files.
    pub fn world(&self) -> anyhow::Result<World> {
        let settings = self.settings();
        let modules = modules(&settings);
        World::new(settings, self.plan(), modules, &|| disk(self.machine), self.trace)
    }

    /// Runs the seed on this thread.
    ///
    /// # Errors
    /// Those of [`Run::world`].
    pub fn report(&self) -> anyhow::Result<Report> {
        let mut world = self.world()?;
        let result = catch_panic(|| world.run());
        let tally = world.tally();
        let mut trace = world.trace;
        let violation = match result {
            Ok(result) => result.err(),
            Err(what) => Some(Violation { checker: 'P', what: format!("panic: {what}") }),
        };
        if let Some(violation) = &violation {
            trace.line(tally.simulated, || format!("VIOLATION {violation}"));
        }
        Ok(Report { run: self.clone(), violation, tally, digest: trace.digest(), lines: trace.into_lines() })
    }
}
