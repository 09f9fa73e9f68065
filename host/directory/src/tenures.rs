//! Which machine had which name, from when to when. The directory knows only the present, so each scheduled file of
//! records continues the list of the one before it.

use std::collections::{BTreeMap, HashMap};

use telegraft_proto::internal::{ClusterRecords, Tenure};

use crate::state::State;

/// Maximum number of ended tenures that are kept. Each file has all of them.
const ENDED_MAX: usize = 20_000;

/// When each name was first lost and last given, in microseconds, according to a part of the audit log.
#[derive(Default)]
struct NameChanges<'s> {
    lost: HashMap<&'s str, u64>,
    given: HashMap<&'s str, u64>,
}

impl<'s> NameChanges<'s> {
    /// Finds in the audit records after the one with this `number` when names were lost and given. For each name, the
    /// result has the time of the first loss, and the last time at which a machine got the name.
    fn after(state: &'s State, number: u64) -> Self {
        let mut changes = Self::default();
        for record in state.audit.after(number) {
            let name = Some(&*record.target);
            let new_name = record.detail.split([' ', ',']).nth(1);
            let (lost, given) = match &*record.action {
                "machine.create" | "machine.restore" => (None, name),
                "machine.drop" => (name, None),
                "machine.rename" => (name, new_name),
                "cluster.create" => (None, Some(crate::state::MAIN_NAME)),
                _ => continue,
            };
            // A machine that had the given name is replaced.
            for name in lost.into_iter().chain(given) {
                changes.lost.entry(name).or_insert(record.time_us);
            }
            changes.given.extend(given.map(|name| (name, record.time_us)));
        }
        changes
    }
}

/// Continues the tenures of the previous file of records, `before`, up to `state`. Returns them, and the time from
/// which on the list is complete. `now_us` stands in for times that the audit log lacks.
#[must_use]
pub fn continue_tenures(before: Option<&ClusterRecords>, state: &State, now_us: u64) -> (Vec<Tenure>, u64) {
    let changes = NameChanges::after(state, before.map_or(0, |before| before.last_audit));
    let mut present: BTreeMap<_, _> =
        state.machines_with_prefix("", /* after */ None).map(|one| ((&*one.name, one.group), one.replicas)).collect();
    let mut ended = Vec::new();
    let mut lasting = Vec::new();
    for tenure in before.iter().flat_map(|before| &before.tenures) {
        if tenure.until_us > 0 {
            ended.push(tenure.clone());
        } else if let Some(replicas) = present.remove(&(&*tenure.name, tenure.group)) {
            lasting.push(Tenure { replicas, ..tenure.clone() });
        } else {
            let until_us = changes.lost.get(&*tenure.name).map_or(now_us, |at| *at).max(1);
            ended.push(Tenure { until_us, ..tenure.clone() });
        }
    }
    let unknown_us = if before.is_some() { now_us } else { 0 };
    for ((name, group), replicas) in present {
        let from_us = changes.given.get(name).map_or(unknown_us, |at| *at);
        lasting.push(Tenure { name: name.to_owned(), group, replicas, from_us, until_us: 0 });
    }
    ended.sort_by_key(|tenure| tenure.until_us);
    let forgotten = ended.drain(..ended.len().saturating_sub(ENDED_MAX)).next_back().map_or(0, |last| last.until_us);
    let known_since_us = match before {
        Some(before) => before.known_since_us,
        // No machine has ever been dropped.
        None if state.machines.len() as u64 > state.last_group => 0,
        None => now_us,
    };
    ended.append(&mut lasting);
    (ended, known_since_us.max(forgotten))
}

/// The tenures that include a time. Without a time, the tenures that have not ended.
pub fn at(records: &ClusterRecords, time_us: Option<u64>) -> impl Iterator<Item = &Tenure> {
    records.tenures.iter().filter(move |Tenure { from_us, until_us, .. }| match time_us {
        Some(time_us) => *from_us <= time_us && (*until_us == 0 || time_us < *until_us),
        None => *until_us == 0,
    })
}

#[cfg(test)]
mod tests {
    use telegraft_proto::internal::{AuditRecord, MachineRecord};

    use super::*;

    fn note(state: &mut State, time_us: u64, action: &str, target: &str, detail: &str) {
        let action = action.into();
        let target = target.into();
        let detail = detail.into();
        state.audit.append(AuditRecord { time_us, action, target, detail, ..AuditRecord::default() });
    }

    fn saved(before: Option<&ClusterRecords>, state: &State, now_us: u64) -> ClusterRecords {
        let (tenures, known_since_us) = continue_tenures(before, state, now_us);
        ClusterRecords { tenures, known_since_us, last_audit: state.audit.last_number(), ..ClusterRecords::default() }
    }

    #[test]
    fn names_are_known_at_each_time_through_drops_and_replacements() {
        let mut state = State::default();
        for (group, name) in (1..).zip(["a", "b", "c"]) {
            state.put_machine(MachineRecord { group, name: name.into(), ..MachineRecord::default() });
            note(&mut state, group * 10, "machine.create", name, "");
        }
        let first = saved(None, &state, 35);
        state.drop_machine(3);
        note(&mut state, 40, "machine.drop", "c", "");
        state.drop_machine(1);
        state.put_machine(MachineRecord { group: 2, name: "a".into(), ..MachineRecord::default() });
        note(&mut state, 50, "machine.rename", "b", "to a, which was dropped");
        let last = saved(Some(&saved(Some(&first), &state, 99)), &state, 200);
        let names = |time_us| {
            let mut names: Vec<_> =
                at(&last, time_us).map(|tenure| format!("{}{}", tenure.name, tenure.group)).collect();
            names.sort();
            names.join(" ")
        };
        let expected = ["", "a1", "a1 b2 c3", "a1 b2", "a2", "a2"];
        assert_eq!([Some(9), Some(10), Some(39), Some(40), Some(50), None].map(names), expected);
    }
}
