//! [`Verdicts`]: the newest verdict on each machine that this host owns, and when its files are checked next.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Instant, SystemTime},
};

use parking_lot::Mutex;
use telegraft_object_store::verdict::Verdict;
use telegraft_proto::internal::MachineRecord;
use telegraft_server_controllers::Trigger;

/// The checks of the machines that this host owns.
#[derive(Default)]
pub(crate) struct Verdicts {
    by_group: Mutex<BTreeMap<u64, CheckState>>,
    /// Wakes the controller of the checks.
    pub trigger: Trigger,
}

/// What this host knows of the checks of one machine.
#[derive(Clone)]
pub(crate) struct CheckState {
    pub group: u64,
    /// The machine's name and the location's branch, for which all of this holds.
    pub name: String,
    pub branch: u64,
    /// Since when this host owns the machine.
    pub owned_since: Instant,
    /// Whether the verdict in the location has been looked for.
    pub is_loaded: bool,
    pub verdict: Option<Arc<Verdict>>,
    /// `None` if the check is due at once.
    pub due_at: Option<SystemTime>,
    /// Whether the next backup makes the check due.
    awaits_backup: bool,
    /// Numbers of the new backups and of the signs of damage, so that a check notices those that come while it runs.
    backup_count: u64,
    pub suspicion_count: u64,
    /// Number of checks in a row that have followed a repair or a new backup, and not the interval.
    pub repeats: u32,
}

/// When a machine is checked again.
pub(crate) struct NextCheck {
    /// `None`: at once.
    pub due_at: Option<SystemTime>,
    /// Whether a new backup brings the check forward.
    pub awaits_backup: bool,
    /// See [`CheckState::repeats`].
    pub repeats: u32,
}

impl Verdicts {
    /// Sets the machines that this host owns in a branch. Returns the groups of those whose check is due.
    pub(crate) fn set_machines<'a>(&self, own: impl Iterator<Item = &'a MachineRecord>, branch: u64) -> Vec<u64> {
        let mut all = self.by_group.lock();
        let mut earlier = std::mem::take(&mut *all);
        for record in own {
            let known = earlier.remove(&record.group).filter(|it| it.name == record.name && it.branch == branch);
            let new = || CheckState {
                group: record.group,
                name: record.name.clone(),
                branch,
                owned_since: Instant::now(),
                is_loaded: false,
                verdict: None,
                due_at: None,
                awaits_backup: false,
                backup_count: 0,
                suspicion_count: 0,
                repeats: 0,
            };
            all.insert(record.group, known.unwrap_or_else(new));
        }
        let now = SystemTime::now();
        all.values().filter(|state| state.due_at.is_none_or(|due_at| due_at <= now)).map(|state| state.group).collect()
    }

    /// What is known of one machine.
    pub(crate) fn state_of(&self, group: u64) -> Option<CheckState> {
        self.by_group.lock().get(&group).cloned()
    }

    /// The newest verdict on a machine's files under its present name, in the branch `branch`.
    pub(crate) fn verdict_on(&self, record: &MachineRecord, branch: u64) -> Option<Arc<Verdict>> {
        self.state_of(record.group).filter(|state| state.name == record.name && state.branch == branch)?.verdict
    }

    /// Calls `visit` for each machine. It must not block.
    pub(crate) fn for_each(&self, visit: impl FnMut(&CheckState)) {
        self.by_group.lock().values().for_each(visit);
    }

    /// Records the verdict of the step that has `begun`.
    pub(crate) fn set_verdict(&self, begun: &CheckState, verdict: Option<Arc<Verdict>>) {
        self.update(begun, |state| {
            state.is_loaded = true;
            state.verdict = verdict;
        });
    }

    /// Ends the step that has `begun`.
    pub(crate) fn plan(&self, begun: &CheckState, next: &NextCheck) {
        self.update(begun, |state| {
            let has_backup = next.awaits_backup && state.backup_count != begun.backup_count;
            let has_suspicion = state.suspicion_count != begun.suspicion_count;
            state.due_at = if has_backup || has_suspicion { None } else { next.due_at };
            state.awaits_backup = next.awaits_backup;
            state.repeats = next.repeats;
            if state.due_at.is_none() {
                self.trigger.wake();
            }
        });
    }

    /// Records that a machine has a new backup.
    pub(crate) fn note_backup(&self, group: u64) {
        if let Some(state) = self.by_group.lock().get_mut(&group) {
            state.backup_count += 1;
            if std::mem::take(&mut state.awaits_backup) {
                state.due_at = None;
                self.trigger.wake();
            }
        }
    }

    /// Has a machine checked at once, because other work has met a file that is missing or damaged, or has removed the
    /// checked ones.
    pub(crate) fn note_suspicion(&self, group: u64) {
        if let Some(state) = self.by_group.lock().get_mut(&group) {
            state.suspicion_count += 1;
            state.due_at = None;
            self.trigger.wake();
        }
    }

    /// Like [`Self::note_suspicion`], for all machines.
    pub(crate) fn suspect_all(&self) {
        let groups: Vec<u64> = self.by_group.lock().keys().copied().collect();
        groups.into_iter().for_each(|group| self.note_suspicion(group));
    }

    fn update(&self, begun: &CheckState, change: impl FnOnce(&mut CheckState)) {
        let mut all = self.by_group.lock();
        if let Some(state) = all.get_mut(&begun.group).filter(|state| state.owned_since == begun.owned_since) {
            change(state);
        }
    }
}
