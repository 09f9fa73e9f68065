//! Where the machines' leaders were last found, so that a new client of a machine begins at its leader.

use std::{collections::BTreeMap, sync::Mutex};

use crate::lock::locked;

/// The maximum number of machines in a cluster. With more names, some belong to dropped machines, so the cache is
/// cleared.
const MACHINES_MAX: usize = 10_001;

/// Positions among the client's hosts, by the machines' names.
#[derive(Default)]
pub(crate) struct LeaderCache(Mutex<BTreeMap<String, usize>>);

impl LeaderCache {
    pub fn get(&self, machine: &str) -> Option<usize> {
        locked(&self.0).get(machine).copied()
    }

    pub fn insert(&self, machine: &str, host: usize) {
        let mut leaders = locked(&self.0);
        if leaders.len() >= MACHINES_MAX && !leaders.contains_key(machine) {
            leaders.clear();
        }
        leaders.insert(machine.to_owned(), host);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_machines_of_a_cluster_are_remembered_and_no_more() {
        let leaders = LeaderCache::default();
        (0..MACHINES_MAX).chain([7]).for_each(|number| leaders.insert(&number.to_string(), number % 30));
        assert_eq!([leaders.get("1"), leaders.get("10000")], [Some(1), Some(10)]);
        leaders.insert("one more", 3);
        assert_eq!([leaders.get("1"), leaders.get("one more")], [None, Some(3)]);
    }
}
