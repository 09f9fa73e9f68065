//! The conclusion from all hosts' replies: one list of conditions, from which the exit code follows.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_cli_base::failure::FailureKind;
use telegraft_conditions::kinds::command::MACHINE_UNKNOWN;
use telegraft_proto::v1::Margin;

use super::{
    backups::BackupSummary,
    finding::Finding,
    hosts::{self, HostView},
    machine::{self, MachineView},
    margin,
    replies::{HostReply, answers, machine_names},
    reported,
};

/// The conclusion from all hosts' replies.
#[derive(Debug, Default, PartialEq)]
pub struct Verdict {
    /// Everything that is wrong: with the hosts, with the shown machine, with the cluster, and with other machines.
    pub findings: Vec<Finding>,
    /// The numbers of further conditions that hosts have left out of their lists, by kind.
    pub omitted: BTreeMap<String, u64>,
    /// What the replies say of the cluster's hosts.
    pub hosts: HostView,
    /// What they say of the machine that is shown.
    pub shown: MachineView,
    /// The other machines that have no leader.
    pub leaderless: Vec<String>,
    /// The least margin that any host reports.
    pub margin: Option<Margin>,
    /// Up to which moment the cluster can be restored. `None` if no host reports scheduled backups.
    pub backups: Option<BackupSummary>,
    /// Whether any host has answered.
    pub has_answer: bool,
}

impl Verdict {
    /// Judges the cluster by the hosts' replies. `shown` is the name of the machine in the table.
    pub fn from_replies(replies: &[HostReply], shown: &str) -> Self {
        let answers = answers(replies);
        let mut reported = reported::by_machine(&answers, shown);
        let (hosts, of_hosts) = hosts::check(replies, reported.remove("").unwrap_or_default());
        // What is wrong with the cluster, such as its margin, mostly follows from the rest, so it comes after that.
        let (of_cluster, mut findings): (Vec<_>, Vec<_>) =
            of_hosts.into_iter().partition(|finding| !finding.is_own && finding.is_about_cluster());

        let names: BTreeSet<&str> = machine_names(replies).collect();
        let (shown_view, of_shown) = machine::check(replies, shown, reported.remove(shown).unwrap_or_default());
        findings.extend(of_shown);
        let has_member = answers.iter().any(|status| status.host_id > 0 && status.waiting.is_empty());
        if has_member && !names.contains(shown) {
            let message = format!(
                "no host that answers runs a machine {shown}: see `telegraft machine list` for the names, and their hosts"
            );
            findings.push(Finding::in_machine(&MACHINE_UNKNOWN, shown, message));
        }
        findings.extend(of_cluster);

        let mut leaderless = Vec::new();
        for name in names.into_iter().filter(|name| *name != shown) {
            let (view, of_other) = machine::check(replies, name, reported.remove(name).unwrap_or_default());
            leaderless.extend(view.leader.is_none().then_some(view.name));
            // The command's notes, such as on engines that differ, would be the same for thousands of machines.
            findings.extend(of_other.into_iter().filter(|finding| !finding.is_own || finding.fails_status()));
        }
        findings.extend(reported.into_values().flatten());
        findings.extend(hosts::test_switches(&answers));
        Self {
            findings,
            omitted: reported::omitted(&answers),
            hosts,
            shown: shown_view,
            leaderless,
            margin: margin::least(&answers),
            backups: BackupSummary::from_answers(&answers),
            has_answer: !answers.is_empty(),
        }
    }

    /// How the command fails: as unreachable if no host has answered, and as refused if any condition is an error.
    pub fn exit(&self) -> Option<FailureKind> {
        if !self.has_answer {
            return Some(FailureKind::Unreachable);
        }
        self.findings.iter().any(Finding::fails_status).then_some(FailureKind::Refused)
    }

    /// Whether the command fails, but only for conditions that may pass within a moment.
    pub fn may_pass_soon(&self) -> bool {
        self.exit().is_some() && self.findings.iter().all(|finding| finding.is_transient || !finding.fails_status())
    }
}
