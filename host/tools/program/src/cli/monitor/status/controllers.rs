//! The hosts' background jobs in `telegraft status` (docs/operating/monitoring.md).

use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::output::{Output, format_time, number_cell};
use telegraft_proto::v1::{ControllerStatus, HostStatus};

/// The controllers of all hosts that tell them, each with its host's id, in the order of the ids.
fn of_all<'a>(hosts: &[&'a HostStatus]) -> Vec<(u64, &'a ControllerStatus)> {
    let of_host = |host: &&'a HostStatus| {
        let id = host.host_id;
        host.controllers.iter().map(move |controller| (id, controller))
    };
    let mut all: Vec<_> = hosts.iter().flat_map(of_host).collect();
    all.sort_by_key(|(id, _)| *id);
    all
}

/// Prints a table with a row for each controller of each host.
pub fn print(hosts: &[&HostStatus], output: Output) {
    let all = of_all(hosts);
    output.line("");
    if all.is_empty() {
        output.line("no host lists its controllers: that needs 0.6.0, and the permission to inspect all machines");
        return;
    }
    let mut table = output.table(&["host", "controller", "state", "steps", "failures", "last success", "last error"]);
    for (id, controller) in all {
        let state = if controller.failing_subjects > 0 {
            output.bad("failing")
        } else if controller.active {
            output.good("ok")
        } else {
            Cell::new("elsewhere")
        };
        let last_success = time_us(controller.last_success_us).map(format_time);
        let last_error =
            time_us(controller.last_error_us).map(|at| format!("{}: {}", format_time(at), controller.last_error));
        table.add_row([
            number_cell(id),
            Cell::new(&controller.name),
            state,
            number_cell(controller.succeeded_steps),
            number_cell(controller.failed_steps),
            Cell::new(last_success.unwrap_or_default()),
            Cell::new(last_error.unwrap_or_default()),
        ]);
    }
    output.print_table(&table);
}

/// The controllers of all hosts for `--json`.
pub fn to_json(hosts: &[&HostStatus]) -> Value {
    let controller_json = |(id, controller): (u64, &ControllerStatus)| {
        json!({
            "host_id": id, "name": controller.name, "scope": controller.scope, "active": controller.active,
            "running_steps": controller.running_steps, "succeeded_steps": controller.succeeded_steps,
            "failed_steps": controller.failed_steps, "failing_subjects": controller.failing_subjects,
            "last_success_us": time_us(controller.last_success_us), "last_error_us": time_us(controller.last_error_us),
            "last_error": time_us(controller.last_error_us).map(|_| &controller.last_error),
        })
    };
    of_all(hosts).into_iter().map(controller_json).collect()
}

/// A time of a reply, in which 0 stands for never.
fn time_us(value: u64) -> Option<u64> {
    (value > 0).then_some(value)
}
