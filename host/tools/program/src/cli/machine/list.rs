//! `telegraft machine list`: the machines with their replicas, modules and sizes.

use clap::Args;
use comfy_table::Cell;
use indicatif::HumanBytes;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    machines,
    modules::info_json,
    output::{Output, counted, number_cell, short_digest},
    streams::stderr_line,
};
use telegraft_proto::{Selector, v1::ModuleInfo};

use crate::cli::{
    lifecycle::{HEADINGS, machine_cells, machine_json},
    machine_details::{MachineDetails, fetch_details},
};

/// `telegraft machine list`
#[derive(Args, Debug)]
pub struct ListArgs {
    /// List only machines whose names begin with this text, like --machine 'PREFIX*'
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
}

/// Lists the machines. A machine that does not answer is listed without its module and size.
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn run(target: &Target, args: &ListArgs, output: Output) -> Result<(), Failure> {
    let selector = if args.prefix.is_empty() { &target.machine } else { &args.prefix };
    let is_exact_name = args.prefix.is_empty() && !selector.is_empty() && !Selector(selector).is_prefix();
    let connection = Connection::to_any(&target.hosts, target.timeout).await?;
    let mut listed = machines::local_list(&connection, Selector(selector).prefix().unwrap_or(selector)).await?;
    listed.retain(|machine| !is_exact_name || machine.name == *selector);
    let details = fetch_details(&connection, &listed).await;
    if output.json {
        let machines: Vec<Value> =
            listed.iter().map(|one| with_details(machine_json(one), details.get(&one.name))).collect();
        return output.json(&json!({ "machines": machines }));
    }
    let mut table = output.table(&[&HEADINGS[..], &["module", "version", "digest", "schema", "size"]].concat());
    for machine in &listed {
        table.add_row(machine_cells(machine).into_iter().chain(detail_cells(details.get(&machine.name), output)));
    }
    output.print_table(&table);
    let unknown = listed.iter().filter(|machine| !details.contains_key(&machine.name)).count() as u64;
    if unknown > 0 {
        let machines = counted(unknown, "machine");
        stderr_line(format_args!("note: {machines} did not answer (?): see `telegraft status --machine NAME`"));
    }
    Ok(())
}

fn with_details(mut machine: Value, details: Option<&MachineDetails>) -> Value {
    machine["answered"] = json!(details.is_some());
    machine["module"] = json!(details.and_then(|details| details.module.as_ref()).map(info_json));
    machine["database_bytes"] = json!(details.map(|details| details.bytes));
    machine
}

/// The cells for a machine's module name, version, digest, schema version and size. Without `details`, there is only
/// one cell, with a question mark.
fn detail_cells(details: Option<&MachineDetails>, output: Output) -> Vec<Cell> {
    let Some(MachineDetails { module, bytes }) = details else { return vec![output.bad("?")] };
    let size = number_cell(HumanBytes(*bytes));
    match module {
        Some(ModuleInfo { name, version, digest, schema, .. }) => {
            vec![Cell::new(name), Cell::new(version), Cell::new(short_digest(digest)), number_cell(schema), size]
        }
        None => vec!["none".into(), "".into(), "".into(), "".into(), size],
    }
}
