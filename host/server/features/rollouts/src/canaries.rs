//! Chooses the machines on which a rollout tries its module first: those that are most likely to refuse it.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use telegraft_proto::internal::SurveyedMachine;

/// Number of machines that are tried at least, if there are so many.
const FIRST_MACHINES_MIN: usize = 3;
/// Number of machines that are tried at most. Dry runs are made one at a time.
const FIRST_MACHINES_MAX: usize = 8;

/// Chooses among the `pending` groups that lack the module with this digest: the largest ones, and the largest one with
/// each other module, because its migration differs. The largest comes first, and one that no host has described last.
///
/// A rollout that `pauses` afterward needs a machine to pause before. So unless there is only one, the largest machine
/// is left out if all would be chosen.
pub fn choose(pending: &[u64], surveyed: &BTreeMap<u64, SurveyedMachine>, digest: &[u8], pauses: bool) -> Vec<u64> {
    let active = |group: &u64| Some(&*surveyed.get(group)?.module.as_ref()?.digest);
    let mut lacking: Vec<u64> = pending.iter().copied().filter(|group| active(group) != Some(digest)).collect();
    lacking.sort_by_key(|group| Reverse(surveyed.get(group).map(|machine| machine.data_bytes)));
    let lacking_count = lacking.len();
    let mut seen_modules = BTreeSet::new();
    let mut chosen = Vec::new();
    for (rank, group) in lacking.into_iter().enumerate() {
        let is_first_with_its_module = surveyed.contains_key(&group) && seen_modules.insert(active(&group));
        if is_first_with_its_module || rank < FIRST_MACHINES_MIN {
            chosen.push(group);
        }
        if chosen.len() == FIRST_MACHINES_MAX {
            break;
        }
    }
    if pauses && lacking_count > 1 && chosen.len() == lacking_count {
        chosen.remove(0);
    }
    chosen
}

#[cfg(test)]
mod tests {
    use telegraft_proto::internal::ClusterModule;

    use super::*;

    #[test]
    fn the_largest_machines_and_one_with_each_other_module_are_tried() {
        let machine = |(group, data_bytes, digest): (u64, u64, &'static str)| {
            let module = Some(ClusterModule { digest: digest.into(), ..ClusterModule::default() });
            (group, SurveyedMachine { group, data_bytes, module, applied_index: 1 })
        };
        let all = [(1, 10, "a"), (2, 50, "a"), (3, 99, "new"), (4, 2, "b"), (5, 30, "a"), (6, 40, "a"), (7, 1, "b")];
        let surveyed = BTreeMap::from(all.map(machine));
        assert_eq!(choose(&[1, 2, 3, 4, 5, 6, 7, 8], &surveyed, b"new", false), [2, 6, 5, 4]);
        assert_eq!(choose(&[8, 3, 7], &surveyed, b"new", false), [7, 8]);
        assert!(choose(&[3], &surveyed, b"new", false).is_empty());
        assert_eq!(choose(&[1, 2, 5, 6], &surveyed, b"new", true), [2, 6, 5]);
        assert_eq!(choose(&[1, 2, 3, 5], &surveyed, b"new", true), [5, 1]);
        assert_eq!(choose(&[1], &surveyed, b"new", true), [1]);
    }
}
