//! `telegraft machine events`: shows and sets a machine's window of events, and the tables of its row feed.

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    operation::Operation,
    output::{Output, format_count},
};
use telegraft_config::settings::{format_duration, format_size, parse_duration, parse_size};
use telegraft_proto::v1::{ConfigureEvents, EventSettings, GetEventSettings};

use crate::cli::{
    many::{self, MachineReport},
    sql::printable,
};

/// `telegraft machine events`
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  telegraft machine events
  telegraft machine events --bytes 1GiB --age 7d         keep more events for subscribers that resume
  telegraft machine events --add-table messages          then: telegraft watch changes/messages

A smaller window removes the oldest events, permanently. See docs/clients/events.md.")]
pub struct EventsArgs {
    /// Keep events up to this size
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    bytes: Option<u64>,
    /// Keep events for this long, in the machine's time
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    age: Option<Duration>,
    /// Publish the changes of this table's rows as events; may be given several times
    #[arg(long, value_name = "TABLE")]
    add_table: Vec<String>,
    /// No longer publish those of this table
    #[arg(long, value_name = "TABLE")]
    remove_table: Vec<String>,
}

/// Changes the settings if any are given, and prints them.
pub async fn run(target: &Target, args: &EventsArgs, output: Output) -> Result<(), Failure> {
    let age_us = args.age.map(|age| u64::try_from(age.as_micros()).unwrap_or(u64::MAX));
    if args.bytes == Some(0) || age_us == Some(0) {
        return Err(Failure::usage("--bytes and --age must be greater than 0"));
    }
    let change = ConfigureEvents {
        machine: String::new(),
        events_bytes: args.bytes.unwrap_or(0),
        events_age_us: age_us.unwrap_or(0),
        add_tables: args.add_table.clone(),
        remove_tables: args.remove_table.clone(),
    };
    let apply = async |connection: Connection| {
        let machine = connection.machine.clone();
        if change == ConfigureEvents::default() {
            let reply = connection.events().settings(connection.request(GetEventSettings { machine })).await;
            return Ok(reply
                .map_err(|status| Failure::from_read_status("getting the settings of events", &status))?
                .into_inner());
        }
        let request = connection.request(ConfigureEvents { machine, ..change.clone() });
        let operation = Operation::in_machine(&connection.machine, "changing the settings of events", "machine events");
        operation.run(connection.events().configure(request)).await
    };
    let is_one = !many::is_prefix(&target.machine);
    let apply_and_describe = async |connection| {
        apply(connection).await.map(|settings| MachineReport::new(as_text(&settings, is_one), as_json(&settings)))
    };
    many::run_or_one(target, "the settings of events", output, apply_and_describe).await
}

fn as_json(settings: &EventSettings) -> Value {
    let EventSettings { events_bytes, events_age_us, tables, bytes_used, oldest, index } = settings;
    json!({
        "index": index, "events_bytes": events_bytes, "events_age_us": events_age_us, "bytes_used": bytes_used,
        "oldest": oldest, "tables": tables,
    })
}

/// The settings for people. The line about the kept events is included only if the command `is_one` machine's, because
/// it differs between any two machines, which could then not be reported together.
fn as_text(settings: &EventSettings, is_one: bool) -> String {
    let EventSettings { events_bytes, events_age_us, tables, bytes_used, oldest, index } = settings;
    let bytes = format_size(*events_bytes);
    let age = format_duration(Duration::from_micros(*events_age_us));
    let tables: Vec<String> = tables.iter().map(|table| printable(table)).collect();
    let mut lines = vec![format!("window    at most {bytes}, for {age}; less near the limit database_bytes")];
    if is_one {
        lines.push(format!(
            "kept      {} bytes: all events after position {oldest}, up to {index}",
            format_count(*bytes_used)
        ));
    }
    lines.push(format!("row feed  {}", if tables.is_empty() { "no tables".to_owned() } else { tables.join(", ") }));
    lines.join("\n")
}
