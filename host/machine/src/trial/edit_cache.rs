//! The newest results of the check for edited migrations. It runs all migrations of two modules on new databases, and a
//! rollout asks the same question for each of its machines.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use telegraft_ports::{Digest, Limits};
use telegraft_proto::v1::EditedMigration;

/// Maximum number of results that are kept.
const RESULTS_MAX: usize = 32;
/// Maximum size of the records of one check that is kept, in bytes. A module can write any records.
const RECORD_BYTES_MAX: usize = 64 << 10;

/// Everything on which the result of a check depends.
#[derive(PartialEq)]
pub(super) struct MigrationCheck {
    pub candidate: Digest,
    pub predecessor: Digest,
    pub limits: Limits,
    pub returns: bool,
    /// The names of the migrations that the machine has run.
    pub recorded: BTreeMap<u32, String>,
}

struct CheckResult {
    check: MigrationCheck,
    edit: Option<EditedMigration>,
}

/// The results that all machines of a host share.
#[derive(Default)]
pub struct EditCache {
    /// The oldest comes first.
    results: Mutex<VecDeque<CheckResult>>,
}

impl EditCache {
    /// The first edit. Calls `find` unless the result is known. A failure is not kept.
    pub(super) fn get_or_find<E>(
        &self,
        check: MigrationCheck,
        find: impl FnOnce(&MigrationCheck) -> Result<Option<EditedMigration>, E>,
    ) -> Result<Option<EditedMigration>, E> {
        if let Some(result) = self.results.lock().iter().find(|result| result.check == check) {
            return Ok(result.edit.clone());
        }
        let edit = find(&check)?;
        let record_bytes: usize = check.recorded.values().map(|name| size_of::<String>() + name.len()).sum();
        if record_bytes <= RECORD_BYTES_MAX {
            let mut results = self.results.lock();
            if results.len() == RESULTS_MAX {
                results.pop_front();
            }
            results.push_back(CheckResult { check, edit: edit.clone() });
        }
        Ok(edit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs_check(cache: &EditCache, name: &str) -> bool {
        let check = MigrationCheck {
            candidate: Digest([1; 32]),
            predecessor: Digest([2; 32]),
            limits: Limits::default(),
            returns: false,
            recorded: BTreeMap::from([(1, name.to_owned())]),
        };
        let mut has_run = false;
        let edit = cache.get_or_find(check, |_| {
            has_run = true;
            Ok::<_, ()>(Some(EditedMigration { name: name.to_owned(), ..EditedMigration::default() }))
        });
        assert_eq!(edit.unwrap().unwrap().name, name);
        has_run
    }

    #[test]
    fn a_check_runs_once_for_equal_machines_and_the_cache_is_bounded() {
        let cache = EditCache::default();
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
