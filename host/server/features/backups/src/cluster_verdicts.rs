//! [`ClusterVerdicts`]: what this host knows of the files that belong to no present machine, and when they are checked
//! next. It knows nothing while another host looks after them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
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

/// Changes whenever all knowledge is dropped, so that a step which began before that leaves no trace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Generation(u64);

/// What is known of one branch of the location.
#[derive(Default)]
struct Knowledge {
    generation: Generation,
    branch: u64,
    /// Since when this host has looked after these files.
    owned_since: Option<Instant>,
    /// The cluster's machines at the last scan.
    present: BTreeSet<MachineName>,
    /// `None` if the search is due at once.
    search_due_at: Option<SystemTime>,
    /// The folders that an unfinished search need not list again.
    searched_folders: BTreeSet<String>,
    /// `None` until the verdict in the location has been looked for.
    checks: BTreeMap<FileSet, Option<LastCheck>>,
}

impl Knowledge {
    fn clear(&mut self) {
        *self = Self { generation: Generation(self.generation.0 + 1), ..Self::default() };
    }
}

impl ClusterVerdicts {
    /// Sets the cluster's machines, and the branch to which it writes. Returns the tasks that are due.
    ///
    /// A machine that has gone since the last call becomes a former one at once. If it had to wait for the next search,
    /// its files could go unread for two intervals.
    pub(crate) fn set_machines(&self, present: BTreeSet<MachineName>, branch: u64) -> Vec<Task> {
        let mut known = self.knowledge.lock();
        if known.branch != branch {
            known.clear();
            known.branch = branch;
        }
        known.owned_since.get_or_insert_with(Instant::now);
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
        self.knowledge.lock().clear();
    }

    /// The generation in which a step begins.
    pub(crate) fn generation(&self) -> Generation {
        self.knowledge.lock().generation
    }

    /// Whether the unfinished search has listed this folder.
    pub(crate) fn has_searched(&self, folder: &str) -> bool {
        self.knowledge.lock().searched_folders.contains(folder)
    }

    /// Adds the former machines that a search has found in a folder.
    pub(crate) fn add_folder(&self, generation: Generation, folder: String, machines: Vec<MachineName>) {
        self.update(generation, |known| {
            known.searched_folders.insert(folder);
            for machine in machines {
                known.checks.entry(FileSet::FormerMachine(machine)).or_default();
            }
        });
    }

    /// Ends a search. What it has found is checked next.
    pub(crate) fn plan_search(&self, generation: Generation, due_at: SystemTime) {
        self.update(generation, |known| {
            known.search_due_at = Some(due_at);
            known.searched_folders.clear();
        });
        self.trigger.wake();
    }

    /// The last check of these files, if this host knows it.
    pub(crate) fn last_check(&self, files: &FileSet) -> Option<LastCheck> {
        self.knowledge.lock().checks.get(files).cloned().flatten()
    }

    /// Records a check.
    pub(crate) fn set_last_check(&self, generation: Generation, files: &FileSet, check: LastCheck) {
        self.update(generation, |known| {
            if let Some(last) = known.checks.get_mut(files) {
                *last = Some(check);
            }
        });
    }

    /// Forgets a former machine that has no backups.
    pub(crate) fn remove(&self, generation: Generation, files: &FileSet) {
        self.update(generation, |known| drop(known.checks.remove(files)));
    }

    /// The verdicts that have found damaged, lost or cold files.
    pub(crate) fn flawed(&self) -> Vec<(FileSet, Arc<Verdict>)> {
        let known = self.knowledge.lock();
        let verdicts = known.checks.iter().filter_map(|(files, last)| Some((files, last.as_ref()?.verdict.as_ref()?)));
        let flawed = verdicts.filter(|(_, verdict)| verdict.has_harm() || !verdict.cold.is_empty());
        flawed.map(|(files, verdict)| (files.clone(), verdict.clone())).collect()
    }

    /// Whether a check has been due for longer than `limit`, although this host has had that time for it.
    pub(crate) fn has_overdue_check(&self, limit: Duration) -> bool {
        let known = self.knowledge.lock();
        let is_overdue = |last: &LastCheck| last.due_at.elapsed().is_ok_and(|delay| delay > limit);
        known.owned_since.is_some_and(|since| since.elapsed() > limit)
            && known.checks.values().flatten().any(is_overdue)
    }

    fn update(&self, generation: Generation, change: impl FnOnce(&mut Knowledge)) {
        let mut known = self.knowledge.lock();
        if known.generation == generation {
            change(&mut known);
        }
    }
}

#[cfg(test)]
mod tests {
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
        verdicts.plan_search(verdicts.generation(), tomorrow);
        verdicts.set_last_check(
            verdicts.generation(),
            &FileSet::Records,
            LastCheck { due_at: tomorrow, verdict: None },
        );
        assert_eq!(due_with("a"), []);
        assert_eq!(due_with("b"), [Task::Check(FileSet::FormerMachine(named("a")))]);
        assert_eq!(due_with("a"), [Task::Check(FileSet::FormerMachine(named("b")))]);
    }

    #[test]
    fn a_search_that_began_before_all_was_forgotten_does_not_count() {
        let verdicts = ClusterVerdicts::default();
        let generation = verdicts.generation();
        verdicts.clear();
        verdicts.add_folder(generation, "a".to_owned(), vec![named("a")]);
        verdicts.plan_search(generation, SystemTime::now() + Duration::from_hours(24));
        assert_eq!(verdicts.set_machines(BTreeSet::new(), 0), [Task::Search, Task::Check(FileSet::Records)]);
    }

    #[test]
    fn a_check_is_overdue_only_after_this_host_has_had_the_time_for_it() {
        let verdicts = ClusterVerdicts::default();
        verdicts.set_machines(BTreeSet::new(), 0);
        let check = LastCheck { due_at: SystemTime::now() - Duration::from_hours(24), verdict: None };
        verdicts.set_last_check(verdicts.generation(), &FileSet::Records, check);
        assert!(!verdicts.has_overdue_check(Duration::from_hours(1)));
        std::thread::sleep(Duration::from_millis(1));
        assert!(verdicts.has_overdue_check(Duration::ZERO));
    }
}
