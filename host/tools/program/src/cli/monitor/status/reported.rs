//! Turns what the hosts report into findings. Owns which reports count as one, and the kinds of plain texts.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use telegraft_conditions::{
    Kind, Subject,
    kinds::{
        command::{UNCLASSIFIED_PROBLEM, UNCLASSIFIED_WARNING},
        hosts::HOST_UNREACHABLE,
        placement::{NO_MAJORITY, NO_MARGIN, VOTER_BEHIND},
        replicas::{
            ENGINE_CHANGING, LOG_WAS_CONTRADICTED, LOGS_CONTRADICT, MACHINE_HALTED, MACHINE_NOT_STARTED,
            MACHINE_TIME_AHEAD, MODULE_MISSING, NO_LEADER, REPLICA_AWAITS_UPGRADE,
        },
    },
};
use telegraft_proto::v1::{Condition, HostStatus, MachineStatus, Role};

use super::finding::Finding;

/// The kinds that hosts also report for a moment while they connect, elect, or start a new machine.
const TRANSIENT: [&Kind; 5] = [&HOST_UNREACHABLE, &NO_LEADER, &NO_MAJORITY, &NO_MARGIN, &VOTER_BEHIND];

/// The kinds that are about one host's replica. Equal reports of two hosts are two conditions.
const OF_ONE_REPLICA: [&Kind; 9] = [
    &MACHINE_HALTED,
    &MACHINE_NOT_STARTED,
    &REPLICA_AWAITS_UPGRADE,
    &ENGINE_CHANGING,
    &MODULE_MISSING,
    &LOGS_CONTRADICT,
    &LOG_WAS_CONTRADICTED,
    &MACHINE_TIME_AHEAD,
    &UNCLASSIFIED_PROBLEM,
];

/// What the hosts report, by the name of the machine in which they have found it. The name is empty for what they have
/// found in themselves or in the cluster. `shown` is the name of the machine in the table.
pub fn by_machine(answers: &[&HostStatus], shown: &str) -> BTreeMap<String, Vec<Finding>> {
    let mut findings: BTreeMap<String, Vec<Finding>> = BTreeMap::new();
    // For each condition that several hosts may report: its position among the findings of its machine.
    let mut positions = BTreeMap::new();
    for status in answers {
        for condition in conditions(status, shown) {
            let Condition { kind, subject, machine, message, .. } = condition.clone();
            let of_machine = findings.entry(machine.clone()).or_default();
            let mut finding = Finding::reported_by(status.host_id, condition);
            finding.is_transient = TRANSIENT.iter().any(|kind| finding.has_kind(kind));
            let owner = OF_ONE_REPLICA.iter().any(|kind| finding.has_kind(kind)).then_some(status.host_id);
            match positions.entry((machine, kind, subject, message, owner)) {
                Entry::Occupied(position) => Finding::absorb(&mut of_machine[*position.get()], &finding),
                Entry::Vacant(position) => {
                    position.insert(of_machine.len());
                    of_machine.push(finding);
                }
            }
        }
    }
    findings
}

/// The numbers of the conditions that some host has left out of its list, by kind.
pub fn omitted(answers: &[&HostStatus]) -> BTreeMap<String, u64> {
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    for (kind, count) in answers.iter().flat_map(|status| &status.conditions).flat_map(|list| &list.omitted) {
        *counts.entry(kind.clone()).or_default() += count;
    }
    counts
}

/// The conditions that one host lists, and those that it sends only as texts.
fn conditions(status: &HostStatus, shown: &str) -> Vec<Condition> {
    let Some(list) = &status.conditions else { return of_older_host(status, shown) };
    let listed: BTreeSet<(&str, &str)> = list.conditions.iter().map(|one| (&*one.machine, &*one.message)).collect();
    let is_unlisted =
        |one: &Condition| !listed.contains(&(&*one.machine, &*one.message)) && !listed.contains(&("", &*one.message));
    let incomplete = status.machines.iter().filter(|machine| machine.conditions_omitted);
    list.conditions.iter().cloned().chain(incomplete.flat_map(of_texts).filter(is_unlisted)).collect()
}

/// The conditions of a host before 0.6.0, which has only texts.
fn of_older_host(status: &HostStatus, shown: &str) -> Vec<Condition> {
    let of_alarm = |alarm| Finding::new(&UNCLASSIFIED_WARNING, Subject::Peer(status.host_id), alarm).condition;
    // Such a host repeats its own troubles, such as a stalled disk, in each machine. They count only once.
    let shown_troubles = status.machines.iter().find(|machine| machine.machine == shown).map(|one| &one.troubles);
    let is_repeated =
        |one: &Condition| one.machine != shown && shown_troubles.is_some_and(|texts| texts.contains(&one.message));
    let of_machines = status.machines.iter().flat_map(of_texts).filter(|condition| !is_repeated(condition));
    status.alarms.iter().map(of_alarm).chain(of_machines).collect()
}

/// The texts of one replica, as conditions.
fn of_texts(replica: &MachineStatus) -> Vec<Condition> {
    let halt_kind = if replica.changes_engine {
        &REPLICA_AWAITS_UPGRADE
    } else if replica.role() == Role::Unspecified {
        &MACHINE_NOT_STARTED
    } else {
        &MACHINE_HALTED
    };
    let halt = (!replica.halted.is_empty()).then_some((halt_kind, &replica.halted));
    let troubles = replica.troubles.iter().map(|text| (&UNCLASSIFIED_PROBLEM, text));
    let warnings = replica.alarms.iter().map(|text| (&UNCLASSIFIED_WARNING, text));
    let texts = halt.into_iter().chain(troubles).chain(warnings);
    texts.map(|(kind, text)| Finding::in_machine(kind, &replica.machine, text).condition).collect()
}
