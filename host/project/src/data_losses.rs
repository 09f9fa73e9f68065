//! The data that migrations would lose, summed over machines, and the confirmations that allow such a loss.

use std::collections::BTreeMap;

use telegraft_proto::v1::{DataLoss, DryRunReport};

use crate::{
    text::{list_names, printable},
    value_changes::describe_loss,
};

/// The name by which a loss is confirmed: TABLE for rows, and TABLE.COLUMN for values.
pub(crate) fn loss_name(loss: &DataLoss) -> String {
    if loss.column.is_empty() { loss.table.clone() } else { format!("{}.{}", loss.table, loss.column) }
}

/// Adds up the losses of the same table or column that have the same reason.
pub(crate) fn total_losses<'a>(losses: impl Iterator<Item = &'a DataLoss>) -> Vec<DataLoss> {
    let mut totals = BTreeMap::new();
    for loss in losses {
        let total =
            totals.entry((loss_name(loss), loss.reason)).or_insert_with(|| DataLoss { count: 0, ..loss.clone() });
        total.count = total.count.saturating_add(loss.count);
    }
    totals.into_values().collect()
}

/// The refusal of migrations that would lose more than the `allowed` data; `None` if they would not. Each report comes
/// with the name of its machine. Downgrades are exempt, because removing what a migration has added is their purpose.
pub(crate) fn data_loss_refusal<'a>(
    reports: impl Iterator<Item = (&'a String, &'a DryRunReport)>,
    allowed: &[String],
) -> Option<String> {
    let is_refused = |loss: &&DataLoss| !allowed.iter().any(|name| name.eq_ignore_ascii_case(&loss_name(loss)));
    let mut machines = Vec::new();
    let mut refused = Vec::new();
    for (machine, report) in reports {
        if report.init_runs && report.data_losses.iter().any(|loss| is_refused(&loss)) {
            machines.push(machine.clone());
            refused.extend(report.data_losses.iter().filter(is_refused));
        }
    }
    if refused.is_empty() {
        return None;
    }
    let totals = total_losses(refused.into_iter());
    let lines: Vec<_> = totals.iter().map(describe_loss).collect();
    let mut flags: Vec<_> =
        totals.iter().map(|loss| format!("--allow-data-loss {}", shell_word(&loss_name(loss)))).collect();
    flags.dedup();
    Some(format!(
        "{}: the migrations would lose data\n    {}\n  correct the migrations. If this loss is intended, add {}",
        list_names(&machines),
        lines.join("\n    "),
        flags.join(" ")
    ))
}

/// A name as one word of a command that the user may copy.
fn shell_word(name: &str) -> String {
    if name.chars().all(|letter| letter.is_alphanumeric() || matches!(letter, '_' | '.')) {
        return name.to_owned();
    }
    format!("'{}'", printable(name).replace('\'', "'\\''"))
}
