//! The newest results of the check for missing migrations. It runs all of a module's migrations on a new database, and a
//! rollout asks the same question for each of its machines.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use telegraft_ports::{Digest, Limits};

/// Maximum number of results that are kept.
const RESULTS_MAX: usize = 32;
/// Maximum size of the records of one check that is kept, in bytes. A module can write any records.
const RECORD_BYTES_MAX: usize = 64 << 10;

/// Everything on which the result of a check depends.
#[derive(PartialEq)]
pub(super) struct MigrationCheck {
    pub candidate: Digest,
    pub active: Digest,
    pub limits: Limits,
    pub returns: bool,
    /// The names of the migrations that the machine has run.
    pub recorded: BTreeMap<u32, String>,
}

struct CheckResult {
    check: MigrationCheck,
    missing: Option<String>,
}

/// The results that all machines of a host share.
#[derive(Default)]
pub struct MissingMigrationCache {
    /// The oldest comes first.
    results: Mutex<VecDeque<CheckResult>>,
}

impl MissingMigrationCache {
    /// The name of the missing migration. Calls `find` unless the result is known. A failure is not kept.
    pub(super) fn get_or_find<E>(
        &self,
        check: MigrationCheck,
        find: impl FnOnce(&MigrationCheck) -> Result<Option<String>, E>,
    ) -> Result<Option<String>, E> {
        if let Some(result) = self.results.lock().iter().find(|result| result.check == check) {
            return Ok(result.missing.clone());
        }
        let missing = find(&check)?;
        let record_bytes: usize = check.recorded.values().map(|name| size_of::<String>() + name.len()).sum();
        if record_bytes <= RECORD_BYTES_MAX {
            let mut results = self.results.lock();
            if results.len() == RESULTS_MAX {
                results.pop_front();
            }
            results.push_back(CheckResult { check, missing: missing.clone() });
        }
        Ok(missing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs_check(cache: &MissingMigrationCache, name: &str) -> bool {
        let check = MigrationCheck {
            candidate: Digest([1; 32]),
            active: Digest([2; 32]),
            limits: Limits::default(),
            returns: false,
            recorded: BTreeMap::from([(1, name.to_owned())]),
        };
        let mut has_run = false;
        let missing = cache.get_or_find(check, |_| {
            has_run = true;
            Ok::<_, ()>(Some(name.to_owned()))
        });
        assert_eq!(missing, Ok(Some(name.to_owned())));
        has_run
    }

    #[test]
    fn a_check_runs_once_for_equal_machines_and_the_cache_is_bounded() {
        let cache = MissingMigrationCache::default();
        assert!(runs_check(&cache, "massage"));
        assert!(!runs_check(&cache, "massage"));
        for number in 0..RESULTS_MAX {
            assert!(runs_check(&cache, &number.to_string()));
        }
        assert!(runs_check(&cache, "massage"));
        let long_name = "x".repeat(RECORD_BYTES_MAX);
        assert!(runs_check(&cache, &long_name));
        assert!(runs_check(&cache, &long_name));
    }
}
