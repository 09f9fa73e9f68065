//! `sim-hosts`: the simulator of whole hosts. Each seed is a *world*: a cluster of the real program with its clients,
//! its operator and its faults, all in [lockstep](telegraft_lockstep). docs/internals/whole-hosts.md describes it.
//!
//! | file | owns |
//! |---|---|
//! | `plan.rs` | the command line, and the kinds of faults and operations |
//! | `campaign.rs` | outside of the simulation: starts each world's process, and reports |
//! | `tally.rs` | what the worlds have met |
//! | `world/` | inside of it: one world |

#![forbid(unsafe_code)]

mod campaign;
mod plan;
mod tally;
mod world;

use std::process::ExitCode;

use clap::Parser as _;

fn main() -> ExitCode {
    let plan = plan::Plan::parse();
    let result = if plan.inside { world::run(&plan) } else { campaign::run(&plan) };
    result.map_or_else(
        |error| {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}
