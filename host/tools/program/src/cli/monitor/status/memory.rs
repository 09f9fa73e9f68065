//! The memory of hosts in `telegraft status` (docs/operating/sizing.md).

use serde_json::{Map, Value, json};
use telegraft_cli_base::output::Output;
use telegraft_ports::memory::Holder;
use telegraft_proto::v1::{HostStatus, MemoryStatus};

/// Prints a table with a row for each host that tells its memory.
pub fn print(hosts: &[&HostStatus], output: Output) {
    let holders = Holder::ALL.map(|(_, name)| name);
    let mut table = output.table(&[&["host", "budget", "used"][..], &holders].concat());
    let mut hosts: Vec<_> = hosts.iter().filter_map(|host| Some((host.host_id, host.memory.as_ref()?))).collect();
    hosts.sort_by_key(|(id, _)| *id);
    for (id, MemoryStatus { budget_bytes, used_bytes, held }) in hosts {
        let held_bytes = |name| held.iter().find(|held| held.holder == name).map_or(0, |held| held.bytes);
        let sizes = [*budget_bytes, *used_bytes].into_iter().chain(holders.map(held_bytes));
        table
            .add_row([id.to_string()].into_iter().chain(sizes.map(|bytes| format!("{} MiB", bytes.div_ceil(1 << 20)))));
    }
    output.line("");
    output.print_table(&table);
}

/// A host's memory for `--json`.
pub fn to_json(MemoryStatus { budget_bytes, used_bytes, held }: &MemoryStatus) -> Value {
    let held: Map<String, Value> = held.iter().map(|held| (held.holder.clone(), held.bytes.into())).collect();
    json!({ "budget_bytes": budget_bytes, "used_bytes": used_bytes, "held_bytes": held })
}
