//! How many more failures the cluster can take, in `telegraft status`.

use std::cmp::Reverse;

use serde_json::{Value, json};
use telegraft_cli_base::output::{counted, format_count};
use telegraft_proto::v1::{HostStatus, Margin};

use super::members;

/// The least margin that any host reports. A host may know of a failure that the others do not. One that is cut
/// off is left out, because it only knows that it is alone.
pub fn least(answers: &[&HostStatus]) -> Option<Margin> {
    let cut_off = members::cut_off_hosts(answers);
    let margins = || {
        answers.iter().filter(|status| !cut_off.contains(&status.host_id)).filter_map(|status| status.margin.as_ref())
    };
    let least = margins().min_by_key(|margin| {
        (Reverse(margin.machines_without_majority), margin.hosts, Reverse(margin.weakest_count))
    })?;
    Some(Margin { zones: margins().filter_map(|margin| margin.zones).min(), ..least.clone() })
}

/// The margin in one line.
pub fn describe(margin: &Margin) -> String {
    let named = margin.weakest_machines.join(", ");
    let weakest = match u64::from(margin.weakest_count).saturating_sub(margin.weakest_machines.len() as u64) {
        0 => named,
        more => format!("{named} and {} more", format_count(more)),
    };
    if margin.machines_without_majority > 0 {
        return format!("margin: none (without a majority: {weakest})");
    }
    let hosts = counted(margin.hosts.into(), "host");
    let zones = margin.zones.map(|zones| format!(" or {}", counted(zones.into(), "zone"))).unwrap_or_default();
    format!("margin: the cluster can lose {hosts}{zones} (least: {weakest})")
}

/// The margin for `--json`.
pub fn to_json(Margin { hosts, zones, weakest_machines, weakest_count, machines_without_majority }: &Margin) -> Value {
    json!({
        "hosts": hosts, "zones": zones, "weakest_machines": weakest_machines, "weakest_count": weakest_count,
        "machines_without_majority": machines_without_majority,
    })
}
