//! `telegraft rollout`, and the rollouts that `module activate` and `module rollback` start for a prefix. The cluster
//! carries them out: `watch` only follows one, and `display` prints it.

pub mod display;
pub mod watch;

use std::{
    io::{BufRead as _, IsTerminal as _, Write as _},
    time::Duration,
};

use clap::{Args, Subcommand, value_parser};
use serde_json::json;
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    operation::Operation,
    output::Output,
    safe_text::SafeText,
};
use telegraft_directory::{prefix_covers, prefixes_overlap};
use telegraft_proto::{
    Selector,
    v1::{ChangeRollout, ListRollouts, RevertMachines, Rollout, StartRollout, change_rollout::Change, rollout::State},
};

use crate::cli::losses::{DataLossOptions, LossOptions};

/// Default time limit for starting a rollout. The host may have to compile the module first.
const START_TIMEOUT: Duration = Duration::from_secs(600);

/// `telegraft rollout`
#[derive(Subcommand, Debug)]
pub enum RolloutCommand {
    /// List the open rollouts and the newest others; with --machine, only those for these machines
    List,
    /// Show a rollout, and what has become of its machines
    Show {
        /// The rollout's number [default: the newest one]
        number: Option<u64>,
    },
    /// Follow a rollout until it no longer runs. Exit code 1 unless all machines have succeeded
    Watch {
        /// The rollout's number [default: the newest one]
        number: Option<u64>,
    },
    /// Let a rollout begin no further machines
    Pause {
        /// The rollout's number
        number: u64,
    },
    /// Continue a rollout that is paused or has stopped. Machines that have failed are tried again
    Resume {
        /// The rollout's number
        number: u64,
        /// Number of machines that may refuse the module without stopping the rollout [default: as before]
        #[arg(long, value_name = "N")]
        max_failures: Option<u32>,
        #[command(flatten)]
        losses: LossOptions,
        /// Do not wait for the end
        #[arg(long)]
        detach: bool,
    },
    /// Return the machines that a rollout has changed to their previous modules
    Rollback {
        /// The rollout's number
        number: u64,
        #[command(flatten)]
        way: RollbackOptions,
    },
    /// End a rollout, and leave its machines as they are
    Cancel {
        /// The rollout's number
        number: u64,
    },
}

/// How a rollout proceeds.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// For many machines: number of machines that may refuse the module without stopping the rollout [default: 0]
    #[arg(long, value_name = "N")]
    max_failures: Option<u32>,
    /// For many machines: number of machines that are changed at a time [default: 8]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=64))]
    at_once: Option<u32>,
    /// For many machines: pause when the first few machines have the module, until `telegraft rollout resume`
    #[arg(long)]
    pause_after_first: bool,
    /// For many machines: start the rollout, and do not wait for its end
    #[arg(long)]
    detach: bool,
}

/// How machines are rolled back.
#[derive(Args, Debug)]
pub struct RollbackOptions {
    /// Restore the state kept at the activation; everything written since is lost. For data that
    /// cannot be migrated back
    #[arg(long)]
    pub discard_since_activation: bool,
    #[command(flatten)]
    pub losses: DataLossOptions,
    /// Do not ask for confirmation before data is lost; required without a terminal and with --json
    #[arg(long, short = 'y')]
    pub yes: bool,
    /// For many machines: start the rollback, and do not wait for its end
    #[arg(long)]
    pub detach: bool,
}

impl RollbackOptions {
    /// Ensures that a loss of data can be confirmed: on the terminal, or in advance with `--yes`.
    pub fn check(&self, output: Output) -> Result<(), Failure> {
        let can_be_asked = !output.json && std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
        if !self.discard_since_activation || self.yes || can_be_asked {
            return Ok(());
        }
        Err(Failure::usage(
            "--discard-since-activation loses everything written since the activation, and there is no terminal to confirm it \
             (or --json is set)\n  what to do: first roll back without --discard-since-activation, which keeps all writes; if that \
             is refused, the error says how many writes would be lost, and --yes confirms the loss",
        ))
    }

    /// If data would be lost, asks on the terminal whether to restore `data` as it was when `module` was activated.
    /// Fails if the answer is no.
    pub fn confirm(&self, data: &str, module: &str) -> Result<(), Failure> {
        if !self.discard_since_activation || self.yes {
            return Ok(());
        }
        let what = format!(
            "This restores {data} as it was when {module} was activated; everything written since is lost. (Without \
             --discard-since-activation no write is discarded: if a rollback needs it, the error says how many writes are lost.)"
        );
        let input = std::io::stdin();
        let mut prompt = std::io::stderr();
        let _ = write!(prompt, "{}\nRoll back and lose that data? [y/N] ", SafeText::new(what));
        let _ = prompt.flush();
        let mut answer = String::new();
        let _ = input.lock().read_line(&mut answer);
        if matches!(answer.trim(), "y" | "Y" | "yes") {
            return Ok(());
        }
        Err(Failure::refused("nothing was changed"))
    }
}

/// Runs a `rollout` command.
pub async fn run(target: &Target, command: &RolloutCommand, output: Output) -> Result<(), Failure> {
    if let RolloutCommand::Rollback { way, .. } = command {
        way.check(output)?;
    }
    let connection = target.connect().await?;
    let change = async |doing: &str, request: ChangeRollout| {
        let operation = Operation::new(doing, &format!("rollout show {}", request.number));
        operation.run(connection.rollouts().change(connection.request(request))).await
    };
    let request_for =
        |number: &u64, change: Change| ChangeRollout { number: *number, change: change.into(), ..Default::default() };
    match command {
        RolloutCommand::List => {
            let all = list(&connection).await?;
            if output.json {
                return output.json(&json!({ "rollouts": all.iter().map(display::summary_json).collect::<Vec<_>>() }));
            }
            display::print_list(&all, output);
            Ok(())
        }
        RolloutCommand::Show { number } => display::print(&find(&connection, *number).await?, output),
        RolloutCommand::Watch { number } => {
            let rollout = find(&connection, *number).await?;
            print_final_state(
                &watch::wait_until_ended(target, rollout).await?,
                &[State::Done, State::RolledBack],
                output,
            )
        }
        RolloutCommand::Pause { number } => {
            display::print(&change("pausing the rollout", request_for(number, Change::Pause)).await?, output)
        }
        RolloutCommand::Cancel { number } => {
            display::print(&change("canceling the rollout", request_for(number, Change::Cancel)).await?, output)
        }
        RolloutCommand::Resume { number, max_failures, losses, detach } => {
            let request = ChangeRollout {
                max_failures: *max_failures,
                allowed_losses: losses.names(),
                ..request_for(number, Change::Resume)
            };
            let rollout = change("resuming the rollout", request).await?;
            let goal = if rollout.rolls_back { State::RolledBack } else { State::Done };
            follow(target, rollout, *detach, &[goal], output).await
        }
        RolloutCommand::Rollback { number, way } => {
            way.confirm(&format!("the data of each machine that rollout {number} has changed"), "its module")?;
            let discard_since_activation = way.discard_since_activation;
            let allowed_losses = way.losses.allow_data_loss.clone();
            let request =
                ChangeRollout { discard_since_activation, allowed_losses, ..request_for(number, Change::RollBack) };
            follow(target, change("starting the rollback", request).await?, way.detach, &[State::RolledBack], output)
                .await
        }
    }
}

/// Rolls a module that the cluster has out to the target's prefix, or joins the open rollout that does. Prints the
/// report.
pub async fn activate(
    target: &Target,
    digest: &str,
    reuse: bool,
    allowed_losses: Vec<String>,
    options: &Options,
    output: Output,
) -> Result<(), Failure> {
    let connection = target.connect().await?;
    let start = StartRollout {
        machines: target.machine.clone(),
        digest: digest.to_owned(),
        reuse,
        max_failures: options.max_failures.unwrap_or(0),
        at_once: options.at_once.unwrap_or(0),
        pause_after_first: options.pause_after_first,
        returns: false,
        allowed_losses,
    };
    let request = connection.request_within(start, START_TIMEOUT);
    let rollout = Operation::repeatable("starting the rollout").run(connection.rollouts().start(request)).await?;
    let goals: &[State] = if options.pause_after_first { &[State::Done, State::Paused] } else { &[State::Done] };
    follow(target, rollout, options.detach, goals, output).await
}

/// Rolls back the machines of the target's prefix, from the module with the digest `from` if there is one. Prints the
/// report.
pub async fn revert(
    target: &Target,
    from: Option<&str>,
    options: &RollbackOptions,
    output: Output,
) -> Result<(), Failure> {
    let connection = target.connect().await?;
    options.confirm(&format!("the data of each machine of {}", target.machine), "its module")?;
    let revert = RevertMachines {
        machines: target.machine.clone(),
        from_digest: from.unwrap_or_default().to_owned(),
        discard_since_activation: options.discard_since_activation,
        allowed_losses: options.losses.allow_data_loss.clone(),
    };
    let request = connection.request_within(revert, START_TIMEOUT);
    let rollout = Operation::repeatable("starting the rollback").run(connection.rollouts().revert(request)).await?;
    follow(target, rollout, options.detach, &[State::RolledBack], output).await
}

/// Waits for a rollout unless the command `detaches`, and prints it. After waiting, fails unless its state is one of
/// `goals`.
async fn follow(
    target: &Target,
    rollout: Rollout,
    detaches: bool,
    goals: &[State],
    output: Output,
) -> Result<(), Failure> {
    if detaches {
        return display::print(&rollout, output);
    }
    print_final_state(&watch::wait_until_ended(target, rollout).await?, goals, output)
}

/// Prints a rollout that no longer runs. Fails unless its state is one of `goals`, and it has left nothing behind.
fn print_final_state(rollout: &Rollout, goals: &[State], output: Output) -> Result<(), Failure> {
    display::print(rollout, output)?;
    if goals.contains(&rollout.state()) && !display::has_leftovers(rollout) {
        Ok(())
    } else {
        Err(display::rollout_failure(rollout))
    }
}

/// The rollouts for the connection's machine or prefix, or all if it has none. The newest comes first.
async fn list(connection: &Connection) -> Result<Vec<Rollout>, Failure> {
    let listed = connection.rollouts().list(connection.request(ListRollouts {})).await;
    let mut all =
        listed.map_err(|status| Failure::from_read_status("listing the rollouts", &status))?.into_inner().rollouts;
    all.retain(|rollout| match &*connection.machine {
        "" => true,
        prefix if Selector(prefix).is_prefix() => prefixes_overlap(&rollout.machines, prefix),
        name => prefix_covers(&rollout.machines, name),
    });
    Ok(all)
}

/// The rollout with a number, or the newest one, with its outcomes.
async fn find(connection: &Connection, number: Option<u64>) -> Result<Rollout, Failure> {
    let number = match number {
        Some(number) => number,
        None => list(connection).await?.first().ok_or_else(|| Failure::refused(display::NO_ROLLOUTS_TEXT))?.number,
    };
    watch::get(connection, number, true)
        .await
        .map_err(|status| Failure::from_read_status("reading the rollout", &status))
}
