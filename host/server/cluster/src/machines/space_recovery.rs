//! Finds the replicas that have halted for lack of disk space, and have enough now. `follow` starts them again.

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_raft::Index;
use telegraft_retry::Backoff;
use telegraft_server_base::process::simulated::SimulatedConditions;
use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec};
use tokio::{sync::mpsc, task::spawn_blocking};

use super::{machine::Machine, storage::ReplicaStorage};

/// Interval at which to look for such replicas.
const INTERVAL: Duration = Duration::from_secs(2);
/// The longest pause between two attempts at the same entry.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// The pause ends early when the free space has grown by an eighth.
const GROWTH_DIVISOR: u64 = 8;

/// A replica that waits for disk space.
struct WaitingReplica {
    group: u64,
    needed_bytes: u64,
    applied: Index,
}

/// A start of a replica that seemed to have room. It may fail nevertheless, for example because of a quota, or because
/// SQLite's temporary files are on another disk.
struct Attempt {
    applied: Index,
    free_bytes: u64,
    /// The time of the next attempt, if nothing changes.
    next_at: Instant,
    pauses: Backoff,
}

impl Attempt {
    /// The state before the first attempt, which is due at once.
    fn none(now: Instant) -> Self {
        Self { applied: 0, free_bytes: 0, next_at: now, pauses: Backoff::new(INTERVAL, PAUSE_MAX) }
    }

    /// Begins the next attempt if it is due, and returns whether it is. If the replica is still at the same entry, and
    /// the free space has hardly grown, the attempt would probably fail again, so it waits for a growing pause.
    fn begin_next(&mut self, applied: Index, free_bytes: u64, now: Instant) -> bool {
        let has_more_room = free_bytes.saturating_sub(self.free_bytes) > self.free_bytes / GROWTH_DIVISOR;
        if has_more_room || applied != self.applied {
            self.pauses.reset();
        } else if now < self.next_at {
            return false;
        }
        self.applied = applied;
        self.free_bytes = free_bytes;
        self.next_at = now + self.pauses.next_pause();
        true
    }
}

/// The free space for a machine's folder, in bytes.
pub(super) fn free_bytes(folder: &Path) -> io::Result<u64> {
    SimulatedConditions::now().free_bytes.map_or_else(|| telegraft_ports::free_bytes(folder), Ok)
}

/// The controller that finds such replicas. It has a single key, because they share the free space.
#[derive(Clone)]
pub(super) struct SpaceRecovery {
    storage: ReplicaStorage,
    /// Takes the groups that are to be started again.
    restarts: mpsc::UnboundedSender<u64>,
    /// By group, the newest attempt to continue.
    attempts: Arc<Mutex<BTreeMap<u64, Attempt>>>,
}

impl Controller for SpaceRecovery {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("space_recovery", Scope::Host).scan_every(INTERVAL).cancellation(Cancellation::Never)
    }

    fn scan_stretch(&self) -> u32 {
        self.storage.running.scan_stretch()
    }

    fn keys(&self) -> Vec<()> {
        if self.waiting_replicas().is_empty() { Vec::new() } else { vec![()] }
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let recovery = self.clone();
        for group in spawn_blocking(move || recovery.groups_that_fit(recovery.waiting_replicas())).await? {
            // Nothing receives it once the host is stopping.
            let _ = self.restarts.send(group);
        }
        Ok(Next::AtNextScan)
    }
}

impl SpaceRecovery {
    pub(super) fn new(storage: ReplicaStorage, restarts: mpsc::UnboundedSender<u64>) -> Self {
        Self { storage, restarts, attempts: Arc::default() }
    }

    fn waiting_replicas(&self) -> Vec<WaitingReplica> {
        let waiting_replica = |machine: &Arc<Machine>| {
            // A replica that is also damaged must not begin again with its data.
            if machine.group.status.is_halted_by_host() {
                return None;
            }
            let needed_bytes = machine.reader.needed_bytes()?;
            Some(WaitingReplica { group: machine.group.id, needed_bytes, applied: machine.reader.applied_index() })
        };
        self.storage.running.all().iter().filter_map(waiting_replica).collect()
    }

    /// The groups whose needs fit on the disk together, beginning with the smallest.
    fn groups_that_fit(&self, mut waiting: Vec<WaitingReplica>) -> Vec<u64> {
        waiting.sort_unstable_by_key(|replica| (replica.needed_bytes, replica.group));
        let now = Instant::now();
        let mut attempts = self.attempts.lock();
        attempts.retain(|_, attempt| now < attempt.next_at + PAUSE_MAX);
        let mut promised_bytes = 0_u64;
        let mut groups = Vec::new();
        for replica in waiting {
            let free = free_bytes(&self.storage.machine_folder(replica.group)).unwrap_or(0);
            if free >= promised_bytes.saturating_add(replica.needed_bytes)
                && attempts.entry(replica.group).or_insert_with(|| Attempt::none(now)).begin_next(
                    replica.applied,
                    free,
                    now,
                )
            {
                promised_bytes += replica.needed_bytes;
                groups.push(replica.group);
            }
        }
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_that_change_nothing_become_rare_until_there_is_more_room_or_progress() {
        let begun = Instant::now();
        let mut attempt = Attempt::none(begun);
        let mut attempts_at =
            |applied, free_bytes, second| attempt.begin_next(applied, free_bytes, begun + Duration::from_secs(second));
        let seconds: Vec<u64> = (0..1_000).filter(|second| attempts_at(7, 800, *second)).collect();
        assert!((9..=14).contains(&seconds.len()), "{seconds:?}");
        let last = seconds[seconds.len() - 1];
        assert!(!attempts_at(7, 900, last));
        assert!(attempts_at(7, 901, last));
        assert!(attempts_at(8, 901, last));
    }
}
