//! The decisions by which a group moves to another engine while its hosts are upgraded one by one, and by which a
//! machine that waits gets another host's state. Hosts and the simulator both make them here;
//! `docs/operating/upgrade.md` has the steps.
//!
//! A list of engines has one element for each voter: `None` if the voter's host is not connected.

use telegraft_ports::WaitReason;
use telegraft_raft::Index;

/// The engine that a majority of the voters is known to have.
pub fn find_majority_engine<E: AsRef<str>>(engines: &[Option<E>]) -> Option<&E> {
    let known = || engines.iter().flatten();
    let count = |engine: &str| known().filter(|other| other.as_ref() == engine).count();
    known().find(|engine| !engine.as_ref().is_empty() && count(engine.as_ref()) > engines.len() / 2)
}

/// Whether a machine should move to `engine` now. That needs a majority of voters that have this engine or might have
/// it, because they are not connected. If all voters are known to have it, the result is false: no other host is left
/// to wait for.
pub fn is_move_due<E: AsRef<str>>(engines: &[Option<E>], engine: &str) -> bool {
    let with_other_engine = engines.iter().flatten().filter(|other| other.as_ref() != engine).count();
    let connected = engines.iter().flatten().count();
    let may_have_majority = engines.len() - with_other_engine > engines.len() / 2;
    let all_have_it = with_other_engine == 0 && connected == engines.len();
    may_have_majority && !all_have_it
}

/// A replica, as far as these decisions depend on it.
#[derive(Clone, Debug)]
pub struct ReplicaEngineState<'a> {
    /// The engine of the active module, and the entry since which it has this engine. `None` if no module is active.
    pub active: Option<(&'a str, Index)>,
    /// Whether the machine is halted, which it also is while it waits.
    pub is_halted: bool,
    /// What the machine waits for.
    pub waits_for: Option<WaitReason>,
    /// The newest entry that the machine has applied.
    pub applied: Index,
    /// The oldest entry of the log.
    pub first_index: Index,
    /// The newest entry that is known to be committed.
    pub commit: Index,
    /// The newest entry of the log.
    pub last_index: Index,
}

impl ReplicaEngineState<'_> {
    /// Whether this replica, if it leads, should propose the entry that moves the machine to `majority_engine`, the
    /// engine of most voters.
    pub fn should_propose_engine(&self, majority_engine: &str) -> bool {
        // A host that only waits for this entry must not propose it before it has applied its whole log, because the
        // earlier entries may need the previous engine.
        let may_propose =
            !self.is_halted || (self.waits_for == Some(WaitReason::Entry) && self.applied >= self.last_index);
        may_propose && self.active.is_some_and(|(engine, _)| engine != majority_engine)
    }

    /// Whether this replica needs another host's state.
    pub fn seeks_state(&self) -> bool {
        self.waits_for.as_ref().is_some_and(|reason| *reason != WaitReason::Entry)
    }

    /// Whether this replica can continue from another host's state at `index`. The state must be newer than the
    /// machine's own, the log must continue after it without a gap, and the index must be known to be committed.
    pub fn can_use(&self, index: Index) -> bool {
        index > self.applied && index + 1 >= self.first_index && index <= self.commit
    }

    /// The index of this replica's oldest state from which a host with `engine` can continue. `None` if it has no such
    /// state.
    pub fn oldest_state_for(&self, engine: &str) -> Option<Index> {
        match (&self.waits_for, self.active) {
            // The machine has this engine from the next entry on.
            (Some(WaitReason::Named(named)), _) if named == engine => Some(self.applied),
            _ if self.is_halted || self.waits_for.is_some() => None,
            // The state right before the entry that named the engine is the oldest one that needs no other engine.
            (_, Some((active, since))) if active == engine => since.checked_sub(1),
            (_, Some(_)) => None,
            // Without an active module, no state depends on an engine.
            (_, None) => Some(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn engines<'a>(names: &[&'a str]) -> Vec<Option<&'a str>> {
        names.iter().map(|one| (*one != "down").then_some(*one)).collect()
    }

    #[test]
    fn a_machine_moves_when_most_voters_have_the_engine_but_not_all() {
        let due = |names: &[&str]| is_move_due(&engines(names), "new");
        assert!(!due(&["new", "old", "old"]), "the others still serve it");
        assert!(due(&["new", "new", "old"]));
        assert!(due(&["new", "down", "old"]), "the host that is down may have it");
        assert!(due(&["new", "down", "down"]), "this host has just started");
        assert!(!due(&["new", "new", "new"]), "nobody is left to wait for");
        assert!(!due(&["new"]));
        assert!(!due(&["new", "new", "old", "old", "old"]));
        assert!(due(&["new", "new", "down", "old", "old"]));
    }

    #[test]
    fn only_connected_voters_make_a_majority() {
        assert_eq!(find_majority_engine(&engines(&["old", "new", "new"])), Some(&"new"));
        assert_eq!(find_majority_engine(&engines(&["new", "down", "down"])), None);
        assert_eq!(find_majority_engine(&engines(&["", "", "new"])), None, "these hosts do not name theirs");
    }
}
