//! [`ClusterVerdicts`]: what this host knows of the files that belong to no present machine, and when they are checked
//! next. It knows nothing while another host looks after them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::SystemTime,
};

use parking_lot::Mutex;
use telegraft_object_store::verdict::Verdict;
use telegraft_server_controllers::{Key, Trigger};

/// A machine under one of its names. Its files are in the folder of that name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MachineName {
    pub group: u64,
    pub name: String,
}

/// Files that get one verdict.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FileSet {
    /// The cluster's records, and the modules that they name.
    Records,
    /// The backups and segments of a machine that was dropped or replaced, or that has another name now.
    FormerMachine(MachineName),
}

/// One step of the [controller](crate::cluster_checks).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Task {
    /// Look through the location for the files of former machines.
    Search,
    Check(FileSet),
}

impl Key for Task {}

/// The result of the last check of a [`FileSet`].
#[derive(Clone)]
pub(crate) struct LastCheck {
    pub due_at: SystemTime,
    /// `None` if there were no files.
    pub verdict: Option<Arc<Verdict>>,
}

/// The checks of the files that belong to no present machine.
#[derive(Default)]
pub(crate) struct ClusterVerdicts {
    knowledge: Mutex<Knowledge>,
    /// Wakes the controller of these checks.
    pub trigger: Trigger,
}

/// What is known of one branch of the location.
#[derive(Default)]
struct Knowledge {
    branch: u64,
    /// The cluster's machines at the last scan.
    present: BTreeSet<MachineName>,
    /// `None` if the search is due at once.
    search_due_at: Option<SystemTime>,
    /// `None` until the verdict in the location has been looked for.
    checks: BTreeMap<FileSet, Option<LastCheck>>,
}

impl ClusterVerdicts {
    /// Sets the cluster's machines, and the branch to which it writes. Returns the tasks that are due.
    ///
    /// A machine that is no longer among them keeps its turn, because it does not have to wait for the next search.
    pub(crate) fn set_machines(&self, present: BTreeSet<MachineName>, branch: u64) -> Vec<Task> {
        let mut known = self.knowledge.lock();
        if known.branch != branch {
            *known = Knowledge { branch, ..Knowledge::default() };
        }
        let ended: Vec<MachineName> = known.present.difference(&present).cloned().collect();
        for files in ended.into_iter().map(FileSet::FormerMachine).chain([FileSet::Records]) {
            known.checks.entry(files).or_default();
        }
        // A machine can get its former name back.
        known.checks.retain(|files, _| !matches!(files, FileSet::FormerMachine(machine) if present.contains(machine)));
        known.present = present;

        let now = SystemTime::now();
        let due_checks = known.checks.iter().filter(|(_, last)| last.as_ref().is_none_or(|last| last.due_at <= now));
        let search = known.search_due_at.is_none_or(|due_at| due_at <= now).then_some(Task::Search);
        search.into_iter().chain(due_checks.map(|(files, _)| Task::Check(files.clone()))).collect()
    }

    /// Forgets everything. The verdicts in the location stand in for it later.
    pub(crate) fn clear(&self) {
        *self.knowledge.lock() = Knowledge::default();
    }

    /// Adds machines that a search has found in a branch.
    pub(crate) fn add_former_machines(&self, branch: u64, machines: Vec<MachineName>) {
        if machines.is_empty() {
            return;
        }
        self.update(branch, |known| {
            for machine in machines {
                known.checks.entry(FileSet::FormerMachine(machine)).or_default();
            }
        });
    }

    /// Ends a search. What it has found is checked next.
    pub(crate) fn plan_search(&self, branch: u64, due_at: SystemTime) {
        self.update(branch, |known| known.search_due_at = Some(due_at));
        self.trigger.wake();
    }

    /// The last check of these files, if this host knows it.
    pub(crate) fn last_check(&self, files: &FileSet) -> Option<LastCheck> {
        self.knowledge.lock().checks.get(files).cloned().flatten()
    }

    /// Records a check in a branch.
    pub(crate) fn set_last_check(&self, branch: u64, files: &FileSet, check: LastCheck) {
        self.update(branch, |known| {
            if let Some(last) = known.checks.get_mut(files) {
                *last = Some(check);
            }
        });
    }

    /// Forgets a former machine of which a branch has no backups.
    pub(crate) fn remove(&self, branch: u64, files: &FileSet) {
        self.update(branch, |known| drop(known.checks.remove(files)));
    }

    /// Calls `visit` for each verdict. It must not block.
    pub(crate) fn for_each(&self, mut visit: impl FnMut(&FileSet, &Verdict)) {
        for (files, last) in &self.knowledge.lock().checks {
            if let Some(verdict) = last.as_ref().and_then(|last| last.verdict.as_ref()) {
                visit(files, verdict);
            }
        }
    }

    fn update(&self, branch: u64, change: impl FnOnce(&mut Knowledge)) {
        let mut known = self.knowledge.lock();
        if known.branch == branch {
            change(&mut known);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn named(name: &str) -> MachineName {
        MachineName { group: 7, name: name.to_owned() }
    }

    #[test]
    fn a_former_name_is_checked_without_a_search_until_the_machine_has_it_again() {
        let verdicts = ClusterVerdicts::default();
        let due_with = |name| verdicts.set_machines([named(name)].into(), 0);
        assert_eq!(due_with("a"), [Task::Search, Task::Check(FileSet::Records)]);
        let tomorrow = SystemTime::now() + Duration::from_hours(24);
        verdicts.plan_search(0, tomorrow);
        verdicts.set_last_check(0, &FileSet::Records, LastCheck { due_at: tomorrow, verdict: None });
        assert_eq!(due_with("a"), []);
        assert_eq!(due_with("b"), [Task::Check(FileSet::FormerMachine(named("a")))]);
        assert_eq!(due_with("a"), [Task::Check(FileSet::FormerMachine(named("b")))]);
    }

    #[test]
    fn a_step_in_a_branch_that_the_host_has_left_does_not_count() {
        let verdicts = ClusterVerdicts::default();
        verdicts.set_machines(BTreeSet::new(), 1);
        verdicts.add_former_machines(0, vec![named("a")]);
        verdicts.plan_search(0, SystemTime::now() + Duration::from_hours(24));
        assert_eq!(verdicts.set_machines(BTreeSet::new(), 1), [Task::Search, Task::Check(FileSet::Records)]);
    }
}
