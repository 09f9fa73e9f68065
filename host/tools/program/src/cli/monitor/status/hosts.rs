//! Finds the conditions of the hosts themselves: those that cannot be reached, wait, or lack a link to another host.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_cli_base::secure;
use telegraft_conditions::{
    Kind, Subject,
    kinds::{
        command::{CLUSTERS_DIFFER, DRAINED_HOST_STOPPED, HOST_UNCHECKED, HOST_WAITING, TEST_SWITCH_SET},
        hosts::HOST_UNREACHABLE,
        placement::NO_MAJORITY,
    },
};
use telegraft_proto::v1::HostStatus;

use super::{
    finding::{self, Finding},
    members,
    replies::{HostReply, answers},
};

/// What the replies say of the cluster's hosts.
#[derive(Debug, Default, PartialEq)]
pub struct HostView {
    /// The hosts by their addresses, according to the host that knows the cluster best.
    pub listed: BTreeMap<String, ListedHost>,
    /// The hosts that run, but that this command cannot reach because it calls the cluster by a public name.
    pub unchecked: BTreeSet<u64>,
}

/// A host that the directory lists.
#[derive(Debug, PartialEq)]
pub struct ListedHost {
    /// Its id.
    pub id: u64,
    /// Whether it may be stopped.
    pub is_drained: bool,
}

/// Checks the hosts. Returns the findings with those that the hosts have `reported` of themselves and of the cluster.
pub fn check(replies: &[HostReply], mut reported: Vec<Finding>) -> (HostView, Vec<Finding>) {
    let answers = answers(replies);
    let mut view = HostView::default();
    for host in members::best_informed(&answers).into_iter().flat_map(|status| &status.hosts) {
        let listed = ListedHost { id: host.host_id, is_drained: members::is_drained(host) };
        view.listed.insert(host.client_address.clone(), listed);
    }

    let mut findings = Vec::new();
    let members = answers.iter().filter(|status| status.host_id > 0);
    let clusters: BTreeMap<&str, &str> = members.map(|status| (&*status.cluster_id, &*status.cluster)).collect();
    if clusters.len() > 1 {
        let names: Vec<String> = clusters.iter().map(|(id, name)| format!("{name} ({id})")).collect();
        let message = format!("these hosts belong to different clusters: {}", names.join(", "));
        findings.push(Finding::new(&CLUSTERS_DIFFER, Subject::Cluster, message));
    }
    for reply in replies {
        match &reply.answer {
            Err(why) => findings.push(view.check_silent_host(&answers, &reply.address, why)),
            Ok(status) if !status.waiting.is_empty() => {
                let message = format!("{}: {}", reply.address, status.waiting);
                let waiting = view.finding(&HOST_WAITING, &reply.address, message);
                // Right after `cluster init`, the other hosts still say that there is no cluster.
                findings.push(if clusters.is_empty() { waiting } else { waiting.transient() });
            }
            Ok(_) => {}
        }
    }
    findings.extend(members::missing_hosts(&answers));
    let failed_link = members::failed_link(&answers);
    let has_failed_link = failed_link.is_some();
    findings.extend(failed_link);

    // The other hosts only know that a host is not connected, while the command has found out why.
    let mut explained: BTreeSet<u64> =
        findings.iter().filter(|one| one.fails_status()).filter_map(Finding::subject_host).collect();
    if has_failed_link {
        explained.extend(answers.iter().map(|status| status.host_id));
    }
    for finding in reported.iter_mut().filter(|finding| finding.has_kind(&HOST_UNREACHABLE)) {
        finding.is_redundant = finding.subject_host().is_some_and(|id| explained.contains(&id));
    }
    // The runbook of a lost majority would be the wrong advice for a broken link.
    let cut_off = members::cut_off_hosts(&answers);
    for finding in reported.iter_mut().filter(|finding| finding.has_kind(&NO_MAJORITY)) {
        finding.is_redundant = has_failed_link && finding.reporters.iter().all(|id| cut_off.contains(id));
    }
    (view, finding::merge(findings, reported))
}

impl HostView {
    /// A condition of the host at `address`. If no member is known there, the address stands for the host's id.
    fn finding(&self, kind: &'static Kind, address: &str, message: String) -> Finding {
        let mut finding = Finding::new(kind, Subject::Host, message);
        finding.condition.subject =
            self.listed.get(address).map_or_else(|| address.to_owned(), |host| host.id.to_string());
        finding
    }

    /// The condition of the host at `address`, which has not answered.
    fn check_silent_host(&mut self, answers: &[&HostStatus], address: &str, why: &str) -> Finding {
        match self.listed.get(address) {
            Some(ListedHost { id, is_drained: true }) => {
                self.finding(&DRAINED_HOST_STOPPED, address, format!("host {id} is drained, and does not answer"))
            }
            Some(ListedHost { id, .. }) if secure::is_public() && members::is_connected(answers, *id) => {
                self.unchecked.insert(*id);
                // This is still a problem, because only a host itself reports a halted replica, a stalled disk or its
                // digests.
                let message = format!(
                    "host {id} is connected to the cluster, but cannot be checked from here, at {address}: {why}"
                );
                self.finding(&HOST_UNCHECKED, address, message)
            }
            _ => {
                let message = format!("{address} cannot be reached ({}): {why}", HOST_UNREACHABLE.runbook);
                self.finding(&HOST_UNREACHABLE, address, message)
            }
        }
    }
}

/// Names each switch for tests once, with its hosts.
pub fn test_switches(answers: &[&HostStatus]) -> Vec<Finding> {
    let mut hosts: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for status in answers {
        for switch in &status.test_switches {
            hosts.entry(switch.as_str()).or_default().insert(status.host_id);
        }
    }
    let finding = |(switch, ids): (&str, BTreeSet<u64>)| {
        let reporters = Vec::from_iter(ids);
        let message = format!("{switch} is set on {}; it is only for tests and development", name_hosts(&reporters));
        Finding { reporters, ..Finding::new(&TEST_SWITCH_SET, Subject::Setting(switch.to_owned()), message) }
    };
    hosts.into_iter().map(finding).collect()
}

/// Names hosts in a sentence, as in `host 1` or `hosts 1, 2`.
pub fn name_hosts(ids: &[u64]) -> String {
    let noun = if ids.len() == 1 { "host" } else { "hosts" };
    format!("{noun} {}", ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", "))
}
