//! The metrics of conditions, of the cluster's margin, and of controllers. Their labels are the same however many
//! machines there are.

use std::collections::BTreeMap;

use telegraft_conditions::{
    Kind, kinds,
    kinds::hosts::{DISK_STALLED, HOST_DELAYED},
    micros_since_epoch,
};
use telegraft_server_base::telemetry::page::{Page, labels};
use telegraft_server_cluster::healing::health;
use telegraft_server_controllers::{ControllerStatus, Controllers};
use telegraft_server_member::host::state::HostState;

use crate::conditions::Conditions;

/// A metric of each controller: name, help text and value.
type ControllerRow = (&'static str, &'static str, fn(&ControllerStatus) -> u64);

const CONTROLLER_ROWS: [ControllerRow; 5] = [
    ("active", "1 unless the controller is a duty of the cluster that another host has.", |status| {
        status.is_active.into()
    }),
    ("steps_total", "Steps of the controller that have succeeded.", |status| status.succeeded_steps),
    ("failures_total", "Steps of the controller that have failed, hung or panicked.", |status| status.failed_steps),
    ("failing", "Machines or other subjects for which the controller keeps failing.", |status| {
        status.failing_keys as u64
    }),
    ("last_success_timestamp_seconds", "When a step of the controller last succeeded; 0 if none has.", |status| {
        status.last_success_at.map_or(0, micros_since_epoch) / 1_000_000
    }),
];

/// Adds the metrics to a page.
pub fn render(conditions: &Conditions, controllers: &Controllers, page: &mut Page) {
    render_counts(kinds::of_hosts(), conditions.list.iter().map(|reported| reported.condition.kind), page);
    if let Some(margin) = &conditions.margin {
        let help = "Further hosts that may fail before a machine or the directory takes no writes.";
        page.add_metric("telegraft_margin_hosts", help, u64::from(margin.hosts));
        let help = "Further zones that may fail before that happens; 0 if all hosts are in one zone.";
        page.add_metric("telegraft_margin_zones", help, u64::from(margin.zones.unwrap_or_default()));
    }
    let statuses = controllers.statuses();
    for (name, help, value) in CONTROLLER_ROWS {
        let values = statuses.iter().map(|status| (labels(&[("controller", status.name)]), value(status)));
        page.add_labeled_metric(&format!("telegraft_controller_{name}"), help, values);
    }
}

/// Adds only the conditions of delays, which are known without the disk.
pub fn render_delays(host: &HostState, page: &mut Page) {
    let present = health::delays(host).into_iter().map(|trouble| trouble.condition.kind);
    render_counts([&DISK_STALLED, &HOST_DELAYED], present, page);
}

/// Adds a series for each of the `checked` kinds, with the number of times that it is `present`.
fn render_counts(
    checked: impl IntoIterator<Item = &'static Kind>,
    present: impl Iterator<Item = &'static Kind>,
    page: &mut Page,
) {
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for kind in present {
        *counts.entry(kind.name).or_default() += 1;
    }
    let series = checked.into_iter().map(|kind| {
        let count = counts.get(kind.name).copied().unwrap_or_default();
        (labels(&[("kind", kind.name), ("severity", kind.severity.name())]), count)
    });
    let help = "Conditions of a kind that this host reports now; `telegraft status` shows them.";
    page.add_labeled_metric("telegraft_condition", help, series);
}
