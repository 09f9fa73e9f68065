//! Up to which moment the cluster can be restored, in `telegraft status`.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use telegraft_cli_base::output::{counted, format_count};
use telegraft_proto::v1::HostStatus;
use telegraft_restore::points::format_time;

/// What the hosts' checks of the scheduled backups have shown.
#[derive(Debug, PartialEq, Eq)]
pub struct BackupSummary {
    machine_count: u64,
    /// Number of the machines of which no host that answers knows that they can be restored.
    unchecked_count: u64,
    /// The moment up to which all other machines can be restored, in microseconds since the Unix epoch.
    checked_to_us: Option<u64>,
}

impl BackupSummary {
    /// Combines the hosts' reports. Each has checked only its share of the machines. `None` if none writes backups.
    pub fn from_answers(answers: &[&HostStatus]) -> Option<Self> {
        let reports = || answers.iter().filter_map(|status| status.checked_backups.as_ref());
        let machine_count = reports().map(|report| report.machine_count).max()?;
        // Hosts with separate folders each report all machines. The earliest of their moments counts.
        let mut moments: BTreeMap<u64, u64> = BTreeMap::new();
        for (group, moment_us) in reports().flat_map(|report| &report.checked_to_us) {
            let earliest_us = moments.entry(*group).or_insert(*moment_us);
            *earliest_us = (*earliest_us).min(*moment_us);
        }
        let unchecked_count = machine_count.saturating_sub(moments.len() as u64);
        let checked_to_us = moments.into_values().min();
        Some(Self { machine_count, unchecked_count, checked_to_us })
    }

    /// The summary in one line.
    pub fn describe(&self) -> String {
        let Some(moment) = self.checked_to_us.map(format_time) else {
            return "backups: no check has shown yet that a machine can be restored".to_owned();
        };
        if self.unchecked_count == 0 {
            return format!("backups: checks have shown that all machines can be restored up to {moment}");
        }
        let checked = format_count(self.machine_count - self.unchecked_count);
        let all = counted(self.machine_count, "machine");
        format!(
            "backups: checks have shown that {checked} of {all} can be restored up to {moment}; the rest awaits one"
        )
    }

    /// The summary for `--json`.
    pub fn to_json(&self) -> Value {
        let of_all_us = if self.unchecked_count == 0 { self.checked_to_us } else { None };
        json!({
            "checked_to": of_all_us.map(format_time), "machines": self.machine_count,
            "unchecked_machines": self.unchecked_count,
        })
    }
}

#[cfg(test)]
mod tests {
    use telegraft_proto::v1::CheckedBackups;

    use super::*;

    /// The summary of a cluster of three machines, whose hosts report these moments by group.
    fn summary(reports: &[&[(u64, u64)]]) -> Option<BackupSummary> {
        let status = |moments: &&[(u64, u64)]| HostStatus {
            checked_backups: Some(CheckedBackups {
                machine_count: 3,
                checked_to_us: moments.iter().copied().collect(),
            }),
            ..HostStatus::default()
        };
        let statuses: Vec<HostStatus> = reports.iter().map(status).chain([HostStatus::default()]).collect();
        BackupSummary::from_answers(&Vec::from_iter(&statuses))
    }

    #[test]
    fn a_moment_is_that_of_the_cluster_only_if_the_hosts_that_answer_have_checked_all_machines() {
        assert_eq!(summary(&[]), None);
        assert_eq!(summary(&[&[(1, 30), (2, 20)], &[(3, 40), (1, 10)]]).unwrap().checked_to_us, Some(10));
        let incomplete = summary(&[&[(1, 30), (2, 20)], &[(1, 10)]]).unwrap();
        assert!(incomplete.describe().contains("that 2 of 3 machines can be restored up to 1970"));
        assert_eq!(incomplete.to_json(), json!({ "checked_to": null, "machines": 3, "unchecked_machines": 1 }));
    }
}
