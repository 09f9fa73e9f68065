//! `telegraft machine resume`: continues a machine that crashes or a failing entry have halted, or whose engine no
//! host has any more.

use std::time::Duration;

use clap::Args;
use serde_json::json;
use telegraft_cli_base::{connect::Target, failure::Failure, operation::Operation, output::Output};
use telegraft_directory::MAIN_NAME;
use telegraft_proto::v1::{ResumeMachine, ResumedMachine};

use crate::cli::lifecycle::machine_argument;

/// Default time limit. The hosts ask each other twice, and start their replicas again.
const TIMEOUT: Duration = Duration::from_secs(30);

/// `telegraft machine resume`
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  telegraft machine resume orders                  the halted replicas try again
  telegraft machine resume orders --skip 5120      all hosts record entry 5120 as failed, and continue after it
  telegraft machine resume orders --new-engine     all hosts were upgraded before any had applied the whole log

`telegraft status --machine NAME` says which of these a machine needs. --skip is refused if a replica has applied the entry, or \
does not answer. With --new-engine, the newest writes could get other results than their clients were told.")]
pub struct ResumeArgs {
    /// Name of the machine, like --machine
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Record the entry at this index, which crashes the hosts or fails on all of them, as failed
    #[arg(long, value_name = "INDEX", value_parser = clap::value_parser!(u64).range(1..))]
    skip: Option<u64>,
    /// Apply the rest of the log with the hosts' engine, although it was written for an older one
    #[arg(long, conflicts_with = "skip")]
    new_engine: bool,
}

/// Has the cluster resume a machine.
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn resume(target: &Target, args: &ResumeArgs, output: Output) -> Result<(), Failure> {
    let machine = machine_argument(target, args.name.as_ref());
    let connection = target.connect().await?;
    let message =
        ResumeMachine { machine: machine.to_owned(), skip: args.skip.unwrap_or(0), new_engine: args.new_engine };
    let request = connection.request_within(message, TIMEOUT);
    let resumed = Operation::in_machine(machine, "resuming the machine", "status")
        .run(connection.machines().resume(request))
        .await?;
    let ResumedMachine { host_id, first_index, last_index } = resumed;
    let machine = if machine.is_empty() { MAIN_NAME } else { machine };
    if output.json {
        let range = json!({ "host_id": host_id, "first_index": first_index, "last_index": last_index });
        let new_engine = args.new_engine.then_some(range);
        return output.json(&json!({ "machine": machine, "skipped": args.skip, "new_engine": new_engine }));
    }
    let how = match args.skip {
        Some(index) => format!("entry {index} is recorded as failed"),
        None if args.new_engine => format!(
            "host {host_id} applies the log up to entry {last_index} with its engine, and the others copy its data"
        ),
        None => "its halted replicas try again".to_owned(),
    };
    output.line(&format!("resumed {machine}: {how}. `telegraft status --machine {machine}` shows whether it runs"));
    Ok(())
}
