//! Measures how many simulated seconds one core can run per second.

use std::time::Instant;

use anyhow::{Result, bail};
use telegraft_sim::{run::Run, settings::MachineKind};

#[derive(clap::Args)]
pub struct Arguments {
    /// Number of three-node worlds to run, with each machine.
    #[arg(long, default_value_t = 40)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first: u64,
}

/// Runs the command `speed`, and prints the speed with each kind of machine. Never returns `false`: a seed that fails
/// is an error.
pub fn run(arguments: &Arguments) -> Result<bool> {
    for (machine, name) in [(MachineKind::Wasm, "with the Wasm guest"), (MachineKind::Plain, "with a plain machine")] {
        // The first run compiles the modules.
        Run { voters: 3, ..Run::new(arguments.first, machine) }.report()?;
        let started_at = Instant::now();
        let mut simulated = 0;
        let mut operations = 0;
        for seed in arguments.first..arguments.first + arguments.seeds {
            let report = Run { voters: 3, ..Run::new(seed, machine) }.report()?;
            if let Some(violation) = report.violation {
                bail!("seed {seed} failed, {violation}: fix that before measuring speed");
            }
            simulated += report.tally.simulated;
            operations += report.tally.operations;
        }
        let seconds = started_at.elapsed().as_secs_f64();
        let simulated = simulated as f64 / 1e6;
        println!(
            "three nodes {name}: {:.0} simulated seconds per second on one core ({simulated:.0} s in {seconds:.2} s, {:.1} operations per simulated second)",
            simulated / seconds,
            operations as f64 / simulated
        );
    }
    Ok(true)
}
