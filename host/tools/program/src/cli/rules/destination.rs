//! `telegraft destination`: the HTTP servers that modules may call (docs/operating/destinations.md).

use clap::Subcommand;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    operation::Operation,
    output::Output,
};
use telegraft_proto::v1::{Destination, ListDestinations};

use super::connect;

/// `telegraft destination`
#[derive(Subcommand, Debug)]
pub enum DestinationCommand {
    /// Let a machine, or all with a prefix, call a server
    #[command(after_help = "\
Examples:
  telegraft destination allow https://pay.example.com --machine 'venue/*'
  telegraft destination allow 'https://*.example.com' --machine orders
  telegraft destination allow http://billing.internal:8080 --network 10.0.0.0/8 --machine '*'

A name that resolves to a loopback, private or other special address is refused unless --network has that address.")]
    Allow {
        /// `SCHEME://HOST` or `SCHEME://HOST:PORT`; the host may be *.DOMAIN or *, and the port *
        pattern: String,
        /// A network that is not public, in which the server may be; may be given several times
        #[arg(long = "network", value_name = "ADDRESS/BITS")]
        networks: Vec<String>,
    },
    /// List all destinations; with --machine, those that apply to it
    List,
    /// Take back the permission to call a server
    Remove {
        /// The pattern, as in the list
        pattern: String,
    },
}

/// Runs a `destination` command.
pub async fn run(target: &Target, command: &DestinationCommand, output: Output) -> Result<(), Failure> {
    let (machines, connection) = connect(target).await?;
    let request =
        |pattern: &String, networks| connection.request(Destination { machines, pattern: pattern.clone(), networks });
    let (destination, verb) = match command {
        DestinationCommand::List => return list(&connection, target.machine.clone(), output).await,
        DestinationCommand::Allow { pattern, networks } => {
            let operation = Operation::repeatable("allowing the destination");
            (operation.run(connection.destinations().allow(request(pattern, networks.clone()))).await?, "allowed")
        }
        DestinationCommand::Remove { pattern } => {
            let operation = Operation::new("removing the destination", "destination list");
            (operation.run(connection.destinations().remove(request(pattern, Vec::new()))).await?, "removed")
        }
    };
    if output.json {
        return output.json(&to_json(&destination));
    }
    let Destination { machines, pattern, networks } = destination;
    let networks = if networks.is_empty() { String::new() } else { format!(", also in {}", networks.join(", ")) };
    output.line(&format!("the destination {pattern} is {verb} for {machines}{networks}"));
    Ok(())
}

/// Fetches and prints the destinations that `machines` may call, as a table or as JSON.
async fn list(connection: &Connection, machines: String, output: Output) -> Result<(), Failure> {
    let listed = connection.destinations().list(connection.request(ListDestinations { machines })).await;
    let listed = listed
        .map_err(|status| Failure::from_read_status("getting the destinations", &status))?
        .into_inner()
        .destinations;
    if output.json {
        return output.json(&json!({ "destinations": listed.iter().map(to_json).collect::<Vec<_>>() }));
    }
    if listed.is_empty() {
        output.line("there are no destinations; hosts with the setting destinations.loopback, as in `telegraft dev`, allow loopback anyway");
        return Ok(());
    }
    let mut table = output.table(&["machines", "destination", "networks"]);
    for Destination { machines, pattern, networks } in listed {
        table.add_row([machines, pattern, networks.join(", ")]);
    }
    output.print_table(&table);
    Ok(())
}

fn to_json(Destination { machines, pattern, networks }: &Destination) -> Value {
    json!({ "machines": machines, "pattern": pattern, "networks": networks })
}
