//! `telegraft machine replicas`: changes the number of replicas of a machine, or of those with a prefix.

use std::cell::Cell;

use clap::Args;
use serde_json::json;
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    output::{Output, counted},
};
use telegraft_proto::v1::{MachineReplicas, SetMachineReplicas};
use tonic::Status;

use crate::cli::{lifecycle, many::is_prefix, moves::repeat_until_done};

/// `telegraft machine replicas`
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  telegraft machine replicas 5 --machine orders
  telegraft machine replicas 3 --machine 'venue/*'

The machines serve meanwhile, and the command ends when they have their replicas. If it is interrupted, the cluster completes the \
change. With too few hosts, a machine gets the rest when more have joined. `main` is on every host.")]
pub struct ReplicasArgs {
    /// Number of hosts that keep the machine's log and vote on it: 1, 3 or 5
    #[arg(value_name = "N", value_parser = lifecycle::replicas)]
    replicas: u32,
}

/// Gives machines a number of replicas, and waits until they have them.
pub async fn set(
    connection: &Connection,
    machines: &str,
    replicas: u32,
    output: Output,
) -> Result<MachineReplicas, Failure> {
    let connection = connection.to_machine("");
    let last_reply = Cell::<MachineReplicas>::default();
    let step = async |continues: bool| {
        // Later steps only ask for the progress. Sending the number again would undo another operator's change.
        let request =
            SetMachineReplicas { machines: machines.to_owned(), replicas: if continues { 0 } else { replicas } };
        let reply = connection.machines().set_replicas(connection.request(request)).await?.into_inner();
        let before = last_reply.replace(reply);
        if continues && before.voters != reply.voters && before.machines == reply.machines {
            return Err(Status::aborted(
                "another operator, or a change of hosts, has changed the number of replicas meanwhile",
            ));
        }
        Ok((reply.moving > 0).then(|| format!("{} still changing", counted(reply.moving.into(), "machine"))))
    };
    repeat_until_done(&connection, "changing the number of replicas", "machine list", step, output).await?;
    Ok(last_reply.get())
}

/// Runs the command.
pub async fn run(target: &Target, &ReplicasArgs { replicas }: &ReplicasArgs, output: Output) -> Result<(), Failure> {
    let connection = Connection::to_any(&target.hosts, target.timeout).await?;
    let selector = &target.machine;
    let MachineReplicas { machines, voters, .. } = set(&connection, selector, replicas, output).await?;
    if machines == 0 {
        return Err(Failure::refused(format!(
            "no machine matches {selector}\n  what to do: see `telegraft machine list`"
        )));
    }
    if output.json {
        return output.json(&json!({ "machines": machines, "replicas": replicas, "voters": voters }));
    }
    let has = counted(voters.into(), "replica");
    let later = if voters < replicas { format!(", and {replicas} when there are enough hosts") } else { String::new() };
    output.line(&if is_prefix(selector) {
        format!(
            "{selector}: {} with {has}{later}. `telegraft template set` has the number for new ones",
            counted(machines.into(), "machine")
        )
    } else {
        format!("{selector} has {has}{later}")
    });
    Ok(())
}
